//! Node stats: a node's CPU and memory usage, its history, and the reachability of its peers.
//!
//! Dashboards and `peer stack stats` request these stats on demand over a QUIC stream (see
//! `remote`). They are not replicated, because they change constantly.
//!
//! Invariants: a response has a bounded size, an unreachable node affects only its own stats, and
//! an unavailable value is absent rather than zero.

mod history;
mod machine;
mod remote;
mod services;

pub use history::{INTERVAL, UsageHistory, UsagePoint};

pub use services::ServiceUsage;

use crate::agent_handle::AgentHandle;
use history::HistoryRecorder;
use machine::UsageSampler;
use peer_core::view::MemberHealth;
use peer_engine::AnyEngine;
use peer_io_util::task;
use peer_model::ids::{NodeId, PublicId};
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
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the usage of services. A node may need two readings of its engine, of 2 s each.
const SERVICES_TIMEOUT: Duration = Duration::from_millis(4_500);
/// Maximum number of concurrent requests from other nodes.
const MAX_REMOTE_REQUESTS: usize = 128;
/// Maximum number of peers in one response.
const MAX_PEERS: usize = 10_000;

/// A request for a node's stats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatsRequest {
    /// Requests CPU and memory usage.
    Usage,
    /// Requests the reachability of the node's peers.
    Network,
    /// Requests the last hour of usage of a service's tasks on the node, or of the whole machine.
    /// The id is the service's id as clients see it.
    History(Option<PublicId>),
    /// Requests the current usage of the tasks on the node, for each service.
    Services,
}

/// The response to a [`StatsRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum StatsResponse {
    /// CPU and memory usage.
    Usage(Usage),
    /// One entry for each peer.
    Network(Vec<PeerReachability>),
    /// The last hour of usage.
    History(UsageHistory),
    /// The current usage of each service.
    Services(Vec<ServiceUsage>),
}

/// Resource usage of the whole machine, including processes outside the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// CPU usage in millicores, averaged over the last few seconds.
    pub cpu: Option<Utilization>,
    /// Memory that is unavailable to new processes, in bytes.
    pub memory: Option<Utilization>,
}

/// The used and total amounts of one resource, in the same unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// The amount in use.
    pub used: u64,
    /// The machine's capacity.
    pub total: u64,
}

/// The reachability of one peer, as seen by the responding node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReachability {
    /// The peer's id.
    pub node: NodeId,
    /// Time since the last message from the peer. `None` if there was none since the agent started.
    pub last_seen: Option<Duration>,
    /// The peer was probed and has not responded since.
    pub unresponsive: bool,
    /// If the peer is suspected, the time left until it is marked down.
    pub suspicion_timeout: Option<Duration>,
    /// The round-trip time of the connection to the peer, if there is one.
    pub round_trip: Option<Duration>,
}

/// Reads stats from any node and serves other nodes' requests. Cheap to clone.
#[derive(Clone)]
pub struct NodeStats {
    node: NodeId,
    agent: AgentHandle,
    net: Net,
    sampler: Arc<UsageSampler>,
    recorder: Arc<HistoryRecorder>,
    remote_requests: Arc<Semaphore>,
    stop: CancellationToken,
}

impl NodeStats {
    /// Creates the stats service for the local node `node`, and records its history until `stop` is
    /// cancelled.
    pub fn start(
        node: NodeId,
        agent: AgentHandle,
        engine: AnyEngine,
        net: Net,
        stop: CancellationToken,
    ) -> Self {
        let recorder = Arc::new(HistoryRecorder::new(engine));
        let recording = recorder.clone().run(node, agent.clone());
        task::spawn(stop.clone().run_until_cancelled_owned(recording));

        Self {
            node,
            agent,
            net,
            sampler: Arc::default(),
            recorder,
            remote_requests: Arc::new(Semaphore::new(MAX_REMOTE_REQUESTS)),
            stop,
        }
    }

    /// Returns the resource usage of `node`. Fails if the node does not respond in time.
    pub async fn usage(&self, node: NodeId, addr: SocketAddr) -> io::Result<Usage> {
        match self.fetch(node, addr, StatsRequest::Usage).await? {
            StatsResponse::Usage(usage) => Ok(usage),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the peer reachability as seen by `node`. Fails if the node does not respond in time.
    pub async fn network(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> io::Result<Vec<PeerReachability>> {
        match self.fetch(node, addr, StatsRequest::Network).await? {
            StatsResponse::Network(peers) => Ok(peers),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the last hour of usage of the tasks of `service` on `node`, or of that whole
    /// machine. Fails if the node does not respond in time, or its agent is too old for this
    /// request.
    pub async fn history(
        &self,
        node: NodeId,
        addr: SocketAddr,
        service: Option<PublicId>,
    ) -> io::Result<UsageHistory> {
        match self
            .fetch(node, addr, StatsRequest::History(service))
            .await?
        {
            StatsResponse::History(history) => Ok(history),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    async fn fetch(
        &self,
        node: NodeId,
        addr: SocketAddr,
        request: StatsRequest,
    ) -> io::Result<StatsResponse> {
        if node == self.node {
            return self.local_stats(request).await;
        }

        let limit = match request {
            StatsRequest::Services => SERVICES_TIMEOUT,
            _ => RESPONSE_TIMEOUT,
        };
        let response = timeout(limit, remote::fetch(&self.net, node, addr, request)).await;
        response.map_err(|_| {
            io::Error::other(format!("no response within {} s", limit.as_secs_f32()))
        })?
    }

    /// Responds on a stats stream that another node has opened, or drops the stream if too many are
    /// open.
    ///
    /// The caller must refuse the streams of workers, which are nodes that may only run tasks.
    pub async fn serve(&self, send: peer_transport::SendStream, recv: peer_transport::RecvStream) {
        let Ok(_permit) = self.remote_requests.try_acquire() else {
            return;
        };
        self.stop
            .run_until_cancelled(remote::serve(self, send, recv))
            .await;
    }

    async fn local_stats(&self, request: StatsRequest) -> io::Result<StatsResponse> {
        match request {
            StatsRequest::Usage => Ok(StatsResponse::Usage(self.sampler.usage())),
            StatsRequest::Network => Ok(StatsResponse::Network(self.local_peers().await?)),
            StatsRequest::Services => Ok(StatsResponse::Services(self.local_services().await?)),
            StatsRequest::History(service) => {
                Ok(StatsResponse::History(self.recorder.history(service)))
            }
        }
    }

    /// Returns the number of this node's links, which are authenticated QUIC connections to other
    /// nodes.
    pub fn link_count(&self) -> usize {
        self.net.link_count()
    }

    /// Returns the peer reachability as seen by this node.
    pub async fn local_peers(&self) -> io::Result<Vec<PeerReachability>> {
        let members = self
            .agent
            .query(|core| core.query().member_health())
            .await
            .map_err(io::Error::other)?;

        Ok(members
            .iter()
            .take(MAX_PEERS)
            .map(|peer| self.reachability(peer))
            .collect())
    }

    fn reachability(&self, peer: &MemberHealth) -> PeerReachability {
        PeerReachability {
            node: peer.node,
            last_seen: peer.last_seen_ago,
            unresponsive: peer.unresponsive,
            suspicion_timeout: peer.suspicion_remaining,
            round_trip: self.net.rtt(peer.node),
        }
    }
}
