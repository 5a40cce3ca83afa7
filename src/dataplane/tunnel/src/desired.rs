//! The desired state of the tunnel, and the routes and WireGuard settings that follow from it.
//!
//! Only the nodes that may use the tunnel are peers. The *underlay* is the host's own network.

use crate::routes::Route;
use crate::underlay::Underlay;
use crate::vxlan;
use crate::{TunnelChanges, canonical};
use ipnet::Ipv4Net;
use peer_model::ids::NodeId;
use peer_model::networks::PublicKey;
use peer_network::table::{Peer, Transport};
use std::collections::BTreeMap;

/// The sum of all [`TunnelChanges`].
#[derive(Default)]
pub struct DesiredState {
    pub peers: BTreeMap<NodeId, Peer>,
    pub routes: BTreeMap<Ipv4Net, NodeId>,
    pub mtus: BTreeMap<NodeId, u16>,
}

impl DesiredState {
    pub fn apply(&mut self, changes: TunnelChanges) {
        for (node, mut peer) in changes.peers {
            if let Some(peer) = &mut peer {
                peer.endpoint = canonical(peer.endpoint);
            }
            set(&mut self.peers, node, peer);
        }
        for (prefix, node) in changes.routes {
            set(&mut self.routes, prefix.trunc(), node);
        }
        for (node, mtu) in changes.mtus {
            set(&mut self.mtus, node, mtu);
        }
    }

    /// Iterates over the peers, with those that are down first. A reinstalled node can share an
    /// address or a key with its former identity. In a map built in this order, the live one wins.
    pub fn peers_down_first(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        let down = self.peers.iter().filter(|(_, peer)| peer.is_down);
        let live = self.peers.iter().filter(|(_, peer)| !peer.is_down);
        down.chain(live).map(|(node, peer)| (*node, peer))
    }

    /// Returns the routes into the tunnel. A prefix has one only if its node is a peer and, for
    /// VXLAN, has an IPv4 address. A peer that is down keeps its routes, because its containers may
    /// still run.
    pub fn tunnel_routes(
        &self,
        transport: Transport,
        underlay: &mut Underlay,
    ) -> BTreeMap<Ipv4Net, Route> {
        let mut routes = BTreeMap::new();
        for (prefix, node) in &self.routes {
            let Some(peer) = self.peers.get(node) else {
                continue;
            };

            let mut gateway = None;
            if transport == Transport::Vxlan {
                let Some(next_hop) = vxlan::next_hop(peer) else {
                    continue;
                };
                gateway = Some(next_hop);
            }

            let measured_mtu = self.mtus.get(node).copied().map(u32::from);
            let local_mtu = underlay.tunnel_mtu(transport, peer.endpoint);
            let mtu = measured_mtu.into_iter().chain(local_mtu).min();
            routes.insert(*prefix, Route { gateway, mtu });
        }
        routes
    }

    /// Returns the WireGuard key that may send from and receive for each prefix.
    pub fn allowed_ips(&self) -> BTreeMap<Ipv4Net, PublicKey> {
        self.routes
            .iter()
            .filter_map(|(prefix, node)| Some((*prefix, self.peers.get(node)?.public_key)))
            .collect()
    }
}

/// Sets or removes the entry for `key`.
fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
