//! The traffic and the analysis of one active canary release.
//!
//! Each node sends cumulative counts. [`Release::add_traffic`] sums up their increments, and
//! [`Release::advance`] runs the statistical tests on them.

use super::StepAssessment;
use crate::features::canary::samples::Sampler;
use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::canary::{Canary, CanaryReport, Verdict};
use peer_model::ids::NodeId;
use peer_model::record::RevisionId;
use peer_model::spec::CanaryPolicy;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::TrafficReport;
use peer_orchestrator::Assessment;
use peer_orchestrator::analysis::{Finding, StepAnalysis};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A message that covers a longer time is a backlog, such as the first message to a new leader. It
/// counts for its step, but not for a sample or a recent window, where it would be a spike.
const MAX_RECENT: Duration = Duration::from_millis(3_500);

/// The measurements of one active release.
pub(super) struct Release {
    pub(super) id: RevisionId,
    /// The share that currently applies.
    percent: u8,
    /// The latest message of each node.
    latest: BTreeMap<NodeId, TrafficReport>,
    /// The traffic of all nodes, by the share that applied. It keeps the counts of nodes that have
    /// failed or restarted.
    totals: BTreeMap<u8, SplitCounts>,
    /// The statistical tests of the current step.
    analysis: StepAnalysis,
    sampler: Sampler,
    /// The latest result of the analysis.
    finding: Finding,
    /// The shares under which the analysis has had enough traffic.
    analyzed_percents: BTreeSet<u8>,
    /// The canary's requests and connections in this step at the time of the latest analysis.
    assessed_requests: u64,
    /// What the orchestrator received last.
    published: Option<StepAssessment>,
}

impl Release {
    /// Starts measuring a release. The finding continues from the `report` of an earlier leader.
    pub(super) fn new(canary: &Canary, report: &CanaryReport, now: MonoTime) -> Self {
        let counts = SplitCounts {
            stable: report.stable_counts,
            canary: report.canary_counts,
        };
        Self {
            id: canary.id,
            percent: canary.percent,
            latest: BTreeMap::new(),
            totals: BTreeMap::new(),
            analysis: StepAnalysis::default(),
            sampler: Sampler::new(now),
            finding: Finding {
                verdict: report.verdict,
                summary: report.summary.clone(),
                counts,
            },
            analyzed_percents: report.analyzed_percents.clone(),
            assessed_requests: 0,
            published: None,
        }
    }

    /// Adds the part of a node's cumulative counts that is new.
    pub(super) fn add_traffic(&mut self, from: NodeId, mut traffic: TrafficReport) {
        // The message may be late or repeated.
        let latest = self.latest.get(&from);
        if latest.is_some_and(|old| {
            (old.generation, old.sent_us) >= (traffic.generation, traffic.sent_us)
        }) {
            return;
        }

        // If the node has started to count again, as after a restart, all of its counts are new.
        let previous = latest.filter(|old| {
            old.generation == traffic.generation && old.started_us == traffic.started_us
        });
        // The new counts cover the time from `since` to `sent_us`. Both are from the sender's
        // clock.
        let since = MonoTime(previous.map_or(traffic.started_us, |old| old.sent_us));
        let is_recent = MonoTime(traffic.sent_us).since(since) <= MAX_RECENT;

        // The sender may be an untrusted worker, so drop impossible shares, which would grow
        // `totals`.
        traffic.counts.retain(|percent, _| *percent <= 100);

        for (percent, counts) in &traffic.counts {
            let increment = match previous.and_then(|old| old.counts.get(percent)) {
                Some(old_counts) => counts.since(old_counts),
                None => *counts,
            };

            self.totals.entry(*percent).or_default().add(&increment);
            if is_recent {
                self.sampler.record(&increment);
            }
            if is_recent && *percent == self.percent {
                self.analysis.record(&increment);
            }
        }

        self.latest.insert(from, traffic);
    }

    /// Follows the release's progress, and assesses it if that is due. `is_due` is true once in
    /// each [`INTERVAL`]. Changes `report` only if it must be written.
    ///
    /// [`INTERVAL`]: crate::features::canary::INTERVAL
    pub(super) fn advance(
        &mut self,
        canary: &Canary,
        policy: Option<&CanaryPolicy>,
        is_due: bool,
        report: &mut CanaryReport,
        now: Now,
    ) {
        // Each share is analyzed by itself.
        if self.percent != canary.percent {
            self.sampler
                .finish_step(self.percent, &mut report.samples, now);
            self.percent = canary.percent;
            self.analysis = StepAnalysis::default();
            self.assessed_requests = 0;
        }
        report.step = canary.step;
        report.outcome = None;

        if !is_due {
            return;
        }
        self.assess(policy);

        // A new bad verdict is written at once. Any other finding waits for the next sample.
        let is_rejection =
            self.finding.verdict.is_worse() && self.finding.verdict != report.verdict;
        let step_age = now.wall.since(canary.since);
        if is_rejection || self.sampler.is_due(step_age, now.mono) {
            self.sampler.finish(self.percent, &mut report.samples, now);
            self.copy_finding(report);
        }

        // The report may still have an earlier step's `Acceptable`. Replace it at once if this step
        // has too little traffic for a verdict.
        if report.verdict == Verdict::Acceptable && self.finding.lacks_traffic() {
            self.copy_finding(report);
        }

        // Nodes must learn that a step was analyzed before its release is promoted.
        if report.analyzed_percents != self.analyzed_percents {
            self.copy_finding(report);
        }
    }

    /// Adds the last sample and the last finding to the `report` of a release that has ended.
    pub(super) fn finish(&mut self, report: &mut CanaryReport, now: Now) {
        self.sampler
            .finish_step(self.percent, &mut report.samples, now);
        self.copy_finding(report);
    }

    /// Returns the traffic of all nodes under the current share.
    fn total(&self) -> SplitCounts {
        self.totals.get(&self.percent).copied().unwrap_or_default()
    }

    /// Runs the analysis, and updates the finding.
    fn assess(&mut self, policy: Option<&CanaryPolicy>) {
        let thresholds = policy.and_then(|policy| policy.analysis.as_ref());
        // A bad verdict is final, unless the analysis has been turned off.
        if self.finding.verdict.is_worse() && thresholds.is_some() {
            return;
        }

        let total = self.total();
        let baseline = self.baseline();
        let mut finding = self.analysis.assess(&total, baseline.as_ref(), thresholds);

        // The share is also 0 while the tasks of a first step with traffic are starting.
        let first_step = policy.and_then(|policy| policy.steps.first());
        let is_zero_step = self.percent == 0 && first_step.is_some_and(|step| step.percent == 0);
        if is_zero_step && finding.lacks_traffic() {
            let summary =
                "a step of 0% has no traffic to analyze, and preview traffic is not analyzed";
            finding.summary = summary.to_owned();
        }

        self.assessed_requests = total.canary.total();
        if thresholds.is_some() && !finding.lacks_traffic() {
            self.analyzed_percents.insert(self.percent);
        }

        // A new leader at first has too little traffic. Keep the step's verdict until it has more.
        if self.analyzed_percents.contains(&self.percent) && finding.lacks_traffic() {
            return;
        }
        self.finding = finding;
    }

    /// Returns the stable revision's traffic with which a step of 100% is compared. Such a step has
    /// almost none of its own, so the traffic of the previous step is included.
    fn baseline(&self) -> Option<TrafficCounts> {
        if self.percent != 100 {
            return None;
        }

        let mut baseline = self.total().stable;
        if let Some((_, previous)) = self.totals.range(..100).next_back() {
            baseline.add(&previous.stable);
        }
        Some(baseline)
    }

    /// Returns the assessment if it differs from the one that the orchestrator received last, and
    /// remembers it as received.
    pub(super) fn take_new_assessment(
        &mut self,
        policy: Option<&CanaryPolicy>,
    ) -> Option<StepAssessment> {
        let assessment = self.assessment(policy);

        // Without an assessment, the orchestrator already assumes the default one.
        if self.published.is_none() && assessment == Assessment::default() {
            return None;
        }

        let new = StepAssessment {
            canary: self.id,
            percent: self.percent,
            assessment,
        };
        if self.published.as_ref() == Some(&new) {
            return None;
        }

        self.published = Some(new.clone());
        Some(new)
    }

    /// Returns only what the orchestrator acts on, because every change makes it run again: a bad
    /// verdict, and whether the step has had enough traffic.
    fn assessment(&self, policy: Option<&CanaryPolicy>) -> Assessment {
        let mut assessment = Assessment::default();
        if self.finding.verdict.is_worse() {
            assessment.verdict = self.finding.verdict;
            assessment.summary = self.finding.summary.clone();
        }

        if let Some(policy) = policy {
            let lacks_analysis =
                policy.analysis.is_some() && !self.analyzed_percents.contains(&self.percent);
            assessment.has_enough_traffic =
                !lacks_analysis && self.assessed_requests >= policy.min_requests;
        }
        assessment
    }

    /// Writes the latest finding into `report`.
    fn copy_finding(&self, report: &mut CanaryReport) {
        report.analyzed_percents = self.analyzed_percents.clone();
        report.verdict = self.finding.verdict;
        report.summary = self.finding.summary.clone();
        report.stable_counts = self.finding.counts.stable;
        report.canary_counts = self.finding.counts.canary;
    }
}
