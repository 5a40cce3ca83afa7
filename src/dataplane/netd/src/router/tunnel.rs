//! The step of [`Router::sync`] that updates the tunnel to the other nodes.
//!
//! The tunnel has a route for each address whose [target](super::local_routes) is a peer.
//! `previous` has the changed addresses, each with its old target.

use super::{PreviousTargets, Router, target};
use crate::read;
use ipnet::Ipv4Net;
use peer_model::ids::NodeId;
use peer_network::NetworkTable;
use peer_network::table::{Target, Transport};
use peer_tunnel::{PrivateKey, Tunnel, TunnelChanges, TunnelConfig};
use std::io;
use std::mem::take;

impl Router {
    /// Updates the peers and the routes of the tunnel. Opens a new tunnel if there is none, or if
    /// the table has switched between WireGuard and VXLAN.
    pub(super) async fn sync_tunnel(&mut self, previous: &PreviousTargets) -> io::Result<()> {
        let peers = take(&mut self.changed_peers);

        let open_transport = self.tunnel.as_ref().map(|(transport, _)| *transport);
        let desired_transport = read(&self.table).transport;
        if let Some(transport) = desired_transport
            && desired_transport != open_transport
        {
            return self.open_tunnel(transport).await;
        }

        let changes = {
            let table = read(&self.table);
            let moved = previous
                .iter()
                .filter(|(prefix, old)| node_of(old.as_ref()) != node_of(target(&table, prefix)));
            self.tunnel_changes(&table, peers.iter(), moved.map(|(prefix, _)| prefix))
        };
        let Some((_, tunnel)) = &mut self.tunnel else {
            return Ok(());
        };

        // If a step below fails, the flag stays set, so that the next call repairs the tunnel.
        let needs_repair = self.tunnel_needs_repair;
        self.tunnel_needs_repair = true;
        if !changes.peers.is_empty() || !changes.routes.is_empty() {
            tunnel.apply(changes).await?;
        }
        if needs_repair {
            tunnel.repair().await?;
        }

        self.tunnel_needs_repair = false;
        Ok(())
    }

    /// Closes the tunnel, and opens a new one with all peers and routes of the table.
    async fn open_tunnel(&mut self, transport: Transport) -> io::Result<()> {
        self.tunnel = None;

        let initial = {
            let table = read(&self.table);
            let remote = table
                .addresses
                .iter()
                .filter(|(_, address)| matches!(address.target, Target::Node(_)));
            self.tunnel_changes(&table, table.peers.keys(), remote.map(|(prefix, _)| prefix))
        };
        let config = TunnelConfig {
            transport,
            node: self.settings.config.node,
            listen: self.settings.config.listen,
            advertise: self.settings.config.advertise,
            private_key: PrivateKey(self.settings.private_key),
            router: self.namespace.clone(),
        };

        self.tunnel = Some((transport, Tunnel::open(config, initial).await?));
        Ok(())
    }

    /// Returns the changes that give `nodes` and `prefixes` their values in `table`.
    fn tunnel_changes<'a>(
        &self,
        table: &NetworkTable,
        nodes: impl Iterator<Item = &'a NodeId> + Clone,
        prefixes: impl Iterator<Item = &'a Ipv4Net>,
    ) -> TunnelChanges {
        TunnelChanges {
            peers: nodes
                .clone()
                .map(|node| (*node, table.peers.get(node).copied()))
                .collect(),
            mtus: nodes
                .map(|node| (*node, self.mtus.get(node).copied()))
                .collect(),
            routes: prefixes
                .map(|prefix| (*prefix, node_of(target(table, prefix))))
                .collect(),
        }
    }
}

/// Returns the other node to which the tunnel carries the packets of a target, if any.
fn node_of(target: Option<&Target>) -> Option<NodeId> {
    match target? {
        Target::Node(node) => Some(*node),
        _ => None,
    }
}
