//! Memory accounting and stall detection for one client connection.
//!
//! A connection estimates the memory that it holds, and *charges* everything above
//! [`UNCHARGED_BYTES`] to its [`PortBudget`]. A request counts until its last byte is written to
//! the socket, which can be long after hyper has dropped its body.
//!
//! The [`Pressure`] shows how full that budget is. Under pressure, new requests wait in a queue. A
//! connection is *evicted* (reset) if it stalls or cancels too many requests. The edge also evicts
//! connections to make room for others.
//!
//! A response that waits for its replica is not [delayed](super::stall), so long polls and idle
//! streams have no timeout here. The exception is a client that has sent its FIN. It has probably
//! left, so its connection is charged in full, and counts as a slow transfer.
//!
//! A *transfer*, the upload of a request or the download of a response, only updates counters.
//! [`ConnectionUsage::watch`] reads the clock, and only while a transfer is waiting.

mod checks;
mod prefetch;
mod queue;
mod request;
#[cfg(test)]
mod tests;

pub use prefetch::PrefetchedBody;
pub use queue::Ticket;
pub use request::{RequestUsage, UploadState};

use super::budget::{PortBudget, Pressure};
use super::stall::Progress;
use super::{MAX_HEAD_BYTES, MAX_STREAMS};
use crate::routing::RoutingState;
use hyper::body::Body;
use hyper::{Request, Version};
use parking_lot::{Mutex, MutexGuard};
use peer_routing::Port;
use queue::RequestQueue;
use request::RequestState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Interval between the checks of a connection that has a waiting transfer.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A connection that has been idle or slow for this long is among the first that the edge evicts.
const UNPRODUCTIVE_AFTER: Duration = Duration::from_secs(5);
/// A request counts as new for this long.
const NEW_REQUEST_AGE: Duration = Duration::from_secs(1);

/// The memory that a connection holds without a charge, which is enough for one ordinary request.
/// The limits on connections bound the sum.
const UNCHARGED_BYTES: usize = 32 * 1024;
/// Estimated part of a request body that is buffered for a replica that does not read it.
const UPLOAD_BUFFER_BYTES: usize = 192 * 1024;

/// Maximum number of requests on a connection. It exceeds [`MAX_STREAMS`] because a cancelled
/// stream holds its memory for a moment longer.
const MAX_REQUESTS: usize = 2 * MAX_STREAMS as usize;
/// Maximum number of requests in progress on a connection while the port is under pressure. Further
/// ones wait in the [`RequestQueue`].
const MAX_REQUESTS_UNDER_PRESSURE: usize = 8;
/// While the port is under pressure, a connection whose slow requests hold more is closed at once.
const MAX_SLOW_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of requests that a client may cancel before their response, per
/// [`CANCEL_WINDOW`]. Each can cost a connection to a replica (rapid reset, CVE-2023-44487). Waiting
/// requests count too, so that a flood of them ends at any pressure.
const MAX_CANCELS: usize = 512;
const CANCEL_WINDOW: Duration = Duration::from_secs(10);

/// What one client connection holds, and the progress of its transfers.
pub struct ConnectionUsage {
    budget: Arc<PortBudget>,
    state: Mutex<ConnectionState>,
    /// Starts the periodic checks.
    changed: Notify,
    /// Cancelled when the connection must be reset.
    evicted: CancellationToken,
}

/// The estimated buffers between the client and HTTP. A plain TCP connection has none.
#[derive(Clone, Copy, Default)]
pub struct StreamBuffers {
    /// What the connection always holds.
    pub fixed_bytes: usize,
    /// What can pile up while the client does not read.
    pub unsent_bytes: usize,
    /// What can pile up while the proxy does not read.
    pub unread_bytes: usize,
}

/// What the edge needs to know of a connection to decide whether to evict it.
pub struct UsageSummary {
    /// True if the connection has been handshaking, idle or slow for a while.
    pub is_unproductive: bool,
    /// True if the connection has requests in progress, and all of them have just started.
    pub has_only_new_requests: bool,
    /// The connection's charge to the budget of its port.
    pub charged_bytes: usize,
}

#[derive(Default)]
struct ConnectionState {
    requests: BTreeMap<u64, RequestState>,
    /// The requests that have not started. They are not in `requests`.
    queue: RequestQueue,
    last_request_id: u64,
    /// The sum of [`RequestState::held_bytes`].
    request_bytes: usize,
    /// Bytes that may belong to an incomplete request head.
    head_bytes: usize,
    /// Estimated request bodies in the HTTP/2 receive window.
    window_bytes: usize,
    buffers: StreamBuffers,
    /// The part of `buffers` that is probably full. The periodic check updates it.
    backlog_bytes: usize,
    /// Bytes that TLS has received, and has not passed on.
    tls_input_bytes: usize,
    /// The current charge to the port's budget.
    charged_bytes: usize,
    total_read_bytes: usize,
    is_h2: bool,
    /// When a check first found a large incomplete head or TLS message.
    large_head_since: Option<Instant>,
    /// Present while the socket accepts no more bytes.
    blocked_write: Option<Progress>,
    /// Present while the client has sent bytes that the proxy does not read yet.
    paused_read: Option<Progress>,
    /// The progress of the response since the client's FIN.
    after_fin: Option<Progress>,
    cancels: usize,
    cancels_since: Option<Instant>,
    /// True while the periodic checks run.
    is_watched: bool,
    /// True while another node serves the connection, so that its requests are not visible.
    is_relaying: bool,
    /// When the connection arrived, or when a check first found it idle after its last request.
    idle_since: Option<Instant>,
}

/// The result of one periodic check.
#[derive(Default)]
struct Findings {
    /// The reason to close the connection, if there is one.
    eviction: Option<&'static str>,
    streams_to_reset: Vec<AbortHandle>,
    /// True if a transfer is waiting, so that the checks must continue.
    is_waiting: bool,
}

impl ConnectionState {
    /// Returns true if another request may start.
    fn has_room(&self, pressure: Pressure) -> bool {
        let max_requests = match pressure {
            Pressure::Low => MAX_REQUESTS,
            Pressure::High => MAX_REQUESTS_UNDER_PRESSURE,
            Pressure::Full => 0,
        };

        self.requests.len() < max_requests && self.cancels <= MAX_CANCELS
    }

    fn start(&mut self, id: u64, mut request: RequestState) {
        request.started_at = Some(Instant::now());

        self.idle_since = None;
        self.request_bytes += request.held_bytes();
        self.requests.insert(id, request);
    }

    /// Returns true if the connection may have another waiting request.
    fn may_queue(&self) -> bool {
        self.requests.len() + self.queue.len() < MAX_REQUESTS && self.cancels <= MAX_CANCELS
    }

    /// Returns true if the connection has been handshaking, idle or slow for a while. A stream
    /// that has nothing to send, such as a quiet WebSocket, is productive.
    fn is_unproductive(&self, now: Instant) -> bool {
        if let Some(write) = &self.blocked_write
            && write.is_slow_for(UNPRODUCTIVE_AFTER)
        {
            return true;
        }

        if self.requests.is_empty() {
            return self
                .idle_since
                .is_some_and(|at| now - at >= UNPRODUCTIVE_AFTER);
        }

        self.requests.values().all(RequestState::is_unproductive)
    }

    fn has_only_new_requests(&self, now: Instant) -> bool {
        // Request ids increase, so the first entry is the oldest request.
        let Some(oldest) = self.requests.values().next() else {
            return false;
        };

        oldest
            .started_at
            .is_some_and(|at| now - at < NEW_REQUEST_AGE)
    }

    fn held_bytes(&self) -> usize {
        let stream = self.buffers.fixed_bytes + self.backlog_bytes + self.tls_input_bytes;
        stream + self.request_bytes + self.queue.held_bytes() + self.head_bytes + self.window_bytes
    }

    /// Counts a request that ended before its response.
    fn record_cancel(&mut self) {
        let now = Instant::now();
        if self
            .cancels_since
            .is_none_or(|at| now - at >= CANCEL_WINDOW)
        {
            self.cancels_since = Some(now);
            self.cancels = 0;
        }

        self.cancels += 1;
    }
}

impl ConnectionUsage {
    /// Starts the accounting for a new connection.
    pub fn new(budget: Arc<PortBudget>) -> Arc<Self> {
        let state = ConnectionState {
            idle_since: Some(Instant::now()),
            ..ConnectionState::default()
        };

        Arc::new(Self {
            budget,
            state: Mutex::new(state),
            changed: Notify::new(),
            evicted: CancellationToken::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock()
    }

    /// Applies `change`, updates the charge, and starts the periodic checks.
    fn update<T>(&self, change: impl FnOnce(&mut ConnectionState) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        self.charge(&mut state);

        let was_watched = std::mem::replace(&mut state.is_watched, true);
        drop(state);
        if !was_watched {
            self.changed.notify_one();
        }

        result
    }

    fn charge(&self, state: &mut ConnectionState) {
        let held = state.held_bytes();

        // After the client's FIN, nothing is free. Otherwise, the clients that give up on a hung
        // replica would take all of the connections.
        let charge = if state.after_fin.is_some() {
            held
        } else {
            held.saturating_sub(UNCHARGED_BYTES)
        };

        self.budget.replace_charge(state.charged_bytes, charge);
        state.charged_bytes = charge;
    }

    /// Starts the accounting for `request`. Returns `None` if the request must be refused.
    pub fn admit(self: &Arc<Self>, request: &Request<impl Body>) -> Option<Ticket> {
        let pressure = self.budget.pressure();
        let request_state = RequestState::new(request);

        // The closure returns `None` to refuse the request. Otherwise `turn` is `None` for a
        // request that starts at once, and a queued request must wait for it.
        let (id, turn) = self.update(|state| {
            state.last_request_id += 1;
            state.idle_since = None;
            state.head_bytes = 0;
            state.is_h2 = request.version() == Version::HTTP_2;
            let id = state.last_request_id;

            // Waiting requests start first, and the new one must not overtake those that remain.
            self.advance_queue(state);
            if state.queue.is_empty() && state.has_room(pressure) {
                state.start(id, request_state);
                return Some((id, None));
            }
            if !state.may_queue() || self.budget.is_nearly_full() {
                return None;
            }

            // A body of unknown length is charged as it arrives.
            let body_bytes = request.body().size_hint().lower();
            let turn = state.queue.push(id, request_state, body_bytes)?;
            Some((id, Some(turn)))
        })?;

        let usage = Arc::new(RequestUsage {
            connection: self.clone(),
            id,
        });
        Some(Ticket { usage, turn })
    }

    /// Records the task that serves the request of the last call to [`Self::admit`].
    pub fn set_stream_task(&self, task: AbortHandle) {
        let mut state = self.lock();
        let id = state.last_request_id;
        if let Some(request) = state.requests.get_mut(&id) {
            request.task = Some(task);
        } else {
            state.queue.set_task(id, task);
        }
    }

    /// Records a read from the socket.
    pub fn record_read(&self, bytes: usize) {
        self.update(|state| {
            state.total_read_bytes = state.total_read_bytes.saturating_add(bytes);
            if let Some(read) = &mut state.paused_read {
                read.advance(bytes);
            }

            // With a request in progress, the bytes are usually a body or an upgraded protocol.
            if state.requests.is_empty() {
                state.head_bytes = MAX_HEAD_BYTES.min(state.head_bytes + bytes);
            }
        });
    }

    /// Records whether the client has sent bytes that the proxy does not read yet.
    pub fn set_read_paused(&self, is_paused: bool) {
        self.update(|state| state.paused_read = is_paused.then(Progress::default));
    }

    /// Records which buffers the connection has from now on.
    pub fn set_buffers(&self, buffers: StreamBuffers) {
        self.update(|state| state.buffers = buffers);
    }

    /// Records how many bytes TLS has received, and has not passed on.
    pub fn set_tls_input(&self, bytes: usize) {
        self.update(|state| state.tls_input_bytes = bytes);
    }

    /// Records a write to the socket.
    pub fn record_write(&self) {
        self.update(|state| {
            state.blocked_write = None;
            if let Some(progress) = &mut state.after_fin {
                *progress = Progress::default();
            }

            // The proxy has responded to what it read, for example to an HTTP/2 ping.
            state.head_bytes = 0;
        });
    }

    /// Records that the socket accepts no more bytes.
    pub fn record_blocked_write(&self) {
        self.update(|state| {
            state.blocked_write.get_or_insert_default();
        });
    }

    /// Records that the client sends nothing more.
    pub fn record_fin(&self) {
        self.update(|state| {
            state.after_fin.get_or_insert_default();
        });
    }

    /// Records whether another node serves the connection. Meanwhile, it counts as one stream.
    pub fn set_relaying(&self, is_relaying: bool) {
        self.update(|state| {
            state.is_relaying = is_relaying;
            state.idle_since = None;
        });
    }

    /// Returns the connection's state at `now`.
    pub fn summary(&self, now: Instant) -> UsageSummary {
        let state = self.lock();

        UsageSummary {
            is_unproductive: state.is_unproductive(now),
            has_only_new_requests: state.has_only_new_requests(now),
            charged_bytes: state.charged_bytes,
        }
    }

    /// Makes [`Self::watch`] complete.
    pub fn evict(&self) {
        self.evicted.cancel();
    }

    /// Returns true if the connection must be reset.
    pub fn is_evicted(&self) -> bool {
        self.evicted.is_cancelled()
    }

    /// Resets the streams that time out, and completes when the whole connection must be reset.
    /// Timeouts count as failures of `port`. The task that owns the socket must run this.
    pub async fn watch(&self, routing: &RoutingState, port: Port) {
        let checks = self.run_checks(routing, port);
        self.evicted.run_until_cancelled(checks).await;
    }

    async fn run_checks(&self, routing: &RoutingState, port: Port) {
        loop {
            let is_watched = self.lock().is_watched;
            if !is_watched {
                self.changed.notified().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;

            let findings = self.check();
            for task in findings.streams_to_reset {
                task.abort();
                routing.record_client_failure(port);
            }

            if let Some(reason) = findings.eviction {
                tracing::debug!(port = port.1, reason, "reset a client connection");
                routing.record_client_failure(port);
                self.evict();
                return;
            }
        }
    }

    fn check(&self) -> Findings {
        let mut state = self.lock();
        let mut findings = state.check(Instant::now(), self.budget.pressure());
        if state.cancels > MAX_CANCELS {
            findings.eviction = Some("the client cancels too many requests");
        }

        self.advance_queue(&mut state);
        findings.is_waiting |= !state.queue.is_empty();

        self.charge(&mut state);
        // If nothing waits, the checks pause until the next `update`.
        state.is_watched = findings.is_waiting;
        findings
    }
}

impl Drop for ConnectionUsage {
    fn drop(&mut self) {
        let charged_bytes = self.lock().charged_bytes;
        self.budget.replace_charge(charged_bytes, 0);
    }
}
