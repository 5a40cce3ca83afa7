//! One service's replicas on one network, and the DNS names that list them, such as `tasks.web`.
//!
//! The [parent module](super) defines starting and first replicas. The *winners* of a `RankedSet`
//! are its values with the lowest rank, or all values if the rank is `()`.

use crate::builder::backends::Backends;
use crate::builder::names::{NameClaims, NameRank};
use crate::builder::ranked_set::RankedSet;
use crate::table::{MAX_STARTING_TASKS, Name, Scope, StartingTasks};
use peer_model::ids::ServiceId;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// A service's replicas on one network.
#[derive(Debug, Default)]
pub struct NetworkReplicas {
    /// The service's virtual IP.
    pub virtual_ip: Option<Ipv4Addr>,
    /// Identifies the services of one stack that run the same image.
    pub peer_group: String,
    /// The backends of the virtual IP.
    pub backends: Backends,
    /// The names that list the winners of `ready` and `first_awaiting_ports`.
    list_names: BTreeSet<Name>,
    /// The ready replicas, ranked by whether their node is suspect.
    pub(super) ready: RankedSet<bool, Ipv4Addr>,
    /// The first replicas that wait for their ports.
    pub(super) first_awaiting_ports: RankedSet<(), Ipv4Addr>,
    /// The first replicas that wait for their health check.
    pub(super) first_awaiting_health: StartingList,
    /// All replicas that are not ready.
    pub(super) starting: StartingList,
}

impl NetworkReplicas {
    /// Replaces the names that list the replicas of `service`.
    pub fn set_list_names(
        &mut self,
        service: ServiceId,
        new: BTreeSet<Name>,
        names: &mut NameClaims,
    ) {
        for name in self.list_names.symmetric_difference(&new) {
            let is_added = new.contains(name);
            for address in self
                .ready
                .winners()
                .chain(self.first_awaiting_ports.winners())
            {
                names.update(name, NameRank::Service, Some(address), is_added);
            }
        }

        let mut starting_names = new.clone();
        let mut for_ready_members = BTreeSet::new();
        for name in &new {
            starting_names.insert(name.in_scope(Scope::Members(service)));
            for_ready_members.insert(name.in_scope(Scope::ReadyMembers(service)));
        }
        self.starting.set_names(starting_names, names);
        self.first_awaiting_health
            .set_names(for_ready_members, names);

        self.list_names = new;
    }

    /// Returns the starting replicas, unless there are none or another replica is ready.
    pub fn starting_tasks(&self) -> Option<StartingTasks> {
        if self.backends.has_ready() || self.starting.is_empty() {
            return None;
        }

        let addresses = self.starting.addresses.winners();
        Some(StartingTasks {
            peer_group: self.peer_group.clone(),
            addresses: addresses.take(MAX_STARTING_TASKS).collect(),
        })
    }

    /// Adds addresses to the names that list the replicas, or removes them.
    pub(super) fn apply_list_changes(
        &self,
        changes: Vec<(Ipv4Addr, bool)>,
        names: &mut NameClaims,
    ) {
        for (address, is_added) in changes {
            for name in &self.list_names {
                names.update(name, NameRank::Service, Some(address), is_added);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list_names.is_empty() && self.ready.best().is_none() && self.starting.is_empty()
    }
}

/// Starting replicas, and the names that resolve to them only while those names have no other
/// address.
#[derive(Debug, Default)]
pub(super) struct StartingList {
    names: BTreeSet<Name>,
    addresses: RankedSet<(), Ipv4Addr>,
}

impl StartingList {
    fn set_names(&mut self, new: BTreeSet<Name>, claims: &mut NameClaims) {
        for name in self.names.symmetric_difference(&new) {
            let is_added = new.contains(name);
            for address in self.addresses.winners() {
                claims.update(name, NameRank::StartingTask, Some(address), is_added);
            }
        }
        self.names = new;
    }

    /// Adds or removes one replica.
    pub(super) fn update(&mut self, address: Ipv4Addr, is_added: bool, claims: &mut NameClaims) {
        for (address, is_added) in self.addresses.update((), address, is_added) {
            for name in &self.names {
                claims.update(name, NameRank::StartingTask, Some(address), is_added);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.addresses.best().is_none()
    }
}
