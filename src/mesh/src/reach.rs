//! A way to a replica: straight to a container of this node, or to the node that runs it: through a tunnel in the agents' QUIC, or,
//! where both nodes' operators want that, over plain TCP with the same words.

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

/// For a plain connection's answer: the other node may need [`CONNECT_TIMEOUT`] to reach the replica.
const PLAIN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A node that takes no plain connections is asked for one again after this.
const PLAIN_AGAIN: Duration = Duration::from_secs(60);

pub enum Replica {
    Straight(TcpStream),
    Tunnel(Join<RecvStream, SendStream>),
}

/// To other nodes.
pub struct Ways {
    tunnels: Arc<dyn Tunnels>,
    /// Plain connections are wanted: the nodes that take none, and since when that is known.
    plain: Option<Mutex<BTreeMap<SocketAddr, Instant>>>,
}

impl Ways {
    pub fn new(tunnels: Arc<dyn Tunnels>, plain: bool) -> Self {
        Self { tunnels, plain: plain.then(Mutex::default) }
    }

    /// None where the node takes tunnels only, or something else than its agent answers at that port.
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
                // An agent's own words.
                Ok(Err(error)) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::Other) => {
                    return Some(Err(error));
                }
                _ => {}
            }
        }
        deaf()?.insert(agent, Instant::now());
        tracing::debug!(%agent, "takes no plain connections: tunnels it is");
        None
    }

    /// `kind`: what is to be carried, should it be another node's. A datagram's local way is [`super::datagrams::to`]. `speaks`:
    /// there is something to be sent at once.
    pub async fn connect(&self, backend: &Backend, kind: Kind, speaks: bool) -> io::Result<Replica> {
        let agent = match backend.reach {
            Reach::Local(ip) => {
                let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                tune(&socket);
                if speaks {
                    // What is written at once goes out with the handshake's last packet.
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
    /// Resets it, once dropped, instead of ending it.
    pub fn break_off(&mut self) {
        match self {
            Self::Straight(stream) => break_off(stream),
            // Refused only where the connection has gone, and the stream with it.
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
