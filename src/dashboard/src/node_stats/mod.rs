//! Node stats: a node's CPU and memory usage and the reachability of its peers.
//!
//! Dashboards request these stats on demand over a QUIC stream ([`remote`]). They are not
//! replicated, because they change constantly.
//!
//! Invariants: a response has a bounded size, an unreachable node affects only its own stats, and
//! an unavailable value is absent rather than zero.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod machine;
mod remote;

pub use remote::KIND;

use machine::Machine;
use peer_api::agent_handle::AgentHandle;
use peer_core::view::Sighting;
use peer_model::ids::NodeId;
use peer_transport::Net;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Timeout for a request to another node.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of concurrent requests from other nodes.
const MAX_SERVED: usize = 128;
/// Maximum number of peers in one response.
const MAX_HEARD: usize = 10_000;

/// A request for a node's stats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Requests CPU and memory usage.
    Usage,
    /// Requests the reachability of the node's peers.
    Network,
}

/// The response to a [`StatsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Said {
    /// CPU and memory usage.
    Usage(Usage),
    /// One entry for each peer.
    Network(Vec<Heard>),
}

/// Resource usage of the whole machine, including processes outside the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// CPU usage in millicores, averaged over the last few seconds.
    pub cpu: Option<Used>,
    /// Memory that is unavailable to new processes, in bytes.
    pub memory: Option<Used>,
}

/// The used and total amounts of one resource, in the same unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Used {
    /// The amount in use.
    pub used: u64,
    /// The machine's capacity.
    pub of: u64,
}

/// The reachability of one peer, as seen by the responding node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heard {
    /// The peer's id.
    pub node: NodeId,
    /// Time since the last message from the peer. `None` if there was none since the agent started.
    pub heard: Option<Duration>,
    /// The peer was probed and has not responded since.
    pub silent: bool,
    /// If the peer is suspected, the time left until it is marked down.
    pub verdict: Option<Duration>,
    /// The round-trip time of the connection to the peer, if there is one.
    pub round_trip: Option<Duration>,
}

/// Reads stats from any node and serves other nodes' requests. Cheap to clone.
#[derive(Clone)]
pub struct Vitals {
    node: NodeId,
    agent: AgentHandle,
    net: Net,
    machine: Arc<Machine>,
    served: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Vitals {
    /// Creates the stats service for the local node `node`.
    pub fn new(node: NodeId, agent: AgentHandle, net: Net, stop: CancellationToken) -> Self {
        Self { node, agent, net, machine: Arc::default(), served: Arc::new(Semaphore::new(MAX_SERVED)), stop }
    }

    /// Returns the resource usage of `node`. Fails if the node does not respond in time.
    pub async fn usage(&self, node: NodeId, addr: SocketAddr) -> io::Result<Usage> {
        match self.fetch(node, addr, Ask::Usage).await? {
            Said::Usage(usage) => Ok(usage),
            Said::Network(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the peer reachability as seen by `node`. Fails if the node does not respond in time.
    pub async fn network(&self, node: NodeId, addr: SocketAddr) -> io::Result<Vec<Heard>> {
        match self.fetch(node, addr, Ask::Network).await? {
            Said::Network(heard) => Ok(heard),
            Said::Usage(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    async fn fetch(&self, node: NodeId, addr: SocketAddr, ask: Ask) -> io::Result<Said> {
        if node == self.node {
            return self.here(ask).await;
        }
        let answer = timeout(ANSWER_WITHIN, remote::fetch(&self.net, node, addr, ask));
        answer.await.map_err(|_| io::Error::other(format!("no response within {} s", ANSWER_WITHIN.as_secs())))?
    }

    /// Serves a request from another node. The caller has already read the first byte,
    /// [`STREAM_KIND`].
    pub async fn serve(&self, send: quinn::SendStream, recv: quinn::RecvStream) {
        let Ok(_place) = self.served.try_acquire() else { return };
        self.stop.run_until_cancelled(remote::serve(self, send, recv)).await;
    }

    async fn here(&self, ask: Ask) -> io::Result<Said> {
        match ask {
            Ask::Usage => Ok(Said::Usage(self.machine.usage())),
            Ask::Network => Ok(Said::Network(self.hears().await?)),
        }
    }

    /// Returns the peer reachability as seen by this node.
    pub async fn hears(&self) -> io::Result<Vec<Heard>> {
        let seen = self.agent.query(|core| core.neighbours()).await.map_err(io::Error::other)?;
        Ok(seen.iter().take(MAX_HEARD).map(|seen| self.heard(seen)).collect())
    }

    fn heard(&self, seen: &Sighting) -> Heard {
        Heard {
            node: seen.node,
            heard: seen.heard,
            silent: seen.mute,
            verdict: seen.verdict,
            round_trip: self.net.rtt(seen.node),
        }
    }
}
