//! Queries for canary releases.
//!
//! The id of a release is that of the revision that started it.
//!
//! While a release is *active*, it is neither promoted nor aborted. Its *phase* is its progress in
//! the rollout record. The API's *state* summarizes the phase and the outcome. A *command* is the
//! record of an operator's requests to promote steps or to abort.

use crate::machinery::cluster_events::change_id;
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_api_types::{CanarySample, CanaryStatus, CanaryStep, RevisionTraffic};
use peer_model::canary::traffic::TrafficCounts;
use peer_model::canary::{
    Canary, CanaryOutcome, CanaryPhase, CanaryReport, Sample, TrafficSummary,
};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_model::spec;
use peer_store::Store;
use std::borrow::Cow;

impl Query<'_> {
    /// Returns a service's latest canary release with its samples.
    pub fn canary(&self, service: ServiceId) -> Option<CanaryStatus> {
        let service = self.cluster.store.service(service)?;
        let id = self.latest_canary(service)?;

        let mut status = self.canary_status(service, id)?;
        if let Some(report) = self.cluster.store.canary_report(service.id, id) {
            status.samples = report.samples.iter().map(sample).collect();
        }
        Some(status)
    }

    /// Returns the id of a service's latest canary release.
    pub(crate) fn latest_canary(&self, service: &Service) -> Option<RevisionId> {
        let store = &self.cluster.store;

        // After an update without a canary, only the reports show the earlier releases.
        let rollout = store.rollout(service.id);
        let id = match rollout.and_then(|rollout| rollout.canary.as_ref()) {
            Some(canary) => canary.id,
            None => store.canary_reports(service.id).last()?.canary,
        };

        // Ignore the release of a removed service with the same name, which had the same id.
        (!service.is_revision_of_predecessor(id)).then_some(id)
    }

    /// Returns the release that the revision `id` has started, without its samples. The rollout
    /// record has the current state of the latest release, and the report has everything else.
    pub(crate) fn canary_status(&self, service: &Service, id: RevisionId) -> Option<CanaryStatus> {
        let store = &self.cluster.store;
        let rollout = store.rollout(service.id);
        // The release's progress. It is `None` unless the current rollout has this release.
        let canary = rollout
            .and_then(|rollout| rollout.canary.as_ref())
            .filter(|canary| canary.id == id);

        // The leader may not have written the report of a new release yet.
        let report = match store.canary_report(service.id, id) {
            Some(report) => Cow::Borrowed(report),
            None => Cow::Owned(CanaryReport::new(service.id, canary?)),
        };

        // Scaling creates a revision, and the history is bounded. Scaling during a long release can
        // therefore push its first revision out of the history. The latest requested revision has
        // the same steps.
        let mut steps = self.canary_steps(id);
        if steps.is_none() && canary.is_some() {
            steps = self.canary_steps(service.requested());
        }
        let steps = steps.unwrap_or_default();

        let (state, percent) = match canary {
            Some(canary) if canary.phase.is_active() => {
                active_state(&self.cluster.store, service.id, canary, steps)
            }
            Some(canary) => ended_state(canary.outcome),
            None => ended_state(report.outcome),
        };
        // Without the rollout's record of the release, use the time of the report's last write.
        let since = match canary {
            Some(canary) => canary.since,
            None => {
                let record = store.record(&Key::CanaryReport(service.id, id))?;
                record.stamp.hlc.wall()
            }
        };

        let is_promoted = state == CanaryOutcome::Promoted.as_str();
        let (verdict, summary) = report.conclusion(steps, is_promoted);

        Some(CanaryStatus {
            change: change_id(id),
            state: state.to_owned(),
            steps: steps.iter().map(step).collect(),
            step: canary.map_or(report.step, |canary| canary.step).into(),
            since: since.rfc3339(),
            percent,
            // The additional replica slots that run the new revision.
            slots: canary
                .map(|canary| canary.slots.iter().copied().collect())
                .unwrap_or_default(),
            verdict: verdict.to_owned(),
            summary,
            analyzed_percents: report.analyzed_percents.iter().copied().collect(),
            stable: traffic(&report.stable_counts),
            canary: traffic(&report.canary_counts),
            samples: Vec::new(),
        })
    }

    /// Returns the steps of a revision's canary policy, if its spec is available and has one.
    fn canary_steps(&self, revision: RevisionId) -> Option<&[spec::CanaryStep]> {
        let policy = self.cluster.specs.get(revision)?.canary.as_ref()?;
        Some(&policy.steps)
    }
}

/// Returns the state and the traffic percentage of an active release.
fn active_state(
    store: &Store,
    service: ServiceId,
    canary: &Canary,
    steps: &[spec::CanaryStep],
) -> (&'static str, u8) {
    let command = store
        .canary_command(service)
        .filter(|command| command.canary == canary.id);

    // A step without a duration waits until an operator promotes or aborts the release.
    let is_manual = steps
        .get(usize::from(canary.step))
        .is_some_and(|step| step.duration.is_none());
    // An operator has promoted the steps with an index below `promoted_steps`.
    let has_command =
        command.is_some_and(|command| command.abort || command.promoted_steps > canary.step);
    let rollout = store.rollout(service);
    // *Held*: the step's time is over, but it has had too little traffic.
    let is_held = rollout.is_some_and(|rollout| rollout.is_held_for_traffic());
    let state = match canary.phase {
        CanaryPhase::Starting => "starting",
        // The leader is about to carry out the command, so the release no longer waits.
        _ if has_command => "running",
        _ if is_manual => "waiting",
        _ if is_held => "held",
        _ => "running",
    };

    (state, canary.traffic_share(command).unwrap_or(0))
}

/// Returns true if the service has a canary release at a step that only an operator can end.
pub fn awaits_promotion(service: &Service, cluster: &ClusterState) -> bool {
    let store = &cluster.store;
    let rollout = store
        .rollout(service.id)
        .filter(|it| it.to == service.current);
    let Some(canary) = rollout.and_then(|rollout| rollout.active_canary()) else {
        return false;
    };

    let spec = cluster.specs.get(service.current);
    let policy = spec.and_then(|spec| spec.canary.as_ref());
    // "waiting" is the state of a step without a duration that no operator has ended yet.
    policy
        .is_some_and(|policy| active_state(store, service.id, canary, &policy.steps).0 == "waiting")
}

/// Returns the state and the share of a release that has ended.
fn ended_state(outcome: Option<CanaryOutcome>) -> (&'static str, u8) {
    // Without an outcome, a later update has replaced the release.
    let outcome = outcome.unwrap_or(CanaryOutcome::Superseded);
    let percent = if outcome == CanaryOutcome::Promoted {
        100
    } else {
        0
    };
    (outcome.as_str(), percent)
}

fn step(step: &spec::CanaryStep) -> CanaryStep {
    let duration = step
        .duration
        .map(|duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    CanaryStep {
        percent: step.percent,
        duration,
    }
}

fn traffic(counts: &TrafficCounts) -> RevisionTraffic {
    // Microseconds are precise enough, and keep the JSON short.
    let quantile_ms = |quantile| {
        let ms = counts.latency.quantile_ms(quantile)?;
        Some((ms * 1e3).round() / 1e3)
    };

    RevisionTraffic {
        total: counts.total(),
        failed: counts.failed().min(counts.total()),
        median_ms: quantile_ms(0.5),
        p95_ms: quantile_ms(0.95),
    }
}

fn sample(sample: &Sample) -> CanarySample {
    CanarySample {
        at: sample.at.0,
        interval_ms: sample.interval_ms,
        percent: sample.percent,
        stable: sample_traffic(sample.stable),
        canary: sample_traffic(sample.canary),
    }
}

fn sample_traffic(summary: TrafficSummary) -> RevisionTraffic {
    let to_ms = |us: u32| f64::from(us) / 1e3;
    RevisionTraffic {
        total: summary.total.into(),
        failed: summary.failed.min(summary.total).into(),
        median_ms: summary.median_us.map(to_ms),
        p95_ms: summary.p95_us.map(to_ms),
    }
}
