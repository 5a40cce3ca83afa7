//! The errors of the commands for a whole stack.

use peer_api_types::ErrorCode;
use peer_model::limits::{
    MAX_RELEASE_BYTES, MAX_STACK_OBJECTS, MAX_STACK_SERVICES, MAX_VARIABLES_BYTES,
};
use serde::{Deserialize, Serialize};

/// The reason why a stack or its release was not changed. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StackError {
    /// A part of the release is invalid. The text is complete.
    #[error("{0}")]
    Refused(String),
    /// The name cannot be that of a stack.
    #[error(
        "invalid stack name: expected at most 61 letters, digits, hyphens, underscores and dots, \
         starting with a letter or digit"
    )]
    InvalidName,
    /// The stack with this name does not exist.
    #[error("no such stack: {0}")]
    NoStack(String),
    /// The release does not exist, or is no longer kept.
    #[error("stack {stack} has no release {number}: list them with `peer stack history {stack}`")]
    NoRelease {
        /// The stack's name.
        stack: String,
        /// The requested number.
        number: u64,
    },
    /// The target of a rollback has not succeeded.
    #[error(
        "release {number} of stack {stack} has not succeeded: choose one that has from `peer stack \
         history {stack}`"
    )]
    NotSucceeded {
        /// The stack's name.
        stack: String,
        /// The target's number.
        number: u64,
    },
    /// The stack with this name has no release to cancel.
    #[error("stack {0} has no such active release: see `peer stack history {0}`")]
    NotActive(String),
    /// The variables or the releases of the stack with this name have changed since the client read
    /// them.
    #[error("another command has changed stack {0} meanwhile: try again")]
    Outdated(String),
    /// A deploy has other files than the stack's current release.
    #[error(
        "stack {stack} was deployed from {known}, and not from {given}: use the same files, or add \
         --force to switch to the new ones"
    )]
    OtherFiles {
        /// The stack's name.
        stack: String,
        /// The names of the current files.
        known: String,
        /// The names of the deploy's files.
        given: String,
    },
    /// A deploy would put a lifetime on the stack with this name.
    #[error(
        "stack {0} already has services, volumes or variables and no lifetime, so --ttl would \
         delete them: choose another name, or first delete them with `peer stack rm --volumes {0}`"
    )]
    NoPreview(String),
    /// A rollback has nothing to do.
    #[error(
        "no service was rolled back, because the stack has no earlier state to return to: deploy \
         other files, or remove the stack with `peer stack rm`"
    )]
    OnlyAdded,
    /// A part of a manifest is missing or cannot be read.
    #[error("the manifest of the release is incomplete: deploy again")]
    Incomplete,
    /// The manifest and its contents have this many bytes.
    #[error(
        "the stack has {0} bytes with its secrets and configs, more than the {MAX_RELEASE_BYTES} \
         allowed (MAX_RELEASE_BYTES): split it, or declare large configs as external"
    )]
    TooLarge(usize),
    /// The manifest has this many services.
    #[error(
        "the stack has {0} services, more than the {MAX_STACK_SERVICES} allowed \
         (MAX_STACK_SERVICES): split it"
    )]
    TooManyServices(usize),
    /// The manifest has this many networks, secrets and configs.
    #[error(
        "the stack has {0} networks, secrets and configs, more than the {MAX_STACK_OBJECTS} \
         allowed (MAX_STACK_OBJECTS): split it"
    )]
    TooManyObjects(usize),
    /// This cannot be the name of a variable.
    #[error(
        "invalid variable name \"{0}\": expected letters, digits and underscores, and no digit first"
    )]
    InvalidVariable(String),
    /// The variables have this many bytes.
    #[error(
        "the stack's variables have {0} bytes, more than the {MAX_VARIABLES_BYTES} allowed \
         (MAX_VARIABLES_BYTES): store a large value with `peer secret create`"
    )]
    VariablesTooLarge(usize),
}

impl StackError {
    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NoStack(_) | Self::NoRelease { .. } => ErrorCode::NotFound,
            Self::Outdated(_) => ErrorCode::OutOfSequence,
            Self::NotSucceeded { .. }
            | Self::NotActive(_)
            | Self::OtherFiles { .. }
            | Self::NoPreview(_)
            | Self::OnlyAdded
            | Self::Incomplete => ErrorCode::Conflict,
            Self::Refused(_)
            | Self::InvalidName
            | Self::TooLarge(_)
            | Self::TooManyServices(_)
            | Self::TooManyObjects(_)
            | Self::InvalidVariable(_)
            | Self::VariablesTooLarge(_) => ErrorCode::InvalidArgument,
        }
    }
}
