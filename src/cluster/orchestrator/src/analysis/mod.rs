//! Canary analysis: decides from counts of traffic whether a new revision is worse than the stable
//! one.
//!
//! The leader calls [`StepAnalysis::assess`] once per second. Each call tests the whole step, and
//! also recent windows of doubling length, so that a long good period cannot hide a late
//! degradation. A window is worse if a test is significant, and stays significant when any few
//! consecutive seconds are left out. The tests assume independent requests. Without the second
//! condition, a cold start or one pause of a task would be strong evidence at a high request rate.
//!
//! `docs/internals/canary-analysis.md` has the thresholds and the measured error rates.
//!
//! The new revision (the *canary*) runs beside the stable one. Each *step* of the release sends it
//! a given share of the traffic. A *z-score* measures the evidence that the canary is worse, in
//! standard deviations.

mod statistics;
#[cfg(test)]
mod tests;

use peer_model::canary::Verdict;
use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::spec::Thresholds;
use statistics::{Proportion, median_test, proportion_test, tail_test};
use std::collections::VecDeque;

/// The z-score from which a test is significant. It corresponds to p = 3e-7, which leaves room for
/// repeating the tests every second for hours.
const SIGNIFICANT: f64 = 5.0;
/// The z-score from which a release is no longer reported as acceptable.
const DOUBTFUL: f64 = 2.5;
/// The requests or connections that each revision needs for a canary to be acceptable.
const MIN_REQUESTS: u64 = 20;
/// The requests that each revision needs for a test of the latency.
const MIN_LATENCY_REQUESTS: u64 = 50;
/// The least tolerance for outcomes that clients can cause too, such as the status 404.
const AMBIGUOUS_TOLERANCE: f64 = 0.05;
/// The lengths of the recent windows, in intervals. An interval is the time between two
/// assessments. It is extended until the canary has had traffic.
const WINDOWS: [usize; 7] = [8, 16, 32, 64, 128, 256, MAX_INTERVALS];
const MAX_INTERVALS: usize = 512;

/// The result of an assessment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Finding {
    /// The verdict.
    pub verdict: Verdict,
    /// One sentence with the numbers, in lower case and without a final period.
    pub summary: String,
    /// The counts on which the verdict is based.
    pub counts: SplitCounts,
}

impl Finding {
    /// Returns true if a revision has had too little traffic for any verdict.
    pub fn lacks_traffic(&self) -> bool {
        if self.verdict.is_worse() {
            return false;
        }

        self.counts.stable.total().min(self.counts.canary.total()) < MIN_REQUESTS
    }
}

/// The recent history of the traffic in one step of a canary release.
#[derive(Debug, Clone)]
pub struct StepAnalysis {
    /// The sum of everything passed to [`StepAnalysis::record`].
    recorded: SplitCounts,
    /// The value of `recorded` at the boundaries of the latest intervals, oldest first.
    boundaries: VecDeque<SplitCounts>,
}

impl Default for StepAnalysis {
    fn default() -> Self {
        Self {
            recorded: SplitCounts::default(),
            boundaries: [SplitCounts::default()].into(),
        }
    }
}

impl StepAnalysis {
    /// Adds traffic of the last few seconds to the current interval.
    pub fn record(&mut self, increment: &SplitCounts) {
        self.recorded.add(increment);
    }

    /// Ends the current interval and compares the revisions.
    ///
    /// `total` is all traffic of the step. It includes the recorded traffic, and traffic whose time
    /// is unknown. If the stable revision receives no traffic in this step, `baseline` replaces its
    /// counts. Without `thresholds`, the verdict is always inconclusive.
    pub fn assess(
        &mut self,
        total: &SplitCounts,
        baseline: Option<&TrafficCounts>,
        thresholds: Option<&Thresholds>,
    ) -> Finding {
        self.end_interval();

        let total = with_baseline(*total, baseline);
        let Some(thresholds) = thresholds else {
            return Finding {
                verdict: Verdict::Inconclusive,
                summary: "the automatic analysis is off".to_owned(),
                counts: total,
            };
        };

        // The shortest window comes first, because it has the clearest numbers after a late change.
        let boundaries = &*self.boundaries.make_contiguous();
        for length in WINDOWS {
            let Some(start) = boundaries.len().checked_sub(length + 1) else {
                continue;
            };
            let counts = with_baseline(self.recorded.since(&boundaries[start]), baseline);
            let recent = Window {
                counts,
                timed_counts: counts,
                boundaries: &boundaries[start..],
                baseline,
            };
            if let Some(finding) = recent.find_degradation(thresholds) {
                return finding;
            }
        }

        let whole_step = Window {
            counts: total,
            timed_counts: with_baseline(self.recorded, baseline),
            boundaries,
            baseline,
        };
        if let Some(finding) = whole_step.find_degradation(thresholds) {
            return finding;
        }

        let (verdict, summary) = verdict_without_degradation(&total, thresholds);
        Finding {
            verdict,
            summary,
            counts: total,
        }
    }

    /// Adds a boundary, unless the canary has had no traffic since the last one.
    fn end_interval(&mut self) {
        let last = self.boundaries.back();
        if last.is_none_or(|last| last.canary != self.recorded.canary) {
            self.boundaries.push_back(self.recorded);
        }

        if self.boundaries.len() > MAX_INTERVALS + 1 {
            self.boundaries.pop_front();
        }
    }
}

/// Replaces the stable revision's counts with `baseline`, if there is one.
fn with_baseline(counts: SplitCounts, baseline: Option<&TrafficCounts>) -> SplitCounts {
    match baseline {
        Some(baseline) => SplitCounts {
            stable: *baseline,
            ..counts
        },
        None => counts,
    }
}

/// The traffic of a whole step, or of its latest intervals.
struct Window<'a> {
    counts: SplitCounts,
    /// The part of `counts` whose time is known.
    timed_counts: SplitCounts,
    /// The cumulative counts at the boundaries of the window's intervals, oldest first.
    boundaries: &'a [SplitCounts],
    baseline: Option<&'a TrafficCounts>,
}

impl Window<'_> {
    /// Returns the finding of the first test that shows a significant and lasting degradation.
    fn find_degradation(&self, thresholds: &Thresholds) -> Option<Finding> {
        let test = Test::ALL.into_iter().find(|test| {
            test.is_significant(&self.counts, thresholds) && self.is_lasting(*test, thresholds)
        })?;

        Some(Finding {
            verdict: test.verdict(),
            summary: test.describe(&self.counts),
            counts: self.counts,
        })
    }

    /// Returns whether the test stays significant when any few consecutive intervals are left out.
    fn is_lasting(&self, test: Test, thresholds: &Thresholds) -> bool {
        // Traffic whose time is unknown may be one burst, such as the failure of the previous
        // leader's node. It is left out like a gap.
        if !test.is_significant(&self.timed_counts, thresholds) {
            return false;
        }

        let boundaries_per_gap = self.boundaries.len().min(test.tolerated_intervals() + 1);
        self.boundaries.windows(boundaries_per_gap).all(|gap| {
            let in_gap = gap[gap.len() - 1].since(&gap[0]);
            let without_gap = with_baseline(self.counts.since(&in_gap), self.baseline);
            test.is_significant(&without_gap, thresholds)
        })
    }
}

/// Returns the verdict and the summary for a step in which no window is worse. The verdict is
/// either acceptable or inconclusive.
fn verdict_without_degradation(total: &SplitCounts, thresholds: &Thresholds) -> (Verdict, String) {
    let tests: Vec<Test> = Test::ALL
        .into_iter()
        .filter(|test| test.least_trials(total) >= MIN_REQUESTS)
        .collect();

    let is_doubtful = |test: &&Test| test.score(total, thresholds) >= Some(DOUBTFUL);
    if let Some(doubtful) = tests.iter().find(is_doubtful) {
        let summary = format!("not yet certain: {}", doubtful.describe(total));
        return (Verdict::Inconclusive, summary);
    }

    // The summary describes the first test that has enough traffic.
    let Some(test) = tests.first() else {
        let canary = total.canary.total();
        let stable = total.stable.total();
        let summary = format!(
            "too little traffic to compare: {canary} for the canary and {stable} for the stable \
             revision, but each needs {MIN_REQUESTS} requests or connections"
        );
        return (Verdict::Inconclusive, summary);
    };

    let mut summary = test.describe(total);
    if let Some([canary, stable]) = latencies(total, 0.5) {
        summary += &format!("; median {canary} against {stable}");
    }
    if test.is_above_limit(total, thresholds) || Test::Median.is_above_limit(total, thresholds) {
        summary.push_str(" (above the limit, but not significantly)");
    }

    let timed_requests = total
        .stable
        .latency
        .count()
        .min(total.canary.latency.count());
    if (MIN_REQUESTS..MIN_LATENCY_REQUESTS).contains(&timed_requests) {
        let summary = format!("too few requests to compare the latency: {summary}");
        return (Verdict::Inconclusive, summary);
    }

    (Verdict::Acceptable, summary)
}

/// A way in which a canary can be worse.
#[derive(Debug, Clone, Copy)]
enum Test {
    Errors,
    FailedConnections,
    /// Errors and client errors together, so that a status 400 in place of 500 is not worse.
    ClientErrors,
    /// Failures and unfinished requests or connections together.
    Unfinished,
    Median,
    Tail,
}

impl Test {
    const ALL: [Self; 6] = [
        Self::Errors,
        Self::FailedConnections,
        Self::ClientErrors,
        Self::Unfinished,
        Self::Median,
        Self::Tail,
    ];

    fn verdict(self) -> Verdict {
        match self {
            Self::Errors | Self::ClientErrors | Self::Unfinished => Verdict::MoreErrors,
            Self::FailedConnections => Verdict::MoreFailedConnections,
            Self::Median | Self::Tail => Verdict::Slower,
        }
    }

    /// Returns the number of consecutive intervals that never suffice for a rejection. Slow
    /// requests get more time, because they are normal in a new process and do less harm than
    /// errors.
    fn tolerated_intervals(self) -> usize {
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
    fn least_trials(self, counts: &SplitCounts) -> u64 {
        self.trials(&counts.stable).min(self.trials(&counts.canary))
    }

    /// Returns the z-score, or `None` if a revision has had too little traffic.
    ///
    /// A test of failures needs no minimum, because few requests give a high score only if nearly
    /// all of them have failed.
    fn score(self, counts: &SplitCounts, thresholds: &Thresholds) -> Option<f64> {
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

    fn is_significant(self, counts: &SplitCounts, thresholds: &Thresholds) -> bool {
        self.score(counts, thresholds)
            .is_some_and(|score| score >= SIGNIFICANT)
    }

    /// Returns true if the observed value exceeds its threshold, even if that may be chance.
    fn is_above_limit(self, counts: &SplitCounts, thresholds: &Thresholds) -> bool {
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
    fn describe(self, counts: &SplitCounts) -> String {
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
fn latencies(counts: &SplitCounts, quantile: f64) -> Option<[String; 2]> {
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
