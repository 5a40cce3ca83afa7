//! Validation of the requests that change a node's availability, labels, name or role.
//!
//! A *demotion* makes a full node a worker, and a *promotion* does the reverse.
//!
//! # Invariants
//!
//! - A demotion is refused if the remaining nodes could not elect a leader.
//! - The write that demotes a full node also replaces the cluster key. The write that promotes a
//!   worker also gives it that key.

mod cluster_settings;
mod removal;
mod voters;

pub use cluster_settings::{
    define_rotate_cluster_key, define_rotate_metrics_token, define_update_swarm,
};
pub use removal::{define_leave, define_remove, removal_changes};
pub use voters::quorum_at_risk;

use crate::features::https::key_holders;
use crate::features::https::key_holders::KeyAccess;
use crate::machinery::command::definition::{Action, Definition};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::check_node_exists;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, ResourceKind};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::{Availability, NodeSpec};
use peer_model::record::{Hlc, Key, Value};
use peer_model::spec::node_label_warnings;
use peer_model::trust::{Admission, Role};
use std::collections::BTreeMap;
use voters::remaining_voters;

/// Defines a change of a node's availability, labels, name or role. A setting that is `None` stays
/// as it is. If `version` is given, the node's spec must still have that version.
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
        // A node's role and its label `peer.tls` decide which TLS private keys it may hold.
        let access = new_key_access(id, role, labels, cluster);
        let key_changes = key_holders::access_changes(id, access, cluster);
        let key_warnings = key_holders::access_warnings(id, access, cluster, context.now.wall);

        // `with` adds further changes, and their warnings, to the same write.
        let write = update(id, version, availability, labels.cloned(), cluster)?
            .with(rename(id, name.map(str::to_owned), cluster), Vec::new())
            .with(key_changes, key_warnings);
        with_role(write, id, role, cluster)
    });

    // An update that sets nothing only checks the version. `Request::remove_unchanged_node` batches
    // it with a removal.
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
    // `version` is the one that the client has read. Without one, the update is unconditional.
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
            // The leader then moves the node out of the voter set before it appends this write.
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

/// Checks that the cluster can still elect a leader once the node is a worker, and that it needs
/// no copy of a standby volume there.
fn check_demotion(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if !has_other_full_node(id, cluster) {
        return Err(RequestError::DemotesLastFullNode);
    }
    if !remaining_voters(id, cluster).is_majority() {
        return Err(RequestError::DemotionLosesQuorum);
    }

    crate::features::volumes::standby::nodes::check_demotion(id, cluster)
}

/// Returns true if the cluster has a full node other than `id`, even one that is down.
fn has_other_full_node(id: NodeId, cluster: &ClusterState) -> bool {
    cluster.full_nodes().iter().any(|node| *node != id)
}
