//! The nodes that can have a copy, and the check of a new label against them.

use super::groups::volumes_by_replica;
use super::sets;
use crate::machinery::query::list_names;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StandbyError};
use peer_model::ids::NodeId;
use peer_model::services::Service;
use peer_model::spec::{STANDBY_LABEL, ServiceSpec, StandbyMode};
use peer_model::trust::Role;
use peer_model::volumes::standby::StandbySupport;
use peer_scheduler::NodeInfo;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The number of full nodes with which the cluster keeps its quorum after the loss of any one.
const FULL_NODES_FOR_AUTO: usize = 3;

/// Returns why a node cannot have a copy for the services with these `specs`, if it cannot. The
/// node's liveness and availability do not count.
pub fn obstacle<'a>(
    node: &NodeInfo,
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
) -> Option<String> {
    if let Some(reason) = node.standby_obstacle() {
        return Some(reason.to_owned());
    }

    let excluding = specs.into_iter().find(|spec| !node.meets_placement(spec))?;
    Some(format!(
        "the constraints of service {} exclude it: remove them, because peer keeps a task with its \
         data anyway",
        excluding.name
    ))
}

/// Describes why no node but `primary` can have a copy for the services with these `specs`.
pub fn describe_obstacles(
    nodes: &BTreeMap<NodeId, NodeInfo>,
    primary: Option<NodeId>,
    specs: &[&ServiceSpec],
) -> String {
    let mut hosts_by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in members(nodes).filter(|node| Some(node.id) != primary) {
        if let Some(reason) = obstacle(node, specs.iter().copied()) {
            let hosts = hosts_by_reason.entry(reason).or_default();
            hosts.push(node.description.hostname.clone());
        }
    }

    // The most frequent reason is the one whose fix gains the most nodes.
    let most_frequent = hosts_by_reason
        .into_iter()
        .max_by_key(|(_, hosts)| hosts.len());
    match most_frequent {
        Some((reason, hosts)) => format!("{} cannot have it, because {reason}", list_names(hosts)),
        None => "start or activate another node, or add one with `peer node add`".to_owned(),
    }
}

/// Checks the label of the spec `new` of an existing `service`, or of a new one. A label that the
/// `old` spec has too is not checked against the nodes, so that a lost node blocks no update.
pub fn check_label(
    new: &ServiceSpec,
    old: Option<&ServiceSpec>,
    service: Option<&Service>,
    store: &Store,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Result<(), RequestError> {
    // An earlier release has accepted any label with this key.
    let had_same_fault = old.is_some_and(|old| old.check_standby() == new.check_standby());
    if !had_same_fault {
        new.check_standby()?;
    }

    let Some(mode) = new.standby() else {
        return Ok(());
    };
    let is_unchanged = old
        .is_some_and(|old| old.standby() == Some(mode) && old.task.placement == new.task.placement);
    if is_unchanged {
        return Ok(());
    }

    let field = format!("Labels.{STANDBY_LABEL}");
    match cluster_obstacle(new, mode, service, store, nodes) {
        Some(reason) => Err(RequestError::invalid_field(&field, reason)),
        None => Ok(()),
    }
}

/// Returns why the cluster cannot give the service with this `spec` a standby, if it cannot.
fn cluster_obstacle(
    spec: &ServiceSpec,
    mode: StandbyMode,
    service: Option<&Service>,
    store: &Store,
    nodes: &BTreeMap<NodeId, NodeInfo>,
) -> Option<String> {
    for node in data_nodes(spec, service, store) {
        if let Some(node) = nodes.get(&node)
            && let Some(reason) = node.standby_obstacle()
        {
            let host = &node.description.hostname;
            return Some(format!(
                "the data is on {host}, which cannot convert it, because {reason}"
            ));
        }
    }

    let suitable = members(nodes).filter(|node| obstacle(node, [spec]).is_none());
    if suitable.count() < 2 {
        let obstacles = describe_obstacles(nodes, None, &[spec]);
        return Some(format!("a standby needs a second node: {obstacles}"));
    }

    let full_nodes = members(nodes).filter(|node| node.role != Some(Role::Worker));
    if mode == StandbyMode::Auto && full_nodes.count() < FULL_NODES_FOR_AUTO {
        return Some(format!(
            "an automatic failover needs {FULL_NODES_FOR_AUTO} full nodes, to keep a quorum: add \
             a node, or use {STANDBY_LABEL}=manual"
        ));
    }
    None
}

/// Returns the nodes that have data which the service with this `spec` would write to.
fn data_nodes(spec: &ServiceSpec, service: Option<&Service>, store: &Store) -> BTreeSet<NodeId> {
    let mut names: Vec<String> = Vec::new();
    match service {
        Some(service) => {
            for volumes in volumes_by_replica(service, spec, store) {
                names.extend(volumes.iter().cloned());
            }
        }
        None => {
            let written = spec
                .plain_claims()
                .into_iter()
                .filter(|claim| claim.binds());
            names.extend(written.map(|claim| claim.name));
        }
    }

    let bindings = names.iter().filter_map(|name| store.volume(name));
    bindings.map(|binding| binding.node).collect()
}

/// Refuses to make a worker of a node that has a primary or a standby. A node that is down has no
/// copy that the cluster could use, and an operator may need to revoke its rights.
pub fn check_demotion(node: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if !cluster.members.is_present(node) {
        return Ok(());
    }

    let mut sets = sets::all(&cluster.store).into_values();
    match sets.find(|set| set.node == node || set.replication.standby == Some(node)) {
        Some(set) => Err(RequestError::Standby(StandbyError::HasCopy {
            volume: set.name().to_owned(),
            hostname: cluster.store.hostname(node),
        })),
        None => Ok(()),
    }
}

/// Returns true if the node has reported that it cannot have copies. An agent that has just started
/// has not reported anything.
pub fn has_lost_support(node: &NodeInfo) -> bool {
    node.description.standby_support != StandbySupport::Unknown && node.standby_obstacle().is_some()
}

fn members(nodes: &BTreeMap<NodeId, NodeInfo>) -> impl Iterator<Item = &NodeInfo> {
    nodes.values().filter(|node| !node.spec.removed)
}
