//! Connector that opens streams to replicas.
//!
//! A local replica is reached directly. A remote replica is reached through a tunnel to its node.
//! The tunnel uses the agents' QUIC connection, or plaintext TCP if both nodes enable that.

use super::copy::{break_off, tune};
use super::tunnel::{self, CONNECT_TIMEOUT, Kind, TUNNEL_TIMEOUT, Tunnels};
use peer_routing::{Backend, Reach};
use quinn::{RecvStream, SendStream};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

/// Time limit for the response on a plaintext tunnel. The other node may need up to
/// [`CONNECT_TIMEOUT`] to reach the replica.
const PLAIN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time before plaintext is tried again on a node that did not accept it.
const PLAIN_AGAIN: Duration = Duration::from_secs(60);

/// An established byte stream to a replica.
pub enum Replica {
    /// A TCP connection to a local replica, or a plaintext tunnel to another node.
    Straight(TcpStream),
    /// A QUIC tunnel to another node.
    Tunnel(Join<RecvStream, SendStream>),
}

/// Opens streams to local and remote replicas.
pub struct Ways {
    tunnels: Arc<dyn Tunnels>,
    /// The nodes that did not accept a plaintext tunnel, with the time of the attempt. `None` if
    /// plaintext is disabled on this node.
    plain: Option<Mutex<BTreeMap<SocketAddr, Instant>>>,
}

impl Ways {
    /// Creates a connector. With `allow_plaintext`, it tries plaintext TCP before QUIC.
    pub fn new(tunnels: Arc<dyn Tunnels>, plain: bool) -> Self {
        Self { tunnels, plain: plain.then(Mutex::default) }
    }

    /// Tries a plaintext tunnel. Returns `None` if the caller must use QUIC: plaintext is disabled
    /// on either node, or another program listens on the agent's TCP port.
    async fn plain(&self, agent: SocketAddr, kind: Kind, backend: &Backend) -> Option<io::Result<Replica>> {
        let deaf = || self.plain.as_ref().map(|deaf| deaf.lock().unwrap_or_else(PoisonError::into_inner));
        if deaf()?.get(&agent).is_some_and(|since| since.elapsed() < PLAIN_AGAIN) {
            return None;
        }
        if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(agent)).await {
            tune(&stream);
            let mut replica = Replica::Straight(stream);
            let asked = tunnel::ask(&mut replica, kind, backend.task, backend.target);
            match timeout(PLAIN_TIMEOUT, asked).await {
                Ok(Ok(())) => return Some(Ok(replica)),
                // These errors come from a valid agent response, so QUIC would give the same
                // result.
                Ok(Err(error)) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::Other) => {
                    return Some(Err(error));
                }
                _ => {}
            }
        }
        deaf()?.insert(agent, Instant::now());
        tracing::debug!(%agent, "node does not accept plaintext tunnels; using QUIC");
        None
    }

    /// Connects to `backend`. `kind` is the tunnel type for a remote replica. `has_data` means that
    /// the caller will write immediately.
    ///
    /// For UDP to a local replica, use [`super::udp_framing::connect`] instead.
    pub async fn connect(&self, backend: &Backend, kind: Kind, speaks: bool) -> io::Result<Replica> {
        let agent = match backend.reach {
            Reach::Local(ip) => {
                let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                tune(&socket);
                if speaks {
                    // Delay the handshake's final ACK, so that it shares a packet with the first
                    // data.
                    #[cfg(target_os = "linux")]
                    let _ = socket2::SockRef::from(&socket).set_tcp_quickack(false);
                }
                let connect = socket.connect(SocketAddr::new(ip, backend.target));
                let stream = timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| io::ErrorKind::TimedOut)??;
                return Ok(Replica::Straight(stream));
            }
            Reach::Remote { agent, .. } => agent,
        };
        let open = async {
            if let Some(answer) = self.plain(agent, kind, backend).await {
                return answer;
            }
            let (send, recv) = self.tunnels.open(backend.node, agent).await?;
            let mut replica = Replica::Tunnel(tokio::io::join(recv, send));
            tunnel::ask(&mut replica, kind, backend.task, backend.target).await?;
            Ok(replica)
        };
        timeout(TUNNEL_TIMEOUT, open).await.map_err(|_| io::ErrorKind::TimedOut)?
    }
}

impl Replica {
    /// Makes the stream end with a reset instead of a graceful close.
    pub fn break_off(&mut self) {
        match self {
            Self::Straight(stream) => break_off(stream),
            // This fails only if the connection, and with it the stream, is already closed.
            Self::Tunnel(stream) => _ = stream.writer_mut().reset(quinn::VarInt::from_u32(0)),
        }
    }
}

impl AsyncRead for Replica {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Straight(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tunnel(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Replica {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Straight(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tunnel(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Straight(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tunnel(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Straight(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tunnel(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
