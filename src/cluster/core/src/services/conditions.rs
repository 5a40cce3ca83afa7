//! Conditions of services, and of the operations that replace their tasks: rollouts and drains.
//!
//! A service has at most one condition of each kind. It names one task as an example, so the length
//! of the list does not depend on the number of replicas.
//!
//! A *condition* is a problem that is reported to the operator, with its cause and a fix. An
//! *obstacle* is what keeps one task from running. A *slot* is one replica's position in a service,
//! and a task's *successor* is the task that replaces it there. A *hook* is a pre-start job that
//! must succeed before the tasks of a revision start.

use crate::cluster::{ClusterState, StoreExt};
use crate::https::conditions::routes::unreachable_route;
use crate::jobs::conditions::volume_borrower;
use crate::planning::node_info;
use crate::query::Query;
use crate::query::describe::{age, list, phase_age};
use crate::routing::previous_targets;
use crate::tasks::health::{
    BLOCKED_GRACE, LiveTask, Obstacle, PROGRESS_GRACE, TaskHealth, placement_fix, replacement_pause,
};
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::canary::CanaryOutcome;
use peer_model::ids::NodeId;
use peer_model::jobs::{JobRuns, PreStartState};
use peer_model::nodes::Availability;
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{Mode, STACK_LABEL, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long an update must have been in progress for its rollback to count as a failure.
const DEPLOY_GRACE: Duration = Duration::from_secs(25);

/// Adds the conditions of all services, and of the drains that they block.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let ClusterState { store, specs, .. } = query.cluster;
    let drained = drained_nodes(query);

    for service in store.services() {
        let Some(spec) = specs.get(service.current) else {
            continue;
        };

        let survey = ServiceSurvey::new(*query, service, spec);
        for node in survey.nodes.intersection(&drained) {
            conditions.extend(survey.stuck_drain(*node));
        }

        if service.owner.is_some() {
            continue;
        }
        conditions.extend(paused_task(query, service));
        conditions.extend(misplaced_labels(service, spec));

        // A scheduled job has no tasks between its runs. `jobs` reports their results.
        if spec.schedule.is_some() {
            continue;
        }

        conditions.extend(survey.crash_loop());
        conditions.extend(survey.failed_job());
        conditions.extend(survey.missing_replicas());
        conditions.extend(survey.provisional_replicas());
        conditions.extend(survey.closed_ports());
        conditions.extend(survey.port_conflict());
        conditions.extend(survey.paused_rollout());
        conditions.extend(survey.stuck_rollout(&drained));
        conditions.extend(survey.outdated_tasks());
        conditions.extend(survey.rollback());
        conditions.extend(survey.waiting_canary());
    }
}

/// Reports service labels among the container's labels. Not every client prints the warning that it
/// gets when it creates such a service.
fn misplaced_labels(service: &Service, spec: &ServiceSpec) -> Option<Condition> {
    Some(Condition::warning(
        ConditionKind::LabelMisplaced,
        Subject::service(&service.name),
        spec.misplaced_labels()?,
        format!(
            "use `deploy.labels` in the Compose file, or run `peer service update \
             --container-label-rm KEY --label-add KEY=VALUE {}`",
            service.name
        ),
    ))
}

/// Reports the first of a service's tasks whose container is paused.
fn paused_task(query: &Query<'_>, service: &Service) -> Option<Condition> {
    let store = &query.cluster.store;
    let task = store.tasks_of(service.id).find(|task| {
        task.desired.is_live() && store.status_of(task).is_some_and(|status| status.is_paused)
    })?;

    let container = store.status_of(task)?.container_id.as_deref()?;
    let hostname = &store.description(task.node?)?.hostname;
    Some(Condition::warning(
        ConditionKind::TaskPaused,
        Subject::service(&service.name),
        format!(
            "the container of task {} is paused",
            task.name(&service.name)
        ),
        format!("unless a backup is running, run `docker unpause {container:.12}` on {hostname}"),
    ))
}

/// Returns the nodes whose drain did not begin just now.
fn drained_nodes(query: &Query<'_>) -> BTreeSet<NodeId> {
    let store = &query.cluster.store;
    let mut drained = BTreeSet::new();
    for node in store.nodes() {
        let changed = query.index(&Key::NodeSpec(node)).wall();
        let is_drained = store.node_spec(node).availability == Availability::Drain;
        if is_drained && age(query, changed) >= BLOCKED_GRACE {
            drained.insert(node);
        }
    }
    drained
}

/// The slots that share a fault.
#[derive(Default)]
struct Tally {
    count: usize,
    /// The first of the most serious obstacles.
    example: Option<Obstacle>,
}

impl Tally {
    fn add(&mut self, obstacle: Obstacle) {
        self.count += 1;

        // The lower of two severities is the more serious one.
        let example = self.example.as_ref();
        if example.is_none_or(|example| obstacle.severity < example.severity) {
            self.example = Some(obstacle);
        }
    }
}

/// The result of one pass over a service's tasks.
struct ServiceSurvey<'a> {
    query: Query<'a>,
    service: &'a Service,
    /// The spec of the current revision.
    spec: &'a ServiceSpec,
    /// The state of the hook that holds back the current revision.
    hook: PreStartState,
    /// The owned job that has one of the service's volumes to itself.
    volume_borrower: Option<&'a str>,
    /// The number of slots that have a live task, or a completed one of a job.
    slots: usize,
    crash_loops: Tally,
    /// The slots of a job that have no attempts left.
    failed_slots: Tally,
    /// The other slots that have no ready task.
    missing: Tally,
    /// Why a running task has no ready successor, by the node of the running task.
    blocked_successors: BTreeMap<NodeId, Obstacle>,
    /// Why the last successor of a task has failed, by the node of that task. The slot has no live
    /// successor while the leader waits to try again.
    failed_successors: BTreeMap<NodeId, Obstacle>,
    /// One of `failed_successors` whose node no longer meets the service's placement rules.
    misplaced: Option<Obstacle>,
    /// The slots that only a task of an earlier revision fills.
    outdated: Tally,
    /// The nodes on which tasks are running.
    nodes: BTreeSet<NodeId>,
    /// Those of `nodes` on which the restart policy keeps a task.
    unmovable: BTreeSet<NodeId>,
    /// The container ports on which a running task accepts no connections.
    closed_ports: BTreeSet<u16>,
    has_starting_task: bool,
    has_provisional_task: bool,
    /// When the service or one of its tasks last changed.
    last_change: WallTime,
}

impl<'a> ServiceSurvey<'a> {
    fn new(query: Query<'a>, service: &'a Service, spec: &'a ServiceSpec) -> Self {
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

        // As in Swarm, a global service needs no task on a node that is down.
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

        // With two healthy tasks, a replacement is about to end.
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
        self.query.is_up_to_date(task, self.service.current)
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

    fn subject(&self) -> Subject {
        Subject::service(&self.service.name)
    }

    // ---- Replicas

    /// Returns the number of slots that should have a task now.
    fn desired_slots(&self) -> usize {
        let required = match self.spec.mode {
            Mode::Replicated(replicas) => replicas,
            Mode::ReplicatedJob { concurrent, total } => concurrent.min(total),
            Mode::Global | Mode::GlobalJob => 0,
        };
        self.slots.max(required as usize)
    }

    /// Returns the condition of the slots in `tally`. `verb` describes what they have in common.
    fn describe(&self, kind: ConditionKind, tally: &Tally, verb: &str) -> Option<Condition> {
        let example = tally.example.as_ref()?;
        let summary = format!("{} of {} tasks {verb}", tally.count, self.desired_slots());
        Some(with_obstacle(kind, self.subject(), &summary, example))
    }

    fn crash_loop(&self) -> Option<Condition> {
        self.describe(
            ConditionKind::CrashLoop,
            &self.crash_loops,
            "in a crash loop",
        )
    }

    fn failed_job(&self) -> Option<Condition> {
        self.describe(ConditionKind::JobFailed, &self.failed_slots, "failed")
    }

    fn missing_replicas(&self) -> Option<Condition> {
        self.describe(ConditionKind::ReplicasMissing, &self.missing, "missing")
            .or_else(|| self.uncreated_tasks())
    }

    /// Reports slots for which no leader has created a task, and a global service without a node.
    fn uncreated_tasks(&self) -> Option<Condition> {
        if age(&self.query, self.service.updated) < BLOCKED_GRACE {
            return None;
        }

        // A hook or a command keeps slots empty on purpose.
        if let Some(job) = self.volume_borrower {
            return self.waiting_tasks(&format!("{job}, which is using their volume"));
        }
        if self.service.previous.is_none() {
            match &self.hook {
                PreStartState::Passed => {}
                PreStartState::Running(step) => return self.waiting_tasks(step),
                PreStartState::Failed(_) | PreStartState::Unknown(_) => return None,
            }
        }

        let name = &self.service.name;
        let is_global = matches!(self.spec.mode, Mode::Global | Mode::GlobalJob);
        if is_global && self.slots == 0 {
            return Some(Condition::warning(
                ConditionKind::ReplicasMissing,
                self.subject(),
                "it has no tasks, because no active node satisfies its placement",
                placement_fix(name),
            ));
        }

        // A job's next task is created only after the previous one has stopped.
        let desired = self.desired_slots();
        if self.slots == desired || age(&self.query, self.last_change) < BLOCKED_GRACE {
            return None;
        }
        Some(Condition::error(
            ConditionKind::ReplicasMissing,
            self.subject(),
            format!(
                "{} of {desired} tasks missing: no leader has created them",
                desired - self.slots
            ),
            "check the quorum and the leader with `peer status`",
        ))
    }

    /// Reports the slots that stay empty until `awaited` has ended.
    fn waiting_tasks(&self, awaited: &str) -> Option<Condition> {
        let is_global = self.spec.mode == Mode::Global;
        let has_empty_slot = self.slots < self.desired_slots() || (is_global && self.slots == 0);
        if !has_empty_slot {
            return None;
        }

        Some(Condition::warning(
            ConditionKind::ReplicasMissing,
            self.subject(),
            format!("its tasks wait for {awaited}"),
            format!(
                "follow the run with `peer service runs {}`",
                self.service.name
            ),
        ))
    }

    fn provisional_replicas(&self) -> Option<Condition> {
        if !self.has_provisional_task {
            return None;
        }

        Some(Condition::warning(
            ConditionKind::ProvisionalReplicas,
            self.subject(),
            "provisional replicas stand in for unreachable ones until there is a leader",
            format!("see them with `peer service ps {}`", self.service.name),
        ))
    }

    // ---- Ports

    fn closed_ports(&self) -> Option<Condition> {
        if self.closed_ports.is_empty() {
            return None;
        }

        // A failing route is the more serious effect of the same cause.
        let route = unreachable_route(&self.query, self.service, self.spec, &self.closed_ports);
        if route.is_some() {
            return route;
        }

        let ports = list(self.closed_ports.iter().map(u16::to_string));
        Some(Condition::warning(
            ConditionKind::PortClosed,
            self.subject(),
            format!("running tasks accept no connections on the target port {ports}"),
            format!(
                "check with `peer service logs {}` that they listen on that port, and on all \
                 addresses",
                self.service.name
            ),
        ))
    }

    fn port_conflict(&self) -> Option<Condition> {
        let store = &self.query.cluster.store;
        let conflicts = self.query.routes.port_conflicts_of(self.service.id, store);
        let message = conflicts.values().next()?;
        let cause = message.split("; ").next()?;

        Some(Condition::error(
            ConditionKind::PortConflict,
            self.subject(),
            cause,
            "give one of the services another port with `peer service update`",
        ))
    }

    // ---- Rollouts and drains

    fn rollout(&self) -> Option<&'a Rollout> {
        let rollout = self.query.cluster.store.rollout(self.service.id)?;
        (rollout.to == self.service.current).then_some(rollout)
    }

    /// Returns the rollout's message, with the error of the task that it names.
    fn rollout_failure(&self, rollout: &Rollout) -> String {
        let status = rollout
            .failed_task()
            .and_then(|task| self.query.cluster.store.status(task));

        match status.and_then(|status| status.latest_error()) {
            Some(error) if !rollout.message.contains(error) => {
                format!("{}: {error}", rollout.message)
            }
            _ => rollout.message.clone(),
        }
    }

    fn paused_rollout(&self) -> Option<Condition> {
        // A hook that has paused the update has its own condition.
        if self.hook != PreStartState::Passed {
            return None;
        }

        let rollout = self.rollout().filter(|rollout| rollout.state.is_paused())?;
        let name = &self.service.name;

        Some(Condition::error(
            ConditionKind::RolloutPaused,
            self.subject(),
            self.rollout_failure(rollout),
            format!(
                "see the failed tasks with `peer service ps --no-trunc {name}`, and then update \
                 the service again or run `peer service rollback {name}`"
            ),
        ))
    }

    /// Reports the tasks that a rollout has left on an earlier revision.
    fn outdated_tasks(&self) -> Option<Condition> {
        // The rollout may not have begun yet.
        if age(&self.query, self.service.updated) < BLOCKED_GRACE {
            return None;
        }

        // The tasks keep their revision until the hook has succeeded.
        if self.hook != PreStartState::Passed {
            return None;
        }

        // An unfinished rollout has its own conditions.
        let state = self.rollout().map(|rollout| rollout.state);
        if state.is_some_and(|state| state.is_active() || state.is_paused()) {
            return None;
        }

        self.describe(ConditionKind::TasksOutdated, &self.outdated, "outdated")
    }

    /// Returns why the cluster has rolled the last update back, if it has.
    fn automatic_rollback_cause(&self) -> Option<String> {
        let rejection = self.service.rejection.as_ref()?;

        // A paused rollback has its own condition.
        if self
            .rollout()
            .is_some_and(|rollout| rollout.state.is_paused())
        {
            return None;
        }

        // An operator has requested this rollback.
        if rejection.canary_outcome == Some(CanaryOutcome::Aborted) {
            return None;
        }

        Some(rejection.cause.clone())
    }

    /// Returns the failure from which a stack's service was rolled back on request. A failed deploy
    /// makes that request by itself, often in a pipeline.
    fn failed_deploy_cause(&self) -> Option<String> {
        if !self.service.is_manual_rollback() || !self.spec.labels.contains_key(STACK_LABEL) {
            return None;
        }

        let progress = self.query.cluster.store.progress(self.service.id)?;
        let reverted = progress
            .outcome(self.service.before_last_write?)
            .filter(|outcome| outcome.was_reverted)?;

        match &reverted.verdict {
            RolloutVerdict::Paused(cause) | RolloutVerdict::Failed(cause) => Some(cause.clone()),
            RolloutVerdict::Superseded if self.was_overdue(reverted.revision) => {
                Some("it had not converged".to_owned())
            }
            _ => None,
        }
    }

    /// Returns true if a revision had had time to converge when it was rolled back. An earlier
    /// rollback has another cause, such as the failure of another service of the stack.
    fn was_overdue(&self, id: RevisionId) -> bool {
        let ClusterState { store, specs, .. } = self.query.cluster;
        let Some(revision) = store.revision(self.service.id, id) else {
            return false;
        };

        // For a canary release, a rollback is a normal result at any time.
        if specs.get(id).is_none_or(|spec| spec.canary.is_some()) {
            return false;
        }

        self.service.updated.since(revision.created) >= DEPLOY_GRACE
    }

    /// Reports the rollback of a failed update, until the next change of the service.
    fn rollback(&self) -> Option<Condition> {
        let cause = self
            .automatic_rollback_cause()
            .or_else(|| self.failed_deploy_cause())?;

        // A canary release can be rejected for its responses, without a failed task.
        let name = &self.service.name;
        Some(Condition::warning(
            ConditionKind::RolledBack,
            self.subject(),
            format!("its last update failed: {cause}"),
            format!(
                "read the output of its tasks with `peer service logs {name}`, and then deploy a \
                 fix, or end this warning with `peer service update {name}`"
            ),
        ))
    }

    fn waiting_canary(&self) -> Option<Condition> {
        let canary = self.rollout()?.active_canary()?;
        let status = self.query.canary_status(self.service, canary.id)?;
        let awaited = match status.state.as_str() {
            "waiting" => "an operator",
            "held" => "more requests or an operator",
            _ => return None,
        };

        let name = &self.service.name;
        Some(Condition::warning(
            ConditionKind::CanaryWaiting,
            self.subject(),
            format!(
                "its canary release waits for {awaited} at {}% of the traffic",
                status.percent
            ),
            format!("run `peer service promote {name}` or `peer service abort {name}`"),
        ))
    }

    /// Reports a replacement that cannot proceed, unless it belongs to the drain of a node.
    fn stuck_rollout(&self, drained: &BTreeSet<NodeId>) -> Option<Condition> {
        let kind = ConditionKind::RolloutStuck;
        let active = self.rollout().filter(|rollout| rollout.state.is_active());

        // Without an active rollout, a replacement on a drained node belongs to the drain.
        let blocked = self
            .blocked_successors
            .iter()
            .find(|(node, _)| active.is_some() || !drained.contains(*node))
            .map(|(_, obstacle)| obstacle);
        if let Some(obstacle) = blocked.or(self.misplaced.as_ref()) {
            let summary = "its tasks cannot be replaced";
            return Some(with_obstacle(kind, self.subject(), summary, obstacle));
        }

        // A step of a canary release changes no task while it lasts.
        let rollout = active?;
        if rollout.active_canary().is_some() || !self.is_idle() {
            return None;
        }

        // The rollout waits for a run, which has a timeout.
        if self.hook != PreStartState::Passed || self.volume_borrower.is_some() {
            return None;
        }

        let summary = "its rollout makes no progress";
        if let Some(obstacle) = &self.missing.example {
            return Some(with_obstacle(kind, self.subject(), summary, obstacle));
        }
        Some(Condition::error(
            kind,
            self.subject(),
            format!("{summary}: {}", rollout.message),
            format!("see its tasks with `peer service ps {}`", self.service.name),
        ))
    }

    /// Reports why the service still runs on the drained `node`, unless its tasks are moving.
    fn stuck_drain(&self, node: NodeId) -> Option<Condition> {
        let kind = ConditionKind::DrainStuck;
        let name = &self.service.name;
        let subject = Subject::node(self.query.hostname(node));
        let summary = format!("its drain waits for service {name}");

        if let Some(obstacle) = self.blocked_successors.get(&node) {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }

        if self.unmovable.contains(&node)
            && self.query.cluster.store.job_runs(self.service).is_some()
        {
            return Some(Condition::warning(
                kind,
                subject,
                format!(
                    "its drain waits for a run of {name}, which must not start again elsewhere"
                ),
                format!("wait until the run ends, which `peer service runs {name}` shows"),
            ));
        }

        if self.unmovable.contains(&node) {
            return Some(Condition::warning(
                kind,
                subject,
                format!("{summary}, whose restart policy does not let its task start elsewhere"),
                format!(
                    "wait until the task ends, or start it again with \
                     `peer service update --force {name}`"
                ),
            ));
        }

        if let Some(obstacle) = self.failed_successors.get(&node) {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }
        if self.has_starting_task {
            return None;
        }

        // Other slots may use up the service's disruption budget.
        let obstacle = self.blocked_successors.values().next();
        let obstacle = obstacle
            .or(self.missing.example.as_ref())
            .or(self.crash_loops.example.as_ref());
        if let Some(obstacle) = obstacle {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }

        if !self.is_idle() {
            return None;
        }
        let changed = self.query.index(&Key::NodeSpec(node)).wall();
        if age(&self.query, changed) < PROGRESS_GRACE {
            return None;
        }
        Some(Condition::error(
            kind,
            subject,
            format!("{summary}, whose tasks are not being replaced"),
            format!("see its tasks with `peer service ps {name}`"),
        ))
    }

    /// Returns true if the restart policy keeps the task on its node.
    fn is_unmovable(&self, task: &Task) -> bool {
        // A limit on restarts holds back only the tasks of a job.
        if !self.spec.task.restart.never_restarts() && !self.spec.mode.is_job() {
            return false;
        }

        !task.is_evicted && self.query.is_irreplaceable(task)
    }

    /// Returns true if no task has changed for longer than the pauses of a replacement can explain.
    fn is_idle(&self) -> bool {
        if self.has_starting_task {
            return false;
        }

        let pause = PROGRESS_GRACE.saturating_add(replacement_pause(self.spec));
        age(&self.query, self.last_change) >= pause
    }
}

/// Returns a condition whose cause is `summary`, followed by the task that shows it.
fn with_obstacle(
    kind: ConditionKind,
    subject: Subject,
    summary: &str,
    obstacle: &Obstacle,
) -> Condition {
    Condition {
        severity: obstacle.severity.clone(),
        kind,
        subject,
        cause: format!("{summary}: {}", obstacle.cause),
        fix: obstacle.fix.clone(),
    }
}
