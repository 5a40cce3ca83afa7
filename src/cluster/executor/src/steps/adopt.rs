//! Adoption of existing containers after an agent restart.
//!
//! A task's first step is derived from its stored status and from the listing. A running container
//! is adopted. A task that should be running but has no running container has failed. The stored
//! status can lag behind the containers, if the agent died between an operation and storing its
//! result. It is never ahead of them for long.

use crate::TaskContext;
use crate::attempt::Origin;
use crate::container::TrackedContainer;
use crate::state_machine::{Flow, Step, TaskMachine};
use peer_model::engine::ContainerState;
use peer_model::invariants::status_moves_forward;
use peer_model::spec::STOP_AFTER_DISCONNECT_LABEL;
use peer_model::tasks::EndReason;
use peer_model::tasks::{TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use std::time::Duration;

impl TaskMachine {
    pub(crate) fn step_await_listing(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        if ctx.engine_ready {
            self.adopt(ctx);
            return Flow::Continue;
        }

        if self.spec().is_some() {
            self.advance_phase(TaskPhase::Accepted, "accepted", ctx);
        }
        Flow::Wait
    }

    /// Replaces the status with `stored` and returns true, if `stored` is later and the containers
    /// have not been listed yet.
    pub(crate) fn resume_from(&mut self, stored: &TaskStatus) -> bool {
        // `stored` is later if a change from it to the current status would be a step back.
        let is_later =
            stored.node == self.status.node && !status_moves_forward(stored, &self.status);
        if self.step != Step::AwaitListing || !is_later {
            return false;
        }

        self.status = stored.clone();
        self.published_status = Some(stored.clone());
        true
    }

    /// Chooses the task's first step, once the engine's containers have been listed.
    pub(super) fn adopt(&mut self, ctx: &mut TaskContext<'_>) {
        self.catch_up_with_containers(ctx);
        self.restore_attempt_state(ctx);
        self.choose_initial_step(ctx);
        self.queue_stale_containers(ctx);
    }

    /// Derives the state of the current attempt from its container.
    fn restore_attempt_state(&mut self, ctx: &TaskContext<'_>) {
        let listed = self.container_state(ctx.containers);
        self.attempt.container = TrackedContainer::adopt(listed, self.status.phase);
        self.attempt.origin = self.origin_of_attempt(ctx);

        // A permit from an earlier generation covers a container that is already running, but not
        // a new start.
        if !self.is_listed_as_running(ctx) {
            self.permit_expiry = None;
        } else if self.permit_expiry.is_none() {
            self.permit_expiry = self.implied_timeout().map(|timeout| ctx.now.mono + timeout);
        }
    }

    fn origin_of_attempt(&self, ctx: &TaskContext<'_>) -> Origin {
        if self.has_exited_under_permit(ctx) {
            Origin::ExitedUnderPermit
        } else if self.is_listed_as_started(ctx) || self.status.phase >= TaskPhase::Starting {
            Origin::Adopted
        } else {
            Origin::ThisGeneration
        }
    }

    /// Returns the lifetime of a permit, if the task needs one only because of its volume. An older
    /// agent starts such a task without a permit, so the task gets this time to obtain its first.
    fn implied_timeout(&self) -> Option<Duration> {
        let spec = self.spec()?;
        let has_label = spec.labels.contains_key(STOP_AFTER_DISCONNECT_LABEL);
        let is_implied = spec.is_sole_writer_of_remote_volume() && !has_label;
        self.disconnect_timeout().filter(|_| is_implied)
    }

    /// Returns whether the container exited before the stored permit expired. A watchdog stops a
    /// container whose permit expires while the agent is down. A later exit may be the response to
    /// that signal, so it is no success, whatever its code.
    fn has_exited_under_permit(&self, ctx: &TaskContext<'_>) -> bool {
        let Some(ContainerState::Exited { at, .. }) = self.container_state(ctx.containers) else {
            return false;
        };

        // The engine has not reported the time.
        if *at == WallTime(0) {
            return false;
        }

        self.permit_expiry
            .is_some_and(|expiry| *at < ctx.now.wall_at(expiry))
    }

    /// Sets the step that matches the stored phase and the listed container.
    fn choose_initial_step(&mut self, ctx: &TaskContext<'_>) {
        let phase = self.status.phase;
        let exists = self.attempt.container.may_exist();
        let was_started = self.is_listed_as_started(ctx);

        if self.status.has_ended() {
            self.adopt_ended_attempt(ctx);
        } else if phase == TaskPhase::Running && was_started {
            // If the container has exited, this step detects it.
            self.step = Step::Serve;
        } else if self.assignment.is_none() {
            // Without an assignment, readiness cannot be checked. Assume that a running container
            // is serving.
            self.step = if self.is_listed_as_running(ctx) {
                Step::Serve
            } else {
                Step::Ended
            };
        } else if was_started {
            // The container has started, but the task had not become ready.
            self.enter_starting(ctx);
        } else if phase == TaskPhase::Running || (phase == TaskPhase::Starting && !exists) {
            // The status reports a start, but the engine has no container that has started.
            self.adopt_lost_container(ctx);
        } else if exists {
            // The previous agent may have died before it finished setting up the container.
            self.step = Step::Create;
        } else {
            self.step = Step::Pull;
        }
    }

    /// Handles a task whose container was started according to its status, but is gone.
    fn adopt_lost_container(&mut self, ctx: &TaskContext<'_>) {
        if self.should_stop() {
            self.step = Step::Stop;
        } else {
            self.handle_lost_container(ctx);
        }
    }

    /// Advances the status if a container of a later attempt exists. That attempt's status was
    /// lost.
    fn catch_up_with_containers(&mut self, ctx: &TaskContext<'_>) {
        let latest = ctx.containers.keys().next_back().copied().unwrap_or(0);
        if latest > self.status.attempt {
            self.reset_status_for_attempt(latest, ctx);
        }
    }

    fn adopt_ended_attempt(&mut self, ctx: &TaskContext<'_>) {
        self.attempt
            .record_end(self.status.end_reason == EndReason::Outage);

        // Continue the pending restart delay by the wall clock, capped at the policy's delay.
        if let Some(at) = self.status.retry_at {
            let delay = self
                .spec()
                .map_or(Duration::ZERO, |spec| spec.task.restart.delay);
            let remaining = at.since(ctx.now.wall).min(delay);
            self.restart_at = Some(ctx.now.mono + remaining);
        }

        self.step = Step::Ended;
    }
}
