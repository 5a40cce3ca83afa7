//! Inheritance of node settings after a restore. A *former node* is a node in the restored backup.
//! The new node with the same hostname inherits its labels, availability and name.
//!
//! A former node is *settled* once no node may inherit from it any more.
//!
//! # Invariants
//!
//! - A former node's settings are passed on once. The same write marks the former node as settled.
//! - A worker does not inherit from a full node, and never inherits the label `peer.tls`.
//! - Volume bindings are not passed on. A hostname does not show that a machine has the data, so an
//!   operator must bind each volume.

use crate::state::cluster::{Changes, ClusterState};
use peer_model::cluster_backup::FormerNode;
use peer_model::https::TLS_LABEL;
use peer_model::ids::NodeId;
use peer_model::limits::FORMER_NODE_RETENTION;
use peer_model::nodes::{Availability, NodeSpec};
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::{Admission, Role};
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// Returns true if a new node can still inherit the settings of `node`.
pub fn is_inheritable(node: &FormerNode, store: &Store, now: Now) -> bool {
    if node.is_settled {
        return false;
    }

    // The period starts with the restore, which created the cluster's settings.
    let Some(settings) = store.cluster_settings() else {
        return true;
    };
    now.wall.0 < settings.created.0 + FORMER_NODE_RETENTION.as_millis() as u64
}

/// Returns the writes for all former nodes that now have a successor.
pub fn inheritance_changes(cluster: &ClusterState, now: Now) -> Changes {
    let store = &cluster.store;
    let by_hostname = LazyCell::new(|| members_by_hostname(cluster));

    let mut changes = Vec::new();
    for (id, former) in store.former_nodes() {
        if !is_inheritable(former, store, now) {
            continue;
        }
        let Some(successor) = by_hostname.get(former.hostname.as_str()) else {
            continue;
        };
        if successor.role == Role::Worker && !former.was_worker {
            continue;
        }

        let node = successor.node;
        let spec = inherit(store.node_spec(node), former, successor.role);
        changes.push((Key::NodeSpec(node), Some(Value::NodeSpec(spec))));
        if !former.name.is_empty() {
            let name = Value::NodeName(former.name.clone());
            changes.push((Key::NodeName(node), Some(name)));
        }

        let settled = FormerNode {
            is_settled: true,
            ..former.clone()
        };
        changes.push((Key::FormerNode(id), Some(Value::FormerNode(settled))));
    }
    changes
}

/// Returns the members that can inherit, by the hostname in their admission. Unlike the hostname in
/// its description, a node cannot change that one.
fn members_by_hostname(cluster: &ClusterState) -> BTreeMap<&str, &Admission> {
    // A join that failed after the admission must not use up the inheritance.
    let has_started = |node: NodeId| cluster.store.description(node).is_some();

    cluster
        .store
        .admissions()
        .filter(|admission| has_started(admission.node))
        .filter(|admission| !cluster.members.is_removed(admission.node))
        .map(|admission| (admission.hostname.as_str(), admission))
        .collect()
}

/// Adds a former node's settings to a member's `spec`. The member's own labels take precedence, and
/// so does any availability other than active.
fn inherit(mut spec: NodeSpec, former: &FormerNode, role: Role) -> NodeSpec {
    let mut labels = former.labels.clone();

    // A worker chooses its own hostname, which must not give it the keys of the certificates.
    if role == Role::Worker {
        labels.remove(TLS_LABEL);
    }

    labels.extend(spec.labels);
    spec.labels = labels;
    if spec.availability == Availability::Active {
        spec.availability = former.availability;
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_inherits_all_labels_except_the_one_for_tls_keys() {
        let labels = [("zone", "east"), (TLS_LABEL, "true")];
        let former = FormerNode {
            hostname: "edge".into(),
            was_worker: true,
            name: String::new(),
            availability: Availability::Active,
            labels: labels.map(|(key, value)| (key.into(), value.into())).into(),
            is_settled: false,
        };

        let spec = inherit(NodeSpec::new(NodeId::from_u128(1)), &former, Role::Worker);
        assert_eq!(Vec::from_iter(spec.labels.into_keys()), ["zone"]);
    }
}
