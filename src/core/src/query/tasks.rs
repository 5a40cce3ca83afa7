//! Queries for tasks.

use super::Query;
use super::view::TaskView;
use crate::cluster::StoreExt;
use crate::cluster_events;
use peer_model::engine::OpId;
use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
use peer_model::record::{Key, RevisionId};
use peer_model::spec::ServiceSpec;
use peer_model::task::{Slot, Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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

    /// Returns the service, the container id and the main process of each task that has a process on
    /// a node.
    pub fn running_containers(&self, node: NodeId) -> Vec<(PublicId, String, i64)> {
        let store = &self.cluster.store;
        let container = |task| {
            let status = store
                .status_of(task)
                .filter(|status| status.exit_code.is_none())?;
            Some((
                store.public_service_id(task),
                status.container_id.clone()?,
                status.pid?,
            ))
        };
        store.tasks_on(node).filter_map(container).collect()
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
        let store = &self.cluster.store;
        // A spec can be large, so copy it once for each revision and not for each task.
        let mut revisions = BTreeMap::new();
        let view = |task: &Task| {
            let (effective, spec_json) = revisions
                .entry((task.service, task.revision))
                .or_insert_with(|| {
                    let text = store
                        .revision(task.service, task.revision)
                        .map(|r| Arc::<str>::from(self.spec_json(r)));
                    (
                        store
                            .service(task.service)
                            .map(|service| store.effective_revision(service)),
                        text,
                    )
                });
            self.task_view(task, *effective, spec_json.clone())
        };
        tasks.map(view).collect()
    }

    fn task_view(
        &self,
        task: &Task,
        effective: Option<RevisionId>,
        spec_json: Option<Arc<str>>,
    ) -> TaskView {
        let spec = self.cluster.specs.get(task.revision).cloned();
        let desired_spec = effective.and_then(|id| self.cluster.specs.get(id));
        // A job's task from an earlier run is outdated even if the spec is equal. Only the leader
        // evaluates placement, so a task with different placement rules counts as outdated until
        // the rollout ends.
        let is_rolling_out = self
            .cluster
            .store
            .rollout(task.service)
            .is_some_and(|r| r.state.is_active());
        let is_same = |desired_spec: &ServiceSpec, spec: &ServiceSpec| {
            let placement_matches =
                !is_rolling_out || desired_spec.task.placement == spec.task.placement;
            !spec.mode.is_job() && !desired_spec.needs_replacement(spec) && placement_matches
        };
        let up_to_date = Some(task.revision) == effective
            || matches!((desired_spec, &spec), (Some(desired_spec), Some(spec)) if is_same(desired_spec, spec));
        let name =
            self.cluster
                .specs
                .service_name(task.service, task.revision, &self.cluster.store);
        TaskView {
            index: self
                .cluster
                .store
                .index(&Key::Task(task.id))
                .unwrap_or_default(),
            status: self.cluster.store.status_of(task).cloned(),
            service_id: self.cluster.store.public_service_id(task),
            service_name: name.unwrap_or_default().to_owned(),
            spec_json,
            spec,
            up_to_date,
            stale_reason: self.stale_reason(task),
            task: task.clone(),
        }
    }

    /// Returns true if the task is running on a node that is not down. Swarm also counts tasks on
    /// nodes that are down.
    pub(super) fn is_task_running(&self, task: &Task) -> bool {
        task.node
            .is_some_and(|node| self.cluster.members.is_present(node))
            && self
                .cluster
                .store
                .status_of(task)
                .is_some_and(|s| s.phase == TaskPhase::Running)
    }

    /// Returns why a task's status may be stale. The status of a finished task is final, so it is
    /// never stale.
    fn stale_reason(&self, task: &Task) -> Option<String> {
        if let Some(reason) = self.data_wait_reason(task) {
            return Some(reason);
        }
        let node = task
            .node
            .filter(|node| !self.cluster.members.is_present(*node))?;
        let has_ended = self
            .cluster
            .store
            .status_of(task)
            .is_some_and(TaskStatus::has_ended);
        (!has_ended).then(|| format!("node {} is down", self.cluster.store.hostname(node)))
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
        let (store, task) = (&self.cluster.store, self.cluster.store.task(id)?);
        let service = self
            .cluster
            .specs
            .service_name(task.service, task.revision, store)?;
        Some(match task.slot {
            Slot::Replica(slot) => format!("{service}.{slot}"),
            Slot::Node(node) => format!("{service}.{}", store.hostname(node)),
        })
    }

    /// Returns the task that an engine operation belongs to.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        self.worker.task_of(op)
    }
}
