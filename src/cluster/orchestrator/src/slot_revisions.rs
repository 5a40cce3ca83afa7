//! The state of a service's rollout, and the revision that each slot should run because of it.

use super::{ServiceReconciler, stable_revision_of_slot};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::RevisionId;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::{ServiceSpec, UpdateConfig};
use peer_model::tasks::Slot;
use std::sync::Arc;

impl ServiceReconciler<'_> {
    pub(super) fn rollout_state(&self) -> Option<RolloutState> {
        self.rollout.as_ref().map(|rollout| rollout.state)
    }

    /// Returns whether an update or a rollback is in progress, and is not paused.
    pub(super) fn is_rollout_active(&self) -> bool {
        self.rollout_state().is_some_and(RolloutState::is_active)
    }

    pub(super) fn is_rollout_paused(&self) -> bool {
        self.rollout_state().is_some_and(RolloutState::is_paused)
    }

    /// Returns the revision that all slots should run in the end.
    pub(super) fn target_revision(&self) -> RevisionId {
        // A job's active run keeps its own revision, even if the job has been updated since.
        match self.active_run {
            Some(run) => run.revision,
            None => self.service.current,
        }
    }

    /// Returns the revision that a slot should run now. This is the target revision, with two
    /// exceptions. During a canary release, the ordinary slots keep the old revision. After a
    /// rollback, a slot whose one-shot task must not run again keeps its [`Self::kept_revision`].
    pub(super) fn slot_revision(&self, slot: Slot) -> RevisionId {
        if !self.is_rollout_paused()
            && let Some(kept) = self.kept_revision(slot)
        {
            return kept;
        }

        stable_revision_of_slot(self.rollout.as_ref(), slot)
            .unwrap_or_else(|| self.target_revision())
    }

    /// Returns the spec of [`Self::slot_revision`]. `target` is the spec of the target revision.
    pub(super) fn slot_spec<'s>(&'s self, slot: Slot, target: &'s ServiceSpec) -> &'s ServiceSpec {
        stable_revision_of_slot(self.rollout.as_ref(), slot)
            .and_then(|stable| self.specs.get(&stable))
            .map_or(target, Arc::as_ref)
    }

    /// Returns the revision for a slot's newly created tasks.
    ///
    /// Unlike `slot_revision`, this is the revision from before the rollout while that is paused or
    /// waits for its hook. In Swarm, a bad release spreads when nodes fail. Here it does not.
    pub(super) fn revision_for_new_tasks(&self, slot: Slot) -> RevisionId {
        if let Some(kept) = self.kept_revision(slot) {
            return kept;
        }
        if let Some(earlier) = self.revision_before_pre_start() {
            return earlier;
        }

        // `from` is the revision from before the rollout. The injected bugs exist only in tests.
        let mut pinned = None;
        if self.is_rollout_paused() && !is_injected(Bug::PausedUpdateUsesNewRevision) {
            pinned = self.rollout.as_ref().and_then(|rollout| rollout.from);
        }
        if is_injected(Bug::StableSlotGetsCanary) && self.active_canary().is_some() {
            pinned = pinned.or(Some(self.target_revision()));
        }

        match pinned {
            Some(revision) if self.specs.contains_key(&revision) => revision,
            _ => self.slot_revision(slot),
        }
    }

    /// Returns the spec's rollback config during and after a rollback, and otherwise its update
    /// config.
    pub(super) fn update_config(&self, spec: &ServiceSpec) -> UpdateConfig {
        if self.rollout_state().is_some_and(RolloutState::is_rollback) {
            spec.rollback
        } else {
            spec.update
        }
    }
}
