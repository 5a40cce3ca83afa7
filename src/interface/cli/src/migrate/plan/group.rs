//! [Groups](crate::migrate) of stacks, and how far each has moved.

use crate::migrate::journal::Phase;
use crate::migrate::service::ServicePlan;
use std::collections::BTreeSet;

/// Stacks that move together, because they share overlay networks or storage.
pub struct Group {
    pub services: Vec<ServicePlan>,
}

/// How far a group has moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// Nothing of the group exists on peer.
    OnSwarm,
    /// Swarm's tasks still run, and some services exist on peer.
    Prepared,
    /// Swarm has received the request to stop at least one service.
    Moving,
    /// All services run on peer, and are stopped in Swarm.
    Moved,
    /// At least one service is returning to Swarm.
    Reverting,
    /// At least one service is about to be removed from Swarm.
    Finalizing,
}

impl Progress {
    /// Returns true if the move is complete.
    pub fn is_on_peer(self) -> bool {
        matches!(self, Self::Moved | Self::Finalizing)
    }
}

impl Group {
    pub(super) fn stacks(&self) -> BTreeSet<&str> {
        self.services
            .iter()
            .map(|service| service.stack.as_str())
            .collect()
    }

    pub(super) fn has_stack(&self, name: &str) -> bool {
        self.stacks().contains(name)
    }

    /// Returns the names of the stacks, for messages.
    pub fn name(&self) -> String {
        Vec::from_iter(self.stacks()).join(" + ")
    }

    /// Returns a name that selects this group on the command line.
    pub fn first_stack(&self) -> &str {
        self.stacks().first().copied().unwrap_or_default()
    }

    /// Returns the names of the services, for messages.
    pub fn service_names(&self) -> String {
        Vec::from_iter(self.services.iter().map(|service| service.name.as_str())).join(", ")
    }

    /// Combines the journal entries of the services.
    pub fn progress(&self) -> Progress {
        let services = &self.services;
        let has_phase = |phase| services.iter().any(|service| service.phase == Some(phase));
        let are_all_moved = services
            .iter()
            .all(|service| service.phase == Some(Phase::Moved));

        if has_phase(Phase::Finalizing) {
            Progress::Finalizing
        } else if has_phase(Phase::Reverting) {
            Progress::Reverting
        } else if are_all_moved {
            Progress::Moved
        } else if services.iter().any(|service| service.phase.is_some()) {
            Progress::Moving
        } else if services.iter().any(|service| service.is_on_peer) {
            Progress::Prepared
        } else {
            Progress::OnSwarm
        }
    }

    /// Returns true if a move has stopped services in Swarm, and has not confirmed that they run on
    /// peer.
    pub fn is_interrupted(&self) -> bool {
        self.services
            .iter()
            .any(|service| service.phase == Some(Phase::Stopped))
    }

    /// Returns the services that still run on Swarm.
    pub fn unmoved(&self) -> impl Iterator<Item = &ServicePlan> {
        self.services
            .iter()
            .filter(|service| service.phase.is_none())
    }

    /// Returns the services whose move is not complete, including those that Swarm has stopped.
    pub fn unfinished(&self) -> impl Iterator<Item = &ServicePlan> {
        self.services
            .iter()
            .filter(|service| service.phase != Some(Phase::Moved))
    }

    /// Returns true if `other` shares a stack, an overlay network or storage with this group.
    fn must_include(&self, other: &ServicePlan) -> bool {
        self.services.iter().any(|service| {
            service.stack == other.stack
                || !service.overlays.is_disjoint(&other.overlays)
                || service.shares_storage_with(other)
        })
    }
}

/// Adds a service to `groups`, and merges all groups that it connects into one.
pub(super) fn add_to_groups(groups: &mut Vec<Group>, service: ServicePlan) {
    let mut services = Vec::new();
    for group in std::mem::take(groups) {
        if group.must_include(&service) {
            services.extend(group.services);
        } else {
            groups.push(group);
        }
    }

    services.push(service);
    services.sort_by(|a, b| a.name.cmp(&b.name));
    groups.push(Group { services });
}
