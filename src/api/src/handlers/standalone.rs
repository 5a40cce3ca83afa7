//! Standalone containers on cluster networks (`docker run --network`).

use crate::Api;
use crate::handlers::network::{PREDEFINED, forward};
use crate::passthrough::EngineProxy;
use crate::render::raw_object::RawObject;
use crate::request::ParsedRequest;
use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::Response;
use peer_api_types::NetworkCreateRequest;
use peer_core::view::ObjectView;
use peer_engine::docker::networks::NetworkGuard;
use peer_model::object::{ObjectKind, ResolvedNetwork};
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum size of the engine's container list, which includes all labels and ports.
const MAX_CONTAINERS_BYTES: usize = 64 * 1024 * 1024;

/// Handles `POST /networks/{reference}/connect`.
pub async fn connect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    // Read the body before `ensure_bridges`, so that a slow client does not block other users of
    // the bridges.
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let name = engine_name(&networks(api).await?, reference);
    let _bridge_guard = ensure_bridges(api, BTreeSet::from([&*name])).await?;
    forward(api, segments, replace_in_path(Request::from_parts(parts, Body::from(call.body)), reference, &name)).await
}

/// Handles `POST /networks/{reference}/disconnect`.
pub async fn disconnect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    let name = engine_name(&networks(api).await?, reference);
    forward(api, segments, replace_in_path(request, reference, &name)).await
}

async fn networks(api: &Api) -> Result<Vec<ObjectView>, ApiError> {
    Ok(api.backend.objects(ObjectKind::Network).await?)
}

/// Converts a cluster network's id to its name. The engine gives the bridge a different id but the
/// same name.
fn engine_name(cluster_networks: &[ObjectView], reference: &str) -> String {
    let network = cluster_networks.iter().find(|view| view.object.id.to_string() == reference);
    network.map_or(reference, |view| &view.object.name).to_owned()
}

/// Replaces `reference` with `name` in the request path.
fn replace_in_path(mut request: Request, reference: &str, name: &str) -> Request {
    if reference != name
        && let Ok(uri) = request.uri().to_string().replacen(reference, name, 1).parse()
    {
        *request.uri_mut() = uri;
    }
    request
}

/// Handles the creation of a standalone container (`docker run --network front`). Creates the
/// bridges for the cluster networks that it uses, then forwards the request.
pub async fn create_container(api: &Api, engine: &EngineProxy, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    // Let the engine report an invalid body.
    let Some(mut container) = RawObject::parse(&call.body) else {
        return engine.forward(Request::from_parts(parts, Body::from(call.body))).await;
    };
    for view in networks(api).await? {
        let (id, name) = (view.object.id.to_string(), &view.object.name);
        if !call.body.contains(&id) {
            continue;
        }
        container.edit_object("HostConfig", |host| {
            if host.get("NetworkMode") == Some(&format!("\"{id}\"")) {
                host.set("NetworkMode", name);
            }
        });
        container.edit_object("NetworkingConfig", |config| {
            config.edit_object("EndpointsConfig", |endpoints| {
                if let Some(endpoint) = endpoints.take(&id) {
                    endpoints.set_raw(name, &endpoint);
                }
            });
        });
    }
    let body = serde_json::to_string(&container).unwrap_or(call.body);
    let container: Value = serde_json::from_str(&body).unwrap_or_default();
    let mode = container.pointer("/HostConfig/NetworkMode").and_then(Value::as_str);
    let endpoints = container.pointer("/NetworkingConfig/EndpointsConfig").and_then(Value::as_object);
    let names =
        mode.into_iter().chain(endpoints.into_iter().flat_map(|endpoints| endpoints.keys().map(String::as_str)));
    let _bridge_guard = ensure_bridges(api, names.filter(|name| !PREDEFINED.contains(name)).collect()).await?;
    let mut request = Request::from_parts(parts, Body::from(body));
    request.headers_mut().remove(header::CONTENT_LENGTH);
    engine.forward(request).await
}

/// Forwards a container list or inspect request and replaces bridge ids with cluster network ids.
/// Compose compares these ids and recreates a container if they differ.
pub async fn forward_container_query(api: &Api, engine: &EngineProxy, request: Request) -> ApiResult {
    let cluster_networks = networks(api).await?;
    let response = engine.forward(request).await?;
    if cluster_networks.is_empty() || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_CONTAINERS_BYTES).await;
    let bytes =
        bytes.map_err(|error| ApiError::unavailable(format!("cannot read the Docker Engine's response: {error}")))?;
    let rewrite_ids = |container: &mut RawObject| {
        container.edit_object("NetworkSettings", |settings| {
            settings.edit_object("Networks", |networks| {
                for ObjectView { object, .. } in &cluster_networks {
                    networks.edit_object(&object.name, |network| network.set("NetworkID", &object.id.to_string()));
                }
            });
        });
    };
    let rewritten = match serde_json::from_slice::<Vec<RawObject>>(&bytes) {
        Ok(mut containers) => {
            containers.iter_mut().for_each(rewrite_ids);
            serde_json::to_vec(&containers)
        }
        Err(_) => serde_json::from_slice::<RawObject>(&bytes).and_then(|mut container| {
            rewrite_ids(&mut container);
            serde_json::to_vec(&container)
        }),
    };
    // The body has changed, so these headers are no longer valid.
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(parts, rewritten.map_or(Body::from(bytes), Body::from)))
}

/// Creates local bridges for the cluster networks among `names`. The bridges are not removed while
/// the caller holds the returned guard.
async fn ensure_bridges(api: &Api, names: BTreeSet<&str>) -> Result<Option<NetworkGuard>, ApiError> {
    let Some(bridges) = api.deps.bridges.as_ref().filter(|_| !names.is_empty()) else { return Ok(None) };
    let mut resolved = Vec::new();
    for ObjectView { object, .. } in networks(api).await?.into_iter().filter(|v| names.contains(&*v.object.name)) {
        let spec: NetworkCreateRequest = serde_json::from_str(&object.spec_json).unwrap_or_default();
        if spec.attachable != Some(true) {
            let reason = format!("network {} not manually attachable: create it with --attachable", object.name);
            return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
        }
        let (id, name, spec_json) = (object.id, object.name, Some(object.spec_json));
        resolved.push(ResolvedNetwork { id, name, spec_json, aliases: Vec::new(), overlay: None });
    }
    if resolved.is_empty() {
        return Ok(None);
    }
    let guard = bridges.ensure(&resolved).await;
    guard
        .map(Some)
        .map_err(|error| ApiError::unavailable(format!("cannot create the cluster network on this node: {error}")))
}
