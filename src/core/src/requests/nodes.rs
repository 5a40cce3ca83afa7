//! Validation of the requests that change nodes or the settings of the cluster.
//!
//! A *worker* is a node that may only run tasks. All other nodes are *full nodes*. A *demotion*
//! makes a full node a worker, and a *promotion* does the reverse. The *voters* are the full nodes
//! that elect the leader, and a *quorum* is a majority of them. The leader aims for one, three or
//! five voters, and passes through an even number because it changes one voter at a time. R8 is a
//! lease rule in `ARCHITECTURE.md`.
//!
//! A *member* is a node that has not been removed. It is *reachable* if the failure detector
//! considers it alive or suspect. It is *present* unless it is down, so a node whose agent was
//! stopped gracefully is present but not reachable. A node's *admission* is the record that holds
//! its role. `probes::hit` only marks a branch for the simulator's tests.
//!
//! Invariant: a removal or a demotion is refused if, as far as this node can see, the remaining
//! nodes could not elect a leader afterwards.

use super::write::{Action, Changes, ValidatedWrite};
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{RequestError, ResourceKind};
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::node::{Availability, NodeSpec};
use peer_model::probes;
use peer_model::record::{Hlc, Key, SwarmSettings, Value};
use peer_model::trust::{Admission, Role};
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
    Ok(ValidatedWrite::put(id, key, Value::NodeSpec(node_spec)))
}

/// Returns the change of a node's name, if it differs from the current one.
pub fn rename(id: NodeId, name: Option<String>, cluster: &ClusterState) -> Changes {
    match name {
        Some(name) if name != cluster.store.node_name(id) => {
            vec![(Key::NodeName(id), Some(Value::NodeName(name)))]
        }
        _ => Changes::new(),
    }
}

/// Validates a promotion or a demotion. Returns no change if the node already has the role.
pub fn change_role(
    id: NodeId,
    role: Option<Role>,
    cluster: &ClusterState,
) -> Result<Changes, RequestError> {
    let Some(role) = role.filter(|role| *role != cluster.role(id)) else {
        return Ok(Changes::new());
    };
    // The admission has not been replicated to this node yet. The error makes the client try again.
    let Some(old) = cluster.store.admission(id) else {
        return Err(RequestError::SettingsMissing);
    };
    if role == Role::Worker {
        check_demotion(id, cluster)?;
    }

    let admission = Admission {
        role,
        ..old.clone()
    };
    Ok(vec![(
        Key::Admission(id),
        Some(Value::Admission(admission)),
    )])
}

/// Checks that the cluster can still elect a leader once the node is a worker.
fn check_demotion(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if !has_other_full_node(id, cluster) {
        return Err(RequestError::DemotesLastFullNode);
    }

    // Only the sole voter itself can end its lease and pass on all of its writes.
    let is_me = id == cluster.me();
    if !is_me && is_sole_voter(id, cluster) {
        return Err(RequestError::DemotesSoleVoter {
            hostname: cluster.store.hostname(id),
        });
    }

    // No full node could take over from this node.
    if is_me && !reaches_full_node(cluster) {
        return Err(RequestError::DemotionLosesQuorum);
    }

    // A quorum is needed both now and without the node.
    if !cluster.has_quorum() || check_voter_removal(id, cluster).is_err() {
        return Err(RequestError::DemotionLosesQuorum);
    }

    Ok(())
}

/// Validates the removal of a node by an operator. Without `force`, the node must be down.
pub fn remove(
    id: NodeId,
    force: bool,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    check_node_exists(id, cluster)?;

    // A node that has just joined has members, but no records about them yet.
    let mut nodes = cluster
        .store
        .nodes()
        .into_iter()
        .chain(cluster.members.ids());
    let has_other_node = nodes.any(|node| node != id && !cluster.members.is_removed(node));
    if !has_other_node {
        return Err(RequestError::LastNode {
            hostname: cluster.store.hostname(id),
        });
    }

    if cluster.members.is_present(id) && !force {
        return Err(RequestError::NodeNotDown {
            hostname: cluster.store.hostname(id),
        });
    }

    validate_removal(id, cluster)
}

/// Validates the rules that apply both to an operator's removal and to a node that leaves.
///
/// The node may be running. It may also be the only node, and the cluster then ends. If other nodes
/// remain, they must be able to elect a leader.
pub fn validate_removal(
    id: NodeId,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if leaves_only_workers(id, cluster) || leaves_without_successor(id, cluster) {
        return Err(RequestError::RemovesLastFullNode {
            hostname: cluster.store.hostname(id),
        });
    }
    check_voter_removal(id, cluster)?;

    let node_spec = NodeSpec {
        removed: true,
        ..cluster.store.node_spec(id)
    };
    Ok(ValidatedWrite::put(
        id,
        Key::NodeSpec(id),
        Value::NodeSpec(node_spec),
    ))
}

/// Returns true if the node is the last full node of a cluster that has workers.
fn leaves_only_workers(id: NodeId, cluster: &ClusterState) -> bool {
    cluster.has_workers() && !cluster.is_worker(id) && !has_other_full_node(id, cluster)
}

/// Returns true if this node would leave as the sole voter while no other full node is up.
///
/// A node that leaves erases its keys. A full node that is down may have neither its promotion nor
/// the cluster key.
fn leaves_without_successor(id: NodeId, cluster: &ClusterState) -> bool {
    if id != cluster.me() || !is_sole_voter(id, cluster) {
        return false;
    }

    // The last node needs no successor, because the cluster ends with it.
    let has_other_node =
        cluster.members.others().next().is_some() || has_other_full_node(id, cluster);
    has_other_node && !reaches_full_node(cluster)
}

/// Returns true if the node is the only voter.
fn is_sole_voter(id: NodeId, cluster: &ClusterState) -> bool {
    cluster.lease.voter_set().voters.iter().eq([&id])
}

/// Returns true if the cluster has a full node other than `id`, even one that is down.
fn has_other_full_node(id: NodeId, cluster: &ClusterState) -> bool {
    cluster.full_nodes().iter().any(|node| *node != id)
}

/// Returns true if this node can reach another full node.
fn reaches_full_node(cluster: &ClusterState) -> bool {
    cluster.members.reachable_full_nodes().next().is_some()
}

/// Checks that a live majority of the voters remains if the node is removed. `--force` does not
/// skip this check.
///
/// A removed node never votes again, so removing a voter without such a majority could leave the
/// cluster permanently without a leader. This also applies to a voter that is down, because it may
/// come back while the other failed voters do not. Of three voters with one down, only that one can
/// be removed. The leader does not drop it by itself without a replacement, because it may return,
/// and fewer than three voters tolerate no failure (R8).
///
/// With two voters, neither can be removed: the leader is about to shrink the voter set to one
/// voter and could stall during that change. A sole voter can be removed, because the full node
/// with the lowest id that is not down then makes itself the voter. See
/// [`ClusterState::inherit_voter_set`].
pub fn check_voter_removal(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    let voter_set = cluster.lease.voter_set();
    let voters = voter_set.voters.len();
    if voters < 2 || !voter_set.voters.contains(&id) {
        return Ok(());
    }

    let can_vote = |node: NodeId| cluster.members.is_reachable(node) && !cluster.is_worker(node);
    let remaining: Vec<NodeId> = voter_set
        .voters
        .iter()
        .copied()
        .filter(|voter| *voter != id && can_vote(*voter))
        .collect();
    if voter_set.is_majority(&remaining) {
        return Ok(());
    }

    if cluster.members.is_reachable(id) {
        probes::hit("the removal of a running voter was refused");
    } else {
        probes::hit("the removal of an unreachable voter was refused");
    }
    Err(RequestError::QuorumAtRisk {
        alive: remaining.len(),
        voters,
    })
}

/// Checks that the node is a member of the cluster.
pub fn check_node_exists(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if cluster.is_member(id) {
        Ok(())
    } else {
        Err(RequestError::not_found(ResourceKind::Node, id))
    }
}

/// Returns the write of a new metrics token. The token is encrypted, so this fails if this node
/// lacks the current cluster key, or if that key is about to be replaced.
pub fn rotate_metrics_token(cluster: &mut ClusterState) -> Result<ValidatedWrite, RequestError> {
    cluster.check_can_seal()?;
    let token = Value::MetricsToken(cluster.keys.new_metrics_token()?);
    Ok(ValidatedWrite::put(cluster.id, Key::MetricsToken, token))
}

/// Returns the write that requests a cluster key which is newer than all known ones. The leader
/// then creates that key.
pub fn rotate_cluster_key(cluster: &ClusterState) -> ValidatedWrite {
    let latest = cluster
        .store
        .cluster_keys()
        .map(|key| key.generation)
        .max()
        .unwrap_or(1);
    let generation = Value::KeyRotation(latest.saturating_add(1));
    ValidatedWrite::put(cluster.id, Key::KeyRotation, generation)
}

/// Validates a change of the settings of Docker's `/swarm`.
pub fn update_swarm(
    version: Option<Hlc>,
    settings: SwarmSettings,
    task_history: usize,
    rotate_tokens: BTreeSet<Role>,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if version.is_some_and(|version| version != cluster.store.swarm_index()) {
        return Err(RequestError::OutOfSequence);
    }

    let mut changes = vec![(Key::SwarmSettings, Some(Value::SwarmSettings(settings)))];
    let task_history = task_history.min(limits::MAX_TASK_HISTORY);
    if task_history != cluster.store.task_history() {
        let limit = Value::TaskHistoryLimit(task_history as u32);
        changes.push((Key::TaskHistoryLimit, Some(limit)));
    }
    if !rotate_tokens.is_empty() {
        changes.extend(super::admission::rotate_tokens(&rotate_tokens, cluster)?.changes);
    }

    Ok(ValidatedWrite::new(cluster.id, Key::SwarmSettings, changes))
}

/// Checks that the quorum is lost, and selects new voters from the live full nodes.
pub fn recover(cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    if cluster.has_quorum() {
        return Err(RequestError::NothingToRecover);
    }

    // Use this node and enough other live nodes for a voter set of odd size.
    let size = match cluster.members.reachable_full_nodes().count() + 1 {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };
    let others = cluster.members.reachable_full_nodes().take(size - 1);
    let voters: BTreeSet<NodeId> = others.chain([cluster.me()]).collect();

    Ok(ValidatedWrite::action(
        cluster.id,
        Key::VoterSet,
        Action::Recover(voters),
    ))
}
