//! Counters of each task's traffic on the frontends that have a canary release. See
//! [`peer_routing::Split`].
//!
//! An [`Attempt`] measures one request or connection, and adds it with one atomic operation.
//! [`crate::traffic_report`] sends the increments to the core.
//!
//! The leader compares these counts between the two revisions of a canary release. A failure of the
//! path to a node must not count against a revision. A failure to reach another node is therefore
//! not counted. A request that gets no response from another node is *unconfirmed*: it is kept
//! apart, and reported later if that node has stayed up.

mod attempt;
mod watched_replica;

pub use attempt::Attempt;
use peer_model::canary::traffic::{LATENCY_BUCKETS, LatencyHistogram, TrafficCounts};
use peer_routing::{Backend, BackendAddress};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
pub use watched_replica::WatchedReplica;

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
