//! Handlers for `/swarm`. If an operation is unsupported, the error names the `peer` command to use
//! instead.

use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, render, swarm_settings};
use peer_api_types::{EmptyResponse, ErrorCode};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_model::trust::Role;

/// Docker's exact text. Clients match on it.
pub const ALREADY_MEMBER: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";

/// Handles `GET /swarm`.
pub async fn inspect(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    let tokens = super::token::standing(api, snapshot.cluster.id).await?;
    response::ok(&render::cluster::cluster(
        &snapshot,
        Some(tokens),
        &snapshot.cluster.trust_root,
    ))
}

/// Handles `POST /swarm/update`. Rotating a role's token also invalidates its issued tokens.
pub async fn update(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let cluster = api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster;
    let rotations = swarm_settings::current(&cluster).ca_config.force_rotate;
    let spec = swarm_settings::for_update(request::json(&call.body)?)?;
    let rotates_ca = ![0, rotations].contains(&spec.ca_config.force_rotate);
    if rotates_ca {
        super::cert::check_rotation_possible(api).await?;
    }
    let version = query.version("swarm", cluster.index)?;
    let flags = [
        ("rotateWorkerToken", Role::Worker),
        ("rotateManagerToken", Role::Full),
    ];
    let rotate_tokens = flags
        .into_iter()
        .filter(|(flag, _)| query.flag(flag))
        .map(|(_, role)| role)
        .collect();
    let port = swarm_settings::data_path_port(&cluster);
    let mut receipt = api
        .backend
        .request(swarm_settings::write(
            &spec,
            port,
            Some(version),
            rotate_tokens,
        ))
        .await?;
    let (autolock, rotates_key) = (
        spec.encryption_config.auto_lock_managers,
        query.flag("rotateManagerUnlockKey"),
    );
    if let Some(changed) =
        super::autolock::set(api, &cluster.autolock, autolock, rotates_key).await?
    {
        receipt.warnings = changed.warnings;
    }
    if rotates_ca {
        receipt
            .warnings
            .extend(super::cert::rotate_keys(api).await?);
    }
    receipt.warnings.extend(swarm_settings::warnings(&spec, 0));
    response::updated(receipt)
}

/// Rejects `swarm init` and `swarm join` on a node that is already a member.
pub async fn reject_already_member(api: &Api) -> ApiResult {
    let cluster = api
        .backend
        .snapshot(SnapshotScope::CLUSTER)
        .await?
        .cluster
        .id;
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
    if !call.query.flag("force")
        && api
            .backend
            .snapshot(SnapshotScope::CLUSTER)
            .await?
            .cluster
            .role
            == Role::Full
    {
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
                && matches!(
                    api.backend.snapshot(SnapshotScope::CLUSTER).await,
                    Err(RequestError::Stopping)
                ) =>
        {
            response::ok(&EmptyResponse {})
        }
        Err(error) => Err(error.into()),
    }
}
