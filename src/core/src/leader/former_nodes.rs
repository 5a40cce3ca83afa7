//! Passes the settings of the nodes in a restored backup on to the new nodes with their hostnames.
//!
//! Volume bindings are not passed on. A hostname does not show that a machine has the data, so an
//! operator must bind each volume.

use crate::cluster::{ClusterState, StoreExt};
use peer_model::backup::FormerNode;
use peer_model::ids::NodeId;
use peer_model::limits::FORMER_NODE_RETENTION;
use peer_model::node::Availability;
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::BTreeMap;

/// Returns true if a new node can still inherit the settings of `node`.
pub fn is_inheritable(node: &FormerNode, store: &Store, now: Now) -> bool {
    let expiry = store
        .cluster_settings()
        .map(|settings| settings.created.0 + FORMER_NODE_RETENTION.as_millis() as u64);
    !node.is_settled && expiry.is_none_or(|expiry| now.wall.0 < expiry)
}

/// Writes the settings that members inherit. Returns true if there were any.
///
/// A member's own labels take precedence, and so does any availability other than active.
pub fn pass_on_settings(cluster: &mut ClusterState, now: Now) -> bool {
    let store = &cluster.store;
    // A node writes its initial spec before its description. It cannot change the hostname in its
    // admission.
    let is_present =
        |node: NodeId| store.description(node).is_some() && !cluster.members.is_removed(node);
    let by_hostname = LazyCell::new(|| {
        let members = store
            .admissions()
            .filter(|admission| is_present(admission.node));
        members
            .map(|admission| (admission.hostname.as_str(), admission))
            .collect::<BTreeMap<_, _>>()
    });
    let mut changes = Vec::new();
    for (id, former) in store
        .former_nodes()
        .filter(|(_, former)| is_inheritable(former, store, now))
    {
        let successor = by_hostname.get(former.hostname.as_str());
        let Some(successor) = successor.filter(|new| former.was_worker || new.role == Role::Full)
        else {
            continue;
        };
        let (node, mut spec) = (successor.node, store.node_spec(successor.node));
        spec.labels = former
            .labels
            .clone()
            .into_iter()
            .chain(spec.labels)
            .collect();
        if spec.availability == Availability::Active {
            spec.availability = former.availability;
        }
        changes.push((Key::NodeSpec(node), Some(Value::NodeSpec(spec))));
        if !former.name.is_empty() {
            changes.push((
                Key::NodeName(node),
                Some(Value::NodeName(former.name.clone())),
            ));
        }
        changes.push((
            Key::FormerNode(id),
            Some(Value::FormerNode(FormerNode {
                is_settled: true,
                ..former.clone()
            })),
        ));
    }
    drop(by_hostname);
    let wrote = !changes.is_empty();
    cluster.store.propose(changes, now);
    wrote
}
