//! The tasks that serve the sockets of published ports and of the edge, and their limits.

use super::socket::Socket;
use crate::copy::reset_on_close;
use crate::http::{
    self, ClientInfo, ClientStream, ConnectionUsage, PortBudget, ProxyContext, RawStream,
};
use crate::https::{Edge, Entrance, Shortage};
use crate::tcp::{canonical, proxy_connection};
use crate::udp;
use peer_io_util::descriptors;
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use peer_routing::Port;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent connections through this node's mesh.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of concurrent connections per port. It is below the node's limit, so that one
/// port cannot starve the others.
const MAX_PORT_CONNECTIONS: usize = 12_288;
/// A port may have this many connections for each one that the node has left, so that several full
/// ports cannot starve the others either.
const PORT_CONNECTIONS_PER_FREE: usize = 3;
/// The edge starts to evict connections when a port could grow by less than one in this many. An
/// evicted connection takes a moment to close, and new clients should not wait for that.
const EDGE_HEADROOM_DIVISOR: usize = 16;
/// Interval between checks whether a port is below its share of the connections again.
const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between warnings that a port has reached a connection limit.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What the sockets of all ports need to serve their clients.
#[derive(Clone)]
pub struct Server {
    /// The resources of the proxies.
    pub context: Arc<ProxyContext>,
    /// Serves the connections to the HTTP and HTTPS ports.
    pub edge: Arc<Edge>,
    /// Enforces [`MAX_CONNECTIONS`].
    pub connection_permits: Arc<Semaphore>,
    /// Limits on UDP flows.
    pub udp_limits: udp::FlowLimits,
    /// The tasks for which a graceful shutdown waits.
    pub tasks: TaskTracker,
    /// Cancelled when a graceful shutdown begins.
    pub closing: CancellationToken,
}

impl Server {
    /// Spawns a task that serves `socket` until the returned token is cancelled.
    pub fn serve(&self, port: Port, socket: &Socket) -> CancellationToken {
        let stop = self.closing.child_token();
        let context = self.context.clone();

        match socket {
            Socket::Udp(listener) => {
                let limits = self.udp_limits.clone();
                let closing = self.closing.clone();
                let serve = udp::serve(
                    listener.clone(),
                    port,
                    context,
                    limits,
                    stop.clone(),
                    closing,
                );
                self.tasks.spawn(serve);
            }
            Socket::Tcp(listener) => {
                let limits = self.limits(port.1);
                let acceptor = Acceptor {
                    port,
                    budget: PortBudget::new(context.budget.clone()),
                    context,
                    edge: self.edge.clone(),
                    tasks: self.tasks.clone(),
                    stop: stop.clone(),
                };
                self.tasks.spawn(acceptor.run(listener.clone(), limits));
            }
        }

        stop
    }

    fn limits(&self, port: u16) -> ConnectionLimits {
        ConnectionLimits {
            port,
            port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
            node_permits: self.connection_permits.clone(),
            last_warning: None,
        }
    }
}

/// Accepts the TLS connections that workers relay. Together, they have the limits of one port.
pub struct RelayAcceptor {
    server: Server,
    limits: ConnectionLimits,
    budget: Arc<PortBudget>,
}

impl RelayAcceptor {
    /// Creates an acceptor that shares the node's limits with the ports of `server`.
    pub fn new(server: Server) -> Self {
        Self {
            // The port's number appears only in the warning of a listener that has to wait.
            limits: server.limits(0),
            budget: PortBudget::new(server.context.budget.clone()),
            server,
        }
    }

    /// Serves a stream of `worker`, or else closes it, so that the worker tries another node.
    pub fn accept(&self, worker: NodeId, stream: RawStream) {
        let server = &self.server;
        let table = server.context.routing.table();
        if server.closing.is_cancelled() || table.hosts.is_empty() {
            return;
        }

        if self.budget.is_nearly_full() {
            server.edge.make_room(Shortage::Memory);
        }
        if self.limits.is_nearly_reached() {
            server.edge.make_room(Shortage::Connections);
        }
        let Some(permits) = self.limits.try_acquire() else {
            return;
        };

        let port = (Protocol::Tcp, table.edge.https_port);
        let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let info = client_info(port, unknown, unknown, &self.budget, permits);

        let edge = server.edge.clone();
        let stop = server.closing.child_token();
        server
            .tasks
            .spawn(edge.serve_relay(worker, stream, info, stop));
    }
}

/// Describes a new HTTP connection from `from` to `to`.
fn client_info(
    port: Port,
    from: SocketAddr,
    to: SocketAddr,
    budget: &Arc<PortBudget>,
    permits: ConnectionPermits,
) -> ClientInfo {
    ClientInfo {
        port,
        remote_addr: from,
        ip_text: Default::default(),
        local_addr: to,
        usage: ConnectionUsage::new(budget.clone()),
        end: Arc::default(),
        leases: Default::default(),
        _permits: permits,
        edge: None,
        _admission: None,
    }
}

/// The accept loop of one TCP socket.
struct Acceptor {
    port: Port,
    context: Arc<ProxyContext>,
    edge: Arc<Edge>,
    budget: Arc<PortBudget>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// A connection that its port admits.
struct Client {
    stream: TcpStream,
    /// The client's address.
    from: SocketAddr,
    /// The address to which the client connected.
    to: SocketAddr,
}

impl Acceptor {
    /// Accepts clients until `stop` is cancelled. Later ones stay in the backlog, for the next
    /// agent.
    async fn run(self, listener: Arc<TcpListener>, mut limits: ConnectionLimits) {
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };

            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                // The socket has just been shut down.
                Err(_) if self.stop.is_cancelled() => return,
                Err(error) => {
                    // The likely cause is a lack of file descriptors. Clients wait in the backlog
                    // until other connections close.
                    tracing::warn!(port = self.port.1, %error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let Some(client) = self.admit(stream, from) else {
                continue;
            };

            // A client that was accepted is served even if the shutdown has begun meanwhile.
            let permits = tokio::select! {
                biased;
                permits = self.acquire(&mut limits) => permits,
                () = self.stop.cancelled() => return,
            };
            let Some(permits) = permits else {
                return;
            };
            self.dispatch(client, permits);
        }
    }

    /// Returns the entrance of the edge at this port. That can change with each route table.
    fn entrance(&self) -> Option<Entrance> {
        Entrance::at(&self.context.routing.table(), self.port)
    }

    /// Waits until `limits` allow another connection. The edge evicts connections to that end.
    async fn acquire(&self, limits: &mut ConnectionLimits) -> Option<ConnectionPermits> {
        if self.budget.is_nearly_full() && self.entrance().is_some() {
            self.edge.make_room(Shortage::Memory);
        }

        while limits.is_nearly_reached() && self.entrance().is_some() {
            self.edge.make_room(Shortage::Connections);
            if let Some(permits) = limits.try_acquire() {
                return Some(permits);
            }

            limits.warn_if_reached();
            tokio::time::sleep(SHARE_POLL_INTERVAL).await;
        }

        limits.acquire().await
    }

    /// Resets a connection that the port must not serve, or else returns it with its addresses.
    fn admit(&self, stream: TcpStream, from: SocketAddr) -> Option<Client> {
        // This fails if the client has already disconnected.
        let to = canonical(stream.local_addr().ok()?);
        let from = canonical(from);

        if !self.context.routing.admits(self.port, from.ip(), to.ip()) {
            reset_on_close(&stream);
            return None;
        }

        if descriptors::check(&stream).is_err() {
            // This frees a descriptor for the next client.
            if self.entrance().is_some() {
                self.edge.make_room(Shortage::Connections);
            }
            reset_on_close(&stream);
            return None;
        }

        Some(Client { stream, from, to })
    }

    /// Passes an accepted connection to the proxy for its kind of port.
    fn dispatch(&self, client: Client, permits: ConnectionPermits) {
        let Client { stream, from, to } = client;
        let port = self.port;
        let context = self.context.clone();

        if let Some(entrance) = self.entrance() {
            let info = client_info(port, from, to, &self.budget, permits);
            let edge = self.edge.clone();
            let serve = edge.serve(entrance, RawStream::tcp(stream), info, self.stop.clone());
            self.tasks.spawn(serve);
            return;
        }

        if context.routing.options(port).is_http() {
            let info = client_info(port, from, to, &self.budget, permits);
            let stream = ClientStream::Plain(Box::new(RawStream::tcp(stream)));
            let serve = http::serve(stream, context, info, self.stop.clone());
            self.tasks.spawn(serve);
            return;
        }

        let connecting = self.tasks.token();
        tokio::spawn(async move {
            proxy_connection(stream, port, from, to, &context, connecting).await;
            drop(permits);
        });
    }
}

/// The per-port and per-node connection limits of one listener.
struct ConnectionLimits {
    port: u16,
    port_permits: Arc<Semaphore>,
    node_permits: Arc<Semaphore>,
    last_warning: Option<Instant>,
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

    /// Like [`Self::acquire`], but returns `None` instead of waiting.
    fn try_acquire(&self) -> Option<ConnectionPermits> {
        if self.exceeds_share() {
            return None;
        }

        Some(ConnectionPermits {
            _port: self.port_permits.clone().try_acquire_owned().ok()?,
            _node: self.node_permits.clone().try_acquire_owned().ok()?,
        })
    }

    /// Returns true if the port has little or no room left.
    fn is_nearly_reached(&self) -> bool {
        let open = MAX_PORT_CONNECTIONS - self.port_permits.available_permits();
        let share = PORT_CONNECTIONS_PER_FREE * self.node_permits.available_permits();

        open + open / EDGE_HEADROOM_DIVISOR >= share.min(MAX_PORT_CONNECTIONS)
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

    #[test]
    fn port_is_nearly_full_shortly_before_clients_must_wait() {
        for node_limit in [MAX_CONNECTIONS, 1_000] {
            let limits = ConnectionLimits {
                port: 443,
                port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
                node_permits: Arc::new(Semaphore::new(node_limit)),
                last_warning: None,
            };

            let mut held = Vec::new();
            while !limits.is_nearly_reached() {
                held.push(limits.try_acquire().unwrap());
            }

            let room: Vec<_> = std::iter::from_fn(|| limits.try_acquire()).collect();
            assert!((held.len() / 100..held.len() / 10).contains(&room.len()));
        }
    }
}
