//! The claims for DNS names. Several services, tasks and containers can claim one name.
//!
//! A claim states that a name exists, and usually gives it one address. The *winners* of a name are
//! the addresses of its claims with the lowest [`NameRank`].

use super::ranked_set::RankedSet;
use crate::table::{Change, Name, NetworkTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Decides what a name with several meanings resolves to. Claims of the lowest rank are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameRank {
    Service,
    ReadyContainer,
    /// A task's own names resolve before it is ready, so that its replicas can form a cluster. So
    /// do the names that list the tasks of a service that has no ready one.
    StartingTask,
    /// A service that is not attached to the network yet, or has no ready task on it. Such a claim
    /// has no address.
    EmptyService,
}

/// The claims for each name.
#[derive(Debug, Default)]
pub struct NameClaims {
    claims: BTreeMap<Name, RankedSet<NameRank, Option<Ipv4Addr>>>,
    /// The names that may differ from the table, each with the addresses that may differ.
    dirty: BTreeMap<Name, BTreeSet<Ipv4Addr>>,
}

impl NameClaims {
    /// Adds one claim if `is_added` is true, and otherwise removes it.
    pub fn update(
        &mut self,
        name: &Name,
        rank: NameRank,
        address: Option<Ipv4Addr>,
        is_added: bool,
    ) {
        let claims = self.claims.entry(name.clone()).or_default();
        let changed = claims.update(rank, address, is_added);
        if claims.best().is_none() {
            self.claims.remove(name);
        }

        // The name is dirty even if no address has changed, because it may be new or gone.
        let dirty_addresses = self.dirty.entry(name.clone()).or_default();
        dirty_addresses.extend(changed.into_iter().filter_map(|(address, _)| address));
    }

    /// Returns changes that make `table` match the claims. Some of them may have no effect.
    pub fn take_changes(&mut self, table: &NetworkTable) -> Vec<Change> {
        let mut changes = Vec::new();
        for (name, addresses) in std::mem::take(&mut self.dirty) {
            let Some(claims) = self.claims.get(&name) else {
                changes.push(Change::Name(name, None));
                continue;
            };

            if !table.names.contains_key(&name) {
                let all_addresses = claims.winners().flatten().collect();
                changes.push(Change::Name(name, Some(all_addresses)));
                continue;
            }

            for address in addresses {
                changes.push(Change::NameAddress {
                    name: name.clone(),
                    address,
                    is_present: claims.is_winner(Some(address)),
                });
            }
        }

        changes
    }
}
