//! TCP probes that cross the node's own namespace as the containers' packets do.

use crate::Context;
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
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of one connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Accepted,
    Refused,
    /// The attempt timed out, or the address is unreachable.
    Lost,
}

/// Accepts the probes that the node sends back to the router, until the daemon exits.
pub fn start_listener(router: &Namespace) -> io::Result<()> {
    let listener = router.run(|| {
        let listener = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    })?;

    tokio::spawn(async move {
        loop {
            if listener.accept().await.is_err() {
                sleep(PROBE_TIMEOUT).await;
            }
        }
    });
    Ok(())
}

/// Opens `count` sockets in the router.
pub fn open_sockets(router: &Namespace, count: usize) -> io::Result<Vec<TcpSocket>> {
    router
        .run(|| (0..count).map(|_| open_socket()).collect::<io::Result<_>>())
        .context("cannot open a socket in the router")
}

fn open_socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    SockRef::from(&socket).set_ttl_v4(TTL)?;

    // A reset leaves no socket in `TIME_WAIT`.
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    Ok(socket)
}

/// Returns true if the node does not send a connection to its ingress address `host` back to the
/// router. A refusal is a failure too, because a firewall can reject packets.
pub async fn loop_fails(socket: TcpSocket, host: Ipv4Addr) -> bool {
    connect(socket, host).await != Answer::Accepted
}

/// Returns true if the container at `address` answers the node itself, but not the router.
///
/// The node's own packets are not forwarded. If they get no answer either, the container has not
/// started yet or has a firewall of its own, which is not a fault of the node.
pub async fn container_fails(socket: TcpSocket, address: Ipv4Addr) -> bool {
    if connect(socket, address).await != Answer::Lost {
        return false;
    }

    let Ok(control) = open_socket() else {
        return false;
    };
    connect(control, address).await != Answer::Lost
}

async fn connect(socket: TcpSocket, address: Ipv4Addr) -> Answer {
    let connecting = socket.connect(SocketAddr::from((address, PORT)));
    match timeout(PROBE_TIMEOUT, connecting).await {
        Ok(Ok(_)) => Answer::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Answer::Refused,
        Ok(Err(_)) | Err(_) => Answer::Lost,
    }
}
