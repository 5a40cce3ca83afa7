//! Probe that detects a stopped agent on a running host.
//!
//! The host responds to UDP on a closed port with ICMP "port unreachable", which QUIC ignores. A
//! connected UDP socket reports the ICMP message as an error. Sending one byte from such a socket
//! detects a killed agent within a second, long before the idle timeout.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// How long to wait for the ICMP error. A timeout is inconclusive: the port may be open, or the
/// error may be lost or filtered.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns true only if the host reports that nothing listens on the port.
pub async fn is_closed(addr: SocketAddr) -> bool {
    let Ok(socket) = send_probe(addr).await else {
        return false;
    };

    let result = timeout(PROBE_TIMEOUT, socket.recv(&mut [0; 16])).await;
    matches!(result, Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused)
}

/// Sends one byte to `addr` from a new connected socket, and returns that socket.
async fn send_probe(addr: SocketAddr) -> io::Result<UdpSocket> {
    let target = SocketAddr::new(addr.ip().to_canonical(), addr.port());
    let bind_ip: IpAddr = match target.ip() {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    let socket = UdpSocket::bind(SocketAddr::new(bind_ip, 0)).await?;
    socket.connect(target).await?;
    socket.send(&[0]).await?;
    Ok(socket)
}

/// Probes the port once. Completes if the port is closed, and never completes otherwise.
pub async fn complete_if_closed(addr: SocketAddr) {
    if !is_closed(addr).await {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_detects_closed_port_but_not_open_port() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = socket.local_addr().unwrap();
        assert!(!is_closed(addr).await);
        drop(socket);
        assert!(is_closed(addr).await);
    }
}
