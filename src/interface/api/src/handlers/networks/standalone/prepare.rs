//! Makes cluster networks available on this node before a standalone container attaches to them.
//!
//! The leader allocates the node's [block](super). The node then creates the bridge. The *network
//! table* is the router's list of addresses.

use super::networks;
use crate::Api;
use crate::handlers::networks::ingress_error;
use crate::response::ApiError;
use axum::http::StatusCode;
use peer_api_types::NetworkCreateRequest;
use peer_core::Core;
use peer_core::view::ObjectView;
use peer_engine::docker::NetworkRequest;
use peer_engine::docker::networks::NetworkGuard;
use peer_model::ids::ObjectId;
use peer_model::networks::request::PREDEFINED_NETWORKS;
use peer_model::networks::{INGRESS_NETWORK, Ipv4Net, OverlayAttachment, is_node_local};
use peer_model::secrets::{Object, ResolvedNetwork};
use peer_network::table::{Address, Target};
use peer_operations::SnapshotScope;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a request waits for the leader to allocate this node's addresses.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);
const ALLOCATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The cluster networks of one request. They stay available on this node while this value exists.
#[derive(Default)]
pub(super) struct PreparedNetworks {
    pub(super) networks: Vec<ResolvedNetwork>,
    /// Each reports a network as in use, so that the leader allocates this node's block on it.
    _requests: Vec<NetworkRequest>,
    /// Prevents the removal of the bridges.
    guard: Option<NetworkGuard>,
}

impl PreparedNetworks {
    /// Returns the name of a network's bridge, which has a suffix if the engine is in a Swarm.
    pub(super) fn bridge_name(&self, name: &str) -> String {
        self.guard
            .as_ref()
            .map_or(name, |guard| guard.engine_name(name))
            .to_owned()
    }
}

/// Makes the cluster networks among `endpoints` available on this node. `endpoints` maps a
/// network's name to the container's static address on it.
pub(super) async fn prepare_networks(
    api: &Api,
    endpoints: BTreeMap<String, Option<Ipv4Addr>>,
) -> Result<PreparedNetworks, ApiError> {
    if endpoints.contains_key(INGRESS_NETWORK) {
        return Err(ingress_error());
    }

    // A node without a Docker Engine has no bridges to prepare.
    let Some(bridges) = &api.deps.bridges else {
        return Ok(PreparedNetworks::default());
    };
    let are_all_predefined = endpoints
        .keys()
        .all(|name| PREDEFINED_NETWORKS.contains(&name.as_str()));
    if are_all_predefined {
        return Ok(PreparedNetworks::default());
    }

    let mut resolved = Vec::new();
    for ObjectView { object, .. } in networks(api).await? {
        if endpoints.contains_key(&object.name) {
            resolved.push(resolve_attachable(object)?);
        }
    }

    // Only a node with a router gets addresses from the leader, and only on an overlay.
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
            check_address_is_free(api, network.id, address).await?;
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
        // The leader's allocation has not arrived yet.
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
pub(super) async fn check_address_is_free(
    api: &Api,
    network: ObjectId,
    address: Ipv4Addr,
) -> Result<(), ApiError> {
    let querying = api.agent.query(move |core| table_entry(core, address));
    let Some(entry) = querying.await? else {
        return Ok(());
    };

    let is_local_container = matches!(entry.target, Target::Container(_));
    // An entry of another network is no conflict, and the engine checks its own containers.
    if entry.network != network || is_local_container {
        return Ok(());
    }

    let user = entry.name.unwrap_or_else(|| "another node".to_owned());
    let reason = format!("address {address} is in use by {user}: choose another address");
    Err(ApiError::new(StatusCode::CONFLICT, reason))
}

/// Returns the most specific entry of this node's network table that covers `address`.
fn table_entry(core: &Core, address: Ipv4Addr) -> Option<Address> {
    let addresses = &core.query().network_table()?.addresses;
    let mut prefixes = std::iter::successors(Some(Ipv4Net::from(address)), Ipv4Net::supernet);
    prefixes.find_map(|prefix| addresses.get(&prefix)).cloned()
}
