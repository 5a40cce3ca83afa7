//! The TCP socket options of the mesh's connections, including the choice between a FIN and a
//! reset.

use std::time::Duration;
use tokio::net::TcpStream;

/// Idle time before the first TCP keepalive probe. The probes detect a dead peer.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 3;

/// Sets `TCP_NODELAY` and keepalive, as used on both sides of every mesh connection. Accepted
/// sockets inherit these options from their listener.
pub fn configure_socket<'s>(socket: impl Into<socket2::SockRef<'s>>) {
    let socket = socket.into();
    let _ = socket.set_tcp_nodelay(true);

    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

/// Limits how many unsent bytes the kernel accepts. By default it accepts megabytes, and a slow
/// download would look stalled until a third of them is sent.
pub fn limit_unsent_bytes(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(64 * 1024);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Makes closing `stream` send a TCP reset, so that the peer does not mistake truncated data for
/// complete data.
pub fn reset_on_close(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`], so that closing `stream` sends a normal FIN.
pub fn close_gracefully(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(None);
}

/// Corks `stream`, so that the next write and the FIN share one packet.
pub fn cork_until_close(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_cork(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}
