//! Handlers for `/swarm`. If an operation is unsupported, the error names the `peer` command to use
//! instead.

use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, handlers::peer, render, swarm_settings};
use peer_api_types::{CaConfig, EmptyResponse, ErrorCode, SwarmSpec, UnlockKeyResponse};
use peer_core::io::{Request as CoreRequest, RequestError};

/// Handles `GET /swarm`.
pub async fn inspect(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    let token = (api.deps.token)(&snapshot.cluster.join_secret);
    response::ok(&render::cluster::cluster(&snapshot, Some(token), &api.deps.ca))
}

/// Handles `POST /swarm/update`. Only the join token and the task history limit can change.
pub async fn update(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    if query.flag("rotateWorkerToken") || query.flag("rotateManagerToken") {
        return response::updated(peer::rotate(api).await?);
    }
    let spec: SwarmSpec = request::json(&call.body)?;
    if spec.ca_config.as_ref().is_some_and(requests_ca_rotation) {
        return Err(ApiError::unsupported(
            "the CA cannot be rotated, and nothing was changed: all node certificates, all join tokens and the \
                 encryption key for secrets depend on it, and staged rotation is not implemented. To revoke access, use \
                 `docker swarm join-token --rotate worker` for the join token, `peer node rm --force NODE` for a node, \
                 or `peer cert revoke NAME` for a client. If the CA key itself has leaked, create a new cluster",
        ));
    }
    let current = render::cluster::spec(api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster.task_history);
    if let Some(flag) = swarm_settings::first_changed(&spec, &current) {
        return Err(ApiError::unsupported(format!(
            "{flag}: not supported in a peer cluster, and nothing was changed; you can change only `--task-history-limit` and the join token (`docker swarm join-token --rotate worker`)"
        )));
    }
    let limit = [&spec, &current].into_iter().find_map(swarm_settings::task_history_limit).unwrap_or_default();
    let Some(limit) = limit.as_u64().and_then(|limit| usize::try_from(limit).ok()) else {
        return Err(ApiError::invalid(format!("--task-history-limit: expected a non-negative integer, got {limit}")));
    };
    // Docker's limit includes the current task. The core counts only earlier tasks.
    response::updated(api.backend.request(CoreRequest::SetTaskHistoryLimit { tasks: limit.saturating_sub(1) }).await?)
}

/// Detects `docker swarm ca --rotate`, which sends a non-zero `ForceRotate` or a new certificate.
fn requests_ca_rotation(ca: &CaConfig) -> bool {
    ca.force_rotate.is_some_and(|count| count > 0)
        || ca.signing_ca_cert.iter().chain(&ca.signing_ca_key).any(|pem| !pem.is_empty())
}

/// Rejects `swarm init` and `swarm join` on a node that is already a member.
pub async fn reject_already_member(api: &Api) -> ApiResult {
    let cluster = api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster.id;
    Err(ApiError::unavailable(format!(
        "this node is already part of the peer cluster {cluster}; to add another machine, run \
         `peer start --join HOST --token TOKEN` there, with the token that `peer token` prints here"
    )))
}

/// Handles `POST /swarm/leave`, which requires `force`. The node leaves immediately, as in Docker,
/// and its tasks are rescheduled afterwards. Unlike in Swarm, the node is also removed, so `docker
/// node rm` is not needed.
pub async fn leave(api: &Api, call: &ParsedRequest) -> ApiResult {
    if !call.query.flag("force") {
        return Err(ApiError::unavailable(
            "this node is a manager (every node is a manager): run `peer leave` on it to drain it and then leave, or \
             `docker swarm leave --force` to leave immediately and reschedule its tasks afterwards",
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

/// Handles `POST /swarm/unlock`, which is not supported.
pub fn unlock() -> ApiResult {
    Err(ApiError::unsupported("a peer cluster does not support autolock"))
}
