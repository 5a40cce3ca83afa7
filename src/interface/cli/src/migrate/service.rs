//! The [migration](crate::migrate) plan for one service: its spec on peer, where its data is, and
//! what differs afterwards.
//!
//! `translate` rewrites the spec, `data` locates the data, and `conflicts` compares two services.
//! `anonymous` finds the volumes that the spec does not name.

mod anonymous;
mod conflicts;
mod data;
mod translate;

pub use anonymous::mount_by_name;

use super::cluster_client::{Inventory, is_running};
use super::journal::{Journal, Phase};
use super::nodes::{Machine, NodeMap};
use crate::error::CliError;
use peer_api_types::{
    Mount, Network, PortConfig, PublishMode, RestartCondition, Service, ServiceSpec, SwarmVolume,
    Task,
};
use peer_compose::NAMESPACE_LABEL;
use peer_model::spec as model;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Label of a service on peer, with the id of the Swarm service that it was copied from.
pub const SOURCE_LABEL: &str = "com.peer.migrated-from";

/// The plan for one replicated or global service. It has no `Debug`, because specs can hold
/// passwords.
pub struct ServicePlan {
    pub name: String,
    /// The service's stack, or its own name if it has none.
    pub stack: String,
    /// Swarm's spec before the migration.
    pub original: ServiceSpec,
    /// The spec for peer. It still has Swarm's ids of secrets and configs.
    pub spec: ServiceSpec,
    /// `spec` as peer reads it, with placeholders for those ids. `None` if peer refuses it.
    pub parsed: Option<model::ServiceSpec>,
    /// The journal entry that Swarm has, or that it gets when the service is stopped.
    pub journal: Journal,
    /// The phase of the entry that Swarm has. `None` while Swarm still runs the service.
    pub phase: Option<Phase>,
    /// True if the migration has created the service on peer.
    pub is_on_peer: bool,
    /// True for an *early* service: peer's tasks may run together with Swarm's. The service then
    /// starts on peer before it is stopped in Swarm.
    pub may_run_twice: bool,
    /// True if the tasks have data on their nodes.
    pub has_local_data: bool,
    /// The volumes that peer binds, for each replica.
    pub bound_volumes: Vec<Vec<String>>,
    /// The anonymous volumes that peer must adopt before Swarm stops their task.
    pub adoptions: Vec<SwarmVolume>,
    /// True if the two clusters cannot publish the service's ingress ports at the same time.
    pub has_exclusive_ports: bool,
    /// The names of all local volumes, as far as they are the same on every node.
    pub volumes: BTreeSet<String>,
    /// The named volumes and the host paths, and whether the service writes to each.
    pub storage: BTreeMap<String, bool>,
    /// The names of the overlay networks.
    pub overlays: BTreeSet<String>,
    /// The label that marks the nodes with the service's data, if a constraint needs one.
    pub data_label: Option<String>,
    pub stop_grace: Duration,
    /// What differs on peer.
    pub differences: Vec<String>,
    /// Why the service cannot move.
    pub problems: Vec<String>,
}

impl ServicePlan {
    /// Plans the move of one of Swarm's services. Fails only if its journal entry is invalid.
    pub fn new(
        service: &Service,
        swarm: &Inventory,
        peer: &Inventory,
        nodes: &NodeMap,
    ) -> Result<Self, CliError> {
        let name = service.name().to_owned();
        let tasks: Vec<&Task> = swarm
            .tasks
            .iter()
            .filter(|task| task.service_id == service.id)
            .collect();

        let stored = Journal::read(&service.spec)?;
        let mut original = service.spec.clone();
        if let Some(journal) = &stored {
            journal.restore(&mut original);
        }

        let existing = peer.services.iter().find(|other| other.name() == name);
        // A service of the same name may also be an unrelated one, which is a problem below.
        let is_on_peer = existing.is_some_and(|existing| {
            stored.is_some() || existing.spec.label(SOURCE_LABEL) == Some(&service.id)
        });

        let mut plan = Self {
            stack: original.label(NAMESPACE_LABEL).unwrap_or(&name).to_owned(),
            spec: original.clone(),
            parsed: None,
            phase: stored.as_ref().map(|journal| journal.phase),
            is_on_peer,
            journal: stored.unwrap_or_else(|| new_journal(&original, &tasks, nodes)),
            may_run_twice: false,
            has_local_data: false,
            bound_volumes: Vec::new(),
            adoptions: Vec::new(),
            has_exclusive_ports: false,
            volumes: BTreeSet::new(),
            storage: BTreeMap::new(),
            overlays: BTreeSet::new(),
            data_label: None,
            stop_grace: Duration::ZERO,
            differences: Vec::new(),
            problems: Vec::new(),
            name,
            original,
        };

        // A service that is on peer but has no phase is from an interrupted move. That move may
        // have stopped a service that this one needs, so too few of its tasks may run in Swarm now.
        // The move waits for `journal.running` tasks on peer, so with 0 it would not wait at all.
        let is_resumed = plan.is_on_peer && plan.phase.is_none();
        if is_resumed && plan.journal.replicas != Some(0) {
            plan.journal.running = plan.journal.running.max(1);
        }

        plan.adapt_to_peer(service, &tasks, &swarm.networks, peer, nodes);

        if existing.is_some() && !plan.is_on_peer {
            plan.problems.push(
                "peer already has a service of this name: remove or rename one of them".to_owned(),
            );
        }

        // During an update, the tasks may differ from the spec, and a revert could not restore
        // them.
        let is_updating = service
            .update_state()
            .is_some_and(|state| state.is_in_progress() || state.is_paused());
        if plan.phase.is_none() && is_updating {
            plan.problems.push(
                "its update is in progress or paused: complete it, or roll it back".to_owned(),
            );
        }

        Ok(plan)
    }

    /// Rewrites the spec for peer. Fills the fields that follow from it, such as the location of
    /// the data.
    fn adapt_to_peer(
        &mut self,
        service: &Service,
        tasks: &[&Task],
        networks: &[Network],
        peer: &Inventory,
        nodes: &NodeMap,
    ) {
        self.spec
            .labels_mut()
            .insert(SOURCE_LABEL.to_owned(), service.id.clone());
        let has_only_overlays = self.rewrite_networks(networks);
        self.rewrite_constraints(nodes);
        self.keep_assigned_ports(&service.endpoint.ports);
        self.check_port_sharing(nodes);
        self.read_mounts(nodes);
        let anonymous_volumes = self.find_anonymous_volumes(tasks, peer, nodes);

        if let Some(parsed) = self.parse() {
            self.stop_grace = parsed.task.container.stop_grace();
            self.keep_anonymous_volumes(&parsed, anonymous_volumes);
            self.locate_data(&parsed, tasks, nodes);
            self.may_run_twice = has_only_overlays && self.can_start_early(&parsed);
            self.problems.extend(private_port_problem(&parsed));
            self.parsed = Some(parsed);
        }
    }

    /// Returns true if the service may run in both clusters at once.
    pub fn is_early(&self) -> bool {
        self.may_run_twice
    }

    /// Returns true if the service must stop in one cluster before it starts in the other.
    pub fn is_late(&self) -> bool {
        !self.is_early()
    }

    /// Returns true if the service's data, ports and restart policy let its tasks start on peer
    /// while Swarm still runs it.
    fn can_start_early(&self, parsed: &model::ServiceSpec) -> bool {
        // `is_stateless` takes the names of the bound volumes. None is bound yet, so the set is
        // empty, and `has_local_data` excludes a service with volumes instead.
        if !parsed.is_stateless(&BTreeSet::new()) || self.has_local_data {
            return false;
        }

        // Swarm's task still holds a port in host mode, or its engine an ingress port.
        if parsed.host_ports().next().is_some() || self.has_exclusive_ports {
            return false;
        }

        // A task that starts early cannot reach its database, so it must be able to restart.
        let policy = self
            .spec
            .task_template
            .as_ref()
            .and_then(|task| task.restart_policy.as_ref());
        let never_restarts =
            policy.is_some_and(|policy| policy.condition == Some(RestartCondition::None));
        let has_attempt_limit = parsed.task.restart.max_attempts != 0;
        !never_restarts && !has_attempt_limit
    }

    /// Returns true if peer binds a volume for at least one replica.
    pub fn has_bound_volumes(&self) -> bool {
        self.bound_volumes.iter().any(|names| !names.is_empty())
    }

    /// Returns each bound volume with the Swarm node that has its data.
    pub fn bindings(&self) -> impl Iterator<Item = (&str, &str)> {
        let replicas = self.bound_volumes.iter().zip(&self.journal.data_nodes);
        replicas.flat_map(|(volumes, node)| {
            volumes
                .iter()
                .map(move |volume| (volume.as_str(), node.as_str()))
        })
    }
}

/// Returns the journal entry for a service that the migration has not stopped yet.
fn new_journal(spec: &ServiceSpec, tasks: &[&Task], nodes: &NodeMap) -> Journal {
    let mut running: Vec<&Task> = tasks
        .iter()
        .copied()
        .filter(|task| is_running(task))
        .collect();

    // A global service gets no new task on a paused node, so such a task is not expected on peer.
    if spec.replicas().is_none() {
        running.retain(|task| {
            nodes
                .by_swarm_id(&task.node_id)
                .is_some_and(Machine::is_available)
        });
    }

    Journal {
        phase: Phase::Stopped,
        replicas: spec.replicas(),
        placement: spec.placement().cloned(),
        running: running.len(),
        data_nodes: Vec::new(),
        anonymous_paths: Vec::new(),
    }
}

/// Returns a problem if an ingress port is *private*: it has the option `listen` or `allow`. peer
/// refuses such a port during a migration.
fn private_port_problem(spec: &model::ServiceSpec) -> Option<String> {
    let mut ports = spec.ports.iter();
    let port = ports.find(|port| {
        port.mode == model::PublishMode::Ingress && spec.port_access(port).is_private()
    })?;

    Some(format!(
        "its port {} has listen or allow, which Swarm ignores while it shares the port: remove \
         them from the label, and add them again after the migration",
        port.published
    ))
}

/// Returns the ids or names of a spec's networks.
pub fn network_targets(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let in_task = spec
        .task_template
        .iter()
        .flat_map(|task| task.networks.iter().flatten());
    in_task
        .chain(spec.networks.iter().flatten())
        .filter_map(|network| network.target.as_deref())
}

/// Returns the slot and the node of each running replica, ordered by slot.
pub fn running_replicas<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> BTreeMap<u64, String> {
    let running = tasks.into_iter().filter(|task| is_running(task));
    running
        .filter_map(|task| Some((task.slot?, task.node_id.clone())))
        .collect()
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.container()
        .into_iter()
        .flat_map(|container| container.mounts.iter().flatten())
}

fn is_host_port(port: &PortConfig) -> bool {
    port.publish_mode == Some(PublishMode::Host)
}

fn has_same_number(a: &PortConfig, b: &PortConfig) -> bool {
    a.published() == b.published() && a.protocol == b.protocol
}
