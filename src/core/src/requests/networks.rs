//! Validation of networks and of the cluster's network settings.

use super::write::ValidatedWrite;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{RequestError, Warning, WarningCode};
use peer_model::ids::ObjectId;
use peer_model::network::{NetworkSettings, NetworkSpec, NetworkSupport, is_node_local};
use peer_model::object::{Object, ObjectKind, parse_object_meta};
use peer_model::record::{Key, Value};
use peer_model::spec::PublishMode;
use peer_model::time::Now;
use peer_network::allocator::{SubnetError, SubnetPlan};

/// Checks that the leader can give a new network its subnet. Returns a warning if some nodes will
/// not be connected to the network.
pub fn check(network: &Object, cluster: &ClusterState) -> Result<Vec<Warning>, RequestError> {
    if is_node_local(&network.spec_json) {
        return Ok(Vec::new());
    }
    let spec = NetworkSpec::parse(&network.spec_json).map_err(SubnetError::from)?;
    SubnetPlan::new(&cluster.allocator_input()).choose(network.id, &spec)?;
    Ok(local_networks_warning(cluster).into_iter().collect())
}

fn local_networks_warning(cluster: &ClusterState) -> Option<Warning> {
    let members = cluster
        .store
        .nodes()
        .into_iter()
        .filter(|node| !cluster.members.is_removed(*node));
    let mut unavailable = members
        .filter_map(|node| cluster.store.description(node))
        .filter_map(|d| match &d.network {
            NetworkSupport::Unavailable(reason) => Some((&d.hostname, reason)),
            NetworkSupport::Available(_) => None,
        });
    let (hostname, reason) = unavailable.next()?;
    let others = match unavailable.count() {
        0 => String::new(),
        1 => " and 1 other node".to_owned(),
        count => format!(" and {count} other nodes"),
    };
    let message = format!(
        "the cluster network is unavailable on {hostname}{others} ({reason}): containers there reach only containers on the same node"
    );
    Some(Warning::new(WarningCode::NetworksAreLocal, message))
}

/// Checks that no standalone container uses the network. Containers on a node that is down do not
/// count, because the operator cannot stop them.
pub fn check_unused(network: &Object, cluster: &ClusterState) -> Result<(), RequestError> {
    for node in cluster
        .store
        .nodes()
        .into_iter()
        .filter(|node| cluster.members.is_present(*node))
    {
        let mut containers = cluster
            .store
            .attachments(node)
            .into_iter()
            .flat_map(|record| &record.containers);
        if let Some(container) =
            containers.find(|container| container.networks.contains_key(&network.id))
        {
            let (network, container) = (network.name.clone(), container.name.clone());
            return Err(RequestError::NetworkInUse {
                network,
                container,
                hostname: cluster.store.hostname(node),
            });
        }
    }
    Ok(())
}

/// Validates new network settings. Existing networks keep their subnets.
pub fn set_settings(
    settings: NetworkSettings,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    settings.validate().map_err(SubnetError::from)?;
    let changes = vec![(Key::NetworkSettings, Some(Value::NetworkSettings(settings)))];
    Ok(ValidatedWrite::new(
        cluster.id,
        Key::NetworkSettings,
        changes,
    ))
}

/// Validates a new ingress network.
pub fn create_ingress(
    spec_json: String,
    cluster: &ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let (id, kind) = (ObjectId::ingress(cluster.id), ObjectKind::Network);
    if !cluster.store.is_ingress_removed() {
        return Err(RequestError::IngressExists);
    }
    let meta = parse_object_meta(&spec_json)?;
    if let Some(subnet) = NetworkSpec::parse(&spec_json)
        .map_err(SubnetError::from)?
        .subnet
    {
        SubnetPlan::new(&cluster.allocator_input()).check_for_ingress(subnet)?;
    }
    let (name, labels, created) = (meta.name, meta.labels, now.wall);
    let network = Object {
        id,
        kind,
        name,
        labels,
        spec_json,
        data: Vec::new(),
        created,
        updated: created,
    };
    Ok(write_ingress(Some(network)))
}

/// Validates the removal of the ingress network. Its subnet stays allocated.
pub fn remove_ingress(cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let ports_of = |service| cluster.specs.effective_ports(service, &cluster.store);
    match cluster.store.services().find(|service| {
        ports_of(*service)
            .iter()
            .any(|port| port.mode == PublishMode::Ingress)
    }) {
        Some(service) => Err(RequestError::IngressInUse {
            service: service.name.clone(),
            id: service.public_id(),
        }),
        None => Ok(write_ingress(None)),
    }
}

fn write_ingress(network: Option<Object>) -> ValidatedWrite {
    let id = network
        .as_ref()
        .map(|network| network.public_id().to_string())
        .unwrap_or_default();
    let changes = vec![(Key::IngressNetwork, Some(Value::IngressNetwork(network)))];
    ValidatedWrite::new(id, Key::IngressNetwork, changes)
}
