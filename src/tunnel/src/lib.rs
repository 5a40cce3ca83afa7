//! The WireGuard or VXLAN tunnel between nodes.

#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this crate performs I/O")]

use ipnet::Ipv4Net;
use peer_linux::namespace::Namespace;
use peer_model::ids::NodeId;
use peer_model::network::PublicKey;
use peer_network::table::{Peer, Transport};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

/// Name of the tunnel device in the router's namespace.
pub const DEVICE: &str = "tunnel";

/// A WireGuard private key.
#[derive(Clone)]
pub struct PrivateKey(pub [u8; 32]);

impl PrivateKey {
    /// Returns the matching public key.
    pub fn public_key(&self) -> PublicKey {
        gotatun::x25519::PublicKey::from(&gotatun::x25519::StaticSecret::from(self.0)).to_bytes()
    }
}

/// The settings of a tunnel.
pub struct TunnelConfig {
    /// The protocol.
    pub transport: Transport,
    /// The local node.
    pub node: NodeId,
    /// The agent's UDP socket address, whose port the tunnel shares.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this node.
    pub advertise: SocketAddr,
    /// This node's WireGuard key.
    pub private_key: PrivateKey,
    /// The namespace that contains the tunnel's device. Its socket is in the caller's namespace.
    pub router: Namespace,
}

/// A batch of changes. A value of `None` removes the entry.
#[derive(Debug, Default)]
pub struct TunnelChanges {
    /// The peers that may use the tunnel.
    pub peers: BTreeMap<NodeId, Option<Peer>>,
    /// The node that has each prefix. A route takes effect once its node is a peer.
    pub routes: BTreeMap<Ipv4Net, Option<NodeId>>,
    /// The path MTUs that are below the default.
    pub mtus: BTreeMap<NodeId, Option<u16>>,
}

/// The tunnel device with its peers, its routes in the router, and the host's port sharing rules.
/// Dropping it leaves all kernel state in place for the next daemon.
pub struct Tunnel {}

impl Tunnel {
    /// Creates the tunnel, or adopts an existing one without interrupting it, and makes its state
    /// equal to `initial`. Replaces a tunnel of another transport.
    pub async fn open(_config: TunnelConfig, _initial: TunnelChanges) -> io::Result<Self> {
        todo!()
    }

    /// Applies changes. After an error, [`Tunnel::repair`] completes them.
    pub async fn apply(&mut self, _changes: TunnelChanges) -> io::Result<()> {
        todo!()
    }

    /// Restores whatever another program has changed or removed. It is cheap if nothing was.
    pub async fn repair(&mut self) -> io::Result<()> {
        todo!()
    }

    /// Returns `wireguard`, `wireguard-userspace` or `vxlan`.
    pub fn kind(&self) -> &'static str {
        todo!()
    }

    /// Removes the port sharing rules from the caller's namespace. The device disappears with the
    /// router's namespace.
    pub async fn uninstall() -> io::Result<()> {
        todo!()
    }
}
