//! Queries for canary releases.

use super::Query;
use crate::cluster_events::change_id;
use peer_api_types::{CanarySample, CanaryStatus, CanaryStep, RevisionTraffic};
use peer_model::canary::{
    Canary, CanaryOutcome, CanaryPhase, CanaryReport, Sample, TrafficSummary,
};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, RevisionId};
use peer_model::service::Service;
use peer_model::spec;
use peer_model::traffic::TrafficCounts;

impl Query<'_> {
    /// Returns a service's latest canary release with its samples.
    pub fn canary(&self, service: ServiceId) -> Option<CanaryStatus> {
        let service = self.cluster.store.service(service)?;
        let id = self.latest_canary(service)?;
        let samples = self
            .cluster
            .store
            .canary_report(service.id, id)
            .into_iter()
            .flat_map(|report| &report.samples);
        Some(CanaryStatus {
            samples: samples.map(sample).collect(),
            ..self.canary_status(service, id)?
        })
    }

    /// Returns the id of a service's latest canary release.
    pub(super) fn latest_canary(&self, service: &Service) -> Option<RevisionId> {
        let store = &self.cluster.store;
        let of_rollout = store
            .rollout(service.id)
            .and_then(|rollout| Some(rollout.canary.as_ref()?.id));
        let id = of_rollout.or_else(|| Some(store.canary_reports(service.id).last()?.canary))?;
        (!service.is_revision_of_predecessor(id)).then_some(id)
    }

    /// Returns the release that the revision `id` has started, without its samples. The rollout
    /// record has its current state, and the report has everything else.
    pub(super) fn canary_status(&self, service: &Service, id: RevisionId) -> Option<CanaryStatus> {
        let store = &self.cluster.store;
        let rollout = store
            .rollout(service.id)
            .filter(|r| r.canary.as_ref().is_some_and(|canary| canary.id == id));
        let canary = rollout.and_then(|rollout| rollout.canary.as_ref());
        let empty;
        let report = match store.canary_report(service.id, id) {
            Some(report) => report,
            None => {
                empty = CanaryReport::new(service.id, canary?);
                &empty
            }
        };
        let policy = |revision| self.cluster.specs.get(revision)?.canary.as_ref();
        // Scaling during a long release can push its first revision out of the history.
        let policy = policy(id).or_else(|| policy(rollout?.to));
        let steps = policy.map_or(&[][..], |policy| &policy.steps);
        let active = canary.filter(|canary| canary.phase.is_active());
        let outcome = canary
            .map_or(report.outcome, |canary| canary.outcome)
            .unwrap_or(CanaryOutcome::Superseded);
        let (state, percent) = match active {
            Some(canary) => self.active_state(service.id, canary, steps),
            None => (
                outcome.as_str(),
                if outcome == CanaryOutcome::Promoted {
                    100
                } else {
                    0
                },
            ),
        };
        let written = || {
            Some(
                store
                    .record(&Key::CanaryReport(service.id, id))?
                    .stamp
                    .hlc
                    .wall(),
            )
        };
        Some(CanaryStatus {
            change: change_id(id),
            state: state.to_owned(),
            steps: steps.iter().map(step).collect(),
            step: canary.map_or(report.step, |canary| canary.step).into(),
            since: canary
                .map(|canary| canary.since)
                .or_else(written)?
                .rfc3339(),
            percent,
            slots: canary
                .map(|canary| canary.slots.iter().copied().collect())
                .unwrap_or_default(),
            verdict: report.verdict.as_str().to_owned(),
            summary: report.summary.clone(),
            stable: traffic(&report.stable_counts),
            canary: traffic(&report.canary_counts),
            samples: Vec::new(),
        })
    }

    /// Returns the state and the share of a release that is in its steps.
    fn active_state(
        &self,
        service: ServiceId,
        canary: &Canary,
        steps: &[spec::CanaryStep],
    ) -> (&'static str, u8) {
        let command = self
            .cluster
            .store
            .canary_command(service)
            .filter(|command| command.canary == canary.id);
        let is_manual = steps
            .get(usize::from(canary.step))
            .is_some_and(|step| step.duration.is_none());
        let has_command =
            command.is_some_and(|command| command.abort || command.promoted_steps > canary.step);
        let state = match canary.phase {
            CanaryPhase::Starting => "starting",
            _ if is_manual && !has_command => "waiting",
            _ => "running",
        };
        (state, canary.traffic_share(command).unwrap_or(0))
    }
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
    let [median_ms, p95_ms] = [0.5, 0.95].map(|q| {
        counts
            .latency
            .quantile_ms(q)
            .map(|ms| (ms * 1e3).round() / 1e3)
    });
    RevisionTraffic {
        total: counts.total(),
        failed: counts.failed().min(counts.total()),
        median_ms,
        p95_ms,
    }
}

fn sample(sample: &Sample) -> CanarySample {
    let traffic = |summary: TrafficSummary| {
        let [median_ms, p95_ms] =
            [summary.median_us, summary.p95_us].map(|us| us.map(|us| f64::from(us) / 1e3));
        RevisionTraffic {
            total: summary.total.into(),
            failed: summary.failed.min(summary.total).into(),
            median_ms,
            p95_ms,
        }
    };
    CanarySample {
        at: sample.at.0,
        interval_ms: sample.interval_ms,
        percent: sample.percent,
        stable: traffic(sample.stable),
        canary: traffic(sample.canary),
    }
}
