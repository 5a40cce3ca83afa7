//! The errors of the queue in which a node keeps requests while the cluster has no quorum.

use peer_api_types::ErrorCode;
use peer_model::ids::CommandId;
use peer_model::limits;
use serde::{Deserialize, Serialize};

/// The reason why a node's queue refuses a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum QueueError {
    /// This kind of request is never queued.
    #[error(
        "only changes of services, secrets, configs and networks can be queued: send this request \
         without queueing"
    )]
    NotQueueable,
    /// An earlier request for the same object has no outcome yet.
    #[error(
        "a change of {name} is already queued: wait for its outcome, or cancel it with `peer queue \
         rm {command}`"
    )]
    ObjectQueued {
        /// The object's name.
        name: String,
        /// The earlier request.
        command: CommandId,
    },
    /// The queue has reached one of its limits.
    #[error(
        "the queue is full: it holds at most {} requests and {} bytes: cancel some with `peer \
         queue rm`",
        limits::MAX_QUEUED_REQUESTS,
        limits::MAX_QUEUE_BYTES
    )]
    Full,
    /// The queue has no such request.
    #[error("no such queued request on this node: {0}")]
    NotFound(CommandId),
    /// The request was sent, and has no outcome yet.
    #[error(
        "request {0} was already sent and may still take effect, so it cannot be cancelled: see \
         its outcome with `peer queue ls`"
    )]
    AlreadySent(CommandId),
}

impl QueueError {
    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotQueueable => ErrorCode::InvalidArgument,
            Self::NotFound(_) => ErrorCode::NotFound,
            Self::ObjectQueued { .. } | Self::Full | Self::AlreadySent(_) => ErrorCode::Conflict,
        }
    }
}
