//! Pool of reusable HTTP connections to replicas.
//!
//! An idle connection stays in the pool only while the route table lists its replica for its
//! frontend. The check and the insertion happen under the pool's lock, and the pool is pruned after
//! every route table change. No connection to a removed replica can therefore remain.
//!
//! A connection serves one client connection at a time. See [`lease`] for h2c (HTTP/2 without TLS).
//!
//! A *lease* reserves an h2c connection for one client connection, whose requests share it. The
//! *reaper* is the task that closes idle connections.

mod lease;

pub use lease::ClientLeases;

use super::early_response::ReadBeforeFailure;
use super::request_body::RequestBody;
use super::stream_end::{ControlledStream, ReplicaEnd};
use crate::routing::RoutingState;
use crate::stream::MeshStream;
use crate::threads::{self, MAX_THREADS};
use futures_util::future::Either;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use lease::LeasedStream;
use parking_lot::{Mutex, MutexGuard};
use peer_model::ids::TaskId;
use peer_routing::{Backend, BackendAddress, Frontend, RouteTable};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// How long an idle connection is kept. This is shorter than common server keep-alive timeouts, so
/// that a server rarely closes a connection just as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of idle connections per replica and thread.
const MAX_IDLE: usize = 256;
/// How long to wait for a connection that has just finished a response to become ready again.
const READY_WAIT: Duration = Duration::from_millis(50);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response head. It also limits each buffer of a connection to a replica.
const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 256;

/// Maximum number of concurrent requests on one h2c connection. Servers usually allow at least 100,
/// and requests above the server's limit would have to wait.
const MAX_STREAMS: usize = 64;
/// HTTP/2 receive window per response. The connection window is the sum of all stream windows, so
/// slow clients cannot block other responses.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The receive window of a tunnel (a QUIC stream to another agent), which the transport sets.
pub const TUNNEL_WINDOW_BYTES: usize = 1024 * 1024;

/// Returns how much of one response from `backend` the agent can receive before the proxy reads it.
pub fn read_ahead_bytes(backend: &Backend, h2: bool) -> usize {
    if h2 {
        return STREAM_WINDOW as usize;
    }

    // hyper holds one chunk for the body, and its read buffer.
    let buffers = 2 * MAX_HEAD_BYTES;
    match backend.address {
        BackendAddress::Local(_) => buffers,
        BackendAddress::Remote { .. } => buffers + TUNNEL_WINDOW_BYTES,
    }
}

/// Identifies the connections that can serve the same requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    frontend: Frontend,
    task: TaskId,
    /// The port inside the container.
    target: u16,
    h2: bool,
}

impl PoolKey {
    fn new(frontend: Frontend, backend: &Backend, h2: bool) -> Self {
        Self {
            frontend,
            task: backend.task,
            target: backend.target,
            h2,
        }
    }
}

/// The handle of a connection that no request is using.
enum IdleSender {
    H1 {
        sender: http1::SendRequest<RequestBody>,
        end: ReplicaEnd,
    },
    H2(http2::SendRequest<RequestBody>),
}

/// A connection in the pool.
struct IdleConnection {
    sender: IdleSender,
    last_used: Instant,
}

impl IdleConnection {
    fn has_expired(&self, now: Instant) -> bool {
        let is_closed = match &self.sender {
            IdleSender::H1 { sender, .. } => sender.is_closed(),
            IdleSender::H2(sender) => sender.is_closed(),
        };

        is_closed || now.duration_since(self.last_used) >= IDLE_TIMEOUT
    }
}

/// Idle HTTP/1.1 and h2c connections, by frontend and replica.
pub struct Pool {
    routing: Arc<RoutingState>,
    /// The connections of each thread, by its [index](threads::current_index).
    shards: [Shard; MAX_THREADS + 1],
    /// Wakes the task that closes idle connections.
    inserted: Notify,
}

/// The alignment keeps the locks of two threads out of one cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Connections>);

/// Each list ends with its most recently used connection.
type Connections = BTreeMap<PoolKey, Vec<IdleConnection>>;

/// The handle for sending requests on a connection to a replica.
pub enum RequestSender {
    /// An HTTP/1.1 connection, used by one request at a time.
    H1 {
        /// Sends requests on the connection.
        sender: http1::SendRequest<RequestBody>,
        /// Passes the client's FIN or reset on to the replica.
        end: ReplicaEnd,
    },
    /// An h2c connection, shared with other requests of the same client connection.
    H2(LeasedStream),
}

impl RequestSender {
    /// Sends `request`. The error contains the request if no part of it was sent.
    #[expect(clippy::result_large_err, reason = "hyper defines the error")]
    pub fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> impl Future<Output = SendResult> + use<> {
        match self {
            Self::H1 { sender, .. } => Either::Left(sender.try_send_request(request)),
            Self::H2(stream) => Either::Right(stream.sender().try_send_request(request)),
        }
    }
}

type SendResult = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

/// A connection that is checked out for one request.
pub struct PooledConnection {
    /// Sends the request.
    pub sender: RequestSender,
    /// True if an earlier request used this connection. The server may already be closing it.
    pub is_reused: bool,
    /// True if the connection must not serve another request.
    pub is_single_use: bool,
    key: PoolKey,
    pool: Arc<Pool>,
    /// Set when the whole request body has been sent.
    all_sent: Arc<AtomicBool>,
}

impl PooledConnection {
    /// Returns the flag that marks the request body as completely sent.
    pub fn all_sent(&self) -> Arc<AtomicBool> {
        self.all_sent.clone()
    }

    /// Returns the handle that ends an HTTP/1.1 connection. An h2c connection is shared, and has
    /// none.
    pub fn end(&self) -> Option<&ReplicaEnd> {
        match &self.sender {
            RequestSender::H1 { end, .. } => Some(end),
            RequestSender::H2(_) => None,
        }
    }

    /// Returns the connection to the pool if it is reusable. Call this after the whole response was
    /// forwarded.
    pub fn release(self) {
        let is_reusable = !self.is_single_use && self.all_sent.load(Ordering::Relaxed);

        match self.sender {
            RequestSender::H1 { sender, end } => {
                // `detach` unlinks the client from the connection. It returns false if the proxy
                // has already sent its FIN to the replica.
                let is_writable = end.detach() && !end.has_failed();
                if is_reusable && is_writable && !sender.is_closed() {
                    self.pool.insert(self.key, IdleSender::H1 { sender, end });
                }
            }
            RequestSender::H2(mut stream) => {
                if is_reusable {
                    // A stream that is dropped without this call retires its shared connection.
                    stream.complete();
                }
            }
        }
    }
}

impl Pool {
    /// Creates a pool, and spawns a task that closes idle connections until `stop` is cancelled.
    pub fn start(routing: Arc<RoutingState>, stop: CancellationToken) -> Arc<Self> {
        let pool = Arc::new(Self {
            routing,
            shards: Default::default(),
            inserted: Notify::new(),
        });

        let reaper = pool.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = reaper.reap_idle() => {}
                () = stop.cancelled() => {}
            }
        });
        pool
    }

    /// Locks the connections of the current thread.
    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.shards[threads::current_index()].0.lock()
    }

    /// Locks the connections of each thread in turn.
    fn lock_each(&self) -> impl Iterator<Item = MutexGuard<'_, Connections>> {
        self.shards.iter().map(|shard| shard.0.lock())
    }

    /// Checks out an existing connection to `backend` for the client that has `leases`, if one is
    /// available. `h2` selects h2c instead of HTTP/1.1.
    pub async fn take(
        self: &Arc<Self>,
        frontend: Frontend,
        backend: &Backend,
        h2: bool,
        leases: &ClientLeases,
    ) -> Option<PooledConnection> {
        let key = PoolKey::new(frontend, backend, h2);

        // Overlapping requests could otherwise keep a connection open that has to close, such as
        // one to a node whose agent is about to stop.
        if !self.routing.may_pool(frontend, key.task, key.target) {
            return None;
        }

        // Prefer an h2c connection that this client already uses, if it has a free stream.
        let sender = if h2 && let Some(stream) = leases.share(key) {
            RequestSender::H2(stream)
        } else {
            self.take_idle(key, leases).await?
        };

        Some(PooledConnection {
            sender,
            is_reused: true,
            is_single_use: false,
            key,
            pool: self.clone(),
            all_sent: Arc::new(AtomicBool::new(true)),
        })
    }

    /// Removes the most recently used connection that is ready. Closes those that are not.
    async fn take_idle(
        self: &Arc<Self>,
        key: PoolKey,
        leases: &ClientLeases,
    ) -> Option<RequestSender> {
        loop {
            let idle = self.lock().get_mut(&key)?.pop()?;

            // The reaper can be late enough for a server to be closing the connection.
            if idle.has_expired(Instant::now()) {
                continue;
            }

            match idle.sender {
                IdleSender::H1 { mut sender, end } => {
                    if sender.is_ready() {
                        return Some(RequestSender::H1 { sender, end });
                    }
                    if let Ok(Ok(())) = timeout(READY_WAIT, sender.ready()).await {
                        return Some(RequestSender::H1 { sender, end });
                    }
                }
                IdleSender::H2(sender) => {
                    return Some(RequestSender::H2(leases.add(self, key, sender)));
                }
            }
        }
    }

    /// Performs the HTTP handshake on `stream` and returns the new connection. `h2` selects h2c
    /// instead of HTTP/1.1.
    pub async fn open(
        self: &Arc<Self>,
        frontend: Frontend,
        backend: &Backend,
        h2: bool,
        leases: &ClientLeases,
        stream: MeshStream,
    ) -> Result<PooledConnection, hyper::Error> {
        let key = PoolKey::new(frontend, backend, h2);

        let sender = if h2 {
            let mut client = http2::Builder::new(TokioExecutor::new());
            client
                .timer(TokioTimer::new())
                .max_header_list_size(MAX_HEAD_BYTES as u32)
                .max_send_buf_size(MAX_HEAD_BYTES)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS as u32);

            let stream = ReadBeforeFailure::new(stream);
            let (sender, connection) = client.handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            RequestSender::H2(leases.add(self, key, sender))
        } else {
            let mut client = http1::Builder::new();
            client.max_buf_size(MAX_HEAD_BYTES).max_headers(MAX_HEADERS);

            let end = ReplicaEnd::default();
            let stream = ControlledStream::new(stream, end.clone());
            let (sender, connection) = client.handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection.with_upgrades());
            RequestSender::H1 { sender, end }
        };

        Ok(PooledConnection {
            sender,
            is_reused: false,
            is_single_use: false,
            key,
            pool: self.clone(),
            all_sent: Arc::new(AtomicBool::new(true)),
        })
    }

    fn insert(&self, key: PoolKey, sender: IdleSender) {
        let mut connections = self.lock();
        if !self.routing.may_pool(key.frontend, key.task, key.target) {
            return;
        }

        // The reaper waits for this only while the map has no entry.
        if connections.is_empty() {
            self.inserted.notify_one();
        }

        let idle = connections.entry(key).or_default();
        if idle.len() < MAX_IDLE {
            idle.push(IdleConnection {
                sender,
                last_used: Instant::now(),
            });
        }
    }

    /// Closes the idle connections to `task` for `frontend`, so that the next request opens a new
    /// one. Called after a connection or protocol error.
    pub fn evict(&self, frontend: Frontend, task: TaskId) {
        let matches_task = |key: &PoolKey| key.frontend == frontend && key.task == task;
        for mut connections in self.lock_each() {
            connections.retain(|key, _| !matches_task(key));
        }
    }

    /// Removes the connections that `table` does not allow to stay open, such as those to replicas
    /// that have left it. Called after every route table change.
    pub fn retain_routable(&self, table: &RouteTable) {
        for mut connections in self.lock_each() {
            connections
                .retain(|key, _| table.allows_keep_alive(key.frontend, key.task, key.target));
        }
    }

    /// Periodically closes idle connections. Does not wake up while the pool is empty.
    async fn reap_idle(&self) {
        loop {
            let inserted = self.inserted.notified();
            let has_connections = self.remove_expired();
            if has_connections {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            } else {
                inserted.await;
            }
        }
    }

    /// Removes closed and expired connections. Returns true if any connection remains.
    fn remove_expired(&self) -> bool {
        let now = Instant::now();
        let mut has_connections = false;

        for mut connections in self.lock_each() {
            for idle in connections.values_mut() {
                idle.retain(|connection| !connection.has_expired(now));
            }
            connections.retain(|_, idle| !idle.is_empty());
            has_connections |= !connections.is_empty();
        }
        has_connections
    }
}

/// Runs `handshake`. Returns `None` if it fails or exceeds [`HANDSHAKE_TIMEOUT`].
pub async fn with_handshake_timeout<T>(
    handshake: impl Future<Output = Result<T, hyper::Error>>,
) -> Option<T> {
    timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{LOCALHOST, table};
    use peer_model::ids::NodeId;
    use peer_model::spec::Protocol;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test(start_paused = true)]
    async fn expired_connection_is_not_reused_before_the_reaper_finds_it() {
        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let target = listener.local_addr().unwrap().port();
        let frontend = Frontend::Port((Protocol::Tcp, 80));
        let backend = Backend {
            task: TaskId::from_u128(1),
            node: NodeId::from_u128(1),
            target,
            address: BackendAddress::Local(LOCALHOST),
        };

        // This pool has no reaper.
        let routing = RoutingState::new();
        drop(routing.replace_table(table(80, &[target])));
        let pool = Arc::new(Pool {
            routing,
            shards: Default::default(),
            inserted: Notify::new(),
        });
        let leases = ClientLeases::default();

        for (idle_time, is_reused) in [(IDLE_TIMEOUT / 2, true), (IDLE_TIMEOUT, false)] {
            let stream = TcpStream::connect((LOCALHOST, target)).await.unwrap();
            let stream = MeshStream::Tcp(stream);
            let opened = pool.open(frontend, &backend, false, &leases, stream).await;
            opened.unwrap().release();

            tokio::time::advance(idle_time).await;
            let taken = pool.take(frontend, &backend, false, &leases).await;
            assert_eq!(taken.is_some(), is_reused, "{idle_time:?}");
        }
    }
}
