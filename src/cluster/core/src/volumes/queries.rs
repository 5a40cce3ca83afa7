//! Queries for bound volumes.
//!
//! A volume is *bound* if a record, its *binding*, names the node that has its data. A task
//! *claims* its named volumes, host directories and anonymous volumes, and runs only on their node.

use crate::cluster::{ClusterState, StoreExt};
use crate::query::Query;
use crate::query::view::VolumeView;
use peer_model::backups::Target;
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::EngineState;
use peer_model::problem::{ConditionKind, NodeProblem, Subject, printable};
use peer_model::record::Key;
use peer_model::spec::{ServiceSpec, VolumeClaim};
use peer_model::tasks::{Slot, Task, TaskPhase, TaskStatus};
use peer_model::volumes::{UNSELECTED_NODE, VolumeBinding, unbound_waiting_reason, waiting_reason};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Query<'_> {
    /// Returns all bound volumes, sorted by name.
    pub fn volumes(&self) -> Vec<VolumeView> {
        let mut views: BTreeMap<&str, VolumeView> = self
            .cluster
            .store
            .volumes()
            .map(|binding| (binding.name.as_str(), self.volume_view(binding)))
            .collect();

        // Finding the users visits all tasks, which a cluster without bindings can skip.
        if !views.is_empty() {
            self.add_claims_of_tasks(&mut views);
            self.add_claims_of_services(&mut views);
        }
        views.into_values().collect()
    }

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

    /// Returns the volumes that a task claims, whether or not they are bound.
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

        let mut tasks: Vec<&Task> = store.tasks_on(self.cluster.me()).collect();
        tasks.retain(|task| {
            let is_owned = store
                .service(task.service)
                .is_some_and(|service| service.owner.is_some());
            let spec = specs.current(task.service, store);
            let has_run = store.status_of(task).is_some_and(TaskStatus::has_run);
            has_run && !is_owned && spec.is_some_and(|spec| spec.keeps_anonymous_volumes())
        });

        // Live tasks come first, and then the newest.
        tasks.sort_by_key(|task| Reverse((task.desired.is_live(), task.created)));

        tasks
            .into_iter()
            .filter_map(|task| Some((task.id, specs.get(task.revision)?.clone())))
            .collect()
    }

    /// Returns whether a live task of this node would create the volume `name` as an empty
    /// directory, if it did not exist.
    pub fn would_create_empty(&self, name: &str) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        store
            .tasks_on(self.cluster.me())
            .filter(|task| task.desired.is_live())
            .flat_map(|task| specs.claims(task, store))
            .any(|claim| claim.name == name && !claim.has_device)
    }

    /// Returns the report of a volume's node that it no longer has the data.
    fn data_loss(&self, binding: &VolumeBinding) -> Option<&NodeProblem> {
        let description = self.cluster.store.description(binding.node)?;
        description.problems.iter().find(|problem| {
            problem.kind == ConditionKind::VolumeMissing
                && problem.subject == Some(Subject::volume(&binding.name))
        })
    }

    /// Returns a volume's view without its users.
    fn volume_view(&self, binding: &VolumeBinding) -> VolumeView {
        VolumeView {
            binding: binding.clone(),
            index: self.index(&Key::Volume(binding.name.clone())),
            hostname: match binding.node {
                UNSELECTED_NODE => String::new(),
                node => self.cluster.store.hostname(node),
            },
            is_available: self.unavailability(binding.node).is_none(),
            is_missing: self.data_loss(binding).is_some(),
            services: BTreeSet::new(),
            tasks: Vec::new(),
            uninterruptible_job: None,
            backup: self
                .cluster
                .store
                .backup_status(&Target::Volume(binding.name.clone()))
                .cloned(),
        }
    }

    /// Adds the unfinished tasks, and their services, to the volumes that they claim.
    fn add_claims_of_tasks(&self, views: &mut BTreeMap<&str, VolumeView>) {
        let ClusterState { store, specs, .. } = self.cluster;
        for task in store.tasks() {
            if task.is_finished(store.status_of(task)) {
                continue;
            }

            for claim in specs.claims(task, store) {
                let Some(view) = views.get_mut(claim.name.as_str()) else {
                    continue;
                };

                // Only a task on the volume's own node can write to the data.
                if task.node == Some(view.binding.node) {
                    view.tasks.push(task.id);
                }

                let Some(service) = store.service(task.service) else {
                    continue;
                };

                // A hook or a command uses the volume on behalf of its owner.
                let owner = service.owner.and_then(|owner| store.service(owner));
                view.services.insert(owner.unwrap_or(service).name.clone());

                if view.is_available && self.is_last_attempt_of_job(task) {
                    view.uninterruptible_job = Some(service.name.clone());
                }
            }
        }
    }

    /// Returns true for a job's task that has started, and that must not start again.
    fn is_last_attempt_of_job(&self, task: &Task) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let is_job = specs
            .get(task.revision)
            .is_some_and(|spec| spec.mode.is_job());
        let has_started = store
            .status_of(task)
            .is_some_and(|status| status.phase >= TaskPhase::Starting);

        is_job && has_started && self.is_irreplaceable(task)
    }

    /// Adds each service to the volumes that its first replica claims, even if it has no task.
    fn add_claims_of_services(&self, views: &mut BTreeMap<&str, VolumeView>) {
        let ClusterState { store, specs, .. } = self.cluster;
        for service in store.listed_services() {
            let Some(spec) = specs.get(service.current) else {
                continue;
            };

            for claim in spec.claims_of_slot(service.public_id(), Slot::Replica(1), store) {
                if let Some(view) = views.get_mut(claim.name.as_str())
                    && view.binding.applies_to(service.id)
                {
                    view.services.insert(service.name.clone());
                }
            }
        }
    }

    /// Returns why a task is not replaced although its node cannot run it: the task stays with the
    /// data of its volume.
    pub(crate) fn data_wait_reason(&self, task: &Task) -> Option<String> {
        let store = &self.cluster.store;
        if !task.desired.is_live() || task.is_finished(store.status_of(task)) {
            return None;
        }

        let claims = self.cluster.specs.claims(task, store);
        let Some(binding) = claims.iter().find_map(|claim| store.volume(&claim.name)) else {
            return self.unbound_wait_reason(task);
        };
        if task.node != Some(binding.node) {
            return None;
        }

        let hostname = store.hostname(binding.node);
        let Some(problem) = self.unavailability(binding.node) else {
            // The node is available, so the task waits only if the node has lost a volume's data.
            let mut bindings = claims.iter().filter_map(|claim| store.volume(&claim.name));
            let loss = bindings.find_map(|binding| self.data_loss(binding))?;
            return Some(printable(&loss.to_condition(&hostname).to_string()));
        };

        // The data cannot be copied while the node or its engine is unavailable.
        let can_move = false;
        Some(waiting_reason(&binding.name, &hostname, problem, can_move))
    }

    /// Like [`Self::data_wait_reason`], for data that has no binding. That includes a *separate*
    /// volume: its name has a binding, but that binding describes the data of other services.
    fn unbound_wait_reason(&self, task: &Task) -> Option<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let node = task.node?;
        let problem = self.unavailability(node)?;
        let spec = specs.current(task.service, store)?;

        let volumes = specs.slot_volumes(task, store);
        let mut bound = volumes
            .iter()
            .filter(|volume| store.volume(&volume.name).is_some());
        let separate = bound
            .find(|volume| volume.binds())
            .map(|volume| volume.name.as_str());
        let source = spec.unbound_data().or(separate)?;

        let hostname = store.hostname(node);
        Some(unbound_waiting_reason(
            &spec.name, source, &hostname, problem,
        ))
    }

    /// Returns why a node cannot run tasks, if there is a reason.
    pub(crate) fn unavailability(&self, node: NodeId) -> Option<&'static str> {
        if !self.cluster.members.is_present(node) {
            return Some("node down");
        }

        let engine = &self.cluster.store.description(node)?.engine;
        matches!(engine, EngineState::Unreachable(_)).then_some("engine unreachable")
    }
}
