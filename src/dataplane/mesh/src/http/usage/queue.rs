//! The requests of one connection that wait for their turn while the port is short of memory.
//!
//! A browser sends dozens of requests at once, and does not retry a 503. A waiting request has no
//! connection to a replica and no response, so it holds little. All of them are refused when the
//! port is nearly full, so that they do not take the memory with which it would still serve others.
//!
//! To *prefetch* is to read a body while its request waits.

use super::request::RequestState;
use super::{ConnectionState, ConnectionUsage, PrefetchedBody, RequestUsage};
use crate::http::CONNECTION_WINDOW;
use bytes::Bytes;
use hyper::body::Body;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A request is refused after waiting this long. It outlasts a slow transfer in front of it.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(10);
/// Maximum memory of the waiting requests of a connection. Their unread bodies occupy the HTTP/2
/// window, and must leave room for the uploads that they wait for.
pub(super) const MAX_WAITING_BYTES: usize = CONNECTION_WINDOW as usize / 2;
/// Estimated memory of a waiting request without its head and body: its task and its stream.
const WAITING_REQUEST_BYTES: usize = 2 * 1024;

/// Receives a message when a request may start. It is closed if the request is refused.
pub(super) type Turn = oneshot::Receiver<()>;

/// A request that was not refused on arrival.
pub struct Ticket {
    pub(super) usage: Arc<RequestUsage>,
    /// `None` if the request does not have to wait.
    pub(super) turn: Option<Turn>,
}

impl Ticket {
    /// Waits until the request with this `body` may start. Returns `None` if it must be refused.
    pub async fn wait<B>(self, body: &mut PrefetchedBody<B>) -> Option<Arc<RequestUsage>>
    where
        B: Body<Data = Bytes, Error = hyper::Error> + Unpin,
    {
        let Self { usage, turn } = self;
        let Some(mut turn) = turn else {
            return Some(usage);
        };

        loop {
            tokio::select! {
                biased;
                result = &mut turn => return result.is_ok().then_some(usage),
                bytes = body.prefetch() => usage.connection.charge_prefetch(usage.id, bytes),
            }
        }
    }
}

struct WaitingRequest {
    id: u64,
    request: RequestState,
    held_bytes: usize,
    deadline: Instant,
    turn: oneshot::Sender<()>,
}

/// The waiting requests in order of arrival.
#[derive(Default)]
pub(super) struct RequestQueue {
    requests: VecDeque<WaitingRequest>,
    held_bytes: usize,
}

impl RequestQueue {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Appends a request whose body has `body_bytes`. Returns `None` if it does not fit.
    pub(super) fn push(&mut self, id: u64, request: RequestState, body_bytes: u64) -> Option<Turn> {
        let body_bytes = usize::try_from(body_bytes).ok()?;
        let held_bytes = body_bytes.checked_add(WAITING_REQUEST_BYTES + request.head_bytes)?;
        if held_bytes > MAX_WAITING_BYTES - self.held_bytes {
            return None;
        }

        let (sender, receiver) = oneshot::channel();
        self.held_bytes += held_bytes;
        self.requests.push_back(WaitingRequest {
            id,
            request,
            held_bytes,
            deadline: Instant::now() + MAX_WAIT,
            turn: sender,
        });
        Some(receiver)
    }

    /// Adds `bytes` to the body of the request `id`. Returns false if they do not fit, or if the
    /// request is not waiting.
    fn grow(&mut self, id: u64, bytes: usize) -> bool {
        if bytes > MAX_WAITING_BYTES - self.held_bytes {
            return false;
        }
        let Some(waiting) = self.requests.iter_mut().find(|waiting| waiting.id == id) else {
            return false;
        };

        waiting.request.prefetched_bytes += bytes;
        waiting.held_bytes += bytes;
        self.held_bytes += bytes;
        true
    }

    /// Records the task of the request `id`, if that is the last one in the queue.
    pub(super) fn set_task(&mut self, id: u64, task: AbortHandle) {
        if let Some(last) = self.requests.back_mut()
            && last.id == id
        {
            last.request.task = Some(task);
        }
    }

    /// Removes the request `id`. Returns false if it was not waiting.
    pub(super) fn cancel(&mut self, id: u64) -> bool {
        let index = self.requests.iter().position(|waiting| waiting.id == id);
        index.and_then(|index| self.remove(index)).is_some()
    }

    fn remove(&mut self, index: usize) -> Option<WaitingRequest> {
        let waiting = self.requests.remove(index)?;
        self.held_bytes -= waiting.held_bytes;
        Some(waiting)
    }
}

impl ConnectionUsage {
    /// Charges `bytes` that the waiting request `id` has read of its body, or else refuses it.
    fn charge_prefetch(&self, id: u64, bytes: usize) {
        self.update(|state| {
            // The request's turn has come during the read.
            if let Some(request) = state.requests.get_mut(&id) {
                request.prefetched_bytes += bytes;
                state.request_bytes += bytes;
                return;
            }

            let is_charged = state.queue.grow(id, bytes);
            if !is_charged || self.budget.is_nearly_full() {
                // This drops the sender of the request's turn, which refuses it.
                state.queue.cancel(id);
            }
        });
    }

    /// Starts the waiting requests that have room, and refuses those that cannot wait any longer.
    pub(super) fn advance_queue(&self, state: &mut ConnectionState) {
        while let Some(first) = state.queue.requests.front() {
            let is_overdue = Instant::now() >= first.deadline;

            // Each request that starts can raise the pressure for the next one.
            self.charge(state);
            let has_room = state.has_room(self.budget.pressure());
            if !has_room && !is_overdue && !self.budget.is_nearly_full() {
                return;
            }

            // The request leaves the queue. Without room, dropping its sender refuses it.
            let waiting = state.queue.remove(0);
            if has_room && let Some(waiting) = waiting {
                state.start(waiting.id, waiting.request);
                let _ = waiting.turn.send(());
            }
        }
    }
}
