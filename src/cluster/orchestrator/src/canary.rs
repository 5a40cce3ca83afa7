//! Canary releases: the steps with which a rollout begins if its spec has a canary policy.
//!
//! The *stable slots* keep running the old revision, which is the rollout's `from`. Additional
//! *canary slots* run the new revision, `to`, and receive a share of the traffic. `rolling_update`
//! fills and repairs both kinds in the same way.
//!
//! A release is *in its steps*, or *active*, until it ends in one of three ways:
//!
//! - It is *promoted* after its last step, and the rest is a rolling update.
//! - It is *rejected*, and rolled back, after a failure, a bad result of the traffic analysis or an
//!   operator's abort.
//! - It is *superseded* by a later update.
//!
//! This file starts a release. `steps` advances it, `rejection` rolls it back, and `slots` selects
//! its slots.
//!
//! Invariants:
//!
//! - Until the release is promoted, no task of the new revision is created in a stable slot, and no
//!   stable task is stopped for being outdated.
//! - A canary slot stays in [`Canary::slots`] until its tasks have stopped or the release is
//!   promoted. Nodes therefore never route to a canary task as if it were stable.
//! - A step's share applies, and a step ends, only while all canary slots are serving.
//! - A timed step with a share ends by itself only after it has had enough traffic.
//! - An abort wins over a promotion that the leader has not carried out yet.
//!
//! The decisions depend on all canary slots, so every reconciliation visits the whole service while
//! a release is in progress.

mod rejection;
mod slots;
mod steps;

use super::ServiceReconciler;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::record::RevisionId;
use peer_model::services::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::Slot;

/// Returns the revision that `slot` keeps while the `rollout` is in the steps of a canary release.
///
/// Returns `None` for the release's own slots and outside a release. Such a slot follows the
/// rollout's target.
pub fn stable_revision_of_slot(rollout: Option<&Rollout>, slot: Slot) -> Option<RevisionId> {
    let rollout = rollout?;
    if rollout.active_canary()?.has_slot(slot) {
        return None;
    }

    rollout.from
}

impl ServiceReconciler<'_> {
    /// Returns the release that is in its steps or still has slots. Until the current revision has
    /// a rollout, this is the release of the previous rollout.
    pub(super) fn canary_in_progress(&self) -> Option<&Canary> {
        let rollout = self.rollout.as_ref().or(self.stored_rollout)?;
        let canary = rollout.canary.as_ref()?;

        let is_in_progress = canary.phase.is_active() || !canary.slots.is_empty();
        is_in_progress.then_some(canary)
    }

    /// Returns the current rollout's release while it is in its steps.
    pub(super) fn active_canary(&self) -> Option<&Canary> {
        self.rollout.as_ref()?.active_canary()
    }

    /// Returns whether the slot belongs to a release, even if its tasks are already stopping.
    pub(super) fn is_canary_slot(&self, slot: Slot) -> bool {
        self.canary_in_progress()
            .is_some_and(|canary| canary.has_slot(slot))
    }

    /// Returns the revision of the stable slots while a release is in its steps.
    pub(super) fn stable_revision(&self) -> Option<RevisionId> {
        let rollout = self.rollout.as_ref()?;
        if rollout.active_canary().is_some() {
            rollout.from
        } else {
            None
        }
    }

    /// Returns whether a release is in its steps, but this node lacks the spec of the stable slots.
    pub(super) fn is_stable_spec_missing(&self) -> bool {
        self.stable_revision()
            .is_some_and(|stable| !self.specs.contains_key(&stable))
    }

    /// Returns the stored rollout, retargeted to the current revision, if that revision changes
    /// neither the tasks nor the steps of its release. Scaling is such a change.
    pub(super) fn continued_canary(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let stored = self.stored_rollout?;
        // A rollback ends the release. The predecessor is a removed service that had the same name.
        if self.service.rolled_back || self.service.is_revision_of_predecessor(stored.to) {
            return None;
        }
        if !self.specs.contains_key(&stored.from?) {
            return None;
        }

        let old_spec = self.specs.get(&stored.to)?;
        if spec.needs_replacement(old_spec) {
            return None;
        }

        let old_steps = old_spec.canary.as_ref().map(|policy| &policy.steps);
        let new_steps = spec.canary.as_ref().map(|policy| &policy.steps);
        if stored.active_canary().is_none() || old_steps != new_steps {
            return None;
        }

        Some(Rollout {
            to: self.service.current,
            ..stored.clone()
        })
    }

    /// Returns the release of a new rollout. This is a new release if the policy applies, and
    /// otherwise what remains of the previous one. `outdated` is the number of slots to replace.
    pub(super) fn canary_of_new_rollout(
        &self,
        spec: &ServiceSpec,
        from: Option<RevisionId>,
        outdated: usize,
    ) -> Option<Canary> {
        // If the tasks are already being replaced, it is too late for steps.
        if let Some(stored) = self.stored_rollout
            && stored.active_canary().is_none()
            && self.continues_previous_rollout()
        {
            return stored.canary.clone();
        }

        let previous = self.canary_in_progress().cloned();
        if outdated > 0 && self.canary_policy_applies(spec, from) {
            return Some(Canary {
                id: self.service.current,
                step: 0,
                phase: CanaryPhase::Starting,
                percent: 0,
                // The slots of the previous release stay in the record until their tasks stop.
                slots: previous.map(|previous| previous.slots).unwrap_or_default(),
                since: self.now.wall,
                outcome: None,
            });
        }

        let outcome = if self.service.rolled_back {
            CanaryOutcome::Aborted
        } else {
            CanaryOutcome::Superseded
        };
        previous.map(|previous| previous.withdrawn(outcome, self.now.wall))
    }

    /// Returns whether the update from the revision `from` to `spec` begins with a canary release.
    fn canary_policy_applies(&self, spec: &ServiceSpec, from: Option<RevisionId>) -> bool {
        if spec.canary.is_none() || self.service.rolled_back {
            return false;
        }

        let Some(stable) = from.and_then(|from| self.specs.get(&from)) else {
            return false;
        };
        if !spec.needs_replacement(stable) {
            return false;
        }

        // The stable tasks keep running, so they too must allow additional tasks beside them.
        let as_running = ServiceSpec {
            task: stable.task.clone(),
            ports: stable.ports.clone(),
            ..spec.clone()
        };
        as_running.canary_obstacle().is_none()
    }

    /// Returns the release of the current rollout, in any phase.
    fn canary_mut(&mut self) -> Option<&mut Canary> {
        self.rollout.as_mut()?.canary.as_mut()
    }
}
