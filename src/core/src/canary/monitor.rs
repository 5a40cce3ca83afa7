//! The leader's analysis of canary releases, and the reports that it writes.
//!
//! Invariants:
//!
//! - A bad verdict is written before the orchestrator receives it. A node that has the rollback
//!   therefore also has its reason, and a new leader acts on a verdict that it finds in a report.
//! - A report gets its outcome from the rollout record, so any leader can complete it.

use super::samples::Sampler;
use super::{INTERVAL, active_canary};
use crate::cluster::ClusterState;
use crate::io::Notice;
use crate::outbox::Outbox;
use peer_model::canary::{Canary, CanaryOutcome, CanaryReport, Verdict};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::spec::CanaryPolicy;
use peer_model::time::{MonoTime, Now};
use peer_model::traffic::SplitCounts;
use peer_model::wire::message::TrafficReport;
use peer_orchestrator::Assessment;
use peer_orchestrator::analysis::{Finding, StepAnalysis};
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
        let is_current = self.percent == canary.percent || self.assessment.verdict.is_worse();
        (self.canary == canary.id && is_current).then(|| self.assessment.clone())
    }
}

/// Analyzes the canary releases during one term.
#[derive(Default)]
pub struct CanaryMonitor {
    releases: BTreeMap<ServiceId, Release>,
    /// The services whose records have changed since the last step. `None` stands for all.
    changed: Option<BTreeSet<ServiceId>>,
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
    analysis: StepAnalysis,
    sampler: Sampler,
    finding: Finding,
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
        if let (
            Key::Service(service) | Key::Rollout(service) | Key::CanaryReport(service, _),
            Some(changed),
        ) = (key, &mut self.changed)
        {
            changed.insert(*service);
        }
    }

    /// Adds the part of a node's cumulative counts that is new.
    pub fn handle_traffic(&mut self, from: NodeId, mut traffic: TrafficReport) {
        let Some(release) = self
            .releases
            .get_mut(&traffic.service)
            .filter(|r| r.id == traffic.canary)
        else {
            return;
        };
        let previous = release.latest.get(&from);
        if previous.is_some_and(|old| {
            (old.generation, old.sent_us) >= (traffic.generation, traffic.sent_us)
        }) {
            return;
        }
        let previous = previous.filter(|old| {
            (old.generation, old.started_us) == (traffic.generation, traffic.started_us)
        });
        let since = MonoTime(previous.map_or(traffic.started_us, |old| old.sent_us));
        let is_recent = MonoTime(traffic.sent_us).since(since) <= MAX_RECENT;
        traffic.counts.retain(|percent, _| *percent <= 100);
        for (percent, counts) in &traffic.counts {
            let increment = previous
                .and_then(|old| old.counts.get(percent))
                .map_or(*counts, |old| counts.since(old));
            release.totals.entry(*percent).or_default().add(&increment);
            if is_recent {
                release.sampler.record(&increment);
            }
            if is_recent && *percent == release.percent {
                release.analysis.record(&increment);
            }
        }
        release.latest.insert(from, traffic);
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
        let all = || {
            let with_canary = cluster
                .store
                .rollouts()
                .filter(|rollout| rollout.canary.is_some())
                .map(|r| r.service);
            with_canary
                .chain(
                    cluster
                        .store
                        .all_canary_reports()
                        .map(|report| report.service),
                )
                .collect()
        };
        let mut services = self.changed.replace(BTreeSet::new()).unwrap_or_else(all);
        let is_due = self.assess_at.take_if(|at| *at <= now.mono).is_some();
        if is_due {
            services.extend(self.releases.keys());
        }
        let mut assessments = Vec::new();
        for service in services {
            let active = active_canary(service, &cluster.store);
            let is_active =
                |release: &Release| active.is_some_and(|canary| canary.id == release.id);
            let ended = self
                .releases
                .get(&service)
                .is_some_and(|release| !is_active(release));
            let ended = ended.then(|| self.releases.remove(&service)).flatten();
            assessments.extend(ended.is_some().then_some((service, None)));
            let mut reports = final_reports(service, ended, cluster, now);
            if let Some(canary) = active {
                let mut report = stored_or_new_report(service, canary, cluster);
                let release = self
                    .releases
                    .entry(service)
                    .or_insert_with(|| Release::new(canary, &report, now.mono));
                let policy = cluster
                    .store
                    .rollout(service)
                    .and_then(|r| cluster.specs.get(r.to)?.canary.as_ref());
                release.advance(canary, policy, is_due, &mut report, now);
                assessments.extend(
                    release
                        .publish(policy)
                        .map(|assessment| (service, Some(assessment))),
                );
                reports.push(report);
            }
            reports.retain(|report| {
                cluster.store.canary_report(service, report.canary) != Some(report)
            });
            for report in reports {
                if let Some(outcome) = report.outcome {
                    outbox.notice(Notice::RolloutState {
                        service,
                        state: outcome.action(),
                        message: report.summary.clone(),
                    });
                }
                let key = Key::CanaryReport(service, report.canary);
                cluster.store.write(
                    vec![(key, Some(Value::CanaryReport(Box::new(report))))],
                    term,
                    now,
                );
            }
        }
        self.assess_at =
            (!self.releases.is_empty()).then(|| self.assess_at.unwrap_or(now.mono + INTERVAL));
        assessments
    }
}

impl Release {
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
            published: None,
        }
    }

    /// Follows the release's progress, and assesses it if that is due. Changes `report` only if it
    /// must be written.
    fn advance(
        &mut self,
        canary: &Canary,
        policy: Option<&CanaryPolicy>,
        is_due: bool,
        report: &mut CanaryReport,
        now: Now,
    ) {
        if self.percent != canary.percent {
            self.sampler
                .finish_step(self.percent, &mut report.samples, now);
            (self.percent, self.analysis) = (canary.percent, StepAnalysis::default());
        }
        (report.step, report.outcome) = (canary.step, None);
        if !is_due {
            return;
        }
        self.assess(policy);
        let is_rejection =
            self.finding.verdict.is_worse() && self.finding.verdict != report.verdict;
        if is_rejection || self.sampler.is_due(now.wall.since(canary.since), now.mono) {
            self.sampler.finish(self.percent, &mut report.samples, now);
            self.copy_finding(report);
        }
    }

    fn total(&self) -> SplitCounts {
        self.totals.get(&self.percent).copied().unwrap_or_default()
    }

    fn assess(&mut self, policy: Option<&CanaryPolicy>) {
        let thresholds = policy.and_then(|policy| policy.analysis.as_ref());
        if self.finding.verdict.is_worse() && thresholds.is_some() {
            return;
        }
        let total = self.total();
        let baseline = (self.percent == 100).then(|| {
            let mut baseline = total.stable;
            self.totals
                .range(..100)
                .next_back()
                .into_iter()
                .for_each(|(_, previous)| baseline.add(&previous.stable));
            baseline
        });
        let mut finding = self.analysis.assess(&total, baseline.as_ref(), thresholds);
        // The share is also 0 while the tasks of a first step with traffic are starting.
        let first_step = policy.and_then(|policy| policy.steps.first());
        if self.percent == 0
            && first_step.is_some_and(|step| step.percent == 0)
            && finding.lacks_traffic()
        {
            finding.summary =
                "a step of 0% has no traffic to analyze, and preview traffic is not analyzed"
                    .to_owned();
        }
        // The first seconds of a step or of a term have too little traffic to replace a verdict.
        if self.finding.verdict != Verdict::Acceptable || !finding.lacks_traffic() {
            self.finding = finding;
        }
    }

    /// Returns a new assessment if it can change a decision of the orchestrator.
    fn publish(&mut self, policy: Option<&CanaryPolicy>) -> Option<StepAssessment> {
        let Finding {
            verdict, summary, ..
        } = &self.finding;
        let (verdict, summary) = if verdict.is_worse() {
            (*verdict, summary.clone())
        } else {
            Default::default()
        };
        let required = policy.map_or(0, |policy| policy.min_requests);
        let canary_requests = if self.total().canary.total() >= required {
            required
        } else {
            0
        };
        let assessment = Assessment {
            verdict,
            summary,
            canary_requests,
        };
        if self.published.is_none() && assessment == Assessment::default() {
            return None;
        }
        let new = StepAssessment {
            canary: self.id,
            percent: self.percent,
            assessment,
        };
        (self.published.replace(new.clone()).as_ref() != Some(&new)).then_some(new)
    }

    fn copy_finding(&self, report: &mut CanaryReport) {
        let Finding {
            verdict,
            summary,
            counts,
        } = self.finding.clone();
        (report.verdict, report.summary) = (verdict, summary);
        (report.stable_counts, report.canary_counts) = (counts.stable, counts.canary);
    }
}

fn stored_or_new_report(
    service: ServiceId,
    canary: &Canary,
    cluster: &ClusterState,
) -> CanaryReport {
    cluster
        .store
        .canary_report(service, canary.id)
        .cloned()
        .unwrap_or_else(|| CanaryReport::new(service, canary))
}

/// Returns the completed reports of the service's releases that have ended but lack their outcome.
/// `ended` has the last measurements of one of them.
fn final_reports(
    service: ServiceId,
    mut ended: Option<Release>,
    cluster: &ClusterState,
    now: Now,
) -> Vec<CanaryReport> {
    let store = &cluster.store;
    let Some(current) = store.service(service) else {
        return Vec::new();
    };
    let latest = store
        .rollout(service)
        .and_then(|rollout| Some((rollout, rollout.canary.as_ref()?)));
    let is_abandoned = |report: &&CanaryReport| {
        report.outcome.is_none() && latest.is_none_or(|(_, canary)| canary.id != report.canary)
    };
    let superseded = |report: &CanaryReport| CanaryReport {
        outcome: Some(CanaryOutcome::Superseded),
        ..report.clone()
    };
    let mut reports: Vec<_> = store
        .canary_reports(service)
        .filter(is_abandoned)
        .map(superseded)
        .collect();
    if let Some((_, canary)) = latest.filter(|(_, canary)| canary.outcome.is_some()) {
        let report = stored_or_new_report(service, canary, cluster);
        if report.outcome != canary.outcome {
            reports.push(CanaryReport {
                step: canary.step,
                outcome: canary.outcome,
                ..report
            });
        }
    }
    reports.retain(|report| !current.is_revision_of_predecessor(report.canary));
    for report in &mut reports {
        if let Some(mut release) = ended.take_if(|release| release.id == report.canary) {
            release
                .sampler
                .finish_step(release.percent, &mut report.samples, now);
            release.copy_finding(report);
        }
        // If a task has failed, the traffic does not explain the rollback.
        if let (Some(CanaryOutcome::RolledBack), false, Some((rollout, _))) =
            (report.outcome, report.verdict.is_worse(), latest)
            && let Some(reason) = rollout.rejection_reason()
        {
            (report.verdict, report.summary) = (Verdict::Inconclusive, reason.to_owned());
        }
    }
    reports
}
