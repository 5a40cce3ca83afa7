//! Prevents a [standalone container](super::standalone) from starting on a cluster network that is
//! being removed.
//!
//! The engine attaches the container to a [bridge](super). The leader refuses to remove a network
//! that a node reports as in use, but that report lags behind the engine. A request therefore has
//! these steps:
//!
//! 1. *Claim* the networks, which reports them as in use.
//! 2. Check that they exist.
//! 3. Let the engine attach the container.
//! 4. Check again, because the leader may have decided a removal before the claim arrived. If a
//!    network is gone, undo step 3.
//!
//! Without a quorum, both checks use the local state, so a container can still start.

use crate::passthrough::empty_request;
use crate::response::{ApiError, ApiResult};
use crate::{Api, consistency, passthrough};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use peer_api_types::{ResourceKind, percent_encode};
use peer_core::io::RequestError;
use peer_engine::Bridges;
use peer_engine::docker::networks::Bridge;
use peer_model::secrets::ObjectKind;
use peer_operations::engine_proxy::{EngineProxy, FetchError};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fmt::Display;

/// The networks in the inspection of a container.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspection {
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: BTreeMap<String, IgnoredAny>,
}

/// Handles `POST /containers/{reference}/start` and `restart`.
pub async fn start_container(
    api: &Api,
    engine: &EngineProxy,
    reference: &str,
    request: Request,
) -> ApiResult {
    if routed_bridges(api).is_none() {
        return passthrough::forward(engine, request).await;
    }

    let path = format!("/containers/{}", percent_encode(reference));
    let inspection: Inspection = match engine.get_json(&format!("{path}/json")).await {
        Ok(inspection) => inspection,
        // The engine reports a missing or ambiguous container when it gets the request itself.
        Err(FetchError::Status(status)) if status.is_client_error() => Inspection::default(),
        Err(error) => return Err(check_failed(&error)),
    };
    let networks: Vec<String> = inspection.network_settings.networks.into_keys().collect();

    let undo = empty_request(Method::POST, &format!("{path}/kill"));
    attach(api, engine, &networks, request, undo).await
}

/// Forwards a request that attaches a container to the engine's `networks`. Fails if one of them is
/// the bridge of a removed network, or if that cannot be checked. If the check fails only
/// afterwards, `undo` is sent to the engine.
pub async fn attach(
    api: &Api,
    engine: &EngineProxy,
    networks: &[String],
    request: Request,
    undo: Request,
) -> ApiResult {
    let Some(bridges) = routed_bridges(api) else {
        return passthrough::forward(engine, request).await;
    };
    if networks.is_empty() {
        return passthrough::forward(engine, request).await;
    }

    let mut used = bridges.list().await.map_err(|error| check_failed(&error))?;
    used.retain(|bridge| networks.contains(&bridge.name));
    if used.is_empty() {
        return passthrough::forward(engine, request).await;
    }

    // The claims last until this function returns.
    let _claims: Vec<_> = used
        .iter()
        .map(|bridge| bridges.claim(bridge.network))
        .collect();
    check_networks_exist(api, &used).await?;

    let response = passthrough::forward(engine, request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }

    let Err(error) = check_networks_exist(api, &used).await else {
        return Ok(response);
    };
    if try_undo(engine, undo).await {
        return Err(error);
    }

    let message = format!(
        "{}, but the container is attached and the engine did not undo that: stop the container",
        error.body.message
    );
    Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message))
}

/// Returns this node's bridges, or `None` if it takes no part in the cluster network.
fn routed_bridges(api: &Api) -> Option<&Bridges> {
    api.deps.bridges.as_ref().filter(|all| all.has_router())
}

/// Returns the error for a request that was not sent to the engine, because of `cause`.
fn check_failed(cause: &impl Display) -> ApiError {
    ApiError::unavailable(format!(
        "cannot check the container's networks, so nothing was changed: {cause}; try again"
    ))
}

/// Sends `undo`, and returns true if the container is no longer attached.
async fn try_undo(engine: &EngineProxy, undo: Request) -> bool {
    let Ok(response) = passthrough::forward(engine, undo).await else {
        return false;
    };

    // The container may have been removed, or may have exited by itself.
    let status = response.status();
    status.is_success() || matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT)
}

/// Fails if the cluster network of one of `bridges` no longer exists, or if that is unknown.
async fn check_networks_exist(api: &Api, bridges: &[Bridge]) -> Result<(), ApiError> {
    // Wait until this node has applied the committed changes. A worker cannot do that. The result
    // is ignored, because a full node without a quorum continues with its own state.
    if !api.agent.is_worker() {
        consistency::is_current(api).await;
    }

    let networks = api
        .agent
        .query(move |core| core.query().objects(ObjectKind::Network))
        .await?;
    for bridge in bridges {
        if !networks.iter().any(|view| view.object.id == bridge.network) {
            return Err(RequestError::not_found(ResourceKind::Network, &bridge.name).into());
        }
    }
    Ok(())
}
