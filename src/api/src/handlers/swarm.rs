//! Handlers for `/swarm`. If an operation is unsupported, the error names the `peer` command to use
//! instead.

use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, render, swarm_settings};
use axum::http::StatusCode;
use peer_api_types::{EmptyResponse, ErrorCode, UnlockKeyResponse};
use peer_core::io::{Request as CoreRequest, RequestError};

/// Docker's exact text. Clients match on it.
pub const ALREADY_MEMBER: &str =
    "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";

/// Handles `GET /swarm`.
pub async fn inspect(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    let token = (api.deps.token)(&snapshot.cluster.join_secret);
    response::ok(&render::cluster::cluster(&snapshot, Some(token), &api.deps.ca))
}

/// Handles `POST /swarm/update`. Both roles share one token, so either flag rotates it.
pub async fn update(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let cluster = api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster;
    let rotations = swarm_settings::current(&cluster).ca_config.force_rotate;
    let spec = swarm_settings::for_update(request::json(&call.body)?, rotations)?;
    let version = query.version("swarm", cluster.index)?;
    let rotates = query.flag("rotateWorkerToken") || query.flag("rotateManagerToken");
    let secret = rotates.then(|| (api.deps.new_secret)()).transpose();
    let secret = secret.map_err(|error| ApiError::unavailable(error.to_string()))?;
    let port = swarm_settings::data_path_port(&cluster);
    let mut receipt = api.backend.request(swarm_settings::write(&spec, port, Some(version), secret)).await?;
    receipt.warnings.extend(swarm_settings::warnings(&spec, 0));
    response::updated(receipt)
}

/// Rejects `swarm init` and `swarm join` on a node that is already a member.
pub async fn reject_already_member(api: &Api) -> ApiResult {
    let cluster = api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster.id;
    let detail = format!(
        "To add another machine to the peer cluster {cluster}, run `peer start --join HOST --token TOKEN` there, \
         with the token that `peer token` prints here."
    );
    Err(ApiError::unavailable(format!("{ALREADY_MEMBER} {detail}")))
}

/// Handles `POST /swarm/leave`, which requires `force`. The node leaves immediately, as in Docker,
/// and its tasks are rescheduled afterwards. Unlike in Swarm, the node is also removed, so `docker
/// node rm` is not needed.
pub async fn leave(api: &Api, call: &ParsedRequest) -> ApiResult {
    if !call.query.flag("force") {
        return Err(ApiError::unavailable(
            "You are attempting to leave the swarm on a node that is participating as a manager. Run `peer leave` on \
             it to drain it and then leave, or use `--force` to leave immediately and reschedule its tasks afterwards.",
        ));
    }
    match api.backend.request(CoreRequest::Leave).await {
        Ok(receipt) => response::updated(receipt),
        // The agent shut down before it replied, so the node has left.
        Err(error)
            if error.code() == ErrorCode::Unavailable
                && matches!(api.backend.snapshot(SnapshotScope::CLUSTER).await, Err(RequestError::Stopping)) =>
        {
            response::ok(&EmptyResponse {})
        }
        Err(error) => Err(error.into()),
    }
}

/// Handles `GET /swarm/unlockkey`. The key is always empty because autolock is not supported.
pub fn unlock_key() -> ApiResult {
    response::ok(&UnlockKeyResponse::default())
}

/// Handles `POST /swarm/unlock`. A peer cluster is never locked.
pub fn unlock() -> ApiResult {
    Err(ApiError::new(StatusCode::CONFLICT, "swarm is not locked: a peer cluster does not support autolock"))
}
