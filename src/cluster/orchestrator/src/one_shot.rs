//! One-shot tasks, such as a migration, in an update that has failed.
//!
//! A pause and an automatic rollback return a slot (a replica position) to the revision from before
//! the update. If a task of that revision has already exited successfully in the slot, this would
//! repeat old work on newer data. Such a slot keeps the task that it has, until an operator changes
//! the service.

use super::ServiceReconciler;
use peer_model::jobs::PreStartState;
use peer_model::record::RevisionId;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::RestartCondition;
use peer_model::tasks::{Slot, Task, TaskPhase};

impl ServiceReconciler<'_> {
    /// Returns the revision that a loaded slot keeps, if the rollout has failed and the slot must
    /// not return to the previous revision.
    pub(super) fn kept_revision(&self, slot: Slot) -> Option<RevisionId> {
        let rollout = self.rollout.as_ref()?;
        if !rollout.state.is_paused() && !self.is_rolled_back_automatically() {
            return None;
        }

        // A canary slot is removed instead.
        if self.is_canary_slot(slot) {
            return None;
        }

        let mut tasks = self.tasks.in_slot(slot);
        if !tasks.any(|task| self.has_completed_previous_revision(task)) {
            return None;
        }

        // During a replacement, two tasks of the slot should run. The older one is the current one.
        let live = self.tasks.live_in_slot(slot);
        let current = live.min_by_key(|task| (task.created, task.id));
        if let Some(current) = current {
            return Some(current.revision);
        }

        // The slot is empty. It gets the revision that the operator selected last, unless that
        // revision's pre-start job has not succeeded.
        let hook = self.service.requested_hook();
        let has_passed = self.input.hook_state(self.service, hook) == PreStartState::Passed;
        has_passed.then(|| self.service.requested())
    }

    /// Returns whether the task has finished the work of the revision from before a rollout that
    /// has not succeeded. Its record is the only evidence of that.
    pub(super) fn has_completed_previous_revision(&self, task: &Task) -> bool {
        let Some(rollout) = &self.rollout else {
            return false;
        };
        let Some(from) = rollout.from else {
            return false;
        };
        if rollout.state == RolloutState::Completed || self.phase(task.id) != TaskPhase::Complete {
            return false;
        }

        // A periodic task is meant to run again.
        let is_one_shot = self.specs.get(&from).is_some_and(|spec| {
            spec.may_complete() && spec.task.restart.condition != RestartCondition::Any
        });
        is_one_shot && !self.needs_replacement(task, from)
    }

    /// Returns whether the task stays in its slot although an automatic rollback has rejected its
    /// revision.
    pub(super) fn is_kept_after_rollback(&self, task: &Task) -> bool {
        self.is_rolled_back_automatically()
            && self.kept_revision(task.slot).is_some()
            && self.needs_replacement(task, self.target_revision())
    }

    fn is_rolled_back_automatically(&self) -> bool {
        self.service.rejection.is_some()
    }
}
