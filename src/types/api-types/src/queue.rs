//! Requests that wait on one node for a quorum: `GET /peer/queue` and `DELETE /peer/queue/{id}`.

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;

string_enum! {
    /// The state of a queued request.
    pub enum QueueState {
        /// The request waits for a quorum.
        Waiting = "waiting",
        /// The node has sent the request, and does not have its result yet.
        Sent = "sent",
        /// The request took effect.
        Applied = "applied",
        /// The leader refused the request, and nothing changed.
        Refused = "refused",
        /// No quorum formed in time, and nothing changed.
        Expired = "expired",
        /// The node sent the request, and cannot determine its result any more.
        Unknown = "unknown",
    }
}

/// One queued request. `GET /peer/queue` returns a list, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueuedRequest {
    /// The ID of the request.
    #[serde(rename = "ID")]
    pub id: String,
    /// When the node stored the request, in RFC 3339 format.
    pub created_at: String,
    /// The name of the client's certificate, or the user or task that used a socket.
    pub client: String,
    /// The type of the object and the operation, such as `service.update`.
    pub action: String,
    /// The name of the object.
    pub object: String,
    /// The state.
    pub state: QueueState,
    /// The reason for [`QueueState::Refused`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
