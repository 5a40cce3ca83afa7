//! One-sided statistical tests of whether a canary is worse than the stable revision by more than a
//! tolerance.
//!
//! Each test returns a z-score, which is not positive if the observed difference is tolerated. The
//! cost of a test does not depend on the counts. It uses only the floating-point operations that
//! IEEE 754 defines exactly, so every build and platform computes the same result.
//!
//! Latencies are counted in the *buckets* of a histogram. The *tail* is the slowest 5% of the
//! requests.

use peer_model::canary::traffic::{LATENCY_BUCKETS, LatencyHistogram};
use std::f64::consts::{LN_2, SQRT_2};

/// The median may always grow by this much, because the canary may run on a more distant node.
const MEDIAN_ALLOWANCE_MS: f64 = 5.0;
/// The same allowance for the tail, which depends more on the load of a node.
const TAIL_ALLOWANCE_MS: f64 = 25.0;
/// The share of the requests that the tail consists of.
const TAIL: f64 = 0.05;

/// A number of events among a number of trials.
#[derive(Debug, Clone, Copy)]
pub struct Proportion {
    events: f64,
    trials: f64,
}

impl Proportion {
    /// Creates a proportion. Events beyond `trials` are ignored: a connection's failure can be
    /// reported later than the attempt.
    pub fn new(events: u64, trials: u64) -> Self {
        Self {
            events: events.min(trials) as f64,
            trials: trials as f64,
        }
    }

    /// Returns the share of the trials that had the event, or 0 without trials.
    pub fn rate(self) -> f64 {
        self.events / self.trials.max(1.0)
    }

    /// Returns the log-likelihood ratio of the observed rate to the probability `p`.
    fn log_likelihood_ratio(self, p: f64) -> f64 {
        let non_events = self.trials - self.events;
        self.outcome_term(self.events, p) + self.outcome_term(non_events, 1.0 - p)
    }

    /// Returns the part of the log-likelihood ratio for one outcome, which has the probability `p`
    /// and occurred `count` times.
    fn outcome_term(self, count: f64, p: f64) -> f64 {
        if count > 0.0 {
            count * ln(count / (self.trials * p))
        } else {
            0.0
        }
    }

    /// Returns the derivative of the log-likelihood at the probability `p`.
    fn slope(self, p: f64) -> f64 {
        self.events / p - (self.trials - self.events) / (1.0 - p)
    }
}

/// The likelihood-ratio test (G-test) of the hypothesis that the canary's rate exceeds the stable
/// rate by at most `tolerance` (Miettinen and Nurminen, 1985). Unlike a normal approximation of
/// the difference, it does not overrate a few events when the expected number is small.
pub fn proportion_test(stable: Proportion, canary: Proportion, tolerance: f64) -> f64 {
    if canary.rate() <= stable.rate() + tolerance {
        return 0.0;
    }

    // Bisection finds the most likely stable rate for which the hypothesis holds.
    let mut low = stable.rate();
    let mut high = canary.rate() - tolerance;
    for _ in 0..32 {
        let p = (low + high) / 2.0;
        if stable.slope(p) + canary.slope(p + tolerance) > 0.0 {
            low = p;
        } else {
            high = p;
        }
    }
    let p = (low + high) / 2.0;

    // G has a chi-squared distribution with one degree of freedom, so its root is a z-score.
    let g = 2.0 * (stable.log_likelihood_ratio(p) + canary.log_likelihood_ratio(p + tolerance));
    g.max(0.0).sqrt()
}

/// The Mann-Whitney U test of the hypothesis that the canary's latencies are not above the stable
/// ones multiplied by `ratio`. The variance has no correction for ties, which makes it
/// conservative.
pub fn median_test(stable: &LatencyHistogram, canary: &LatencyHistogram, ratio: f64) -> f64 {
    // Move each stable request to the slowest bucket that is still tolerated for it.
    let mut tolerated = [0.0; LATENCY_BUCKETS];
    for (bucket, count) in stable.0.iter().enumerate().filter(|(_, count)| **count > 0) {
        tolerated[tolerated_bucket(bucket, ratio, MEDIAN_ALLOWANCE_MS)] += *count as f64;
    }

    // `u` counts the pairs of requests in which the canary's is slower. A tie counts as a half.
    let mut u = 0.0;
    let mut stable_total = 0.0;
    let mut canary_total = 0.0;
    for (stable_count, canary_count) in tolerated.into_iter().zip(canary.0) {
        u += canary_count as f64 * (stable_total + stable_count / 2.0);
        stable_total += stable_count;
        canary_total += canary_count as f64;
    }

    let pairs: f64 = stable_total * canary_total;
    let mean = pairs / 2.0;
    let variance = pairs * (stable_total + canary_total + 1.0) / 12.0;
    (u - mean) / variance.sqrt().max(1.0)
}

/// Tests the hypothesis that the canary's 95th percentile is not above the stable one multiplied by
/// `ratio`. It compares the shares of the requests beyond these two latencies, with a tolerance of
/// five percentage points.
pub fn tail_test(stable: &LatencyHistogram, canary: &LatencyHistogram, ratio: f64) -> f64 {
    let stable_bucket = last_bucket_before_tail(stable);
    let canary_bucket = tolerated_bucket(stable_bucket, ratio, TAIL_ALLOWANCE_MS);

    proportion_test(
        share_beyond(stable, stable_bucket),
        share_beyond(canary, canary_bucket),
        TAIL,
    )
}

/// Returns the bucket of the 95th percentile. At most [`TAIL`] of the requests are beyond it.
fn last_bucket_before_tail(histogram: &LatencyHistogram) -> usize {
    let limit = TAIL * histogram.count() as f64;
    let mut bucket = LATENCY_BUCKETS - 1;
    let mut tail = 0.0;

    while bucket > 0 && tail + histogram.0[bucket] as f64 <= limit {
        tail += histogram.0[bucket] as f64;
        bucket -= 1;
    }
    bucket
}

/// Returns the share of the requests in the buckets after `bucket`.
fn share_beyond(histogram: &LatencyHistogram, bucket: usize) -> Proportion {
    let slower = histogram.0[bucket + 1..]
        .iter()
        .fold(0, |sum: u64, count| sum.saturating_add(*count));
    Proportion::new(slower, histogram.count())
}

/// Returns the last bucket that is tolerated for a stable latency in `bucket`. It rounds up, so
/// that the histogram's resolution never causes a rejection.
fn tolerated_bucket(bucket: usize, ratio: f64, allowance_ms: f64) -> usize {
    let bound = LatencyHistogram::upper_bound_ms(bucket);
    let limit = (bound * ratio).max(bound + allowance_ms);

    (bucket..LATENCY_BUCKETS)
        .find(|b| LatencyHistogram::upper_bound_ms(*b) >= limit)
        .unwrap_or(LATENCY_BUCKETS - 1)
}

/// Returns the natural logarithm of a positive number. The precision of [`f64::ln`] may differ
/// between platforms and builds.
fn ln(x: f64) -> f64 {
    // Split `x` into `mantissa * 2^exponent`, with a mantissa between 1/√2 and √2.
    let mut exponent = (x.to_bits() >> 52) as f64 - 1023.0;
    let mut mantissa = f64::from_bits(x.to_bits() & ((1 << 52) - 1) | 1f64.to_bits());
    if mantissa > SQRT_2 {
        exponent += 1.0;
        mantissa /= 2.0;
    }

    // ln(m) = 2 artanh(y), and the series of artanh converges quickly for |y| < 0.18.
    let y = (mantissa - 1.0) / (mantissa + 1.0);
    let series = (0..10)
        .rev()
        .fold(0.0, |sum, k| sum * y * y + 1.0 / f64::from(2 * k + 1));
    exponent * LN_2 + 2.0 * y * series
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ln_matches_the_standard_library() {
        for x in [
            1e-30, 0.001, 0.7, 0.999_999, 1.0, 1.000_001, 1.42, 2.0, 1e19,
        ] {
            assert!(
                (ln(x) - f64::ln(x)).abs() <= 1e-14 * f64::ln(x).abs(),
                "{x}"
            );
        }
    }

    #[test]
    fn proportion_test_without_tolerance_is_the_g_test() {
        // G = 2 (10 ln(10/20) + 90 ln(90/80) + 30 ln(30/20) + 70 ln(70/80)) = 12.9715
        let z = proportion_test(Proportion::new(10, 100), Proportion::new(30, 100), 0.0);
        assert!((z * z - 12.9715).abs() < 0.001, "{z}");
        assert_eq!(
            proportion_test(Proportion::new(30, 100), Proportion::new(10, 100), 0.0),
            0.0
        );
        assert_eq!(
            proportion_test(
                Proportion::new(0, 1 << 40),
                Proportion::new(1 << 30, 1 << 40),
                0.01
            ),
            0.0
        );
    }

    #[test]
    fn median_test_without_overlap_has_the_maximum_u() {
        let mut stable = LatencyHistogram::default();
        let mut canary = LatencyHistogram::default();
        (stable.0[10], canary.0[13]) = (30, 20);
        // U = 600, with a mean of 300 and a variance of 600 * 51 / 12.
        assert_eq!(
            median_test(&stable, &canary, 2.0),
            300.0 / f64::sqrt(2_550.0)
        );
        assert_eq!(median_test(&stable, &canary, 2.1), 0.0);
    }
}
