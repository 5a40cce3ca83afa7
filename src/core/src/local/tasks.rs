//! The link between the store and the worker: task records become assignments, and the worker's
//! statuses become records.
//!
//! An assignment is derived from several records. Each assignment is indexed by the keys of those
//! records, so a changed record updates only the tasks that depend on it.

use super::served_ports::ServedPortsIndex;
use super::task_keys::{TaskKeys, waiting_reason};
use crate::cluster::references::Resolver;
use crate::cluster::{SpecCache, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use peer_crypto::Keyring;
use peer_executor::{Assignment, Worker};
use peer_model::engine::ContainerOwner;
use peer_model::ids::{ClusterId, NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::sealed::DataKey;
use peer_model::spec::PublishMode;
use peer_model::task::TaskStatus;
use peer_model::time::{MonoTime, Now};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its start an agent waits for another node's records before it starts a container.
/// The task may have been replaced in the meantime, and its volume or its addresses given to another
/// task. The wait is limited, because a task must not depend on other nodes.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The tasks that are assigned to this node.
pub struct LocalTasks {
    /// Runs the tasks' containers.
    pub worker: Worker,
    /// Opens the tasks' sealed values.
    pub keys: TaskKeys,
    cluster: ClusterId,
    me: NodeId,
    /// The latest status of each task, if it is not yet written to the store.
    unwritten_statuses: BTreeMap<TaskId, TaskStatus>,
    /// The end of [`SYNC_TIMEOUT`]. `None` once the records are current or the time has passed.
    sync_deadline: Option<MonoTime>,
    /// The tasks that [`LocalTasks::assign_changed`] must update, in the order of the changes.
    changed: Vec<TaskId>,
    /// The keys that each local task's assignment depends on, besides the task's own key.
    inputs: BTreeMap<TaskId, Vec<Key>>,
    /// The inverse of `inputs`.
    dependents: BTreeSet<(Key, TaskId)>,
    /// The effective revision of each service when its tasks were last marked.
    effective_revisions: BTreeMap<ServiceId, RevisionId>,
    served_ports: ServedPortsIndex,
}

impl LocalTasks {
    /// Creates an empty set of tasks for the node in `owner`.
    pub fn new(owner: ContainerOwner, worker: Worker, now: MonoTime) -> Self {
        Self {
            worker,
            keys: TaskKeys::default(),
            cluster: owner.cluster,
            me: owner.node,
            unwritten_statuses: BTreeMap::new(),
            sync_deadline: Some(now + SYNC_TIMEOUT),
            changed: Vec::new(),
            inputs: BTreeMap::new(),
            dependents: BTreeSet::new(),
            effective_revisions: BTreeMap::new(),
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
        self.changed.extend(
            store
                .tasks_on(self.me)
                .filter(|task| task.desired.is_live())
                .map(|task| task.id),
        );
        self.assign_changed(store, specs, now);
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
            }
            Key::TaskStatus(id) => {
                self.served_ports.task_changed(id, store);
                self.restore_status(id, store);
            }
            Key::Service(id) | Key::Rollout(id) | Key::Revision(id, _)
                if let Some(service) = store.service(id) =>
            {
                // The ports and the claimed volumes depend on the effective revision, which a rollback changes.
                let effective = store.effective_revision(service);
                if self.effective_revisions.insert(id, effective) != Some(effective)
                    || *key != Key::Rollout(id)
                {
                    self.mark_dependents(&Key::Service(id));
                    self.mark_dependents(key);
                }
            }
            // The tasks of a removed service keep their ports, so that they are deregistered.
            Key::Service(id) => _ = self.effective_revisions.remove(&id),
            _ => self.mark_dependents(key),
        }
    }

    fn mark_dependents(&mut self, key: &Key) {
        let from_key = self.dependents.range((key.clone(), TaskId::from_u128(0))..);
        self.changed.extend(
            from_key
                .take_while(|(input, _)| input == key)
                .map(|(_, task)| task),
        );
    }

    /// Updates the marked tasks. Call it after [`LocalTasks::record_changed`] has seen all changes.
    pub fn assign_changed(&mut self, store: &Store, specs: &SpecCache, now: Now) {
        let mut assigned = BTreeSet::new();
        for id in std::mem::take(&mut self.changed)
            .into_iter()
            .filter(|id| assigned.insert(*id))
        {
            self.assign(id, store, specs, now);
        }
    }

    fn set_inputs(&mut self, id: TaskId, keys: Vec<Key>) {
        for key in self.inputs.remove(&id).unwrap_or_default() {
            self.dependents.remove(&(key, id));
        }
        self.dependents
            .extend(keys.iter().map(|key| (key.clone(), id)));
        if !keys.is_empty() {
            self.inputs.insert(id, keys);
        }
    }

    /// Returns why the task must not start a container now. The leader stops a task that may not use
    /// its volume, but that decision can arrive after a copy of the volume has begun.
    fn start_blocker(&self, volumes: &[String], store: &Store) -> Option<String> {
        if self.sync_deadline.is_some() {
            return Some("waiting for current records from another node".to_owned());
        }
        volumes
            .iter()
            .filter_map(|name| store.volume(name))
            .find_map(|binding| {
                let is_elsewhere =
                    binding.node != self.me && !is_injected(Bug::IgnoresVolumeBinding);
                match binding.hold {
                    Some(hold) => Some(format!(
                        "volume {} is being {}",
                        binding.name,
                        hold.purpose.participle()
                    )),
                    None => is_elsewhere.then(|| {
                        format!(
                            "volume {} is on {}",
                            binding.name,
                            store.hostname(binding.node)
                        )
                    }),
                }
            })
    }

    /// Passes a task to the worker if it is assigned to this node. Otherwise removes it from the
    /// worker.
    fn assign(&mut self, id: TaskId, store: &Store, specs: &SpecCache, now: Now) {
        let Some(task) = store.task(id).filter(|task| task.node == Some(self.me)) else {
            self.set_inputs(id, Vec::new());
            self.keys.set_waiting(id, false, now.mono);
            // A later leader may have overridden an assignment to this node that it had not
            // received.
            if store.task(id).is_none() || self.worker.status(id).is_some() {
                self.worker.remove_task(id, now);
            }
            return;
        };
        let task = task.clone();
        let spec = specs.get(task.revision).cloned();
        let service_name = specs
            .service_name(task.service, task.revision, store)
            .unwrap_or_default()
            .to_owned();
        let published = store
            .service(task.service)
            .map(|s| specs.effective_ports(s, store));
        let published = published.as_deref();
        let ingress = published
            .unwrap_or_default()
            .iter()
            .any(|p| p.mode == PublishMode::Ingress);
        // The task's record can arrive before the service's.
        let ports = published
            .or(spec.as_ref().map(|spec| spec.ports.as_slice()))
            .unwrap_or_default();
        let readiness = self.served_ports.readiness(&task, ports, store);
        let stored_status = store.status(id).filter(|s| s.node == self.me).cloned();
        // A stopping task no longer needs its secrets, configs and networks.
        let live_spec = spec.as_ref().filter(|_| task.desired.is_live());
        let resolver = Resolver::new(self.cluster, store);
        let references = live_spec.map(|spec| resolver.resolve(&task, spec, &service_name));
        let mut inputs = live_spec
            .map(|spec| resolver.inputs(spec, self.me))
            .unwrap_or_default();
        // Withhold the spec until all referenced records have arrived, so that the task waits.
        let spec = spec.filter(|_| references != Some(None));
        let (mut files, networks) = references.flatten().unwrap_or_default();
        // Without its keys, the task keeps the stored spec, which is enough to adopt a container.
        let live_spec = spec.as_ref().filter(|_| task.desired.is_live());
        let (spec, auth, create_blocked) =
            match live_spec.map(|s| self.keys.open_task(&task, s, &mut files, store)) {
                Some(Ok((opened, auth))) => (Some(opened), auth, None),
                Some(Err(error)) => (spec, None, Some(waiting_reason(error))),
                None => (spec, None, None),
            };
        self.keys
            .set_waiting(id, create_blocked.is_some(), now.mono);
        let volumes: Vec<String> = specs
            .claims(&task, store)
            .into_iter()
            .map(|claim| claim.name)
            .collect();
        let start_blocked = self.start_blocker(&volumes, store);
        let needs_revision = spec.is_none() || create_blocked.is_some();
        inputs.extend(needs_revision.then_some(Key::Revision(task.service, task.revision)));
        if task.desired.is_live() {
            inputs.extend(
                volumes
                    .iter()
                    .cloned()
                    .map(Key::Volume)
                    .chain([Key::Service(task.service)]),
            );
        }
        self.set_inputs(id, inputs);
        let assignment = Assignment {
            service_id: store.public_service_id(&task),
            task,
            service_name,
            spec,
            auth,
            ingress,
            readiness,
            files,
            networks,
            volumes,
            create_blocked,
            start_blocked,
            stored_status,
        };
        self.worker.assign(assignment, now);
    }

    /// Stops and removes all containers, including those without a task record.
    pub fn remove_all(&mut self, store: &Store, now: Now) {
        for task in store.tasks_on(self.me) {
            self.worker.remove_task(task.id, now);
        }
        self.worker.remove_all_tasks(now);
    }

    /// Queues a status from the worker for [`LocalTasks::write_statuses`].
    pub fn queue_status(&mut self, status: TaskStatus) {
        self.unwritten_statuses.insert(status.task, status);
    }

    /// Writes a local task's status again if it was deleted or overwritten. A leader deletes a
    /// status that it receives before the task's record. Another node may also have written a
    /// status for a task that is not assigned to that node. After a disk was restored, a status that
    /// this node has forgotten can return from another node.
    fn restore_status(&mut self, id: TaskId, store: &Store) {
        if !is_injected(Bug::DeletedStatusNotRewritten)
            && store.task(id).is_some_and(|t| t.node == Some(self.me))
            && let Some(status) = self
                .worker
                .status(id)
                .filter(|status| store.status(id) != Some(status))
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
            // Changes of other fields, such as timestamps, are not worth logging.
            if before.is_none_or(|b| {
                (b.attempt, b.phase, &b.error) != (status.attempt, status.phase, &status.error)
            }) {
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
