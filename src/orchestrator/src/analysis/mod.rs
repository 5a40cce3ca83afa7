//! Canary analysis: decides from counts of traffic whether a new revision is worse than the stable one.
//!
//! The leader calls [`StepAnalysis::assess`] once per second. Each call tests the whole step, and
//! also recent windows of doubling length, so that a long good period cannot hide a late
//! degradation. A window is worse if a test is significant, and stays significant when any few
//! consecutive seconds are left out. The tests assume independent requests. Without the second
//! condition, a cold start or one pause of a task would be strong evidence at a high request rate.
//!
//! `docs/internals/canary-analysis.md` has the thresholds and the measured error rates.

mod statistics;
#[cfg(test)]
mod tests;

use peer_model::canary::Verdict;
use peer_model::spec::Thresholds;
use peer_model::traffic::{SplitCounts, TrafficCounts};
use statistics::{Proportion, median_test, proportion_test, tail_test};
use std::collections::VecDeque;

/// The z-score from which a test is significant. It corresponds to p = 3e-7, which leaves room for
/// repeating the tests every second for hours.
const SIGNIFICANT: f64 = 5.0;
/// The z-score from which a release is no longer reported as acceptable.
const DOUBTFUL: f64 = 2.5;
/// The requests or connections that each revision needs for any verdict.
const MIN_REQUESTS: u64 = 20;
/// The requests that each revision needs for a test of the latency.
const MIN_LATENCY_REQUESTS: u64 = 50;
/// The lengths of the recent windows, in intervals. An interval is the time between two assessments.
/// It is extended until the canary has had traffic.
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
        if self
            .boundaries
            .back()
            .is_none_or(|last| last.canary != self.recorded.canary)
        {
            self.boundaries.push_back(self.recorded);
        }
        if self.boundaries.len() > MAX_INTERVALS + 1 {
            self.boundaries.pop_front();
        }
        let with_baseline = |counts: SplitCounts| {
            baseline.map_or(counts, |b| SplitCounts {
                stable: *b,
                ..counts
            })
        };
        let total = with_baseline(*total);
        let finding = |verdict, summary| Finding {
            verdict,
            summary,
            counts: total,
        };
        let Some(thresholds) = thresholds else {
            return finding(
                Verdict::Inconclusive,
                "the automatic analysis is off".to_owned(),
            );
        };

        let boundaries = &*self.boundaries.make_contiguous();
        let recent = WINDOWS
            .iter()
            .filter_map(|length| boundaries.get(boundaries.len().checked_sub(length + 1)?..));
        let recent = recent.map(|boundaries| {
            let counts = with_baseline(self.recorded.since(&boundaries[0]));
            (counts, counts, boundaries)
        });
        // The shortest window comes first, because it has the clearest numbers after a late change.
        for (counts, timed, boundaries) in
            recent.chain([(total, with_baseline(self.recorded), boundaries)])
        {
            let is_significant =
                |test: Test, counts| test.score(&counts, thresholds) >= Some(SIGNIFICANT);
            let is_lasting = |test: Test| {
                let mut gaps =
                    boundaries.windows(boundaries.len().min(test.tolerated_intervals() + 1));
                // Traffic whose time is unknown may be one burst, such as the failure of the previous
                // leader's node. It is left out like a gap.
                is_significant(test, timed)
                    && gaps.all(|gap| {
                        is_significant(
                            test,
                            with_baseline(counts.since(&gap[gap.len() - 1].since(&gap[0]))),
                        )
                    })
            };
            if let Some(test) = Test::ALL
                .into_iter()
                .find(|test| is_significant(*test, counts) && is_lasting(*test))
            {
                return Finding {
                    verdict: test.verdict(),
                    summary: test.describe(&counts),
                    counts,
                };
            }
        }

        let scores = Test::ALL.map(|test| (test, test.score(&total, thresholds)));
        if let Some((test, _)) = scores.iter().find(|(_, score)| *score >= Some(DOUBTFUL)) {
            return finding(
                Verdict::Inconclusive,
                format!("not yet certain: {}", test.describe(&total)),
            );
        }
        let Some((test, _)) = scores.iter().find(|(_, score)| score.is_some()) else {
            let (canary, stable) = (total.canary.total(), total.stable.total());
            let summary = format!(
                "too little traffic to compare: {canary} for the canary and {stable} for the stable revision, \
                 but each needs {MIN_REQUESTS} requests or connections"
            );
            return finding(Verdict::Inconclusive, summary);
        };
        let latency = latencies(&total, 0.5)
            .map(|[canary, stable]| format!("; median {canary} against {stable}"));
        let mut summary = test.describe(&total) + &latency.unwrap_or_default();
        if [*test, Test::Median]
            .iter()
            .any(|test| test.is_above_limit(&total, thresholds))
        {
            summary.push_str(" (above the limit, but not significantly)");
        }
        let timed = total
            .stable
            .latency
            .count()
            .min(total.canary.latency.count());
        if (MIN_REQUESTS..MIN_LATENCY_REQUESTS).contains(&timed) {
            return finding(
                Verdict::Inconclusive,
                format!("too few requests to compare the latency: {summary}"),
            );
        }
        finding(Verdict::Acceptable, summary)
    }
}

/// A way in which a canary can be worse.
#[derive(Debug, Clone, Copy)]
enum Test {
    Errors,
    FailedConnections,
    Median,
    Tail,
}

impl Test {
    const ALL: [Self; 4] = [
        Self::Errors,
        Self::FailedConnections,
        Self::Median,
        Self::Tail,
    ];

    fn verdict(self) -> Verdict {
        match self {
            Self::Errors => Verdict::MoreErrors,
            Self::FailedConnections => Verdict::MoreFailedConnections,
            Self::Median | Self::Tail => Verdict::Slower,
        }
    }

    /// Returns the number of consecutive intervals that never suffice for a rejection. Slow requests
    /// get more time, because they are normal in a new process and do less harm than errors.
    fn tolerated_intervals(self) -> usize {
        match self {
            Self::Errors | Self::FailedConnections => 3,
            Self::Median | Self::Tail => 4,
        }
    }

    fn trials(self, counts: &TrafficCounts) -> u64 {
        match self {
            Self::Errors => counts.requests,
            Self::FailedConnections => counts.connections,
            Self::Median | Self::Tail => counts.latency.count(),
        }
    }

    fn failures(self, counts: &TrafficCounts) -> Proportion {
        let failed = if matches!(self, Self::FailedConnections) {
            counts.failed_connections
        } else {
            counts.errors
        };
        Proportion::new(failed, self.trials(counts))
    }

    /// Returns the z-score, or `None` if a revision has had too little traffic.
    fn score(
        self,
        SplitCounts { stable, canary }: &SplitCounts,
        thresholds: &Thresholds,
    ) -> Option<f64> {
        let trials = self.trials(stable).min(self.trials(canary));
        let Thresholds {
            max_error_increase: increase,
            max_latency_ratio: ratio,
        } = *thresholds;
        match self {
            Self::Errors | Self::FailedConnections if trials >= MIN_REQUESTS => Some(
                proportion_test(self.failures(stable), self.failures(canary), increase),
            ),
            Self::Median if trials >= MIN_LATENCY_REQUESTS => {
                Some(median_test(&stable.latency, &canary.latency, ratio))
            }
            Self::Tail if trials >= MIN_LATENCY_REQUESTS => {
                Some(tail_test(&stable.latency, &canary.latency, ratio))
            }
            _ => None,
        }
    }

    /// Returns true if the observed value exceeds its threshold, even if that may be chance.
    fn is_above_limit(
        self,
        SplitCounts { stable, canary }: &SplitCounts,
        thresholds: &Thresholds,
    ) -> bool {
        let is_slower = |quantile| {
            let both = canary
                .latency
                .quantile_ms(quantile)
                .zip(stable.latency.quantile_ms(quantile));
            both.is_some_and(|(canary, stable)| canary > stable * thresholds.max_latency_ratio)
        };
        match self {
            Self::Errors | Self::FailedConnections => {
                self.failures(canary).rate()
                    > self.failures(stable).rate() + thresholds.max_error_increase
            }
            Self::Median => is_slower(0.5),
            Self::Tail => is_slower(0.95),
        }
    }

    fn describe(self, counts: &SplitCounts) -> String {
        let [canary_trials, stable_trials] =
            [&counts.canary, &counts.stable].map(|counts| self.trials(counts));
        let failures = |unit| {
            let [canary, stable] =
                [&counts.canary, &counts.stable].map(|counts| 100.0 * self.failures(counts).rate());
            format!(
                "the canary failed {canary:.1}% of {canary_trials} {unit}, \
                 the stable revision {stable:.1}% of {stable_trials}"
            )
        };
        let latency = |name, quantile| {
            let [canary, stable] = latencies(counts, quantile).unwrap_or_default();
            format!(
                "the canary's {name} latency was {canary} in {canary_trials} requests, \
                 the stable revision's {stable} in {stable_trials}"
            )
        };
        match self {
            Self::Errors => failures("requests"),
            Self::FailedConnections => failures("connections"),
            Self::Median => latency("median", 0.5),
            Self::Tail => latency("95th percentile", 0.95),
        }
    }
}

/// Formats a quantile of the canary's latency and of the stable revision's.
fn latencies(counts: &SplitCounts, quantile: f64) -> Option<[String; 2]> {
    let both = [
        counts.canary.latency.quantile_ms(quantile)?,
        counts.stable.latency.quantile_ms(quantile)?,
    ];
    Some(both.map(|ms| {
        if ms < 10.0 {
            format!("{ms:.1} ms")
        } else {
            format!("{ms:.0} ms")
        }
    }))
}
