//! Handlers for `/networks`.
//!
//! The agent handles cluster networks (driver `overlay` or scope `swarm`) and forwards all other
//! requests to the engine. On each node, a network of the engine implements a cluster network. This
//! is called its *bridge*, although only an overlay always uses the bridge driver. [`bridges`]
//! hides it from clients.
//!
//! A cluster network is either an *overlay*, which connects the nodes, or *node-local*: each node
//! has a separate network with the requested driver.
//!
//! The main handlers are in `create`, `read`, `delete` and `prune`. This file has the lookup and
//! the forwarding that they share.

pub mod attach;
pub mod bridges;
pub mod cluster_network;
mod create;
mod delete;
mod prune;
mod read;
mod service_spec;
pub mod standalone;

pub use create::{create, drop_unknown_keys};
pub use delete::delete;
pub use prune::prune;
pub use read::{inspect, list};
pub use service_spec::resolve_network_ids;

use crate::filters::Filters;
use crate::response::{ApiError, ApiResult};
use crate::{Api, lookup, passthrough, request};
use axum::extract::Request;
use axum::http::StatusCode;
use peer_api_types::{Network, ResourceKind};
use peer_core::io::RequestError;
use peer_core::view::NetworkView;
use peer_operations::SnapshotScope;
use std::collections::BTreeMap;

/// Handles `POST /networks/ingress/connect` and `disconnect`.
pub async fn refuse_ingress(request: Request) -> ApiResult {
    request::discard(request.into_body()).await;
    Err(ingress_error())
}

/// Returns the error for a container that attaches to the ingress network.
pub fn ingress_error() -> ApiError {
    let reason = "the ingress network carries only published ports: containers cannot attach to it";
    ApiError::new(StatusCode::FORBIDDEN, reason)
}

/// Forwards a request about the engine's network `reference`. A bridge is reported as missing.
async fn forward_unless_bridge(
    api: &Api,
    segments: &[&str],
    reference: &str,
    request: Request,
) -> ApiResult {
    if bridges::names_bridge(api, reference).await {
        return Err(RequestError::not_found(ResourceKind::Network, reference).into());
    }

    forward(api, segments, request).await
}

/// Applies a label filter as the engine does: `name=` selects an empty value.
fn has_labels(filters: &Filters, key: &str, labels: &BTreeMap<String, String>) -> bool {
    filters
        .values(key)
        .into_iter()
        .flatten()
        .all(|selector| match selector.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
            None => labels.contains_key(selector),
        })
}

/// Forwards a request to the engine, if this node has one.
pub async fn forward(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    if let Some(engine) = &api.engine {
        return passthrough::forward(engine, request).await;
    }

    let method = request.method().clone();
    request::discard(request.into_body()).await;
    match segments {
        ["networks", reference] if method != "POST" => {
            Err(RequestError::not_found(ResourceKind::Network, reference).into())
        }
        _ => passthrough::without_engine(&method, segments),
    }
}

pub async fn list_cluster_networks(api: &Api) -> Result<Vec<NetworkView>, ApiError> {
    Ok(api.agent.snapshot(SnapshotScope::NETWORKS).await?.networks)
}

/// Looks up a cluster network. Returns `None` if the engine must handle `reference` instead.
async fn find(api: &Api, reference: &str) -> Result<Option<NetworkView>, ApiError> {
    let cluster_networks = list_cluster_networks(api).await?;
    let id = |view: &NetworkView| view.object.public_id().to_string();
    let has_name = |view: &NetworkView| view.object.name == reference;

    let view = match lookup::find(
        &cluster_networks,
        ResourceKind::Network,
        reference,
        id,
        has_name,
    ) {
        Ok(view) => view,
        Err(failure) if failure.status == StatusCode::NOT_FOUND => return Ok(None),
        Err(failure) => return Err(failure),
    };

    let is_only_prefix = id(view) != reference && !has_name(view);
    if is_only_prefix && engine_has_exact_name(api, reference).await {
        return Ok(None);
    }
    Ok(Some(view.clone()))
}

/// Returns whether the engine has a network with exactly this name. Such a name takes priority over
/// an id prefix.
async fn engine_has_exact_name(api: &Api, reference: &str) -> bool {
    let Some(engine) = &api.engine else {
        return false;
    };
    let engine_network = engine
        .get_json::<Network>(&format!("/networks/{reference}"))
        .await;
    engine_network.is_ok_and(|network| network.name == reference)
}
