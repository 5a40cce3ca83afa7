//! The errors of the commands that promote or abort a canary release.

use serde::{Deserialize, Serialize};

/// The reason why a canary release cannot be promoted or aborted. The strings are service names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CanaryError {
    /// The latest rollout has no canary release. Also returned if the request has no release id,
    /// and the latest release has already ended.
    #[error("service {0} has no canary release in progress")]
    NotInProgress(String),
    /// The request names another release than the latest one.
    #[error(
        "that change is not the latest canary release of service {0}: check `peer service history \
         {0}`"
    )]
    OtherRelease(String),
    /// The request names a later step than the current one.
    #[error("the canary release of service {0} has not reached that step yet")]
    StepNotReached(String),
    /// An aborted release cannot be promoted.
    #[error(
        "the canary release of service {0} was already aborted or rolled back: update the service \
         to try again"
    )]
    AlreadyAborted(String),
    /// A promoted release cannot be aborted.
    #[error(
        "the canary release of service {0} has passed all of its steps: run `peer service rollback \
         {0}` to undo it"
    )]
    AlreadyPromoted(String),
}
