//! The error of an operation.

use peer_core::io::RequestError;
use peer_engine::images::ImageError;
use peer_model::engine::OpError;

/// The reason why an operation failed, by what its client can do about it. Each text is a complete
/// message.
#[derive(Debug, thiserror::Error)]
pub enum OperationError {
    /// The request is wrong, and fails again if it is repeated.
    #[error("{0}")]
    Invalid(String),
    /// The request refers to something that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The current state of the cluster or of the data does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// A node or an engine did not respond. The request may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// This node cannot perform such operations.
    #[error("{0}")]
    Unsupported(String),
    /// The engine has refused its part of a valid request.
    #[error("{0}")]
    EngineRefused(String),
    /// restic failed.
    #[error(transparent)]
    Restic(#[from] peer_restic::Error),
    /// The core returned an error.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// One of the operation's several commands failed. The client cannot repeat that command alone.
    #[error(transparent)]
    Step(RequestError),
}

impl From<ImageError> for OperationError {
    fn from(error: ImageError) -> Self {
        let message = error.to_string();

        match error {
            ImageError::InvalidArchive(_) => Self::Invalid(message),
            ImageError::Engine(OpError::Refused(_)) | ImageError::LoadEnded => {
                Self::EngineRefused(message)
            }
            _ => Self::Unavailable(message),
        }
    }
}
