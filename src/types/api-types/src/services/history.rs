//! The revision history of a service: `/peer/services/{id}/history`.

use serde::{Deserialize, Serialize};

use crate::{CanaryStatus, ServiceSpec, VerdictStatus};

/// One stored revision of a service. The endpoint returns a list, oldest first.
///
/// The server substitutes raw JSON for `S`; see [`crate::Service`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Revision<S = ServiceSpec> {
    /// The revision number. Concurrent updates on different nodes can get the same number.
    pub number: u16,
    /// Whether this is the current revision.
    pub current: bool,
    /// Whether the service was rolled back from this revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back_from: bool,
    /// Whether this revision is a safe rollback target: an unfinished rollout started from it, and
    /// its tasks still run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fallback: bool,
    /// Whether the current revision directly replaced this one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
    /// The ID under which logs and events refer to the revision.
    pub change: String,
    /// The ID of the node that accepted the change.
    pub author: String,
    /// The client that made the change, as in [`crate::AuditEntry`].
    pub client: String,
    /// The address or the socket of that client.
    pub source: String,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The spec of the revision.
    pub spec: S,
    /// How the revision's rollout ended. If a later revision continues that rollout, as after
    /// scaling, this is the verdict on the later one.
    pub verdict: VerdictStatus,
    /// The canary release that this revision started, without its samples.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryStatus>,
}
