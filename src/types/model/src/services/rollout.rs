//! The replicated progress of a *rollout*: the replacement of a service's tasks with those of
//! another revision (version of its spec).
//!
//! Because it is a record, a new leader continues an update where the previous leader stopped.
//!
//! A rollout may begin with a *canary release*, in which the new revision gets a share of the
//! traffic in steps. That release is *rejected* if it is rolled back, and *superseded* if another
//! update replaces it.

use crate::canary::{Canary, CanaryPhase};
use crate::ids::{ServiceId, TaskId};
use crate::record::RevisionId;
use crate::time::WallTime;
use peer_api_types::UpdateState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The start of the message of a rollout whose canary release was rolled back.
const REJECTED: &str = "update rolled back: ";
/// A part of the message of a rollout whose canary step has had too little traffic to end.
pub const HELD_FOR_TRAFFIC: &str = "held until it has had enough requests";

/// The latest rollout of a service. It applies while `to` is the service's `current` revision. When
/// the service changes again, the record of the next rollout replaces this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The service that is being updated.
    pub service: ServiceId,
    /// The revision that ran before. An automatic rollback returns to it, and lost tasks are
    /// recreated from it while the rollout is paused. In an automatic rollback, it equals `to`.
    pub from: Option<RevisionId>,
    /// The service's `current` revision when this rollout started.
    pub to: RevisionId,
    /// Current state.
    pub state: RolloutState,
    /// When the rollout started.
    pub started: WallTime,
    /// When the rollout finished, if it has.
    pub completed: Option<WallTime>,
    /// Human-readable status, reported as Docker's `UpdateStatus.Message`.
    pub message: String,
    /// Number of slots that needed replacement at the start. This is the denominator of the failure
    /// ratio.
    pub total: u32,
    /// Tasks of this rollout that failed. The set ensures that each counts once, even across leader
    /// changes.
    pub failed: BTreeSet<TaskId>,
    /// The canary release with which this rollout began. After a release was superseded, this is
    /// that release until its tasks have stopped. Version 1 of the record lacks this field.
    pub canary: Option<Canary>,
}

/// State of a rollout, as in Swarm's `UpdateStatus.State`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutState {
    /// Tasks are being replaced.
    Updating,
    /// The update stopped because too many tasks failed.
    Paused,
    /// The update has finished.
    Completed,
    /// Tasks are being returned to the previous revision.
    RollbackStarted,
    /// The rollback stopped because too many tasks failed.
    RollbackPaused,
    /// The rollback has finished.
    RollbackCompleted,
}

impl RolloutState {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static UpdateState {
        match self {
            Self::Updating => &UpdateState::Updating,
            Self::Paused => &UpdateState::Paused,
            Self::Completed => &UpdateState::Completed,
            Self::RollbackStarted => &UpdateState::RollbackStarted,
            Self::RollbackPaused => &UpdateState::RollbackPaused,
            Self::RollbackCompleted => &UpdateState::RollbackCompleted,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }

    /// Returns true for the three rollback states.
    pub fn is_rollback(self) -> bool {
        matches!(
            self,
            Self::RollbackStarted | Self::RollbackPaused | Self::RollbackCompleted
        )
    }

    /// Returns true if an update or a rollback is in progress.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }

    /// Returns true if an update or a rollback is paused.
    pub fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }
}

impl Rollout {
    /// Returns the canary release if the share of its current step applies, but did not in `old`.
    pub fn newly_running_step(&self, old: Option<&Rollout>) -> Option<&Canary> {
        let canary = self.running_canary()?;

        let before = old.and_then(Rollout::running_canary);
        let was_running =
            before.is_some_and(|before| before.id == canary.id && before.step == canary.step);

        if was_running { None } else { Some(canary) }
    }

    /// Returns the canary release if the share of its current step applies.
    fn running_canary(&self) -> Option<&Canary> {
        self.canary
            .as_ref()
            .filter(|canary| canary.phase == CanaryPhase::Running)
    }

    /// Returns the canary release while it is in its steps.
    pub fn active_canary(&self) -> Option<&Canary> {
        self.canary
            .as_ref()
            .filter(|canary| canary.phase.is_active())
    }

    /// Returns the message of the automatic rollback of a canary release.
    pub fn rejection_message(reason: &str) -> String {
        format!("{REJECTED}{reason}")
    }

    /// Returns the reason in a [`Rollout::rejection_message`], if this rollout is such a rollback.
    pub fn rejection_reason(&self) -> Option<&str> {
        self.message.strip_prefix(REJECTED)
    }

    /// Returns true if the time of the canary's step is over, but the step has had too little
    /// traffic.
    pub fn is_held_for_traffic(&self) -> bool {
        self.active_canary().is_some() && self.message.contains(HELD_FOR_TRAFFIC)
    }

    /// Returns the task whose failure paused the rollout or started the rollback.
    ///
    /// The record has no field for it, and adding one would change the stored format. Instead, the
    /// leader ends such a `message` with the task's id, and no other message ends with a task id.
    pub fn failed_task(&self) -> Option<TaskId> {
        self.message.rsplit(' ').next()?.parse().ok()
    }
}
