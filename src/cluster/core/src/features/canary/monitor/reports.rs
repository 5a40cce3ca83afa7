//! The replicated reports of canary releases: their outcomes, and their writes.
//!
//! A report's outcome comes from the rollout record, so any leader can complete a report.

use super::release::Release;
use crate::state::io::Notice;
use crate::state::outbox::Outbox;
use peer_model::canary::{Canary, CanaryOutcome, CanaryReport, Verdict};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;
use peer_store::Store;

/// Completes and returns the reports of the service's releases that have ended, but whose stored
/// report has no outcome yet. `ended` has the last measurements of one of them.
pub(super) fn final_reports(
    service: ServiceId,
    mut ended: Option<Release>,
    store: &Store,
    now: Now,
) -> Vec<CanaryReport> {
    let Some(current) = store.service(service) else {
        return Vec::new();
    };
    // Skip the releases of a removed service with the same name, which had the same id.
    let mut reports = reports_with_new_outcome(service, store);
    reports.retain(|report| !current.is_revision_of_predecessor(report.canary));

    for report in &mut reports {
        if let Some(release) = &mut ended
            && release.id == report.canary
        {
            release.finish(report, now);
        }

        // The traffic was not the cause of the rollback, so report the rollout's own reason.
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

pub(super) fn stored_or_new_report(
    service: ServiceId,
    canary: &Canary,
    store: &Store,
) -> CanaryReport {
    match store.canary_report(service, canary.id) {
        Some(report) => report.clone(),
        None => CanaryReport::new(service, canary),
    }
}

/// Writes those `reports` that differ from the stored ones, and logs their outcomes.
pub(super) fn write_reports(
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
