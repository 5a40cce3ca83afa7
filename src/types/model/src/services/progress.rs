//! The leader's verdict on a service: whether it has reached what its latest change requested.
//!
//! Only the leader knows which slots a service should have, and how long its tasks have run. It
//! therefore publishes the verdict as a record, and clients do not infer it from the tasks.

use crate::ids::ServiceId;
use crate::record::RevisionId;
use crate::services::Service;
use crate::time::WallTime;
use peer_api_types::{VerdictState, VerdictStatus};
use serde::{Deserialize, Serialize};

/// The leader's verdicts on one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The service.
    pub service: ServiceId,
    /// The service's [requested](Service::requested) revision, which the leader has judged.
    pub revision: RevisionId,
    /// The service's `updated` time. It distinguishes changes that select the same revision.
    pub updated: WallTime,
    /// The verdict on `revision`. It follows the tasks, so a service that has converged is in
    /// progress again while it replaces a task.
    pub rollout: RolloutVerdict,
    /// The verdict on the tasks that should run now. It differs from `rollout` during a rollout and
    /// after an automatic rollback.
    pub tasks: RolloutVerdict,
    /// The number of slots that the verdicts wait for.
    pub slots: u32,
    /// True if the tasks have converged, and all of them have exited successfully.
    pub is_complete: bool,
    /// Names the nodes that the verdicts leave out, or is empty.
    pub warning: String,
    /// Why the automatic rollback of `revision` started, if it has.
    pub rollback_cause: Option<String>,
    /// How the rollout of each retained revision ended. Later failures do not change an outcome.
    pub outcomes: Vec<Outcome>,
}

/// A verdict on a revision. Each failure has its cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RolloutVerdict {
    /// The leader is still working towards the revision.
    InProgress,
    /// Every slot's task has run for the monitor period, or has completed successfully.
    Converged,
    /// A task has failed and is not restarted, or the rollout has ended with failing tasks.
    Failed(String),
    /// The update is paused.
    Paused(String),
    /// The update has failed, and its automatic rollback has ended.
    RolledBack(String),
    /// A rollback is paused.
    RollbackPaused(String),
    /// Another change replaced the revision while it was in progress.
    Superseded,
}

/// How the rollout of one revision ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The revision.
    pub revision: RevisionId,
    /// The verdict. It is never [`RolloutVerdict::InProgress`].
    pub verdict: RolloutVerdict,
    /// True if an operator's rollback moved away from the revision.
    pub was_reverted: bool,
}

impl Progress {
    /// Returns true if the leader wrote this record after it saw the latest change of `service`.
    pub fn is_about(&self, service: &Service) -> bool {
        self.revision == service.requested() && self.updated == service.updated
    }

    /// Returns how the rollout of a revision ended, if it has.
    pub fn outcome(&self, revision: RevisionId) -> Option<&Outcome> {
        self.outcomes
            .iter()
            .find(|outcome| outcome.revision == revision)
    }

    /// Returns true if the service's current revision has converged since it was selected. No
    /// automatic rollback can follow then.
    pub fn has_converged(&self, service: &Service) -> bool {
        let outcome = self.outcome(service.current);
        self.revision == service.current
            && outcome.is_some_and(|outcome| outcome.verdict == RolloutVerdict::Converged)
    }
}

impl RolloutVerdict {
    /// Returns the same value in the API's type.
    pub fn to_api(&self) -> VerdictStatus {
        let (state, cause) = match self {
            Self::InProgress => (VerdictState::InProgress, ""),
            Self::Converged => (VerdictState::Converged, ""),
            Self::Failed(cause) => (VerdictState::Failed, cause.as_str()),
            Self::Paused(cause) => (VerdictState::Paused, cause.as_str()),
            Self::RolledBack(cause) => (VerdictState::RolledBack, cause.as_str()),
            Self::RollbackPaused(cause) => (VerdictState::RollbackPaused, cause.as_str()),
            Self::Superseded => (VerdictState::Superseded, ""),
        };

        VerdictStatus {
            state,
            cause: cause.to_owned(),
        }
    }
}
