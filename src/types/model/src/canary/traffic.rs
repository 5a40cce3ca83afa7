//! Counts of the traffic that a task or a group of tasks has served.
//!
//! The analysis of a canary release compares these counts between the new revision and the stable
//! one. See [`crate::canary`].

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The number of buckets of a [`LatencyHistogram`].
pub const LATENCY_BUCKETS: usize = 32;
/// The upper bound of the first bucket, in milliseconds.
const FIRST_BOUND_MS: f64 = 0.5;

/// Counts of requests and connections. All sums saturate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficCounts {
    /// The attempts to forward a request on an HTTP port. A request that is retried on another task
    /// counts once for each task.
    pub requests: u64,
    /// The `requests` that got a status of 500 or above, a broken response, or none.
    pub errors: u64,
    /// The `requests` that got a status from 400 to 499, or such a gRPC status.
    pub client_errors: u64,
    /// The time from the start of each request to its response's headers.
    pub latency: LatencyHistogram,
    /// The attempts to connect on a plain TCP port.
    pub connections: u64,
    /// The `connections` that were refused or timed out.
    pub failed_connections: u64,
    /// The `requests` whose client gave up or whose response did not end in time, and the
    /// `connections` that the task reset or that ended without a response. Streams and port probes
    /// cause these too.
    pub unfinished: u64,
}

impl TrafficCounts {
    /// Adds `other` to these counts.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Returns what was added since these counts were `earlier`.
    pub fn since(mut self, earlier: &Self) -> Self {
        self.combine(earlier, u64::saturating_sub);
        self
    }

    /// Returns the sum of requests and connections.
    pub fn total(&self) -> u64 {
        self.requests.saturating_add(self.connections)
    }

    /// Returns the sum of errors and failed connections.
    pub fn failed(&self) -> u64 {
        self.errors.saturating_add(self.failed_connections)
    }

    /// Replaces each count with the result of `operation` on it and the same count of `other`.
    fn combine(&mut self, other: &Self, operation: fn(u64, u64) -> u64) {
        self.requests = operation(self.requests, other.requests);
        self.errors = operation(self.errors, other.errors);
        self.client_errors = operation(self.client_errors, other.client_errors);
        self.unfinished = operation(self.unfinished, other.unfinished);
        self.connections = operation(self.connections, other.connections);
        self.failed_connections = operation(self.failed_connections, other.failed_connections);

        for (count, other) in self.latency.0.iter_mut().zip(other.latency.0) {
            *count = operation(*count, other);
        }
    }
}

/// The traffic of both revisions of a canary release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitCounts {
    /// The stable revision's traffic.
    pub stable: TrafficCounts,
    /// The new revision's traffic.
    pub canary: TrafficCounts,
}

impl SplitCounts {
    /// Adds `other` to these counts.
    pub fn add(&mut self, other: &Self) {
        self.stable.add(&other.stable);
        self.canary.add(&other.canary);
    }

    /// Returns what was added since these counts were `earlier`.
    pub fn since(self, earlier: &Self) -> Self {
        Self {
            stable: self.stable.since(&earlier.stable),
            canary: self.canary.since(&earlier.canary),
        }
    }
}

/// A histogram of latencies. The first bucket ends at 0.5 ms, and each bound is √2 times the
/// previous one. The last bucket starts at about 16 s and has no upper bound.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyHistogram(pub [u64; LATENCY_BUCKETS]);

impl LatencyHistogram {
    /// Returns the index of the bucket that counts `latency`.
    pub fn bucket(latency: Duration) -> usize {
        // This is the square of the latency in units of the first bound, 500 µs. Squaring turns the
        // factor √2 between two bounds into 2, so an integer logarithm gives the exact bucket.
        let squared = latency.as_micros().min(u128::from(u32::MAX)).pow(2) / (500 * 500);

        squared
            .checked_ilog2()
            .map_or(0, |log| log as usize + 1)
            .min(LATENCY_BUCKETS - 1)
    }

    /// Returns the end of a bucket, in milliseconds. `bucket` must be below [`LATENCY_BUCKETS`].
    pub fn upper_bound_ms(bucket: usize) -> f64 {
        let odd_factor = if bucket % 2 == 1 {
            std::f64::consts::SQRT_2
        } else {
            1.0
        };
        FIRST_BOUND_MS * f64::from(1_u32 << (bucket / 2)) * odd_factor
    }

    /// Counts one latency.
    pub fn record(&mut self, latency: Duration) {
        let count = &mut self.0[Self::bucket(latency)];
        *count = count.saturating_add(1);
    }

    /// Returns the number of counted latencies.
    pub fn count(&self) -> u64 {
        self.0
            .iter()
            .fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Estimates a quantile from 0 to 1, in milliseconds, by linear interpolation within its
    /// bucket. Returns `None` if the histogram is empty.
    pub fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        let mut rank = quantile * self.count() as f64;
        let mut lower = 0.0;
        let mut upper = FIRST_BOUND_MS;
        let mut highest = None;

        for count in self.0.map(|count| count as f64) {
            if count > 0.0 {
                if rank <= count {
                    return Some(lower + (upper - lower) * rank / count);
                }
                highest = Some(upper);
            }

            rank -= count;
            lower = upper;
            upper *= std::f64::consts::SQRT_2;
        }

        // The rank is beyond all counts, so the estimate is the end of the last bucket in use.
        highest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_is_within_one_bucket_of_the_latency() {
        assert_eq!(LatencyHistogram::default().quantile_ms(0.5), None);
        for ms in [1_u32, 3, 10, 250, 4_000, 20_000] {
            let mut histogram = LatencyHistogram::default();
            histogram.record(Duration::from_millis(ms.into()));
            let ratio = histogram.quantile_ms(0.5).unwrap() / f64::from(ms);
            assert!((0.7..1.42).contains(&ratio), "{ms} ms: {ratio}");
        }
        assert_eq!(LatencyHistogram::bucket(Duration::ZERO), 0);
        assert_eq!(LatencyHistogram::bucket(Duration::MAX), LATENCY_BUCKETS - 1);
    }
}
