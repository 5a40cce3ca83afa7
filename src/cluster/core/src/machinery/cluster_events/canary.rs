//! Events for the steps and the outcome of canary releases.

use super::builder::EventBuilder;
use super::{ClusterEventKind, change_id};
use crate::state::cluster::ClusterState;
use peer_model::canary::traffic::TrafficCounts;
use peer_model::canary::{CanaryOutcome, STEP_ACTION};
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::services::rollout::Rollout;
use std::collections::BTreeSet;

/// The names of the attributes that describe one revision's traffic.
struct TrafficAttributes {
    total: &'static str,
    failed: &'static str,
    median_ms: &'static str,
    p95_ms: &'static str,
}

const STABLE: TrafficAttributes = TrafficAttributes {
    total: "stable.total",
    failed: "stable.failed",
    median_ms: "stable.median_ms",
    p95_ms: "stable.p95_ms",
};
const CANARY: TrafficAttributes = TrafficAttributes {
    total: "canary.total",
    failed: "canary.failed",
    median_ms: "canary.median_ms",
    p95_ms: "canary.p95_ms",
};

/// The releases whose outcome was already reported.
#[derive(Default)]
pub struct ReportedOutcomes {
    releases: BTreeSet<(ServiceId, RevisionId)>,
}

impl ReportedOutcomes {
    /// Returns the event for a release's outcome, if its report has one for the first time.
    pub fn events(
        &mut self,
        cluster: &ClusterState,
        service: ServiceId,
        id: RevisionId,
    ) -> Vec<EventBuilder> {
        let report = cluster.store.canary_report(service, id);
        let Some((report, outcome)) = report.and_then(|report| Some((report, report.outcome?)))
        else {
            // The report was deleted, or its release is still in progress.
            self.releases.remove(&(service, id));
            return Vec::new();
        };
        let Some(event) = event(cluster, outcome.action(), service, id) else {
            return Vec::new();
        };

        let is_new = self.releases.insert((service, id));
        if !is_new {
            return Vec::new();
        }

        let policy = cluster.specs.get(id).and_then(|spec| spec.canary.as_ref());
        let steps = policy.map_or(&[][..], |policy| &policy.steps[..]);
        let (verdict, summary) = report.conclusion(steps, outcome == CanaryOutcome::Promoted);

        let event = event
            .with("step", u32::from(report.step) + 1)
            .with("verdict", verdict)
            .with("message", &summary);
        let event = with_traffic(event, STABLE, &report.stable_counts);
        vec![with_traffic(event, CANARY, &report.canary_counts)]
    }
}

/// Returns the event for a step whose share has started to apply.
pub fn step_event(
    cluster: &ClusterState,
    old: Option<&Rollout>,
    rollout: &Rollout,
) -> Option<EventBuilder> {
    let canary = rollout.newly_running_step(old)?;
    let event = event(cluster, STEP_ACTION, rollout.service, canary.id)?;
    Some(
        event
            .with("step", u32::from(canary.step) + 1)
            .with("percent", canary.percent)
            .with("message", &rollout.message),
    )
}

/// Starts an event about the release `id`. Returns `None` if the service was removed.
fn event(
    cluster: &ClusterState,
    action: &'static str,
    service: ServiceId,
    id: RevisionId,
) -> Option<EventBuilder> {
    let service = cluster.store.service(service)?;
    let event = EventBuilder::new(ClusterEventKind::Rollout, action, service.public_id());
    Some(
        event
            .with("name", &service.name)
            .with("change", change_id(id)),
    )
}

fn with_traffic(
    event: EventBuilder,
    names: TrafficAttributes,
    counts: &TrafficCounts,
) -> EventBuilder {
    let quantile_ms = |quantile| match counts.latency.quantile_ms(quantile) {
        Some(ms) => format!("{ms:.1}"),
        None => String::new(),
    };

    event
        .with(names.total, counts.total())
        .with(names.failed, counts.failed())
        .with(names.median_ms, quantile_ms(0.5))
        .with(names.p95_ms, quantile_ms(0.95))
}
