//! HTTP reverse proxy for routes, and for HTTP-aware published ports.
//!
//! A replica is stopped only when nothing is open on it. Here, that is decided per request:
//!
//! - A request counts as open on its replica from selection until the last byte of the response.
//! - An idle pooled connection does not count as open. It is closed when its replica leaves the
//!   route table.
//! - A client connection closes only when the client closes it, when it times out, or between
//!   requests when the port is removed or the agent stops. It is reset if the port's `listen` or
//!   `allow` option no longer admits the client.
//!
//! This module serves the connections. Each request then passes the [`layers`], in the order of
//! [`crate::stack`]. [`usage`] and [`budget`] bound what slow clients hold.

mod budget;
#[cfg(test)]
mod canary_tests;
mod client_body;
#[cfg(test)]
mod client_fault_tests;
mod client_stream;
mod compressed;
mod discard;
#[cfg(test)]
mod discard_tests;
mod early_response;
mod forged;
mod headers;
#[cfg(test)]
mod hostile_tests;
pub mod layers;
mod linger;
mod metered;
mod monitored_stream;
mod outcome;
mod pool;
pub mod reply;
mod request_body;
mod response;
mod response_body;
#[cfg(test)]
mod route_tests;
#[cfg(test)]
mod rule_tests;
mod service;
mod stall;
mod stream_end;
#[cfg(test)]
pub mod tests;
mod tls_input;
mod upload;
mod usage;
mod validate;

pub use budget::{NodeBudget, PortBudget};
pub use client_body::MAX_BUFFERED_BODIES;
pub use client_stream::{ClientStream, RawStream};
pub use compressed::{Coding, compress_body};
pub use forged::{is_identity_header, remove_forged, remove_identity, remove_spellings};
pub use headers::{FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PREFIX, FORWARDED_PROTO};
pub use metered::Download;
pub use pool::{ClientLeases, Pool, TUNNEL_WINDOW_BYTES};
pub use reply::{BODY_TOO_LARGE, CLIENT_CLOSED, ProxyError};
pub use response::{ReplicaResponse, proxy_response};
pub use service::{Connection, Exchange, Handler, ProxyResponse, ProxyResult, Service};
pub use stall::STALL_TIMEOUT;
pub use usage::{ConnectionUsage, PrefetchedBody, StreamBuffers, Ticket, UsageSummary};
pub use validate::is_server_wide;
#[cfg(feature = "fuzz")]
pub use validate::validate_request;

use super::client_end::ClientEnd;
use super::connection_limits::ConnectionPermits;
use super::connector::Connector;
use super::routing::RoutingState;
use crate::threads::ProxyThreads;
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use metered::StreamExecutor;
use monitored_stream::{ClientActivity, MonitoredStream};
use peer_routing::Port;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time limit for receiving a request head, counted from the start of the connection or from the
/// previous response. It therefore also limits idle keep-alive connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);
const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 128;
/// Maximum number of concurrent requests on one h2c client connection.
const MAX_STREAMS: u32 = 128;
/// How much of its request bodies an h2c client may send before the replicas read them.
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// How much of one response is queued for an h2c client before the proxy stops reading it.
const MAX_STREAM_QUEUE_BYTES: usize = 64 * 1024;
/// Idle time after which an h2c client is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Time that requests in progress get to finish when the port is removed or the agent stops.
const CLOSE_GRACE: Duration = Duration::from_secs(10);
/// Time that a new connection gets to send its first request in the same cases. Clients retry a
/// request that fails on a reused connection, but not one that fails on a new connection.
pub const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

/// Resources shared by all connections and requests of the userspace data plane.
pub struct ProxyContext {
    /// The route table and connection tracking.
    pub routing: Arc<RoutingState>,
    /// Opens connections to replicas.
    pub connector: Connector,
    /// Reusable HTTP connections to replicas.
    pub pool: Arc<Pool>,
    /// Limits the memory of all HTTP-aware ports.
    pub budget: Arc<NodeBudget>,
    /// Limits the number of request bodies that are buffered for retries.
    pub buffered_body_permits: Arc<Semaphore>,
    /// Runs the connections of clients.
    pub threads: Arc<ProxyThreads>,
    /// Cancelled when the agent stops. Aborts all HTTP connections.
    pub stop: CancellationToken,
}

/// Describes the client connection on which a request arrived.
pub struct ClientInfo {
    /// The listening port.
    pub port: Port,
    /// The client's address.
    pub remote_addr: SocketAddr,
    /// The client's IP address as text. The first request sets it, when the address is final.
    ip_text: OnceLock<Bytes>,
    /// The local address to which the client connected.
    pub local_addr: SocketAddr,
    /// The memory that the connection holds, and the progress of its transfers.
    pub usage: Arc<ConnectionUsage>,
    /// Records how the connection ends.
    pub end: Arc<ClientEnd>,
    /// The h2c connections to replicas that its requests are using.
    pub leases: ClientLeases,
    /// Counts the connection against the limits. An upgraded connection keeps it.
    _permits: ConnectionPermits,
    /// Like `_permits`, for further limits. See [`Self::hold`].
    guards: Vec<Box<dyn Send + Sync>>,
}

impl ClientInfo {
    /// Describes a new connection from `from` to `to`, whose memory counts against `budget`.
    pub fn new(
        port: Port,
        from: SocketAddr,
        to: SocketAddr,
        budget: &Arc<PortBudget>,
        permits: ConnectionPermits,
    ) -> Self {
        Self {
            port,
            remote_addr: from,
            ip_text: OnceLock::new(),
            local_addr: to,
            usage: ConnectionUsage::new(budget.clone()),
            end: Arc::default(),
            leases: ClientLeases::default(),
            _permits: permits,
            guards: Vec::new(),
        }
    }

    /// Keeps `guard` until the connection has ended, also after a protocol upgrade.
    pub fn hold(&mut self, guard: impl Send + Sync + 'static) {
        self.guards.push(Box::new(guard));
    }

    fn ip_text(&self) -> &Bytes {
        let ip = self.remote_addr.ip().to_canonical();
        self.ip_text.get_or_init(|| Bytes::from(ip.to_string()))
    }

    /// Completes when the port has become private, and does not admit this client.
    async fn wait_until_denied(&self, routing: &RoutingState) {
        routing
            .wait_until_denied(self.port, self.remote_addr.ip(), self.local_addr.ip())
            .await;
    }
}

/// Passes the requests of one client connection to `handler`. Cancelling `stop` closes the
/// connection gracefully between requests.
pub async fn serve<H: Handler>(
    client: ClientStream,
    context: Arc<ProxyContext>,
    client_info: ClientInfo,
    handler: H,
    stop: CancellationToken,
) {
    let activity = Arc::new(ClientActivity::new());
    let io = TokioIo::new(MonitoredStream::new(client, activity.clone(), &client_info));

    let shared = Arc::new(Connection {
        context,
        client: Arc::new(client_info),
        handler,
    });
    let context = &shared.context;
    let client_info = &shared.client;

    let first_request = Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        if !activity.received_request.swap(true, Ordering::Relaxed) {
            first_request.notify_one();
        }

        let has_h1_body = request.version() != Version::HTTP_2 && !request.body().is_end_stream();
        activity.has_h1_body.store(has_h1_body, Ordering::Relaxed);

        // Admit the request before its task is spawned, so that a burst of streams counts at once.
        let ticket = client_info.usage.admit(&request);
        let request = request.map(PrefetchedBody::new);
        H::handle(shared.clone(), request, ticket).map(Ok::<_, !>)
    });

    let server = new_server(StreamExecutor(client_info.usage.clone()));
    let mut connection = pin!(server.serve_connection_with_upgrades(io, service));
    let mut timer = pin!(tokio::time::sleep(HEAD_TIMEOUT));
    let mut aborted = pin!(poll_only_when_woken(async {
        tokio::select! {
            () = context.stop.cancelled() => {}
            () = client_info.usage.watch(&context.routing, client_info.port) => {}
            () = client_info.wait_until_denied(&context.routing) => {}
        }
    }));
    let mut may_close = pin!(poll_only_when_woken(async {
        stop.cancelled().await;
        let _ = tokio::time::timeout(FIRST_REQUEST_GRACE, first_request.notified()).await;
    }));
    let mut closing = false;

    // Each `break` gives true if a response may be cut off, so that the client must get a reset.
    let may_be_truncated = loop {
        tokio::select! {
            biased;
            // This comes first, because a flood can use up the task's budget in every poll.
            () = aborted.as_mut() => break true,
            result = connection.as_mut() => {
                let Err(error) = result else {
                    break false;
                };
                log_parse_error(&shared, &*error);

                // The client detects errors on its own connection. But if the response body failed,
                // a body that is delimited by end of file would look complete.
                break is_body_error(&*error);
            }
            () = may_close.as_mut(), if !closing => {
                closing = true;
                connection.as_mut().graceful_shutdown();
                timer.as_mut().reset(Instant::now() + CLOSE_GRACE);
            }
            () = timer.as_mut() => {
                // The requests in progress have not finished in time.
                if closing {
                    break true;
                }
                match activity.time_left(&client_info.end) {
                    Some(time_left) => timer.as_mut().reset(Instant::now() + time_left),
                    None => break client_info.end.has_sent_fin(),
                }
            }
        }
    };

    // The stream reads this flag when it is dropped.
    activity
        .truncated
        .store(may_be_truncated, Ordering::Relaxed);
}

/// Runs `future` with its own waker, so that it is not polled whenever the connection has traffic.
/// Polling a cancellation token takes locks that the connections of all threads share.
async fn poll_only_when_woken(future: impl Future<Output = ()>) {
    let mut futures = FuturesUnordered::new();
    futures.push(future);
    futures.next().await;
}

/// Returns a server for HTTP/1.1 and h2c with the proxy's limits and timeouts.
fn new_server(executor: StreamExecutor) -> auto::Builder<StreamExecutor> {
    let mut server = auto::Builder::new(executor);
    server
        .http1()
        .timer(TokioTimer::new())
        .half_close(true)
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .max_headers(MAX_HEADERS);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(MAX_STREAM_QUEUE_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    server
}

/// Returns true if a client connection ended because the response body failed. hyper calls that a
/// user error.
fn is_body_error(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref().is_some_and(hyper::Error::is_user)
}

/// Logs `error` if hyper has refused a request head, which the proxy then never receives.
fn log_parse_error(
    connection: &Connection<impl Handler>,
    error: &(dyn std::error::Error + 'static),
) {
    if !error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        return;
    }

    let client = connection.client.remote_addr.ip();
    tracing::debug!(port = connection.client.port.1, %client, %error, "refused a request head");

    let routing = &connection.context.routing;
    connection
        .handler
        .record_invalid_head(routing, client, &error);
}
