//! Standalone containers on cluster networks (`docker run --network`).
//!
//! A *standalone* container belongs to no service, and the engine runs it. Before the engine
//! receives a request that attaches one, the agent gets the node's *block*, its share of the
//! network's addresses, from the leader. It also creates the [bridge](super).
//!
//! A container that is created on a cluster network gets the node's router as its first DNS server.
//! The engine driver redirects the queries of a container that is connected later.

mod bodies;
mod cluster_dns;
mod prepare;

use crate::Api;
use crate::containers::with_cluster_network_ids;
use crate::handlers::networks::attach::attach;
use crate::handlers::networks::forward;
use crate::passthrough::{self, empty_request};
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest};
use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, header};
use bodies::{ConnectBody, CreateBody, HostConfig, InspectBody, NetworkingConfig, static_address};
use cluster_dns::use_cluster_dns;
use peer_api_types::percent_encode;
use peer_core::view::ObjectView;
use peer_engine::docker::networks::name_beside_swarm;
use peer_model::secrets::ObjectKind;
use peer_operations::engine_proxy::EngineProxy;
use prepare::{check_address_is_free, prepare_networks};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Handles the creation of a standalone container (`docker run --network front`). Creates the
/// bridges for the cluster networks that it uses, then forwards the request.
pub async fn create_container(api: &Api, engine: &EngineProxy, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    // Let the engine report an invalid body.
    let Some(mut container) = RawObject::parse(&call.body) else {
        return passthrough::forward(engine, Request::from_parts(parts, Body::from(call.body)))
            .await;
    };

    let cluster_networks = networks(api).await?;
    rename_networks(&mut container, |reference| {
        id_to_name(&cluster_networks, reference)
    });

    let parsed = serde_json::to_string(&container)
        .ok()
        .and_then(|body| request::json(&body).ok());
    let CreateBody {
        host_config,
        networking_config,
    } = parsed.unwrap_or_default();
    let host = host_config.unwrap_or_default();
    let prepared = prepare_networks(api, requested_endpoints(&host, networking_config)).await?;

    rename_networks(&mut container, |name| prepared.bridge_name(name));
    if let Some(bridges) = &api.deps.bridges {
        use_cluster_dns(bridges, &prepared.networks, host, &mut container)?;
    }

    let body = serde_json::to_string(&container).unwrap_or(call.body);
    let mut request = Request::from_parts(parts, Body::from(body));
    request.headers_mut().remove(header::CONTENT_LENGTH);
    passthrough::forward(engine, request).await
}

/// Replaces the references to networks in the body of `POST /containers/create`.
fn rename_networks(container: &mut RawObject, rename: impl Fn(&str) -> String) {
    container.edit_object("HostConfig", |host| {
        if let Some(mode) = host
            .get("NetworkMode")
            .and_then(|text| serde_json::from_str::<String>(text).ok())
        {
            host.set("NetworkMode", &rename(&mode));
        }
    });

    container.edit_object("NetworkingConfig", |config| {
        config.edit_object("EndpointsConfig", |endpoints| {
            endpoints.rename(|key| rename(key))
        });
    });
}

/// Returns the networks of a new container by name, each with the container's static address.
fn requested_endpoints(
    host: &HostConfig,
    networking: Option<NetworkingConfig>,
) -> BTreeMap<String, Option<Ipv4Addr>> {
    let mut endpoints = BTreeMap::new();
    if let Some(name) = &host.network_mode {
        endpoints.insert(name.clone(), None);
    }

    let configured = networking.and_then(|config| config.endpoints_config);
    for (name, endpoint) in configured.unwrap_or_default() {
        endpoints.insert(name, static_address(endpoint));
    }
    endpoints
}

/// Checks the static addresses of a container that is about to start. Another node may have taken
/// one while it was stopped.
pub async fn check_static_addresses(
    api: &Api,
    engine: &EngineProxy,
    reference: &str,
) -> Result<(), ApiError> {
    // Let the engine report a container that does not exist.
    let path = format!("/containers/{}/json", percent_encode(reference));
    let container: InspectBody = engine.get_json(&path).await.unwrap_or_default();

    for (name, endpoint) in container.network_settings.networks {
        let Some(address) = static_address(endpoint) else {
            continue;
        };

        for ObjectView { object, .. } in networks(api).await? {
            // The bridge has the network's name, with a suffix if the engine is also in a Swarm.
            if name == object.name || name == name_beside_swarm(&object.name) {
                check_address_is_free(api, object.id, address).await?;
            }
        }
    }

    Ok(())
}

/// Forwards a container list or inspect request.
pub async fn forward_container_query(
    api: &Api,
    engine: &EngineProxy,
    request: Request,
) -> ApiResult {
    with_cluster_network_ids(api, passthrough::forward(engine, request).await?).await
}

/// Handles `POST /networks/{reference}/connect`.
pub async fn connect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let name = id_to_name(&networks(api).await?, reference);

    // Let the engine report an invalid body.
    let ConnectBody { endpoint_config } = request::json(&call.body).unwrap_or_default();
    let endpoints = BTreeMap::from([(name.clone(), static_address(endpoint_config))]);
    let prepared = prepare_networks(api, endpoints).await?;

    let bridge = prepared.bridge_name(&name);
    let undo = disconnect_request(&bridge, call.body.clone());
    let request = Request::from_parts(parts, Body::from(call.body));
    let request = replace_in_path(request, reference, &bridge);
    match &api.engine {
        Some(engine) => attach(api, engine, &[bridge], request, undo).await,
        None => forward(api, segments, request).await,
    }
}

/// Builds the request that reverts a connection to `bridge`. The body of the connect request names
/// the container in the same field.
fn disconnect_request(bridge: &str, body: String) -> Request {
    let mut request = empty_request(Method::POST, &format!("/networks/{bridge}/disconnect"));
    let json = HeaderValue::from_static("application/json");
    request.headers_mut().insert(header::CONTENT_TYPE, json);
    *request.body_mut() = Body::from(body);
    request
}

/// Handles `POST /networks/{reference}/disconnect`.
pub async fn disconnect(
    api: &Api,
    segments: &[&str],
    reference: &str,
    request: Request,
) -> ApiResult {
    let cluster_networks = networks(api).await?;
    let mut name = id_to_name(&cluster_networks, reference);
    if let Some(bridges) = &api.deps.bridges
        && cluster_networks.iter().any(|view| view.object.name == name)
    {
        name = bridges.engine_name(&name).await;
    }

    forward(api, segments, replace_in_path(request, reference, &name)).await
}

async fn networks(api: &Api) -> Result<Vec<ObjectView>, ApiError> {
    Ok(api
        .agent
        .query(move |core| core.query().objects(ObjectKind::Network))
        .await?)
}

/// Converts a cluster network's id, or the abbreviation that `docker network ls` prints, to its
/// name. The engine gives the bridge a different id but the same name. Any other reference is
/// returned unchanged.
fn id_to_name(cluster_networks: &[ObjectView], reference: &str) -> String {
    const SHORT_ID_LEN: usize = 12;
    if reference.len() < SHORT_ID_LEN {
        return reference.to_owned();
    }

    let has_prefix =
        |view: &&ObjectView| view.object.public_id().to_string().starts_with(reference);
    match cluster_networks.iter().find(has_prefix) {
        Some(view) => view.object.name.clone(),
        None => reference.to_owned(),
    }
}

/// Replaces `reference` with `name` in the request path.
fn replace_in_path(mut request: Request, reference: &str, name: &str) -> Request {
    if reference == name {
        return request;
    }

    let replaced = request.uri().to_string().replacen(reference, name, 1);
    if let Ok(uri) = replaced.parse() {
        *request.uri_mut() = uri;
    }
    request
}
