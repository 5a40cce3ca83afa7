//! The replicated progress of a *rollout*: the replacement of a service's tasks with those of
//! another revision (version of its spec).
//!
//! Because it is a record, a new leader continues an update where the previous leader stopped.
//!
//! A rollout may begin with a [canary release](crate::canary). That release is *rejected* if it is
//! rolled back, and *superseded* if another update replaces it.

use crate::canary::{Canary, CanaryPhase};
use crate::ids::{ServiceId, TaskId};
use crate::record::RevisionId;
use crate::time::WallTime;
use peer_api_types::UpdateState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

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
    /// The same for programs. The record's [envelope](crate::wire::envelope) appends it.
    #[serde(skip)]
    pub reason: RolloutReason,
    /// Number of slots that needed replacement at the start. This is the denominator of the failure
    /// ratio.
    pub total: u32,
    /// Tasks of this rollout that failed. The set ensures that each counts once, even across leader
    /// changes.
    pub failed: BTreeSet<TaskId>,
    /// The canary release with which this rollout began. After a release was superseded, this is
    /// that release until its tasks have stopped.
    pub canary: Option<Canary>,
}

/// Why a rollout is in its state. Records have this enum, so a variant can only be appended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutReason {
    /// None of the reasons below.
    #[default]
    Other,
    /// An operator has requested the rollback.
    ManualRollback,
    /// The update waits for its pre-start hook.
    AwaitsHook,
    /// The time of the canary's step is over, but the step has had too little traffic.
    HeldForTraffic,
    /// The failure of this task has paused the rollout, or started the rollback.
    TaskFailed(TaskId),
    /// The canary release was rolled back.
    CanaryRejected {
        /// The text for its report.
        cause: String,
        /// The task that has failed, if that was the cause.
        task: Option<TaskId>,
    },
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

    /// Returns why the canary release was rolled back, if this rollout is that rollback.
    pub fn rejection_reason(&self) -> Option<&str> {
        match &self.reason {
            RolloutReason::CanaryRejected { cause, .. } => Some(cause),
            _ => None,
        }
    }

    /// Returns true if the active canary release is [held](RolloutReason::HeldForTraffic).
    pub fn is_held_for_traffic(&self) -> bool {
        self.active_canary().is_some() && self.reason == RolloutReason::HeldForTraffic
    }

    /// Returns the task whose failure paused the rollout or started the rollback.
    pub fn failed_task(&self) -> Option<TaskId> {
        match self.reason {
            RolloutReason::TaskFailed(task) => Some(task),
            RolloutReason::CanaryRejected { task, .. } => task,
            _ => None,
        }
    }

    /// Sets the status, for programs and for people.
    pub fn set_status(&mut self, reason: RolloutReason, message: impl Into<String>) {
        self.reason = reason;
        self.message = message.into();
    }
}
