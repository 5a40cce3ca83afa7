//! Updating and publishing a task's status.
//!
//! Phases only advance, texts have a bounded length, and an unchanged status is not published
//! again. Several changes within one call are published as one status.

use super::state_machine::TaskMachine;
use super::{Output, TaskContext};
use peer_model::engine::ContainerState;
use peer_model::invariants;
use peer_model::limits::MAX_ERROR_CHARS;
use peer_model::task::TaskPhase;

impl TaskMachine {
    /// Advances the status to `phase`. Does nothing if the attempt has already reached it.
    pub(super) fn advance_phase(&mut self, phase: TaskPhase, message: &str, ctx: &TaskContext<'_>) {
        if self.status.phase < phase {
            self.status.phase = phase;
            self.status.since = ctx.now.wall;
            self.status.message = message.chars().take(MAX_ERROR_CHARS).collect();
        }
    }

    pub(super) fn set_terminal_phase(&mut self, phase: TaskPhase, error: &str, ctx: &TaskContext<'_>) {
        let message = match phase {
            TaskPhase::Complete => "finished",
            TaskPhase::Shutdown => "shutdown",
            TaskPhase::Rejected => "could not be started",
            _ => "failed",
        };
        if self.status.phase < phase {
            self.advance_phase(phase, message, ctx);
            self.status.error = error.chars().take(MAX_ERROR_CHARS).collect();
        }
    }

    /// Copies the container's id and pid into the status, once they have been observed.
    pub(super) fn record_container(&mut self, ctx: &TaskContext<'_>) {
        let Some(container) = self.current_container(ctx.containers) else { return };
        let (id, pid) = (container.id.clone(), container.pid);
        self.status.container_id = Some(id);
        if let (Some(_), ContainerState::Running { .. }) = (pid, &container.state) {
            self.status.pid = pid;
        }
    }

    /// Copies the exit code into the status for a container that the worker stopped. It is observed
    /// only after the stop.
    pub(super) fn record_exit_code(&mut self, ctx: &TaskContext<'_>) {
        let stopped_by_worker = matches!(self.status.phase, TaskPhase::Shutdown | TaskPhase::Failed);
        if !stopped_by_worker || self.status.exit_code.is_some() {
            return;
        }
        if let Some(ContainerState::Exited { code, .. }) = self.current_container(ctx.containers).map(|c| &c.state) {
            self.status.exit_code = Some(*code);
            self.record_container(ctx);
        }
    }

    /// Publishes the status if it has changed.
    pub(super) fn publish_status(&mut self, ctx: &mut TaskContext<'_>) {
        let changed = self.status.phase > TaskPhase::Assigned && self.published_status.as_ref() != Some(&self.status);
        if !changed || self.marked_for_removal {
            return;
        }
        debug_assert!(
            self.published_status.as_ref().is_none_or(|old| invariants::status_moves_forward(old, &self.status)),
            "status moved backward: {:?} to {:?}",
            self.published_status,
            self.status
        );
        self.published_status = Some(self.status.clone());
        ctx.outbox.queue.push_back(Output::Status(self.status.clone()));
    }
}
