//! The backends of one virtual IP: the replicas that receive its connections.
//!
//! They are the ready replicas on the nodes with the best liveness. Doubt about a node therefore
//! never leaves a virtual IP without backends. While no replica is ready, those that wait for their
//! ports to open are the backends, so that a closed port does not block the open ones.
//!
//! In a canary release, the split gives the canary group a percentage of the connections. The
//! stable group gets the rest. Each group selects its backends separately, but a canary replica
//! must be ready. The canary group is not used while its nodes are less healthy than the stable
//! group's. The reverse does not hold, so doubt never increases the canary's share. Published ports
//! follow the same rules.

use super::ranked_set::RankedSet;
use crate::table::Split;
use peer_model::nodes::Liveness;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

type Group = RankedSet<BackendRank, Ipv4Addr>;

/// Orders the replicas of a group. Those of the lowest rank receive the connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendRank {
    /// True if the replica still waits for its ports.
    pub is_waiting: bool,
    /// The liveness of its node.
    pub liveness: Liveness,
}

/// Which groups receive connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct GroupUse {
    stable: bool,
    canary: bool,
}

/// The possible backends of one service on one network.
#[derive(Debug, Default)]
pub struct Backends {
    stable: Group,
    canary: Group,
    /// The percentages of the canary replicas. They differ only in the middle of an update.
    percents: RankedSet<u8, ()>,
    /// The groups that were in use at the last [`Backends::take_changes`].
    reported_use: GroupUse,
    /// The addresses that have joined or left the winners of a group since then. The *winners* are
    /// the group's replicas of the lowest rank, which `best` returns.
    changed: BTreeSet<Ipv4Addr>,
}

impl Backends {
    /// Adds or removes a replica. `canary_percent` is `None` for a stable replica.
    pub fn update(
        &mut self,
        address: Ipv4Addr,
        rank: BackendRank,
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

        for (changed, _) in group.update(rank, address, is_added) {
            self.changed.insert(changed);
        }
    }

    /// Returns the addresses that receive connections, sorted.
    pub fn addresses(&self) -> Vec<Ipv4Addr> {
        let sorted: BTreeSet<Ipv4Addr> = self.used_groups().flat_map(Group::winners).collect();
        sorted.into_iter().collect()
    }

    /// Returns true if a replica is ready.
    pub fn has_ready(&self) -> bool {
        let mut ranks = self.stable.best().into_iter().chain(self.canary.best());
        ranks.any(|rank| !rank.is_waiting)
    }

    fn is_stable_waiting(&self) -> bool {
        self.stable.best().is_some_and(|rank| rank.is_waiting)
    }

    /// Returns the split, if both groups receive connections.
    pub fn split(&self) -> Option<Split> {
        let percent = self.percents.best()?;
        let group_use = self.group_use();
        if !group_use.stable || !group_use.canary {
            return None;
        }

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
        let mut changed = std::mem::take(&mut self.changed);

        // If a whole group has come into use or gone out of use, any address may have changed.
        let group_use = self.group_use();
        if group_use != self.reported_use {
            self.reported_use = group_use;
            changed.extend(self.stable.winners().chain(self.canary.winners()));
        }

        changed
            .into_iter()
            .map(|address| (address, self.receives_connections(address)))
            .collect()
    }

    fn receives_connections(&self, address: Ipv4Addr) -> bool {
        self.used_groups().any(|group| group.is_winner(address))
    }

    fn group_use(&self) -> GroupUse {
        // A lower rank is a healthier one.
        let uses_canary = match (self.canary.best(), self.stable.best()) {
            (Some(canary), Some(stable)) => canary <= stable,
            (Some(_), None) => true,
            (None, _) => false,
        };
        // `best` is the lowest percentage, or `None` without a canary replica.
        let has_full_share = self.percents.best() >= Some(100);
        let canary_gets_all = uses_canary && (has_full_share || self.is_stable_waiting());

        GroupUse {
            stable: self.stable.best().is_some() && !canary_gets_all,
            canary: uses_canary,
        }
    }

    fn used_groups(&self) -> impl Iterator<Item = &Group> {
        let group_use = self.group_use();
        let stable = group_use.stable.then_some(&self.stable);
        let canary = group_use.canary.then_some(&self.canary);
        stable.into_iter().chain(canary)
    }
}
