//! The requests that restic is repeating.
//!
//! restic reports each failure of a request, and its success only once it is complete. The time
//! since a failure therefore does not distinguish a failed storage from a slow upload.

use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The number of failures of one request that a working storage is not expected to cause.
const HOPELESS_FAILURES: u32 = 4;

/// The failures of one request.
struct Failures {
    first: Instant,
    count: u32,
}

/// The requests that have failed and have not ended, by restic's name for them.
#[derive(Default)]
pub struct Retries {
    requests: BTreeMap<String, Failures>,
}

impl Retries {
    pub fn record_failure(&mut self, request: &str, now: Instant) {
        let failures = self.requests.entry(request.to_owned()).or_insert(Failures {
            first: now,
            count: 0,
        });
        failures.count += 1;
    }

    /// Forgets a request that has succeeded, or that restic has given up.
    pub fn end(&mut self, request: &str) {
        self.requests.remove(request);
    }

    pub fn is_retrying(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns true if a request has failed repeatedly, for at least `patience`.
    pub fn is_hopeless(&self, patience: Duration, now: Instant) -> bool {
        self.requests
            .values()
            .any(|failures| failures.count >= HOPELESS_FAILURES && now - failures.first >= patience)
    }
}
