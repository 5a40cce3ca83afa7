//! One pass over a service's tasks, which classifies each slot by the health of its tasks.

use super::{ServiceSurvey, Tally};
use crate::features::jobs::conditions::volume_borrower;
use crate::features::tasks::health::{LiveTask, PROGRESS_GRACE, TaskHealth};
use crate::machinery::planning::node_info;
use crate::machinery::query::Query;
use crate::machinery::query::describe::phase_age;
use crate::machinery::routing::previous_targets;
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::jobs::JobRuns;
use peer_model::nodes::Availability;
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> ServiceSurvey<'a> {
    pub(super) fn new(query: Query<'a>, service: &'a Service, spec: &'a ServiceSpec) -> Self {
        let mut survey = Self {
            query,
            service,
            spec,
            hook: query.cluster.store.pre_start_state(service),
            volume_borrower: volume_borrower(&query, service),
            slots: 0,
            crash_loops: Tally::default(),
            failed_slots: Tally::default(),
            missing: Tally::default(),
            blocked_successors: BTreeMap::new(),
            failed_successors: BTreeMap::new(),
            misplaced: None,
            outdated: Tally::default(),
            nodes: BTreeSet::new(),
            unmovable: BTreeSet::new(),
            closed_ports: BTreeSet::new(),
            has_starting_task: false,
            has_provisional_task: false,
            last_change: service.updated,
        };

        let store = &query.cluster.store;
        let mut by_slot: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
        let active_run = store.job_runs(service).and_then(JobRuns::active);
        for task in store.tasks_of(service.id) {
            // The tasks of earlier runs have the same slots.
            if active_run.is_some_and(|run| !run.includes(task)) {
                continue;
            }

            by_slot.entry(task.slot).or_default().push(task);

            let reported = store
                .status_of(task)
                .map_or(task.updated, |status| status.since);
            survey.last_change = survey.last_change.max(task.updated).max(reported);
        }

        // The leader creates or replaces tasks only after a hook or a command has ended.
        for runs in store.runs_owned_by(service.id) {
            if let Some(result) = runs.runs.last().and_then(|run| run.result.as_ref()) {
                survey.last_change = survey.last_change.max(result.finished);
            }
        }

        for (slot, tasks) in &by_slot {
            survey.add_slot(*slot, tasks);
        }
        // The slots that had ended before the restore of a backup have no tasks.
        if let Some(run) = service.restored_progress() {
            survey.slots += run.completed.union(&run.failed).count();
        }
        survey
    }

    /// Counts a slot that is in use, and classifies it if it should have a running task.
    fn add_slot(&mut self, slot: Slot, tasks: &[&Task]) {
        let is_complete = tasks.iter().any(|task| self.has_completed_job(task));
        if !is_complete && !tasks.iter().any(|task| task.desired.is_live()) {
            return;
        }

        self.slots += 1;
        if is_complete {
            return;
        }

        // As in Swarm, a global service needs no task on a node that is down. The exception is a
        // job whose task there may not be replaced, because its outcome is unknown.
        let is_lost_job =
            self.spec.mode.is_job() && tasks.iter().any(|task| self.query.is_lost(task));
        if let Slot::Node(node) = slot
            && !is_lost_job
            && !self.query.cluster.members.is_present(node)
        {
            return;
        }

        // The same holds for a drained node, on which an evicted task only keeps the slot.
        if let Slot::Node(node) = slot
            && self.query.cluster.store.node_spec(node).availability == Availability::Drain
            && tasks.iter().all(|task| task.must_stop())
        {
            return;
        }

        self.add_live_tasks(tasks);
    }

    /// Classifies a slot by the health of its live tasks.
    fn add_live_tasks(&mut self, tasks: &[&Task]) {
        let mut running_on = None;
        let mut has_succeeded = false;
        let mut fault = None;
        let mut healthy = Vec::new();

        for task in tasks.iter().filter(|task| task.desired.is_live()) {
            self.has_provisional_task |= task.is_provisional;
            let health = self.live_task(task, tasks).health();
            if matches!(health, TaskHealth::Running | TaskHealth::Succeeded) {
                healthy.push(*task);
            }

            match health {
                TaskHealth::Running => {
                    running_on = task.node;
                    self.add_running_task(task);
                }
                TaskHealth::Succeeded => has_succeeded = true,
                TaskHealth::Starting => self.has_starting_task = true,
                health => fault = Some(health),
            }
        }

        // Only a slot with exactly one healthy task can be stuck on that task. With two, the
        // successor is healthy too, and the replacement is about to end.
        if let [task] = healthy[..] {
            self.add_unreplaced_task(task, tasks);
        }

        if let Some(fault) = fault {
            self.add_fault(fault, running_on, has_succeeded);
        }
    }

    /// Records the `fault` of one of a slot's live tasks. `running_on` is the node of another task
    /// of the slot that is running, and `has_succeeded` is true if another one has succeeded.
    fn add_fault(&mut self, fault: TaskHealth, running_on: Option<NodeId>, has_succeeded: bool) {
        match (fault, running_on) {
            (TaskHealth::CrashLoop(obstacle), _) => self.crash_loops.add(obstacle),
            // The slot still has a running task, so only its replacement is affected.
            (TaskHealth::GaveUp(obstacle) | TaskHealth::Blocked(obstacle), Some(node)) => {
                self.blocked_successors.insert(node, obstacle);
            }
            // The slot has done its work, so it lacks no task.
            _ if has_succeeded => {}
            (TaskHealth::GaveUp(obstacle), None) if self.spec.mode.is_job() => {
                self.failed_slots.add(obstacle);
            }
            (TaskHealth::GaveUp(obstacle) | TaskHealth::Blocked(obstacle), None) => {
                self.missing.add(obstacle);
            }
            // These are no faults.
            (TaskHealth::Running | TaskHealth::Succeeded | TaskHealth::Starting, _) => {}
        }
    }

    fn add_running_task(&mut self, task: &Task) {
        self.nodes.extend(task.node);
        if self.is_unmovable(task) {
            self.unmovable.extend(task.node);
        }

        if let Some(status) = self.query.cluster.store.status_of(task)
            && phase_age(&self.query, status) >= PROGRESS_GRACE
        {
            let unneeded = self.targets_of_successor(task);
            self.closed_ports
                .extend(status.closed_ports.difference(&unneeded));
        }
    }

    /// Returns true if the restart policy keeps the task on its node.
    fn is_unmovable(&self, task: &Task) -> bool {
        // A limit on restarts holds back only the tasks of a job.
        if !self.spec.task.restart.never_restarts() && !self.spec.mode.is_job() {
            return false;
        }

        !task.is_evicted && self.query.is_irreplaceable(task)
    }

    /// Returns the new targets of routes that `task` need not open, because an update replaces it.
    fn targets_of_successor(&self, task: &Task) -> BTreeSet<u16> {
        if self.is_up_to_date(task) {
            return BTreeSet::new();
        }

        let ClusterState { store, specs, .. } = self.query.cluster;
        let mut targets: BTreeSet<u16> = previous_targets(task, store, specs).into_keys().collect();

        // A published port has no previous target, so it is unreachable while its target is closed.
        for port in &self.spec.ports {
            targets.remove(&port.target);
        }
        targets
    }

    /// Records whether the only healthy task of `slot` is outdated, or has a failed successor.
    fn add_unreplaced_task(&mut self, task: &Task, slot: &[&Task]) {
        let last_stopped_successor = slot
            .iter()
            .filter(|other| other.replaces == Some(task.id) && !other.desired.is_live())
            .filter(|other| self.is_up_to_date(other))
            .max_by_key(|other| other.created);
        let failure = last_stopped_successor
            .and_then(|other| self.live_task(task, slot).failed_replacement(other));

        if !self.is_up_to_date(task) {
            let obstacle = match &failure {
                Some(obstacle) => obstacle.clone(),
                None => self.live_task(task, slot).awaited_update(),
            };
            self.outdated.add(obstacle);
        }

        let (Some(node), Some(obstacle)) = (task.node, failure) else {
            return;
        };
        if self.misplaced.is_none() && self.is_misplaced(task, node) {
            self.misplaced = Some(obstacle.clone());
        }
        self.failed_successors.insert(node, obstacle);
    }

    /// Returns true if the leader keeps trying to move an up-to-date task away from its `node`,
    /// which no longer meets the placement rules. Failed successors alone do not show that, because
    /// they stay in the history after the reason for a move has gone.
    fn is_misplaced(&self, task: &Task, node: NodeId) -> bool {
        let Some(node) = node_info(node, self.query.cluster) else {
            return false;
        };

        self.is_up_to_date(task) && node.is_ready() && !node.meets_placement(self.spec)
    }

    fn is_up_to_date(&self, task: &Task) -> bool {
        self.query.cluster.is_up_to_date(task, self.service.current)
    }

    fn live_task<'t>(&'t self, task: &'t Task, slot: &'t [&'t Task]) -> LiveTask<'t> {
        let own_spec = self.query.cluster.specs.get(task.revision);
        LiveTask {
            query: self.query,
            service_name: &self.service.name,
            task,
            spec: own_spec.map_or(self.spec, |spec| spec.as_ref()),
            slot,
        }
    }

    /// Returns true if the task has completed its slot in the current run of a job.
    fn has_completed_job(&self, task: &Task) -> bool {
        if !self.spec.mode.is_job() || task.revision != self.service.current {
            return false;
        }

        let status = self.query.cluster.store.status_of(task);
        status.is_some_and(|status| status.phase == TaskPhase::Complete)
    }
}
