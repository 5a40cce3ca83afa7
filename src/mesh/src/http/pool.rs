//! Pool of reusable HTTP connections to replicas.
//!
//! An idle connection stays in the pool only while its replica is routable for its port. The route
//! check and the insertion happen under the pool's lock, and the pool is pruned after every route
//! table change. No connection to a deregistered replica can therefore remain.

use super::body::Outgoing;
use crate::connector::Replica;
use crate::routing::Shared;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use peer_model::ids::TaskId;
use peer_routing::{Backend, Port, RouteTable};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Shorter than common server keep-alive timeouts, so that a server rarely closes a connection just
/// as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of idle HTTP/1.1 connections per replica.
const MAX_IDLE: usize = 256;
/// How long to wait for a connection that has just finished a response to become ready again.
const READY_WAIT: Duration = Duration::from_millis(50);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response head.
const MAX_HEAD_BYTES: usize = 256 * 1024;
const MAX_HEADERS: usize = 256;

/// Maximum number of concurrent requests on one h2c connection. Servers usually allow at least 100,
/// and requests above the server's limit would have to wait.
const MAX_STREAMS: usize = 64;
/// HTTP/2 receive window per response. The connection window is the sum of all stream windows, so
/// slow clients cannot block other responses.
const STREAM_WINDOW: u32 = 256 * 1024;

/// The published port, the replica and its target port.
type Way = (Port, TaskId, u16);

/// A shared h2c connection. Each request in progress holds a clone of `in_use`.
struct Multiplexed {
    sender: http2::SendRequest<Outgoing>,
    mark: Arc<()>,
    last: Instant,
}

impl Multiplexed {
    fn requests(&self) -> usize {
        Arc::strong_count(&self.mark) - 1
    }
}

/// Reusable HTTP/1.1 and h2c connections, by port and replica.
pub struct Pool {
    shared: Arc<Shared>,
    kept: Mutex<Kept>,
    filled: Notify,
}

#[derive(Default)]
struct Kept {
    idle: BTreeMap<Way, Vec<(http1::SendRequest<Outgoing>, Instant)>>,
    h2: BTreeMap<Way, Vec<Multiplexed>>,
}

/// The handle for sending requests on a connection to a replica.
pub enum Sender {
    /// An HTTP/1.1 connection, used by one request at a time.
    H1(http1::SendRequest<Outgoing>),
    /// An h2c connection, shared with other requests.
    H2 {
        /// Sends requests on the connection.
        sender: http2::SendRequest<Outgoing>,
        /// Counts this request as in progress until it is dropped.
        _mark: Arc<()>,
    },
}

impl Sender {
    /// Sends `request`. The error contains the request if no part of it was sent.
    pub async fn send(
        &mut self,
        request: Request<Outgoing>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Outgoing>>> {
        match self {
            Self::H1(sender) => sender.try_send_request(request).await,
            Self::H2 { sender, .. } => sender.try_send_request(request).await,
        }
    }
}

/// A connection that is checked out for one request. An h2c connection is shared with other
/// requests.
pub struct Lease {
    /// Sends the request.
    pub sender: Sender,
    /// True if an earlier request used this connection. The server may already be closing it.
    pub is_used: bool,
    way: Way,
    pool: Arc<Pool>,
    /// Set when the whole request body has been sent.
    all_sent: Arc<AtomicBool>,
}

impl Lease {
    /// Returns the flag that marks the request body as completely sent.
    pub fn all_sent(&self) -> Arc<AtomicBool> {
        self.all_sent.clone()
    }

    /// Returns the connection to the pool if it is reusable. Call this after the whole response was
    /// forwarded.
    pub fn give_back(self) {
        if let Sender::H1(sender) = self.sender
            && self.all_sent.load(Ordering::Relaxed)
            && !sender.is_closed()
        {
            self.pool.keep(self.way, sender);
        }
    }
}

impl Pool {
    /// Creates a pool, and spawns a task that closes idle connections until `stop` is cancelled.
    pub fn start(shared: Arc<Shared>, stop: CancellationToken) -> Arc<Self> {
        let pool = Arc::new(Self { shared, kept: Mutex::default(), filled: Notify::new() });
        let swept = pool.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = swept.sweep() => {}
                () = stop.cancelled() => {}
            }
        });
        pool
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks out an existing connection to `backend`, if one is available.
    pub async fn take(self: &Arc<Self>, port: Port, backend: &Backend, h2: bool) -> Option<Lease> {
        let way = (port, backend.task, backend.target);
        let lease = |sender| Lease {
            sender,
            is_used: true,
            way,
            pool: self.clone(),
            all_sent: Arc::new(AtomicBool::new(true)),
        };
        if h2 {
            let mut kept = self.lock();
            let all = kept.h2.get_mut(&way)?;
            all.retain(|shared| !shared.sender.is_closed());
            // Use the first connection with capacity, so that later ones become idle and are
            // closed.
            let free = all.iter_mut().find(|shared| shared.requests() < MAX_STREAMS)?;
            free.last = Instant::now();
            return Some(lease(Sender::H2 { sender: free.sender.clone(), _mark: free.mark.clone() }));
        }
        loop {
            let next = self.lock().idle.get_mut(&way).and_then(Vec::pop);
            let (mut sender, _) = next?;
            if sender.is_ready() || matches!(timeout(READY_WAIT, sender.ready()).await, Ok(Ok(()))) {
                return Some(lease(Sender::H1(sender)));
            }
        }
    }

    /// Performs the HTTP handshake on `stream` and returns the new connection.
    pub async fn open(
        self: &Arc<Self>,
        port: Port,
        backend: &Backend,
        h2: bool,
        stream: Replica,
    ) -> Result<Lease, hyper::Error> {
        let way = (port, backend.task, backend.target);
        let io = TokioIo::new(stream);
        let sender = if h2 {
            let mut client = http2::Builder::new(TokioExecutor::new());
            client
                .timer(TokioTimer::new())
                .max_header_list_size(MAX_HEAD_BYTES as u32)
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS as u32);
            let (sender, connection) = client.handshake(io).await?;
            tokio::spawn(connection);
            let mark = Arc::new(());
            self.keep_h2(way, sender.clone(), mark.clone());
            Sender::H2 { sender, _mark: mark }
        } else {
            let mut client = http1::Builder::new();
            client.max_buf_size(MAX_HEAD_BYTES).max_headers(MAX_HEADERS);
            let (sender, connection) = client.handshake(io).await?;
            tokio::spawn(connection.with_upgrades());
            Sender::H1(sender)
        };
        Ok(Lease { sender, is_used: false, way, pool: self.clone(), all_sent: Arc::new(AtomicBool::new(true)) })
    }

    fn keep(&self, way: Way, sender: http1::SendRequest<Outgoing>) {
        let mut kept = self.lock();
        if !self.shared.keeps(way.0, way.1, way.2) {
            return;
        }
        let idle = kept.idle.entry(way).or_default();
        if idle.len() < MAX_IDLE {
            idle.push((sender, Instant::now()));
            self.filled.notify_one();
        }
    }

    fn keep_h2(&self, way: Way, sender: http2::SendRequest<Outgoing>, mark: Arc<()>) {
        let mut kept = self.lock();
        if self.shared.keeps(way.0, way.1, way.2) {
            kept.h2.entry(way).or_default().push(Multiplexed { sender, mark, last: Instant::now() });
            self.filled.notify_one();
        }
    }

    /// Removes all connections to `task` for `port`, so that the next request opens a new one.
    /// Called after a connection or protocol error.
    pub fn forget(&self, port: Port, task: TaskId) {
        let is_its = |way: &Way| (way.0, way.1) == (port, task);
        let mut kept = self.lock();
        kept.idle.retain(|way, _| !is_its(way));
        kept.h2.retain(|way, _| !is_its(way));
    }

    /// Removes the connections to replicas that are not in `table`. Called after every route table
    /// change.
    pub fn follow(&self, table: &RouteTable) {
        let keeps = |(port, task, target): &Way| table.keeps(*port, *task, *target);
        let mut kept = self.lock();
        kept.idle.retain(|way, _| keeps(way));
        // Requests in progress still finish, because their clones of the sender keep the connection
        // open.
        kept.h2.retain(|way, _| keeps(way));
    }

    /// Periodically closes idle connections. Does not wake up while the pool is empty.
    async fn sweep(&self) {
        loop {
            let filled = self.filled.notified();
            if self.drop_old() {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            } else {
                filled.await;
            }
        }
    }

    /// Removes closed and expired connections. Returns true if any connection remains.
    fn drop_old(&self) -> bool {
        let now = Instant::now();
        let is_fresh = |last: &Instant| now.duration_since(*last) < IDLE_TIMEOUT;
        let mut kept = self.lock();
        kept.idle.retain(|_, idle| {
            idle.retain(|(sender, last)| !sender.is_closed() && is_fresh(last));
            !idle.is_empty()
        });
        kept.h2.retain(|_, all| {
            all.retain(|shared| !shared.sender.is_closed() && (is_fresh(&shared.last) || shared.requests() > 0));
            !all.is_empty()
        });
        !kept.idle.is_empty() || !kept.h2.is_empty()
    }
}

/// Runs `handshake`. Returns `None` if it fails or exceeds [`HANDSHAKE_TIMEOUT`].
pub async fn in_time<T>(handshake: impl Future<Output = Result<T, hyper::Error>>) -> Option<T> {
    timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()?.ok()
}
