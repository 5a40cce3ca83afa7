//! Validation of the requests that change nodes or the settings of the cluster.

use super::write::{Action, Changes, ValidatedWrite};
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{RequestError, ResourceKind};
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::node::{Availability, NodeSpec};
use peer_model::record::{ClusterSettings, Hlc, Key, SwarmSettings, Value};
use peer_model::wire::version::Feature;
use std::collections::{BTreeMap, BTreeSet};

/// Validates a change of a node's availability or labels.
pub fn update(
    id: NodeId,
    version: Option<Hlc>,
    availability: Option<Availability>,
    labels: Option<BTreeMap<String, String>>,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    check_node_exists(id, cluster)?;
    let key = Key::NodeSpec(id);
    if version.is_some() && version != Some(cluster.store.index(&key).unwrap_or_default()) {
        return Err(RequestError::OutOfSequence);
    }
    let old = cluster.store.node_spec(id);
    let node_spec = NodeSpec {
        availability: availability.unwrap_or(old.availability),
        labels: labels.unwrap_or_else(|| old.labels.clone()),
        ..old
    };
    Ok(ValidatedWrite::new(id, key.clone(), vec![(key, Some(Value::NodeSpec(node_spec)))]))
}

/// Returns the change of a node's name, if it differs from the current one.
pub fn rename(id: NodeId, name: Option<String>, cluster: &ClusterState) -> Changes {
    let changed = name.filter(|name| name != cluster.store.node_name(id));
    changed.map(|name| (Key::NodeName(id), Some(Value::NodeName(name)))).into_iter().collect()
}

/// Validates the removal of a node.
pub fn remove(id: NodeId, force: bool, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    check_node_exists(id, cluster)?;
    let is_other_node = |node: NodeId| node != id && !cluster.members.is_removed(node);
    // A node that has just joined has members, but no records about them yet.
    if !cluster.store.nodes().into_iter().chain(cluster.members.ids()).any(is_other_node) {
        return Err(RequestError::LastNode { hostname: cluster.store.hostname(id) });
    }
    if cluster.members.is_present(id) && !force {
        return Err(RequestError::NodeNotDown { hostname: cluster.store.hostname(id) });
    }
    removal(id, cluster)
}

/// Validates the removal of a node that may be the last node, as when it leaves.
pub fn removal(id: NodeId, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    check_voter_removal(id, cluster)?;
    let node_spec = NodeSpec { removed: true, ..cluster.store.node_spec(id) };
    let key = Key::NodeSpec(id);
    Ok(ValidatedWrite::new(id, key.clone(), vec![(key, Some(Value::NodeSpec(node_spec)))]))
}

/// Checks that a live majority of the voters remains if the node is removed. `--force` does not
/// skip this check.
///
/// A removed node never votes again, so removing a voter without such a majority could leave the
/// cluster permanently without a leader. This also applies to a voter that is down, because it may
/// come back while the other failed voters do not. Of three voters with one down, only that one can
/// be removed. The leader does not drop it by itself (R8).
///
/// With two voters, neither can be removed: the leader is about to shrink the voter set to one
/// voter and could stall during that change. A sole voter can be removed, because another node
/// inherits its vote.
pub fn check_voter_removal(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    let voter_set = cluster.lease.voter_set();
    let voters = voter_set.voters.len();
    if voters < 2 || !voter_set.voters.contains(&id) {
        return Ok(());
    }
    let remaining: Vec<NodeId> =
        voter_set.voters.iter().copied().filter(|n| *n != id && cluster.members.is_reachable(*n)).collect();
    if voter_set.is_majority(&remaining) {
        return Ok(());
    }
    Err(RequestError::QuorumAtRisk { alive: remaining.len(), voters })
}

/// Checks that the node is a member of the cluster.
pub fn check_node_exists(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if cluster.is_member(id) { Ok(()) } else { Err(RequestError::not_found(ResourceKind::Node, id)) }
}

/// Validates a new join secret.
pub fn rotate_token(secret: String, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let settings = cluster.store.cluster_settings().ok_or(RequestError::SettingsMissing)?;
    let settings = ClusterSettings { join_secret: secret, ..settings.clone() };
    Ok(ValidatedWrite::new(cluster.id, Key::Cluster, vec![(Key::Cluster, Some(Value::Cluster(settings)))]))
}

/// Returns the write of a new salt for the metrics token.
pub fn rotate_metrics_token(salt: String, cluster: &ClusterState) -> ValidatedWrite {
    ValidatedWrite::new(cluster.id, Key::MetricsSalt, vec![(Key::MetricsSalt, Some(Value::MetricsSalt(salt)))])
}

/// Validates a change of the settings of Docker's `/swarm`.
pub fn update_swarm(
    version: Option<Hlc>,
    settings: SwarmSettings,
    task_history: usize,
    join_secret: Option<String>,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if version.is_some_and(|version| version != cluster.store.swarm_index()) {
        return Err(RequestError::OutOfSequence);
    }
    let mut changes = vec![(Key::SwarmSettings, Some(Value::SwarmSettings(settings)))];
    let task_history = task_history.min(limits::MAX_TASK_HISTORY);
    if task_history != cluster.store.task_history() {
        changes.push((Key::TaskHistoryLimit, Some(Value::TaskHistoryLimit(task_history as u32))));
    }
    if let Some(secret) = join_secret {
        changes.extend(rotate_token(secret, cluster)?.changes);
    }
    Ok(ValidatedWrite::new(cluster.id, Key::SwarmSettings, changes))
}

/// Checks that the quorum is lost, and selects new voters from the live nodes.
pub fn recover(cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    if cluster.has_quorum() {
        return Err(RequestError::NothingToRecover);
    }
    // Use this node and enough other live nodes for a voter set of odd size.
    let size = match cluster.members.reachable().count() + 1 {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };
    let others = cluster.members.reachable().take(size - 1);
    let voters: BTreeSet<NodeId> = others.chain([cluster.me()]).collect();
    Ok(ValidatedWrite::action(cluster.id, Key::VoterSet, Action::Recover(voters)))
}

/// Checks that every member supports `feature`. This includes members that are down, because they
/// may return, and members whose description has not arrived.
pub fn require(feature: Feature, cluster: &ClusterState) -> Result<(), RequestError> {
    if feature.since <= Feature::BASE.since {
        return Ok(());
    }
    let others = cluster.members.others().map(|member| member.node);
    let members: BTreeSet<NodeId> = others.chain(cluster.store.nodes()).collect();
    let is_outdated = |node: &NodeId| {
        !cluster.members.is_removed(*node)
            && cluster.store.description(*node).is_none_or(|description| description.protocol.max < feature.since)
    };
    let mut nodes: Vec<String> = members.into_iter().filter(is_outdated).map(|n| cluster.store.hostname(n)).collect();
    nodes.sort_unstable();
    if nodes.is_empty() { Ok(()) } else { Err(RequestError::UpgradeRequired { feature, nodes }) }
}
