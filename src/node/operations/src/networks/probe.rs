//! Probes of the cluster network from any node, for `peer network check`.
//!
//! Each request uses one QUIC stream between agents, and has one response.
//!
//! The agents have their own connections, so these can work while a router's [tunnel](super::check)
//! is blocked.

use crate::agent_handle::AgentHandle;
use futures_util::future::{BoxFuture, join_all};
use peer_model::ids::NodeId;
use peer_netd::{ProbeResult, RouterHandle, RouterStats};
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamError, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of concurrent probe runs on this node. One run tests the paths to all nodes.
const MAX_CONCURRENT_PROBES: usize = 4;
/// Timeout for a ping, for receiving a request, and for reading the local router's counters.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node's probes. The router needs up to three seconds, and the pings follow.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// What one node found out about the path to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathProbe {
    /// The tunnel works.
    Works {
        /// The round-trip time of a small packet.
        round_trip: Duration,
        /// The size of the largest packet that arrived, if it was measured.
        mtu: Option<u16>,
    },
    /// The other node's agent responds, but its router does not.
    TunnelBlocked,
    /// Neither responds.
    Blocked,
}

/// The reason why a node did not run its probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProbeError {
    /// The request did not reach the node, or its response did not arrive.
    #[error("its agent does not respond")]
    NoResponse,
    /// The node is already running the maximum number of probes.
    #[error("it is busy with other checks")]
    Busy,
    /// The node has no router, or the router failed. Holds the reason.
    #[error("{0}")]
    Router(String),
}

/// A node's probes, by the other node.
pub type ProbeReport = Result<BTreeMap<NodeId, PathProbe>, ProbeError>;

/// Access to the routers of the cluster. It is a trait so that tests can use fake routers.
pub trait Routers: Send + Sync + 'static {
    /// Returns the state of this node's router, or `None` if there is none or it does not respond.
    fn local_stats(&self) -> BoxFuture<'_, Option<RouterStats>>;
    /// Makes `node` probe all other nodes. It takes at most eight seconds.
    fn probe(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, ProbeReport>;
}

/// The protocol of a probe stream.
struct ProbeProtocol;

impl Protocol for ProbeProtocol {
    const KIND: StreamKind = StreamKind::Probe;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16,
        timeout: SHORT_TIMEOUT,
    };
    /// The size is enough for 10,000 peers.
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 1024 * 1024,
        timeout: PROBE_TIMEOUT,
    };

    type Request = ProbeRequest;
    type Response = ProbeResponse;
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum ProbeRequest {
    /// Tests the agents' connection. Requests [`ProbeResponse::Pong`].
    Ping,
    /// Requests [`ProbeResponse::Report`].
    Probe,
}

#[derive(Debug, Serialize, Deserialize)]
enum ProbeResponse {
    Pong,
    Report(ProbeReport),
}

/// Runs probes on any node and serves other nodes' requests. Cheap to clone.
#[derive(Clone)]
pub struct ProbeService {
    node: NodeId,
    agent: AgentHandle,
    net: Net,
    router: Option<RouterHandle>,
    running: Arc<Semaphore>,
}

impl ProbeService {
    /// Creates the service for the local node `node`, which may have no router.
    pub fn new(node: NodeId, agent: AgentHandle, net: Net, router: Option<RouterHandle>) -> Self {
        Self {
            node,
            agent,
            net,
            router,
            running: Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES)),
        }
    }

    /// Serves a probe stream that another node has opened. The caller must check that the other
    /// node is a full node, and not a worker.
    pub async fn serve(&self, send: SendStream, recv: RecvStream) {
        let mut server = Server::<ProbeProtocol>::new(send, recv);
        let serving = async {
            let response = match server.receive().await? {
                ProbeRequest::Ping => ProbeResponse::Pong,
                ProbeRequest::Probe => ProbeResponse::Report(self.probe_locally().await),
            };
            server.respond(&response).await
        };

        // The client detects a failure, because it receives no valid response.
        let _ = timeout(PROBE_TIMEOUT, serving).await;
    }

    async fn request(
        &self,
        node: NodeId,
        addr: SocketAddr,
        request: ProbeRequest,
    ) -> Result<ProbeResponse, StreamError> {
        let mut client = Client::<ProbeProtocol>::open(&self.net, node, addr).await?;
        client.request(&request).await
    }

    /// Makes this node's router probe all other nodes.
    async fn probe_locally(&self) -> ProbeReport {
        let _permit = self.running.try_acquire().map_err(|_| ProbeError::Busy)?;
        let Some(router) = &self.router else {
            return Err(ProbeError::Router("it has no router".to_owned()));
        };

        let results = router
            .probe()
            .await
            .map_err(|error| ProbeError::Router(error.to_string()))?;

        let classifying = results
            .into_iter()
            .map(|(node, result)| async move { (node, self.classify(node, result).await) });
        Ok(join_all(classifying).await.into_iter().collect())
    }

    /// Converts the router's result for `node`. If the tunnel fails, a ping of the node's agent
    /// shows whether only the tunnel is blocked.
    async fn classify(&self, node: NodeId, result: ProbeResult) -> PathProbe {
        if let Some(round_trip) = result.round_trip {
            return PathProbe::Works {
                round_trip,
                mtu: result.mtu,
            };
        }

        if self.ping(node).await {
            PathProbe::TunnelBlocked
        } else {
            PathProbe::Blocked
        }
    }

    /// Returns whether the agent of `node` responds.
    async fn ping(&self, node: NodeId) -> bool {
        let addr = self
            .agent
            .query(move |core| Some(core.query().node(node)?.description?.addr))
            .await;
        let Ok(Some(addr)) = addr else { return false };

        let response = timeout(SHORT_TIMEOUT, self.request(node, addr, ProbeRequest::Ping)).await;
        matches!(response, Ok(Ok(ProbeResponse::Pong)))
    }
}

impl Routers for ProbeService {
    fn local_stats(&self) -> BoxFuture<'_, Option<RouterStats>> {
        Box::pin(async {
            let router = self.router.as_ref()?;
            timeout(SHORT_TIMEOUT, router.stats()).await.ok()?.ok()
        })
    }

    fn probe(&self, node: NodeId, addr: SocketAddr) -> BoxFuture<'_, ProbeReport> {
        let probing = async move {
            if node == self.node {
                return self.probe_locally().await;
            }
            match self.request(node, addr, ProbeRequest::Probe).await {
                Ok(ProbeResponse::Report(report)) => report,
                Ok(ProbeResponse::Pong) | Err(_) => Err(ProbeError::NoResponse),
            }
        };

        Box::pin(async {
            timeout(PROBE_TIMEOUT, probing)
                .await
                .unwrap_or(Err(ProbeError::NoResponse))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_messages_match_golden_bytes() {
        let works = PathProbe::Works {
            round_trip: Duration::new(1, 2_000),
            mtu: Some(1_420),
        };
        let report: ProbeReport = Ok([(NodeId::from_u128(0x0102), works.clone())].into());
        let probes = [
            ("Works", works),
            ("TunnelBlocked", PathProbe::TunnelBlocked),
            ("Blocked", PathProbe::Blocked),
        ];
        let errors = [
            ("NoResponse", ProbeError::NoResponse),
            ("Busy", ProbeError::Busy),
            ("Router", ProbeError::Router("stopped".into())),
        ];
        let responses = [
            ("Pong", ProbeResponse::Pong),
            ("Report", ProbeResponse::Report(Err(ProbeError::Busy))),
        ];
        peer_golden::check("probe-stream.txt", |golden| {
            golden.variants(
                "ProbeRequest",
                &[("Ping", ProbeRequest::Ping), ("Probe", ProbeRequest::Probe)],
            );
            golden.value("ProbeReport::Ok", &report);
            golden.value("ProbeReport::Err", &ProbeReport::Err(ProbeError::Busy));
            golden.variants("PathProbe", &probes);
            golden.variants("ProbeError", &errors);
            golden.variants("ProbeResponse", &responses);
        });
    }
}
