//! The agent's connection to the network daemon.

use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_model::network::{Ipv4Net, PublicKey};
use peer_network::{Change, NetworkEvent};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The settings of a node's router.
#[derive(Debug, Clone)]
pub struct RouterConfig {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// The agent's UDP socket address, whose port the tunnel shares.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this node.
    pub advertise: SocketAddr,
    /// The local node.
    pub node: NodeId,
}

/// The reason why this node cannot take part in the cluster network.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// The router needs Linux.
    #[error("it needs Linux")]
    NotLinux,
}

/// The reason why a request to the router failed.
#[derive(Debug, thiserror::Error)]
pub enum RouterError {
    /// The daemon is not running.
    #[error("the network daemon is not running")]
    Disconnected,
}

/// The result of probing one peer through the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResult {
    /// The round-trip time of a small packet, or `None` if the peer did not respond.
    pub round_trip: Option<Duration>,
    /// The size of the largest packet that reached the peer, if it responded.
    pub mtu: Option<u16>,
}

/// The router's state and counters, for status output and metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RouterStats {
    /// The tunnel in use: `wireguard`, `wireguard-userspace` or `vxlan`. Empty if there is none.
    pub tunnel: String,
    /// Bytes sent through the tunnel.
    pub sent_bytes: u64,
    /// Bytes received through the tunnel.
    pub received_bytes: u64,
    /// The peers whose path MTU is below the default, with that MTU.
    pub reduced_mtus: BTreeMap<NodeId, u16>,
    /// The number of DNS queries by outcome: `answered`, `forwarded`, `refused` or `failed`.
    pub dns_queries: BTreeMap<String, u64>,
}

/// The agent's handle to its router. Cheap to clone.
#[derive(Clone)]
pub struct RouterHandle {}

impl RouterHandle {
    /// Connects to the network daemon, and starts it if it is not running. The router's reports go
    /// to `events`. Cancelling `stop` ends the connection but not the daemon.
    ///
    /// # Errors
    /// Returns the reason why this node cannot take part in the cluster network.
    pub async fn start(
        _: RouterConfig,
        _events: mpsc::Sender<NetworkEvent>,
        _stop: CancellationToken,
    ) -> Result<Self, Unavailable> {
        Err(Unavailable::NotLinux)
    }

    /// Returns this node's WireGuard key.
    pub fn public_key(&self) -> PublicKey {
        todo!()
    }

    /// Returns the node's own routes at the start. [`NetworkEvent::Routes`] reports changes.
    pub fn routes(&self) -> Vec<Ipv4Net> {
        todo!()
    }

    /// Applies changes of the network table. The first call replaces the daemon's whole table.
    pub fn update(&self, _version: u64, _changes: Vec<Change>) {}

    /// Requests a [`NetworkEvent::Drained`] when no connection to `addresses` is active.
    pub fn await_drained(&self, _task: TaskId, _addresses: Vec<Ipv4Addr>) {}

    /// Waits until `network` is in the table and the router is connected to its bridge, which must
    /// exist.
    ///
    /// # Errors
    /// Fails if that takes longer than a few seconds.
    pub async fn connect(&self, _network: ObjectId) -> Result<(), RouterError> {
        todo!()
    }

    /// Probes all peers now. It takes at most three seconds.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub async fn probe(&self) -> Result<BTreeMap<NodeId, ProbeResult>, RouterError> {
        todo!()
    }

    /// Returns the router's state and counters.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub async fn stats(&self) -> Result<RouterStats, RouterError> {
        todo!()
    }

    /// Stops the daemon and removes every device, route and rule. Called when the node leaves.
    pub async fn uninstall(&self) {}
}
