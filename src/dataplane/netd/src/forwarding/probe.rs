//! TCP probes that cross the node's own namespace as the containers' packets do.
//!
//! A probe starts in the router. If it is lost, connections from the node itself show whether the
//! node's forwarding or the container is at fault.

use super::ports::Candidates;
use crate::Context;
use futures_util::future::join_all;
use peer_io_util::task;
use peer_linux::forwarding_probe::{PORT, TTL};
use peer_linux::namespace::Namespace;
use socket2::SockRef;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{sleep, timeout};

/// The kernel answers a probe on this machine, usually before `connect` returns. No process has to
/// run for that, so a busy CPU does not delay the answer.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of one connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Accepted,
    Refused,
    /// The attempt timed out, or the address is unreachable.
    Lost,
}

/// Accepts the probes that the node sends or forwards to the router, until the daemon exits.
pub fn start_listener(router: &Namespace) -> io::Result<()> {
    let listener = router.run(|| {
        let listener = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    })?;

    task::spawn(async move {
        loop {
            if listener.accept().await.is_err() {
                sleep(PROBE_TIMEOUT).await;
            }
        }
    });
    Ok(())
}

/// Where a probe goes.
#[derive(Debug, Clone, Copy)]
pub enum Destination {
    /// The node's ingress address, from which the probe must come back to the router.
    Loop(Ipv4Addr),
    /// An address of a local container.
    Container(Ipv4Addr),
}

/// Two addresses at which the node can connect to its router.
#[derive(Debug, Clone, Copy)]
pub struct RouterAddresses {
    /// The address on the bridge of the probed container.
    pub on_bridge: Ipv4Addr,
    /// The address on the ingress link.
    pub on_ingress: Ipv4Addr,
}

/// Opens `count` sockets in the router.
pub fn open_sockets(router: &Namespace, count: usize) -> io::Result<Vec<TcpSocket>> {
    router
        .run(|| (0..count).map(|_| open_socket()).collect::<io::Result<_>>())
        .context("cannot open a socket in the router")
}

fn open_socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    let options = SockRef::from(&socket);
    options.set_ttl_v4(TTL)?;

    // A reset leaves no socket in `TIME_WAIT`. It is sent before the delayed last segment of the
    // handshake, so an application that listens on the port sees no connection.
    options.set_linger(Some(Duration::ZERO))?;
    options.set_tcp_quickack(false)?;
    Ok(socket)
}

/// Returns true if the node is known not to forward a probe from the router's `socket`. With
/// `router`, it can also detect that for a container that answers no connection at all.
pub async fn fails(
    socket: TcpSocket,
    destination: Destination,
    port: u16,
    router: Option<RouterAddresses>,
) -> bool {
    if is_forwarded(socket, destination, port).await {
        return false;
    }
    let Destination::Container(address) = destination else {
        // The loop ends at the router, so no container can be at fault.
        return true;
    };

    // The node's own packets are not forwarded, so an answer to them proves the fault.
    if connect_from_node(address, port).await != Answer::Lost {
        return true;
    }

    // The container may not have started yet, or may have a firewall of its own.
    match router {
        Some(router) => is_bridge_cut_off(router).await,
        None => false,
    }
}

/// Returns true if the node drops the packets of one bridge, whether it forwards them or not. The
/// router stands in for the containers, because it always answers.
async fn is_bridge_cut_off(router: RouterAddresses) -> bool {
    if connect_from_node(router.on_bridge, PORT).await != Answer::Lost {
        return false;
    }

    // A firewall that restricts all connections of the node itself does not affect containers.
    connect_from_node(router.on_ingress, PORT).await == Answer::Accepted
}

/// Returns a port that the node forwards to `destination`. If a container listens on any ports, it
/// is one of those.
pub async fn find_forwarded_port(
    router: &Namespace,
    destination: Destination,
    candidates: &Candidates,
) -> Option<u16> {
    let mut ports = match destination {
        Destination::Loop(_) => Vec::new(),
        Destination::Container(address) => open_ports(address, &candidates.listening).await,
    };
    if ports.is_empty() {
        ports.clone_from(&candidates.named);
    }

    // The last probe may have used another port, which a changed firewall no longer allows.
    ports.push(PORT);

    let mut probes = Vec::new();
    for (socket, port) in open_sockets(router, ports.len())
        .ok()?
        .into_iter()
        .zip(ports)
    {
        probes.push(async move {
            let has_passed = is_forwarded(socket, destination, port).await;
            has_passed.then_some(port)
        });
    }
    join_all(probes).await.into_iter().flatten().next()
}

/// Returns those of `ports` on which the container at `address` accepts the node's connections.
async fn open_ports(address: Ipv4Addr, ports: &[u16]) -> Vec<u16> {
    let mut probes = Vec::new();
    for &port in ports {
        probes.push(async move {
            let answer = connect_from_node(address, port).await;
            (answer == Answer::Accepted).then_some(port)
        });
    }
    join_all(probes).await.into_iter().flatten().collect()
}

async fn is_forwarded(socket: TcpSocket, destination: Destination, port: u16) -> bool {
    match destination {
        // The router listens on this port, so a refusal comes from a firewall.
        Destination::Loop(host) if port == PORT => {
            connect(socket, host, port).await == Answer::Accepted
        }
        Destination::Loop(address) | Destination::Container(address) => {
            connect(socket, address, port).await != Answer::Lost
        }
    }
}

async fn connect_from_node(address: Ipv4Addr, port: u16) -> Answer {
    match open_socket() {
        Ok(socket) => connect(socket, address, port).await,
        Err(_) => Answer::Lost,
    }
}

async fn connect(socket: TcpSocket, address: Ipv4Addr, port: u16) -> Answer {
    let connecting = socket.connect(SocketAddr::from((address, port)));
    match timeout(PROBE_TIMEOUT, connecting).await {
        Ok(Ok(_)) => Answer::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Answer::Refused,
        Ok(Err(_)) | Err(_) => Answer::Lost,
    }
}
