//! Connector that opens streams to replicas.
//!
//! A local replica is reached directly. A remote replica is reached through a tunnel to its node.
//! The tunnel uses the agents' QUIC connection.

use super::local_connect::connect_local;
use super::stream::MeshStream;
use super::tunnel::{self, TUNNEL_TIMEOUT, TunnelKind, TunnelOpener};
use super::tunnel_stream::TunnelStream;
use peer_routing::{Backend, BackendAddress};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// Opens streams to local and remote replicas.
pub struct Connector {
    tunnels: Arc<dyn TunnelOpener>,
}

impl Connector {
    /// Creates a connector that reaches other nodes through `tunnels`.
    pub fn new(tunnels: Arc<dyn TunnelOpener>) -> Self {
        Self { tunnels }
    }

    /// Connects to `backend`. `kind` is the tunnel type for a remote replica. `has_data` means that
    /// the caller will write immediately.
    ///
    /// For UDP to a local replica, use [`super::udp_framing::connect`] instead.
    pub async fn connect(
        &self,
        backend: &Backend,
        kind: TunnelKind,
        has_data: bool,
    ) -> io::Result<MeshStream> {
        let agent = match backend.address {
            BackendAddress::Local(ip) => {
                let stream = connect_local(SocketAddr::new(ip, backend.target), has_data).await?;
                return Ok(MeshStream::Tcp(stream));
            }
            BackendAddress::Remote { agent, .. } => agent,
        };

        let open_tunnel = async {
            let (send, recv) = self.tunnels.open(backend.node, agent).await?;
            let mut stream = tokio::io::join(recv, send);
            tunnel::handshake(&mut stream, kind, backend.task, backend.target).await?;
            Ok(MeshStream::Quic(TunnelStream::new(stream)))
        };
        timeout(TUNNEL_TIMEOUT, open_tunnel)
            .await
            .map_err(|_| io::ErrorKind::TimedOut)?
    }
}
