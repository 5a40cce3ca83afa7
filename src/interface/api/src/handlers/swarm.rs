//! Handlers for `/swarm`. If an operation is unsupported, the error names the `peer` command to use
//! instead.

use super::trust::{autolock, clients};
use crate::request::{self, ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, render, swarm_settings};
use peer_api_types::{InitRequest, Warning, WarningCode};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_model::trust::Role;
use peer_operations::SnapshotScope;
use std::collections::BTreeSet;

/// Docker's exact text. Clients match on it.
pub const ALREADY_MEMBER: &str = "This node is already part of a swarm. Use \"docker swarm leave\" \
    to leave this swarm and join another one.";

const STILL_LISTED: &str = "no quorum confirmed that this node left, so the cluster may still list \
    it: once the cluster has a quorum, run `peer node rm` on another node";

/// Handles `GET /swarm`.
pub async fn inspect(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::NODES).await?;
    let tokens = super::trust::tokens::standing(api, &snapshot).await?;
    response::ok(&render::cluster::cluster(
        &snapshot,
        Some(tokens),
        &snapshot.cluster.trust_root,
    ))
}

/// Handles `POST /swarm/update`. Rotating a role's token also invalidates the expiring tokens that
/// were issued for that role.
pub async fn update(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let cluster = api.agent.snapshot(SnapshotScope::CLUSTER).await?.cluster;
    let spec = swarm_settings::for_update(request::json(&call.body)?)?;

    let version = query.version("swarm", cluster.index)?;
    let port = swarm_settings::data_path_port(&cluster);
    let write = swarm_settings::write(&spec, port, Some(version), tokens_to_rotate(query));

    // All parts are committed as one command.
    let mut parts = vec![write];

    // A client requests a new CA by changing this counter.
    let stored_counter = swarm_settings::current(&cluster).ca_config.force_rotate;
    let sent_counter = spec.ca_config.force_rotate;
    if sent_counter != 0 && sent_counter != stored_counter {
        parts.extend(clients::key_rotation(api).await?);
    }

    let is_autolock_on = spec.encryption_config.auto_lock_managers;
    if is_autolock_on && query.flag("rotateManagerUnlockKey") {
        parts.push(autolock::replace_key()?);
    } else {
        parts.extend(autolock::change(&cluster.autolock, is_autolock_on)?);
    }

    let mut receipt = api.agent.request(CoreRequest::batch(parts)).await?;

    // An update cannot set the data path port, so it gets no warning about that.
    let unset_port = 0;
    receipt
        .warnings
        .extend(swarm_settings::warnings(&spec, unset_port));
    response::updated(receipt)
}

/// Returns the roles whose join token an update rotates.
fn tokens_to_rotate(query: &Query) -> BTreeSet<Role> {
    let mut roles = BTreeSet::new();
    if query.flag("rotateWorkerToken") {
        roles.insert(Role::Worker);
    }
    if query.flag("rotateManagerToken") {
        roles.insert(Role::Full);
    }
    roles
}

/// Rejects `swarm init` and `swarm join` on a node that is already a member.
pub async fn reject_already_member(api: &Api, call: &ParsedRequest) -> ApiResult {
    // Docker's advice to leave would erase what may be the last copy of the cluster's state.
    let body = request::json::<InitRequest>(&call.body);
    if body.is_ok_and(|body| body.force_new_cluster) {
        return Err(ApiError::unsupported_field(
            "ForceNewCluster",
            "if the cluster has permanently lost a majority of its voters, run `peer cluster \
             recover` on one surviving full node",
        ));
    }

    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    let cluster = snapshot.cluster.id;

    let detail = format!(
        "To add another machine to the peer cluster {cluster}, run `peer start --join HOST --token \
         TOKEN` there, with the token that `peer token` prints here."
    );
    Err(ApiError::unavailable(format!("{ALREADY_MEMBER} {detail}")))
}

/// Handles `POST /swarm/leave`, which requires `force`. The node leaves immediately, as in Docker,
/// and its tasks are rescheduled afterwards. Unlike in Swarm, the node is also removed, so `docker
/// node rm` is not needed. Without a quorum, the node only erases its own state.
pub async fn leave(api: &Api, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    if !call.query.flag("force") && snapshot.cluster.role == Role::Full {
        return Err(ApiError::unavailable(
            "You are attempting to leave the swarm on a node that is participating as a manager. \
             Run `peer leave` on it to drain it and then leave, or use `--force` to leave \
             immediately and reschedule its tasks afterwards.",
        ));
    }

    // The agent stops after the removal, so this query comes first.
    let node = snapshot.cluster.node;
    let https_warnings = api
        .agent
        .query(move |core| core.query().https_removal_warnings(node))
        .await?;

    match api.agent.request(CoreRequest::Leave).await {
        Ok(mut receipt) => {
            receipt.warnings.extend(https_warnings);
            response::updated(receipt)
        }
        Err(RequestError::NoQuorum { .. } | RequestError::OutcomeUnknown { .. }) => {
            // The removal was not confirmed. End the membership on this node alone.
            let mut receipt = api.agent.request(CoreRequest::Abandon).await?;
            receipt.warnings = vec![Warning::new(WarningCode::General, STILL_LISTED)];
            response::updated(receipt)
        }
        Err(error) => Err(error.into()),
    }
}
