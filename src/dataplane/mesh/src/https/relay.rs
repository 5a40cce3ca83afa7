//! The relay of a TLS connection from a worker without keys to a full node.
//!
//! The worker opens a stream and sends the client's addresses. The full node responds that it
//! accepts, or closes the stream. The client's bytes follow only after that, so the worker can try
//! another node without a risk of sending them twice.
//!
//! When the worker stops, it opens a second stream, which makes the full node close the connection.

mod transfer;

use super::proxy_header::ClientAddresses;
use crate::http::RawStream;
use crate::tunnel::{TUNNEL_TIMEOUT, TunnelOpener};
use peer_model::ids::NodeId;
use peer_transport::stream::{FrameLimits, StreamKind, read_message, write_message};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
pub use transfer::copy;

/// Maximum number of nodes that are tried for one client. All attempts fit into the time limit of
/// the handshake.
const MAX_ATTEMPTS: usize = 3;
const FRAME_LIMITS: FrameLimits = FrameLimits {
    max_bytes: 128,
    timeout: TUNNEL_TIMEOUT,
};

/// The first message of a worker's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayRequest {
    /// Serve the TLS connection of this client.
    Https(ClientAddresses),
    /// Close the connection of this client between requests, if the sender relays it. Nothing
    /// follows on this stream.
    Close(ClientAddresses),
}

#[derive(Serialize, Deserialize)]
enum RelayResponse {
    Accepted,
}

/// Identifies a relayed connection and the full node that serves it.
pub struct RelayHandle {
    node: NodeId,
    addr: SocketAddr,
    client: ClientAddresses,
}

impl RelayHandle {
    /// Waits for `stop`, and then makes the full node close the connection between requests. Never
    /// completes. If the request is lost, [`copy`] still ends when the connection is idle.
    pub async fn close_on_stop(&self, tunnels: &dyn TunnelOpener, stop: &CancellationToken) {
        stop.cancelled().await;

        // The future is large, and an open connection should not keep its memory.
        let message = RelayRequest::Close(self.client);
        if let Err(error) = Box::pin(open(tunnels, self.node, self.addr, message)).await {
            tracing::debug!(node = %self.node, %error, "cannot close a relayed connection");
        }

        std::future::pending().await
    }
}

/// Returns a stream to one of `relays` that has accepted `client`, or `None` if none does.
pub async fn connect(
    tunnels: &dyn TunnelOpener,
    relays: &BTreeMap<NodeId, SocketAddr>,
    client: ClientAddresses,
) -> Option<(RawStream, RelayHandle)> {
    // The client's address selects the first node to try, because a client can resume its TLS
    // session only on the node that has created it.
    let mut hasher = DefaultHasher::new();
    client.from.ip().hash(&mut hasher);
    let first = (hasher.finish() as usize).checked_rem(relays.len())?;

    let message = RelayRequest::Https(client);
    let candidates = relays.iter().cycle().skip(first);
    for (&node, &addr) in candidates.take(MAX_ATTEMPTS.min(relays.len())) {
        match timeout(TUNNEL_TIMEOUT, open(tunnels, node, addr, message)).await {
            Ok(Ok(stream)) => return Some((stream, RelayHandle { node, addr, client })),
            Ok(Err(error)) => tracing::debug!(%node, %error, "cannot relay a TLS connection"),
            Err(_) => tracing::debug!(%node, "cannot relay a TLS connection: timed out"),
        }
    }
    None
}

async fn open(
    tunnels: &dyn TunnelOpener,
    node: NodeId,
    addr: SocketAddr,
    message: RelayRequest,
) -> io::Result<RawStream> {
    let (mut send, recv) = tunnels.open(node, addr).await?;
    send.write_u8(StreamKind::EdgeRelay as u8).await?;

    let mut stream = RawStream::relayed(tokio::io::join(recv, send));
    request(&mut stream, message).await?;
    Ok(stream)
}

/// Sends `message`, and waits until the full node accepts it.
pub async fn request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    message: RelayRequest,
) -> io::Result<()> {
    write_message(stream, &message, FRAME_LIMITS).await?;

    let RelayResponse::Accepted = read_message::<RelayResponse>(stream, FRAME_LIMITS).await?;
    Ok(())
}

/// Accepts a worker's stream, whose kind has been read. Returns the worker's request.
pub async fn accept(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<RelayRequest> {
    let message = read_message::<RelayRequest>(stream, FRAME_LIMITS).await?;

    write_message(stream, &RelayResponse::Accepted, FRAME_LIMITS).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::wire::codec;

    #[test]
    fn messages_match_golden_bytes() {
        let client = ClientAddresses {
            from: "[2001:db8::1]:5000".parse().unwrap(),
            to: "192.0.2.1:443".parse().unwrap(),
        };
        let request = RelayRequest::Https(client);
        let close = RelayRequest::Close(client);

        peer_golden::check("edge-relay-stream.txt", |golden| {
            golden.bytes("RelayRequest::Https", &codec::encode(&request));
            golden.bytes("RelayRequest::Close", &codec::encode(&close));
            golden.bytes(
                "RelayResponse::Accepted",
                &codec::encode(&RelayResponse::Accepted),
            );
        });
    }
}
