//! The result of a run that has ended, has timed out or was cancelled.
//!
//! Only tasks with a [grant](super::grants) can have run.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::soft_state::SoftState;
use peer_model::ids::NodeId;
use peer_model::jobs::{Run, RunOutcome, RunResult, StartGrant};
use peer_model::limits::RUN_CLIENT_TIMEOUT;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::EndReason;
use peer_model::tasks::{Slot, TaskPhase, TaskStatus};
use peer_model::units::format_duration;
use std::time::Duration;

/// How long a run waits for the lost node of a task that may have started. The result is final, and
/// stops the task if its node returns, so a short partition must not cause it.
const LOST_NODE_GRACE: Duration = Duration::from_secs(15);

/// The most nodes that the result of a run names.
const MAX_NAMED_NODES: usize = 3;

impl ServiceReconciler<'_> {
    /// Returns the result of the active run, if it has ended or must be stopped. Otherwise sets the
    /// timers after which that can change.
    pub(super) fn result_of(&mut self, run: &Run, soft_state: &mut SoftState) -> Option<RunResult> {
        let timers = soft_state.observe_run(self.service.id, run, self.now);

        // An open slot still needs a task. A busy one has a task that is active or stopping.
        let is_working = self.index.count(Mark::JobOpen) + self.index.count(Mark::JobBusy) > 0;
        if !is_working && let Some(result) = self.result_of_tasks(run, soft_state) {
            return Some(result);
        }

        self.wake_at(None, timers.deadline);
        if timers.deadline <= self.now.mono {
            return Some(self.timeout_result(run, soft_state));
        }

        // The client of a command that is not detached sends signals to show that it is still
        // there. Any other run has no `client`, and no such timeout.
        let last_signal = run.client.map(|_| timers.last_signal);
        if self.is_overdue(None, last_signal, RUN_CLIENT_TIMEOUT) {
            return Some(self.result(RunOutcome::Cancelled, "its client is gone"));
        }

        None
    }

    /// Combines the results of a run's tasks, none of which is still working. Returns `None` while
    /// a task still waits for its grant, or a lost node may still return.
    fn result_of_tasks(&mut self, run: &Run, soft_state: &SoftState) -> Option<RunResult> {
        // A task that was rejected at once has ended without a grant.
        for task in self.tasks.live() {
            if !run.is_granted(task) && self.is_failing(task.id) {
                return Some(self.result(RunOutcome::Failed, self.task_error(task)));
            }
        }

        if run.grants.is_empty() {
            let has_tasks = self.tasks.live().next().is_some();
            let reason = "no available node meets the job's placement rules";
            return (!has_tasks).then(|| self.result(RunOutcome::Failed, reason));
        }

        // The run has the result of its first slot that did not succeed, if there is one.
        let mut combined = RunResult {
            exit_code: Some(0),
            ..self.result(RunOutcome::Succeeded, "")
        };
        for grant in &run.grants {
            let result = self.result_of_grant(grant, soft_state)?;
            if combined.outcome == RunOutcome::Succeeded {
                combined = result;
            }
        }

        Some(combined)
    }

    /// Returns the result of one granted task. If the task has reported no end, its outcome is
    /// unknown. Returns `None` instead while its node is lost, but may still return.
    fn result_of_grant(&mut self, grant: &StartGrant, soft_state: &SoftState) -> Option<RunResult> {
        if let Some(task) = self.granted_task(grant)
            && let Some(status) = self.tasks.status(task.id)
            && status.has_ended()
        {
            let result = match status.phase {
                TaskPhase::Complete => self.result(RunOutcome::Succeeded, ""),
                TaskPhase::Shutdown => {
                    self.result(RunOutcome::Failed, format!("stopped: {}", task.message))
                }
                _ if was_interrupted(status) => {
                    self.result(RunOutcome::Unknown, self.task_error(task))
                }
                _ => self.result(RunOutcome::Failed, self.task_error(task)),
            };

            return Some(RunResult {
                exit_code: status.exit_code,
                ..result
            });
        }

        let lost_since = soft_state.lost_since(grant.node);
        // Until the grace period ends, `is_overdue` sets a timer for the whole job (`None`).
        if lost_since.is_some() && !self.is_overdue(None, lost_since, LOST_NODE_GRACE) {
            return None;
        }

        Some(self.lost_result(grant.node))
    }

    /// Returns the result of a cancelled run, once each granted task has exited or is lost.
    pub(super) fn result_of_cancellation(
        &mut self,
        run: &Run,
        soft_state: &mut SoftState,
    ) -> Option<RunResult> {
        let timers = soft_state.observe_run(self.service.id, run, self.now);
        self.wake_at(None, timers.deadline);
        if timers.deadline <= self.now.mono {
            return Some(self.timeout_result(run, soft_state));
        }

        let mut combined = RunResult::cancelled(self.now.wall);
        let mut completed = 0;
        for grant in &run.grants {
            let has_exited = self
                .tasks
                .status(grant.task)
                .is_some_and(TaskStatus::has_exited);
            if !has_exited && !self.is_lost(grant.node, soft_state) {
                return None;
            }

            let result = self.result_of_grant(grant, soft_state)?;
            match result.outcome {
                RunOutcome::Unknown => combined = result,
                RunOutcome::Succeeded => completed += 1,
                _ => {}
            }
        }

        // The run stays cancelled, because a hook that succeeds would let its update continue.
        if completed > 0 {
            let started = run.grants.len();
            let note = format!("; {completed} of {started} started tasks had already succeeded");
            combined.message.push_str(&note);
        }

        Some(combined)
    }

    /// Names the nodes that meet the placement rules of a global run, but had no part in it. Returns
    /// an empty string if there are none.
    pub(super) fn describe_omitted_nodes(&self, run: &Run, spec: &ServiceSpec) -> String {
        let omitted: Vec<&str> = self
            .nodes
            .values()
            .filter(|node| !node.spec.removed && node.meets_placement(spec))
            .filter(|node| run.grant_of(Slot::Node(node.id)).is_none())
            .map(|node| node.description.hostname.as_str())
            .collect();
        if omitted.is_empty() {
            return String::new();
        }

        let (named, others) = omitted.split_at(omitted.len().min(MAX_NAMED_NODES));
        let mut message = format!("omitted unavailable nodes: {}", named.join(", "));
        if !others.is_empty() {
            message.push_str(&format!(" and {} more", others.len()));
        }
        message
    }

    /// Returns the result of a run whose deadline has passed. A lost task makes it unknown.
    fn timeout_result(&self, run: &Run, soft_state: &SoftState) -> RunResult {
        for grant in &run.grants {
            if !self.is_terminal(grant.task) && self.is_lost(grant.node, soft_state) {
                return self.lost_result(grant.node);
            }
        }

        let nanos = u64::try_from(run.timeout.as_nanos()).unwrap_or(u64::MAX);
        let mut message = format!("timed out after {}", format_duration(nanos));

        // A task without a node leaves no history, so the result must have its reason.
        if let Some(unplaced) = self.tasks.live().find(|task| task.node.is_none()) {
            message.push_str(&format!(": {}", self.task_error(unplaced)));
        }

        self.result(RunOutcome::TimedOut, message)
    }

    fn lost_result(&self, node: NodeId) -> RunResult {
        let hostname = self.hostname(node);
        let message = format!("node {hostname} stopped reporting on the task");
        self.result(RunOutcome::Unknown, message)
    }

    pub(super) fn result(&self, outcome: RunOutcome, message: impl Into<String>) -> RunResult {
        RunResult::new(outcome, message, self.now.wall)
    }
}

/// Returns whether a task ended with its engine or its machine. A process that failed by itself
/// while only the agent was away has an exit code that no signal produces.
fn was_interrupted(status: &TaskStatus) -> bool {
    status.end_reason == EndReason::Outage && !matches!(status.exit_code, Some(1..=128))
}
