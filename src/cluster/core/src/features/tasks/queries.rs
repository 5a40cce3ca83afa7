//! Queries for tasks.
//!
//! A task's change id names the revision that created it, as in [`cluster_events::change_id`].

use crate::machinery::cluster_events;
use crate::machinery::query::Query;
use crate::machinery::query::view::{RunPermit, TaskView};
use crate::state::cluster::ClusterState;
use peer_model::engine::OpId;
use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The container of a task that has a process.
#[derive(Debug, Clone)]
pub struct RunningContainer {
    /// The id of the task's service.
    pub service: PublicId,
    /// The name of that service.
    pub service_name: String,
    /// The engine's id of the container.
    pub id: String,
    /// The id of its main process.
    pub pid: i64,
    /// The task's spec, if its record is available.
    pub spec: Option<Arc<ServiceSpec>>,
}

/// The part of a [`TaskView`] that all tasks of one revision share.
#[derive(Clone)]
struct SharedByRevision {
    /// The current revision of the tasks' service, unless the service was removed.
    current: Option<RevisionId>,
    spec_json: Option<Arc<str>>,
}

impl<'a> Query<'a> {
    /// Returns all tasks in the cluster, including finished ones.
    pub fn tasks(&self) -> Vec<TaskView> {
        self.task_views(self.cluster.store.tasks())
    }

    /// Returns those of the tasks that exist.
    pub fn tasks_by_id(&self, ids: impl IntoIterator<Item = TaskId>) -> Vec<TaskView> {
        self.task_views(ids.into_iter().filter_map(|id| self.cluster.store.task(id)))
    }

    /// Returns the ids of a service's tasks.
    pub fn task_ids_of(&self, service: ServiceId) -> impl Iterator<Item = TaskId> + use<'a> {
        self.cluster.store.tasks_of(service).map(|task| task.id)
    }

    /// Returns the ids of the tasks that are assigned to a node.
    pub fn task_ids_on(&self, node: NodeId) -> impl Iterator<Item = TaskId> + use<'a> {
        self.cluster.store.tasks_on(node).map(|task| task.id)
    }

    /// Returns the container of each task that has a process on a node.
    pub fn running_containers(&self, node: NodeId) -> Vec<RunningContainer> {
        let store = &self.cluster.store;
        let mut containers = Vec::new();
        for task in store.tasks_on(node) {
            if let Some(status) = store.status_of(task)
                && status.exit_code.is_none()
                && let Some(container_id) = &status.container_id
                && let Some(pid) = status.pid
            {
                let specs = &self.cluster.specs;
                let name = specs.service_name(task.service, task.revision, store);
                containers.push(RunningContainer {
                    service: store.public_service_id(task),
                    service_name: name.unwrap_or_default().to_owned(),
                    id: container_id.clone(),
                    pid,
                    spec: specs.get(task.revision).cloned(),
                });
            }
        }
        containers
    }

    /// Returns the ids of the tasks that satisfy `matches`. Visits all tasks, but copies none.
    pub fn filter_tasks(
        &self,
        matches: impl Fn(TaskId, Option<&TaskStatus>) -> bool,
    ) -> Vec<TaskId> {
        let store = &self.cluster.store;
        store
            .tasks()
            .filter(|task| matches(task.id, store.status_of(task)))
            .map(|task| task.id)
            .collect()
    }

    /// Returns the tasks that have changed since [`crate::Core::change_count`] returned `count`.
    /// Returns `None` if anything else has changed too, or if the changes are too many.
    pub fn tasks_changed_since(&self, count: u64) -> Option<BTreeSet<TaskId>> {
        self.changes.tasks_changed_since(count)
    }

    fn task_views(&self, tasks: impl Iterator<Item = &'a Task>) -> Vec<TaskView> {
        // A spec can be large, so copy it once for each revision and not for each task.
        let mut by_revision = BTreeMap::new();
        let mut views = Vec::new();
        for task in tasks {
            let shared = by_revision
                .entry((task.service, task.revision))
                .or_insert_with(|| self.shared_by_revision(task));
            views.push(self.task_view(task, shared.clone()));
        }
        views
    }

    fn shared_by_revision(&self, task: &Task) -> SharedByRevision {
        let store = &self.cluster.store;
        let service = store.service(task.service);
        let revision = store.revision(task.service, task.revision);

        SharedByRevision {
            current: service.map(|service| service.current),
            spec_json: revision.map(|revision| self.spec_json(revision).into()),
        }
    }

    fn task_view(&self, task: &Task, shared: SharedByRevision) -> TaskView {
        let ClusterState { store, specs, .. } = self.cluster;
        let service_name = specs.service_name(task.service, task.revision, store);

        TaskView {
            task: task.clone(),
            index: self.index(&Key::Task(task.id)),
            status: store.status_of(task).cloned(),
            service_id: store.public_service_id(task),
            service_name: service_name.unwrap_or_default().to_owned(),
            spec_json: shared.spec_json,
            spec: specs.get(task.revision).cloned(),
            up_to_date: shared
                .current
                .is_some_and(|current| self.cluster.is_up_to_date(task, current)),
            stale_reason: self.stale_reason(task),
            is_lost: self.is_lost(task),
        }
    }

    /// Returns true if the task is running on a node that is not down. Swarm also counts tasks on
    /// nodes that are down.
    pub(crate) fn is_task_running(&self, task: &Task) -> bool {
        let ClusterState { store, members, .. } = self.cluster;
        if !task.node.is_some_and(|node| members.is_present(node)) {
            return false;
        }

        store
            .status_of(task)
            .is_some_and(|status| status.phase == TaskPhase::Running && !status.has_lost_process)
    }

    /// Returns true if the task has not ended, and its restart policy allows no replacement. Unlike
    /// `is_lost`, this does not depend on the state of its node.
    pub(crate) fn is_irreplaceable(&self, task: &Task) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let status = store.status_of(task);
        if !task.desired.is_live() || task.is_finished(status) {
            return false;
        }

        specs
            .get(task.revision)
            .is_some_and(|spec| task.is_on_last_attempt(status, &spec.task.restart, self.now.wall))
    }

    /// Returns true if the task's node is down or removed, and no other task may take its place.
    /// Its outcome is unknown until the node returns.
    pub(crate) fn is_lost(&self, task: &Task) -> bool {
        let members = &self.cluster.members;
        let is_node_gone = task
            .node
            .is_some_and(|node| members.is_removed(node) || !members.is_present(node));

        is_node_gone && self.is_irreplaceable(task)
    }

    /// Returns why a task's status may be stale.
    fn stale_reason(&self, task: &Task) -> Option<String> {
        if let Some(reason) = self.data_wait_reason(task) {
            return Some(reason);
        }

        let ClusterState { store, members, .. } = self.cluster;
        let node = task.node?;
        if members.is_present(node) {
            return None;
        }

        // The status of a finished task is final, so it is never stale.
        if store.status_of(task).is_some_and(TaskStatus::has_ended) {
            return None;
        }

        let hostname = store.hostname(node);
        if self.is_lost(task) {
            return Some(format!(
                "lost with node {hostname}; the restart policy allows no replacement"
            ));
        }

        Some(format!("node {hostname} is down"))
    }

    /// Returns the id of the change that created a task.
    pub fn change_of_task(&self, id: TaskId) -> Option<String> {
        self.cluster
            .store
            .task(id)
            .map(|task| cluster_events::change_id(task.revision))
    }

    /// Returns a task's short name, such as `web.1`.
    pub fn task_name(&self, id: TaskId) -> Option<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let task = store.task(id)?;
        let service = specs.service_name(task.service, task.revision, store)?;

        Some(match task.slot {
            Slot::Replica(slot) => format!("{service}.{slot}"),
            Slot::Node(node) => format!("{service}.{}", store.hostname(node)),
        })
    }

    /// Returns the run permits of this node's tasks. A permit is the leader's time-limited
    /// permission, which a task with `--stop-after-disconnect` needs to run.
    pub fn run_permits(&self) -> Vec<RunPermit> {
        let ClusterState { store, specs, .. } = self.cluster;
        let mut permits = Vec::new();

        for (task, expiry) in self.executor.permit_expiries() {
            let spec = store.task(task).and_then(|task| specs.get(task.revision));
            if let Some(spec) = spec {
                permits.push(RunPermit {
                    task,
                    expires_us: expiry.0,
                    stop_grace: spec.task.container.fencing_grace(),
                    is_stopping: self.executor.is_stopping(task),
                });
            }
        }
        permits
    }

    /// Returns the task that an engine operation belongs to.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        self.executor.task_of(op)
    }
}

impl ClusterState {
    /// Returns true if the task need not be replaced to run its service's `current` revision.
    pub(crate) fn is_up_to_date(&self, task: &Task, current: RevisionId) -> bool {
        if task.revision == current {
            return true;
        }

        let ClusterState { store, specs, .. } = self;
        let Some(desired) = specs.get(current) else {
            return false;
        };
        let Some(spec) = specs.get(task.revision) else {
            return false;
        };

        // A job's task from an earlier run is outdated even if the spec is equal.
        if spec.mode.is_job() || desired.needs_replacement(spec) {
            return false;
        }

        // Only the leader evaluates placement, so a task with different placement rules counts as
        // outdated until the rollout ends.
        let rollout = store.rollout(task.service);
        let is_rolling_out = rollout.is_some_and(|rollout| rollout.state.is_active());
        !is_rolling_out || desired.task.placement == spec.task.placement
    }

    /// Returns true if the container of an up-to-date task of `service` has started.
    pub(crate) fn has_started_task(&self, service: &Service) -> bool {
        self.store
            .tasks_of(service.id)
            .filter(|task| task.desired.is_live() && self.is_up_to_date(task, service.current))
            .filter_map(|task| self.store.status_of(task))
            .any(|status| status.has_started())
    }
}
