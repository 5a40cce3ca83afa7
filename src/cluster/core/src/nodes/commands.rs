//! Validation of the requests that change nodes or the settings of the cluster.
//!
//! A *worker* is a node that may only run tasks. All other nodes are *full nodes*. A *demotion*
//! makes a full node a worker, and a *promotion* does the reverse. The *voters* are the full nodes
//! that elect the leader, and a *quorum* is a majority of them. The leader aims for one, three or
//! five voters, and passes through an even number because it changes one voter at a time. R8 is a
//! lease rule in `docs/internals/consensus.md`.
//!
//! A *member* is a node that has not been removed. It is *reachable* if the failure detector
//! considers it alive or suspect. It is *present* unless it is down, so a node whose agent was
//! stopped gracefully is present but not reachable. A node's *admission* is the record that holds
//! its role.
//!
//! # Invariants
//!
//! - A removal or a demotion is refused if the remaining nodes could not elect a leader.
//! - The write that removes or demotes a full node also replaces the cluster key. The write that
//!   promotes a worker also grants it the key.

use crate::cluster::{Changes, ClusterState, StoreExt};
use crate::command::definition::{Action, Definition, ReplyKind, Sender};
use crate::command::write::ValidatedWrite;
use crate::https::key_holders;
use crate::https::key_holders::KeyAccess;
use crate::io::{RequestError, ResourceKind};
use crate::trust::commands::admission::renew_standing_tokens;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::nodes::{Availability, NodeSpec};
use peer_model::record::{Hlc, Key, SwarmSettings, Value};
use peer_model::spec::node_label_warnings;
use peer_model::trust::{Admission, Role};
use std::collections::{BTreeMap, BTreeSet};

/// Defines a change of a node's availability, labels, name or role.
pub fn define_update<'a>(
    id: NodeId,
    version: Option<Hlc>,
    availability: Option<Availability>,
    labels: Option<&'a BTreeMap<String, String>>,
    name: Option<&'a str>,
    role: Option<Role>,
) -> Definition<'a> {
    let action = Action::Derived(Box::new(move |cluster| update_action(id, role, cluster)));
    let definition = Definition::new(action, move |context| {
        let cluster = &mut *context.cluster;
        let access = new_key_access(id, role, labels, cluster);
        let key_changes = key_holders::access_changes(id, access, cluster);
        let key_warnings = key_holders::access_warnings(id, access, cluster, context.now.wall);

        let write = update(id, version, availability, labels.cloned(), cluster)?
            .with(rename(id, name.map(str::to_owned), cluster), Vec::new())
            .with(key_changes, key_warnings);
        with_role(write, id, role, cluster)
    });

    // See `Request::remove_unchanged_node`.
    let only_checks_version =
        availability.is_none() && labels.is_none() && name.is_none() && role.is_none();
    if only_checks_version {
        definition.batchable()
    } else {
        definition
    }
}

/// Returns the audit action of an update that sets `role`.
fn update_action(id: NodeId, role: Option<Role>, cluster: &ClusterState) -> &'static str {
    match role.filter(|role| *role != cluster.role(id)) {
        Some(Role::Full) => "node.promote",
        Some(Role::Worker) => "node.demote",
        None => "node.update",
    }
}

/// Validates a change of a node's availability or labels.
fn update(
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

    let warnings = node_label_warnings(&node_spec.labels, &old.labels);
    Ok(ValidatedWrite::put(id, key, Value::NodeSpec(node_spec)).warn(warnings))
}

/// Returns the change of a node's name, if it differs from the current one.
fn rename(id: NodeId, name: Option<String>, cluster: &ClusterState) -> Changes {
    match name {
        Some(name) if name != cluster.store.node_name(id) => {
            vec![(Key::NodeName(id), Some(Value::NodeName(name)))]
        }
        _ => Changes::new(),
    }
}

/// Returns the TLS keys that a node may hold with a new role or new labels.
fn new_key_access(
    id: NodeId,
    role: Option<Role>,
    labels: Option<&BTreeMap<String, String>>,
    cluster: &ClusterState,
) -> KeyAccess {
    let old = cluster.store.node_spec(id);
    let role = role.unwrap_or_else(|| cluster.role(id));
    KeyAccess::new(role, labels.unwrap_or(&old.labels))
}

/// Adds a promotion or a demotion to `write`, unless the node already has the role.
fn with_role(
    mut write: ValidatedWrite,
    id: NodeId,
    role: Option<Role>,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let Some(role) = role.filter(|role| *role != cluster.role(id)) else {
        return Ok(write);
    };
    let Some(old) = cluster.store.admission(id) else {
        return Err(RequestError::not_found(ResourceKind::Node, id));
    };
    let admission = Admission {
        role,
        has_changed_role: true,
        keys: cluster.current_keys(old),
        ..old.clone()
    };

    match role {
        Role::Full => write.changes.extend(cluster.grant_current_key(&admission)?),
        Role::Worker => {
            check_demotion(id, cluster)?;
            write.departing = Some(id);
            if !is_injected(Bug::NoRotationAfterDemotion) {
                write.changes.extend(cluster.rotate_key(Some(id)));
            }
        }
    }

    let change = (Key::Admission(id), Some(Value::Admission(admission)));
    write.changes.push(change);
    Ok(write)
}

/// Checks that the cluster can still elect a leader once the node is a worker.
fn check_demotion(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if !has_other_full_node(id, cluster) {
        return Err(RequestError::DemotesLastFullNode);
    }
    if !remaining_voters(id, cluster).is_majority() {
        return Err(RequestError::DemotionLosesQuorum);
    }

    Ok(())
}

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

    // A node that leaves erases its keys, and a full node that is down may have none.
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

/// Returns true if the cluster has a full node other than `id`, even one that is down.
fn has_other_full_node(id: NodeId, cluster: &ClusterState) -> bool {
    cluster.full_nodes().iter().any(|node| *node != id)
}

/// The size of a voter set, and the number of its voters that are reachable.
struct VoterCount {
    reachable: usize,
    total: usize,
}

impl VoterCount {
    fn is_majority(&self) -> bool {
        self.reachable > self.total / 2
    }
}

/// Counts the voters once `id` has left them, and a reachable full node has taken its place if
/// there is one.
///
/// Of three voters with one down and no replacement, only that one can therefore leave. The leader
/// does not drop it by itself, because it may return, and fewer than three voters tolerate no
/// failure (R8).
fn remaining_voters(id: NodeId, cluster: &ClusterState) -> VoterCount {
    let mut voters = cluster.lease.voter_set().voters.clone();
    if voters.contains(&id) {
        let mut full_nodes = cluster.members.reachable_full_nodes();
        if let Some(replacement) = full_nodes.find(|node| !voters.contains(node)) {
            voters.insert(replacement);
        }
        voters.remove(&id);
    }

    let reachable = voters
        .iter()
        .filter(|voter| cluster.members.is_reachable(**voter));
    VoterCount {
        reachable: reachable.count(),
        total: voters.len(),
    }
}

/// Returns the error for a voter that cannot leave the voter set.
pub fn quorum_at_risk(id: NodeId, cluster: &ClusterState) -> RequestError {
    let count = remaining_voters(id, cluster);
    if count.is_majority() {
        return RequestError::VoterChangeTimedOut {
            hostname: cluster.store.hostname(id),
        };
    }

    RequestError::QuorumAtRisk {
        alive: count.reachable,
        voters: count.total,
    }
}

/// Checks that the node is a member of the cluster.
pub fn check_node_exists(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if cluster.is_member(id) {
        Ok(())
    } else {
        Err(RequestError::not_found(ResourceKind::Node, id))
    }
}

/// Defines the replacement of the metrics token. The token is encrypted, so the command fails if
/// the leader lacks the current cluster key.
pub fn define_rotate_metrics_token() -> Definition<'static> {
    Definition::new("cluster.rotate-metrics-token", |context| {
        let cluster = &mut *context.cluster;
        let token = Value::MetricsToken(cluster.keys.new_metrics_token()?);
        Ok(ValidatedWrite::put(cluster.id, Key::MetricsToken, token))
    })
}

/// Defines the replacement of the cluster key.
pub fn define_rotate_cluster_key() -> Definition<'static> {
    Definition::new("cluster.rotate-key", |context| {
        let changes = context.cluster.rotate_key(None);
        Ok(ValidatedWrite::new(
            context.cluster.id,
            Key::CurrentKey,
            changes,
        ))
    })
    .batchable()
}

/// Defines a change of the settings of Docker's `/swarm`.
pub fn define_update_swarm<'a>(
    version: Option<Hlc>,
    settings: &'a SwarmSettings,
    task_history: usize,
    rotate_tokens: &'a BTreeSet<Role>,
) -> Definition<'a> {
    let action = if rotate_tokens.is_empty() {
        "cluster.update"
    } else {
        "token.rotate"
    };
    Definition::new(action, move |context| {
        update_swarm(
            version,
            settings.clone(),
            task_history,
            rotate_tokens,
            context.earlier,
            context.cluster,
        )
    })
    .batchable()
}

/// Validates a change of the settings of Docker's `/swarm`.
fn update_swarm(
    version: Option<Hlc>,
    settings: SwarmSettings,
    task_history: usize,
    rotate_tokens: &BTreeSet<Role>,
    earlier: &Changes,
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
        let write = renew_standing_tokens(rotate_tokens, earlier, cluster)?;
        changes.extend(write.changes);
    }

    Ok(ValidatedWrite::new(cluster.id, Key::SwarmSettings, changes))
}
