//! Handlers for `/networks`.
//!
//! The agent handles cluster networks (driver `overlay` or scope `swarm`) and forwards all other
//! requests to the engine. On each node, a network of the engine implements a cluster network. This
//! is called its *bridge*, although only an overlay always uses the bridge driver. [`bridges`]
//! hides it from clients.
//!
//! A cluster network is either an *overlay*, which connects the nodes, or *node-local*: each node
//! has a separate network with the requested driver.

pub mod attach;
pub mod bridges;
pub mod cluster_network;
pub mod standalone;

use crate::filters::Filters;
use crate::handlers::service_error;
use crate::render::networks::{
    driver, ipam_driver, network, predefined_network, requested_subnets,
};
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult, FAILED_PRECONDITION};
use crate::{Api, consistency, lookup, passthrough};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};
use peer_api_types::{
    ErrorBody, ErrorCode, IpamConfig, Network, NetworkCreateRequest, NetworkPeer,
    NetworkPruneResponse, ResourceKind, Scope, Warning, WarningCode,
};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::NetworkView;
use peer_engine::docker::networks::MTU;
use peer_model::engine::LABEL_NETWORK;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::limits::MAX_API_BODY_BYTES;
use peer_model::networks::{INGRESS_NETWORK, NETWORK_MTU, NetworkSpec, OVERLAY, is_node_local};
use peer_model::secrets::ObjectKind;
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK, SpecError, SwarmError};
use peer_operations::SnapshotScope;
use peer_operations::engine_proxy::{self, FetchError};
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a create request waits for the leader to allocate the subnet.
const SUBNET_TIMEOUT: Duration = Duration::from_secs(2);
const SUBNET_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 68;
const ENCRYPTION_IS_OFF: &str = "this cluster does not encrypt traffic between nodes: run `peer \
    network settings --encryption on`, or remove the option";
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

/// Removes a network of the cluster, or forwards the request to the engine.
pub async fn delete(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    // Wait for the committed changes, so that the lookup below sees the current networks.
    if !is_engine_network(api, reference).await? {
        consistency::before_command(api).await?;
    }

    let Some(view) = find(api, reference).await? else {
        return forward_unless_bridge(api, segments, reference, request).await;
    };
    match remove(api, &view).await {
        Ok(()) => Ok(response::no_content()),
        Err(error) => Err(removal_error(api, &view, error).await),
    }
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

/// Returns whether a reference means a network of the local engine, which needs no quorum.
async fn is_engine_network(api: &Api, reference: &str) -> Result<bool, ApiError> {
    let Some(engine) = &api.engine else {
        return Ok(false);
    };
    if find(api, reference).await?.is_some() {
        return Ok(false);
    }

    let path = format!("/networks/{}", peer_api_types::percent_encode(reference));
    let found = engine.get_json::<RawObject>(&path).await;
    Ok(found.is_ok_and(|network| !bridges::is_bridge(&network)))
}

/// Removes a cluster network, and its bridge on this node.
async fn remove(api: &Api, view: &NetworkView) -> Result<(), RequestError> {
    if view.is_ingress {
        api.agent.request(CoreRequest::RemoveIngress).await?;
        return Ok(());
    }

    let request = CoreRequest::RemoveObject {
        kind: ObjectKind::Network,
        id: view.object.id,
        created: Some(view.object.created),
    };
    api.agent.request(request).await?;

    if let Some(bridges) = &api.deps.bridges {
        bridges.remove_if_unused(&view.object.name).await;
    }
    Ok(())
}

/// Adds Swarm's text to the error for a network that is in use.
async fn removal_error(api: &Api, view: &NetworkView, error: RequestError) -> ApiError {
    let user = match &error {
        RequestError::ObjectInUse { services, .. } => describe_first_service(api, services).await,
        // Swarm represents a standalone container as a task.
        RequestError::NetworkInUse { container, .. } => format!("task {container}"),
        _ => return error.into(),
    };

    ApiError::from(error).with_swarm_prefix(&format!(
        "{FAILED_PRECONDITION}network {} is in use by {user}",
        view.object.public_id()
    ))
}

/// Returns `service ID` for one of the services with these names.
async fn describe_first_service(api: &Api, names: &[String]) -> String {
    let snapshot = api.agent.snapshot(SnapshotScope::SERVICES).await;
    let services = snapshot.map(|all| all.services).unwrap_or_default();

    match services
        .iter()
        .find(|view| names.contains(&view.service.name))
    {
        Some(view) => format!("service {}", view.service.public_id()),
        None => "service".to_owned(),
    }
}

/// Removes the engine's unused networks, and then the cluster's. Each removal is a command of its
/// own, and the response lists those that took effect.
pub async fn prune(api: &Api, request: Request) -> ApiResult {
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
    let selected: Vec<&NetworkView> = cluster_networks
        .iter()
        .filter(|view| is_selected_for_pruning(view, &filters, until))
        .collect();

    // Without a quorum, fail before the engine has removed anything.
    if !selected.is_empty() {
        consistency::before_command(api).await?;
    }

    let mut deleted = Vec::new();
    if let Some(engine) = &api.engine {
        let bridge_names = bridges::names(engine).await;
        let response = passthrough::forward(engine, request).await?;
        if response.status() != StatusCode::OK {
            return Ok(response);
        }
        let body = axum::body::to_bytes(response.into_body(), MAX_API_BODY_BYTES)
            .await
            .unwrap_or_default();
        let report: NetworkPruneResponse = serde_json::from_slice(&body).unwrap_or_default();

        deleted = report.networks_deleted.unwrap_or_default();
        deleted.retain(|name| !bridge_names.contains(name));
    }

    for view in selected {
        match remove(api, view).await {
            Ok(()) => deleted.push(view.object.name.clone()),
            Err(error @ RequestError::OutcomeUnknown { .. }) => {
                return Err(ApiError::from_step(error));
            }
            Err(error) if matches!(error.code(), ErrorCode::Unavailable | ErrorCode::NoQuorum) => {
                // To a client, this error means that nothing changed. Once a network is removed,
                // respond with the partial result instead.
                if deleted.is_empty() {
                    return Err(error.into());
                }
                break;
            }
            // The network is in use, or another client has removed it.
            Err(_) => {}
        }
    }

    response::ok(&NetworkPruneResponse {
        networks_deleted: peer_api_types::omit_empty(deleted),
    })
}

/// Returns whether `docker network prune` applies to a cluster network, if it is unused.
fn is_selected_for_pruning(
    view: &NetworkView,
    filters: &Filters,
    until: Option<Timestamp>,
) -> bool {
    if view.is_ingress {
        return false;
    }

    let created_ms = i128::from(view.object.created.0);
    if until.is_some_and(|until| created_ms > until.as_millisecond().into()) {
        return false;
    }

    let labels = &view.object.labels;
    let is_excluded = filters.values("label!").is_some() && has_labels(filters, "label!", labels);
    has_labels(filters, "label", labels) && !is_excluded
}

/// Parses the `until` filter: a duration before now, a Unix time, or a date with an optional time.
/// A time without an offset is in UTC.
fn parse_until(text: &str) -> Result<Timestamp, ApiError> {
    if let Ok(age) = text.parse::<SignedDuration>()
        && let Ok(time) = Timestamp::now().checked_sub(age)
    {
        return Ok(time);
    }

    let whole_seconds = text.split('.').next().unwrap_or(text);
    if let Ok(seconds) = whole_seconds.parse()
        && let Ok(time) = Timestamp::from_second(seconds)
    {
        return Ok(time);
    }

    if let Ok(time) = text.parse() {
        return Ok(time);
    }

    if let Ok(civil) = text.parse::<civil::DateTime>()
        && let Ok(time) = TimeZone::UTC.to_timestamp(civil)
    {
        return Ok(time);
    }

    Err(ApiError::invalid(format!(
        "invalid until filter {text:?}: expected a duration such as 24h, or a timestamp"
    )))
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

async fn networks(api: &Api) -> Result<Vec<NetworkView>, ApiError> {
    Ok(api.agent.snapshot(SnapshotScope::NETWORKS).await?.networks)
}

/// Looks up a cluster network. Returns `None` if the engine must handle `reference` instead.
async fn find(api: &Api, reference: &str) -> Result<Option<NetworkView>, ApiError> {
    let cluster_networks = networks(api).await?;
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
    if is_only_prefix && engine_has_network(api, reference).await {
        return Ok(None);
    }
    Ok(Some(view.clone()))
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

/// Lists the cluster's networks, and then the engine's.
pub async fn list(api: &Api, request: Request) -> ApiResult {
    let query = Query::from_uri(request.uri())?;
    let filters = Filters::from_query(&query, FILTERS)?;
    let cluster_networks = networks(api).await?;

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
            Err(FetchError::Status(_)) => return passthrough::forward(engine, request).await,
            Err(reason) => {
                let reason =
                    format!("the Docker Engine of this node cannot list its networks: {reason}");
                return Err(ApiError::unavailable(reason));
            }
        };

        let local = engine_networks
            .into_iter()
            .filter(|network| !is_hidden(network));
        listed.extend(local.map(ListedNetwork::Engine));
    }

    response::ok(&listed)
}

/// Returns whether lists omit a network of the engine.
fn is_hidden(network: &RawObject) -> bool {
    // The engine may be in a Swarm. Clients would take its networks for this cluster's.
    if network.get("Scope") == Some(r#""swarm""#) {
        return true;
    }

    bridges::is_bridge(network)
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

pub async fn inspect(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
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

    forward_unless_bridge(api, segments, reference, request).await
}

/// Renders a network. As in Swarm, it has `Containers` and `Peers` only if this node uses it.
async fn detailed_network(api: &Api, view: &NetworkView) -> Result<Network, ApiError> {
    let rendered = network(view);
    let Some(bridge) = local_bridge(api, view).await else {
        return Ok(rendered);
    };

    // Each node has its own settings for a node-local network.
    if is_node_local(&view.object.spec_json) {
        return Ok(Network {
            containers: bridge.containers,
            ipam: bridge.ipam,
            options: bridge.options,
            enable_ipv6: bridge.enable_ipv6,
            ..rendered
        });
    }

    Ok(Network {
        containers: bridge.containers,
        peers: peers(api, view.object.id).await?,
        ..rendered
    })
}

/// Returns the engine's network that implements a cluster network on this node, if there is one.
async fn local_bridge(api: &Api, view: &NetworkView) -> Option<Network> {
    let engine = api.engine.as_ref()?;
    if view.is_ingress {
        return None;
    }

    let name = match &api.deps.bridges {
        Some(bridges) => {
            // A cluster network must be readable while the engine does not respond.
            let lookup = bridges.engine_name(&view.object.name);
            tokio::time::timeout(engine_proxy::REQUEST_TIMEOUT, lookup)
                .await
                .ok()?
        }
        None => view.object.name.clone(),
    };
    let bridge: Network = engine.get_json(&format!("/networks/{name}")).await.ok()?;

    let is_own = bridge.labels.get(LABEL_NETWORK) == Some(&view.object.id.to_string());
    is_own.then_some(bridge)
}

/// Returns this node and the nodes that run a task on `network`.
async fn peers(api: &Api, network: ObjectId) -> Result<Vec<NetworkPeer>, ApiError> {
    let scope = SnapshotScope {
        tasks: true,
        ..SnapshotScope::NODES
    };
    let snapshot = api.agent.snapshot(scope).await?;

    let users: BTreeSet<NodeId> = snapshot
        .tasks
        .iter()
        .filter(|view| view.is_running() && view.task.addresses.contains_key(&network))
        .filter_map(|view| view.task.node)
        .chain([snapshot.cluster.node])
        .collect();

    let peers = snapshot
        .nodes
        .iter()
        .filter(|node| users.contains(&node.id))
        .filter_map(|node| node.description.as_ref())
        .map(|node| NetworkPeer {
            name: node.hostname.clone(),
            ip: node.addr.ip().to_string(),
        });
    Ok(peers.collect())
}

/// Rejects settings that conflict with `ConfigFrom`, as the engine does.
fn check_config_from(spec: &NetworkCreateRequest) -> Result<(), ApiError> {
    if !has_config_from(spec) {
        return Ok(());
    }

    let settings =
        if has_ipam_settings(spec) || spec.enable_ipv6 == Some(true) || is_set(&spec.labels) {
            "user specified configurations"
        } else if is_set(&spec.options) {
            "network driver options"
        } else {
            return Ok(());
        };
    let reason = format!(
        "{settings} are not supported if the network depends on a configuration network: set them \
         on that network"
    );
    Err(ApiError::new(StatusCode::FORBIDDEN, reason))
}

fn is_set(map: &Option<BTreeMap<String, String>>) -> bool {
    map.as_ref().is_some_and(|map| !map.is_empty())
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

    if !has_ipam_settings(spec) && !is_set(&spec.options) {
        return Ok(Vec::new());
    }
    let message = "address settings and driver options have no effect on a node-local network: set \
        them on each node with `docker network create --config-only`, and create this network with \
        --config-from";
    Ok(vec![Warning::new(WarningCode::NoEffect, message)])
}

/// Rejects settings that would otherwise fail only when a task uses the overlay. Returns warnings
/// for ignored options. The core validates the addresses.
fn validate_overlay(
    spec: &NetworkCreateRequest,
    is_encrypted: bool,
) -> Result<Vec<Warning>, ApiError> {
    let mut messages = ignored_address_settings(spec);

    let is_ingress = spec.ingress == Some(true);
    if is_ingress {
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
        messages.extend(check_overlay_option(key, value, is_ingress, is_encrypted)?);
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

/// Checks one driver option of an overlay. Returns a message if the option has no effect.
fn check_overlay_option(
    key: &str,
    value: &str,
    is_ingress: bool,
    is_encrypted: bool,
) -> Result<Option<String>, ApiError> {
    let message = match key {
        MTU if is_ingress => format!("option {key} has no effect on the ingress network"),
        MTU if is_effective_mtu(value)? => return Ok(None),
        MTU => format!(
            "option {key}={value} has no effect: the cluster network's MTU is at most {NETWORK_MTU}"
        ),
        "encrypted" if is_encrypted => return Ok(None),
        "encrypted" => {
            return Err(ApiError::invalid_field(
                "Options.encrypted",
                ENCRYPTION_IS_OFF,
            ));
        }
        _ => format!("option {key} has no effect"),
    };

    Ok(Some(message))
}

/// Returns whether an overlay uses the value of its MTU option. Fails if that is too small for
/// IPv4.
fn is_effective_mtu(value: &str) -> Result<bool, ApiError> {
    match value.parse::<u16>() {
        Ok(MIN_MTU..=NETWORK_MTU) => Ok(true),
        Ok(1..MIN_MTU) => Err(ApiError::invalid_field(
            "Options",
            format!("{MTU}={value}: expected at least {MIN_MTU}"),
        )),
        _ => Ok(false),
    }
}

/// Returns a message for each address setting that an overlay ignores.
fn ignored_address_settings(spec: &NetworkCreateRequest) -> Vec<String> {
    let mut messages = Vec::new();

    if ipam_driver(spec) != "default" {
        messages.push(format!(
            "IPAM driver {} has no effect: the cluster allocates the addresses itself",
            ipam_driver(spec)
        ));
    }
    if has_config_from(spec) {
        messages.push(
            "the configuration network has no effect: an overlay has the same settings on every \
             node"
                .to_owned(),
        );
    }

    // Only the first subnet of each address family is used.
    let (ipv6, ipv4): (Vec<_>, Vec<_>) = requested_subnets(spec)
        .into_iter()
        .partition(IpamConfig::is_ipv6);
    for configs in [ipv4, ipv6] {
        let mut subnets = configs.into_iter().filter_map(|config| config.subnet);
        let first = subnets.next().unwrap_or_default();
        for subnet in subnets {
            messages.push(format!(
                "subnet {subnet} has no effect: the network uses only {first}"
            ));
        }
    }

    let ipam_options = spec.ipam.as_ref().and_then(|ipam| ipam.options.as_ref());
    for (key, _) in ipam_options.into_iter().flatten() {
        messages.push(format!("IPAM option {key} has no effect"));
    }

    messages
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

/// Creates a cluster network, or forwards the request if the network is for the engine.
pub async fn create(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    // The API version is not checked here. The engine checks it for forwarded requests.
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let mut spec: NetworkCreateRequest = request::json(&call.body)?;
    drop_unknown_keys(&mut spec).map_err(request::wrong_type)?;

    let name = spec.name.as_deref().unwrap_or_default();
    let driver = spec.driver.as_deref().unwrap_or_default();
    // A network that only holds settings always belongs to one engine.
    let is_for_cluster =
        (driver == OVERLAY || spec.scope == Some(Scope::Swarm)) && spec.config_only != Some(true);

    if is_for_cluster {
        consistency::before_command(api).await?;
    }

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
        // The bridge of a removed cluster network may still have the name.
        if let Some(local) = &api.deps.bridges
            && bridges::names_bridge(api, name).await
        {
            local.remove_if_unused(name).await;
        }

        let request = Request::from_parts(parts, Body::from(call.body));
        return forward(api, segments, request).await;
    }

    let ignored = validate_cluster_network(api, &spec, &existing).await?;
    create_cluster_network(api, &spec, ignored).await
}

/// Checks a new cluster network. Returns warnings for its ignored settings.
async fn validate_cluster_network(
    api: &Api,
    spec: &NetworkCreateRequest,
    existing: &[NetworkView],
) -> Result<Vec<Warning>, ApiError> {
    let driver = spec.driver.as_deref().unwrap_or_default();
    if driver.is_empty() {
        let swarm_text = "rpc error: code = InvalidArgument desc = driver name: if driver is \
            specified name is required";
        let error = ApiError::invalid_field("Driver", "expected a name, such as overlay");
        return Err(error.with_swarm_prefix(swarm_text));
    }

    check_config_from(spec)?;
    let ignored = if driver == OVERLAY {
        let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
        validate_overlay(spec, snapshot.network_status.settings.encrypted)?
    } else {
        validate_node_local(spec)?
    };

    let is_ingress = spec.ingress == Some(true);
    if is_ingress && let Some(view) = existing.iter().find(|view| view.is_ingress) {
        let id = view.object.public_id();
        let swarm_text = format!(
            "rpc error: code = AlreadyExists desc = ingress network ({id}) is already present"
        );
        return Err(ApiError::from(RequestError::IngressExists).with_swarm_prefix(&swarm_text));
    }

    let name = spec.name.as_deref().unwrap_or_default();
    let recreates_ingress = is_ingress && name == INGRESS_NETWORK;
    if PREDEFINED.contains(&name) && !recreates_ingress {
        let reason = format!("operation is not permitted on predefined {name} network");
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    Ok(ignored)
}

/// Writes a validated network. The response includes the warnings in `ignored`.
async fn create_cluster_network(
    api: &Api,
    spec: &NetworkCreateRequest,
    ignored: Vec<Warning>,
) -> ApiResult {
    let spec_json = json!(spec).to_string();
    let request = if spec.ingress == Some(true) {
        CoreRequest::CreateIngress { spec_json }
    } else {
        CoreRequest::CreateObject {
            kind: ObjectKind::Network,
            spec_json,
            data: Vec::new(),
        }
    };
    let mut receipt = api.agent.request(request).await?;

    // After a timeout the network exists anyway, and gets its subnet when there is a leader.
    let is_overlay = spec.driver.as_deref() == Some(OVERLAY);
    if is_overlay && let Ok(id) = receipt.id.parse() {
        let _ = tokio::time::timeout(SUBNET_TIMEOUT, wait_for_subnet(api, id)).await;
    }

    receipt.warnings.extend(ignored);
    response::network_created(receipt)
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
    for target in targets {
        if [HOST_NETWORK, BRIDGE_NETWORK].contains(&target.as_str()) {
            continue;
        }
        // The core rejects an unknown network when it validates the spec.
        let Some(view) = find_target(&cluster_networks, target) else {
            continue;
        };

        if view.is_ingress {
            return Err(explicit_ingress_error(&view.object.name));
        }
        *target = view.object.public_id().to_string();
    }

    Ok(())
}

/// Returns the network with the name `target`, or else the only one whose id starts with it.
fn find_target<'a>(networks: &'a [NetworkView], target: &str) -> Option<&'a NetworkView> {
    if let Some(view) = networks.iter().find(|view| view.object.name == target) {
        return Some(view);
    }

    let has_prefix = |view: &&NetworkView| view.object.public_id().to_string().starts_with(target);
    match networks.iter().filter(has_prefix).collect::<Vec<_>>()[..] {
        [only] => Some(only),
        _ => None,
    }
}

/// Returns the error for a service whose spec names the ingress network.
fn explicit_ingress_error(name: &str) -> ApiError {
    let swarm_text =
        format!("Service cannot be explicitly attached to the ingress network {name:?}");
    let error = SpecError::new(
        "TaskTemplate.Networks",
        "the ingress network is built in: publish a port instead",
    );
    service_error::to_api_error(
        error
            .in_swarm(SwarmError::InvalidArgument, swarm_text)
            .into(),
    )
}
