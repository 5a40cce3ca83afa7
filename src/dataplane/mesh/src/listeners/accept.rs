//! The tasks that serve the listening sockets. A TCP socket has an accept loop, which enforces the
//! limits, and passes each connection to a [`PortProxy`].

use super::port_proxy::{Client, PortProxy, Relief};
use super::socket::Socket;
use crate::connection_limits::{
    ConnectionLimits, ConnectionPermits, SHARE_POLL_INTERVAL, Shortage,
};
use crate::copy::reset_on_close;
use crate::http::ProxyContext;
use crate::https::Edge;
use crate::routing::RoutingState;
use crate::tcp::canonical;
use crate::udp;
use peer_io_util::descriptors;
use peer_routing::Port;
use std::net::SocketAddr;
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
                    routing: context.routing.clone(),
                    proxy: PortProxy::new(port, context, self.edge.clone(), self.tasks.clone()),
                    stop: stop.clone(),
                };
                self.tasks.spawn(acceptor.run(listener.clone(), limits));
            }
        }

        stop
    }

    /// Returns new limits for `port`, within those of the node.
    pub(super) fn limits(&self, port: u16) -> ConnectionLimits {
        ConnectionLimits::new(port, self.connection_permits.clone())
    }
}

/// The accept loop of one TCP socket.
struct Acceptor {
    port: Port,
    routing: Arc<RoutingState>,
    proxy: PortProxy,
    stop: CancellationToken,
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
            self.proxy.serve(client, permits, &self.stop);
        }
    }

    /// Waits until `limits` allow another connection. If they are nearly reached, or memory is
    /// short, the proxy first evicts other connections if it can.
    async fn acquire(&self, limits: &mut ConnectionLimits) -> Option<ConnectionPermits> {
        if self.proxy.is_short_of_memory() {
            self.proxy.make_room(Shortage::Memory);
        }

        while limits.is_nearly_reached() {
            match self.proxy.make_room(Shortage::Connections) {
                Relief::Evicting => {}
                Relief::Unavailable => break,
            }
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

        if !self.routing.admits(self.port, from.ip(), to.ip()) {
            reset_on_close(&stream);
            return None;
        }

        // The process is short of file descriptors.
        if descriptors::check(&stream).is_err() {
            // An eviction frees a descriptor for the next client.
            self.proxy.make_room(Shortage::Connections);
            reset_on_close(&stream);
            return None;
        }

        Some(Client { stream, from, to })
    }
}
