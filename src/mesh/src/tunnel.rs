//! Tunnel protocol for connections to replicas on other nodes.
//!
//! A tunnel is a QUIC stream between two agents, encrypted and authenticated with their
//! certificates. It starts with a header that contains the kind, the task and the target port. The
//! receiving node connects to the replica and responds with one status byte. It connects only to
//! published targets of its own replicas, regardless of the header.

use super::copy::copy;
use super::udp_framing;
use super::routing::Shared;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The type of traffic in a tunnel, encoded as its first byte. Other streams between nodes use the
/// remaining values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// One TCP connection.
    Connection = 1,
    /// A sequence of HTTP requests. This tunnel delays the replica's stop even while it is idle.
    /// The opening node closes it once the replica is deregistered and has sent its responses.
    Requests = 3,
    /// The datagrams of one UDP client, each with a length prefix ([`super::udp_framing`]).
    Datagrams = 5,
}

impl Kind {
    /// Decodes the first byte of a stream. Returns `None` if the stream is not a tunnel.
    pub fn of(byte: u8) -> Option<Self> {
        [Self::Connection, Self::Requests, Self::Datagrams].into_iter().find(|kind| *kind as u8 == byte)
    }

    fn protocol(self) -> Protocol {
        if self == Self::Datagrams { Protocol::Udp } else { Protocol::Tcp }
    }
}

const TUNNEL_HEADER_BYTES: usize = 1 + 16 + 2;
const CONNECTED: u8 = 0;
const NOT_HERE: u8 = 1;
const REFUSED: u8 = 2;

/// Time limit for a TCP connect to a replica or to another node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for setting up a tunnel. Includes connecting to the other node if necessary.
pub const TUNNEL_TIMEOUT: Duration = Duration::from_secs(3);

/// The two halves of a bidirectional QUIC stream.
pub type Streams = (quinn::SendStream, quinn::RecvStream);
/// The future that [`TunnelOpener::open`] returns.
pub type TunnelFuture = Pin<Box<dyn Future<Output = io::Result<Streams>> + Send>>;

/// Opens QUIC streams to other members. Implemented on top of the transport.
pub trait Tunnels: Send + Sync + 'static {
    /// Opens a bidirectional stream to the node `to` at `addr`.
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture;
}

/// Performs the client side of the tunnel handshake. On success, `stream` is connected to the
/// replica.
pub async fn ask<S>(stream: &mut S, kind: Kind, task: TaskId, target: u16) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(&encode(kind, task, target)).await?;
    match stream.read_u8().await? {
        CONNECTED => Ok(()),
        NOT_HERE => Err(io::Error::other("the replica is not on that node")),
        REFUSED => Err(io::ErrorKind::ConnectionRefused.into()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid tunnel response: the remote program is not an agent",
        )),
    }
}

/// Encodes a tunnel header: the kind, then the task id and the target port in big-endian order.
pub fn encode(kind: Kind, task: TaskId, target: u16) -> [u8; TUNNEL_HEADER_BYTES] {
    let mut header = [0; TUNNEL_HEADER_BYTES];
    header[0] = kind as u8;
    header[1..17].copy_from_slice(&task.as_u128().to_be_bytes());
    header[17..].copy_from_slice(&target.to_be_bytes());
    header
}

/// Decodes a header without its first byte.
fn decode(header: [u8; TUNNEL_HEADER_BYTES - 1]) -> (TaskId, u16) {
    let (mut task, mut target) = ([0; 16], [0; 2]);
    task.copy_from_slice(&header[..16]);
    target.copy_from_slice(&header[16..]);
    (TaskId::from_u128(u128::from_be_bytes(task)), u16::from_be_bytes(target))
}

/// Serves one tunnel until the connection ends or `stop` is cancelled. The caller has already read
/// the first byte, `kind`.
///
/// # Errors
/// If the transfer fails or is aborted, resets the replica's connection and returns the sending
/// half. The caller must reset it. quinn finishes a dropped stream normally, so truncated data
/// would look complete.
pub async fn serve<S, R>(
    shared: Arc<Shared>,
    stop: CancellationToken,
    kind: Kind,
    mut send: S,
    mut recv: R,
) -> Result<(), S>
where
    S: AsyncWrite + Unpin,
    R: AsyncRead + Unpin,
{
    let mut header = [0; TUNNEL_HEADER_BYTES - 1];
    match timeout(TUNNEL_TIMEOUT, recv.read_exact(&mut header)).await {
        Ok(Ok(_)) => {}
        _ => return Ok(()),
    }
    let (task, target) = decode(header);
    let target = (kind.protocol(), target);
    let Some((address, counted)) = shared.admit(task, target) else {
        let _ = send.write_u8(NOT_HERE).await;
        return Ok(());
    };
    counted.hold(kind == Kind::Requests);
    if kind == Kind::Datagrams {
        let Ok(socket) = udp_framing::to(address).await else {
            let _ = send.write_u8(REFUSED).await;
            return Ok(());
        };
        if send.write_u8(CONNECTED).await.is_err() {
            return Ok(());
        }
        let exchanged = tokio::select! {
            exchanged = udp_framing::exchange(&counted, &socket, &mut send, &mut recv) => exchanged,
            () = shared.gone(task, target) => Err(io::ErrorKind::NotConnected.into()),
            () = stop.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        };
        return exchanged.map_err(|_| send);
    }
    let Ok(Ok(mut replica)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await else {
        let _ = send.write_u8(REFUSED).await;
        return Ok(());
    };
    super::copy::tune(&replica);
    if send.write_u8(CONNECTED).await.is_err() {
        return Ok(());
    }
    let mut tunnel = tokio::io::join(recv, send);
    let copied = tokio::select! {
        copied = copy(counted, &mut tunnel, &mut replica) => copied,
        () = stop.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
    };
    copied.map_err(|_| {
        super::copy::break_off(&replica);
        tunnel.into_inner().1
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_routing::RouteTable;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;
    use tokio::net::TcpListener;

    const HERE: Ipv4Addr = Ipv4Addr::LOCALHOST;

    /// Sends `bytes` after the first byte of a tunnel. Returns the response, and whether the
    /// published target received a connection.
    async fn answered(bytes: &[u8], task: TaskId, target: u16, kind: Kind) -> (Vec<u8>, bool) {
        let published = TcpListener::bind((HERE, 0)).await.unwrap();
        let shared = Shared::new();
        let local = BTreeMap::from([((task, (Protocol::Tcp, target)), published.local_addr().unwrap())]);
        drop(shared.swap(Arc::new(RouteTable { local, ..RouteTable::default() })));
        let (mut peer, ours) = tokio::io::duplex(1024);
        let (recv, send) = tokio::io::split(ours);
        let talk = async {
            // The server may reject the tunnel before all bytes are written.
            let _ = peer.write_all(bytes).await;
            let _ = peer.shutdown().await;
            let mut answer = Vec::new();
            let _ = peer.read_to_end(&mut answer).await;
            answer
        };
        let ends = async {
            tokio::join!(async { drop(serve(shared, CancellationToken::new(), kind, send, recv).await) }, talk).1
        };
        let mut ends = std::pin::pin!(ends);
        tokio::select! {
            answer = &mut ends => (answer, false),
            accepted = published.accept() => {
                drop(accepted);
                (ends.await, true)
            }
        }
    }

    /// Regression test: the stream was dropped and thus finished normally, so a client accepted a
    /// truncated response as complete.
    #[tokio::test]
    async fn what_the_agents_end_cuts_off_is_given_back_to_be_reset() {
        let published = TcpListener::bind((HERE, 0)).await.unwrap();
        let (shared, task, stop) = (Shared::new(), TaskId::from_u128(7), CancellationToken::new());
        let local = BTreeMap::from([((task, (Protocol::Tcp, 80)), published.local_addr().unwrap())]);
        drop(shared.swap(Arc::new(RouteTable { local, ..RouteTable::default() })));
        let (mut peer, ours) = tokio::io::duplex(1024);
        let (recv, send) = tokio::io::split(ours);
        let served = tokio::spawn(serve(shared, stop.clone(), Kind::Connection, send, recv));
        peer.write_all(&encode(Kind::Connection, task, 80)[1..]).await.unwrap();
        assert_eq!(peer.read_u8().await.unwrap(), CONNECTED);
        let (mut replica, _) = published.accept().await.unwrap();
        stop.cancel();
        assert!(served.await.unwrap().is_err());
        assert_eq!(replica.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_header_reads_back(task: u128, target: u16) {
            let header = encode(Kind::Requests, TaskId::from_u128(task), target);
            prop_assert_eq!(Kind::of(header[0]), Some(Kind::Requests));
            let rest: [u8; TUNNEL_HEADER_BYTES - 1] = header[1..].try_into().unwrap();
            prop_assert_eq!(decode(rest), (TaskId::from_u128(task), target));
        }

        #[test]
        fn whatever_comes_only_the_published_target_is_connected_to(
            bytes in proptest::collection::vec(any::<u8>(), 0..64), task: u128, target: u16, held: bool, honest: bool
        ) {
            let task = TaskId::from_u128(task);
            let mut sent = bytes;
            if honest {
                sent.splice(0..0, encode(Kind::Connection, task, target)[1..].iter().copied());
            }
            let asked = sent.first_chunk::<{ TUNNEL_HEADER_BYTES - 1 }>().map(|header| decode(*header));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let (answer, connected) = runtime.block_on(answered(&sent, task, target, if held { Kind::Requests } else { Kind::Connection }));
            prop_assert_eq!(connected, asked == Some((task, target)));
            match asked {
                Some(_) if connected => prop_assert_eq!(answer.first(), Some(&CONNECTED)),
                Some(_) => prop_assert_eq!(answer, [NOT_HERE]),
                None => prop_assert_eq!(answer, b""),
            }
        }
    }
}
