//! Memory accounting and stall detection for one request.
//!
//! The *upload* is the request's body, and the *download* is the response's body. The parent module
//! checks both periodically. It resets a request that has stalled, or evicts its whole connection.

use super::{ConnectionUsage, Findings, UNPRODUCTIVE_AFTER};
use crate::http::budget::Pressure;
use crate::http::stall::{Delay, Progress};
use hyper::Request;
use hyper::body::Body;
use hyper::header::{CONTENT_TYPE, HeaderMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Time that a reset stream gets to release its memory. Then its connection is closed, because
/// hyper cannot reset a stream whose last bytes it has already queued.
const RESET_GRACE: Duration = Duration::from_secs(5);
/// Estimated memory of a request without its head: its task and its connection to a replica.
pub(super) const REQUEST_BYTES: usize = 20 * 1024;
/// Estimated memory of a header field or of a queued chunk, without its content.
const ENTRY_BYTES: usize = 128;

/// Returns the estimated memory of headers or trailers.
pub(super) fn fields_bytes(fields: &HeaderMap) -> usize {
    fields
        .iter()
        .map(|(name, value)| ENTRY_BYTES + name.as_str().len() + value.len())
        .sum()
}

/// The memory and the progress of one request. Its connection owns it.
#[derive(Default)]
pub(super) struct RequestState {
    /// `None` while the request waits in the queue.
    pub(super) started_at: Option<Instant>,
    /// The memory of one copy of the request head.
    pub(super) head_bytes: usize,
    /// The memory of the part of the body that was read while the request waited. It counts until
    /// the request ends, because hyper does not report when it has sent it.
    pub(super) prefetched_bytes: usize,
    /// The memory of the response chunks that are not completely written.
    queued_bytes: usize,
    /// The estimated memory in other buffers. The periodic check updates it.
    pub(super) backlog_bytes: usize,
    /// How much of the response can pile up between the replica and the proxy.
    pub(super) read_ahead_bytes: usize,
    pub(super) uploaded_bytes: usize,
    /// The value of `uploaded_bytes` at the last [`RequestUsage::is_upload_alive`].
    checked_upload_bytes: usize,
    download: Progress,
    upload: Progress,
    pub(super) upload_state: UploadState,
    has_known_length: bool,
    is_streaming_rpc: bool,
    has_response: bool,
    is_upgraded: bool,
    /// The task of an HTTP/2 stream. Aborting it resets the stream.
    pub(super) task: Option<AbortHandle>,
    /// When the request's stream was reset because of a timeout.
    reset_at: Option<Instant>,
}

/// What a request body is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum UploadState {
    /// The body has ended, or there is none.
    #[default]
    Done,
    /// The client has to send more.
    AwaitingClient,
    /// The replica has to accept more.
    AwaitingReplica,
    /// The body has not ended, but its rest is not forwarded.
    Abandoned,
}

impl RequestState {
    pub(super) fn new(request: &Request<impl Body>) -> Self {
        let uri = request.uri();
        let mut head_bytes = uri.path().len() + uri.query().map_or(0, str::len);
        head_bytes += uri.host().map_or(0, str::len) + request.method().as_str().len();
        head_bytes += fields_bytes(request.headers());

        let content_type = request.headers().get(CONTENT_TYPE);
        let content_type = content_type.map_or(&b""[..], |value| value.as_bytes());

        Self {
            head_bytes,
            has_known_length: request.body().size_hint().exact().is_some(),
            is_streaming_rpc: content_type.starts_with(b"application/grpc")
                || content_type.starts_with(b"application/connect+"),
            ..Self::default()
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        // The head exists once as it was received, and once as it is sent.
        let request_bytes = REQUEST_BYTES + 2 * self.head_bytes + self.prefetched_bytes;
        request_bytes + self.queued_bytes + self.backlog_bytes
    }

    /// Returns true if the request has been waiting for a slow client for a while.
    pub(super) fn is_unproductive(&self) -> bool {
        if self.download.is_slow_for(UNPRODUCTIVE_AFTER) {
            return true;
        }

        self.upload_state == UploadState::AwaitingClient
            && self.upload.is_slow_for(UNPRODUCTIVE_AFTER)
    }

    /// Returns true if the request body is a stream of messages, in which a pause is normal.
    fn may_pause_upload(&self) -> bool {
        if self.has_known_length {
            return false;
        }

        // A body that continues after the response has begun belongs to a two-way stream.
        self.is_streaming_rpc || self.has_response
    }

    /// Returns the delay of the request body, or `None` if it is not waiting.
    pub(super) fn observe_upload(&mut self, now: Instant) -> Option<Delay> {
        match self.upload_state {
            UploadState::Done | UploadState::Abandoned => None,
            UploadState::AwaitingClient if self.may_pause_upload() => {
                self.upload = Progress::default();
                None
            }
            UploadState::AwaitingClient => Some(self.upload.observe(now)),
            // The client did not cause this delay, so it matters only under pressure.
            UploadState::AwaitingReplica => Some(self.upload.observe(now).without_stall()),
        }
    }

    /// Returns the delay of the response, or `None` if it is not waiting for the client.
    /// `write_delay` is the delay of the connection's socket.
    pub(super) fn observe_download(
        &mut self,
        now: Instant,
        write_delay: Option<Delay>,
    ) -> Option<Delay> {
        // After an upgrade, the bytes bypass hyper's queue, so only the socket shows a delay.
        if self.is_upgraded {
            return write_delay;
        }
        if self.queued_bytes == 0 {
            return None;
        }

        Some(self.download.observe(now))
    }

    /// Resets the request's stream, or evicts the connection if that is not possible.
    pub(super) fn reset(&mut self, now: Instant, findings: &mut Findings) {
        if let Some(task) = self.task.take() {
            self.reset_at = Some(now);
            findings.streams_to_reset.push(task);
            return;
        }

        // There is no task to abort. Either this is HTTP/1, which cannot reset one request, or an
        // earlier check has reset the stream, which then has `RESET_GRACE` to end.
        if self.reset_at.is_none_or(|at| now - at >= RESET_GRACE) {
            findings.eviction = Some("a request or response made no progress");
        }
    }
}

/// Counts one request against its connection until it is dropped. The request's bodies and their
/// chunks share it.
pub struct RequestUsage {
    pub(super) connection: Arc<ConnectionUsage>,
    pub(super) id: u64,
}

impl RequestUsage {
    /// Applies `change`, and keeps the connection's sum of memory correct. Does nothing if the
    /// request has not started.
    fn update(&self, change: impl FnOnce(&mut RequestState)) {
        self.connection.update(|state| {
            let Some(request) = state.requests.get_mut(&self.id) else {
                return;
            };

            state.request_bytes -= request.held_bytes();
            change(request);
            state.request_bytes += request.held_bytes();
        });
    }

    /// Records that `bytes` of the request body were read, and what the body waits for next.
    pub fn record_upload(&self, bytes: usize, next: UploadState) {
        self.update(|request| {
            request.uploaded_bytes = request.uploaded_bytes.saturating_add(bytes);
            request.upload.advance(bytes);

            if request.upload_state != next {
                request.upload_state = next;
                request.upload.clear_stall();
            }
        });
    }

    /// Returns true if the request body has moved since the previous call, or is a stream of
    /// messages that is pausing.
    pub fn is_upload_alive(&self) -> bool {
        let mut state = self.connection.lock();
        let Some(request) = state.requests.get_mut(&self.id) else {
            return false;
        };

        let has_moved = request.uploaded_bytes > request.checked_upload_bytes;
        request.checked_upload_bytes = request.uploaded_bytes;

        let awaits_client = request.upload_state == UploadState::AwaitingClient;
        has_moved || (awaits_client && request.may_pause_upload())
    }

    /// Returns true if the request body has been read to its end.
    pub fn is_upload_done(&self) -> bool {
        let state = self.connection.lock();
        let request = state.requests.get(&self.id);
        request.is_some_and(|request| request.upload_state == UploadState::Done)
    }

    /// Returns true if the request may stay open only to discard its body.
    pub fn may_discard_upload(&self) -> bool {
        if self.connection.budget.pressure() != Pressure::Low {
            return false;
        }

        // The reset of a stream is sent only when its body is dropped.
        let state = self.connection.lock();
        let request = state.requests.get(&self.id);
        request.is_some_and(|request| request.reset_at.is_none())
    }

    /// Records how much of the response can pile up between the replica and the proxy.
    pub fn set_read_ahead(&self, bytes: usize) {
        self.update(|request| request.read_ahead_bytes = bytes);
    }

    /// Records that the response head is ready. `is_upgraded` is true if it switches protocols.
    pub fn record_response(&self, is_upgraded: bool) {
        self.update(|request| {
            request.has_response = true;
            request.is_upgraded = is_upgraded;
        });
    }

    /// Records that hyper has received a response chunk of `bytes`.
    pub fn record_chunk_queued(&self, bytes: usize) {
        self.update(|request| request.queued_bytes += ENTRY_BYTES + bytes);
    }

    /// Records that `bytes` of a chunk were written.
    pub fn record_chunk_progress(&self, bytes: usize) {
        self.update(|request| request.download.advance(bytes));
    }

    /// Records that hyper has dropped a chunk that had `bytes` at first.
    pub fn record_chunk_released(&self, bytes: usize) {
        self.update(|request| {
            request.queued_bytes -= ENTRY_BYTES + bytes;

            if request.queued_bytes == 0 {
                request.download = Progress::default();
            }
        });
    }
}

impl Drop for RequestUsage {
    fn drop(&mut self) {
        self.connection.update(|state| {
            // The request has either started, or still waits in the queue. Ending without a
            // response counts as a cancel in both cases.
            if let Some(request) = state.requests.remove(&self.id) {
                state.request_bytes -= request.held_bytes();
                if !request.has_response {
                    state.record_cancel();
                }
            } else if state.queue.cancel(self.id) {
                state.record_cancel();
            }

            self.connection.advance_queue(state);
        });
    }
}
