//! TCP readiness probe for containers that have no health check.

use super::connect::socket_in;
use super::refused;
use futures_util::future::join_all;
use peer_model::backoff::Backoff;
use peer_model::engine::OpError;
use std::collections::BTreeSet;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const PROBE_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(25),
    max: Duration::from_millis(100),
};
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Connection attempts between two checks of the container's state.
const ATTEMPTS_PER_INSPECTION: u32 = 4;

/// The state of the container being probed.
pub(super) enum ProbeTarget {
    /// The container has not started yet.
    NotStarted,
    /// The container is running.
    Running {
        ip: IpAddr,
        /// The engine's path of the container's network namespace, if it has one.
        sandbox: Option<String>,
    },
    /// The container can never become ready, for this reason.
    Failed(String),
}

/// Waits up to `max_wait` for the container to accept a connection on any of `ports`. `inspect`
/// returns the container's current state.
///
/// Succeeds only if all ports are open at that moment. Otherwise, [`OpError::PortsClosed`] names
/// the closed ones, either as soon as one port is open or after `max_wait`.
pub(super) async fn probe<F, L>(
    ports: &BTreeSet<u16>,
    max_wait: Duration,
    mut inspect: F,
) -> Result<(), OpError>
where
    F: FnMut() -> L + Send,
    L: Future<Output = Result<ProbeTarget, OpError>> + Send,
{
    let deadline = Instant::now() + max_wait;
    let mut delays = PROBE_BACKOFF.delays();

    loop {
        let delay = delays.next_delay();
        match inspect().await? {
            ProbeTarget::Failed(reason) => return Err(refused(reason)),
            ProbeTarget::NotStarted if Instant::now() >= deadline => {
                return Err(OpError::PortsClosed(ports.clone()));
            }
            ProbeTarget::NotStarted => sleep(delay).await,
            ProbeTarget::Running { ip, sandbox } => {
                for _ in 0..ATTEMPTS_PER_INSPECTION {
                    let closed = closed_ports(ip, sandbox.as_deref(), ports).await;
                    if closed.is_empty() {
                        return Ok(());
                    }

                    let is_any_open = closed.len() < ports.len();
                    if is_any_open || Instant::now() >= deadline {
                        return Err(OpError::PortsClosed(closed));
                    }
                    sleep(delay).await;
                }
            }
        }
    }
}

/// Tries all `ports` concurrently, and returns those that accept no connection.
async fn closed_ports(ip: IpAddr, sandbox: Option<&str>, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
    let attempts = ports
        .iter()
        .map(|port| is_open(SocketAddr::new(ip, *port), sandbox));
    let results = join_all(attempts).await;

    ports
        .iter()
        .zip(results)
        .filter(|(_, is_open)| !is_open)
        .map(|(port, _)| *port)
        .collect()
}

async fn is_open(address: SocketAddr, sandbox: Option<&str>) -> bool {
    if let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        return connected.is_ok();
    }

    // A closed port refuses at once. The node's firewall may drop the node's own connections to
    // containers and still forward those of clients, so repeat the attempt from inside.
    let Some(Ok(socket)) = sandbox.map(|path| socket_in(path, address.ip())) else {
        return false;
    };
    let connected = timeout(CONNECT_TIMEOUT, socket.connect(address)).await;
    matches!(connected, Ok(Ok(_)))
}
