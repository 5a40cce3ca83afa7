//! The link between the data plane, which opens the sockets of published ports, and the network
//! daemon, which keeps them open while the agent restarts.
//!
//! A socket stays open while any process has a descriptor for it. Between two agents, the kernel
//! therefore queues new connections and datagrams instead of refusing them.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a socket stays open while no agent serves it. After that, a refusal is better than a
/// wait, because the client can try another node.
pub const HOLD_TIME: Duration = Duration::from_secs(10);

/// A bound socket of a published port. The kernel knows its protocol and its address.
#[derive(Debug, Clone)]
pub struct HeldSocket<S = OwnedFd> {
    /// The socket.
    pub socket: S,
    /// True if the socket stands in for the wildcard address, which another program blocks.
    pub is_split: bool,
}

/// A socket that the data plane is serving. Sharing it needs no second descriptor.
pub type SharedSocket = HeldSocket<Arc<dyn AsFd + Send + Sync>>;

/// The data plane's end of the link. The default is for a node without a network daemon.
#[derive(Default)]
pub struct SocketHolder {
    /// The sockets of the previous agent.
    pub inherited: Vec<HeldSocket>,
    /// Receives all current sockets after each change. The daemon closes the others. Dropping the
    /// sender starts the [`HOLD_TIME`].
    pub current: watch::Sender<Vec<SharedSocket>>,
}
