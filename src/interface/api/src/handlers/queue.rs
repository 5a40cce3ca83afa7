//! Handlers for `/peer/queue`: the requests that wait on this node for a quorum.

use crate::Api;
use crate::response::{self, ApiError, ApiResult};
use peer_core::io::Request;
use peer_operations::SnapshotScope;

/// Handles `GET /peer/queue`.
pub async fn list(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    response::ok(&snapshot.queue)
}

/// Handles `DELETE /peer/queue/{id}`: cancels a waiting request, or deletes an outcome.
pub async fn remove(api: &Api, id: &str) -> ApiResult {
    let command = id.parse().map_err(|_| {
        ApiError::invalid("invalid id of a queued request: list the ids with `peer queue ls`")
    })?;

    response::updated(api.agent.request(Request::RemoveQueued(command)).await?)
}
