//! Automatic rollbacks.
//!
//! A rollback changes the service's record, so it goes through the command log. When an update
//! fails, the orchestrator only requests the rollback. The caller validates it like an operator's.
//! If the caller commits it, the next reconciliation starts its rollout. If the caller refuses it,
//! the next reconciliation detects the failure again, and pauses the update.
//!
//! # Invariants
//!
//! - A reconciliation that requests a rollback changes nothing else. A new leader therefore detects
//!   the same failure if the request was lost.
//! - The service is not reconciled between the request and its result. The update thus cannot
//!   succeed while its rollback waits for the log.

use super::ServiceReconciler;
use super::soft_state::SoftState;
use peer_model::canary::CanaryOutcome;
use peer_model::ids::ServiceId;
use peer_model::ids::TaskId;
use peer_model::record::RevisionId;
use peer_model::services::Rejection;
use peer_model::services::rollout::RolloutReason;
use peer_model::services::rollout::{Rollout, RolloutState};
use std::collections::BTreeSet;

/// A request to return a service to the revision from before its failed update.
#[derive(Debug, Clone, PartialEq)]
pub struct RollbackRequest {
    /// The service.
    pub service: ServiceId,
    /// The revision to return to.
    pub target: RevisionId,
    /// The failed update. The request is obsolete once the service has another revision.
    pub rejection: Rejection,
}

/// Why the caller has not committed a [`RollbackRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RollbackFailure {
    /// The rollback is invalid for this reason.
    Refused(String),
    /// An operator has changed the service first.
    Obsolete,
}

/// A [`RollbackRequest`] whose result no reconciliation has seen yet.
#[derive(Debug, Clone)]
pub(super) struct PendingRollback {
    /// The revision of the failed update.
    pub rejected: RevisionId,
    /// Why the caller has refused the request, if it has.
    pub refusal: Option<String>,
}

/// The state of a [`PendingRollback`].
#[derive(PartialEq, Eq)]
enum RollbackState<'a> {
    /// The caller has neither committed nor refused the rollback.
    Awaited,
    /// The caller has refused the rollback for this reason.
    Refused(&'a str),
    /// The service has left the rejected revision, through this rollback or an operator's change.
    RevisionReplaced,
}

impl PendingRollback {
    /// Returns the state of the request, given the service's `current` revision.
    fn state(&self, current: RevisionId) -> RollbackState<'_> {
        if self.rejected != current {
            return RollbackState::RevisionReplaced;
        }

        match &self.refusal {
            Some(reason) => RollbackState::Refused(reason),
            None => RollbackState::Awaited,
        }
    }
}

impl ServiceReconciler<'_> {
    /// Returns whether the rollback of the current revision waits for its result.
    pub(super) fn awaits_rollback(&self, soft_state: &SoftState) -> bool {
        let pending = soft_state.rollbacks.get(&self.service.id);
        pending.is_some_and(|pending| pending.state(self.service.current) == RollbackState::Awaited)
    }

    /// Removes the service's request from `soft_state`, the leader's in-memory state, and keeps the
    /// reason of a refusal for [`Self::roll_back`]. Call it only if [`Self::awaits_rollback`] is
    /// false.
    pub(super) fn take_rollback_result(&mut self, soft_state: &mut SoftState) {
        let Some(pending) = soft_state.rollbacks.remove(&self.service.id) else {
            return;
        };

        if let RollbackState::Refused(reason) = pending.state(self.service.current) {
            self.rollback_refusal = Some(reason.to_owned());
        }
    }

    /// Requests the rollback of the current update to `target`. If the caller has refused that,
    /// pauses the update instead.
    ///
    /// `reason` ends the message. `failed_task` is set if one task is the cause, and `canary_outcome`
    /// if a canary release is in its steps.
    pub(super) fn roll_back(
        &mut self,
        target: RevisionId,
        reason: &str,
        failed_task: Option<TaskId>,
        canary_outcome: Option<CanaryOutcome>,
    ) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        rollout.reason = failed_task.map_or(RolloutReason::Other, RolloutReason::TaskFailed);
        if let Some(refusal) = &self.rollback_refusal {
            // The reason of a canary release, such as "the canary was aborted", needs a colon
            // before it. Any other reason, such as "due to failure ...", continues the sentence.
            let separator = if canary_outcome.is_some() { ":" } else { "" };
            rollout.state = RolloutState::Paused;
            rollout.message = format!(
                "update paused (no rollback until this is resolved: {refusal}){separator} {reason}"
            );
            return;
        }

        // These changes are never written, because the plan gets only the request. They keep the
        // rest of this reconciliation from continuing the update.
        rollout.state = RolloutState::RollbackStarted;
        if canary_outcome.is_some() {
            let rejected = RolloutReason::CanaryRejected {
                cause: reason.to_owned(),
                task: failed_task,
            };
            rollout.set_status(rejected, format!("update rolled back: {reason}"));
        } else {
            rollout.message = format!("update rolled back {reason}");
        }

        let rollout = rollout.clone();
        self.rollback_request = Some(RollbackRequest {
            service: self.service.id,
            target,
            rejection: Rejection {
                revision: self.service.current,
                cause: self.failure_cause(&rollout),
                message: rollout.message,
                reason: rollout.reason,
                pre_start: self.service.pre_start,
                canary_outcome,
            },
        });
    }

    /// Starts the rollout of a committed automatic rollback. Clients see it as a continuation of
    /// the failed update, so it keeps that update's start time and canary release.
    pub(super) fn begin_automatic_rollback(&mut self, rejection: &Rejection) {
        let restored = self.service.current;
        // `None` if this node has no record of the failed update's rollout.
        let update = self
            .stored_rollout
            .filter(|stored| stored.to == rejection.revision);

        let outcome = rejection.canary_outcome;
        let canary = match self.canary_in_progress() {
            Some(canary) => {
                let outcome = outcome.unwrap_or(CanaryOutcome::Superseded);
                Some(canary.clone().withdrawn(outcome, self.now.wall))
            }
            None => update.and_then(|update| update.canary.clone()),
        };

        let live = self.tasks.live();
        let to_replace = live.filter(|task| task.revision == rejection.revision);
        self.rollout = Some(Rollout {
            service: self.service.id,
            // `from` is the last good revision, and not the one that the tasks leave.
            from: Some(restored),
            to: restored,
            state: RolloutState::RollbackStarted,
            started: update.map_or(self.now.wall, |update| update.started),
            completed: None,
            message: rejection.message.clone(),
            reason: rejection.reason.clone(),
            total: u32::try_from(to_replace.count()).unwrap_or(u32::MAX),
            failed: BTreeSet::new(),
            canary,
        });

        // Tasks that already run the restored revision were not created by the rollback.
        self.exclude_up_to_date_tasks();
    }
}
