//! Standalone containers on cluster networks (`docker run --network`).
//!
//! The engine runs these containers. Before it receives a request that attaches one, the agent gets
//! the node's *block*, its share of the network's addresses, from the leader. It also creates the
//! *bridge*, which is the engine's network that implements the cluster network on this node.
//!
//! The node's *router* connects the bridges to the other nodes. A container that is created on a
//! cluster network gets the router as its first DNS server. The engine driver redirects the queries
//! of a container that is connected later.

use crate::containers::with_cluster_network_ids;
use crate::handlers::networks::attach::attach;
use crate::handlers::networks::{PREDEFINED, forward, ingress_error};
use crate::passthrough::empty_request;
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest};
use crate::response::{ApiError, ApiResult};
use crate::{Api, passthrough};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use peer_api_types::{NetworkCreateRequest, percent_encode};
use peer_core::Core;
use peer_core::view::ObjectView;
use peer_engine::Bridges;
use peer_engine::docker::networks::{NetworkGuard, name_beside_swarm};
use peer_engine::docker::{NetworkRequest, dns};
use peer_model::ids::ObjectId;
use peer_model::networks::{INGRESS_NETWORK, Ipv4Net, OverlayAttachment, is_node_local};
use peer_model::secrets::{Object, ObjectKind, ResolvedNetwork};
use peer_model::spec::DnsConfig;
use peer_network::table::Address;
use peer_network::table::Target;
use peer_operations::SnapshotScope;
use peer_operations::engine_proxy::EngineProxy;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a request waits for the leader to allocate this node's addresses.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);
const ALLOCATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The fields of `POST /containers/create` that concern networks.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CreateBody {
    host_config: Option<HostConfig>,
    networking_config: Option<NetworkingConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: Option<String>,
    dns: Option<Vec<String>>,
    dns_search: Option<Vec<String>>,
    dns_options: Option<Vec<String>>,
    binds: Option<Vec<String>>,
    mounts: Option<Vec<RawObject>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkingConfig {
    endpoints_config: Option<BTreeMap<String, Option<EndpointConfig>>>,
}

/// The fields of `POST /networks/{id}/connect` that concern addresses.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConnectBody {
    endpoint_config: Option<EndpointConfig>,
}

/// The fields of `GET /containers/{id}/json` that concern addresses.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct InspectBody {
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    networks: BTreeMap<String, Option<EndpointConfig>>,
}

#[derive(Deserialize)]
struct EndpointConfig {
    #[serde(rename = "IPAMConfig")]
    ipam: Option<EndpointIpam>,
}

#[derive(Deserialize)]
struct EndpointIpam {
    #[serde(rename = "IPv4Address")]
    address: Option<String>,
}

/// Returns the address that the client chose with `--ip`. The engine reports a malformed one.
fn static_address(endpoint: Option<EndpointConfig>) -> Option<Ipv4Addr> {
    endpoint?.ipam?.address?.parse().ok()
}

/// The cluster networks of one request. They stay available on this node while this value exists.
#[derive(Default)]
struct PreparedNetworks {
    networks: Vec<ResolvedNetwork>,
    /// Each reports a network as in use, so that the leader allocates this node's block on it.
    _requests: Vec<NetworkRequest>,
    /// Prevents the removal of the bridges.
    guard: Option<NetworkGuard>,
}

impl PreparedNetworks {
    /// Returns the name of a network's bridge, which has a suffix if the engine is in a Swarm.
    fn bridge_name(&self, name: &str) -> String {
        self.guard
            .as_ref()
            .map_or(name, |guard| guard.engine_name(name))
            .to_owned()
    }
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
            if name == object.name || name == name_beside_swarm(&object.name) {
                check_static_address(api, object.id, address).await?;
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

/// Makes the cluster networks among `endpoints` available on this node. `endpoints` maps a
/// network's name to the container's static address on it.
async fn prepare_networks(
    api: &Api,
    endpoints: BTreeMap<String, Option<Ipv4Addr>>,
) -> Result<PreparedNetworks, ApiError> {
    if endpoints.contains_key(INGRESS_NETWORK) {
        return Err(ingress_error());
    }

    let is_custom = endpoints
        .keys()
        .any(|name| !PREDEFINED.contains(&name.as_str()));
    let Some(bridges) = api.deps.bridges.as_ref().filter(|_| is_custom) else {
        return Ok(PreparedNetworks::default());
    };

    let mut resolved = Vec::new();
    for ObjectView { object, .. } in networks(api).await? {
        if endpoints.contains_key(&object.name) {
            resolved.push(resolve_attachable(object)?);
        }
    }

    let mut requests = Vec::new();
    if bridges.has_router() {
        for network in &resolved {
            requests.push(bridges.request(network.id));
        }

        for network in &mut resolved {
            if network.spec_json.as_deref().is_some_and(is_node_local) {
                continue;
            }
            let address = endpoints.get(&network.name).copied().flatten();
            network.overlay = Some(await_attachment(api, network, address).await?);
        }
    }

    let guard = bridges.ensure(&resolved).await.map_err(|error| {
        ApiError::unavailable(format!(
            "cannot create the cluster network on this node: {error}"
        ))
    })?;

    // The network table has a network's addresses only now that the router is connected to it.
    for network in &resolved {
        if let Some(address) = network.overlay.as_ref().and_then(|overlay| overlay.address) {
            check_static_address(api, network.id, address).await?;
        }
    }

    Ok(PreparedNetworks {
        networks: resolved,
        _requests: requests,
        guard: Some(guard),
    })
}

/// Converts a network for the engine driver. Fails unless standalone containers may attach to it.
fn resolve_attachable(network: Object) -> Result<ResolvedNetwork, ApiError> {
    let spec: NetworkCreateRequest = serde_json::from_str(&network.spec_json).unwrap_or_default();
    if spec.attachable != Some(true) {
        let reason = format!(
            "network {} not manually attachable: create it with --attachable",
            network.name
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    Ok(ResolvedNetwork {
        id: network.id,
        name: network.name,
        spec_json: Some(network.spec_json),
        aliases: Vec::new(),
        driver_options: Default::default(),
        overlay: None,
    })
}

/// Waits until the leader has allocated this node's block on `network`.
async fn await_attachment(
    api: &Api,
    network: &ResolvedNetwork,
    address: Option<Ipv4Addr>,
) -> Result<OverlayAttachment, ApiError> {
    let name = &network.name;
    let deadline = Instant::now() + ALLOCATION_TIMEOUT;

    while Instant::now() < deadline {
        let id = network.id;
        let querying = api
            .agent
            .query(move |core| core.query().standalone_attachment(id));
        let Some(attachment) = querying.await? else {
            sleep(ALLOCATION_POLL_INTERVAL).await;
            continue;
        };

        // A container with a static address needs no block.
        if attachment.block.is_none() && address.is_none() {
            return Err(ApiError::unavailable(format!(
                "network {name} has no free addresses for this node in {}: use a larger subnet, or \
                 set --ip",
                attachment.subnet.range
            )));
        }
        return Ok(OverlayAttachment {
            address,
            ..attachment
        });
    }

    let cluster = api.agent.snapshot(SnapshotScope::CLUSTER).await?.cluster;
    let reason = if cluster.leader.is_some() && cluster.has_quorum {
        format!(
            "the leader has not allocated any; check that the network has a subnet with peer \
             network inspect {name}"
        )
    } else {
        "the cluster has no leader to allocate them; see peer status".to_owned()
    };
    Err(ApiError::unavailable(format!(
        "this node has no addresses on network {name}: {reason}"
    )))
}

/// Rejects a static address that is in use elsewhere. The engine detects only local conflicts.
async fn check_static_address(
    api: &Api,
    network: ObjectId,
    address: Ipv4Addr,
) -> Result<(), ApiError> {
    let querying = api.agent.query(move |core| table_entry(core, address));
    let Some(entry) = querying.await? else {
        return Ok(());
    };

    let is_local_container = matches!(entry.target, Target::Container(_));
    if entry.network != network || is_local_container {
        return Ok(());
    }

    let user = entry.name.unwrap_or_else(|| "another node".to_owned());
    let reason = format!("address {address} is in use by {user}: choose another address");
    Err(ApiError::new(StatusCode::CONFLICT, reason))
}

/// Makes the router the first DNS server of a container that is created on `networks`.
fn use_cluster_dns(
    bridges: &Bridges,
    networks: &[ResolvedNetwork],
    host: HostConfig,
    container: &mut RawObject,
) -> Result<(), ApiError> {
    if networks.iter().all(|network| network.overlay.is_none()) {
        return Ok(());
    }

    let own = DnsConfig {
        servers: host.dns.unwrap_or_default(),
        search: host.dns_search.unwrap_or_default(),
        options: host.dns_options.unwrap_or_default(),
    };
    let mut mounts = host.mounts.unwrap_or_default();

    let mount = bridges
        .resolv_conf_mount(networks, &own)
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    // If the container needs a `resolv.conf` of its own, its DNS options belong only in that file.
    // An `ndots` option would stop the engine's resolver from forwarding names to the router.
    let hides_options = mount.is_some();
    let has_own_file = mounts_resolv_conf(&host.binds.unwrap_or_default(), &mounts);
    let mount = mount
        .filter(|_| !has_own_file)
        .and_then(|mount| RawObject::parse(&serde_json::to_string(&mount).ok()?));

    container.set_default("HostConfig", &RawObject::default());
    container.edit_object("HostConfig", |host| {
        host.set("Dns", &dns::servers(networks, &own.servers));
        if hides_options {
            host.set("DnsOptions", &dns::engine_options());
        }
        if let Some(mount) = mount {
            mounts.push(mount);
            host.set("Mounts", &mounts);
        }
    });

    Ok(())
}

/// Returns whether the client already mounts a file of its own as `/etc/resolv.conf`.
fn mounts_resolv_conf(binds: &[String], mounts: &[RawObject]) -> bool {
    let bind_targets = binds.iter().filter_map(|bind| bind.split(':').nth(1));
    let mount_targets = mounts
        .iter()
        .filter_map(|mount| mount.get("Target"))
        .map(|json| json.trim_matches('"'));

    bind_targets
        .chain(mount_targets)
        .any(|target| target == dns::RESOLV_CONF)
}

/// Returns the most specific entry of this node's network table that covers `address`.
fn table_entry(core: &Core, address: Ipv4Addr) -> Option<Address> {
    let addresses = &core.query().network_table()?.addresses;
    let mut prefixes = std::iter::successors(Some(Ipv4Net::from(address)), Ipv4Net::supernet);
    prefixes.find_map(|prefix| addresses.get(&prefix)).cloned()
}
