//! Counters of each task's traffic on frontends that have a [`peer_routing::Split`].
//!
//! An [`Attempt`] measures one request or connection, and adds it with one atomic operation.
//! [`crate::traffic_report`] sends the increments to the core.
//!
//! The leader compares these counts between the two revisions of a canary release. A failure of the
//! path to a node must not count against a revision. A tunnel that cannot be opened is therefore
//! not counted, and a request that gets no response through a tunnel is *unconfirmed*.
//!
//! The [crate's documentation](crate#terms) defines *split* and *tunnel*.

use super::client_end::ClientEnd;
use super::upload_watch::{UploadStatus, UploadWatch};
use peer_model::canary::traffic::{LATENCY_BUCKETS, LatencyHistogram, TrafficCounts};
use peer_routing::{Backend, BackendAddress};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The counters of one task on one frontend.
#[derive(Default)]
pub struct TaskCounters {
    /// True if the task runs on another node, so that a timeout may be the fault of the path.
    is_remote: bool,
    requests: RequestCounters,
    /// The requests to a remote task that got no response.
    unconfirmed: RequestCounters,
    accepted_connections: AtomicU64,
    failed_connections: AtomicU64,
    unfinished_connections: AtomicU64,
}

/// How a request has ended. See [`TrafficCounts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The response was complete.
    Success,
    /// The response reported a fault of the server, was broken, or did not arrive.
    Error,
    /// The response reported a fault of the client.
    ClientError,
    /// The client gave up, or the response's body took too long.
    Unfinished,
}

/// Requests by result and latency bucket. A request changes exactly one counter, so a report never
/// contains a part of a request.
#[derive(Default)]
struct RequestCounters {
    succeeded: [AtomicU64; LATENCY_BUCKETS],
    failed: [AtomicU64; LATENCY_BUCKETS],
    client_errors: [AtomicU64; LATENCY_BUCKETS],
    unfinished: [AtomicU64; LATENCY_BUCKETS],
}

impl RequestCounters {
    fn add(&self, latency: Duration, outcome: RequestOutcome) {
        let buckets = match outcome {
            RequestOutcome::Success => &self.succeeded,
            RequestOutcome::Error => &self.failed,
            RequestOutcome::ClientError => &self.client_errors,
            RequestOutcome::Unfinished => &self.unfinished,
        };
        buckets[LatencyHistogram::bucket(latency)].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts, and resets them.
    fn take(&self) -> TrafficCounts {
        let mut counts = TrafficCounts::default();
        for (bucket, total) in counts.latency.0.iter_mut().enumerate() {
            let failed = self.failed[bucket].swap(0, Ordering::Relaxed);
            let succeeded = self.succeeded[bucket].swap(0, Ordering::Relaxed);
            let client_errors = self.client_errors[bucket].swap(0, Ordering::Relaxed);
            let unfinished = self.unfinished[bucket].swap(0, Ordering::Relaxed);

            *total = succeeded + failed + client_errors + unfinished;
            counts.errors += failed;
            counts.client_errors += client_errors;
            counts.unfinished += unfinished;
        }

        counts.requests = counts.latency.count();
        counts
    }
}

impl TaskCounters {
    /// Creates the counters of `backend`.
    pub fn new(backend: &Backend) -> Self {
        Self {
            is_remote: matches!(backend.address, BackendAddress::Remote { .. }),
            ..Self::default()
        }
    }

    /// Counts an attempt to connect on a plain TCP port. `error` is `None` if it has succeeded. A
    /// failure counts only if the task caused it.
    pub fn record_connection(&self, error: Option<&io::Error>) {
        let counter = match error {
            None => &self.accepted_connections,
            Some(error) if self.is_caused_by_task(error) => &self.failed_connections,
            Some(_) => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if the task caused this failure to connect, and not a node or the network. The
    /// task's node reports every failure of its own attempt as a refusal.
    fn is_caused_by_task(&self, error: &io::Error) -> bool {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => true,
            io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable => !self.is_remote,
            _ => false,
        }
    }

    /// Returns the counters for requests that got no response.
    fn unanswered(&self) -> &RequestCounters {
        if self.is_remote {
            &self.unconfirmed
        } else {
            &self.requests
        }
    }

    /// Returns and resets the counts of the requests to a remote task that got no response.
    pub fn take_unconfirmed(&self) -> TrafficCounts {
        self.unconfirmed.take()
    }

    /// Returns and resets all counts except the unconfirmed ones.
    pub fn take_confirmed(&self) -> TrafficCounts {
        let failed_connections = self.failed_connections.swap(0, Ordering::Relaxed);
        let connections = self.accepted_connections.swap(0, Ordering::Relaxed) + failed_connections;
        let requests = self.requests.take();
        TrafficCounts {
            connections,
            failed_connections,
            unfinished: requests.unfinished
                + self.unfinished_connections.swap(0, Ordering::Relaxed),
            ..requests
        }
    }
}

/// One attempt to forward an HTTP request. It is counted at most once, and it does nothing on a
/// port without a split.
///
/// An attempt that is dropped, because its client has given up, counts as unfinished. The time that
/// the client takes for its body is not counted.
#[derive(Default)]
pub struct Attempt(Option<PendingAttempt>);

struct PendingAttempt {
    counters: Arc<TaskCounters>,
    started: Instant,
    /// The time until the response's headers, once they have arrived.
    latency: Option<Duration>,
    client: Option<Arc<ClientEnd>>,
    /// `None` unless the request's body is streamed.
    upload: Option<Arc<UploadWatch>>,
}

impl Attempt {
    /// Starts the measurement, if there are `counters`.
    pub fn start(counters: Option<Arc<TaskCounters>>) -> Self {
        Self(counters.map(|counters| PendingAttempt {
            counters,
            started: Instant::now(),
            latency: None,
            client: None,
            upload: None,
        }))
    }

    /// Takes the client's connection and its streamed body into account.
    pub fn watch_client(&mut self, client: &Arc<ClientEnd>, upload: Option<&Arc<UploadWatch>>) {
        if let Some(pending) = &mut self.0 {
            pending.client = Some(client.clone());
            pending.upload = upload.cloned();
        }
    }

    /// Returns for how long the task has delayed the response, or `None` once that is counted.
    pub fn waited(&self) -> Option<Duration> {
        self.0.as_ref().map(PendingAttempt::latency)
    }

    /// Returns true if the attempt has yet to be counted.
    pub fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Ends the latency of a response whose result depends on its body. If the attempt is then
    /// dropped, it counts as unfinished.
    pub fn record_headers(&mut self) {
        if let Some(pending) = &mut self.0 {
            pending.latency = Some(pending.latency());
        }
    }

    /// Counts a result that the task has returned.
    pub fn finish(&mut self, outcome: RequestOutcome) {
        if let Some(pending) = self.0.take() {
            pending.counters.requests.add(pending.latency(), outcome);
        }
    }

    /// Counts a request whose response has not begun.
    pub fn finish_unanswered(&mut self, outcome: RequestOutcome) {
        if let Some(pending) = self.0.take() {
            let counters = pending.counters.unanswered();
            counters.add(pending.latency(), outcome);
        }
    }

    /// Counts a failure of the connection to the task, or of its stream.
    pub fn finish_broken(&mut self) {
        let Some(pending) = &self.0 else {
            return;
        };

        let has_headers = pending.latency.is_some();
        let outcome = match pending.upload_status() {
            // The client's body caused the failure.
            UploadStatus::Incomplete | UploadStatus::TooLarge => {
                self.discard();
                return;
            }
            // Servers give up on a client that is too slow, or that has closed its side.
            UploadStatus::AwaitingClient if !has_headers => RequestOutcome::Unfinished,
            _ if pending.has_client_closed() => RequestOutcome::Unfinished,
            _ => RequestOutcome::Error,
        };

        if has_headers {
            self.finish(outcome);
        } else {
            self.finish_unanswered(outcome);
        }
    }

    /// Counts a failure to connect as an error, if the task caused it.
    pub fn fail_to_connect(&mut self, error: &io::Error) {
        let Some(pending) = &self.0 else {
            return;
        };

        if pending.counters.is_caused_by_task(error) {
            self.finish(RequestOutcome::Error);
        } else {
            self.discard();
        }
    }

    /// Ends the measurement without counting it, because the task did not cause the result.
    pub fn discard(&mut self) {
        self.0 = None;
    }
}

impl PendingAttempt {
    /// Returns the time for which the task has delayed the response's headers. The time up to the
    /// client's last delay of its body does not count.
    fn latency(&self) -> Duration {
        self.latency.unwrap_or_else(|| match self.upload_status() {
            UploadStatus::Undelayed => self.started.elapsed(),
            UploadStatus::ResumedAt(resumed) => resumed.elapsed(),
            _ => Duration::ZERO,
        })
    }

    fn upload_status(&self) -> UploadStatus {
        let status = self.upload.as_ref().map(|upload| upload.status());
        status.unwrap_or_default()
    }

    fn has_client_closed(&self) -> bool {
        self.client.as_ref().is_some_and(|end| end.has_sent_fin())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Some(pending) = &self.0 else {
            return;
        };

        let has_headers = pending.latency.is_some();
        if has_headers {
            self.finish(RequestOutcome::Unfinished);
            return;
        }

        // A task need not respond to a request that its client has not completed.
        if let UploadStatus::Undelayed | UploadStatus::ResumedAt(_) = pending.upload_status() {
            self.finish_unanswered(RequestOutcome::Unfinished);
        }
    }
}

/// A connection to a replica on a plain TCP port. When it is dropped, it counts as unfinished if the
/// replica has reset it or has sent nothing.
pub struct WatchedReplica<S> {
    stream: S,
    /// `None` on a port without a split.
    counters: Option<Arc<TaskCounters>>,
    has_responded: bool,
    was_reset: bool,
}

impl<S> WatchedReplica<S> {
    /// Watches `stream`, if there are `counters`.
    pub fn new(stream: S, counters: Option<Arc<TaskCounters>>) -> Self {
        Self {
            stream,
            counters,
            has_responded: false,
            was_reset: false,
        }
    }

    fn observe<T>(&mut self, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &result {
            match error.kind() {
                io::ErrorKind::ConnectionReset => self.was_reset = true,
                // The tunnel was lost, which is not the fault of the task.
                io::ErrorKind::NotConnected => self.counters = None,
                _ => {}
            }
        }
        result
    }
}

impl<S> Drop for WatchedReplica<S> {
    fn drop(&mut self) {
        if let Some(counters) = &self.counters
            && (self.was_reset || !self.has_responded)
        {
            counters
                .unfinished_connections
                .fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedReplica<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled = buffer.filled().len();
        let result = Pin::new(&mut this.stream).poll_read(cx, buffer);

        this.has_responded |= buffer.filled().len() > filled;
        this.observe(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedReplica<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.observe(result)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
