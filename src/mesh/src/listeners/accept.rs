//! The accept loop of a TCP port, and its connection limits.

use crate::copy::{configure_socket, reset_on_close};
use crate::http::{self, ClientInfo, ConnectionUsage, PortBudget, ProxyContext};
use crate::tcp::{canonical, proxy_connection};
use peer_io_util::descriptors;
use peer_routing::Port;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent connections through this node's mesh.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of concurrent connections per port. It is below the node's limit, so that one
/// port cannot starve the others.
pub const MAX_PORT_CONNECTIONS: usize = 12_288;
/// A port may have this many connections for each one that the node has left, so that several full
/// ports cannot starve the others either.
const PORT_CONNECTIONS_PER_FREE: usize = 3;
/// Interval between checks whether a port is below its share of the connections again.
const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between warnings that a port has reached a connection limit.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Binds a TCP listener. For `0.0.0.0`, first tries a dual-stack socket, so that IPv6 clients are
/// also served.
pub fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        match listen_on(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port())) {
            // The machine has no IPv6.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }

    listen_on(addr)
}

fn listen_on(addr: SocketAddr) -> io::Result<TcpListener> {
    use socket2::{Domain, Socket, Type};

    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }

    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    configure_socket(&socket);

    socket.bind(&addr.into())?;
    socket.listen(4096)?;
    TcpListener::from_std(socket.into())
}

/// The per-port and per-node connection limits of one listener.
pub struct ConnectionLimits {
    pub port: u16,
    pub port_permits: Arc<Semaphore>,
    pub node_permits: Arc<Semaphore>,
    pub last_warning: Option<Instant>,
}

/// Counts one connection against both limits until it is dropped.
pub struct ConnectionPermits {
    _port: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl ConnectionLimits {
    /// Waits for a permit from both limits. Meanwhile, new clients wait in the listener's backlog.
    async fn acquire(&mut self) -> Option<ConnectionPermits> {
        self.warn_if_reached();
        while self.exceeds_share() {
            tokio::time::sleep(SHARE_POLL_INTERVAL).await;
        }

        Some(ConnectionPermits {
            _port: self.port_permits.clone().acquire_owned().await.ok()?,
            _node: self.node_permits.clone().acquire_owned().await.ok()?,
        })
    }

    /// Returns true if the port must leave the node's remaining connections to other ports.
    fn exceeds_share(&self) -> bool {
        let open = MAX_PORT_CONNECTIONS - self.port_permits.available_permits();
        open > PORT_CONNECTIONS_PER_FREE * self.node_permits.available_permits()
    }

    /// Logs that a limit is reached, at most once per [`LIMIT_WARNING_INTERVAL`].
    fn warn_if_reached(&mut self) {
        let scope = if self.port_permits.available_permits() == 0 {
            "this port"
        } else if self.node_permits.available_permits() == 0 || self.exceeds_share() {
            "this node's mesh"
        } else {
            return;
        };

        let since_warning = self.last_warning.map(|at| at.elapsed());
        if since_warning.is_some_and(|elapsed| elapsed < LIMIT_WARNING_INTERVAL) {
            return;
        }

        self.last_warning = Some(Instant::now());
        tracing::warn!(
            port = self.port,
            "{scope} has reached its connection limit ({MAX_PORT_CONNECTIONS} per port, \
             {MAX_CONNECTIONS} per node); new connections must wait"
        );
    }
}

/// Accepts the clients of a TCP port until `stop` is cancelled, and spawns a task for each.
pub async fn accept_loop(
    listener: TcpListener,
    port: Port,
    context: Arc<ProxyContext>,
    mut limits: ConnectionLimits,
    http_clients: TaskTracker,
    stop: CancellationToken,
) {
    let budget = PortBudget::new(context.budget.clone());

    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };

        let (client, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The likely cause is a lack of file descriptors. Clients wait in the backlog until
                // other connections close.
                tracing::warn!(port = port.1, %error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };

        if descriptors::check(&client).is_err() {
            reset_on_close(&client);
            continue;
        }

        let permits = tokio::select! {
            () = stop.cancelled() => return,
            permits = limits.acquire() => permits,
        };
        let Some(permits) = permits else {
            return;
        };

        let from = canonical(from);
        let context = context.clone();
        if context.routing.options(port).is_http() {
            // This fails if the client has already disconnected.
            let Ok(to) = client.local_addr().map(canonical) else {
                continue;
            };
            let client_info = ClientInfo {
                port,
                remote_addr: from,
                local_addr: to,
                usage: ConnectionUsage::new(budget.clone()),
                end: Arc::default(),
                _permits: permits,
            };
            http_clients.spawn(http::serve(client, context, client_info, stop.clone()));
        } else {
            tokio::spawn(async move {
                proxy_connection(client, port, from, &context).await;
                drop(permits);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn full_ports_leave_connections_for_another_port() {
        let node_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut held = Vec::new();

        for share in [12_288, 3_072, 768] {
            let mut limits = ConnectionLimits {
                port: 80,
                port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
                node_permits: node_permits.clone(),
                last_warning: None,
            };

            let before = held.len();
            while let Ok(permits) = timeout(Duration::from_secs(1), limits.acquire()).await {
                held.push(permits);
            }

            let accepted = held.len() - before;
            assert!(accepted.abs_diff(share) <= 1, "{accepted} of {share}");
        }
    }
}
