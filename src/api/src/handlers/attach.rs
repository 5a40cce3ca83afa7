//! Orders the start of a standalone container against the removal of its networks.
//!
//! The leader refuses to remove a network that a node's record shows as in use. That record lags
//! behind the engine. The node therefore claims the networks before the engine attaches the
//! container, and checks afterwards that no removal was decided before the claim arrived. Without a
//! quorum, both checks use the local state, so a container can still start.

use crate::passthrough::{EngineProxy, empty_request};
use crate::response::{ApiError, ApiResult};
use crate::{Api, consistency};
use axum::extract::Request;
use axum::http::Method;
use peer_api_types::{ResourceKind, percent_encode};
use peer_core::io::RequestError;
use peer_engine::docker::networks::Bridge;
use peer_model::object::ObjectKind;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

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
    // The engine reports a missing container when it gets the request itself.
    let path = format!("/containers/{}", percent_encode(reference));
    let inspection: Inspection = engine
        .get_json(&format!("{path}/json"))
        .await
        .unwrap_or_default();
    let networks: Vec<String> = inspection.network_settings.networks.into_keys().collect();

    let undo = empty_request(Method::POST, &format!("{path}/kill"));
    attach(api, engine, &networks, request, undo).await
}

/// Forwards a request that attaches a container to the engine's `networks`. Fails if one of them is
/// the bridge of a removed network. If that shows only afterwards, `undo` is sent to the engine.
pub async fn attach(
    api: &Api,
    engine: &EngineProxy,
    networks: &[String],
    request: Request,
    undo: Request,
) -> ApiResult {
    let Some(bridges) = api.deps.bridges.as_ref().filter(|all| all.has_router()) else {
        return engine.forward(request).await;
    };

    let mut used = bridges.list().await.unwrap_or_default();
    used.retain(|bridge| networks.contains(&bridge.name));
    if used.is_empty() {
        return engine.forward(request).await;
    }

    let _claims: Vec<_> = used
        .iter()
        .map(|bridge| bridges.claim(bridge.network))
        .collect();
    if let Some(error) = removed_network(api, &used).await? {
        return Err(error);
    }

    let response = engine.forward(request).await?;
    if response.status().is_success()
        && let Ok(Some(error)) = removed_network(api, &used).await
    {
        // This fails if the container has exited already.
        let _ = engine.forward(undo).await;
        return Err(error);
    }

    Ok(response)
}

/// Returns the error for the first of `bridges` whose cluster network no longer exists.
async fn removed_network(api: &Api, bridges: &[Bridge]) -> Result<Option<ApiError>, ApiError> {
    // A worker has no barrier. A full node without a quorum continues with its own state.
    if !api.backend.is_worker() {
        consistency::is_current(api).await;
    }

    let networks = api.backend.objects(ObjectKind::Network).await?;
    let removed = bridges
        .iter()
        .find(|bridge| !networks.iter().any(|view| view.object.id == bridge.network));
    Ok(removed.map(|bridge| RequestError::not_found(ResourceKind::Network, &bridge.name).into()))
}
