//! The prediction of what a drain does to each task of a node. It changes nothing.
//!
//! It places the tasks with the leader's scheduler, one after the other. During a drain, it lists
//! what is left.

use crate::Snapshot;
use crate::volumes::placement::scheduler_nodes;
use peer_api_types::{DrainEffect, DrainedTasks};
use peer_core::view::{TaskView, VolumeView};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::nodes::{Availability, Liveness};
use peer_model::spec::{Mode, Order, ServiceSpec};
use peer_scheduler::{PlacementRequest, Scheduler};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the unfinished tasks of `node`, grouped by their service and the drain's effect.
pub fn plan(snapshot: &Snapshot, node: NodeId) -> Vec<DrainedTasks> {
    let mut planner = Planner::new(snapshot, node);
    let is_down = snapshot
        .node(node)
        .is_none_or(|it| it.liveness == Liveness::Down);

    let mut groups = BTreeMap::<(&str, DrainEffect), DrainedTasks>::new();
    for view in &snapshot.tasks {
        // A node that is down never reports the end of a task.
        let is_left = is_unfinished(view) && (view.task.desired.is_live() || !is_down);
        let Some(spec) = view
            .spec
            .as_ref()
            .filter(|_| is_left && view.task.node == Some(node))
        else {
            continue;
        };

        let volumes = planner.volumes.remove(&view.task.id).unwrap_or_default();
        let (effect, reason) = planner.predict(view, spec, &volumes);
        let group = groups.entry((&view.service_name, effect.clone()));
        let group = group.or_insert_with(|| DrainedTasks {
            service: view.service_name.clone(),
            effect,
            reason,
            never_restart: spec.task.restart.never_restarts() && !spec.mode.is_job(),
            ..DrainedTasks::default()
        });

        group.tasks += 1;
        group.are_all_replicas = group.tasks >= planner.replicas(view.task.service);
        for volume in volumes {
            if !group.volumes.contains(&volume.binding.name) {
                group.volumes.push(volume.binding.name.clone());
            }
        }
    }

    groups.into_values().collect()
}

/// Returns why `node` must not be drained, if that would stop a server that nothing starts again.
pub fn refusal(snapshot: &Snapshot, node: NodeId) -> Option<String> {
    // Neither of these drains changes anything for a task.
    let view = snapshot.node(node)?;
    if view.liveness == Liveness::Down || view.spec.availability == Availability::Drain {
        return None;
    }

    let mut planned = plan(snapshot, node).into_iter();
    let DrainedTasks { service, .. } = planned.find(DrainedTasks::stop_permanently)?;
    Some(format!(
        "the drain would stop {service}, whose restart policy allows no replacement: run `peer \
         service update --restart-condition on-failure {service}` first, or use `peer node update \
         --availability drain --force`"
    ))
}

/// Returns true if the task has a container that runs, or will get one.
fn is_unfinished(view: &TaskView) -> bool {
    let is_live = view.task.desired.is_live();
    match &view.status {
        Some(status) if status.has_exited() => is_live && !view.task.is_finished(Some(status)),
        Some(_) => true,
        None => is_live,
    }
}

struct Planner<'a> {
    /// Has the reservations of all live tasks, and of the replacements so far.
    scheduler: Scheduler,
    /// The volumes on the node, by the tasks that use them.
    volumes: BTreeMap<TaskId, Vec<&'a VolumeView>>,
    /// The tasks whose replacement already has a node.
    replaced: BTreeSet<TaskId>,
    /// The number of each service's live tasks that run, or are on the node.
    replicas: BTreeMap<ServiceId, u32>,
}

impl<'a> Planner<'a> {
    fn new(snapshot: &'a Snapshot, node: NodeId) -> Self {
        let mut nodes = scheduler_nodes(snapshot);
        if let Some(info) = nodes.get_mut(&node) {
            info.spec.availability = Availability::Drain;
        }

        let mut planner = Self {
            scheduler: Scheduler::new(&nodes),
            volumes: BTreeMap::new(),
            replaced: BTreeSet::new(),
            replicas: BTreeMap::new(),
        };

        for view in &snapshot.tasks {
            let is_active = view.task.desired.is_live() && is_unfinished(view);
            let (Some(host), Some(spec), true) = (view.task.node, &view.spec, is_active) else {
                continue;
            };

            planner.scheduler.reserve(host, view.task.service, spec);
            planner.replaced.extend(view.task.replaces);
            if view.is_running() || host == node {
                *planner.replicas.entry(view.task.service).or_default() += 1;
            }
        }

        for volume in snapshot.volumes.iter().filter(|it| it.binding.node == node) {
            for task in &volume.tasks {
                planner.volumes.entry(*task).or_default().push(volume);
            }
        }
        planner
    }

    fn replicas(&self, service: ServiceId) -> u32 {
        self.replicas.get(&service).copied().unwrap_or_default()
    }

    /// Returns the effect on one task with its reason, and reserves room for its replacement.
    fn predict(
        &mut self,
        view: &TaskView,
        spec: &ServiceSpec,
        volumes: &[&VolumeView],
    ) -> (DrainEffect, String) {
        if view.task.must_stop() {
            return (DrainEffect::Moves, String::new());
        }

        // Any other job starts again elsewhere.
        let now = peer_io_util::clock::wall();
        let is_last_attempt =
            view.task
                .is_on_last_attempt(view.status.as_ref(), &spec.task.restart, now);
        if spec.mode.is_job() && is_last_attempt {
            return (
                DrainEffect::Finishes,
                "it is a job that still runs".to_owned(),
            );
        }
        if matches!(spec.mode, Mode::Global | Mode::GlobalJob) {
            return (DrainEffect::Stops, "it is global".to_owned());
        }

        if let Some(volume) = volumes.first() {
            let reason = format!("its volume {} is on this node", volume.binding.name);
            if volumes.iter().all(|it| it.standby.is_some()) {
                return (
                    DrainEffect::HasStandby,
                    format!("{reason}, and has a standby"),
                );
            }
            return (DrainEffect::HasVolume, reason);
        }
        if let Some(name) = spec.unbound_data() {
            return (
                DrainEffect::Stays,
                format!("it keeps data in {name} on this node"),
            );
        }
        if spec.task.restart.never_restarts() {
            return (
                DrainEffect::Stops,
                "its restart policy allows no replacement".to_owned(),
            );
        }

        if !self.replaced.contains(&view.task.id) {
            let request = PlacementRequest {
                service: view.task.service,
                spec,
                recent_failures: &BTreeMap::new(),
                replaces: None,
            };
            match self.scheduler.select_node(&request) {
                Ok(host) => self.scheduler.reserve(host, view.task.service, spec),
                Err(error) => return (DrainEffect::Stays, error.to_string()),
            }
        }

        if spec.mode.is_job() {
            return (
                DrainEffect::Restarts,
                "it is a job, whose task stops and starts from the beginning".to_owned(),
            );
        }

        let replicas = self.replicas(view.task.service);
        let starts_first =
            spec.update.order == Some(Order::StartFirst) || spec.tolerates_extra_replica();
        if starts_first || replicas > 1 {
            return (DrainEffect::Moves, String::new());
        }
        (
            DrainEffect::Restarts,
            "its only replica stops before the next one starts".to_owned(),
        )
    }
}
