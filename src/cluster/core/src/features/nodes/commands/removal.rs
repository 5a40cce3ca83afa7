//! Validation of the removal of a node, by an operator or by the node itself.
//!
//! The *feature gate* refuses writes that an older agent cannot read.
//!
//! # Invariants
//!
//! - A removal is refused if the remaining nodes could not elect a leader.
//! - The write that removes a full node also replaces the cluster key.

use super::voters::{quorum_at_risk, remaining_voters};
use crate::features::https::key_holders;
use crate::features::https::key_holders::KeyAccess;
use crate::machinery::command::definition::{Definition, ReplyKind, Sender};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::check_node_exists;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::ids::NodeId;
use peer_model::nodes::NodeSpec;
use peer_model::record::{Key, Value};

/// Defines the removal of a node by an operator. It skips the feature gate, because it is the
/// remedy for a node that cannot be upgraded.
pub fn define_remove(id: NodeId, force: bool) -> Definition<'static> {
    Definition::new("node.remove", move |context| {
        remove(id, force, context.cluster)
    })
    .batchable()
    .without_feature_gate()
}

/// Defines a node's removal of itself. Like [`define_remove`], it skips the feature gate.
pub fn define_leave() -> Definition<'static> {
    Definition::new("node.leave", |context| {
        validate_removal(context.origin, context.cluster)
    })
    .sent_by(Sender::AnyMember)
    .with_reply(ReplyKind::OwnMembership)
    .without_feature_gate()
}

/// Validates the removal of a node by an operator. Without `force`, the node must be down.
fn remove(
    id: NodeId,
    force: bool,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    check_node_exists(id, cluster)?;

    if !has_other_node(id, cluster) {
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
fn validate_removal(
    id: NodeId,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let key = Key::NodeSpec(id);
    if cluster.is_worker(id) {
        return Ok(ValidatedWrite::new(id, key, removal_changes(id, cluster)));
    }

    // The last node needs no successor and no new key, because the cluster ends with it.
    if !has_other_node(id, cluster) {
        return Ok(ValidatedWrite::put(id, key, removal_record(id, cluster)));
    }

    // Another full node must be reachable, or the cluster key could be lost: a node that leaves
    // erases its keys, and one that is down may have none.
    let mut reachable = cluster.members.reachable_full_nodes().chain([cluster.me()]);
    if !reachable.any(|node| node != id) {
        return Err(RequestError::RemovesLastFullNode {
            hostname: cluster.store.hostname(id),
        });
    }
    drop(reachable);

    // `--force` does not skip this check.
    if !remaining_voters(id, cluster).is_majority() {
        return Err(quorum_at_risk(id, cluster));
    }

    Ok(ValidatedWrite {
        departing: Some(id),
        ..ValidatedWrite::new(id, key, removal_changes(id, cluster))
    })
}

/// Returns the changes that remove a node which is not a voter.
pub fn removal_changes(id: NodeId, cluster: &mut ClusterState) -> Changes {
    let mut changes = vec![(Key::NodeSpec(id), Some(removal_record(id, cluster)))];
    changes.extend(key_holders::access_changes(id, KeyAccess::None, cluster));
    if !cluster.is_worker(id) {
        changes.extend(cluster.rotate_key(Some(id)));
    }
    changes
}

fn removal_record(id: NodeId, cluster: &ClusterState) -> Value {
    Value::NodeSpec(NodeSpec {
        removed: true,
        ..cluster.store.node_spec(id)
    })
}

/// Returns true if the cluster has a node other than `id`, even one that is down.
fn has_other_node(id: NodeId, cluster: &ClusterState) -> bool {
    let mut nodes = cluster.store.admissions().map(|admission| admission.node);
    nodes.any(|node| node != id && !cluster.members.is_removed(node))
}
