//! Tunnel protocol for connections to replicas on other nodes.
//!
//! A tunnel is a QUIC stream between two agents, encrypted and authenticated with their
//! certificates. It starts with a header that contains the kind, the task and the target port. The
//! receiving node connects to the replica and responds with one status byte. It connects only to
//! published targets of its own replicas, regardless of the header. The traffic follows as a
//! [`TunnelStream`].
//!
//! This is not the WireGuard or VXLAN tunnel of the cluster network.
//!
//! A deregistered replica gets no new connections, and is stopped only once its open tunnels are
//! closed or idle.

use super::copy::{close_gracefully, copy, reset_on_close};
use super::local_connect::connect_local;
use super::routing::{RoutingState, TrackedConnection};
use super::tunnel_stream::{Carrier, TunnelStream};
use super::udp_framing;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use peer_transport::stream::StreamKind;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The type of traffic in a tunnel, encoded as its first byte. Other streams between nodes use the
/// remaining values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelKind {
    /// One TCP connection.
    Connection = StreamKind::MeshConnection as isize,
    /// A sequence of HTTP requests. This tunnel delays the replica's stop even while it is idle.
    /// The opening node closes it once the replica is deregistered and has sent its responses.
    Requests = StreamKind::MeshRequests as isize,
    /// The datagrams of one UDP client, each with a two-byte length prefix.
    Datagrams = StreamKind::MeshDatagrams as isize,
}

impl TunnelKind {
    /// Decodes the first byte of a stream. Returns `None` if the stream is not a tunnel.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Connection, Self::Requests, Self::Datagrams]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }

    fn protocol(self) -> Protocol {
        if self == Self::Datagrams {
            Protocol::Udp
        } else {
            Protocol::Tcp
        }
    }
}

/// The size of the kind, the task id and the target port.
const TUNNEL_HEADER_BYTES: usize = 1 + 16 + 2;
const STATUS_CONNECTED: u8 = 0;
const STATUS_NOT_FOUND: u8 = 1;
const STATUS_REFUSED: u8 = 2;

/// Time limit for setting up a tunnel. Includes connecting to the other node if necessary.
pub const TUNNEL_TIMEOUT: Duration = Duration::from_secs(3);

/// The two halves of a bidirectional QUIC stream.
pub type Streams = (peer_transport::SendStream, peer_transport::RecvStream);
/// The future that [`TunnelOpener::open`] returns.
pub type TunnelFuture = Pin<Box<dyn Future<Output = io::Result<Streams>> + Send>>;

/// Opens QUIC streams to other members. Implemented on top of the transport.
pub trait TunnelOpener: Send + Sync + 'static {
    /// Opens a bidirectional stream to the node `to` at `addr`.
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture;
}

/// Performs the client side of the tunnel handshake. On success, `stream` is connected to the
/// replica.
pub async fn handshake<S>(
    stream: &mut S,
    kind: TunnelKind,
    task: TaskId,
    target: u16,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(&encode_header(kind, task, target)).await?;

    match stream.read_u8().await? {
        STATUS_CONNECTED => Ok(()),
        STATUS_NOT_FOUND => Err(io::Error::other("the replica is not on that node")),
        STATUS_REFUSED => Err(io::ErrorKind::ConnectionRefused.into()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid tunnel response: the remote program is not an agent",
        )),
    }
}

/// Encodes a tunnel header: the kind, then the task id and the target port in big-endian order.
pub fn encode_header(kind: TunnelKind, task: TaskId, target: u16) -> [u8; TUNNEL_HEADER_BYTES] {
    let mut header = [0; TUNNEL_HEADER_BYTES];
    header[0] = kind as u8;
    header[1..17].copy_from_slice(&task.as_u128().to_be_bytes());
    header[17..].copy_from_slice(&target.to_be_bytes());
    header
}

/// Decodes a header without its first byte.
fn decode_header(header: [u8; TUNNEL_HEADER_BYTES - 1]) -> (TaskId, u16) {
    let mut task = [0; 16];
    task.copy_from_slice(&header[..16]);
    let mut target = [0; 2];
    target.copy_from_slice(&header[16..]);

    (
        TaskId::from_u128(u128::from_be_bytes(task)),
        u16::from_be_bytes(target),
    )
}

/// Serves one tunnel until the connection ends or `stop` is cancelled. The caller has already read
/// the first byte, `kind`.
///
/// If the transfer fails or is aborted, both the replica and the other node get a reset.
pub async fn serve(
    routing: Arc<RoutingState>,
    stop: CancellationToken,
    kind: TunnelKind,
    mut stream: impl Carrier,
) {
    // If a write fails below, the other node has already abandoned the tunnel.
    let mut header = [0; TUNNEL_HEADER_BYTES - 1];
    let Ok(Ok(_)) = timeout(TUNNEL_TIMEOUT, stream.read_exact(&mut header)).await else {
        return;
    };
    let (task, target_port) = decode_header(header);

    // `tracked` is not a socket. It counts the tunnel as an open connection of the replica until it
    // is dropped.
    let target = (kind.protocol(), target_port);
    let Some((address, tracked)) = routing.admit_tunnel(task, target) else {
        let _ = stream.write_u8(STATUS_NOT_FOUND).await;
        return;
    };

    // Every tunnel delays the replica's drain while it has traffic. An HTTP tunnel must also do so
    // while it is idle, because the replica may still be computing a response.
    tracked.set_blocks_drain(kind == TunnelKind::Requests);

    if kind == TunnelKind::Datagrams {
        let replica_removed = routing.wait_for_local_removal(task, target);
        serve_udp(address, tracked, replica_removed, &stop, stream).await;
    } else {
        serve_tcp(address, tracked, &stop, stream).await;
    }
}

/// Connects to the replica's UDP `address`, sends the status byte, and relays datagrams. UDP has no
/// close, so the relay also ends when `replica_removed` completes.
async fn serve_udp(
    address: SocketAddr,
    tracked: TrackedConnection,
    replica_removed: impl Future<Output = ()>,
    stop: &CancellationToken,
    mut stream: impl Carrier,
) {
    let Ok(socket) = udp_framing::connect(address).await else {
        let _ = stream.write_u8(STATUS_REFUSED).await;
        return;
    };
    if stream.write_u8(STATUS_CONNECTED).await.is_err() {
        return;
    }

    // The other node handles every end of a flow's tunnel in the same way.
    let (mut recv, mut send) = tokio::io::split(TunnelStream::new(stream));
    tokio::select! {
        _ = udp_framing::relay(&tracked, &socket, &mut send, &mut recv) => {}
        () = replica_removed => {}
        () = stop.cancelled() => {}
    }
}

/// Connects to the replica's TCP `address`, sends the status byte, and copies in both directions.
async fn serve_tcp(
    address: SocketAddr,
    tracked: TrackedConnection,
    stop: &CancellationToken,
    mut stream: impl Carrier,
) {
    let Ok(mut replica) = connect_local(address, false).await else {
        let _ = stream.write_u8(STATUS_REFUSED).await;
        return;
    };
    if stream.write_u8(STATUS_CONNECTED).await.is_err() {
        return;
    }

    // Unless the copy succeeds, the replica gets a TCP reset instead of a FIN, so it does not
    // accept truncated data. That also holds if the agent is killed.
    reset_on_close(&replica);

    let copied = tokio::select! {
        copied = copy(tracked, TunnelStream::new(stream), &mut replica) => copied,
        () = stop.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    if copied.is_ok() {
        close_gracefully(&replica);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_routing::RouteTable;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use tokio::net::TcpListener;

    const LOCALHOST: Ipv4Addr = Ipv4Addr::LOCALHOST;

    /// Sends `bytes` after the first byte of a tunnel. Returns the response, and whether the
    /// published target received a connection.
    async fn send_tunnel_request(
        bytes: &[u8],
        task: TaskId,
        target: u16,
        kind: TunnelKind,
    ) -> (Vec<u8>, bool) {
        let published = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let routing = RoutingState::new();
        let local = BTreeMap::from([(
            (task, (Protocol::Tcp, target)),
            published.local_addr().unwrap(),
        )]);
        drop(routing.replace_table(Arc::new(RouteTable {
            local_targets: local.into(),
            ..RouteTable::default()
        })));
        let (mut peer, server_side) = tokio::io::duplex(1024);
        let client = async {
            // The server may reject the tunnel before all bytes are written.
            let _ = peer.write_all(bytes).await;
            let _ = peer.shutdown().await;
            let mut response = Vec::new();
            let _ = peer.read_to_end(&mut response).await;
            response
        };
        let exchange = async {
            tokio::join!(
                serve(routing, CancellationToken::new(), kind, server_side),
                client
            )
            .1
        };
        let mut exchange = std::pin::pin!(exchange);
        tokio::select! {
            response = &mut exchange => {
                // An aborted tunnel can end before its connection is accepted.
                let connected = response.first() == Some(&STATUS_CONNECTED);
                if connected {
                    drop(published.accept().await);
                }
                (response, connected)
            }
            accepted = published.accept() => {
                drop(accepted);
                (exchange.await, true)
            }
        }
    }

    /// Regression test: the stream was dropped and thus finished normally, so a client accepted a
    /// truncated response as complete.
    #[tokio::test]
    async fn both_ends_get_a_reset_when_agent_stops() {
        let published = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let routing = RoutingState::new();
        let task = TaskId::from_u128(7);
        let stop = CancellationToken::new();
        let local =
            BTreeMap::from([((task, (Protocol::Tcp, 80)), published.local_addr().unwrap())]);
        drop(routing.replace_table(Arc::new(RouteTable {
            local_targets: local.into(),
            ..RouteTable::default()
        })));
        let (mut peer, server_side) = tokio::io::duplex(1024);
        let served = tokio::spawn(serve(
            routing,
            stop.clone(),
            TunnelKind::Connection,
            server_side,
        ));
        peer.write_all(&encode_header(TunnelKind::Connection, task, 80)[1..])
            .await
            .unwrap();
        assert_eq!(peer.read_u8().await.unwrap(), STATUS_CONNECTED);
        let (mut replica, _) = published.accept().await.unwrap();
        stop.cancel();
        served.await.unwrap();
        let error = TunnelStream::new(peer).read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(
            replica.read_u8().await.unwrap_err().kind(),
            io::ErrorKind::ConnectionReset
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn header_round_trips(task: u128, target: u16) {
            let header = encode_header(TunnelKind::Requests, TaskId::from_u128(task), target);
            prop_assert_eq!(TunnelKind::from_byte(header[0]), Some(TunnelKind::Requests));
            let rest: [u8; TUNNEL_HEADER_BYTES - 1] = header[1..].try_into().unwrap();
            prop_assert_eq!(decode_header(rest), (TaskId::from_u128(task), target));
        }

        #[test]
        fn arbitrary_input_connects_only_to_published_target(
            bytes in proptest::collection::vec(any::<u8>(), 0..64), task: u128, target: u16, is_http: bool, valid_header: bool
        ) {
            let task = TaskId::from_u128(task);
            let mut sent = bytes;
            if valid_header {
                sent.splice(0..0, encode_header(TunnelKind::Connection, task, target)[1..].iter().copied());
            }
            let requested = sent.first_chunk::<{ TUNNEL_HEADER_BYTES - 1 }>().map(|header| decode_header(*header));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let (response, connected) = runtime.block_on(send_tunnel_request(&sent, task, target, if is_http { TunnelKind::Requests } else { TunnelKind::Connection }));
            prop_assert_eq!(connected, requested == Some((task, target)));
            match requested {
                Some(_) if connected => prop_assert_eq!(response.first(), Some(&STATUS_CONNECTED)),
                Some(_) => prop_assert_eq!(response, [STATUS_NOT_FOUND]),
                None => prop_assert_eq!(response, b""),
            }
        }
    }

    #[test]
    fn handshake_matches_golden_bytes() {
        peer_golden::check("tunnel-stream.txt", |golden| {
            for kind in (0..=u8::MAX).filter_map(TunnelKind::from_byte) {
                golden.bytes(
                    &format!("header-{kind:?}"),
                    &encode_header(kind, TaskId::from_u128(0x0102), 8_080),
                );
            }
            golden.bytes("STATUS_CONNECTED", &[STATUS_CONNECTED]);
            golden.bytes("STATUS_NOT_FOUND", &[STATUS_NOT_FOUND]);
            golden.bytes("STATUS_REFUSED", &[STATUS_REFUSED]);
        });
    }
}
