//! The leader's analysis of canary releases, and the reports that it writes.
//!
//! A *release* is a canary release, as the [parent module](super) describes it. Its result takes
//! three forms:
//!
//! - A [`Finding`] is the latest result of the statistical tests. Its *verdict* is *bad* if the
//!   canary is worse than the stable revision.
//! - An [`Assessment`] is the part of the finding on which the orchestrator acts.
//! - A [`CanaryReport`] is the replicated record for operators. Its *outcome* shows how the release
//!   ended.
//!
//! A release's *share* is the percentage of the traffic that the canary gets in the current step. A
//! *sample* is one point of the time series in its report.
//!
//! # Invariants
//!
//! - A bad verdict is written before the orchestrator receives it. A node that has the rollback
//!   therefore also has its reason, and a new leader acts on a verdict that it finds in a report.
//! - A report gets its outcome from the rollout record, so any leader can complete it.
//! - A bad verdict is final for its release, as long as the policy has an analysis.

use super::samples::Sampler;
use super::{INTERVAL, active_canary};
use crate::cluster::ClusterState;
use crate::io::Notice;
use crate::outbox::Outbox;
use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::canary::{Canary, CanaryOutcome, CanaryReport, Verdict};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::spec::CanaryPolicy;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::TrafficReport;
use peer_orchestrator::Assessment;
use peer_orchestrator::analysis::{Finding, StepAnalysis};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A message that covers a longer time is a backlog, such as the first message to a new leader. It
/// counts for its step, but not for a sample or a recent window, where it would be a spike.
const MAX_RECENT: Duration = Duration::from_millis(3_500);

/// An [`Assessment`], and the release and the share that it is about.
#[derive(Clone, PartialEq)]
pub struct StepAssessment {
    canary: RevisionId,
    percent: u8,
    assessment: Assessment,
}

impl StepAssessment {
    /// Returns the assessment, unless the release has moved on.
    pub fn of(&self, canary: &Canary) -> Option<Assessment> {
        if self.canary != canary.id {
            return None;
        }

        // A bad verdict applies to the whole release. Anything else applies only to its step.
        let is_current = self.percent == canary.percent || self.assessment.verdict.is_worse();
        is_current.then(|| self.assessment.clone())
    }
}

/// Analyzes the canary releases during one term.
#[derive(Default)]
pub struct CanaryMonitor {
    releases: BTreeMap<ServiceId, Release>,
    /// The services whose records have changed since the last step. `None` stands for all.
    changed: Option<BTreeSet<ServiceId>>,
    /// When the releases are next analyzed. `None` while there is none.
    assess_at: Option<MonoTime>,
}

/// The measurements of one active release.
struct Release {
    id: RevisionId,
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

impl CanaryMonitor {
    /// Returns when [`CanaryMonitor::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.assess_at
    }

    /// Notes that a record has changed.
    pub fn record_changed(&mut self, key: &Key) {
        if let Key::Service(service) | Key::Rollout(service) | Key::CanaryReport(service, _) = key
            && let Some(changed) = &mut self.changed
        {
            changed.insert(*service);
        }
    }

    /// Adds a node's counts to their release, if that release is still active.
    pub fn handle_traffic(&mut self, from: NodeId, traffic: &TrafficReport) {
        if let Some(release) = self.releases.get_mut(&traffic.service)
            && release.id == traffic.canary
        {
            release.add_traffic(from, traffic.clone());
        }
    }

    /// Follows the rollouts, runs the analysis if it is due, and writes the reports. Returns the
    /// assessments that the orchestrator must act on. `None` withdraws a service's assessment.
    ///
    /// The caller must hold the lease in `term` and must have caught up.
    pub fn step(
        &mut self,
        term: Term,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) -> Vec<(ServiceId, Option<StepAssessment>)> {
        let mut services = match self.changed.replace(BTreeSet::new()) {
            Some(changed) => changed,
            None => services_with_canaries(&cluster.store),
        };
        let is_due = self.assess_at.is_some_and(|at| at <= now.mono);
        if is_due {
            services.extend(self.releases.keys());
        }

        let mut assessments = Vec::new();
        for service in services {
            let ended = self.take_ended_release(service, &cluster.store);
            if ended.is_some() {
                assessments.push((service, None));
            }
            let mut reports = final_reports(service, ended, &cluster.store, now);

            if let Some(canary) = active_canary(service, &cluster.store) {
                let policy = policy_of(service, cluster);
                let mut report = stored_or_new_report(service, canary, &cluster.store);
                let release = self
                    .releases
                    .entry(service)
                    .or_insert_with(|| Release::new(canary, &report, now.mono));

                release.advance(canary, policy, is_due, &mut report, now);
                if let Some(assessment) = release.take_new_assessment(policy) {
                    assessments.push((service, Some(assessment)));
                }
                reports.push(report);
            }

            write_reports(service, reports, term, &mut cluster.store, outbox, now);
        }

        if self.releases.is_empty() {
            self.assess_at = None;
        } else if is_due || self.assess_at.is_none() {
            self.assess_at = Some(now.mono + INTERVAL);
        }
        assessments
    }

    /// Removes and returns the service's measurements, if their release is no longer active.
    fn take_ended_release(&mut self, service: ServiceId, store: &Store) -> Option<Release> {
        let release = self.releases.get(&service)?;
        if active_canary(service, store).is_some_and(|canary| canary.id == release.id) {
            return None;
        }

        self.releases.remove(&service)
    }
}

impl Release {
    /// Starts measuring a release. The finding continues from the `report` of an earlier leader.
    fn new(canary: &Canary, report: &CanaryReport, now: MonoTime) -> Self {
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
    fn add_traffic(&mut self, from: NodeId, mut traffic: TrafficReport) {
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
        let since = MonoTime(previous.map_or(traffic.started_us, |old| old.sent_us));
        let is_recent = MonoTime(traffic.sent_us).since(since) <= MAX_RECENT;

        // The sender may be a worker, whose input must be bounded.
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
    fn advance(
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

        // Nodes must learn that a step was analyzed before its release is promoted. The verdict of
        // an earlier step must not pass for that of a step without traffic.
        let is_stale = report.verdict == Verdict::Acceptable && self.finding.lacks_traffic();
        if is_stale || report.analyzed_percents != self.analyzed_percents {
            self.copy_finding(report);
        }
    }

    /// Returns the traffic of all nodes under the current share.
    fn total(&self) -> SplitCounts {
        self.totals.get(&self.percent).copied().unwrap_or_default()
    }

    /// Runs the analysis, and updates the finding.
    fn assess(&mut self, policy: Option<&CanaryPolicy>) {
        let thresholds = policy.and_then(|policy| policy.analysis.as_ref());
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

        // The first seconds of a term have too little traffic to replace the step's verdict.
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
    fn take_new_assessment(&mut self, policy: Option<&CanaryPolicy>) -> Option<StepAssessment> {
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

    /// Returns only what the orchestrator acts on, because every change of it causes a plan: a bad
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

/// Returns the services that have a canary release or a report of one.
fn services_with_canaries(store: &Store) -> BTreeSet<ServiceId> {
    let of_rollouts = store
        .rollouts()
        .filter(|rollout| rollout.canary.is_some())
        .map(|rollout| rollout.service);
    let of_reports = store.all_canary_reports().map(|report| report.service);
    of_rollouts.chain(of_reports).collect()
}

/// Returns the canary policy of the revision that the service is rolling out.
fn policy_of(service: ServiceId, cluster: &ClusterState) -> Option<&CanaryPolicy> {
    let rollout = cluster.store.rollout(service)?;
    cluster.specs.get(rollout.to)?.canary.as_ref()
}

fn stored_or_new_report(service: ServiceId, canary: &Canary, store: &Store) -> CanaryReport {
    match store.canary_report(service, canary.id) {
        Some(report) => report.clone(),
        None => CanaryReport::new(service, canary),
    }
}

/// Writes those `reports` that differ from the stored ones, and logs their outcomes.
fn write_reports(
    service: ServiceId,
    mut reports: Vec<CanaryReport>,
    term: Term,
    store: &mut Store,
    outbox: &mut Outbox,
    now: Now,
) {
    reports.retain(|report| store.canary_report(service, report.canary) != Some(report));

    for report in reports {
        if let Some(outcome) = report.outcome {
            outbox.notice(Notice::RolloutState {
                service,
                state: outcome.action(),
                message: report.summary.clone(),
            });
        }

        let key = Key::CanaryReport(service, report.canary);
        let value = Value::CanaryReport(Box::new(report));
        store.write(vec![(key, Some(value))], term, now);
    }
}

/// Returns the completed reports of the service's releases that have ended but lack their outcome.
/// `ended` has the last measurements of one of them.
fn final_reports(
    service: ServiceId,
    mut ended: Option<Release>,
    store: &Store,
    now: Now,
) -> Vec<CanaryReport> {
    let Some(current) = store.service(service) else {
        return Vec::new();
    };
    let mut reports = reports_with_new_outcome(service, store);
    reports.retain(|report| !current.is_revision_of_predecessor(report.canary));

    for report in &mut reports {
        if let Some(release) = &mut ended
            && release.id == report.canary
        {
            release
                .sampler
                .finish_step(release.percent, &mut report.samples, now);
            release.copy_finding(report);
        }

        // If a task has failed, the traffic does not explain the rollback.
        if report.outcome == Some(CanaryOutcome::RolledBack)
            && !report.verdict.is_worse()
            && let Some(rollout) = store.rollout(service)
            && let Some(reason) = rollout.rejection_reason()
        {
            report.verdict = Verdict::Inconclusive;
            report.summary = reason.to_owned();
        }
    }
    reports
}

/// Returns the reports whose stored version lacks the outcome that the rollout record shows, each
/// with that outcome.
fn reports_with_new_outcome(service: ServiceId, store: &Store) -> Vec<CanaryReport> {
    let latest = store
        .rollout(service)
        .and_then(|rollout| rollout.canary.as_ref());
    let mut reports = Vec::new();

    // A release that the rollout no longer names was replaced by a later update.
    for report in store.canary_reports(service) {
        let is_latest = latest.is_some_and(|canary| canary.id == report.canary);
        if report.outcome.is_none() && !is_latest {
            reports.push(CanaryReport {
                outcome: Some(CanaryOutcome::Superseded),
                ..report.clone()
            });
        }
    }

    if let Some(canary) = latest
        && canary.outcome.is_some()
    {
        let report = stored_or_new_report(service, canary, store);
        if report.outcome != canary.outcome {
            reports.push(CanaryReport {
                step: canary.step,
                outcome: canary.outcome,
                ..report
            });
        }
    }
    reports
}
