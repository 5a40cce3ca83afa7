//! Queries for nodes and their health.
//!
//! A node's description arrives only after that node has started. The failure detector follows
//! SWIM.

use crate::machinery::query::view::{HealthView, MemberHealth, NodeView};
use crate::machinery::query::{Query, is_id_prefix};
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::record::Key;
use peer_model::time::WallTime;
use peer_model::wire::message::MemberEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its admission a node without a description is left out of the list of nodes.
pub(crate) const START_GRACE: Duration = Duration::from_secs(5);

impl Query<'_> {
    /// Returns all nodes that have not been removed.
    pub fn nodes(&self) -> Vec<NodeView> {
        // Scripts wait for a node to be listed and then use its hostname, so a node that is still
        // starting is left out.
        let nodes = self.cluster.store.nodes().into_iter();
        self.nodes_by_id(nodes.filter(|node| !self.is_starting(*node)))
    }

    /// Returns true if the node was just admitted, and its description has not arrived.
    fn is_starting(&self, node: NodeId) -> bool {
        let store = &self.cluster.store;
        if store.description(node).is_some() {
            return false;
        }
        let Some(admission) = store.admission(node) else {
            return false;
        };

        // The time is from the leader's clock, which may be ahead.
        let age = Duration::from_millis(self.now.wall.0.abs_diff(admission.admitted.0));
        age < START_GRACE
    }

    /// Returns the ids of the nodes that an id, a hostname, an id prefix or `self` can refer to.
    /// The result can include the id of a removed node, whose tasks may still exist.
    pub fn find_nodes(&self, reference: &str) -> Vec<NodeId> {
        let mut nodes = self.cluster.store.nodes();
        nodes.retain(|node| self.refers_to(reference, *node));

        if let Ok(id) = reference.parse() {
            nodes.push(id);
        }
        nodes
    }

    /// Returns true if `reference` is the node's hostname, a prefix of its id, or `self` for this
    /// node.
    fn refers_to(&self, reference: &str, node: NodeId) -> bool {
        if reference == "self" && node == self.cluster.me() {
            return true;
        }

        let description = self.cluster.store.description(node);
        if description.is_some_and(|description| description.hostname == reference) {
            return true;
        }

        is_id_prefix(reference) && node.to_string().starts_with(reference)
    }

    /// Returns those of the nodes that exist and have not been removed.
    pub fn nodes_by_id(&self, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeView> {
        let cluster = self.cluster;
        let ClusterState { store, members, .. } = cluster;
        let leader = cluster.leader(self.now.mono).map(|(node, _)| node);
        let last_seen: BTreeMap<NodeId, WallTime> = members
            .detector
            .member_health()
            .filter_map(|member| Some((member.node, self.wall_ago(member.last_seen_ago?))))
            .collect();

        ids.into_iter()
            .filter(|id| cluster.is_member(*id))
            .map(|id| NodeView {
                id,
                role: cluster.role(id),
                description: store.description(id).cloned(),
                spec: store.node_spec(id),
                admission: self.admission(id),
                // The name in the node's Docker spec. It may be empty, and is not the hostname.
                name: store.node_name(id).to_owned(),
                index: self.index(&Key::NodeSpec(id)),
                liveness: members.liveness(id),
                awaits_contact: members.awaits_contact(id),
                last_seen: last_seen.get(&id).copied(),
                is_self: id == cluster.me(),
                is_leader: leader == Some(id),
                disk_pressure: cluster.disk_pressure(id),
                is_voter: cluster.lease.voter_set().voters.contains(&id),
            })
            .collect()
    }

    /// Returns a node, or `None` if it is unknown or removed.
    pub fn node(&self, id: NodeId) -> Option<NodeView> {
        self.nodes_by_id([id]).pop()
    }

    /// Returns a node's hostname, or its id if its description has not arrived.
    pub fn hostname(&self, node: NodeId) -> String {
        self.cluster.store.hostname(node)
    }

    /// Returns true if the node was removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.cluster.members.is_removed(node)
    }

    /// Returns the encoded removal record of each other node that was removed from the cluster.
    ///
    /// The agent passes them to the transport at startup, so that it rejects these nodes at once.
    pub fn removal_records(&self) -> BTreeMap<NodeId, Vec<u8>> {
        self.cluster.members.removal_records(&self.cluster.store)
    }

    /// Returns the nodes to which the driver should keep its links open: the neighbors and, on a
    /// voter, the other voters, so that an election needs no handshake.
    pub fn regular_peers(&self) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::from_iter(self.cluster.members.detector.neighbors());

        let me = self.cluster.me();
        let voters = &self.cluster.lease.voter_set().voters;
        if voters.contains(&me) {
            peers.extend(voters.iter().filter(|voter| **voter != me));
        }
        peers
    }

    /// Returns statistics on failure detection and replication.
    pub fn health(&self) -> HealthView {
        // Only the nodes that receive this node's pushes acknowledge them. A node is present
        // unless it is down, so this includes one whose agent was stopped gracefully.
        let present = self
            .regular_peers()
            .into_iter()
            .filter(|node| self.cluster.members.is_present(*node));

        HealthView {
            // How often this node has suspected a member, and how often the member was alive.
            suspicions: self.cluster.members.suspicions(),
            refuted: self.cluster.members.refuted(),
            // From Lifeguard: it lengthens the probe timeouts while this node itself seems slow.
            local_health_multiplier: self.cluster.members.detector.local_health_multiplier(),
            replication_lags: present
                .map(|node| (node, self.cluster.store.replication_lag(node)))
                .collect(),
        }
    }

    /// Returns the failure detector's view of all other members that have not been removed.
    pub fn member_health(&self) -> Vec<MemberHealth> {
        self.cluster.members.detector.member_health().collect()
    }

    /// Returns the wall-clock time that was `ago` before now.
    fn wall_ago(&self, ago: Duration) -> WallTime {
        let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
        WallTime(self.now.wall.0.saturating_sub(ago_ms))
    }

    /// Returns the member table that is sent to a joining node.
    pub fn member_table(&self) -> Vec<MemberEntry> {
        self.cluster.members.detector.snapshot()
    }

    /// Returns a member's last known address.
    pub fn member_address(&self, node: NodeId) -> Option<std::net::SocketAddr> {
        self.cluster.members.address(node)
    }

    /// Returns true if this node has neighbors and all of them have stored its latest description.
    /// In a small cluster, all other live members are neighbors. Workers count only if no neighbor
    /// is a full node.
    ///
    /// A starting agent polls this to wait until the other nodes have registered it.
    pub fn is_description_replicated(&self) -> bool {
        let key = Key::NodeDescription(self.cluster.me());
        let Some(description) = self.cluster.store.record(&key) else {
            return false;
        };

        // The neighbors that are full nodes, or all neighbors if none is.
        let neighbors = self.cluster.members.detector.preferred_neighbors();
        !neighbors.is_empty()
            && neighbors
                .into_iter()
                .all(|node| self.cluster.is_stored_on(node, description.seq))
    }
}
