//! The tasks that serve the sockets of published ports and of the edge.

use super::socket::Socket;
use crate::connection_limits::{
    ConnectionLimits, ConnectionPermits, SHARE_POLL_INTERVAL, Shortage,
};
use crate::copy::reset_on_close;
use crate::http::{
    self, ClientInfo, ClientStream, ConnectionUsage, PortBudget, ProxyContext, RawStream,
};
use crate::https::{Edge, Entrance};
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
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What the sockets of all ports need to serve their clients.
#[derive(Clone)]
pub struct Server {
    /// The resources of the proxies.
    pub context: Arc<ProxyContext>,
    /// Serves the connections to the HTTP and HTTPS ports.
    pub edge: Arc<Edge>,
    /// Enforces [`crate::connection_limits::MAX_CONNECTIONS`].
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
        ConnectionLimits::new(port, self.connection_permits.clone())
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
