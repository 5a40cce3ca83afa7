//! Events for the steps and the outcome of canary releases.

use super::builder::EventBuilder;
use super::{ClusterEventKind, change_id};
use crate::cluster::ClusterState;
use peer_model::canary::STEP_ACTION;
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::traffic::TrafficCounts;
use std::collections::BTreeSet;

/// The releases whose outcome was already reported.
#[derive(Default)]
pub struct ReportedOutcomes(BTreeSet<(ServiceId, RevisionId)>);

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
            self.0.remove(&(service, id));
            return Vec::new();
        };
        let Some(event) =
            event(cluster, outcome.action(), service, id).filter(|_| self.0.insert((service, id)))
        else {
            return Vec::new();
        };
        let event = event
            .with("step", u32::from(report.step) + 1)
            .with("verdict", report.verdict.as_str());
        let event = with_traffic(
            event.with("message", &report.summary),
            STABLE,
            &report.stable_counts,
        );
        vec![with_traffic(event, CANARY, &report.canary_counts)]
    }
}

const STABLE: [&str; 4] = [
    "stable.total",
    "stable.failed",
    "stable.median_ms",
    "stable.p95_ms",
];
const CANARY: [&str; 4] = [
    "canary.total",
    "canary.failed",
    "canary.median_ms",
    "canary.p95_ms",
];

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
    names: [&'static str; 4],
    counts: &TrafficCounts,
) -> EventBuilder {
    let [total, failed, median, p95] = names;
    let quantile = |quantile| {
        counts
            .latency
            .quantile_ms(quantile)
            .map(|ms| format!("{ms:.1}"))
            .unwrap_or_default()
    };
    event
        .with(total, counts.total())
        .with(failed, counts.failed())
        .with(median, quantile(0.5))
        .with(p95, quantile(0.95))
}
