//! The rejection of a canary release: the reasons to roll it back, and the request to do so.

use crate::ServiceReconciler;
use crate::progress::shorten_error;
use crate::rollout_status::start_timeout;
use crate::soft_state::SoftState;
use peer_model::canary::{Canary, CanaryOutcome};
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::spec::{CanaryPolicy, ServiceSpec};
use peer_model::tasks::{Task, TaskStatus};
use std::collections::BTreeSet;

/// The reason to roll a release back.
pub(super) struct CanaryFailure {
    outcome: CanaryOutcome,
    /// The text for the rollout's message.
    reason: String,
    /// The task that the text names.
    task: Option<TaskId>,
}

impl CanaryFailure {
    fn new(reason: String, task: Option<TaskId>) -> Self {
        Self {
            outcome: CanaryOutcome::RolledBack,
            reason,
            task,
        }
    }
}

impl ServiceReconciler<'_> {
    /// Returns the reason to roll the release back, if any: an operator's request, the verdict of
    /// the analysis, or a failure of a canary task.
    pub(super) fn reason_to_reject(
        &mut self,
        canary: &Canary,
        spec: &ServiceSpec,
        policy: &CanaryPolicy,
        soft_state: &SoftState,
    ) -> Option<CanaryFailure> {
        let command = self.input.records.canary_command(self.service.id);
        if canary.is_aborted_by(command) {
            return Some(CanaryFailure {
                outcome: CanaryOutcome::Aborted,
                reason: "the canary was aborted".to_owned(),
                task: None,
            });
        }

        let assessment = (self.input.assess_canary)(self.service.id, canary);
        // The analysis compares the canary tasks' traffic with that of the stable tasks. Its
        // verdict counts only if the policy enables it.
        if assessment.verdict.is_worse() && policy.analysis.is_some() {
            return Some(CanaryFailure::new(assessment.summary, None));
        }

        self.first_canary_failure(canary, spec, soft_state)
    }

    /// Describes a failure of one of the release's tasks, if there is any.
    fn first_canary_failure(
        &mut self,
        canary: &Canary,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<CanaryFailure> {
        let canary_tasks: Vec<Task> = self
            .tasks
            .live()
            .filter(|task| canary.has_slot(task.slot) && !self.is_outdated(task))
            .cloned()
            .collect();

        for task in &canary_tasks {
            if let Some(failure) = self.canary_task_failure(task, spec, soft_state) {
                let placed = task.node.map(|_| task.id);
                return Some(CanaryFailure::new(failure, placed));
            }
        }

        self.closed_canary_port(&canary_tasks, soft_state)
    }

    /// Describes a port that the stable tasks serve, but that a canary task has not opened in time.
    /// Its traffic stays with the stable tasks, so the analysis cannot detect this.
    fn closed_canary_port(
        &mut self,
        canary_tasks: &[Task],
        soft_state: &SoftState,
    ) -> Option<CanaryFailure> {
        for task in canary_tasks {
            let Some(port) = self.missing_canary_port(task) else {
                continue;
            };

            // `open_ports` is `Some` only for a task without a health check. Its node has already
            // waited for the port before it reported the task as running. With a health check, the
            // leader waits.
            let has_waited = self.tasks.status(task.id)?.open_ports.is_some();
            if has_waited || self.is_port_wait_over(task, soft_state) {
                let id = task.id;
                let reason = format!("port {port} did not open in canary task {id}");
                return Some(CanaryFailure::new(reason, Some(id)));
            }
        }

        None
    }

    /// Returns a port that the stable tasks serve, and that is closed in a serving canary task.
    pub(super) fn missing_canary_port(&self, canary_task: &Task) -> Option<u16> {
        let status = self.tasks.status(canary_task.id)?;
        if status.closed_ports.is_empty() || !self.is_serving(canary_task) {
            return None;
        }

        let stable: Vec<&TaskStatus> = self
            .tasks
            .live()
            .filter(|task| !self.is_canary_slot(task.slot) && self.is_serving(task))
            .filter_map(|task| self.tasks.status(task.id))
            .collect();

        // A stable task may report no ports at all: an older agent does not probe a task that has a
        // health check, so `open_ports` is `None` and `closed_ports` is empty. Such a task is
        // assumed to serve at least one port. A canary task that was probed and has opened no port
        // (`open_ports` is an empty set) is therefore worse.
        let has_no_open_port = status.open_ports.as_ref().is_some_and(BTreeSet::is_empty);
        let has_unprobed_stable_task = stable
            .iter()
            .any(|stable| stable.open_ports.is_none() && stable.closed_ports.is_empty());
        if has_no_open_port && has_unprobed_stable_task {
            return status.closed_ports.first().copied();
        }

        let mut closed = status.closed_ports.iter().copied();
        closed.find(|port| stable.iter().any(|stable| stable.has_opened(*port)))
    }

    /// Describes the failure of a canary task, or returns `None` if it has not failed. Unlike in a
    /// rolling update, a failure also counts after the monitor period. An outage of the task's node
    /// counts only if the restart policy forbids a replacement.
    fn canary_task_failure(
        &mut self,
        task: &Task,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<String> {
        let Some(node) = task.node else {
            // An unplaced successor is harmless while the task that it replaces is serving.
            if self.is_slot_serving(task.slot) {
                return None;
            }
            let is_overdue = self.placement_timed_out(task, soft_state);
            return is_overdue
                .then(|| format!("a canary task could not be placed: {}", task.message));
        };

        let status = self.tasks.status(task.id)?;
        let has_ended_early = task.is_finished(Some(status)) && !self.has_completed(task);
        if status.crash_count() > 0 || has_ended_early {
            return Some(describe_crash(task, status));
        }
        // Even an exit with code 0 is a failure if it comes within the monitor period, while a
        // stable task has kept running for longer.
        if self.has_exited_in_place_of_server(task, spec.update.monitor, soft_state) {
            return Some(describe_crash(task, status));
        }

        if self.is_lost(node, soft_state) {
            // A lost node is down, or is up with an engine that stays unreachable. Only the first
            // case can fail the release: if no task may replace this one, the step could never end.
            let is_final = self.is_down(node) && self.must_not_run_again(task);
            return is_final.then(|| format!("loss of canary task {}", task.id));
        }
        // `since` is `None` unless the task is starting. Before the timeout, `is_overdue` sets a
        // timer.
        let since = soft_state.starting_since(task.id);
        let is_overdue = self.is_overdue(Some(task.slot), since, start_timeout(spec));
        is_overdue.then(|| format!("timeout while starting canary task {}", task.id))
    }

    /// Rolls the active release back because of a failure outside of its tasks.
    pub(crate) fn fail_canary(&mut self, reason: String) {
        self.reject_canary(&CanaryFailure::new(reason, None));
    }

    /// Stops the traffic to the canary tasks and requests the automatic rollback.
    pub(super) fn reject_canary(&mut self, rejection: &CanaryFailure) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        if let Some(canary) = rollout.canary.take() {
            rollout.canary = Some(canary.withdrawn(rejection.outcome, self.now.wall));
        }
        // `from` is the revision of the stable tasks.
        if let Some(stable) = rollout.from
            && !is_injected(Bug::AbortedCanarySpreads)
        {
            self.roll_back(
                stable,
                &rejection.reason,
                rejection.task,
                Some(rejection.outcome),
            );
        }
    }
}

/// Describes the failure of a canary task with its most recent error.
fn describe_crash(task: &Task, status: &TaskStatus) -> String {
    let cause = match status.latest_error() {
        Some(error) => format!("({})", shorten_error(error)),
        None => "or early termination".to_owned(),
    };

    format!("failure {cause} of canary task {}", task.id)
}
