//! The backends of one virtual IP.
//!
//! They are the ready replicas on the nodes with the best liveness. Doubt about a node therefore
//! never leaves a virtual IP without backends.
//!
//! During a canary release, that rule applies within the stable and the canary group. The canary
//! group is not used while its nodes are less healthy than the stable group's. The reverse does not
//! hold, so doubt never increases the canary's share. Published ports follow the same rules.

use super::ranked_set::RankedSet;
use crate::table::Split;
use peer_model::node::Liveness;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

type Group = RankedSet<Liveness, Ipv4Addr>;

/// The ready replicas of one service on one network.
#[derive(Debug, Default)]
pub struct Backends {
    stable: Group,
    canary: Group,
    /// The percentages of the canary replicas. They differ only in the middle of an update.
    percents: RankedSet<u8, ()>,
    /// Whether the stable and the canary group were in use at the last [`Backends::take_changes`].
    reported_use: [bool; 2],
    /// The addresses that have joined or left the winners of a group since then.
    changed: BTreeSet<Ipv4Addr>,
}

impl Backends {
    /// Adds or removes a ready replica. `canary_percent` is `None` for a stable replica.
    pub fn update(
        &mut self,
        address: Ipv4Addr,
        liveness: Liveness,
        canary_percent: Option<u8>,
        is_added: bool,
    ) {
        let group = match canary_percent {
            Some(percent) => {
                self.percents.update(percent, (), is_added);
                &mut self.canary
            }
            None => &mut self.stable,
        };
        self.changed.extend(
            group
                .update(liveness, address, is_added)
                .into_iter()
                .map(|(address, _)| address),
        );
    }

    /// Returns the addresses that receive connections, sorted.
    pub fn addresses(&self) -> Vec<Ipv4Addr> {
        Vec::from_iter(
            self.used_groups()
                .flat_map(Group::winners)
                .collect::<BTreeSet<_>>(),
        )
    }

    /// Returns the split, if both groups receive connections.
    pub fn split(&self) -> Option<Split> {
        let percent = self
            .percents
            .best()
            .filter(|_| self.group_use() == [true, true])?;
        // Two tasks can have one address until the leader repairs that.
        let canary: Vec<Ipv4Addr> = self
            .canary
            .winners()
            .filter(|address| !self.stable.is_winner(*address))
            .collect();
        (!canary.is_empty()).then_some(Split { percent, canary })
    }

    /// Returns the addresses that may have changed since the last call, each with whether it now
    /// receives connections.
    pub fn take_changes(&mut self) -> Vec<(Ipv4Addr, bool)> {
        let (mut changed, group_use) = (std::mem::take(&mut self.changed), self.group_use());
        if std::mem::replace(&mut self.reported_use, group_use) != group_use {
            changed.extend(self.stable.winners().chain(self.canary.winners()));
        }
        changed
            .into_iter()
            .map(|address| {
                (
                    address,
                    self.used_groups().any(|group| group.is_winner(address)),
                )
            })
            .collect()
    }

    /// Returns whether the stable and the canary group receive connections.
    fn group_use(&self) -> [bool; 2] {
        let (stable, canary) = (self.stable.best(), self.canary.best());
        let uses_canary = canary.is_some() && (stable.is_none() || canary <= stable);
        let canary_gets_all = uses_canary && self.percents.best() >= Some(100);
        [stable.is_some() && !canary_gets_all, uses_canary]
    }

    fn used_groups(&self) -> impl Iterator<Item = &Group> {
        let groups = [&self.stable, &self.canary]
            .into_iter()
            .zip(self.group_use());
        groups.filter_map(|(group, is_used)| is_used.then_some(group))
    }
}
