//! The streams that a worker opens to a full node: to pass on a connection to its TCP API, or to
//! get a certificate for its dashboard. A worker is not trusted, and lacks the key of the cluster's
//! CA.
//!
//! A worker does not terminate the TLS connections of API clients. It copies their bytes to a full
//! node, so it can neither read nor forge their requests. It never repeats a request: if the relay
//! breaks, the client's connection ends without a response, and the outcome is unknown.
//!
//! The worker sends a `RelayRequest`, and the full node sends a `RelayResponse`.

use crate::agent_handle::AgentHandle;
use peer_identity::certs::CertifiedKey;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::trust::Role;
use peer_transport::Net;
use peer_transport::stream::{ByteStream, Client, FrameLimits, Protocol, StreamKind};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Enough for a certificate chain of the maximum length.
const MAX_MESSAGE_BYTES: usize = 16 * 1024;
/// The number of full nodes that a worker tries for one request.
const MAX_CANDIDATES: usize = 3;
/// Timeout for the response of one full node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The protocol of a relay stream.
pub struct RelayProtocol;

impl Protocol for RelayProtocol {
    const KIND: StreamKind = StreamKind::Relay;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_MESSAGE_BYTES,
        timeout: Duration::from_secs(10),
    };
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_MESSAGE_BYTES,
        timeout: RESPONSE_TIMEOUT,
    };

    type Request = RelayRequest;
    type Response = RelayResponse;
}

/// The first message of a worker. The full node cannot verify the client address and the names that
/// the worker puts in it.
#[derive(Debug, Serialize, Deserialize)]
pub enum RelayRequest {
    /// Requests [`RelayResponse::Ready`]. The TLS connection of the client at `source` follows.
    Client {
        /// The client's address.
        source: SocketAddr,
        /// The worker's names and addresses, for the server certificate.
        names: Vec<String>,
    },
    /// Requests [`RelayResponse::Certificate`].
    DashboardCertificate,
}

/// The first message of a full node. A node that cannot serve the request closes the stream.
#[derive(Serialize, Deserialize)]
pub enum RelayResponse {
    /// The full node accepts the connection.
    Ready,
    /// The dashboard's certificate.
    Certificate(CertifiedKey),
}

/// The worker's side of the protocol. Cheap to clone.
#[derive(Clone)]
pub struct Relay {
    agent: AgentHandle,
    net: Net,
}

impl Relay {
    /// Creates the relay of the local node.
    pub fn new(agent: AgentHandle, net: Net) -> Self {
        Self { agent, net }
    }

    /// Copies a client's connection to and from a full node until it ends. Fails if no full node
    /// accepts it.
    pub async fn forward(
        &self,
        mut client: TcpStream,
        source: SocketAddr,
        names: Vec<String>,
    ) -> io::Result<()> {
        let (_, mut stream) = self.open(&RelayRequest::Client { source, names }).await?;
        let (mut from_client, mut to_client) = client.split();
        let (mut from_node, mut to_node) = tokio::io::split(&mut stream);

        let uploading = async {
            tokio::io::copy(&mut from_client, &mut to_node).await?;
            to_node.shutdown().await?;
            // Never completes, so `uploading` ends only with an error.
            std::future::pending::<io::Result<()>>().await
        };

        // The relay ends when the full node closes its side. If it also waited for the client, a
        // silent client could keep the connection open forever. The download continues after a
        // failed upload, because it may contain the reason.
        let downloading = tokio::io::copy(&mut from_node, &mut to_client);
        tokio::pin!(downloading);
        tokio::select! {
            _ = &mut downloading => {}
            _ = uploading => {
                let _ = timeout(RESPONSE_TIMEOUT, downloading).await;
            }
        }

        Ok(())
    }

    /// Gets a certificate for this node's dashboard from a full node.
    pub async fn dashboard_certificate(&self) -> io::Result<CertifiedKey> {
        let (response, _) = self.open(&RelayRequest::DashboardCertificate).await?;
        match response {
            RelayResponse::Certificate(certified) => Ok(certified),
            RelayResponse::Ready => Err(io::Error::other("the full node sent no certificate")),
        }
    }

    /// Sends `request` to one full node after the other, until one responds.
    async fn open(&self, request: &RelayRequest) -> io::Result<(RelayResponse, ByteStream)> {
        let mut failure = io::Error::other("no full node is reachable");

        for (node, addr) in self.candidates().await? {
            match self.request(node, addr, request).await {
                Ok(opened) => return Ok(opened),
                Err(error) => {
                    failure = io::Error::other(format!("no full node responded ({addr}: {error})"));
                }
            }
        }

        Err(failure)
    }

    /// Sends `request` to one full node. Returns its response and the rest of the stream.
    async fn request(
        &self,
        node: NodeId,
        addr: SocketAddr,
        request: &RelayRequest,
    ) -> io::Result<(RelayResponse, ByteStream)> {
        let requesting = async {
            let mut client = Client::<RelayProtocol>::open(&self.net, node, addr).await?;
            let response = client.request(request).await?;
            Ok((response, client.stream))
        };
        timeout(RESPONSE_TIMEOUT, requesting).await?
    }

    /// Returns the full nodes to try. The order is stable, so that a client that opens several
    /// connections sees one node's tasks and queue.
    async fn candidates(&self) -> io::Result<Vec<(NodeId, SocketAddr)>> {
        let candidates = self.agent.query(|core| {
            let query = core.query();
            let mut nodes = query.nodes();
            nodes.retain(|node| {
                let is_up = !node.spec.removed && node.liveness != Liveness::Down;
                is_up && !node.is_self && query.role(node.id) == Role::Full
            });
            // Alive nodes sort before suspect and away ones. Among equals, the cluster's elected
            // leader is first.
            nodes.sort_by_key(|node| (node.liveness, !node.is_leader, node.id));

            nodes
                .iter()
                .filter_map(|node| Some((node.id, query.member_address(node.id)?)))
                .take(MAX_CANDIDATES)
                .collect()
        });
        candidates.await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_messages_match_golden_bytes() {
        let client = RelayRequest::Client {
            source: "10.0.0.1:1001".parse().unwrap(),
            names: vec!["node1".into()],
        };
        let certificate = RelayResponse::Certificate(CertifiedKey {
            chain_pem: "chain".into(),
            key_pem: "key".into(),
        });
        peer_golden::check("api-stream.txt", |golden| {
            golden.variants(
                "RelayRequest",
                &[
                    ("Client", client),
                    ("DashboardCertificate", RelayRequest::DashboardCertificate),
                ],
            );
            golden.variants(
                "RelayResponse",
                &[
                    ("Ready", RelayResponse::Ready),
                    ("Certificate", certificate),
                ],
            );
        });
    }
}
