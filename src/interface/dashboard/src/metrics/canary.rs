//! Metrics of canary releases.

use super::scrape::{Labels, Scrape, labels};
use peer_api_types::{CanaryStatus, RevisionTraffic};
use peer_core::view::ServiceView;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::atomic::AtomicU64;

/// Adds each service's canary release, from its start until the service's next update.
pub fn releases(scrape: &mut Scrape, services: &[ServiceView]) {
    let current = services.iter().filter(|view| {
        view.rollout
            .as_ref()
            .is_some_and(|rollout| rollout.canary.is_some())
    });
    let releases: Vec<(&str, &CanaryStatus)> = current
        .filter_map(|view| Some((view.service.name.as_str(), view.canary.as_ref()?)))
        .collect();

    progress(scrape, &releases);
    traffic(scrape, &releases);
}

/// Adds the state of each release. `releases` has the name of each service, and its release.
fn progress(scrape: &mut Scrape, releases: &[(&str, &CanaryStatus)]) {
    let info = releases.iter().map(|(service, status)| {
        let labels = labels(&[
            ("service", service),
            ("state", &status.state),
            ("verdict", &status.verdict),
        ]);
        (labels, 1)
    });
    scrape.gauges(
        "service_canary_info",
        "Always 1; the `state` and the `verdict` of the canary release of each `service`",
        info,
    );

    let per_service = |value: fn(&CanaryStatus) -> u64| {
        releases
            .iter()
            .map(move |(service, status)| (labels(&[("service", service)]), value(status)))
    };
    scrape.gauges(
        "service_canary_step",
        "The step of the canary release of each `service`, from 1",
        per_service(|status| status.step as u64 + 1),
    );
    scrape.gauges(
        "service_canary_traffic_percent",
        "The new revision's configured share of the traffic, by `service`",
        per_service(|status| status.percent.into()),
    );
}

/// Adds the requests, errors and latency of the stable and the new revision of each release.
fn traffic(scrape: &mut Scrape, releases: &[(&str, &CanaryStatus)]) {
    let mut revisions: Vec<(Labels, &RevisionTraffic)> = Vec::new();
    for (service, status) in releases {
        for (revision, traffic) in [("stable", &status.stable), ("canary", &status.canary)] {
            let labels = labels(&[("service", service), ("revision", revision)]);
            revisions.push((labels, traffic));
        }
    }

    let per_revision = |value: fn(&RevisionTraffic) -> u64| {
        revisions
            .iter()
            .map(move |(labels, traffic)| (labels.clone(), value(traffic)))
    };
    scrape.gauges(
        "service_canary_requests",
        "Requests and connections of this step on which the verdict is based, by `service` and \
         `revision`: stable or canary",
        per_revision(|traffic| traffic.total),
    );
    scrape.gauges(
        "service_canary_errors",
        "Requests and connections of this step that failed, by `service` and `revision`",
        per_revision(|traffic| traffic.failed),
    );

    let latency = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    for (revision, traffic) in &revisions {
        for (percentile, ms) in [("50", traffic.median_ms), ("95", traffic.p95_ms)] {
            let Some(ms) = ms else { continue };
            let series = [revision.clone(), labels(&[("percentile", percentile)])].concat();
            latency.get_or_create(&series).set(ms / 1e3);
        }
    }
    scrape.add(
        "service_canary_latency_seconds",
        "Latency of the requests of this step, by `service`, `revision` and `percentile`: 50 or \
         95",
        latency,
    );
}
