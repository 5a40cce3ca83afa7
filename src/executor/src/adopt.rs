//! Adoption of existing containers after an agent restart.
//!
//! A task's first step is derived from its stored status and the engine's containers. A running
//! container is adopted. A task that should be running but has no running container has failed. The
//! stored status can lag behind the containers, if the agent died between an operation and storing
//! its result. It is never ahead of them for long.

use super::TaskContext;
use super::state_machine::{Step, TaskMachine};
use peer_model::engine::*;
use peer_model::task::{ERROR_STOPPED_WHILE_OFFLINE, TaskPhase};

impl TaskMachine {
    /// Chooses the task's first step, once the engine's containers have been listed.
    pub(super) fn adopt(&mut self, ctx: &mut TaskContext<'_>) {
        self.restart_history.add_exempt_restarts(
            self.status
                .past_attempts
                .iter()
                .filter(|past| past.error.starts_with(ERROR_STOPPED_WHILE_OFFLINE))
                .count(),
        );
        self.catch_up_with_containers(ctx);
        self.choose_initial_step(ctx);
        self.queue_stale_containers(ctx);
    }

    fn choose_initial_step(&mut self, ctx: &mut TaskContext<'_>) {
        let current = self
            .current_container(ctx.containers)
            .map(|c| c.state.clone());
        self.attempt.exists = current.is_some();
        let was_started = matches!(
            current,
            Some(ContainerState::Running { .. } | ContainerState::Exited { .. })
        );
        self.attempt.adopted = was_started || self.status.phase >= TaskPhase::Starting;
        self.attempt.maybe_started = was_started;
        if !matches!(current, Some(ContainerState::Running { .. })) {
            // A permit from an earlier generation covers a container that is already running, but
            // not a new start.
            self.permit_expiry = None;
        }
        self.step = match (self.status.phase, current) {
            (phase, _) if phase >= TaskPhase::Complete => self.adopt_ended_attempt(ctx),
            (
                TaskPhase::Running,
                Some(ContainerState::Running { .. } | ContainerState::Exited { .. }),
            ) => Step::Serve,
            // Without an assignment, readiness cannot be checked. Assume that the container is
            // serving.
            (_, Some(ContainerState::Running { .. })) if self.assignment.is_none() => Step::Serve,
            (_, _) if self.assignment.is_none() => Step::Ended,
            (_, Some(ContainerState::Running { .. } | ContainerState::Exited { .. })) => {
                self.enter_starting(ctx);
                return;
            }
            (TaskPhase::Running, _) | (TaskPhase::Starting, None) => {
                if !self.should_stop() {
                    self.end_attempt(TaskPhase::Failed, "container is gone", ctx);
                    return;
                }
                Step::Stop
            }
            // The previous agent may have died before it finished setting up the container.
            (_, Some(ContainerState::Created)) => Step::Create,
            (_, None) => Step::Pull,
        };
    }

    /// Advances the status if a container of a later attempt exists. That attempt's status was
    /// lost.
    fn catch_up_with_containers(&mut self, ctx: &TaskContext<'_>) {
        let latest = ctx.containers.keys().next_back().copied().unwrap_or(0);
        if latest > self.status.attempt {
            self.reset_status_for_attempt(latest, ctx);
        }
    }

    fn adopt_ended_attempt(&mut self, ctx: &TaskContext<'_>) -> Step {
        // Continue the pending restart delay by the wall clock, capped at the policy's delay.
        if let Some(at) = self.status.retry_at {
            let delay = self
                .spec()
                .map_or(std::time::Duration::ZERO, |spec| spec.task.restart.delay);
            let remaining = at.since(ctx.now.wall).min(delay);
            self.restart_at = Some(ctx.now.mono + remaining);
        }
        Step::Ended
    }
}
