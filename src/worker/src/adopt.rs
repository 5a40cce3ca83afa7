//! Adoption of existing containers after an agent restart.
//!
//! A task's first step is derived from its stored status and the engine's containers. A running
//! container is adopted. A task that should be running but has no running container has failed. The
//! stored status can lag behind the containers, if the agent died between an operation and storing
//! its result. It is never ahead of them for long.

use super::World;
use super::state_machine::{Machine, Step};
use peer_model::engine::*;
use peer_model::task::{ENDED_AWAY, TaskPhase};

impl Machine {
    /// Chooses the task's first step, once the engine's containers have been listed.
    pub(super) fn resume(&mut self, w: &mut World<'_>) {
        self.history.excuse(self.status.past.iter().filter(|past| past.error.starts_with(ENDED_AWAY)).count());
        self.catch_up_with_containers(w);
        self.choose_step(w);
        self.collect_litter(w);
    }

    fn choose_step(&mut self, w: &mut World<'_>) {
        let current = self.current(w.containers).map(|c| c.state.clone());
        self.run.exists = current.is_some();
        let ran = matches!(current, Some(ContainerState::Running { .. } | ContainerState::Exited { .. }));
        self.run.adopted = ran || self.status.phase >= TaskPhase::Starting;
        self.run.may_run = ran;
        if !matches!(current, Some(ContainerState::Running { .. })) {
            // A permit from an earlier generation covers a container that is already running, but
            // not a new start.
            self.permit = None;
        }
        self.step = match (self.status.phase, current) {
            (phase, _) if phase >= TaskPhase::Complete => self.resume_over(w),
            (TaskPhase::Running, Some(ContainerState::Running { .. } | ContainerState::Exited { .. })) => Step::Serve,
            // The task has no assignment, so the running container is the only available
            // information.
            (_, Some(ContainerState::Running { .. })) if self.order.is_none() => Step::Serve,
            (_, _) if self.order.is_none() => Step::Over,
            (_, Some(ContainerState::Running { .. } | ContainerState::Exited { .. })) => {
                self.enter_starting(w);
                return;
            }
            (TaskPhase::Running, _) | (TaskPhase::Starting, None) => {
                if !self.wants_stop() {
                    self.end(TaskPhase::Failed, "container is gone", w);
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
    fn catch_up_with_containers(&mut self, w: &World<'_>) {
        let latest = w.containers.keys().next_back().copied().unwrap_or(0);
        if latest > self.status.attempt {
            self.next_attempt(latest, w);
        }
    }

    fn resume_over(&mut self, w: &World<'_>) -> Step {
        // Continue the pending restart delay by the wall clock, capped at the policy's delay.
        if let Some(at) = self.status.retry_at {
            let delay = self.spec().map_or(std::time::Duration::ZERO, |spec| spec.task.restart.delay);
            let left = at.since(w.now.wall).min(delay);
            self.retry = Some(w.now.mono + left);
        }
        Step::Over
    }
}
