//! TCP connections to the replicas on this node.

use super::copy::configure_socket;
use peer_io_util::descriptors;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// Time limit for a TCP connect to a replica.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Connects to a replica on this node. `has_data` means that the caller will write immediately.
pub async fn connect_local(addr: SocketAddr, has_data: bool) -> io::Result<TcpStream> {
    let socket = if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    descriptors::check(&socket)?;
    configure_socket(&socket);

    if has_data {
        // Delay the handshake's final ACK, so that it shares a packet with the first data.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&socket).set_tcp_quickack(false);
    }

    timeout(CONNECT_TIMEOUT, socket.connect(addr))
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?
}
