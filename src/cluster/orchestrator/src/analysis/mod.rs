//! Canary analysis: decides from counts of traffic whether a new revision is worse than the stable
//! one.
//!
//! The new revision (the *canary*) runs beside the stable one. Each step of the release sends it a
//! given share of the traffic. A test's *z-score* measures the evidence that the canary is worse,
//! in standard deviations. The test is *significant* if that score is high enough.
//!
//! The leader calls [`StepAnalysis::assess`] once per second. Each call tests the whole step, and
//! also recent windows of doubling length, so that a long good period cannot hide a late
//! degradation. The canary is worse in a window if both conditions hold:
//!
//! 1. A test is significant.
//! 2. It stays significant when any few consecutive seconds are left out. Otherwise a cold start or
//!    one pause of a task would look like strong evidence, because the tests assume that requests
//!    fail independently.
//!
//! `comparisons` has the tests, and `statistics` their formulas.
//! `docs/internals/canary-analysis.md` has the thresholds and the measured error rates.

mod comparisons;
mod statistics;
#[cfg(test)]
mod tests;

use comparisons::{Test, latencies};
use peer_model::canary::Verdict;
use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::spec::Thresholds;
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

        // A *gap* is the run of intervals that is left out. n intervals have n + 1 boundaries.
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

    // A score of `None`, for too little traffic, compares below every `Some`.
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
    // The service has requests with a latency, but too few to test it. Below `MIN_REQUESTS`, as for
    // a service that has only connections, the latency does not delay the verdict.
    if (MIN_REQUESTS..MIN_LATENCY_REQUESTS).contains(&timed_requests) {
        let summary = format!("too few requests to compare the latency: {summary}");
        return (Verdict::Inconclusive, summary);
    }

    (Verdict::Acceptable, summary)
}
