//! The link between the store and the [`Executor`]: task records become assignments, and
//! the executor's statuses become records.
//!
//! An assignment is derived from several records, its *inputs*. Each assignment is indexed by the
//! keys of those records, so a changed record updates only the tasks that depend on it.
//!
//! An *assignment* is everything that the executor needs to run one task: its spec, its decrypted
//! files, its networks and its volumes. A volume is *bound* to the node that has its data, and is
//! *held* while that data is copied. A task is *live* if its desired state is `Ready` or `Running`.
//!
//! A task *claims* the volumes whose binding determines its node. A *sealed* value is encrypted,
//! and to *open* it is to decrypt it. The *sync wait* is the wait for current records after a
//! restart.
//!
//! # Invariants
//!
//! - After a restart, no container starts until this node has current records, or until
//!   [`SYNC_TIMEOUT`] has passed.
//! - No container starts while one of its volumes is held, or is bound to another node. After a
//!   restart, the [`BindingCheck`] must have ended too.
//! - The executor is the source of a local task's status. A stored status that differs is replaced,
//!   unless the executor [resumes from it](Executor::resume_from) or only
//!   [repeats a start](repeats_start).

use super::binding_check::BindingCheck;
use super::served_ports::ServedPortsIndex;
use super::task_keys::{TaskKeys, waiting_reason};
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, SpecCache, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use crate::routing::target_moves;
use peer_crypto::Keyring;
use peer_executor::{AnonymousVolumes, Assignment, Executor};
use peer_model::engine::ContainerOwner;
use peer_model::ids::{ClusterId, NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::problem::NodeProblem;
use peer_model::record::{Key, Term, Value};
use peer_model::secrets::{ResolvedFile, ResolvedNetwork};
use peer_model::services::Service;
use peer_model::spec::{PublishMode, ServiceSpec};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, Now};
use peer_model::trust::Role;
use peer_model::trust::sealed::DataKey;
use peer_model::volumes::names::is_anonymous_volume;
use peer_model::volumes::{Bindings, DERIVED_VOLUMES_SINCE, VolumeBinding};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long after its start an agent waits for another node's records before it starts a container.
/// The task may have been replaced in the meantime, and its volume or its addresses given to
/// another task. The wait is limited, because a task must not depend on other nodes.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The tasks that are assigned to this node.
pub struct LocalTasks {
    /// Runs the tasks' containers.
    pub executor: Executor,
    /// Opens the tasks' sealed values.
    pub keys: TaskKeys,
    /// Delays the tasks with bound volumes after the agent's start.
    pub binding_check: BindingCheck,
    cluster: ClusterId,
    me: NodeId,
    /// The latest status of each task, if it is not yet written to the store.
    unwritten_statuses: BTreeMap<TaskId, TaskStatus>,
    /// The end of [`SYNC_TIMEOUT`]. `None` once the records are current or the time has passed.
    sync_deadline: Option<MonoTime>,
    /// The bound volumes whose data this node no longer has.
    missing_volumes: BTreeSet<String>,

    /// The tasks that [`LocalTasks::assign_changed`] must update, in the order of the changes.
    changed: Vec<TaskId>,
    /// The keys that each local task's assignment depends on, besides the task's own key.
    inputs: BTreeMap<TaskId, Vec<Key>>,
    /// The inverse of `inputs`.
    dependents: BTreeSet<(Key, TaskId)>,
    served_ports: ServedPortsIndex,
}

/// The part of an assignment that describes the container, as far as it is available.
#[derive(Default)]
struct ContainerConfig {
    /// `None` while the spec, or a record that it refers to, has not arrived.
    spec: Option<Arc<ServiceSpec>>,
    /// The registry credentials.
    auth: Option<String>,
    files: Vec<ResolvedFile>,
    networks: Vec<ResolvedNetwork>,
    /// Why the sealed values cannot be opened, so that no container can be created.
    create_blocked: Option<String>,
}

impl LocalTasks {
    /// Creates an empty set of tasks for the node in `owner`.
    pub fn new(
        owner: ContainerOwner,
        executor: Executor,
        binding_check: BindingCheck,
        now: MonoTime,
    ) -> Self {
        Self {
            executor,
            keys: TaskKeys::default(),
            binding_check,
            cluster: owner.cluster,
            me: owner.node,
            unwritten_statuses: BTreeMap::new(),
            sync_deadline: Some(now + SYNC_TIMEOUT),
            missing_volumes: BTreeSet::new(),
            changed: Vec::new(),
            inputs: BTreeMap::new(),
            dependents: BTreeSet::new(),
            served_ports: ServedPortsIndex::default(),
        }
    }

    /// Returns when [`LocalTasks::end_sync_wait`] must be called at the latest.
    pub fn sync_deadline(&self) -> Option<MonoTime> {
        self.sync_deadline
    }

    /// Allows containers to start, because this node has current records or has waited long enough
    /// for them.
    pub fn end_sync_wait(&mut self, store: &Store, specs: &SpecCache, now: Now) {
        self.sync_deadline = None;
        self.assign_live(store, specs, now);
    }

    /// Advances the [`BindingCheck`]. Returns true if it made progress.
    pub fn check_bindings(
        &mut self,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        let has_changed = self.binding_check.step(cluster, outbox, now.mono);
        if has_changed && self.binding_check.has_ended() {
            self.assign_live(&cluster.store, &cluster.specs, now);
        }
        has_changed
    }

    /// Updates all live tasks, after a change that no record shows.
    fn assign_live(&mut self, store: &Store, specs: &SpecCache, now: Now) {
        for task in store.tasks_on(self.me) {
            if task.desired.is_live() {
                self.changed.push(task.id);
            }
        }
        self.assign_changed(store, specs, now);
    }

    /// Records the volumes whose data is missing, and marks the tasks for which that is news.
    pub fn set_missing_volumes(&mut self, problems: &[NodeProblem]) {
        let subjects = problems
            .iter()
            .filter_map(|problem| problem.subject.as_ref());
        let missing: BTreeSet<String> = subjects.map(|subject| subject.name.clone()).collect();

        let old = std::mem::replace(&mut self.missing_volumes, missing.clone());
        for name in old.symmetric_difference(&missing) {
            self.mark_dependents(&Key::Volume(name.clone()));
        }
    }

    /// Replaces the cluster keys, and marks the tasks that wait for a key.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.keys.set_keyring(keyring);
        self.changed.extend(self.keys.waiting());
    }

    /// Stores data keys from a full node, and marks the tasks that wait for a key.
    pub fn add_data_keys(&mut self, keys: Vec<DataKey>, store: &Store, specs: &SpecCache) {
        self.keys.add_data_keys(keys, self.me, store, specs);
        self.changed.extend(self.keys.waiting());
    }

    /// Marks the tasks that depend on a changed record for [`LocalTasks::assign_changed`].
    pub fn record_changed(&mut self, key: &Key, store: &Store) {
        match *key {
            Key::Task(id) => {
                self.served_ports.task_changed(id, store);
                self.changed.push(id);
                self.mark_dependents(key);
            }
            Key::TaskStatus(id) => {
                self.served_ports.task_changed(id, store);
                self.restore_status(id, store);

                // The task claims the anonymous volumes that it reports.
                let status = store.status(id).filter(|status| status.node == self.me);
                if status.is_some_and(|status| !status.anonymous_volumes.is_empty()) {
                    self.changed.push(id);
                }
            }
            Key::Service(id) | Key::Revision(id, _) if store.service(id).is_some() => {
                self.mark_dependents(&Key::Service(id));
                self.mark_dependents(key);
            }
            // The tasks of a removed service are not marked. They keep their ports, so that they
            // are deregistered before they stop.
            Key::Service(_) => {}
            _ => self.mark_dependents(key),
        }
    }

    /// Marks the tasks that have `key` among their inputs.
    fn mark_dependents(&mut self, key: &Key) {
        let dependents = self
            .dependents
            .range((key.clone(), TaskId::from_u128(0))..)
            .take_while(|(input, _)| input == key)
            .map(|(_, task)| task);
        self.changed.extend(dependents);
    }

    /// Updates the marked tasks. Call it after [`LocalTasks::record_changed`] has seen all changes.
    pub fn assign_changed(&mut self, store: &Store, specs: &SpecCache, now: Now) {
        let mut seen = BTreeSet::new();
        for id in std::mem::take(&mut self.changed) {
            let is_first_mark = seen.insert(id);
            if !is_first_mark {
                continue;
            }

            match store.task(id) {
                Some(task) if task.node == Some(self.me) => self.assign(task, store, specs, now),
                _ => self.unassign(id, store, now),
            }
        }
    }

    /// Removes a task that was deleted, or that is not assigned to this node.
    fn unassign(&mut self, id: TaskId, store: &Store, now: Now) {
        self.set_inputs(id, Vec::new());
        self.keys.stop_waiting(id);

        // A task of another node can still be running here: a later leader may have overridden an
        // assignment to this node that it had not received.
        let is_deleted = store.task(id).is_none();
        if is_deleted || self.executor.status(id).is_some() {
            self.executor.remove_task(id, now);
        }
    }

    /// Derives the assignment of a local task from the records, and passes it to the executor.
    fn assign(&mut self, task: &Task, store: &Store, specs: &SpecCache, now: Now) {
        let spec = specs.get(task.revision);
        let service_name = specs
            .service_name(task.service, task.revision, store)
            .unwrap_or_default();

        // The task's record can arrive before the service's. Its own spec then supplies the ports
        // and the routes.
        let service = store.service(task.service);
        let ports = match (service, spec) {
            (Some(service), _) => service.ports.as_slice(),
            (None, Some(spec)) => spec.ports.as_slice(),
            (None, None) => &[],
        };
        let current_spec = service.and_then(|service| specs.get(service.current));
        let route_targets = match current_spec.or(spec) {
            Some(spec) => spec.route_targets(),
            None => BTreeSet::new(),
        };

        // The task receives traffic through the routing mesh only while its service exists.
        let has_ingress_port = ports.iter().any(|port| port.mode == PublishMode::Ingress);
        let ingress = service.is_some() && (has_ingress_port || !route_targets.is_empty());

        let config = self.container_config(task, spec, service_name, store);
        if config.create_blocked.is_some() {
            self.keys.start_waiting(task.id, now.mono);
        } else {
            self.keys.stop_waiting(task.id);
        }

        // `volumes` are the claimed ones. `written` are those that the task needs exclusively.
        let claims = specs.claims(task, store);
        let volumes: Vec<String> = claims.into_iter().map(|claim| claim.name).collect();
        let written: Vec<String> = specs
            .slot_volumes(task, store)
            .into_iter()
            .filter(|claim| claim.is_exclusive())
            .map(|claim| claim.name)
            .collect();

        let mut inputs = self.inputs_of(task, spec, &config, &volumes, store);
        let mut start_blocked = self
            .start_blocker(&volumes, store)
            .or_else(|| binding_wait(task, &volumes, store));
        if let Some(writer) = self.writer_of_removed_service(task, &written, store, specs) {
            inputs.extend([Key::Task(writer.id), Key::Service(writer.service)]);
            start_blocked = Some("waiting for the task of a removed service to stop".to_owned());
        }

        // The previous targets of routes are probed until the change has converged.
        let moves = target_moves(task, store, specs);
        if task.desired.is_live() && !moves.is_empty() {
            inputs.push(Key::Progress(task.service));
        }
        self.set_inputs(task.id, inputs);

        let readiness = self
            .served_ports
            .readiness(task, ports, route_targets, store)
            .with_previous_targets(moves.iter().map(|each| each.from).collect());

        // The engine would create an empty volume together with the container.
        let data_wait = volumes
            .iter()
            .find(|name| self.missing_volumes.contains(*name))
            .map(|name| format!("waiting for the data of volume {name}"));

        let stored_status = store
            .status(task.id)
            .filter(|status| status.node == self.me);
        let assignment = Assignment {
            service_id: store.public_service_id(task),
            task: task.clone(),
            service_name: service_name.to_owned(),
            spec: config.spec,
            auth: config.auth,
            ingress,
            readiness,
            files: config.files,
            networks: config.networks,
            create_blocked: config.create_blocked.or(data_wait.clone()),
            start_blocked: data_wait.or(start_blocked),
            volumes: written,
            anonymous_volumes: anonymous_volumes(current_spec.or(spec), stored_status),
            volume_owner: volume_owner(service, current_spec),
            stored_status: stored_status.cloned(),
        };
        self.executor.assign(assignment, now);
    }

    /// Resolves the references of a task's stored `spec`, and opens its sealed values.
    fn container_config(
        &mut self,
        task: &Task,
        spec: Option<&Arc<ServiceSpec>>,
        service_name: &str,
        store: &Store,
    ) -> ContainerConfig {
        let Some(spec) = spec else {
            return ContainerConfig::default();
        };

        // A stopping task no longer needs its secrets, configs and networks.
        if !task.desired.is_live() {
            return ContainerConfig {
                spec: Some(spec.clone()),
                ..ContainerConfig::default()
            };
        }

        // Withhold the spec until all referenced records have arrived, so that the task waits.
        let resolver = Resolver::new(self.cluster, store);
        let Some((files, networks)) = resolver.resolve(task, spec, service_name) else {
            return ContainerConfig::default();
        };

        let mut config = ContainerConfig {
            files,
            networks,
            ..ContainerConfig::default()
        };
        match self.keys.open_task(task, spec, &mut config.files, store) {
            Ok(opened) => {
                config.spec = Some(opened.spec);
                config.auth = opened.auth;
            }
            // Without its keys, the task keeps the stored spec. That is enough to adopt a container
            // that already exists.
            Err(error) => {
                config.spec = Some(spec.clone());
                config.create_blocked = Some(waiting_reason(error));
            }
        }
        config
    }

    /// Returns the keys of the records whose change requires a new assignment of `task`.
    fn inputs_of(
        &self,
        task: &Task,
        spec: Option<&Arc<ServiceSpec>>,
        config: &ContainerConfig,
        volumes: &[String],
        store: &Store,
    ) -> Vec<Key> {
        let mut inputs = Vec::new();

        // A revision's spec never changes, so it is an input only until it has been opened.
        if config.spec.is_none() || config.create_blocked.is_some() {
            inputs.push(Key::Revision(task.service, task.revision));
        }

        if task.desired.is_live() {
            if let Some(spec) = spec {
                inputs.extend(Resolver::new(self.cluster, store).inputs(spec, self.me));
            }
            inputs.extend(volumes.iter().cloned().map(Key::Volume));
            inputs.push(Key::Service(task.service));
        }
        inputs
    }

    /// Replaces a task's entries in `inputs` and `dependents`.
    fn set_inputs(&mut self, id: TaskId, keys: Vec<Key>) {
        for key in self.inputs.remove(&id).unwrap_or_default() {
            self.dependents.remove(&(key, id));
        }

        for key in &keys {
            self.dependents.insert((key.clone(), id));
        }
        if !keys.is_empty() {
            self.inputs.insert(id, keys);
        }
    }

    /// Returns a live task of a removed service that writes to one of the `written` volumes of
    /// `task`. The record that stops it can arrive after that of `task`, and until then the
    /// executor would let the two share the volume.
    fn writer_of_removed_service<'a>(
        &self,
        task: &Task,
        written: &[String],
        store: &'a Store,
        specs: &SpecCache,
    ) -> Option<&'a Task> {
        if written.is_empty() || !task.desired.is_live() {
            return None;
        }

        for other in store.tasks_on(self.me) {
            if other.service == task.service || !other.desired.is_live() {
                continue;
            }
            if store.service(other.service).is_some() {
                continue;
            }

            let claims = specs.slot_volumes(other, store);
            if claims
                .iter()
                .any(|claim| claim.binds() && written.contains(&claim.name))
            {
                return Some(other);
            }
        }

        None
    }

    /// Returns why a task that uses `volumes` must not start a container now.
    fn start_blocker(&self, volumes: &[String], store: &Store) -> Option<String> {
        if self.sync_deadline.is_some() {
            return Some("waiting for current records from another node".to_owned());
        }

        // The leader stops a task that may not use its volume, but that decision can arrive after
        // a copy of the volume has begun. This node therefore checks the bindings itself.
        volumes
            .iter()
            .filter_map(|name| store.volume(name))
            .find_map(|binding| self.volume_blocker(binding, store))
    }

    /// Returns why a volume must not be used on this node now.
    fn volume_blocker(&self, binding: &VolumeBinding, store: &Store) -> Option<String> {
        let name = &binding.name;
        if let Some(hold) = binding.stopping_hold() {
            let purpose = hold.purpose.participle();
            return Some(format!("volume {name} is being {purpose}"));
        }

        if binding.node != self.me && !is_injected(Bug::IgnoresVolumeBinding) {
            let hostname = store.hostname(binding.node);
            return Some(format!("volume {name} is on {hostname}"));
        }

        if !self.binding_check.has_ended() {
            return Some(format!(
                "waiting for a quorum to confirm that volume {name} is still on this node"
            ));
        }

        None
    }

    /// Stops and removes all containers, including those without a task record.
    pub fn remove_all(&mut self, store: &Store, now: Now) {
        for task in store.tasks_on(self.me) {
            self.executor.remove_task(task.id, now);
        }
        self.executor.remove_all_tasks(now);
    }

    /// Queues a status from the executor for [`LocalTasks::write_statuses`].
    pub fn queue_status(&mut self, status: TaskStatus) {
        self.unwritten_statuses.insert(status.task, status);
    }

    /// Writes a local task's status again if it was deleted or overwritten. That happens when:
    ///
    /// - a leader receives the status before the task's record, and deletes it as garbage;
    /// - another node writes a status for a task that is not assigned to that node;
    /// - this node's disk was restored, and a status that it has forgotten returns from a peer.
    fn restore_status(&mut self, id: TaskId, store: &Store) {
        if is_injected(Bug::DeletedStatusNotRewritten) {
            return;
        }

        let is_local = store
            .task(id)
            .is_some_and(|task| task.node == Some(self.me));
        if !is_local {
            return;
        }

        // If the executor adopts the stored status, its own queued status is outdated.
        if let Some(stored) = store.status(id)
            && self.executor.resume_from(stored)
        {
            self.unwritten_statuses.remove(&id);
            return;
        }

        if let Some(status) = self.executor.status(id)
            && store.status(id) != Some(status)
        {
            self.queue_status(status.clone());
        }
    }

    /// Writes the queued statuses to the store and logs them.
    pub fn write_statuses(&mut self, store: &mut Store, outbox: &mut Outbox, now: Now) {
        let mut changes = Vec::new();
        for (task, status) in std::mem::take(&mut self.unwritten_statuses) {
            let before = store.status(task);
            if store.task(task).is_none() || before == Some(&status) {
                continue;
            }

            // A status that may be outdated stays queued until the sync wait has ended.
            if self.sync_deadline.is_some() && may_hide_later_status(before, &status) {
                self.unwritten_statuses.insert(task, status);
                continue;
            }
            if before.is_some_and(|before| repeats_start(before, &status)) {
                continue;
            }

            if before.is_none_or(|before| is_worth_logging(before, &status)) {
                outbox.notice(Notice::TaskStatus {
                    task,
                    phase: status.phase.as_str(),
                    error: status.error.clone(),
                });
            }
            changes.push((Key::TaskStatus(task), Some(Value::TaskStatus(status))));
        }

        store.write(changes, Term::ZERO, now);
    }
}

/// Returns [`Assignment::anonymous_volumes`] for a task of a service that should run `spec`.
fn anonymous_volumes(
    spec: Option<&Arc<ServiceSpec>>,
    status: Option<&TaskStatus>,
) -> AnonymousVolumes {
    if !spec.is_some_and(|spec| spec.keeps_anonymous_volumes()) {
        return AnonymousVolumes::Disposable;
    }

    let paths = status.map(|status| status.anonymous_volumes.clone());
    AnonymousVolumes::Kept {
        known_paths: paths.unwrap_or_default(),
    }
}

/// Returns why a task must wait for the binding of an anonymous volume among `volumes`. The leader
/// may have let the task run before its status showed that volume.
fn binding_wait(task: &Task, volumes: &[String], store: &Store) -> Option<String> {
    // A restart must not depend on the leader.
    if store.status_of(task).is_some_and(TaskStatus::has_run) {
        return None;
    }

    let mut unbound = volumes.iter().filter(|name| !store.is_bound(name));
    let name = unbound.find(|name| is_anonymous_volume(name))?;

    // An older leader would never bind it.
    let full_nodes = store.admissions().filter(|node| node.role == Role::Full);
    let has_older_agent = full_nodes
        .filter(|node| !store.node_spec(node.node).removed)
        .filter_map(|node| store.description(node.node))
        .any(|description| description.protocol.max < DERIVED_VOLUMES_SINCE);

    (!has_older_agent).then(|| format!("waiting for the leader to bind volume {name}"))
}

/// Returns [`Assignment::volume_owner`] for a task of `service`, which has this `spec`.
fn volume_owner(service: Option<&Service>, spec: Option<&Arc<ServiceSpec>>) -> Option<ServiceId> {
    if spec?.shares_volumes() {
        return None;
    }

    service?.owner
}

/// Returns true if `new` may be behind a status that this node has lost with its disk, and that
/// another node will return. Applies while this node waits for current records.
fn may_hide_later_status(stored: Option<&TaskStatus>, new: &TaskStatus) -> bool {
    match new.phase {
        // The executor reports this before it has seen the engine's containers.
        TaskPhase::Accepted => stored.is_none(),
        // No container starts during the wait, so this one was adopted.
        TaskPhase::Starting => true,
        _ => false,
    }
}

/// Returns true if `new` reports a container as starting that has already become ready.
///
/// After its disk was restored, a node adopts the container with an older status. Writing `new`
/// would take a serving task out of the routes.
fn repeats_start(stored: &TaskStatus, new: &TaskStatus) -> bool {
    stored.attempt == new.attempt
        && stored.phase == TaskPhase::Running
        && new.phase == TaskPhase::Starting
}

/// Returns true if the attempt, the phase or the error has changed, and not just a timestamp or
/// another detail.
fn is_worth_logging(old: &TaskStatus, new: &TaskStatus) -> bool {
    old.attempt != new.attempt || old.phase != new.phase || old.error != new.error
}
