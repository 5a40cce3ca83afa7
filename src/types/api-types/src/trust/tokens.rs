//! Join tokens and the metrics token: `/peer/tokens` and `/peer/metrics/token`.

use serde::{Deserialize, Serialize};

use crate::Warnings;

/// The response of `GET /peer/metrics/token`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenResponse {
    /// The token.
    pub token: String,
}

/// The response of `POST /peer/metrics/token/rotate`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RotateTokenResponse {
    /// The new token.
    pub token: String,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// The body of `POST /peer/tokens` and `POST /peer/tokens/rotate`. It may be empty.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IssueTokenRequest {
    /// The role of the nodes that join with the token: `full`, which is the default, or `worker`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// How long the token is valid, in nanoseconds. The default is one hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<u64>,
    /// How many nodes can join with the token. The default is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_uses: Option<u32>,
}

/// The response of `POST /peer/tokens` and `POST /peer/tokens/rotate`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IssueTokenResponse {
    /// The token. The cluster does not store it, so it cannot be shown again.
    pub token: String,
    /// The token's ID, which is not secret.
    #[serde(rename = "ID")]
    pub id: String,
    /// `full` or `worker`.
    pub role: String,
    /// The time of expiry, in RFC 3339 format.
    pub expires_at: String,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// An issued join token, without its secret. `GET /peer/tokens` returns a list of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokenInfo {
    /// The token's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// `full` or `worker`.
    pub role: String,
    /// `valid`, `expired`, `used up`, `revoked` or `rotated`.
    pub status: String,
    /// The time of issue, in RFC 3339 format.
    pub created_at: String,
    /// The time of expiry, in RFC 3339 format.
    pub expires_at: String,
    /// How many nodes have used the token. It is counted only if there is a limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<usize>,
    /// How many nodes can join with the token. It is absent if there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_uses: Option<u32>,
}

/// The record of how a node became a member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeAdmission {
    /// The time of the admission, in RFC 3339 format.
    pub admitted_at: String,
    /// The ID of the node that admitted it. The first node of a cluster admits itself.
    pub admitted_by: String,
    /// The ID of the join token. It is empty for the first node.
    pub token: String,
    /// The IP address that the join request came from. It is empty for the first node.
    pub source: String,
    /// The node's current public signing key, in hexadecimal.
    pub public_key: String,
}
