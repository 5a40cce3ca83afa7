//! The restart of a task whose attempt has ended. [`crate::restart`] has the policy.
//!
//! An attempt is *interrupted* if it ends because of an outage or of fencing.

use crate::attempt::{AttemptState, ImageState, Interruption};
use crate::restart::{AttemptOutcome, RestartDecision};
use crate::state_machine::{Step, TaskMachine};
use crate::{TaskContext, has_exited};
use peer_model::limits::MAX_PAST_ATTEMPTS;
use peer_model::spec::RestartPolicy;
use peer_model::tasks::{TaskPhase, TaskStatus};
use peer_model::time::MonoTime;

impl TaskMachine {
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
        let is_listing_stale = self
            .attempt
            .container
            .was_stopped_after_listing(ctx.listing_count);
        if is_listing_stale && self.is_listed_as_running(ctx) {
            self.ops.await_listing_after(ctx.listing_count);
            return false;
        }

        self.begin_attempt(ctx);
        true
    }

    /// Returns whether the task was shut down or has used up its restarts.
    pub(crate) fn has_ended_permanently(&self) -> bool {
        self.status.will_not_restart || self.status.phase == TaskPhase::Shutdown
    }

    /// Schedules the next attempt, or records that there will be none.
    fn apply_restart_policy(&mut self, policy: &RestartPolicy, ctx: &TaskContext<'_>) {
        let assignment = self.assignment.as_ref();
        // The leader has evicted the task from this node, so it must not restart here.
        if assignment.is_some_and(|assignment| assignment.task.is_evicted) {
            self.status.will_not_restart = true;
            return;
        }

        let now = ctx.now.mono;

        // An interruption is no failure, so a service continues after it. For a job, the limit also
        // bounds how often its work is repeated.
        let interruption = self.attempt.interruption();
        let is_job = self.spec().is_some_and(|spec| spec.mode.is_job());

        // Attempts count from 0, so `attempt` is the number of restarts. `outage_restarts` counts
        // those after any interruption, including fencing.
        let outcome = AttemptOutcome {
            restarts: self
                .status
                .attempt
                .saturating_sub(self.status.outage_restarts),
            phase: self.status.phase,
            during_outage: interruption == Some(Interruption::Outage),
            ignores_limit: interruption.is_some() && !is_job,
        };
        match self.restart_history.decide(policy, outcome, now) {
            RestartDecision::GiveUp => self.status.will_not_restart = true,
            // Fencing is not a failure of the container, so no delay applies.
            RestartDecision::RestartAfter(_) if interruption == Some(Interruption::Fenced) => {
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
        if self.attempt.container.may_exist()
            && !is_kept
            && let Some(name) = self.container_name(ctx)
        {
            self.stale_containers.queue_at(name, ctx.now.mono);
        }

        if self.attempt.interruption().is_some() {
            self.status.outage_restarts = self.status.outage_restarts.saturating_add(1);
        } else {
            self.restart_history.record_restart(ctx.now.mono);
        }

        self.attempt = AttemptState::new(self.image_for_next_attempt());
        self.reset_status_for_attempt(self.status.attempt.saturating_add(1), ctx);
        self.restart_at = None;
        self.step = Step::Pull;

        self.queue_stale_containers(ctx);
    }

    /// Returns the state of the image for the next attempt. Only an attempt that was rejected
    /// before its container was created may have lacked the image.
    fn image_for_next_attempt(&self) -> ImageState {
        if self.status.phase == TaskPhase::Rejected && !self.attempt.container.was_created() {
            ImageState::MustPull
        } else {
            ImageState::AssumedPresent
        }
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
        let ended = (old.phase > TaskPhase::Assigned).then(|| old.current_attempt());
        let mut past_attempts = old.past_attempts;
        past_attempts.extend(ended);

        let excess = past_attempts.len().saturating_sub(MAX_PAST_ATTEMPTS);
        past_attempts.drain(..excess);
        self.status.past_attempts = past_attempts;
    }
}
