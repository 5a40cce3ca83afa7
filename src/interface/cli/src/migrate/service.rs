//! The plan for one service: its spec on peer, where its data is, and what differs afterwards.
//!
//! A task *claims* the local volumes that belong to its slot alone, and peer binds those to one
//! node. For any other local data, the plan adds a constraint. [`crate::migrate`] defines
//! *machine*, *early*, *late*, *journal*, *local data*, *data node* and *binding*.

use super::cluster_client::{Inventory, is_running, may_have_container};
use super::journal::{Journal, Phase, add_constraint};
use super::nodes::{Machine, NodeMap, is_ready};
use crate::error::CliError;
use crate::spec_diff::migrate_networks;
use peer_api_types::{
    ModeKind, Mount, MountType, Network, NodeRole, PortConfig, PublishMode, RestartCondition,
    Service, ServiceSpec, Task,
};
use peer_compose::NAMESPACE_LABEL;
use peer_model::ids::PublicId;
use peer_model::networks::OVERLAY;
use peer_model::spec::{self as model, Mode};
use peer_model::tasks::Slot;
use peer_model::volumes::names::directory_of;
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
    /// The entry that Swarm has, or that it gets when the service is stopped.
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

fn volume_sources(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    mounts(spec)
        .filter(|mount| mount.kind == Some(MountType::Volume))
        .filter_map(|mount| mount.source.as_deref())
}

fn is_host_port(port: &PortConfig) -> bool {
    port.publish_mode == Some(PublishMode::Host)
}

/// Returns a problem if an ingress port is private, which peer refuses during a migration.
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

/// Returns true if two services cannot both publish these ports. Two ports in host mode can have
/// the same number, because their tasks can run on different nodes.
fn ports_conflict(a: &PortConfig, b: &PortConfig) -> bool {
    if is_host_port(a) && is_host_port(b) {
        return false;
    }

    has_same_number(a, b)
}

fn has_same_number(a: &PortConfig, b: &PortConfig) -> bool {
    a.published() == b.published() && a.protocol == b.protocol
}

/// Returns the port that Swarm has `assigned` to `port`, whose spec has no published number.
/// `taken` holds the numbers that belong to the service's other ports.
fn find_assigned_port<'a>(
    port: &PortConfig,
    assigned: &'a [PortConfig],
    taken: &[PortConfig],
) -> Option<&'a PortConfig> {
    // In host mode, each task has a number of its own.
    if is_host_port(port) {
        return None;
    }

    assigned
        .iter()
        .filter(|found| found.target() == port.target() && found.protocol == port.protocol)
        .find(|found| !taken.iter().any(|other| has_same_number(other, found)))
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
    }
}

/// Returns the names of the volumes that peer binds for the replica `slot`. The mounts come from
/// `parsed`, and the replica count and the labels from `current`.
fn claimed_volumes(
    parsed: &model::ServiceSpec,
    current: &model::ServiceSpec,
    slot: u32,
) -> Vec<String> {
    let claims = parsed.volume_claims(current, PublicId::from_u128(0), Slot::Replica(slot));

    // Several tasks can each have their own copy of a volume, and a directory that is only read is
    // usually on every node.
    let is_single = current.mode == Mode::Replicated(1);
    claims
        .into_iter()
        .filter(|claim| claim.is_exclusive() || (is_single && directory_of(&claim.name).is_none()))
        .map(|claim| claim.name)
        .collect()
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

        // An interrupted move may have stopped a service that this one needs, so the number of its
        // running tasks can be too low. With a count of 0, the move would not wait for it at all.
        let is_resumed = plan.is_on_peer && plan.phase.is_none();
        if is_resumed && plan.journal.replicas != Some(0) {
            plan.journal.running = plan.journal.running.max(1);
        }

        plan.spec
            .labels_mut()
            .insert(SOURCE_LABEL.to_owned(), service.id.clone());
        let has_only_overlays = plan.rewrite_networks(&swarm.networks);
        plan.rewrite_constraints(nodes);
        plan.keep_assigned_ports(&service.endpoint.ports);
        plan.read_mounts(nodes);

        if let Some(parsed) = plan.parse() {
            plan.stop_grace = parsed.task.container.stop_grace();
            plan.locate_data(&parsed, &tasks, nodes);
            plan.may_run_twice = has_only_overlays && plan.can_start_early(&parsed);
            plan.problems.extend(private_port_problem(&parsed));
            plan.parsed = Some(parsed);
        }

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
        if !parsed.is_stateless(&BTreeSet::new()) || self.has_local_data {
            return false;
        }

        // Swarm's task still holds a port in host mode.
        if parsed.host_ports().next().is_some() {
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

    /// Replaces network ids with names. Returns true if all networks are overlays.
    fn rewrite_networks(&mut self, networks: &[Network]) -> bool {
        migrate_networks(&mut self.spec);

        let mut has_only_overlays = true;
        for attachment in self.spec.task_mut().networks.iter_mut().flatten() {
            let Some(network) = networks
                .iter()
                .find(|network| attachment.target.as_ref() == Some(&network.id))
            else {
                continue;
            };

            attachment.target = Some(network.name.clone());
            if network.driver == OVERLAY {
                self.overlays.insert(network.name.clone());
            } else {
                has_only_overlays = false;
            }
        }

        has_only_overlays
    }

    /// Changes the constraints so that they select the same machines on peer.
    fn rewrite_constraints(&mut self, nodes: &NodeMap) {
        let Some(placement) = &mut self.spec.task_mut().placement else {
            return;
        };

        for constraint in placement.constraints.iter_mut().flatten() {
            if let Some(new) = nodes.rewrite_constraint(constraint) {
                self.differences
                    .push(format!("the constraint {constraint} becomes {new}"));
                *constraint = new;
            }
        }
    }

    /// Writes the port numbers that Swarm has chosen into the spec, so that clients still find
    /// them.
    fn keep_assigned_ports(&mut self, assigned: &[PortConfig]) {
        let Some(ports) = self
            .spec
            .endpoint_spec
            .as_mut()
            .and_then(|endpoint| endpoint.ports.as_mut())
        else {
            return;
        };

        let mut taken: Vec<PortConfig> = ports.clone();
        for port in ports.iter_mut().filter(|port| port.published() == 0) {
            match find_assigned_port(port, assigned, &taken) {
                Some(found) => {
                    port.published_port = found.published_port;
                    taken.push(found.clone());
                    self.differences.push(format!(
                        "port {}, which Swarm chose, becomes part of the spec",
                        found.published()
                    ));
                }
                None => self.differences.push(format!(
                    "target port {} gets a new published port",
                    port.target()
                )),
            }
        }
    }

    /// Fills `storage`, and reports the mounts that differ on peer or that prevent the move.
    fn read_mounts(&mut self, nodes: &NodeMap) {
        let is_global = self.original.mode_kind() == Some(ModeKind::Global);

        for mount in mounts(&self.original) {
            let Some(source) = mount.source.as_deref().filter(|source| !source.is_empty()) else {
                if mount.kind == Some(MountType::Volume) {
                    let target = mount.target.as_deref().unwrap_or_default();
                    self.differences
                        .push(format!("the anonymous volume at {target} starts empty"));
                }
                continue;
            };

            if source.ends_with("/docker.sock") {
                let has_workers = nodes
                    .machines
                    .iter()
                    .any(|machine| machine.peer.spec.role == NodeRole::Worker);
                let limit = if has_workers {
                    ", but not on peer's workers"
                } else {
                    ""
                };
                self.differences.push(format!(
                    "{source} shows peer's services, and no longer Swarm's{limit}"
                ));
                continue;
            }

            // The ids change. In a global service, the slot expands to the id of the node.
            let uses = |field: &str| source.contains("{{") && source.contains(field);
            if uses(".Service.ID") || uses(".Node.ID") || (is_global && uses(".Task.Slot")) {
                self.problems.push(format!(
                    "the mount source {source} contains an id that changes: rename the source"
                ));
            }

            // Two services that use this template do not get the same name.
            let key = if uses(".Service") {
                format!("{} {source}", self.name)
            } else {
                source.to_owned()
            };
            let is_writable = mount.read_only != Some(true);
            *self.storage.entry(key).or_default() |= is_writable;
        }
    }

    /// Parses the spec as the agent will, and adds its warnings to `differences` and its errors to
    /// `problems`.
    fn parse(&mut self) -> Option<model::ServiceSpec> {
        // The secrets and configs may not exist on peer yet, so they get placeholder ids.
        let mut spec = self.spec.clone();
        let mut placeholders = (1..).map(|number| PublicId::from_u128(number).to_string());
        let container = spec.container_mut();
        for secret in container.secrets.iter_mut().flatten() {
            secret.id = placeholders.next();
        }
        for config in container.configs.iter_mut().flatten() {
            config.id = placeholders.next();
        }

        match model::parse_with_warnings(&serde_json::json!(spec).to_string()) {
            Ok((parsed, warnings)) => {
                self.differences
                    .extend(warnings.into_iter().map(|warning| warning.message));
                if let Some(rejection) = &parsed.task.container.rejection {
                    self.problems.push(rejection.clone());
                }
                if let Err(error) = parsed.check_replicas(&[]) {
                    self.problems
                        .push(format!("peer refuses its spec: {error}"));
                }
                if let Err(error) = parsed.check_label_keys(None) {
                    self.problems
                        .push(format!("peer refuses its spec: {error}"));
                }
                Some(parsed)
            }
            Err(error) => {
                self.problems
                    .push(format!("peer refuses its spec: {error}"));
                None
            }
        }
    }

    /// Finds the nodes that have the service's data, and keeps its tasks there.
    fn locate_data(&mut self, parsed: &model::ServiceSpec, tasks: &[&Task], nodes: &NodeMap) {
        let replicas = match parsed.mode {
            Mode::Replicated(replicas) => Some(replicas),
            _ => None,
        };

        // A single replica claims all of its local volumes, so its claims list their names.
        let single = model::ServiceSpec {
            mode: Mode::Replicated(1),
            ..parsed.clone()
        };
        self.volumes = (1..=replicas.unwrap_or(1).max(1))
            .flat_map(|slot| claimed_volumes(parsed, &single, slot))
            .collect();
        self.has_local_data = parsed.has_local_data() || !self.volumes.is_empty();
        if !self.has_local_data {
            return;
        }

        self.check_tasks_can_stop(tasks, nodes);

        // The tasks of a global service stay on their nodes anyway.
        let Some(replicas) = replicas else { return };
        if replicas == 0 {
            self.differences.push(
                "it has no task that shows where its data is: before you scale it up, run peer \
                 volume move --no-copy VOLUME NODE, or add a constraint"
                    .to_owned(),
            );
            return;
        }

        self.bound_volumes = (1..=replicas)
            .map(|slot| claimed_volumes(parsed, parsed, slot))
            .collect();

        // Once the service is stopped, only its journal entry has the nodes.
        if self.phase.is_none() {
            self.record_data_nodes(replicas, tasks);
        }

        let machines = self.check_data_nodes(nodes);

        // A binding keeps a task on its node. Without any, a constraint must do that.
        if self.has_bound_volumes() || machines.is_empty() {
            return;
        }

        if parsed.binds_volumes() && machines.len() > 1 {
            self.problems.push(
                "its replicas have data on several nodes, but peer runs replicas that share data \
                 on one: merge the data and scale it to one replica first"
                    .to_owned(),
            );
        }
        self.constrain_to(machines);
    }

    /// Returns true if peer binds a volume for at least one replica.
    pub fn has_bound_volumes(&self) -> bool {
        self.bound_volumes.iter().any(|names| !names.is_empty())
    }

    /// Reports a task on a node that is down. That node cannot confirm that the task has stopped.
    fn check_tasks_can_stop(&mut self, tasks: &[&Task], nodes: &NodeMap) {
        let is_down = |id: &str| {
            nodes
                .swarm_nodes()
                .any(|node| node.id == id && !is_ready(node))
        };
        let unreachable = tasks
            .iter()
            .find(|task| may_have_container(task) && is_down(&task.node_id));

        if let Some(task) = unreachable {
            let host = nodes.hostname(&task.node_id);
            self.problems.push(format!(
                "a task may still run on {host}, which is down: repair or remove that node"
            ));
        }
    }

    /// Stores the node of each running replica in the journal entry.
    fn record_data_nodes(&mut self, replicas: u32, tasks: &[&Task]) {
        let running = running_replicas(tasks.iter().copied());
        let uses_slot = self
            .storage
            .keys()
            .any(|source| source.contains(".Task.Slot"));

        if u32::try_from(running.len()) != Ok(replicas) {
            self.problems.push(
                "not all of its tasks run, so their data cannot be located: see docker service ps \
                 --no-trunc"
                    .to_owned(),
            );
        } else if uses_slot && !running.keys().copied().eq(1..=u64::from(replicas)) {
            self.problems.push(format!(
                "its mounts depend on the slot, but its slots are not 1 to {replicas}"
            ));
        }

        self.journal.data_nodes = running.into_values().collect();
    }

    /// Reports the data nodes that cannot get a task. Returns the others by their hostname in
    /// Swarm.
    fn check_data_nodes<'a>(&mut self, nodes: &'a NodeMap) -> BTreeMap<&'a str, &'a Machine> {
        let mut machines = BTreeMap::new();
        for id in &self.journal.data_nodes {
            let host = nodes.hostname(id);
            let Some(machine) = nodes.by_swarm_id(id) else {
                self.problems
                    .push(format!("{host} has its data, but is not a node of peer"));
                continue;
            };
            if let Some(obstacle) = machine.obstacle() {
                self.problems
                    .push(format!("it has data on {host}, but {obstacle}"));
                continue;
            }

            let status = machine.peer.peer_status.as_ref();
            if status.is_some_and(|status| status.disk_pressure.is_some()) {
                self.problems
                    .push(format!("{host} has its data, but is short of disk space"));
                continue;
            }

            machines.insert(machine.swarm.hostname(), machine);
        }

        machines
    }

    /// Adds a constraint that keeps the tasks on `machines`, whose keys are hostnames.
    fn constrain_to(&mut self, machines: BTreeMap<&str, &Machine>) {
        let constraint = match Vec::from_iter(machines.values())[..] {
            [machine] => format!("node.id=={}", machine.peer.id),
            // A constraint cannot list alternatives, so the nodes get a common label.
            _ => {
                self.differences
                    .push("its replicas may exchange their nodes and data".to_owned());
                let label = self.data_label.insert(format!("data-of.{}", self.name));
                format!("node.labels.{label}==true")
            }
        };

        let hosts = Vec::from_iter(machines.into_keys()).join(", ");
        self.differences.push(format!(
            "the new constraint {constraint} keeps it with its data on {hosts}"
        ));
        add_constraint(&mut self.spec, constraint);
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

    /// Returns true if both services mount a volume or a host path that one of them writes to.
    pub fn shares_storage_with(&self, other: &Self) -> bool {
        self.storage.iter().any(|(source, writes)| {
            other
                .storage
                .get(source)
                .is_some_and(|other_writes| *writes || *other_writes)
        })
    }

    /// Returns why peer would refuse this service after `earlier`, which moves with it.
    pub fn second_instance_of(&self, earlier: &Self) -> Option<String> {
        let parsed = self.parsed.as_ref()?;
        let volume = parsed.conflicting_volume(earlier.parsed.as_ref()?)?;

        Some(format!(
            "{} runs the same program on the volume {volume}, which peer refuses: if that is \
             intended, set the service label {}=true",
            earlier.name,
            model::SHARED_LABEL
        ))
    }

    /// Returns why the service cannot run together with an unrelated service on peer.
    pub fn conflict_with(&self, other: &Service) -> Option<String> {
        if let Some(volume) =
            volume_sources(&other.spec).find(|volume| self.volumes.contains(*volume))
        {
            return Some(format!(
                "peer's service {} also mounts the volume {volume}: remove it",
                other.name()
            ));
        }

        let used_ports = &other.endpoint.ports;
        let port = self
            .spec
            .ports()
            .iter()
            .filter(|port| port.published() != 0)
            .find(|port| used_ports.iter().any(|used| ports_conflict(port, used)))?;
        Some(format!(
            "peer's service {} already publishes port {}: remove it",
            other.name(),
            port.published()
        ))
    }
}
