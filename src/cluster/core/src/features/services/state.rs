//! The state of a service and of a task in one word, for every client.

use crate::machinery::query::view::{ServiceView, TaskView};
use peer_api_types::{ServiceState, VerdictState};
use peer_model::jobs::RunOutcome;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::Schedule;
use peer_model::tasks::TaskPhase;

impl ServiceView {
    /// Returns the service's state.
    pub fn state(&self) -> ServiceState {
        if let Some(schedule) = &self.spec.schedule {
            return self.state_of_schedule(schedule);
        }
        if let Some(state) = self.state_of_open_rollout() {
            return state;
        }

        if self.progress.is_complete && self.progress.desired_tasks > 0 {
            return ServiceState::Completed;
        }
        if self.spec.mode.is_job() {
            return match self.progress.tasks.state {
                VerdictState::Converged => ServiceState::Completed,
                VerdictState::InProgress => ServiceState::Running,
                _ => ServiceState::Failed,
            };
        }

        // A task that is not restarted has failed permanently, like that of a job.
        if self.running == 0 && self.progress.tasks.state == VerdictState::Failed {
            return ServiceState::Failed;
        }

        match self.running {
            _ if self.desired == 0 => ServiceState::Stopped,
            0 => ServiceState::Unavailable,
            running if running < self.desired => ServiceState::Degraded,
            _ => ServiceState::Healthy,
        }
    }

    fn state_of_open_rollout(&self) -> Option<ServiceState> {
        match self.rollout.as_ref()?.state {
            RolloutState::Updating => Some(ServiceState::Updating),
            RolloutState::Paused => Some(ServiceState::UpdatePaused),
            RolloutState::RollbackStarted => Some(ServiceState::RollingBack),
            RolloutState::RollbackPaused => Some(ServiceState::RollbackPaused),
            RolloutState::Completed | RolloutState::RollbackCompleted => None,
        }
    }

    fn state_of_schedule(&self, schedule: &Schedule) -> ServiceState {
        let outcome = self.current_run.as_ref().map(|run| run.outcome());
        match outcome {
            Some(None) => ServiceState::Running,
            Some(Some(RunOutcome::Failed | RunOutcome::TimedOut | RunOutcome::Unknown)) => {
                ServiceState::Failed
            }
            _ if schedule.is_suspended => ServiceState::Suspended,
            _ => ServiceState::Scheduled,
        }
    }
}

impl TaskView {
    /// Returns the task's phase. It is `unknown` while the task's node is down, and `draining` for
    /// a running task that gets no new traffic.
    pub fn state(&self, is_node_present: bool) -> &'static str {
        let status = self.status.as_ref();
        let phase = status.map_or(TaskPhase::Pending, |status| status.phase);

        if !is_node_present && phase < TaskPhase::Complete {
            return "unknown";
        }
        if phase == TaskPhase::Running && !self.task.desired.is_live() {
            return "draining";
        }
        phase.as_str()
    }
}
