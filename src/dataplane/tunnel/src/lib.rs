//! The WireGuard or VXLAN tunnel between nodes.
//!
//! The tunnel's device is in the router, and connects it to other nodes, its *peers*. WireGuard
//! runs in the kernel if the kernel supports it, and otherwise on threads of this process.
//!
//! The device's UDP socket is in the host's namespace, on a *private port*. nftables rules, the
//! *port sharing rules*, map that port to the agent's. They distinguish the tunnel's packets from
//! the agent's QUIC packets by the first bytes of the payload, as `port_sharing` describes.
//!
//! Every part caches what it has installed and applies only the difference to the desired state.
//! After an error or a restart it first reloads that cache from the kernel.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.

#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod backend;
mod desired;
mod kernel;
mod link;
mod port_sharing;
mod routes;
mod underlay;
mod userspace;
mod vxlan;

use backend::{Backend, BackendUpdate, Device};
use desired::DesiredState;
use ipnet::Ipv4Net;
use link::Links;
use peer_linux::namespace::Namespace;
use peer_linux::nft_table::NftTable;
use peer_model::ids::NodeId;
use peer_model::networks::PublicKey;
use peer_network::table::{Peer, Transport};
use routes::Routes;
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use underlay::Underlay;

/// Name of the tunnel device in the router's namespace.
pub const DEVICE: &str = "tunnel";

/// How many peers and routes one call of [`Tunnel::repair`] reads from the kernel on average. A
/// larger table is read only on some calls.
const ENTRIES_PER_REPAIR: usize = 500;
/// How often a node behind NAT sends a packet to each idle peer, in seconds.
const NAT_KEEPALIVE_S: u16 = 25;

/// A WireGuard private key.
#[derive(Clone)]
pub struct PrivateKey(pub [u8; 32]);

impl PrivateKey {
    /// Returns the matching public key.
    pub fn public_key(&self) -> PublicKey {
        let secret = gotatun::x25519::StaticSecret::from(self.0);
        gotatun::x25519::PublicKey::from(&secret).to_bytes()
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

impl TunnelConfig {
    /// Returns true if the advertised address does not belong to the calling thread's namespace.
    fn is_behind_nat(&self) -> bool {
        UdpSocket::bind((self.advertise.ip(), 0))
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Returns the interval of WireGuard's persistent keepalive in seconds, if this node needs one.
    fn keepalive_s(&self) -> Option<u16> {
        self.is_behind_nat().then_some(NAT_KEEPALIVE_S)
    }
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
pub struct Tunnel {
    config: TunnelConfig,
    desired: DesiredState,
    links: Links,
    port_sharing: NftTable,
    routes: Routes,
    underlay: Underlay,
    /// `None` if the device was lost and could not be created again yet.
    device: Option<Device>,
    /// True if the caches may differ from the kernel's state.
    needs_reload: bool,
    repairs_since_reload: usize,
}

impl Tunnel {
    /// Creates the tunnel, or adopts an existing one without interrupting it, and makes its state
    /// equal to `initial`. Replaces a tunnel of another transport.
    ///
    /// # Errors
    /// Fails without `CAP_NET_ADMIN` or `nft`, or if the kernel lacks the device type.
    pub async fn open(config: TunnelConfig, initial: TunnelChanges) -> io::Result<Self> {
        let links = Links::open(&config.router)?;
        let mut tunnel = Self {
            routes: Routes::new(links.router.clone()),
            underlay: Underlay::default(),
            port_sharing: NftTable::open(port_sharing::TABLE)?,
            config: TunnelConfig {
                advertise: canonical(config.advertise),
                ..config
            },
            desired: DesiredState::default(),
            links,
            device: None,
            needs_reload: true,
            repairs_since_reload: 0,
        };

        tunnel.apply(initial).await?;
        Ok(tunnel)
    }

    /// Applies changes.
    ///
    /// # Errors
    /// Fails if the kernel rejects a change. The changes are kept, and [`Tunnel::repair`] completes
    /// them.
    pub async fn apply(&mut self, changes: TunnelChanges) -> io::Result<()> {
        self.desired.apply(changes);
        self.reconcile().await
    }

    /// Restores whatever another program has changed or removed. It is cheap if nothing was.
    ///
    /// # Errors
    /// Fails if the kernel rejects a change. The next call tries again.
    pub async fn repair(&mut self) -> io::Result<()> {
        let link = self.links.find().await?;
        if let Some(device) = &self.device
            && device.is_lost(link.as_ref())
        {
            self.device = None;
        }
        let is_device_ready = self.device.is_some() && link.is_some_and(|link| link.is_ready);

        // Changed peers and routes can be found only by reading all of them.
        self.repairs_since_reload += 1;
        let entries = self.desired.peers.len() + self.desired.routes.len();
        let is_reload_due = self.repairs_since_reload * ENTRIES_PER_REPAIR >= entries;
        if !is_device_ready || is_reload_due {
            self.needs_reload = true;
        }

        let are_rules_intact = self.port_sharing.verify().await;
        if !are_rules_intact {
            self.needs_reload = true;
        }

        if self.needs_reload {
            self.reconcile().await
        } else {
            Ok(())
        }
    }

    /// Returns `wireguard`, `wireguard-userspace` or `vxlan`.
    pub fn kind(&self) -> &'static str {
        if self.config.transport == Transport::Vxlan {
            return "vxlan";
        }

        match self.device.as_ref().map(|device| &device.backend) {
            Some(Backend::Userspace(_)) => "wireguard-userspace",
            _ => "wireguard",
        }
    }

    /// Removes the port sharing rules from the caller's namespace. The device disappears with the
    /// router's namespace.
    ///
    /// # Errors
    /// Fails if `nft` fails. It is not an error if there are no rules.
    pub async fn uninstall() -> io::Result<()> {
        NftTable::delete(port_sharing::TABLE).await
    }

    /// Makes the device, the port sharing rules and the routes match the desired state.
    async fn reconcile(&mut self) -> io::Result<()> {
        // The flag stays set if this function fails or is cancelled.
        let reload = std::mem::replace(&mut self.needs_reload, true);
        let device = match &mut self.device {
            Some(device) => device,
            empty => empty.insert(Device::open(&self.config, &self.links).await?),
        };
        if reload {
            self.repairs_since_reload = 0;
        }

        let mut update = BackendUpdate {
            desired: &self.desired,
            links: &self.links,
            port_sharing: &mut self.port_sharing,
            shared_port: self.config.listen.port(),
            reload,
            rules_error: None,
        };
        match &mut device.backend {
            Backend::Kernel(kernel) => update.apply_to_kernel(kernel).await?,
            Backend::Userspace(userspace) => update.apply_to_userspace(userspace).await?,
            Backend::Vxlan(vxlan) => update.apply_to_vxlan(vxlan).await?,
        }

        if reload {
            self.routes.reload(device.index).await?;
            self.underlay.reload();
        }
        let routes = self
            .desired
            .tunnel_routes(self.config.transport, &mut self.underlay);
        self.routes.update(device.index, routes).await?;

        if let Some(error) = update.rules_error {
            return Err(error);
        }
        self.needs_reload = false;
        Ok(())
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Returns the keys of `old` that `new` lacks.
fn removed<K: Ord + Copy, V>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<K> {
    old.keys()
        .filter(|key| !new.contains_key(key))
        .copied()
        .collect()
}

/// Returns the entries of `new` that `old` lacks or has with another value.
fn changed<K: Ord + Copy, V: PartialEq + Copy>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
) -> Vec<(K, V)> {
    new.iter()
        .filter(|(key, value)| old.get(key) != Some(value))
        .map(|(key, value)| (*key, *value))
        .collect()
}

/// Prefixes an error with the action that failed, and keeps its kind.
fn context(action: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {action}: {error}"))
}

#[cfg(test)]
mod tests;
