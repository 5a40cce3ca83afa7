//! The choice of the proxy that serves the connections of a TCP port.
//!
//! A port's options can change while its socket stays open, so the choice is made for each
//! connection.

use crate::connection_limits::{ConnectionPermits, Shortage};
use crate::http::{self, ClientInfo, ClientStream, PortBudget, ProxyContext, RawStream};
use crate::https::{Edge, Entrance};
use crate::stack::Stack;
use crate::tcp::proxy_connection;
use peer_routing::Port;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A connection that its port admits.
pub struct Client {
    /// The accepted socket.
    pub stream: TcpStream,
    /// The client's address.
    pub from: SocketAddr,
    /// The address to which the client connected.
    pub to: SocketAddr,
}

/// How a port serves its connections.
enum PortMode {
    /// A published port that copies bytes.
    Tcp,
    /// A published port that balances each HTTP request.
    Http,
    /// The HTTP or HTTPS port, which serves the routes.
    Routes(Entrance),
}

/// A port's reaction to a [`Shortage`].
pub enum Relief {
    /// The port resets a few connections. They close a moment later.
    Evicting,
    /// The port keeps its connections, so new clients must wait.
    Unavailable,
}

/// Serves the connections of one TCP socket.
pub struct PortProxy {
    port: Port,
    context: Arc<ProxyContext>,
    edge: Arc<Edge>,
    budget: Arc<PortBudget>,
    tasks: TaskTracker,
}

impl PortProxy {
    /// Creates a proxy with a memory budget of its own. A graceful shutdown waits for `tasks`.
    pub fn new(
        port: Port,
        context: Arc<ProxyContext>,
        edge: Arc<Edge>,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            port,
            budget: PortBudget::new(context.budget.clone()),
            context,
            edge,
            tasks,
        }
    }

    fn mode(&self) -> PortMode {
        let routing = &self.context.routing;

        if let Some(entrance) = Entrance::at(&routing.table(), self.port) {
            PortMode::Routes(entrance)
        } else if routing.options(self.port).is_http() {
            PortMode::Http
        } else {
            PortMode::Tcp
        }
    }

    /// Returns true if the port's connections hold nearly all the memory that they may.
    pub fn is_short_of_memory(&self) -> bool {
        self.budget.is_nearly_full()
    }

    /// Evicts connections to relieve `shortage`, if this kind of port does so.
    pub fn make_room(&self, shortage: Shortage) -> Relief {
        match self.mode() {
            PortMode::Tcp | PortMode::Http => Relief::Unavailable,
            PortMode::Routes(_) => {
                self.edge.make_room(shortage);
                Relief::Evicting
            }
        }
    }

    /// Serves `client` in a new task. Cancelling `stop` closes an HTTP connection between requests.
    pub fn serve(&self, client: Client, permits: ConnectionPermits, stop: &CancellationToken) {
        let Client { stream, from, to } = client;
        let port = self.port;

        match self.mode() {
            PortMode::Tcp => {
                let context = self.context.clone();
                let connecting = self.tasks.token();
                tokio::spawn(async move {
                    proxy_connection(stream, port, from, to, &context, connecting).await;
                    drop(permits);
                });
            }
            PortMode::Http => {
                let info = ClientInfo::new(port, from, to, &self.budget, permits);
                self.context.threads.spawn(stream, &self.tasks, |stream| {
                    let stream = ClientStream::Plain(Box::new(RawStream::tcp(stream)));
                    http::serve(
                        stream,
                        self.context.clone(),
                        info,
                        Stack::Port,
                        stop.clone(),
                    )
                });
            }
            PortMode::Routes(entrance) => {
                let info = ClientInfo::new(port, from, to, &self.budget, permits);
                self.context.threads.spawn(stream, &self.tasks, |stream| {
                    let edge = self.edge.clone();
                    edge.serve(
                        entrance,
                        RawStream::tcp(stream),
                        info,
                        Stack::Routes,
                        stop.clone(),
                    )
                });
            }
        }
    }
}
