//! Handlers for `/networks`.
//!
//! The agent handles cluster networks (driver `overlay`, scope `swarm`) and forwards all other
//! requests to the engine. On each node, a local bridge implements a cluster network. Lists show
//! the cluster network and hide its bridge.

use crate::backend::SnapshotScope;
use crate::filters::Filters;
use crate::render::object::{host_network, network};
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, handlers::object, handlers::standalone, lookup, router};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use peer_api_types::{
    ErrorBody, ErrorCode, Ipam, Network, NetworkCreateRequest, NetworkCreateResponse, ResourceKind, Scope, Warning,
    WarningCode,
};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::{NodeView, ObjectView};
use peer_engine::docker::networks::MTU;
use peer_model::engine::LABEL_NETWORK;
use peer_model::object::ObjectKind;
use peer_model::spec::{HOST_NETWORK, is_in_network};
use serde::Serialize;
use std::collections::BTreeSet;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Docker's predefined network names. A cluster network cannot use them.
pub const PREDEFINED: &[&str] = &["bridge", "default", "docker_gwbridge", "host", "ingress", "none"];

/// Handles or forwards a request under `/networks`.
pub async fn route(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();
    match (method.as_str(), segments) {
        ("GET", ["networks"]) => list(api, request).await,
        ("GET", ["networks", reference]) => inspect(api, segments, reference, request).await,
        ("POST", ["networks", "create"]) => create(api, segments, request).await,
        ("DELETE", ["networks", reference]) => match find(api, reference).await? {
            Some(view) => {
                let id = view.object.id;
                api.backend
                    .request(CoreRequest::RemoveObject { kind: ObjectKind::Network, id })
                    .await
                    .map_err(map_in_use_error)?;
                if let Some(bridges) = &api.deps.bridges {
                    bridges.remove_if_unused(&view.object.name).await;
                }
                Ok(object::no_content())
            }
            None => forward(api, segments, request).await,
        },
        ("POST", ["networks", reference, "connect"]) => standalone::connect(api, segments, reference, request).await,
        ("POST", ["networks", reference, "disconnect"]) => {
            standalone::disconnect(api, segments, reference, request).await
        }
        _ => forward(api, segments, request).await,
    }
}

/// Maps a "network is in use" error to 403, as the engine does.
fn map_in_use_error(error: RequestError) -> ApiError {
    match error {
        RequestError::ObjectInUse { .. } => ApiError::new(StatusCode::FORBIDDEN, error.to_string()),
        other => other.into(),
    }
}

/// Forwards a request to the engine, if this node has one.
pub async fn forward(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    match &api.engine {
        Some(engine) => engine.forward(request).await,
        None => {
            let method = request.method().clone();
            request::discard(request.into_body()).await;
            match segments {
                ["networks", reference] if method != "POST" => {
                    Err(RequestError::not_found(ResourceKind::Network, reference).into())
                }
                _ => router::without_engine(&method, segments),
            }
        }
    }
}

async fn networks(api: &Api) -> Result<Vec<ObjectView>, ApiError> {
    Ok(api.backend.objects(ObjectKind::Network).await?)
}

/// Looks up a cluster network. Returns `None` if the engine must handle `reference` instead.
async fn find(api: &Api, reference: &str) -> Result<Option<ObjectView>, ApiError> {
    let cluster_networks = networks(api).await?;
    let id = |view: &ObjectView| view.object.id.to_string();
    match lookup::find(&cluster_networks, ResourceKind::Network, reference, id, |view| view.object.name == reference) {
        Ok(view)
            if id(view) != reference && view.object.name != reference && engine_has_network(api, reference).await =>
        {
            Ok(None)
        }
        Ok(view) => Ok(Some(view.clone())),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns whether the engine has a network with exactly this name. Such a name takes priority over
/// an id prefix.
async fn engine_has_network(api: &Api, reference: &str) -> bool {
    let Some(engine) = &api.engine else { return false };
    let engine_network = engine.get_json::<Network>(&format!("/networks/{reference}")).await;
    engine_network.is_ok_and(|network| network.name == reference)
}

/// An entry of the network list. The engine's entries are relayed verbatim.
#[derive(Serialize)]
#[serde(untagged)]
enum ListedNetwork {
    Cluster(Box<Network>),
    Engine(RawObject),
}

async fn list(api: &Api, request: Request) -> ApiResult {
    let query = Query::from_uri(request.uri())?;
    let filters = Filters::from_query(&query, FILTERS)?;
    let cluster_networks = networks(api).await?;
    let ids: BTreeSet<String> = cluster_networks.iter().map(|view| view.object.id.to_string()).collect();
    let mut listed = Vec::new();
    for view in cluster_networks.iter().filter(|view| matches(&filters, view)) {
        listed.push(ListedNetwork::Cluster(Box::new(network(view))));
    }
    if let Some(engine) = &api.engine {
        let path = request.uri().path_and_query().map_or("/networks", |path| path.as_str()).to_owned();
        let engine_networks: Vec<RawObject> = engine.get_json(&path).await.map_err(|reason| {
            ApiError::unavailable(format!("the Docker Engine of this node cannot list its networks: {reason}"))
        })?;
        let is_cluster_bridge = |network: &RawObject| {
            let labels = network.object("Labels").unwrap_or_default();
            let id: Option<String> = labels.get(LABEL_NETWORK).and_then(|text| serde_json::from_str(text).ok());
            id.is_some_and(|id| ids.contains(&id))
        };
        listed.extend(
            engine_networks.into_iter().filter(|network| !is_cluster_bridge(network)).map(ListedNetwork::Engine),
        );
    }
    response::ok(&listed)
}

/// Applies the filters as the engine does: names and ids match by substring.
fn matches(filters: &Filters, view: &ObjectView) -> bool {
    let id = view.object.id.to_string();
    filters.contains("name", &view.object.name)
        && filters.contains("id", &id)
        && filters.equals("driver", "overlay")
        && filters.equals("scope", "swarm")
        && filters.equals("type", "custom")
        && filters.matches_labels("label", &view.object.labels)
        && !filters.values("dangling").is_some_and(|values| values.iter().any(|v| v == "true" || v == "1"))
}

async fn inspect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    let query = Query::from_uri(request.uri())?;
    let scope = query.text("scope");
    if scope != Some("local")
        && let Some(view) = find(api, reference).await?
    {
        return response::ok(&network(&view));
    }
    if scope == Some("swarm") {
        return match reference {
            HOST_NETWORK => response::ok(&host_network()),
            "bridge" | "none" => Err(ApiError::not_found(format!(
                "network {reference} not found: services cannot use the bridge or none network; the host network is supported"
            ))),
            _ => Err(RequestError::not_found(ResourceKind::Network, reference).into()),
        };
    }
    forward(api, segments, request).await
}

/// Rejects settings that would otherwise fail only when a task uses the network. Returns warnings
/// for ignored options.
fn validate_spec(spec: &NetworkCreateRequest, nodes: &[NodeView]) -> Result<Vec<Warning>, ApiError> {
    let default_ipam = Ipam::default();
    let ipam = spec.ipam.as_ref().unwrap_or(&default_ipam);
    let driver = ipam.driver.as_deref().unwrap_or_default();
    if !["", "default"].contains(&driver) {
        return Err(ApiError::unsupported_field(
            "IPAM.Driver",
            format!("{driver:?}: only the default driver is supported"),
        ));
    }
    if ipam.extra.get("Config").is_some_and(|config| !config.is_null()) {
        return Err(ApiError::invalid_field("IPAM.Config", "expected a list of objects"));
    }
    let subnets = ipam.config.iter().flatten().filter_map(|config| config.subnet.as_deref());
    for subnet in subnets.filter(|subnet| !subnet.is_empty()) {
        if subnet.split_once('/').is_none_or(|(base, _)| !base.parse().is_ok_and(|base| is_in_network(base, subnet))) {
            return Err(ApiError::invalid(format!(
                "invalid subnet {subnet}: expected ADDRESS/BITS, such as 10.9.0.0/24"
            )));
        }
        let mut addresses = nodes.iter().filter_map(|node| Some(node.description.as_ref()?.addr.ip()));
        if let Some(node) = addresses.find(|ip| is_in_network(*ip, subnet)) {
            let reason = "a bridge with this subnet would disconnect the nodes from each other; choose another subnet";
            return Err(ApiError::invalid(format!("subnet {subnet} contains the node address {node}: {reason}")));
        }
    }
    if spec.extra.get("Options").is_some_and(|options| !options.is_null()) {
        return Err(ApiError::invalid_field("Options", "expected an object whose values are strings"));
    }
    let options = spec.options.iter().flat_map(|options| options.keys());
    Ok(options
        .filter(|key| *key != MTU)
        .map(|key| Warning::new(WarningCode::NoEffect, format!("option {key} has no effect")))
        .collect())
}

async fn create(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    // The API version is not checked here. The engine checks it for forwarded requests.
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let spec: NetworkCreateRequest = request::json(&call.body)?;
    let (name, driver) = (spec.name.as_deref().unwrap_or_default(), spec.driver.as_deref().unwrap_or_default());
    if driver != "overlay" && spec.scope != Some(Scope::Swarm) {
        if networks(api).await?.iter().any(|view| view.object.name == name) {
            let reason = format!("network with name {name} already exists: it is a cluster network");
            let body = ErrorBody::new(ErrorCode::AlreadyExists, reason).with_resource(ResourceKind::Network, name);
            return Err(ApiError::with_body(StatusCode::CONFLICT, body));
        }
        return forward(api, segments, Request::from_parts(parts, Body::from(call.body))).await;
    }
    if driver != "overlay" {
        return Err(ApiError::unsupported_field(
            "Driver",
            format!("{driver:?} is not supported for cluster networks: use overlay"),
        ));
    }
    if spec.ingress == Some(true) {
        return Err(ApiError::unsupported_field(
            "Ingress",
            "a peer cluster has no ingress network; published ports need none",
        ));
    }
    if spec.config_only == Some(true) || spec.config_from.as_ref().is_some_and(|from| !from.network.is_empty()) {
        return Err(ApiError::unsupported_field("ConfigOnly", "not supported for networks of the cluster"));
    }
    if PREDEFINED.contains(&name) {
        let reason = format!("operation is not permitted on predefined {name} network");
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    let ignored = validate_spec(&spec, &api.backend.snapshot(SnapshotScope::NODES).await?.nodes)?;
    let create_request =
        CoreRequest::CreateObject { kind: ObjectKind::Network, spec_json: call.json_object()?, data: Vec::new() };
    let receipt = api.backend.request(create_request).await?;
    let mut warnings = receipt.warnings;
    warnings.extend(ignored);
    let warning = warnings.iter().map(|warning| warning.message.as_str()).collect::<Vec<_>>().join("; ");
    Ok(response::json(StatusCode::CREATED, &NetworkCreateResponse { id: receipt.id, warning, peer_warnings: warnings }))
}

/// Replaces network names in a service spec with network ids, as the Docker daemon does.
pub async fn resolve_network_ids(api: &Api, spec_json: String) -> Result<String, ApiError> {
    let Some(mut spec) = RawObject::parse(&spec_json) else { return Ok(spec_json) };
    let networks_json = spec.object("TaskTemplate").and_then(|task| task.get("Networks").map(str::to_owned));
    let Some(mut attachments) = networks_json.and_then(|text| serde_json::from_str::<Vec<RawObject>>(&text).ok())
    else {
        return Ok(spec_json);
    };
    if attachments.is_empty() {
        return Ok(spec_json);
    }
    let cluster_networks = networks(api).await?;
    for network in &mut attachments {
        let target: Option<String> = network.get("Target").and_then(|text| serde_json::from_str(text).ok());
        // An unknown name is left as it is. The core rejects it when it validates the spec.
        if let Some(view) = target.and_then(|name| cluster_networks.iter().find(|view| view.object.name == name)) {
            network.set("Target", &view.object.id.to_string());
        }
    }
    spec.edit_object("TaskTemplate", |task| task.set("Networks", &attachments));
    serde_json::to_string(&spec).map_err(|error| ApiError::invalid(error.to_string()))
}
