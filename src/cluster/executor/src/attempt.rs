//! The end of a task's attempt (exit or failure) and the start of the next attempt.
//!
//! The [crate's documentation](crate#terms) defines *attempt*, *try*, *listing*, *outage*, *adopt*
//! and *fence*.

use super::restart::{AttemptOutcome, RestartDecision};
use super::state_machine::{AttemptState, Step, TaskMachine};
use super::{TaskContext, has_exited};
use peer_model::limits::MAX_PAST_ATTEMPTS;
use peer_model::spec::RestartPolicy;
use peer_model::tasks::{ERROR_STOPPED_WHILE_OFFLINE, PastAttempt, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use std::time::Duration;

/// Number of consecutive inconclusive engine operations after which an attempt is rejected.
const MAX_TRIES: u32 = 5;

impl TaskMachine {
    /// Ends the attempt after its container has exited. `error` is the engine's reason, if any.
    pub(super) fn handle_exit(&mut self, code: i64, error: &str, ctx: &mut TaskContext<'_>) {
        self.attempt.stopped = true;
        self.record_container(ctx);
        self.status.exit_code = Some(code);

        match self.exit_failure(code, error) {
            Some(failure) => self.end_attempt(TaskPhase::Failed, &failure, ctx),
            None => self.end_attempt(TaskPhase::Complete, "", ctx),
        }
    }

    /// Describes why an exit counts as a failure, or returns `None` if it is a success.
    fn exit_failure(&self, code: i64, error: &str) -> Option<String> {
        if code == 0 {
            // An engine or machine that shuts down stops its containers, which may then exit with
            // 0. Report a failure so that the `on-failure` restart policy restarts the service.
            // Jobs are excluded, because a completed job would run twice.
            let is_job = self.spec().is_some_and(|spec| spec.mode.is_job());
            return (self.had_outage && !is_job).then(|| ERROR_STOPPED_WHILE_OFFLINE.to_owned());
        }

        // If the engine reports a reason, such as out of memory, the container itself failed.
        let failure = if !error.is_empty() {
            format!("task: non-zero exit ({code}): {error}")
        } else if self.had_outage {
            format!("{ERROR_STOPPED_WHILE_OFFLINE} (exit code {code})")
        } else {
            format!("task: non-zero exit ({code})")
        };
        Some(failure)
    }

    /// Ends the attempt because the engine no longer has the container that it started.
    pub(super) fn handle_lost_container(&mut self, ctx: &TaskContext<'_>) {
        // After a power cut, the engine may have forgotten its newest containers. That says nothing
        // about the image, so it must not pause a rollout.
        let error = if self.had_outage {
            format!("{ERROR_STOPPED_WHILE_OFFLINE} (container is gone)")
        } else {
            "container is gone".to_owned()
        };

        self.end_attempt(TaskPhase::Failed, &error, ctx);
    }

    /// Ends an attempt whose container could not be started, with the phase `Rejected`.
    pub(super) fn reject(&mut self, reason: &str, ctx: &mut TaskContext<'_>) {
        self.end_attempt(TaskPhase::Rejected, reason, ctx);
    }

    /// Rejects the attempt and returns `true` if it has reached `MAX_TRIES`.
    pub(super) fn reject_if_tries_exhausted(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if self.failed_tries < MAX_TRIES {
            return false;
        }

        let reason = std::mem::take(&mut self.last_error);
        self.reject(&format!("gave up after {MAX_TRIES} tries: {reason}"), ctx);
        true
    }

    /// Ends the attempt. If its container is still running, the next step stops it.
    pub(super) fn end_attempt(&mut self, phase: TaskPhase, error: &str, ctx: &TaskContext<'_>) {
        self.abandon_pull_or_probe();
        self.set_terminal_phase(phase, error, ctx);

        // The start of an adopted attempt is unknown.
        let run_time = match self.attempt.started_at {
            _ if self.attempt.adopted => None,
            Some(at) => Some(ctx.now.mono.since(at)),
            None => Some(Duration::ZERO),
        };
        self.restart_history.record_end(run_time);
        self.attempt.ended_during_outage = self.had_outage;

        self.restart_at = None;
        self.failed_tries = 0;
        self.backoff_until = None;
        self.step = Step::Ended;
    }

    /// Applies the restart policy to an ended attempt whose desired state is `Running`. Returns
    /// `true` if a new attempt began.
    pub(super) fn try_restart(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let Some(spec) = self.spec() else {
            return false;
        };
        if self.has_ended_permanently() {
            return false;
        }

        if self.restart_at.is_none() {
            self.apply_restart_policy(&spec.task.restart, ctx);
        }
        let is_due = self.restart_at.is_some_and(|at| at <= ctx.now.mono);
        if !is_due || ctx.is_shutting_down || !self.can_send_attempt_op(ctx) {
            return false;
        }

        // If the container was just stopped, wait until a listing shows it as exited, so that it is
        // kept for its logs.
        let is_listing_stale = self.attempt.stopped_at_listing == Some(ctx.listing_count);
        if is_listing_stale && self.is_listed_as_running(ctx) {
            self.await_listing_after = Some(ctx.listing_count);
            return false;
        }

        self.begin_attempt(ctx);
        true
    }

    /// Returns whether the task was shut down or has used up its restarts.
    pub(super) fn has_ended_permanently(&self) -> bool {
        self.status.will_not_restart || self.status.phase == TaskPhase::Shutdown
    }

    /// Schedules the next attempt, or records that there will be none.
    fn apply_restart_policy(&mut self, policy: &RestartPolicy, ctx: &TaskContext<'_>) {
        let assignment = self.assignment.as_ref();
        if assignment.is_some_and(|assignment| assignment.task.is_evicted) {
            self.status.will_not_restart = true;
            return;
        }

        let now = ctx.now.mono;

        // An interruption is no failure, so a service continues after it. For a job, the limit also
        // bounds how often its work is repeated.
        let was_interrupted = self.attempt.ended_during_outage || self.attempt.fenced;
        let is_job = self.spec().is_some_and(|spec| spec.mode.is_job());

        let outcome = AttemptOutcome {
            restarts: self
                .status
                .attempt
                .saturating_sub(self.status.outage_restarts),
            phase: self.status.phase,
            exempt: self.attempt.ended_during_outage,
            ignores_limit: was_interrupted && !is_job,
        };
        match self.restart_history.decide(policy, outcome, now) {
            RestartDecision::GiveUp => self.status.will_not_restart = true,
            // Fencing is not a failure of the container, so no delay applies.
            RestartDecision::RestartAfter(_) if self.attempt.fenced => {
                self.schedule_restart(now, ctx)
            }
            RestartDecision::RestartAfter(delay) => self.schedule_restart(now + delay, ctx),
        }
    }

    fn schedule_restart(&mut self, at: MonoTime, ctx: &TaskContext<'_>) {
        self.restart_at = Some(at);
        self.status.retry_at = Some(ctx.now.wall_at(at));
    }

    fn begin_attempt(&mut self, ctx: &mut TaskContext<'_>) {
        // Publish the failure before the next attempt replaces the status.
        self.publish_status(ctx);

        // An exited container is kept for its logs. See `queue_stale_containers`.
        let is_kept = self
            .current_container(ctx.containers)
            .is_some_and(has_exited);
        if self.attempt.exists
            && !is_kept
            && let Some(name) = self.container_name(ctx)
        {
            self.stale_containers.insert(name, ctx.now.mono);
        }

        if self.attempt.ended_during_outage || self.attempt.fenced {
            self.status.outage_restarts = self.status.outage_restarts.saturating_add(1);
        } else {
            self.restart_history.record_restart(ctx.now.mono);
        }

        // If the container was created, the image is already present.
        let must_pull = self.status.phase == TaskPhase::Rejected && !self.attempt.created;
        self.reset_status_for_attempt(self.status.attempt.saturating_add(1), ctx);
        self.attempt = AttemptState {
            must_pull,
            ..AttemptState::default()
        };
        self.restart_at = None;
        self.step = Step::Pull;

        self.queue_stale_containers(ctx);
    }

    /// Moves the current status into the list of past attempts and starts a `Preparing` status for
    /// `attempt`.
    pub(super) fn reset_status_for_attempt(&mut self, attempt: u32, ctx: &TaskContext<'_>) {
        let new = TaskStatus {
            attempt,
            outage_restarts: self.status.outage_restarts,
            anonymous_volumes: self.status.anonymous_volumes.clone(),
            phase: TaskPhase::Preparing,
            message: "preparing".to_owned(),
            ..TaskStatus::new(self.id, self.status.node, ctx.now.wall)
        };
        let old = std::mem::replace(&mut self.status, new);

        // A status that is still `Assigned` describes no attempt.
        let mut past_attempts = old.past_attempts;
        if old.phase > TaskPhase::Assigned {
            past_attempts.push(PastAttempt {
                attempt: old.attempt,
                phase: old.phase,
                since: old.since,
                error: old.error,
                exit_code: old.exit_code,
                container_id: old.container_id,
            });
        }

        let excess = past_attempts.len().saturating_sub(MAX_PAST_ATTEMPTS);
        past_attempts.drain(..excess);
        self.status.past_attempts = past_attempts;
    }
}
