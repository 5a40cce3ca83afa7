//! Validation of networks and of the cluster's network settings.
//!
//! The *cluster network* is the tunnel between the nodes, over which overlay networks span the
//! cluster. A node-local network does not use it.
//!
//! A `define_` function returns a command's `Definition`: its name in the audit log, and the
//! validation that the leader runs.

use super::creation;
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_model::ids::ObjectId;
use peer_model::networks::{NetworkSettingsChange, NetworkSpec, NetworkSupport, is_node_local};
use peer_model::record::{Key, Value};
use peer_model::secrets::{Object, ObjectKind, parse_object_meta};
use peer_model::spec::PublishMode;
use peer_model::time::Now;
use peer_network::allocator::{SubnetError, SubnetPlan};

/// Validates a new network, and returns its warnings.
pub fn check(network: &Object, cluster: &ClusterState) -> Result<Vec<Warning>, RequestError> {
    let ignored = creation::check(&network.spec_json, cluster)?;

    let mut warnings = check_subnet(network, cluster)?;
    warnings.extend(ignored);
    Ok(warnings)
}

/// Checks that the leader can give a new network its subnet. Returns warnings if some nodes will
/// not be connected to the network, or if the subnet hides a part of a node's route.
fn check_subnet(network: &Object, cluster: &ClusterState) -> Result<Vec<Warning>, RequestError> {
    if is_node_local(&network.spec_json) {
        return Ok(Vec::new());
    }

    // The chosen subnet is discarded, because only the leader allocates one.
    let spec = NetworkSpec::parse(&network.spec_json).map_err(SubnetError::from)?;
    let input = cluster.allocator_input();
    let plan = SubnetPlan::new(&input);
    let subnet = plan.choose(network.id, &spec)?;

    let mut warnings = Vec::from_iter(local_networks_warning(cluster));
    if let Some((route, node)) = plan.overlapping_route(subnet) {
        // The nodes report only the destinations of their routes, so a route to an engine's bridge
        // looks like any other.
        let message = format!(
            "subnet {subnet} is inside the route to {route} on {node}: if that is a local Docker \
             network, such as docker0, the node will reject every task on this network, and you \
             must choose another subnet; otherwise a node that uses the network cannot reach other \
             machines in {subnet}"
        );
        warnings.push(Warning::new(WarningCode::SubnetOverlap, message));
    }
    Ok(warnings)
}

/// Returns a warning if some members take no part in the cluster network. It names the first one.
fn local_networks_warning(cluster: &ClusterState) -> Option<Warning> {
    let mut unavailable = Vec::new();
    for node in cluster.store.nodes() {
        if !cluster.members.is_removed(node)
            && let Some(description) = cluster.store.description(node)
            && let NetworkSupport::Unavailable(reason) = &description.network
        {
            unavailable.push((&description.hostname, reason));
        }
    }

    let (hostname, reason) = unavailable.first()?;
    let others = match unavailable.len() - 1 {
        0 => String::new(),
        1 => " and 1 other node".to_owned(),
        count => format!(" and {count} other nodes"),
    };
    let message = format!(
        "the cluster network is unavailable on {hostname}{others} ({reason}): containers there \
         reach only containers on the same node"
    );
    Some(Warning::new(WarningCode::NetworksAreLocal, message))
}

/// Checks that no standalone container uses the network. Containers on a node that is down do not
/// count, because the operator cannot stop them.
pub fn check_unused(network: &Object, cluster: &ClusterState) -> Result<(), RequestError> {
    for node in cluster.store.nodes() {
        if !cluster.members.is_present(node) {
            continue;
        }
        let Some(attachments) = cluster.store.attachments(node) else {
            continue;
        };

        for container in &attachments.containers {
            if container.networks.contains_key(&network.id) {
                return Err(RequestError::NetworkInUse {
                    network: network.name.clone(),
                    container: container.name.clone(),
                    hostname: cluster.store.hostname(node),
                });
            }
        }

        // A container is about to start on the network, and is not listed yet.
        if attachments.starting.contains(&network.id) {
            return Err(RequestError::NetworkInUse {
                network: network.name.clone(),
                container: "(starting)".to_owned(),
                hostname: cluster.store.hostname(node),
            });
        }
    }
    Ok(())
}

/// Defines a change of the network settings.
pub fn define_set_settings(change: &NetworkSettingsChange) -> Definition<'_> {
    Definition::new("cluster.update-network", move |context| {
        set_settings(change, context.cluster)
    })
}

/// Validates a change of the network settings. Existing networks keep their subnets.
fn set_settings(
    change: &NetworkSettingsChange,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = cluster.store.network_settings();
    let settings = change.apply_to(old).map_err(SubnetError::from)?;

    let value = Value::NetworkSettings(settings);
    Ok(ValidatedWrite::put(cluster.id, Key::NetworkSettings, value))
}

/// Defines the creation of the ingress network.
pub fn define_create_ingress(spec_json: &str) -> Definition<'_> {
    Definition::new("network.create", move |context| {
        create_ingress(spec_json.to_owned(), context.cluster, context.now)
    })
}

/// Validates a new ingress network.
fn create_ingress(
    spec_json: String,
    cluster: &ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let ignored = creation::check(&spec_json, cluster)?;
    if !cluster.store.is_ingress_removed() {
        return Err(RequestError::IngressExists);
    }

    let meta = parse_object_meta(&spec_json)?;
    let spec = NetworkSpec::parse(&spec_json).map_err(SubnetError::from)?;
    if let Some(subnet) = spec.subnet {
        SubnetPlan::new(&cluster.allocator_input()).check_for_ingress(subnet)?;
    }

    let network = Object {
        id: ObjectId::ingress(cluster.id),
        kind: ObjectKind::Network,
        name: meta.name,
        labels: meta.labels,
        spec_json,
        data: Vec::new(),
        created: now.wall,
        updated: now.wall,
    };
    Ok(write_ingress(Some(network)).warn(ignored))
}

/// Defines the removal of the ingress network.
pub fn define_remove_ingress() -> Definition<'static> {
    Definition::new("network.remove", |context| remove_ingress(context.cluster))
}

/// Validates the removal of the ingress network. Its subnet stays allocated.
fn remove_ingress(cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    for service in cluster.store.services() {
        if service
            .ports
            .iter()
            .any(|port| port.mode == PublishMode::Ingress)
        {
            return Err(RequestError::IngressInUse {
                service: service.name.clone(),
                id: service.public_id(),
            });
        }
    }

    Ok(write_ingress(None))
}

/// Returns the write of the ingress network. A removal is stored as the value `None`, because a
/// missing record stands for the built-in network.
fn write_ingress(network: Option<Object>) -> ValidatedWrite {
    let id = network
        .as_ref()
        .map(|network| network.public_id().to_string())
        .unwrap_or_default();
    ValidatedWrite::put(id, Key::IngressNetwork, Value::IngressNetwork(network))
}
