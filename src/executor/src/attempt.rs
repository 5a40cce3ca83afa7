//! The end of a task's attempt (exit or failure) and the start of the next attempt.

use super::TaskContext;
use super::restart::{AttemptOutcome, RestartDecision};
use super::state_machine::{AttemptState, Step, TaskMachine};
use peer_model::engine::ContainerState;
use peer_model::limits::MAX_PAST_ATTEMPTS;
use peer_model::task::{ERROR_STOPPED_WHILE_OFFLINE, PastAttempt, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use std::time::Duration;

/// Number of consecutive inconclusive engine operations after which an attempt is rejected.
const MAX_TRIES: u32 = 5;

impl TaskMachine {
    pub(super) fn handle_exit(&mut self, code: i64, error: &str, ctx: &mut TaskContext<'_>) {
        self.attempt.stopped = true;
        self.record_container(ctx);
        self.status.exit_code = Some(code);
        match code {
            // An engine or machine that shuts down stops its containers, which may then exit with
            // 0. Report a failure so that the `on-failure` restart policy restarts the service.
            // Jobs are excluded, because a completed job would run twice.
            0 if self.had_outage && !self.spec().is_some_and(|spec| spec.mode.is_job()) => {
                self.end_attempt(TaskPhase::Failed, ERROR_STOPPED_WHILE_OFFLINE, ctx)
            }
            0 => self.end_attempt(TaskPhase::Complete, "", ctx),
            // If the engine reports a reason, such as out of memory, the container itself failed.
            _ if self.had_outage && error.is_empty() => self.end_attempt(
                TaskPhase::Failed,
                &format!("{ERROR_STOPPED_WHILE_OFFLINE} (exit code {code})"),
                ctx,
            ),
            _ if error.is_empty() => self.end_attempt(
                TaskPhase::Failed,
                &format!("task: non-zero exit ({code})"),
                ctx,
            ),
            _ => self.end_attempt(
                TaskPhase::Failed,
                &format!("task: non-zero exit ({code}): {error}"),
                ctx,
            ),
        }
    }

    pub(super) fn reject(&mut self, reason: &str, ctx: &mut TaskContext<'_>) {
        self.end_attempt(TaskPhase::Rejected, reason, ctx);
    }

    /// Rejects the attempt and returns `true` if it has reached `MAX_TRIES`.
    pub(super) fn reject_if_tries_exhausted(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let exhausted = self.failed_tries >= MAX_TRIES;
        if exhausted {
            let reason = std::mem::take(&mut self.last_error);
            self.reject(&format!("gave up after {MAX_TRIES} tries: {reason}"), ctx);
        }
        exhausted
    }

    /// Ends the attempt. If its container is still running, the next step stops it.
    pub(super) fn end_attempt(&mut self, phase: TaskPhase, error: &str, ctx: &TaskContext<'_>) {
        self.abandon_pull_or_probe();
        self.set_terminal_phase(phase, error, ctx);
        let run_time = self
            .attempt
            .started_at
            .map_or(Duration::ZERO, |at| ctx.now.mono.since(at));
        self.restart_history
            .record_end((!self.attempt.adopted).then_some(run_time));
        self.attempt.ended_during_outage = self.had_outage;
        self.restart_at = None;
        self.failed_tries = 0;
        self.backoff_until = None;
        self.step = Step::Ended;
    }

    /// Applies the restart policy to an ended attempt whose desired state is `Running`. Returns
    /// `true` if a new attempt began.
    pub(super) fn try_restart(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let Some(spec) = self
            .spec()
            .filter(|_| !self.status.will_not_restart && self.status.phase != TaskPhase::Shutdown)
        else {
            return false;
        };
        if self.restart_at.is_none() && self.attempt.fenced {
            // Fencing is not a failure of the container, so restart immediately regardless of the
            // policy.
            self.schedule_restart(ctx.now.mono, ctx);
        } else if self.restart_at.is_none() {
            let ended = AttemptOutcome {
                attempt: self.status.attempt,
                phase: self.status.phase,
                exempt: self.attempt.ended_during_outage,
            };
            match self
                .restart_history
                .decide(&spec.task.restart, ended, ctx.now.mono)
            {
                RestartDecision::GiveUp => self.status.will_not_restart = true,
                RestartDecision::RestartAfter(delay) => {
                    self.schedule_restart(ctx.now.mono + delay, ctx)
                }
            }
        }
        if !self.can_send_attempt_op(ctx) || self.restart_at.is_none_or(|at| at > ctx.now.mono) {
            return false;
        }
        if self.attempt.stopped_at_listing == Some(ctx.listing_count)
            && matches!(
                self.current_container(ctx.containers).map(|c| &c.state),
                Some(ContainerState::Running { .. })
            )
        {
            // The container was just stopped. Wait until a listing shows it as exited, so that it
            // is kept for its logs.
            self.await_listing_after = Some(ctx.listing_count);
            return false;
        }
        self.begin_attempt(ctx);
        true
    }

    pub(super) fn schedule_restart(&mut self, at: MonoTime, ctx: &TaskContext<'_>) {
        self.restart_at = Some(at);
        self.status.retry_at = Some(ctx.now.wall_at(at));
    }

    fn begin_attempt(&mut self, ctx: &mut TaskContext<'_>) {
        // Publish the failure before the next attempt replaces the status.
        self.publish_status(ctx);
        // An exited container is kept for its logs. See `queue_stale_containers`.
        let has_ended = matches!(
            self.current_container(ctx.containers).map(|c| &c.state),
            Some(ContainerState::Exited { .. })
        );
        if let Some(name) = self
            .container_name(ctx)
            .filter(|_| self.attempt.exists && !has_ended)
        {
            self.stale_containers.insert(name, ctx.now.mono);
        }
        self.restart_history
            .record_restart(self.attempt.ended_during_outage, ctx.now.mono);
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
        let old = TaskStatus::new(self.id, self.status.node, ctx.now.wall);
        let old = std::mem::replace(&mut self.status, old);
        self.status.past_attempts = old.past_attempts;
        if old.phase > TaskPhase::Assigned {
            self.status.past_attempts.push(PastAttempt {
                attempt: old.attempt,
                phase: old.phase,
                since: old.since,
                error: old.error,
                exit_code: old.exit_code,
                container_id: old.container_id,
            });
        }
        let excess = self
            .status
            .past_attempts
            .len()
            .saturating_sub(MAX_PAST_ATTEMPTS);
        self.status.past_attempts.drain(..excess);
        self.status.attempt = attempt;
        self.status.phase = TaskPhase::Preparing;
        self.status.message = "preparing".to_owned();
    }
}
