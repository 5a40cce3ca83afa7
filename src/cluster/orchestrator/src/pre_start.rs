//! The effect of a service's pre-start hook and one-off commands on its own tasks.
//!
//! Hooks and one-off commands run as internal jobs that the service *owns*. The request that
//! updates a service also queues the runs of its hook, and [`crate::runs`] executes them. This
//! module only reads their committed results.
//!
//! The service *lends* a bound volume while a one-off task must be its only user.
//!
//! # Invariants
//!
//! - Until the hook has succeeded, no task of the current revision is created, not even a canary,
//!   and no task is replaced for being outdated. Empty slots get the revision from before.
//! - A slot has no task while a one-off task needs its bound volumes. The executor delays the start
//!   of either until the other has stopped.

use super::ServiceReconciler;
use super::rollout_status::UPDATING;
use peer_model::jobs::{PreStartState, unknown_hook_remedy};
use peer_model::record::RevisionId;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rollout::RolloutReason;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::{FailureAction, ONE_OFF_SLOT, ServiceSpec};
use peer_model::tasks::Slot;
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Returns whether the target revision must not run, because its hook has not succeeded.
    pub(super) fn awaits_pre_start(&self) -> bool {
        self.pre_start != PreStartState::Passed
    }

    /// Returns the revision for new tasks while the target revision waits for its hook.
    pub(super) fn revision_before_pre_start(&self) -> Option<RevisionId> {
        if !self.awaits_pre_start() {
            return None;
        }

        let from = self.rollout.as_ref().and_then(|rollout| rollout.from);
        from.filter(|from| self.specs.contains_key(from))
            .or(self.service.previous)
    }

    /// Returns whether the hook needs a rollout to report its state, even if no task is outdated.
    ///
    /// A new service, which has no `previous` revision, gets a rollout only if its hook fails or
    /// has an unknown result. Otherwise the crashes of its first tasks would fail that rollout,
    /// although such crashes are normal until the services that it depends on have started.
    pub(super) fn pre_start_needs_rollout(&self) -> bool {
        match self.pre_start {
            PreStartState::Passed => false,
            PreStartState::Running(_) => self.service.previous.is_some(),
            PreStartState::Failed(_) | PreStartState::Unknown(_) => true,
        }
    }

    /// Shows the state of the hook in an update's message, and ends the update if it has failed.
    pub(super) fn follow_pre_start(&mut self, spec: &ServiceSpec) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        if rollout.state != RolloutState::Updating {
            return;
        }

        match self.pre_start.clone() {
            PreStartState::Passed if rollout.reason == RolloutReason::AwaitsHook => {
                rollout.set_status(RolloutReason::Other, UPDATING);
            }
            PreStartState::Passed => {}
            PreStartState::Running(step) => {
                rollout.set_status(RolloutReason::AwaitsHook, format!("waiting for {step}"));
            }
            PreStartState::Failed(cause) => {
                let action = match spec.update.failure_action {
                    FailureAction::Rollback => FailureAction::Rollback,
                    FailureAction::Pause | FailureAction::Continue => FailureAction::Pause,
                };
                self.fail_update(action, cause);
            }
            // The hook may or may not have done its work, so the update always pauses for an
            // operator. After a rollback, the next deploy would run the hook a second time.
            PreStartState::Unknown(cause) => {
                let remedy = unknown_hook_remedy(&self.service.name);
                self.fail_update(FailureAction::Pause, format!("{cause}; {remedy}"));
            }
        }
    }

    fn fail_update(&mut self, action: FailureAction, cause: String) {
        // A canary release cannot pause.
        if self.active_canary().is_some() {
            self.fail_canary(cause);
        } else {
            self.apply_failure_action(action, &format!("({cause})"), None);
        }
    }

    /// Removes from `slots` those that must have no task now, because of a hook or a command.
    pub(super) fn remove_slots_held_by_jobs(&self, spec: &ServiceSpec, slots: &mut BTreeSet<Slot>) {
        // The service has no revision that may run.
        if self.awaits_pre_start() && self.service.previous.is_none() {
            slots.clear();
            return;
        }

        let lent = self.lent_volumes();
        if lent.is_empty() {
            return;
        }

        slots.retain(|slot| !self.must_yield_volumes(*slot, spec, &lent));
    }

    /// Returns whether the slot must be empty, because its tasks need one of the `lent` volumes.
    fn must_yield_volumes(&self, slot: Slot, spec: &ServiceSpec, lent: &BTreeSet<String>) -> bool {
        // Without its slot, a task that has completed, such as a migration, would run again after
        // the command.
        if self.has_completed_permanently(slot) {
            return false;
        }

        // During an update, the tasks can have other volumes than the target revision.
        let running = self.tasks.live_in_slot(slot).map(|task| task.revision);
        let revisions = running.chain([self.revision_for_new_tasks(slot)]);

        let service = self.service.public_id();
        let bindings = self.input.records.bindings();
        revisions
            .filter_map(|revision| self.specs.get(&revision))
            // `&[]` omits the anonymous volumes that a task has reported but that are not bound.
            .flat_map(|task_spec| task_spec.all_claims(spec, service, slot, bindings, &[]))
            // A claim is a use of a volume. `binds` is true for a writer.
            .any(|claim| claim.binds() && lent.contains(&claim.name))
    }

    /// Returns whether the slot's only task has completed, and nothing is to replace it.
    fn has_completed_permanently(&self, slot: Slot) -> bool {
        let [task] = Vec::from_iter(self.tasks.live_in_slot(slot))[..] else {
            return false;
        };
        if self.needs_replacement(task, self.target_revision()) {
            return false;
        }

        self.has_completed(task) && self.will_not_restart(task.id)
    }

    /// Returns whether a one-off task of this service has one of its bound volumes to itself.
    pub(super) fn lends_volumes(&self) -> bool {
        !self.lent_volumes().is_empty()
    }

    /// Returns the volumes that the active runs of the owned jobs must have to themselves.
    fn lent_volumes(&self) -> BTreeSet<String> {
        let mut volumes = BTreeSet::new();

        for runs in self.input.records.runs_owned_by(self.service.id) {
            // A service with a schedule is listed as the owner of its own runs, which do not count.
            if runs.job != self.service.id
                && let Some(run) = runs.active().filter(|run| run.takes_volumes())
                && let Some(spec) = self.specs.get(&run.revision)
            {
                let service = self.service.public_id();
                let bindings = self.input.records.bindings();
                volumes.extend(spec.exclusive_volumes(service, ONE_OFF_SLOT, bindings));
            }
        }

        volumes
    }

    /// Returns the verdict on the service's tasks if a hook or a command decides it, and `None` if
    /// the tasks themselves do.
    pub(super) fn verdict_of_owned_jobs(&self) -> Option<RolloutVerdict> {
        if self.lends_volumes() {
            return Some(RolloutVerdict::InProgress);
        }
        if !self.awaits_pre_start() {
            return None;
        }

        match &self.pre_start {
            PreStartState::Passed => None,
            PreStartState::Running(_) => Some(RolloutVerdict::InProgress),
            // The hook has not succeeded, but the service still has the tasks of an earlier
            // revision. They decide the verdict.
            _ if self.service.previous.is_some() => None,
            PreStartState::Failed(cause) | PreStartState::Unknown(cause) => {
                Some(RolloutVerdict::Failed(cause.clone()))
            }
        }
    }
}
