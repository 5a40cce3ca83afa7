//! The ways in which a canary can be worse than the stable revision.
//!
//! Each is a [`Test`]. It computes a z-score, and a sentence that describes its result. A *trial*
//! is a request or a connection.

use super::statistics::{Proportion, median_test, proportion_test, tail_test};
use super::{MIN_LATENCY_REQUESTS, SIGNIFICANT};
use peer_model::canary::Verdict;
use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::spec::Thresholds;

/// The least tolerance for outcomes that clients can cause too, such as the status 404.
const AMBIGUOUS_TOLERANCE: f64 = 0.05;

/// A way in which a canary can be worse.
#[derive(Debug, Clone, Copy)]
pub(super) enum Test {
    Errors,
    FailedConnections,
    /// Errors and client errors together, so that a status 400 in place of 500 is not worse.
    ClientErrors,
    /// Failures and unfinished requests or connections together.
    Unfinished,
    /// The median latency.
    Median,
    /// The 95th percentile of the latency.
    Tail,
}

impl Test {
    pub(super) const ALL: [Self; 6] = [
        Self::Errors,
        Self::FailedConnections,
        Self::ClientErrors,
        Self::Unfinished,
        Self::Median,
        Self::Tail,
    ];

    pub(super) fn verdict(self) -> Verdict {
        match self {
            Self::Errors | Self::ClientErrors | Self::Unfinished => Verdict::MoreErrors,
            Self::FailedConnections => Verdict::MoreFailedConnections,
            Self::Median | Self::Tail => Verdict::Slower,
        }
    }

    /// Returns the number of consecutive intervals (normally one second each) that never suffice
    /// for a rejection. Slow requests get more time, because they are normal in a new process and
    /// do less harm than errors.
    pub(super) fn tolerated_intervals(self) -> usize {
        match self {
            Self::Errors | Self::FailedConnections | Self::ClientErrors | Self::Unfinished => 3,
            Self::Median | Self::Tail => 4,
        }
    }

    /// Returns the number of requests or connections on which the test is based.
    fn trials(self, counts: &TrafficCounts) -> u64 {
        match self {
            Self::Errors | Self::ClientErrors => counts.requests,
            Self::Unfinished => counts.total(),
            Self::FailedConnections => counts.connections,
            Self::Median | Self::Tail => counts.latency.count(),
        }
    }

    /// Returns the failed share of the trials. The latency tests do not use it.
    fn failures(self, counts: &TrafficCounts) -> Proportion {
        let failed = match self {
            Self::FailedConnections => counts.failed_connections,
            Self::ClientErrors => counts.errors.saturating_add(counts.client_errors),
            Self::Unfinished => counts.failed().saturating_add(counts.unfinished),
            Self::Errors | Self::Median | Self::Tail => counts.errors,
        };
        Proportion::new(failed, self.trials(counts))
    }

    /// Returns the number of trials of the revision that has fewer.
    pub(super) fn least_trials(self, counts: &SplitCounts) -> u64 {
        self.trials(&counts.stable).min(self.trials(&counts.canary))
    }

    /// Returns the z-score, or `None` if a revision has had too little traffic.
    ///
    /// A test of failures needs no minimum, because few requests give a high score only if nearly
    /// all of them have failed.
    pub(super) fn score(self, counts: &SplitCounts, thresholds: &Thresholds) -> Option<f64> {
        let SplitCounts { stable, canary } = counts;
        let trials = self.least_trials(counts);
        let Thresholds {
            max_error_increase: increase,
            max_latency_ratio: ratio,
        } = *thresholds;

        match self {
            Self::Errors | Self::FailedConnections if trials > 0 => Some(proportion_test(
                self.failures(stable),
                self.failures(canary),
                increase,
            )),
            Self::ClientErrors | Self::Unfinished if trials > 0 => {
                let tolerance = increase.max(AMBIGUOUS_TOLERANCE);
                Some(proportion_test(
                    self.failures(stable),
                    self.failures(canary),
                    tolerance,
                ))
            }
            Self::Median if trials >= MIN_LATENCY_REQUESTS => {
                Some(median_test(&stable.latency, &canary.latency, ratio))
            }
            Self::Tail if trials >= MIN_LATENCY_REQUESTS => {
                Some(tail_test(&stable.latency, &canary.latency, ratio))
            }
            _ => None,
        }
    }

    pub(super) fn is_significant(self, counts: &SplitCounts, thresholds: &Thresholds) -> bool {
        self.score(counts, thresholds)
            .is_some_and(|score| score >= SIGNIFICANT)
    }

    /// Returns true if the observed value exceeds its threshold, even if that may be chance.
    pub(super) fn is_above_limit(self, counts: &SplitCounts, thresholds: &Thresholds) -> bool {
        match self {
            Self::Errors | Self::FailedConnections => {
                let limit = self.failures(&counts.stable).rate() + thresholds.max_error_increase;
                self.failures(&counts.canary).rate() > limit
            }
            Self::ClientErrors | Self::Unfinished => self
                .score(counts, thresholds)
                .is_some_and(|score| score > 0.0),
            Self::Median => is_slower(counts, 0.5, thresholds),
            Self::Tail => is_slower(counts, 0.95, thresholds),
        }
    }

    /// Returns one sentence with the values that the test compares.
    pub(super) fn describe(self, counts: &SplitCounts) -> String {
        match self {
            Self::Errors => self.describe_failures(counts, "failed", "requests"),
            Self::FailedConnections => self.describe_failures(counts, "failed", "connections"),
            Self::ClientErrors => {
                self.describe_failures(counts, "returned an error such as 404 for", "requests")
            }
            Self::Unfinished => self.describe_failures(
                counts,
                "gave no complete response to",
                "requests or connections",
            ),
            Self::Median => self.describe_latency(counts, "median", 0.5),
            Self::Tail => self.describe_latency(counts, "95th percentile", 0.95),
        }
    }

    fn describe_failures(self, counts: &SplitCounts, verb: &str, unit: &str) -> String {
        let canary_percent = 100.0 * self.failures(&counts.canary).rate();
        let stable_percent = 100.0 * self.failures(&counts.stable).rate();
        let canary_trials = self.trials(&counts.canary);
        let stable_trials = self.trials(&counts.stable);

        format!(
            "the canary {verb} {canary_percent:.1}% of {canary_trials} {unit}, \
             the stable revision {stable_percent:.1}% of {stable_trials}"
        )
    }

    fn describe_latency(self, counts: &SplitCounts, name: &str, quantile: f64) -> String {
        let [canary, stable] = latencies(counts, quantile).unwrap_or_default();
        let canary_trials = self.trials(&counts.canary);
        let stable_trials = self.trials(&counts.stable);

        format!(
            "the canary's {name} latency was {canary} in {canary_trials} requests, \
             the stable revision's {stable} in {stable_trials}"
        )
    }
}

/// Returns whether a quantile of the canary's latency exceeds the stable revision's by more than
/// the tolerated ratio.
fn is_slower(counts: &SplitCounts, quantile: f64, thresholds: &Thresholds) -> bool {
    let canary = counts.canary.latency.quantile_ms(quantile);
    let stable = counts.stable.latency.quantile_ms(quantile);

    match (canary, stable) {
        (Some(canary), Some(stable)) => canary > stable * thresholds.max_latency_ratio,
        _ => false,
    }
}

/// Formats a quantile of the canary's latency and of the stable revision's, in this order.
pub(super) fn latencies(counts: &SplitCounts, quantile: f64) -> Option<[String; 2]> {
    let canary = counts.canary.latency.quantile_ms(quantile)?;
    let stable = counts.stable.latency.quantile_ms(quantile)?;
    Some([format_latency(canary), format_latency(stable)])
}

fn format_latency(ms: f64) -> String {
    if ms < 10.0 {
        format!("{ms:.1} ms")
    } else {
        format!("{ms:.0} ms")
    }
}
