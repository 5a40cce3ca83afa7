//! Detection of a firewall that drops the containers' DNS queries.
//!
//! The DNS server is in the router, behind the containers' bridges. A query crosses its bridge on
//! the way there, so the node's rules for forwarded packets apply to it. The probe is a datagram to
//! port 53 in the other direction. A container that is no DNS server refuses it with an ICMP error,
//! which shows that the probe has arrived.

use super::probe::PROBE_TIMEOUT;
use crate::Context;
use futures_util::future::join_all;
use peer_linux::conntrack;
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;

const DNS_PORT: u16 = 53;
/// The header of an empty DNS response, which a DNS server ignores.
const EMPTY_RESPONSE: [u8; 12] = [0, 0, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Returns those of the local `containers` to which the node drops the router's probe.
pub async fn failing(router: &Namespace, containers: &[Ipv4Addr]) -> io::Result<Vec<Ipv4Addr>> {
    let sockets: Vec<UdpSocket> = router
        .run(|| containers.iter().map(|_| open_socket()).collect())
        .context("cannot open a socket in the router")?;

    let mut probes = Vec::new();
    for (socket, &container) in sockets.iter().zip(containers) {
        probes.push(async move { fails(socket, container).await.then_some(container) });
    }
    Ok(join_all(probes).await.into_iter().flatten().collect())
}

async fn fails(socket: &UdpSocket, container: Ipv4Addr) -> bool {
    if is_refused(socket, container).await {
        return false;
    }

    // A firewall that drops only the ICMP error does not affect queries.
    if has_passed_firewall(socket) {
        return false;
    }

    // The container may not have started yet, or may have a DNS server or a firewall. The node is
    // at fault only if the same probe from its own namespace, which is not forwarded, arrives.
    match open_socket() {
        Ok(control) => is_refused(&control, container).await,
        Err(_) => false,
    }
}

fn open_socket() -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Sends the probe, and returns true if the container refuses it.
async fn is_refused(socket: &UdpSocket, container: Ipv4Addr) -> bool {
    let exchange = async {
        socket.connect((container, DNS_PORT)).await?;
        socket.send(&EMPTY_RESPONSE).await?;
        socket.ready(Interest::READABLE | Interest::ERROR).await
    };
    let _ = timeout(PROBE_TIMEOUT, exchange).await;

    let error = socket.take_error().ok().flatten();
    error.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns true unless the node is known not to track the flow of `socket`.
fn has_passed_firewall(socket: &UdpSocket) -> bool {
    let Ok(SocketAddr::V4(source)) = socket.local_addr() else {
        return true;
    };
    let Ok(SocketAddr::V4(destination)) = socket.peer_addr() else {
        return true;
    };

    Netlink::open()
        .and_then(|mut netlink| conntrack::has_udp_flow(&mut netlink, source, destination))
        .unwrap_or(true)
}
