//! The plan of a [migration](crate::migrate). It is computed without any request, from two
//! [`Inventory`] values that list the objects of Swarm and of peer. `problems` checks the plan, and
//! `render` prints it.

mod group;
mod problems;
mod render;

pub use group::{Group, Progress};

use super::cluster_client::Inventory;
use super::nodes::NodeMap;
use super::secret_reader::{READER, is_readable};
use super::service::ServicePlan;
use crate::error::CliError;
use group::add_to_groups;
use peer_api_types::{ModeKind, Network, Object, Service};
use peer_compose::is_predefined_network;

/// What `peer migrate` moves, and in which order.
pub struct Plan {
    pub swarm: Inventory,
    pub peer: Inventory,
    pub nodes: NodeMap,
    /// The selected groups.
    pub groups: Vec<Group>,
    /// True if any of Swarm's services has a journal entry, selected or not.
    pub has_started: bool,
    /// The names of Swarm's jobs, which do not move.
    jobs: Vec<String>,
}

impl Plan {
    /// Plans the move of the groups that contain the `selected` stacks, or of all groups.
    pub fn new(swarm: Inventory, peer: Inventory, selected: &[String]) -> Result<Self, CliError> {
        let nodes = NodeMap::new(&swarm.nodes, &peer.nodes);

        let mut groups: Vec<Group> = Vec::new();
        let mut jobs = Vec::new();
        for service in &swarm.services {
            // A killed command may have left its temporary service behind.
            if service.name() == READER {
                continue;
            }

            if is_job(service) {
                jobs.push(service.name().to_owned());
            } else {
                let service = ServicePlan::new(service, &swarm, &peer, &nodes)?;
                add_to_groups(&mut groups, service);
            }
        }
        groups.sort_by_key(Group::name);

        let has_started = groups
            .iter()
            .flat_map(|group| &group.services)
            .any(|service| service.phase.is_some());

        for name in selected {
            if !groups.iter().any(|group| group.has_stack(name)) {
                return Err(CliError::new(format!(
                    "Swarm has no stack or separate service named {name}"
                ))
                .hint("list them with: peer migrate --dry-run"));
            }
        }
        if !selected.is_empty() {
            groups.retain(|group| selected.iter().any(|name| group.has_stack(name)));
        }

        Ok(Self {
            swarm,
            peer,
            nodes,
            groups,
            has_started,
            jobs,
        })
    }

    /// Returns the groups that do not run on peer yet.
    pub fn pending_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups
            .iter()
            .filter(|group| !group.progress().is_on_peer())
    }

    /// Returns the groups whose move has started or is complete.
    pub fn started_groups(&self) -> impl Iterator<Item = &Group> {
        self.groups
            .iter()
            .filter(|group| group.progress() != Progress::OnSwarm)
    }

    /// Returns the services that still run on Swarm.
    pub fn unmoved_services(&self) -> impl Iterator<Item = &ServicePlan> {
        self.pending_groups().flat_map(Group::unmoved)
    }

    /// Returns Swarm's networks that peer lacks.
    pub fn missing_networks(&self) -> impl Iterator<Item = &Network> {
        self.own_networks().filter(|network| {
            !self
                .peer
                .networks
                .iter()
                .any(|other| other.name == network.name)
        })
    }

    /// Returns the networks that operators have created in Swarm.
    fn own_networks(&self) -> impl Iterator<Item = &Network> {
        self.swarm
            .networks
            .iter()
            .filter(|network| !network.ingress && !is_predefined_network(&network.name))
    }

    /// Returns the secrets that peer lacks, and those that must be compared because a service that
    /// is about to move uses them.
    pub fn secrets_to_read(&self) -> Vec<&Object> {
        self.swarm
            .secrets
            .iter()
            .filter(|secret| self.must_read(secret))
            .collect()
    }

    fn must_read(&self, secret: &Object) -> bool {
        // A task cannot read the stored value of a secret with a driver or a template.
        if !is_readable(secret) {
            return false;
        }

        self.peer_lacks_secret(secret)
            || self
                .unmoved_services()
                .any(|service| uses_secret(service, secret))
    }

    fn peer_lacks_secret(&self, secret: &Object) -> bool {
        find_by_name(&self.peer.secrets, secret).is_none()
    }
}

fn is_job(service: &Service) -> bool {
    !matches!(
        service.spec.mode_kind(),
        Some(ModeKind::Replicated | ModeKind::Global)
    )
}

fn uses_secret(service: &ServicePlan, secret: &Object) -> bool {
    let mut references = service
        .original
        .container()
        .into_iter()
        .flat_map(|container| container.secrets.iter().flatten());
    references.any(|reference| reference.id.as_ref() == Some(&secret.id))
}

/// Returns the object that has the same name as `wanted`.
pub fn find_by_name<'a>(objects: &'a [Object], wanted: &Object) -> Option<&'a Object> {
    objects.iter().find(|object| object.name() == wanted.name())
}
