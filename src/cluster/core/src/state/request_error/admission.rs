//! The errors of joins and join tokens.

use peer_api_types::ErrorCode;
use peer_model::ids::{NodeId, TokenId};
use peer_model::limits::MAX_MEMBERS;
use peer_model::trust::{MAX_TOKEN_USES, TokenState};
use serde::{Deserialize, Serialize};

/// The reason why a node cannot be admitted, or a token cannot be issued or revoked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AdmissionError {
    /// This node does not have the cluster key.
    #[error("this node does not have the cluster key: try again, or use another full node")]
    KeyUnavailable,
    /// The cluster does not know the token.
    #[error(
        "wrong token (it may have expired or been rotated, and Docker's join tokens change when a \
         full node is removed): run `peer token` on a full node"
    )]
    UnknownToken,
    /// The token is no longer valid.
    #[error("the token is no longer valid ({}): run `peer token` on a full node", .0.as_str())]
    InvalidToken(TokenState),
    /// No issued token has this id.
    #[error("token {0} not found: see `peer token ls`")]
    TokenNotFound(TokenId),
    /// Another node has this id, or had it before its removal.
    #[error("node id {0} is in use")]
    NodeIdInUse(NodeId),
    /// The cluster has the maximum number of members.
    #[error(
        "the cluster already has {MAX_MEMBERS} members: remove unused nodes with `peer node rm`"
    )]
    ClusterFull,
    /// The lifetime of a new token is out of range.
    #[error("a token must be valid for at least one second and at most ten years")]
    InvalidLifetime,
    /// The use limit of a new token is out of range.
    #[error("the number of uses must be between 1 and {MAX_TOKEN_USES}")]
    InvalidUseLimit,
}

impl AdmissionError {
    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::KeyUnavailable => ErrorCode::Unavailable,
            Self::TokenNotFound(_) => ErrorCode::NotFound,
            Self::NodeIdInUse(_) | Self::ClusterFull => ErrorCode::Conflict,
            Self::UnknownToken
            | Self::InvalidToken(_)
            | Self::InvalidLifetime
            | Self::InvalidUseLimit => ErrorCode::InvalidArgument,
        }
    }
}
