//! The DNS server for a node's containers.
//!
//! The server listens inside the router. There, the source address identifies the container.
//! [`peer_network::dns::answer`] decides each response from the network table, which has the names
//! of the services and tasks. Queries for outside names go to an *upstream* server: one of the
//! node's or the container's own. They are sent from the node's namespace, where a resolver on a
//! loopback address is reachable.
//!
//! A cluster name is answered without waiting for anything. Forwarded queries and TCP connections
//! are limited. A container that exceeds a limit displaces only its own queries or connections.

mod backlog;
mod message;
mod resolver;
#[cfg(test)]
mod tests;
mod upstream;

use crate::Context;
use backlog::Backlog;
use message::{Protocol, read_frame, write_frame};
use parking_lot::RwLock;
use peer_io_util::accept_loop::accept;
use peer_io_util::conn_limit::ConnectionLimiter;
use peer_io_util::engine_config::EngineDns;
use peer_io_util::task;
use peer_linux::namespace::Namespace;
use peer_network::NetworkTable;
use peer_network::table::AmbiguousName;
use resolver::{Action, Counters, Resolver};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use upstream::Upstream;

const PORT: u16 = 53;
/// The maximum number of UDP queries that are being forwarded. Each uses up to three sockets.
const MAX_FORWARDED_QUERIES: usize = 256;
const MAX_TCP_CONNECTIONS: usize = 64;
/// How long a TCP client may take to send a query or to read a response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the largest query. Real queries have at most a few hundred bytes.
const MAX_QUERY_BYTES: usize = 1_500;
/// The requested size of the UDP receive buffer, which holds the queries while the daemon restarts.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// How many UDP queries are received, and how many are answered, before other tasks may run.
const RECEIVE_BATCH_LEN: usize = 1_024;
const ANSWER_BATCH_LEN: usize = 16;

/// How long an ambiguous name, one with several meanings for its client, is reported after its last
/// query.
const AMBIGUITY_LIFETIME: Duration = Duration::from_secs(300);

/// The server's sockets. They can outlive a [`Server`], so that queries wait during a restart.
#[derive(Debug)]
pub struct Sockets {
    /// The socket for queries over UDP.
    pub udp: std::net::UdpSocket,
    /// The listener for queries over TCP.
    pub tcp: std::net::TcpListener,
}

impl Sockets {
    /// Binds port 53 on all present and future addresses of `router`.
    ///
    /// # Errors
    /// Fails if the port is in use, or without the privileges to enter the namespace.
    pub fn bind(router: &Namespace) -> io::Result<Self> {
        let bound = router.run(|| {
            let udp = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?;

            // The machine's limit is usually lower, and applies in a user namespace.
            if set_socket_recv_buffer_size_force(&udp, RECEIVE_BUFFER_BYTES).is_err() {
                socket2::SockRef::from(&udp).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
            }

            let tcp = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
            Ok(Self { udp, tcp })
        });
        bound.context("cannot bind the DNS port")
    }
}

/// A running DNS server. It stops when it is dropped.
pub struct Server {
    resolver: Arc<Resolver>,
    _stop: DropGuard,
}

impl Server {
    /// Starts serving `table` on the current runtime, whose threads must be in the node's own
    /// network namespace.
    ///
    /// # Errors
    /// Fails if the sockets cannot be duplicated.
    pub fn start(sockets: &Sockets, table: Arc<RwLock<NetworkTable>>) -> io::Result<Self> {
        Self::with_upstream(
            sockets,
            table,
            Upstream::new(EngineDns::read, "/etc/resolv.conf".into(), PORT),
        )
    }

    fn with_upstream(
        sockets: &Sockets,
        table: Arc<RwLock<NetworkTable>>,
        upstream: Upstream,
    ) -> io::Result<Self> {
        sockets.udp.set_nonblocking(true)?;
        sockets.tcp.set_nonblocking(true)?;
        let udp = Arc::new(UdpSocket::from_std(sockets.udp.try_clone()?)?);
        let tcp = TcpListener::from_std(sockets.tcp.try_clone()?)?;

        let resolver = Arc::new(Resolver::new(table, upstream));
        let stop = CancellationToken::new();
        task::spawn(
            stop.clone()
                .run_until_cancelled_owned(serve_udp(udp, resolver.clone())),
        );
        task::spawn(serve_tcp(tcp, resolver.clone(), stop.clone()));

        Ok(Self {
            resolver,
            _stop: stop.drop_guard(),
        })
    }

    /// Returns when the last answer that contained `address` expires in the clients' caches, or
    /// `None` if no such answer is valid.
    pub fn answers_expire_at(&self, address: Ipv4Addr) -> Option<Instant> {
        self.resolver.recent().expiry(address, Instant::now())
    }

    /// Returns the ambiguous names that containers have resolved lately.
    pub fn ambiguous_names(&self) -> Vec<AmbiguousName> {
        let mut names = self.resolver.ambiguous_names();
        names.retain(|_, queried_at| queried_at.elapsed() < AMBIGUITY_LIFETIME);
        names.keys().cloned().collect()
    }

    /// Returns the number of queries by outcome, as in [`crate::RouterStats::dns_queries`].
    pub fn counters(&self) -> BTreeMap<String, u64> {
        let Counters {
            answered,
            forwarded,
            refused,
            failed,
        } = &self.resolver.counters;

        [
            ("answered", answered),
            ("forwarded", forwarded),
            ("refused", refused),
            ("failed", failed),
        ]
        .map(|(outcome, count)| (outcome.to_owned(), count.load(Ordering::Relaxed)))
        .into()
    }
}

/// Serves UDP queries. Each round first moves the waiting datagrams into the [`Backlog`], and then
/// answers a batch from there.
async fn serve_udp(socket: Arc<UdpSocket>, resolver: Arc<Resolver>) {
    let limiter = ConnectionLimiter::new(MAX_FORWARDED_QUERIES);
    let mut buffer = vec![0; MAX_QUERY_BYTES];
    let mut backlog = Backlog::default();

    loop {
        // Wait for a datagram only if no query is left to answer.
        if !backlog.is_empty() {
            tokio::task::yield_now().await;
        } else if let Ok((length, SocketAddr::V4(client))) = socket.recv_from(&mut buffer).await {
            backlog.push(client, &buffer[..length]);
        }

        for _ in 0..RECEIVE_BATCH_LEN {
            let Ok((length, SocketAddr::V4(client))) = socket.try_recv_from(&mut buffer) else {
                break;
            };
            backlog.push(client, &buffer[..length]);
        }

        for _ in 0..ANSWER_BATCH_LEN {
            let Some(query) = backlog.pop() else {
                break;
            };
            answer_datagram(&socket, &resolver, &limiter, &query.bytes, query.client);
        }
    }
}

/// Responds to a UDP query, or resolves it in the background.
fn answer_datagram(
    socket: &Arc<UdpSocket>,
    resolver: &Arc<Resolver>,
    limiter: &Arc<ConnectionLimiter>,
    query: &[u8],
    client: SocketAddrV4,
) {
    match resolver.resolve(query, *client.ip(), Protocol::Udp) {
        Action::Ignore => {}
        Action::Respond(response) => send_response(socket, &response, client.into()),
        Action::Defer(request, step) => {
            let Some(slot) = limiter.try_acquire((*client.ip()).into()) else {
                send_response(socket, &resolver.fail(&request), client.into());
                return;
            };

            let socket = socket.clone();
            let resolver = resolver.clone();
            task::spawn(async move {
                let response = tokio::select! {
                    biased;
                    () = slot.evicted() => resolver.fail(&request),
                    response = resolver.resume(&request, step, *client.ip()) => response,
                };
                send_response(&socket, &response, client.into());
            });
        }
    }
}

/// Sends a response, or drops it if the send buffer is full. Waiting for room would let one client
/// delay the others.
fn send_response(socket: &UdpSocket, response: &[u8], client: SocketAddr) {
    if let Err(error) = socket2::SockRef::from(socket).send_to(response, &client.into()) {
        tracing::debug!(%client, %error, "failed to send a DNS response");
    }
}

async fn serve_tcp(listener: TcpListener, resolver: Arc<Resolver>, stop: CancellationToken) {
    let limiter = ConnectionLimiter::new(MAX_TCP_CONNECTIONS);
    while let Some((stream, client)) = accept(&listener, "the DNS server", &stop).await {
        let Some(slot) = limiter.try_acquire(client.ip()) else {
            continue;
        };
        let SocketAddr::V4(client) = client else {
            continue;
        };

        let resolver = resolver.clone();
        let stop = stop.clone();
        task::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = slot.evicted() => {}
                _ = serve_connection(stream, *client.ip(), &resolver) => {}
            }
        });
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    client: Ipv4Addr,
    resolver: &Resolver,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    loop {
        let query = timeout(TCP_TIMEOUT, read_frame(&mut stream, MAX_QUERY_BYTES)).await??;
        let response = match resolver.resolve(&query, client, Protocol::Tcp) {
            Action::Ignore => return Ok(()),
            Action::Respond(response) => response,
            Action::Defer(request, step) => resolver.resume(&request, step, client).await,
        };
        timeout(TCP_TIMEOUT, write_frame(&mut stream, &response)).await??;
    }
}
