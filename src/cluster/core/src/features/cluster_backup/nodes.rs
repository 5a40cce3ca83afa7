//! The backup of the nodes, which become the former nodes of the restored cluster.

use crate::state::cluster::ClusterState;
use peer_model::cluster_backup::FormerNode;
use peer_model::ids::NodeId;
use peer_model::nodes::NodeDescription;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the members, and the removed or former nodes that the cluster still has records of.
///
/// After a restore, a new node inherits the name, labels and availability of the former node with
/// its hostname. `is_settled` means that nothing can be inherited from a node. It is set for
/// removed nodes, and for all but one of the members that share a hostname.
pub(super) fn capture_nodes(cluster: &ClusterState) -> BTreeMap<NodeId, FormerNode> {
    let store = &cluster.store;
    let mut nodes = BTreeMap::new();

    let mut claimed_hostnames: BTreeSet<&str> = BTreeSet::new();
    for description in descriptions_by_priority(cluster) {
        let id = description.id;
        let hostname = description.hostname.as_str();
        let is_settled = cluster.members.is_removed(id) || claimed_hostnames.contains(hostname);
        if !is_settled {
            claimed_hostnames.insert(hostname);
        }

        let spec = store.node_spec(id);
        let node = FormerNode {
            hostname: hostname.to_owned(),
            was_worker: cluster.is_worker(id),
            name: store.node_name(id).to_owned(),
            availability: spec.availability,
            labels: spec.labels,
            is_settled,
        };
        nodes.insert(id, node);
    }

    // The nodes from an earlier restore rank below all members.
    for (id, former) in store.former_nodes() {
        let mut former = former.clone();
        former.is_settled |= claimed_hostnames.contains(former.hostname.as_str());
        nodes.entry(id).or_insert(former);
    }
    nodes
}

/// Returns the descriptions of all nodes: full nodes first, and within each role the newest first.
/// Workers come last, because a worker can claim any hostname and any age.
fn descriptions_by_priority(cluster: &ClusterState) -> Vec<&NodeDescription> {
    let store = &cluster.store;
    let mut descriptions: Vec<_> = store
        .nodes()
        .into_iter()
        .filter_map(|node| store.description(node))
        .collect();

    descriptions.sort_by_key(|description| {
        let admission = store.admission(description.id);
        let joined = admission.map_or(description.joined, |admission| admission.admitted);
        (cluster.is_worker(description.id), Reverse(joined))
    });
    descriptions
}
