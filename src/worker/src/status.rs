//! Updating and publishing a task's status.
//!
//! Phases only advance, texts have a bounded length, and an unchanged status is not published
//! again. Several changes within one call are published as one status.

use super::state_machine::Machine;
use super::{Output, World};
use peer_model::engine::ContainerState;
use peer_model::invariants;
use peer_model::limits::MAX_ERROR_CHARS;
use peer_model::task::TaskPhase;

impl Machine {
    /// Advances the status to `phase`. Does nothing if the attempt has already reached it.
    pub(super) fn raise(&mut self, phase: TaskPhase, message: &str, w: &World<'_>) {
        if self.status.phase < phase {
            self.status.phase = phase;
            self.status.since = w.now.wall;
            self.status.message = message.chars().take(MAX_ERROR_CHARS).collect();
        }
    }

    pub(super) fn finish(&mut self, phase: TaskPhase, error: &str, w: &World<'_>) {
        let message = match phase {
            TaskPhase::Complete => "finished",
            TaskPhase::Shutdown => "shutdown",
            TaskPhase::Rejected => "could not be started",
            _ => "failed",
        };
        if self.status.phase < phase {
            self.raise(phase, message, w);
            self.status.error = error.chars().take(MAX_ERROR_CHARS).collect();
        }
    }

    /// Copies the container's id and pid into the status, once they have been observed.
    pub(super) fn note_container(&mut self, w: &World<'_>) {
        let Some(container) = self.current(w.containers) else { return };
        let (id, pid) = (container.id.clone(), container.pid);
        self.status.container_id = Some(id);
        if let (Some(_), ContainerState::Running { .. }) = (pid, &container.state) {
            self.status.pid = pid;
        }
    }

    /// Copies the exit code into the status for a container that the worker stopped. It is observed
    /// only after the stop.
    pub(super) fn note_exit_code(&mut self, w: &World<'_>) {
        let ours = matches!(self.status.phase, TaskPhase::Shutdown | TaskPhase::Failed);
        if !ours || self.status.exit_code.is_some() {
            return;
        }
        if let Some(ContainerState::Exited { code, .. }) = self.current(w.containers).map(|c| &c.state) {
            self.status.exit_code = Some(*code);
            self.note_container(w);
        }
    }

    /// Publishes the status if it has changed.
    pub(super) fn say(&mut self, w: &mut World<'_>) {
        let news = self.status.phase > TaskPhase::Assigned && self.said.as_ref() != Some(&self.status);
        if !news || self.forgotten {
            return;
        }
        debug_assert!(
            self.said.as_ref().is_none_or(|old| invariants::status_moves_forward(old, &self.status)),
            "status moved backward: {:?} to {:?}",
            self.said,
            self.status
        );
        self.said = Some(self.status.clone());
        w.out.queue.push_back(Output::Status(self.status.clone()));
    }
}
