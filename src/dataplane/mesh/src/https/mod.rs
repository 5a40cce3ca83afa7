//! The edge: this node's HTTP and HTTPS ports, which serve the routes.
//!
//! A connection passes [`admission`], [`proxy_header`] and [`tls`], and is then served by the HTTP
//! reverse proxy. [`request`] selects the route of each request, and [`layers`] apply it.
//!
//! A worker may have no key for the host. It then uses [`relay`] to pass the encrypted connection
//! to a full node, which has the cluster's keys.
//!
//! A *trusted proxy* is a load balancer in front of the edge, which may report its client's
//! address. Invariant: only the peer of a TCP connection can be one. An address from a PROXY header
//! or from a worker never makes forwarding headers count.

mod access_log;
mod admission;
mod challenge;
#[cfg(test)]
mod connection_tests;
pub mod forwarded;
mod handshake;
pub mod layers;
pub mod proxy_header;
pub mod relay;
mod relayed_clients;
pub mod request;
mod tls;

pub use access_log::{flush_access_log, log_refused_connection};

use crate::connection_limits::Shortage;
use crate::http::{self, ClientInfo, Handler, ProxyContext, RawStream};
use crate::tcp::canonical;
use crate::tunnel::TunnelOpener;
use admission::Admissions;
use handshake::Opened;
use peer_model::https::CertificateTable;
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use peer_routing::{Port, RouteTable};
use proxy_header::ClientAddresses;
use relay::RelayRequest;
use relayed_clients::RelayedClients;
use request::EdgeClient;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tls::TlsServer;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Time limit for the PROXY header and the TLS handshake together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The way in which a connection reaches the edge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entrance {
    /// This node's HTTP port.
    Http,
    /// This node's HTTPS port.
    Https,
    /// The HTTPS port of a worker, which has relayed the connection to this node.
    Relay,
}

impl Entrance {
    /// Returns the entrance at `port`, or `None` if that is not a port of the edge.
    pub fn at(table: &RouteTable, (protocol, number): Port) -> Option<Self> {
        if protocol != Protocol::Tcp {
            None
        } else if table.https_port() == Some(number) {
            Some(Self::Https)
        } else if table.http_port() == Some(number) {
            Some(Self::Http)
        } else {
            None
        }
    }
}

/// Returns the ports on which the edge must listen.
pub fn ports(table: &RouteTable) -> BTreeMap<Port, Entrance> {
    let mut ports = BTreeMap::new();

    for number in table.edge.ports() {
        let port = (Protocol::Tcp, number);
        if let Some(entrance) = Entrance::at(table, port) {
            ports.insert(port, entrance);
        }
    }

    ports
}

/// The state that all connections of the edge share.
pub struct Edge {
    context: Arc<ProxyContext>,
    tunnels: Arc<dyn TunnelOpener>,
    admissions: Arc<Admissions>,
    relayed_clients: RelayedClients,
    tls: TlsServer,
}

impl Edge {
    /// Creates an edge without certificates. It relays connections through `tunnels`.
    pub fn new(context: Arc<ProxyContext>, tunnels: Arc<dyn TunnelOpener>) -> Arc<Self> {
        Arc::new(Self {
            context,
            tunnels,
            admissions: Arc::default(),
            relayed_clients: RelayedClients::default(),
            tls: TlsServer::new(),
        })
    }

    /// Uses `table` for new connections and for challenges.
    pub fn set_certificates(&self, table: Arc<CertificateTable>) {
        self.tls.set_certificates(table.clone());
        self.context.routing.set_certificates(table);
    }

    /// Resets a few connections to relieve `shortage`. They close a moment later.
    pub fn make_room(&self, shortage: Shortage) {
        self.admissions.evict(shortage);
    }

    /// Serves a stream of `worker`. Its request replaces the addresses in `info`. The worker can
    /// cancel `stop`, so no other connection may share that token.
    pub async fn serve_relay<H: Handler>(
        self: Arc<Self>,
        worker: NodeId,
        mut stream: RawStream,
        mut info: ClientInfo,
        new_handler: fn(EdgeClient) -> H,
        stop: CancellationToken,
    ) {
        let Some(accepted) = stop.run_until_cancelled(relay::accept(&mut stream)).await else {
            return;
        };

        match accepted {
            Ok(RelayRequest::Https(client)) => {
                set_addresses(&mut info, client);
                let _registration = self.relayed_clients.register(worker, client, stop.clone());
                let edge = self.clone();
                edge.serve(Entrance::Relay, stream, info, new_handler, stop)
                    .await;
            }
            Ok(RelayRequest::Close(client)) => {
                self.relayed_clients.close(worker, client);
                stream.close_gracefully();
            }
            Err(error) => tracing::debug!(%error, "closed a worker's stream"),
        }
    }

    /// Serves one connection. After its handshake, `new_handler` creates the receiver of its
    /// requests. Cancelling `stop` closes it gracefully between requests.
    pub async fn serve<H: Handler>(
        self: Arc<Self>,
        entrance: Entrance,
        stream: RawStream,
        mut info: ClientInfo,
        new_handler: fn(EdgeClient) -> H,
        stop: CancellationToken,
    ) {
        let routing = &self.context.routing;
        let usage = info.usage.clone();
        let port = info.port;
        let mut admission = self.admissions.admit(usage.clone());

        // The handshake's state is large, and an established connection should not keep it.
        let open = Box::pin(self.open(entrance, stream, &mut info, &mut admission));
        // `usage.watch` completes if the connection is evicted: it has stalled, or must make room
        // for others.
        let result = tokio::select! {
            biased;
            () = usage.watch(routing, port) => return,
            result = timeout(HANDSHAKE_TIMEOUT, open) => result,
            () = end_of_grace(&stop) => return,
        };

        let opened = match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(opened) => opened,
            Err(error) => {
                tracing::debug!(client = %info.remote_addr, %error, "closed a new connection");
                if !has_client_left(&error) {
                    log_refused_connection(&routing.table().edge, info.remote_addr.ip(), &error);
                }
                return;
            }
        };

        match opened {
            Opened::Local(stream, client) => {
                // The connection counts against the edge's limits until it ends, even after a
                // protocol upgrade.
                info.hold(admission);
                let handler = new_handler(client);
                http::serve(stream, self.context.clone(), info, handler, stop).await;
            }
            Opened::Relayed {
                client,
                server,
                handle,
            } => {
                tokio::select! {
                    biased;
                    () = self.context.stop.cancelled() => {}
                    () = usage.watch(routing, port) => {}
                    () = relay::copy(*client, *server, &usage, &stop) => {}
                    // Never completes. After `stop`, it requests a close from the full node.
                    () = handle.close_on_stop(&*self.tunnels, &stop) => {}
                }
            }
        }
    }
}

/// Returns true if the client has ended the connection itself, as every TCP health check does.
fn has_client_left(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
    )
}

/// Completes when a client has had its time to finish a handshake or a close after `stop`. A silent
/// connection would otherwise delay the agent's restart.
async fn end_of_grace(stop: &CancellationToken) {
    stop.cancelled().await;
    tokio::time::sleep(http::FIRST_REQUEST_GRACE).await;
}

fn set_addresses(info: &mut ClientInfo, client: ClientAddresses) {
    info.remote_addr = canonical(client.from);
    info.local_addr = canonical(client.to);
}
