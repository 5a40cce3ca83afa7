//! The leader's analysis of canary releases, and the reports that it writes.
//!
//! The result of a release's analysis takes three forms:
//!
//! - A [`Finding`] is the latest result of the statistical tests. Its *verdict* is *bad* if the
//!   canary is worse than the stable revision.
//! - An [`Assessment`] is the part of the finding on which the orchestrator acts.
//! - A [`CanaryReport`] is the replicated record for operators. Its *outcome* shows how the release
//!   ended.
//!
//! # Invariants
//!
//! - A bad verdict is written before the orchestrator receives it. A node that has the rollback
//!   therefore also has its reason, and a new leader acts on a verdict that it finds in a report.
//! - A report gets its outcome from the rollout record, so any leader can complete it.
//! - A bad verdict is final for its release, as long as the policy has an analysis.
//!
//! [`Finding`]: peer_orchestrator::analysis::Finding
//! [`CanaryReport`]: peer_model::canary::CanaryReport

mod release;
mod reports;

use super::{INTERVAL, active_canary};
use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::record::{Key, RevisionId, Term};
use peer_model::spec::CanaryPolicy;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::TrafficReport;
use peer_orchestrator::Assessment;
use peer_store::Store;
use release::Release;
use reports::{final_reports, stored_or_new_report, write_reports};
use std::collections::{BTreeMap, BTreeSet};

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
    /// The services whose records have changed since the last step. `None` before the first step,
    /// which visits all services.
    changed: Option<BTreeSet<ServiceId>>,
    /// When the releases are next analyzed. `None` while there is none.
    assess_at: Option<MonoTime>,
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
    /// The caller must hold the lease in `term` and must have read the records of a majority of the
    /// voters.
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
