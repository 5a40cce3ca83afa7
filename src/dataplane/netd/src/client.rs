//! The agent's connection to the network daemon.

use crate::protocol::{Call, Reply};
use peer_io_util::held_sockets::SocketHolder;
use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_model::networks::{Ipv4Net, PublicKey, bridge_name};
use peer_network::{Change, NetworkEvent};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// How long [`RouterHandle::connect`] waits. It leaves time to restart the daemon.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other calls wait for the daemon's reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a node's router.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RouterConfig {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// The agent's UDP socket address, whose port the tunnel shares.
    pub listen: SocketAddr,
    /// The address at which other nodes reach this node.
    pub advertise: SocketAddr,
    /// The local node.
    pub node: NodeId,
    /// True if the kernel forwards this node's published ports. Its rules then filter the traffic
    /// on the ingress network, which carries those ports between nodes. Otherwise the node gets no
    /// address on that network.
    pub accepts_ingress: bool,
}

/// The reason why this node cannot take part in the cluster network.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    /// The router needs Linux.
    #[error("it needs Linux")]
    NotLinux,
    /// The agent may not create namespaces or configure the node's network.
    #[error("it needs CAP_NET_ADMIN and CAP_SYS_ADMIN: run the agent as root")]
    NotPrivileged,
    /// The `nft` program is missing.
    #[error("it needs the nft program: install the nftables package")]
    NftNotInstalled,
    /// The kernel or the `nft` program cannot load the router's rules. Holds the error message.
    #[error(
        "nftables rejects the router's rules ({0}): upgrade the kernel or the nftables package"
    )]
    RulesRejected(String),
    /// Another agent has a router in this network namespace.
    #[error(
        "another agent on this machine uses it: run `peer leave` there, or delete that agent's \
         data directory"
    )]
    InUse,
    /// The router's namespace or its daemon cannot be set up.
    #[error(transparent)]
    Setup(#[from] io::Error),
    /// The node had a router before, and the cause may be temporary. Its tasks have addresses on
    /// the cluster network, so the agent must not continue without a router.
    #[error("cannot start this node's router again: {0}")]
    RestartFailed(Box<Self>),
}

/// The reason why a request to the router failed.
#[derive(Debug, thiserror::Error)]
pub enum RouterError {
    /// The daemon is not running.
    #[error("the network daemon is not running")]
    Disconnected,
    /// The router was not connected to a network in time.
    #[error(
        "the router is not connected to bridge {bridge}: see `peer status` and the agent's log for \
         the cause"
    )]
    NotConnected {
        /// The name of the network's bridge.
        bridge: String,
    },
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

/// A message from a [`RouterHandle`] to the task that supervises the daemon.
pub(crate) enum Command {
    Update {
        version: u64,
        changes: Vec<Change>,
    },
    AwaitDrained {
        task: TaskId,
        addresses: Vec<Ipv4Addr>,
    },
    Call(Call, oneshot::Sender<Reply>),
    Advertise(SocketAddr),
    PrivateKey([u8; 32]),
}

/// The agent's handle to its router. Cheap to clone.
#[derive(Clone)]
pub struct RouterHandle {
    pub(crate) commands: mpsc::UnboundedSender<Command>,
    pub(crate) public_key: PublicKey,
    pub(crate) routes: Arc<[Ipv4Net]>,
    pub(crate) data_dir: Arc<Path>,
    /// Makes the daemon close its copies of the ports' sockets.
    pub(crate) release_ports: CancellationToken,
    /// Ends the supervising task.
    pub(crate) stop: CancellationToken,
}

impl RouterHandle {
    /// Connects to the network daemon, and starts it if it is not running. The router's reports go
    /// to `events`. Cancelling `stop` ends the connection but not the daemon.
    ///
    /// `private_key` is the node's WireGuard key. The daemon never writes it to the disk.
    ///
    /// # Errors
    /// Returns the reason why this node cannot take part in the cluster network. A daemon that an
    /// earlier agent started for the same data directory is then removed, except after
    /// [`Unavailable::RestartFailed`].
    pub async fn start(
        config: RouterConfig,
        private_key: [u8; 32],
        events: mpsc::Sender<NetworkEvent>,
        stop: CancellationToken,
    ) -> Result<Self, Unavailable> {
        #[cfg(target_os = "linux")]
        return crate::supervisor::start(config, private_key, &["net"], events, stop).await;
        #[cfg(not(target_os = "linux"))]
        {
            drop((config, private_key, events, stop));
            Err(Unavailable::NotLinux)
        }
    }

    /// Returns this node's WireGuard key.
    pub fn public_key(&self) -> PublicKey {
        self.public_key
    }

    /// Returns the node's own routes at the start. [`NetworkEvent::Routes`] reports changes.
    pub fn routes(&self) -> Vec<Ipv4Net> {
        self.routes.to_vec()
    }

    /// Applies changes of the network table. The first call replaces the daemon's whole table.
    pub fn update(&self, version: u64, changes: Vec<Change>) {
        self.send(Command::Update { version, changes });
    }

    /// Replaces the daemon with one that uses the node's new address.
    pub fn set_address(&self, advertise: SocketAddr) {
        self.send(Command::Advertise(advertise));
    }

    /// Replaces the daemon with one that uses a new WireGuard key. Other nodes drop this node's
    /// packets until they have its new [`Self::public_key`].
    pub fn set_private_key(&mut self, private_key: [u8; 32]) {
        #[cfg(target_os = "linux")]
        {
            self.public_key = peer_tunnel::PrivateKey(private_key).public_key();
        }
        self.send(Command::PrivateKey(private_key));
    }

    /// Requests a [`NetworkEvent::Drained`] when no connection to `addresses` is active.
    pub fn await_drained(&self, task: TaskId, addresses: Vec<Ipv4Addr>) {
        self.send(Command::AwaitDrained { task, addresses });
    }

    /// Waits until `network` is in the table and the router is connected to its bridge, which must
    /// exist.
    ///
    /// # Errors
    /// Fails if that takes longer than ten seconds.
    pub async fn connect(&self, network: ObjectId) -> Result<(), RouterError> {
        match self.call(Call::Connect(network), CONNECT_TIMEOUT).await {
            Some(Reply::Connected) => Ok(()),
            _ => Err(RouterError::NotConnected {
                bridge: bridge_name(network),
            }),
        }
    }

    /// Probes all peers now. It takes at most three seconds.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub async fn probe(&self) -> Result<BTreeMap<NodeId, ProbeResult>, RouterError> {
        match self.call(Call::Probe, CALL_TIMEOUT).await {
            Some(Reply::Probes(results)) => Ok(results),
            _ => Err(RouterError::Disconnected),
        }
    }

    /// Returns the router's state and counters.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub async fn stats(&self) -> Result<RouterStats, RouterError> {
        match self.call(Call::Stats, CALL_TIMEOUT).await {
            Some(Reply::Stats(stats)) => Ok(stats),
            _ => Err(RouterError::Disconnected),
        }
    }

    /// Takes the sockets of the previous agent's ports from the daemon, and makes the daemon hold
    /// this agent's. Call this once, before the first [`Self::update`], which may replace the
    /// daemon.
    pub async fn hold_ports(&self) -> SocketHolder {
        #[cfg(target_os = "linux")]
        return crate::held_ports::start(
            self.data_dir.clone(),
            self.release_ports.clone(),
            self.stop.clone(),
        )
        .await;
        #[cfg(not(target_os = "linux"))]
        SocketHolder::default()
    }

    /// Makes the ports close together with this agent, because no agent will follow soon.
    pub fn release_ports(&self) {
        self.release_ports.cancel();
    }

    /// Stops the daemon and removes every device, route and rule. Called when the node leaves.
    pub async fn uninstall(&self) {
        // The queue closes once the supervising task has released the router's lock.
        self.stop.cancel();
        self.commands.closed().await;

        uninstall(&self.data_dir).await;
    }

    fn send(&self, command: Command) {
        // Sending fails only after shutdown, when the agent no longer waits for reports.
        let _ = self.commands.send(command);
    }

    async fn call(&self, call: Call, limit: Duration) -> Option<Reply> {
        let (sender, reply) = oneshot::channel();
        self.send(Command::Call(call, sender));
        tokio::time::timeout(limit, reply).await.ok()?.ok()
    }
}

/// Stops the daemon that belongs to `data_dir`, and removes its devices, routes and rules. Does
/// nothing if no agent has started a daemon for that directory. The agent must not have a running
/// [`RouterHandle`].
pub async fn uninstall(data_dir: &Path) {
    #[cfg(target_os = "linux")]
    if let Err(error) = crate::process::uninstall(data_dir).await {
        tracing::warn!(
            %error,
            "failed to remove the cluster network; a reboot removes what is left"
        );
    }
    #[cfg(not(target_os = "linux"))]
    let _ = data_dir;
}
