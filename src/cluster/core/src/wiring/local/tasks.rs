//! The link between the store and the [`Executor`]: task records become assignments, and
//! the executor's statuses become records.
//!
//! An *assignment* is everything that the executor needs to run one task: its spec, its decrypted
//! files, its networks and its volumes. It is derived from several records, its *inputs*. A changed
//! record *marks* the tasks that depend on it, and only those are updated.
//!
//! The *sync wait* is the wait for current records after a restart.
//!
//! # Invariants
//!
//! - After a restart, no container starts until this node has current records, or until
//!   [`SYNC_TIMEOUT`] has passed.
//! - No container starts while one of its volumes is held, or is bound to another node. After a
//!   restart, the [`BindingCheck`] must have ended too.

mod assignment;
mod start_blockers;
mod statuses;

use super::served_ports::ServedPortsIndex;
use super::task_keys::TaskKeys;
use crate::features::volumes::standby::conversion::FailedConversions;
use crate::state::binding_check::BindingCheck;
use crate::state::cluster::{ClusterState, SpecCache};
use crate::state::outbox::Outbox;
use peer_crypto::Keyring;
use peer_executor::Executor;
use peer_model::engine::ContainerOwner;
use peer_model::ids::{ClusterId, NodeId, TaskId};
use peer_model::problem::NodeProblem;
use peer_model::record::Key;
use peer_model::tasks::TaskStatus;
use peer_model::time::{MonoTime, Now};
use peer_model::trust::sealed::DataKey;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its start an agent waits for another node's records before it starts a container.
/// The task may have been replaced in the meantime, and its volume or its addresses given to
/// another task. The wait is limited, because a task must not depend on other nodes.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The tasks that are assigned to this node.
pub struct LocalTasks {
    /// Runs the tasks' containers.
    pub executor: Executor,
    /// Decrypts the tasks' secrets, configs, environments and registry credentials.
    pub keys: TaskKeys,
    /// Delays the tasks with bound volumes after the agent's start, until a quorum has confirmed
    /// that those volumes are still on this node.
    pub binding_check: BindingCheck,
    cluster: ClusterId,
    me: NodeId,
    /// The latest status of each task, if it is not yet written to the store.
    unwritten_statuses: BTreeMap<TaskId, TaskStatus>,
    /// The end of [`SYNC_TIMEOUT`]. `None` once the records are current or the time has passed.
    sync_deadline: Option<MonoTime>,
    /// The bound volumes whose data this node no longer has.
    missing_volumes: BTreeSet<String>,
    failed_conversions: FailedConversions,
    /// The tasks that a conversion delays or rejects. That depends on the specs of all services.
    awaiting_conversion: BTreeSet<TaskId>,

    /// The tasks that [`LocalTasks::assign_changed`] must update, in the order of the changes.
    changed: Vec<TaskId>,
    /// The keys that each local task's assignment depends on, besides the task's own key.
    inputs: BTreeMap<TaskId, Vec<Key>>,
    /// The inverse of `inputs`.
    dependents: BTreeSet<(Key, TaskId)>,
    served_ports: ServedPortsIndex,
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
            failed_conversions: FailedConversions::default(),
            awaiting_conversion: BTreeSet::new(),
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

    /// Records the volumes whose data is missing, and marks the tasks whose volume has entered or
    /// left that list.
    pub fn set_missing_volumes(&mut self, problems: &[NodeProblem]) {
        // The subject of each problem is a volume.
        let subjects = problems
            .iter()
            .filter_map(|problem| problem.subject.as_ref());
        let missing: BTreeSet<String> = subjects.map(|subject| subject.name.clone()).collect();

        let old = std::mem::replace(&mut self.missing_volumes, missing.clone());
        for name in old.symmetric_difference(&missing) {
            self.mark_dependents(&Key::Volume(name.clone()));
        }
    }

    /// Records the volumes whose conversion has failed, and marks their tasks.
    pub fn set_failed_conversions(&mut self, problems: &[NodeProblem], cluster: &ClusterState) {
        let ClusterState { store, specs, .. } = cluster;
        for name in self.failed_conversions.set(problems, store, specs) {
            self.mark_dependents(&Key::Volume(name));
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
        if matches!(key, Key::Service(_)) {
            self.changed.extend(&self.awaiting_conversion);
        }

        match *key {
            Key::Task(id) => {
                self.served_ports.task_changed(id, store);
                self.changed.push(id);
                self.mark_dependents(key);
            }
            Key::TaskStatus(id) => {
                self.served_ports.task_changed(id, store);
                // If the record of a local task's status was deleted or overwritten, write it
                // again.
                self.restore_status(id, store);

                // The anonymous volumes in a task's status are part of its assignment.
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
            // are removed from every node's routes before they stop.
            Key::Service(_) => {}
            _ => self.mark_dependents(key),
        }
    }

    /// Marks the tasks that have `key` among their inputs.
    fn mark_dependents(&mut self, key: &Key) {
        // The set is sorted by key first, so the lowest task id, 0, starts the range of `key`.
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
        self.awaiting_conversion.remove(&id);

        // A task of another node can still be running here: a later leader may have overridden an
        // assignment to this node that it had not received.
        let is_deleted = store.task(id).is_none();
        if is_deleted || self.executor.status(id).is_some() {
            self.executor.remove_task(id, now);
        }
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

    /// Stops and removes all containers, including those without a task record.
    pub fn remove_all(&mut self, store: &Store, now: Now) {
        for task in store.tasks_on(self.me) {
            self.executor.remove_task(task.id, now);
        }
        self.executor.remove_all_tasks(now);
    }
}
