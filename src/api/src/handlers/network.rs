//! Handlers for `/networks`.
//!
//! The agent handles cluster networks (driver `overlay` or scope `swarm`) and forwards all other
//! requests to the engine. On each node, a network of the engine implements a cluster network: a
//! bridge for an overlay, or else one with the requested driver. Lists hide that network.

use crate::backend::SnapshotScope;
use crate::filters::Filters;
use crate::handlers::service;
use crate::passthrough::{self, FetchError};
use crate::render::network::{driver, ipam_driver, network, predefined_network, requested_subnets};
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult, FAILED_PRECONDITION};
use crate::{Api, handlers::object, handlers::standalone, lookup};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};
use peer_api_types::{
    ErrorBody, ErrorCode, Ipam, IpamConfig, Network, NetworkCreateRequest, NetworkCreateResponse,
    NetworkPeer, NetworkPruneResponse, ResourceKind, Scope, Warning, WarningCode,
};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::NetworkView;
use peer_engine::docker::networks::MTU;
use peer_model::engine::LABEL_NETWORK;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::limits::MAX_API_BODY_BYTES;
use peer_model::network::{INGRESS_NETWORK, NETWORK_MTU, NetworkSpec, OVERLAY, is_node_local};
use peer_model::object::ObjectKind;
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK, SpecError, SwarmError};
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a create request waits for the leader to allocate the subnet.
const SUBNET_TIMEOUT: Duration = Duration::from_secs(2);
const SUBNET_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 68;
const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Docker's predefined network names. A cluster network cannot use them.
pub const PREDEFINED: &[&str] = &[
    "bridge",
    "default",
    "docker_gwbridge",
    "host",
    "ingress",
    "none",
];

/// Handles or forwards a request under `/networks`.
pub async fn route(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();
    match (method.as_str(), segments) {
        ("GET", ["networks"]) => list(api, request).await,
        ("GET", ["networks", reference]) => inspect(api, segments, reference, request).await,
        ("POST", ["networks", "create"]) => create(api, segments, request).await,
        ("POST", ["networks", "prune"]) => prune(api, request).await,
        ("DELETE", ["networks", reference]) => match find(api, reference).await? {
            Some(view) => match remove(api, &view).await {
                Ok(()) => Ok(object::no_content()),
                Err(error) => Err(removal_error(api, &view, error).await),
            },
            None => forward(api, segments, request).await,
        },
        ("POST", ["networks", INGRESS_NETWORK, "connect" | "disconnect"]) => {
            request::discard(request.into_body()).await;
            Err(ingress_error())
        }
        ("POST", ["networks", reference, "connect"]) => {
            standalone::connect(api, segments, reference, request).await
        }
        ("POST", ["networks", reference, "disconnect"]) => {
            standalone::disconnect(api, segments, reference, request).await
        }
        _ => forward(api, segments, request).await,
    }
}

/// Returns the error for a container that attaches to the ingress network.
pub fn ingress_error() -> ApiError {
    let reason = "the ingress network carries only published ports: containers cannot attach to it";
    ApiError::new(StatusCode::FORBIDDEN, reason)
}

async fn remove(api: &Api, view: &NetworkView) -> Result<(), RequestError> {
    if view.is_ingress {
        return api
            .backend
            .request(CoreRequest::RemoveIngress)
            .await
            .map(drop);
    }
    api.backend
        .request(CoreRequest::RemoveObject {
            kind: ObjectKind::Network,
            id: view.object.id,
        })
        .await?;
    if let Some(bridges) = &api.deps.bridges {
        bridges.remove_if_unused(&view.object.name).await;
    }
    Ok(())
}

/// Adds Swarm's text to the error for a network that is in use.
async fn removal_error(api: &Api, view: &NetworkView, error: RequestError) -> ApiError {
    let user = match &error {
        RequestError::ObjectInUse { services, .. } => {
            let all = api
                .backend
                .snapshot(SnapshotScope::SERVICES)
                .await
                .map(|all| all.services)
                .unwrap_or_default();
            let first = all
                .iter()
                .find(|view| services.contains(&view.service.name));
            first.map_or_else(
                || "service".to_owned(),
                |view| format!("service {}", view.service.public_id()),
            )
        }
        // Swarm represents a standalone container as a task.
        RequestError::NetworkInUse { container, .. } => format!("task {container}"),
        _ => return error.into(),
    };
    ApiError::from(error).after_swarm_text(&format!(
        "{FAILED_PRECONDITION}network {} is in use by {user}",
        view.object.public_id()
    ))
}

/// Removes the engine's unused networks, and then the cluster's.
async fn prune(api: &Api, request: Request) -> ApiResult {
    let filters = Filters::from_query(
        &Query::from_uri(request.uri())?,
        &["label", "label!", "until"],
    )?;
    let until = filters
        .values("until")
        .and_then(BTreeSet::first)
        .map(|text| parse_until(text))
        .transpose()?;
    let cluster_networks = networks(api).await?;
    let mut deleted = Vec::new();
    if let Some(engine) = &api.engine {
        let response = engine.forward(request).await?;
        if response.status() != StatusCode::OK {
            return Ok(response);
        }
        let body = axum::body::to_bytes(response.into_body(), MAX_API_BODY_BYTES)
            .await
            .unwrap_or_default();
        let report: NetworkPruneResponse = serde_json::from_slice(&body).unwrap_or_default();
        let is_bridge = |name: &String| {
            cluster_networks
                .iter()
                .any(|view| view.object.name == *name)
        };
        deleted.extend(
            report
                .networks_deleted
                .into_iter()
                .flatten()
                .filter(|name| !is_bridge(name)),
        );
    }
    for view in cluster_networks.iter().filter(|view| !view.is_ingress) {
        let labels = &view.object.labels;
        let is_selected = has_labels(&filters, "label", labels)
            && (filters.values("label!").is_none() || !has_labels(&filters, "label!", labels))
            && until.is_none_or(|until| {
                i128::from(view.object.created.0) <= until.as_millisecond().into()
            });
        if !is_selected {
            continue;
        }
        match remove(api, view).await {
            Ok(()) => deleted.push(view.object.name.clone()),
            Err(error) if error.code() == ErrorCode::Unavailable => return Err(error.into()),
            // The network is in use, or another client has removed it.
            Err(_) => {}
        }
    }
    response::ok(&NetworkPruneResponse {
        networks_deleted: peer_api_types::omit_empty(deleted),
    })
}

/// Parses the `until` filter: a duration before now, a Unix time, or a date with an optional time.
/// A time without an offset is in UTC.
fn parse_until(text: &str) -> Result<Timestamp, ApiError> {
    let ago = || {
        Timestamp::now()
            .checked_sub(text.parse::<SignedDuration>().ok()?)
            .ok()
    };
    let unix = || Timestamp::from_second(text.split('.').next()?.parse().ok()?).ok();
    let utc = || {
        TimeZone::UTC
            .to_timestamp(text.parse::<civil::DateTime>().ok()?)
            .ok()
    };
    ago()
        .or_else(unix)
        .or_else(|| text.parse().ok())
        .or_else(utc)
        .ok_or_else(|| {
            ApiError::invalid(format!(
                "invalid until filter {text:?}: expected a duration such as 24h, or a timestamp"
            ))
        })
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
    match &api.engine {
        Some(engine) => engine.forward(request).await,
        None => {
            let method = request.method().clone();
            request::discard(request.into_body()).await;
            match segments {
                ["networks", reference] if method != "POST" => {
                    Err(RequestError::not_found(ResourceKind::Network, reference).into())
                }
                _ => passthrough::without_engine(&method, segments),
            }
        }
    }
}

async fn networks(api: &Api) -> Result<Vec<NetworkView>, ApiError> {
    Ok(api
        .backend
        .snapshot(SnapshotScope::NETWORKS)
        .await?
        .networks)
}

/// Looks up a cluster network. Returns `None` if the engine must handle `reference` instead.
async fn find(api: &Api, reference: &str) -> Result<Option<NetworkView>, ApiError> {
    let cluster_networks = networks(api).await?;
    let id = |view: &NetworkView| view.object.public_id().to_string();
    match lookup::find(
        &cluster_networks,
        ResourceKind::Network,
        reference,
        id,
        |view| view.object.name == reference,
    ) {
        Ok(view)
            if id(view) != reference
                && view.object.name != reference
                && engine_has_network(api, reference).await =>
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
    let Some(engine) = &api.engine else {
        return false;
    };
    let engine_network = engine
        .get_json::<Network>(&format!("/networks/{reference}"))
        .await;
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
    let ids: BTreeSet<String> = cluster_networks
        .iter()
        .map(|view| view.object.id.to_string())
        .collect();
    let mut listed = Vec::new();
    for view in cluster_networks
        .iter()
        .filter(|view| matches(&filters, view))
    {
        listed.push(ListedNetwork::Cluster(Box::new(network(view))));
    }
    if let Some(engine) = &api.engine {
        let path = request
            .uri()
            .path_and_query()
            .map_or("/networks", |path| path.as_str())
            .to_owned();
        let engine_networks: Vec<RawObject> = match engine.get_json(&path).await {
            Ok(networks) => networks,
            // The engine rejects a filter. Relay its error.
            Err(FetchError::Status(_)) => return engine.forward(request).await,
            Err(reason) => {
                let reason =
                    format!("the Docker Engine of this node cannot list its networks: {reason}");
                return Err(ApiError::unavailable(reason));
            }
        };
        let is_cluster_bridge = |network: &RawObject| {
            let labels = network.object("Labels").unwrap_or_default();
            let id: Option<String> = labels
                .get(LABEL_NETWORK)
                .and_then(|text| serde_json::from_str(text).ok());
            id.is_some_and(|id| ids.contains(&id))
        };
        // The engine may be in a Swarm. Clients would take its networks for this cluster's.
        let is_swarm_network = |network: &RawObject| network.get("Scope") == Some(r#""swarm""#);
        let local = engine_networks
            .into_iter()
            .filter(|n| !is_cluster_bridge(n) && !is_swarm_network(n));
        listed.extend(local.map(ListedNetwork::Engine));
    }
    response::ok(&listed)
}

/// Applies the filters as the engine does: names and ids match by substring. As in Swarm, every
/// cluster network counts as dangling.
fn matches(filters: &Filters, view: &NetworkView) -> bool {
    filters.contains("name", &view.object.name)
        && filters.contains("id", &view.object.public_id().to_string())
        && filters.any("driver", |name| name == driver(view))
        && filters.any("scope", |scope| scope == "swarm")
        && filters.any("type", |kind| kind == "custom")
        && filters.any("dangling", |flag| matches!(flag, "true" | "1"))
        && has_labels(filters, "label", &view.object.labels)
}

async fn inspect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    let query = Query::from_uri(request.uri())?;
    let scope = query.text("scope");
    if matches!(scope, None | Some("swarm"))
        && let Some(view) = find(api, reference).await?
    {
        return response::ok(&detailed_network(api, &view).await?);
    }
    if scope == Some("swarm") {
        return match reference {
            HOST_NETWORK | BRIDGE_NETWORK => response::ok(&predefined_network(reference)),
            _ => Err(RequestError::not_found(ResourceKind::Network, reference).into()),
        };
    }
    forward(api, segments, request).await
}

/// Renders a network. As in Swarm, it has `Containers` and `Peers` only if this node uses it.
async fn detailed_network(api: &Api, view: &NetworkView) -> Result<Network, ApiError> {
    let rendered = network(view);
    let Some(engine) = api.engine.as_ref().filter(|_| !view.is_ingress) else {
        return Ok(rendered);
    };
    let name = match &api.deps.bridges {
        Some(bridges) => bridges.engine_name(&rendered.name).await,
        None => rendered.name.clone(),
    };
    let bridge = engine
        .get_json::<Network>(&format!("/networks/{name}"))
        .await
        .ok();
    let Some(bridge) = bridge
        .filter(|bridge| bridge.labels.get(LABEL_NETWORK) == Some(&view.object.id.to_string()))
    else {
        return Ok(rendered);
    };
    if is_node_local(&view.object.spec_json) {
        let Network {
            containers,
            ipam,
            options,
            enable_ipv6,
            ..
        } = bridge;
        return Ok(Network {
            containers,
            ipam,
            options,
            enable_ipv6,
            ..rendered
        });
    }
    let snapshot = api
        .backend
        .snapshot(SnapshotScope {
            tasks: true,
            ..SnapshotScope::NODES
        })
        .await?;
    let tasks = snapshot
        .tasks
        .iter()
        .filter(|task| task.is_running() && task.task.addresses.contains_key(&view.object.id));
    let users: BTreeSet<NodeId> = tasks
        .filter_map(|task| task.task.node)
        .chain([snapshot.cluster.node])
        .collect();
    let nodes = snapshot
        .nodes
        .iter()
        .filter(|node| users.contains(&node.id))
        .filter_map(|node| node.description.as_ref());
    let peers = nodes
        .map(|node| NetworkPeer {
            name: node.hostname.clone(),
            ip: node.addr.ip().to_string(),
        })
        .collect();
    Ok(Network {
        containers: bridge.containers,
        peers,
        ..rendered
    })
}

/// Rejects settings that conflict with `ConfigFrom`, as the engine does.
fn check_config_from(spec: &NetworkCreateRequest) -> Result<(), ApiError> {
    let is_set =
        |map: &Option<BTreeMap<String, String>>| map.as_ref().is_some_and(|map| !map.is_empty());
    let settings = if !has_config_from(spec) {
        return Ok(());
    } else if has_ipam_settings(spec) || spec.enable_ipv6 == Some(true) || is_set(&spec.labels) {
        "user specified configurations"
    } else if is_set(&spec.options) {
        "network driver options"
    } else {
        return Ok(());
    };
    let reason = format!(
        "{settings} are not supported if the network depends on a configuration network: set them on that network"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, reason))
}

fn has_config_from(spec: &NetworkCreateRequest) -> bool {
    spec.config_from
        .as_ref()
        .is_some_and(|from| !from.network.is_empty())
}

fn has_ipam_settings(spec: &NetworkCreateRequest) -> bool {
    let has_options = spec
        .ipam
        .iter()
        .flat_map(|ipam| &ipam.options)
        .any(|options| !options.is_empty());
    has_options || ipam_driver(spec) != "default" || !requested_subnets(spec).is_empty()
}

/// Validates a network with a node-local driver. Returns a warning if it has ignored settings.
fn validate_node_local(spec: &NetworkCreateRequest) -> Result<Vec<Warning>, ApiError> {
    if spec.ingress == Some(true) {
        let reason = "Ingress network can only be global scope network: use the overlay driver";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    let has_settings = has_ipam_settings(spec)
        || spec
            .options
            .as_ref()
            .is_some_and(|options| !options.is_empty());
    let message = "address settings and driver options have no effect on a node-local network: set them on each node with `docker network create --config-only`, and create this network with --config-from";
    Ok(Vec::from_iter(has_settings.then(|| {
        Warning::new(WarningCode::NoEffect, message.to_owned())
    })))
}

/// Rejects settings that would otherwise fail only when a task uses the overlay. Returns warnings
/// for ignored options. The core validates the addresses.
fn validate_overlay(
    spec: &NetworkCreateRequest,
    is_encrypted: bool,
) -> Result<Vec<Warning>, ApiError> {
    let default_ipam = Ipam::default();
    let ipam = spec.ipam.as_ref().unwrap_or(&default_ipam);
    let mut messages = Vec::new();
    if ipam_driver(spec) != "default" {
        messages.push(format!(
            "IPAM driver {} has no effect: the cluster allocates the addresses itself",
            ipam_driver(spec)
        ));
    }
    if has_config_from(spec) {
        messages
            .push("the configuration network has no effect: an overlay has the same settings on every node".to_owned());
    }
    let (ipv6, ipv4): (Vec<_>, Vec<_>) = requested_subnets(spec)
        .into_iter()
        .partition(IpamConfig::is_ipv6);
    for configs in [ipv4, ipv6] {
        let mut subnets = configs.into_iter().filter_map(|config| config.subnet);
        let first = subnets.next().unwrap_or_default();
        messages.extend(
            subnets.map(|subnet| {
                format!("subnet {subnet} has no effect: the network uses only {first}")
            }),
        );
    }
    messages.extend(
        ipam.options
            .iter()
            .flatten()
            .map(|(key, _)| format!("IPAM option {key} has no effect")),
    );
    if spec.ingress == Some(true) {
        if spec.attachable == Some(true) {
            return Err(ApiError::invalid_field(
                "Attachable",
                "ingress network cannot be attachable",
            ));
        }
        let addresses = NetworkSpec::parse(&json!(spec).to_string())?;
        if addresses.gateway.is_some()
            || addresses.range.is_some()
            || !addresses.reserved.is_empty()
        {
            messages.push(
                "the ingress network uses all of its subnet: other address settings have no effect"
                    .to_owned(),
            );
        }
    }
    for (key, value) in spec.options.iter().flatten() {
        match key.as_str() {
            MTU if spec.ingress == Some(true) => messages.push(format!("option {key} has no effect on the ingress network")),
            MTU if value.parse().is_ok_and(|mtu: u16| (1..MIN_MTU).contains(&mtu)) => {
                return Err(ApiError::invalid_field("Options", format!("{key}={value}: expected at least {MIN_MTU}")));
            }
            MTU if value.parse().is_ok_and(|mtu: u16| (MIN_MTU..=NETWORK_MTU).contains(&mtu)) => {}
            MTU => messages.push(format!("option {key}={value} has no effect: the cluster network's MTU is at most {NETWORK_MTU}")),
            "encrypted" if is_encrypted => {}
            "encrypted" => messages.push(
                "option encrypted has no effect: this cluster does not encrypt traffic between nodes; to encrypt all networks, run `peer network settings --encryption on`".to_owned(),
            ),
            _ => messages.push(format!("option {key} has no effect")),
        }
    }
    if spec.enable_ipv6 == Some(true) || requested_subnets(spec).iter().any(IpamConfig::is_ipv6) {
        messages.push(
            "IPv6 works only between containers on the same node: the cluster network carries IPv4"
                .to_owned(),
        );
    }
    Ok(messages
        .into_iter()
        .map(|message| Warning::new(WarningCode::NoEffect, message))
        .collect())
}

/// Removes unknown keys. Returns the key of a field whose value has the wrong type.
fn drop_unknown_keys(spec: &mut NetworkCreateRequest) -> Result<(), &'static str> {
    spec.drop_unknown_keys()?;
    let Some(ipam) = &mut spec.ipam else {
        return Ok(());
    };
    ipam.drop_unknown_keys().map_err(|_| "IPAM")?;
    for config in ipam.config.iter_mut().flatten() {
        config.drop_unknown_keys().map_err(|_| "IPAM.Config")?;
        config.extra.clear();
    }
    Ok(())
}

async fn create(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    // The API version is not checked here. The engine checks it for forwarded requests.
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let mut spec: NetworkCreateRequest = request::json(&call.body)?;
    drop_unknown_keys(&mut spec).map_err(request::wrong_type)?;
    let (name, driver) = (
        spec.name.as_deref().unwrap_or_default(),
        spec.driver.as_deref().unwrap_or_default(),
    );
    // A network that only holds settings always belongs to one engine.
    let is_for_cluster =
        (driver == OVERLAY || spec.scope == Some(Scope::Swarm)) && spec.config_only != Some(true);
    let is_builtin = is_for_cluster && [HOST_NETWORK, "bridge"].contains(&name);
    let existing = networks(api).await?;
    if is_builtin || existing.iter().any(|view| view.object.name == name) {
        let suffix = if is_for_cluster {
            ""
        } else {
            ": it is a cluster network"
        };
        let reason = format!("network with name {name} already exists{suffix}");
        let body = ErrorBody::new(ErrorCode::AlreadyExists, reason)
            .with_resource(ResourceKind::Network, name);
        return Err(ApiError::with_body(StatusCode::CONFLICT, body));
    }
    if !is_for_cluster {
        return forward(
            api,
            segments,
            Request::from_parts(parts, Body::from(call.body)),
        )
        .await;
    }
    if driver.is_empty() {
        let swarm_text = "rpc error: code = InvalidArgument desc = driver name: if driver is specified name is required";
        return Err(
            ApiError::invalid_field("Driver", "expected a name, such as overlay")
                .after_swarm_text(swarm_text),
        );
    }
    check_config_from(&spec)?;
    let ignored = if driver == OVERLAY {
        validate_overlay(
            &spec,
            api.backend
                .snapshot(SnapshotScope::CLUSTER)
                .await?
                .network_status
                .settings
                .encrypted,
        )?
    } else {
        validate_node_local(&spec)?
    };
    let is_ingress = spec.ingress == Some(true);
    if is_ingress && let Some(view) = existing.iter().find(|view| view.is_ingress) {
        let id = view.object.public_id();
        let swarm_text = format!(
            "rpc error: code = AlreadyExists desc = ingress network ({id}) is already present"
        );
        return Err(ApiError::from(RequestError::IngressExists).after_swarm_text(&swarm_text));
    }
    if PREDEFINED.contains(&name) && !(is_ingress && name == INGRESS_NETWORK) {
        let reason = format!("operation is not permitted on predefined {name} network");
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    let spec_json = json!(spec).to_string();
    let create_request = if is_ingress {
        CoreRequest::CreateIngress { spec_json }
    } else {
        CoreRequest::CreateObject {
            kind: ObjectKind::Network,
            spec_json,
            data: Vec::new(),
        }
    };
    let receipt = api.backend.request(create_request).await?;
    let mut warnings = receipt.warnings;
    if driver == OVERLAY
        && let Ok(id) = receipt.id.parse()
        && warnings
            .iter()
            .all(|warning| warning.code != WarningCode::Pending)
    {
        // After a timeout the network exists anyway, and gets its subnet when there is a leader.
        let _ = tokio::time::timeout(SUBNET_TIMEOUT, wait_for_subnet(api, id)).await;
    }
    warnings.extend(ignored);
    let warning = warnings
        .iter()
        .map(|warning| warning.message.as_str())
        .collect::<Vec<_>>()
        .join("; ");
    Ok(response::json(
        StatusCode::CREATED,
        &NetworkCreateResponse {
            id: receipt.id,
            warning,
            peer_warnings: warnings,
        },
    ))
}

/// Waits until a network has its subnet, cannot get one, or no longer exists.
async fn wait_for_subnet(api: &Api, id: ObjectId) {
    let is_waiting = |view: &NetworkView| {
        view.object.id == id && view.subnet.is_none() && view.subnet_error.is_none()
    };
    while networks(api)
        .await
        .is_ok_and(|networks| networks.iter().any(is_waiting))
    {
        tokio::time::sleep(SUBNET_POLL_INTERVAL).await;
    }
}

/// Replaces network names in a service spec with network ids, as the Docker daemon does. Fails if
/// the spec names the ingress network.
pub async fn resolve_network_ids(api: &Api, targets: Vec<&mut String>) -> Result<(), ApiError> {
    if targets.is_empty() {
        return Ok(());
    }
    let cluster_networks = networks(api).await?;
    for target in targets
        .into_iter()
        .filter(|target| ![HOST_NETWORK, BRIDGE_NETWORK].contains(&target.as_str()))
    {
        let with_prefix: Vec<_> = cluster_networks
            .iter()
            .filter(|view| {
                view.object
                    .public_id()
                    .to_string()
                    .starts_with(target.as_str())
            })
            .collect();
        let by_name = cluster_networks
            .iter()
            .find(|view| view.object.name == *target);
        match by_name.or(with_prefix
            .first()
            .copied()
            .filter(|_| with_prefix.len() == 1))
        {
            Some(view) if view.is_ingress => {
                let swarm = format!(
                    "Service cannot be explicitly attached to the ingress network {:?}",
                    view.object.name
                );
                let error = SpecError::new(
                    "TaskTemplate.Networks",
                    "the ingress network is built in: publish a port instead",
                );
                return Err(service::to_api_error(
                    error.in_swarm(SwarmError::InvalidArgument, swarm).into(),
                ));
            }
            Some(view) => *target = view.object.public_id().to_string(),
            // The core rejects an unknown network when it validates the spec.
            None => {}
        }
    }
    Ok(())
}
