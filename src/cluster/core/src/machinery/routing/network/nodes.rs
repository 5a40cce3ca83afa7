//! The network table's entries for nodes: the tunnel to each (its peer entry), its
//! [blocks](crate::features::networks), and its standalone containers.
//!
//! A worker must not attract another node's traffic. If it reports the tunnel key or the address of
//! another node, its *rival*, the worker is *shadowed*: it gets no tunnel.

use super::NetworkRoutes;
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::{Attachments, NodeBlocks};
use peer_network::table::Peer;
use peer_store::Store;
use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};

impl NetworkRoutes {
    /// Recomputes the dirty nodes. Returns those whose replicas became reachable or unreachable on
    /// the ingress network.
    pub(super) fn update_nodes(
        &mut self,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        if self.dirty_nodes.is_empty() {
            return Vec::new();
        }

        // A changed node may have given up the key or the address that shadowed a worker.
        let mut queue = VecDeque::from_iter(std::mem::take(&mut self.dirty_nodes));
        queue.extend(std::mem::take(&mut self.shadowed));

        let mut ingress_changed = Vec::new();
        while let Some(node) = queue.pop_front() {
            self.update_node_addresses(node, cluster);
            let displaced_workers = self.update_peer(node, cluster);
            queue.extend(displaced_workers);

            let is_reachable = node == self.me || !unreachable.contains(&node);
            let has_changed = if is_reachable && self.is_on_ingress(node, &cluster.store) {
                self.ingress_nodes.insert(node)
            } else {
                self.ingress_nodes.remove(&node)
            };
            if has_changed {
                ingress_changed.push(node);
            }
        }
        ingress_changed
    }

    /// Recomputes a node's address blocks and standalone containers.
    fn update_node_addresses(&mut self, node: NodeId, cluster: &ClusterState) {
        if cluster.members.is_removed(node) {
            // A removed node has neither blocks nor standalone containers.
            self.builder.update_node(node, None, None);
            return;
        }

        let blocks = cluster.store.node_blocks(node);
        // A node's attachments are its own report of its standalone containers.
        match cluster.store.attachments(node) {
            Some(attachments) if cluster.is_worker(node) => {
                let confined = within_blocks(attachments, blocks);
                self.builder.update_node(node, blocks, Some(&confined));
            }
            attachments => self.builder.update_node(node, blocks, attachments),
        }
    }

    /// Recomputes the tunnel to `node`. If that is a full node, returns the workers that use its
    /// key or its address, and must therefore be recomputed too.
    fn update_peer(&mut self, node: NodeId, cluster: &ClusterState) -> Vec<NodeId> {
        let needs_tunnel = node != self.me && !cluster.members.is_removed(node);
        let Some(peer) = self.peer(node, cluster).filter(|_| needs_tunnel) else {
            self.builder.set_peer(node, None);
            return Vec::new();
        };

        // A worker must not take over the tunnel of another node.
        let mut rivals = self.rivals(node, &peer, cluster);
        if cluster.is_worker(node) && !rivals.is_empty() {
            self.shadowed.insert(node);
            self.builder.set_peer(node, None);
            return Vec::new();
        }

        self.builder.set_peer(node, Some(peer));
        rivals.retain(|rival| *rival != self.me && cluster.is_worker(*rival));
        rivals
    }

    /// Returns the tunnel to a node, or `None` if the node takes no part in the cluster network.
    fn peer(&self, node: NodeId, cluster: &ClusterState) -> Option<Peer> {
        let description = cluster.store.description(node)?;
        let public_key = description.network.available()?.public_key;

        // The node's ingress router is usable only if this node is on the ingress network too.
        let ingress = self.table().ingress.and(cluster.ingress_of(node));

        Some(Peer {
            endpoint: cluster.members.address(node).unwrap_or(description.addr),
            public_key,
            router: ingress.map(|ingress| ingress.router),
            is_down: !cluster.members.is_present(node),
        })
    }

    /// Returns the other nodes that are not down and already use the key or the address of `peer`.
    fn rivals(&self, node: NodeId, peer: &Peer, cluster: &ClusterState) -> Vec<NodeId> {
        // Only workers are shadowed, so a cluster without them needs no search.
        if !cluster.has_workers() || peer.is_down {
            return Vec::new();
        }

        // The table does not list this node itself.
        let own = self.peer(self.me, cluster);
        let own_entry = own.as_ref().map(|own| (&self.me, own));

        self.table()
            .peers
            .iter()
            .chain(own_entry)
            .filter(|(id, other)| **id != node && !other.is_down && is_same_tunnel(peer, other))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns true if this node has a path to the node's replicas on the ingress network, and the
    /// node accepts connections there.
    fn is_on_ingress(&self, node: NodeId, store: &Store) -> bool {
        let is_connected = match self.table().peers.get(&node) {
            Some(peer) => peer.router.is_some(),
            None => node == self.me && self.table().ingress.is_some(),
        };
        let network = store
            .description(node)
            .and_then(|description| description.network.available());

        is_connected && network.is_some_and(|network| network.accepts_ingress)
    }

    /// Returns the addresses of the nodes whose published ports this node may connect to directly,
    /// instead of through the tunnel.
    pub(super) fn direct_peers(&self, cluster: &ClusterState) -> BTreeSet<Ipv4Addr> {
        if !cluster.store.network_settings().direct_ports {
            return BTreeSet::new();
        }

        self.ingress_nodes
            .iter()
            .filter(|node| **node != self.me)
            .filter_map(|node| direct_address(*node, cluster))
            .collect()
    }
}

/// Returns true if two peers have the same key or the same address.
fn is_same_tunnel(a: &Peer, b: &Peer) -> bool {
    // An IPv4 address can also be written as an IPv6 address.
    let canonical = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
    a.public_key == b.public_key || canonical(a.endpoint) == canonical(b.endpoint)
}

/// Returns the IPv4 address at which a node's published ports may be used directly.
fn direct_address(node: NodeId, cluster: &ClusterState) -> Option<Ipv4Addr> {
    // A blocked port belongs to another program, which must not receive the service's traffic.
    if !cluster.store.description(node)?.blocked_ports.is_empty() {
        return None;
    }

    match cluster.members.address(node)? {
        SocketAddr::V4(addr) => Some(*addr.ip()),
        SocketAddr::V6(_) => None,
    }
}

/// Returns a worker's standalone containers with only the addresses that are in its own blocks. Any
/// other address could belong to a container on another node.
fn within_blocks(attachments: &Attachments, blocks: Option<&NodeBlocks>) -> Attachments {
    // `None` if the node has no blocks at all, or none on this network.
    let block = |network: &ObjectId| *blocks?.blocks.get(network)?;

    let mut confined = attachments.clone();
    for container in &mut confined.containers {
        container
            .networks
            .retain(|network, (ip, _)| block(network).is_some_and(|block| block.contains(&*ip)));
    }
    confined
}
