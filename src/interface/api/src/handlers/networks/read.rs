//! Handlers that list and inspect networks.
//!
//! Clients see the cluster network, and never its [bridge](super).

use super::{bridges, find, forward_unless_bridge, has_labels, list_cluster_networks};
use crate::filters::Filters;
use crate::render::networks::{driver, network, predefined_network};
use crate::render::raw_object::RawObject;
use crate::request::Query;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, passthrough};
use axum::extract::Request;
use peer_api_types::{Network, NetworkPeer, ResourceKind};
use peer_core::io::RequestError;
use peer_core::view::NetworkView;
use peer_model::engine::LABEL_NETWORK;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::is_node_local;
use peer_model::spec::{BRIDGE_NETWORK, HOST_NETWORK};
use peer_operations::SnapshotScope;
use peer_operations::engine_proxy::{self, FetchError};
use serde::Serialize;
use std::collections::BTreeSet;

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

/// Lists the cluster's networks, and then the engine's.
pub async fn list(api: &Api, request: Request) -> ApiResult {
    let query = Query::from_uri(request.uri())?;
    let filters = Filters::from_query(&query, FILTERS)?;
    let cluster_networks = list_cluster_networks(api).await?;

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

/// An entry of the network list. The engine's entries are relayed verbatim.
#[derive(Serialize)]
#[serde(untagged)]
enum ListedNetwork {
    Cluster(Box<Network>),
    Engine(RawObject),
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

/// Handles `GET /networks/{reference}`. With the parameter `scope`, it searches only the cluster
/// (`swarm`) or only the engine.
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
    // The ingress network only carries published ports, and has no network in the engine.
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

    // The engine may have an unrelated network with the same name.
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
