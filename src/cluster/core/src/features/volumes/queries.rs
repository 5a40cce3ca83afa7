//! Queries for bound volumes.

pub(crate) mod views;
mod waits;

pub use waits::{data_loss, unavailability};

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::ids::TaskId;
use peer_model::spec::{ServiceSpec, VolumeClaim};
use peer_model::tasks::{Task, TaskStatus};
use peer_model::volumes::VolumeBinding;
use std::cmp::Reverse;
use std::sync::Arc;

impl Query<'_> {
    /// Returns the bindings that name this node. With `task`, only those that this task claims.
    pub fn local_bindings(&self, task: Option<TaskId>) -> Vec<VolumeBinding> {
        let ClusterState { store, specs, .. } = self.cluster;
        let is_local = |binding: &&VolumeBinding| binding.node == self.cluster.me();

        let Some(task) = task else {
            return store.volumes().filter(is_local).cloned().collect();
        };
        let Some(task) = store.task(task) else {
            return Vec::new();
        };

        let claims = specs.claims(task, store);
        let bindings = claims.iter().filter_map(|claim| store.volume(&claim.name));
        bindings.filter(is_local).cloned().collect()
    }

    /// Returns the volumes that a task claims, whether or not they are bound. Unlike
    /// `specs.claims`, this includes a volume whose binding of that name belongs to another
    /// service.
    pub fn claims(&self, task: TaskId) -> Vec<VolumeClaim> {
        let ClusterState { store, specs, .. } = self.cluster;
        match store.task(task) {
            Some(task) => specs.slot_volumes(task, store),
            None => Vec::new(),
        }
    }

    /// Returns the tasks that have run on this node and whose service keeps its anonymous volumes,
    /// each with its spec. Of two tasks of one service, the one with the more recent data comes
    /// first.
    pub fn tasks_with_kept_volumes(&self) -> Vec<(TaskId, Arc<ServiceSpec>)> {
        let ClusterState { store, specs, .. } = self.cluster;

        let mut tasks: Vec<&Task> = store
            .tasks_on(self.cluster.me())
            .filter(|task| self.has_kept_volumes(task))
            .collect();

        // Live tasks come first, and then the newest.
        tasks.sort_by_key(|task| Reverse((task.desired.is_live(), task.created)));

        tasks
            .into_iter()
            .filter_map(|task| Some((task.id, specs.get(task.revision)?.clone())))
            .collect()
    }

    /// Returns whether the task has run, and its service keeps anonymous volumes. The task of a
    /// hook or of a one-off command does not count.
    fn has_kept_volumes(&self, task: &Task) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let service = store.service(task.service);
        // Only the internal job of a hook or a command has an owner: the service for which it runs.
        if service.is_some_and(|service| service.owner.is_some()) {
            return false;
        }

        let has_run = store.status_of(task).is_some_and(TaskStatus::has_run);
        let spec = specs.current(task.service, store);
        has_run && spec.is_some_and(|spec| spec.keeps_anonymous_volumes())
    }

    /// Returns whether a live task of this node would create the volume `name` as an empty
    /// directory, if it did not exist.
    pub fn would_create_empty(&self, name: &str) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        store
            .tasks_on(self.cluster.me())
            .filter(|task| task.desired.is_live())
            .flat_map(|task| specs.claims(task, store))
            // A volume that names a device or a host path gets its data from there.
            .any(|claim| claim.name == name && !claim.has_device)
    }
}
