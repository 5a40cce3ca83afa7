//! Clients that send rate-limited requests to the published ports, each on a new connection.

use super::event_log::{locked, wall_ms};
use crate::address;
use crate::http::{self, FailureKind, RequestError};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two requests to the same node.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// One failed client request.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Start time in Unix milliseconds.
    pub started_ms: u64,
    /// End time in Unix milliseconds.
    pub ended_ms: u64,
    /// The node that the request was sent to.
    pub node: usize,
    /// The published port.
    pub port: u16,
    /// The error message.
    pub reason: String,
}

impl Failure {
    /// Returns true if the request both started and ended in `span`, in Unix milliseconds.
    fn is_within(&self, span: &Range<u64>) -> bool {
        span.contains(&self.started_ms) && span.contains(&self.ended_ms)
    }

    /// Returns true if the request was in flight at any time in `span`, in Unix milliseconds.
    pub fn overlaps(&self, span: &Range<u64>) -> bool {
        self.started_ms < span.end && span.start < self.ended_ms
    }
}

/// Results of all clients.
#[derive(Default)]
pub struct Clients {
    /// Number of successful requests.
    pub succeeded: AtomicU64,
    /// Every failure is kept, because any of them may violate an invariant. [`REQUEST_INTERVAL`]
    /// limits the growth.
    failures: Mutex<Vec<Failure>>,
}

impl Clients {
    /// Sends requests to one node, cycling through `services`, until `stop` is set.
    pub fn run(&self, node: usize, services: &[(&str, u16)], stop: &AtomicBool) {
        for (service, port) in services.iter().cycle() {
            if stop.load(Ordering::Relaxed) {
                return;
            }

            let started_ms = wall_ms();
            match request(node, *port, service) {
                Ok(()) => {
                    self.succeeded.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => self.record_failure(Failure {
                    started_ms,
                    ended_ms: wall_ms(),
                    node,
                    port: *port,
                    reason: error.to_string(),
                }),
            }

            thread::sleep(REQUEST_INTERVAL);
        }
    }

    fn record_failure(&self, failure: Failure) {
        locked(&self.failures).push(failure);
    }

    /// Returns the number of failed requests.
    pub fn failure_count(&self) -> usize {
        locked(&self.failures).len()
    }

    /// Returns the failed requests that both started and ended within one of `spans`.
    pub fn failures_within(&self, spans: &[Range<u64>]) -> Vec<Failure> {
        locked(&self.failures)
            .iter()
            .filter(|failure| spans.iter().any(|span| failure.is_within(span)))
            .cloned()
            .collect()
    }
}

/// Sends one request from outside the cluster. Succeeds on a complete response from any replica of
/// `service`.
pub fn request(node: usize, port: u16, service: &str) -> Result<(), RequestError> {
    let ip = address(node)
        .parse()
        .map_err(|error| RequestError::new(FailureKind::Connect, error))?;
    let body = http::get(SocketAddr::new(ip, port), REQUEST_TIMEOUT)?;

    if body.starts_with("Hello from greeter ") && body.ends_with(&format!(" of {service}\n")) {
        return Ok(());
    }
    Err(RequestError::new(
        FailureKind::WrongResponse,
        format!("unexpected response {body:?}"),
    ))
}
