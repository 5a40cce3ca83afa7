//! `GET /metrics` in the OpenMetrics text format, for Prometheus.
//!
//! `notices` and `recorder` accumulate counters and histograms from the start of the agent.
//! The other modules read everything else at scrape time.
//! `scrape` collects and encodes them.

mod backups;
mod canary;
mod jobs;
mod network;
mod notices;
mod recorder;
mod routes;
mod sampled;
mod scrape;
mod standby;
mod usage;

pub use notices::NoticeCounters;
pub use recorder::MetricsRecorder;

use super::DashboardState;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use peer_api::ApiResult;
use peer_core::Core;
use peer_core::io::RequestError;
use peer_core::permissions::Territory;
use peer_core::view::{HealthView, HostCertificateView, RunSummary};
use peer_model::https::host::HostName;
use peer_model::nodes::disk::DiskSpace;
use peer_model::time::WallTime;
use peer_operations::{Snapshot, SnapshotScope};
use scrape::Scrape;
use std::collections::BTreeMap;
use std::sync::Arc;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The part of a scrape that comes from the core, read in one query.
struct CoreSample {
    snapshot: Snapshot,
    health: HealthView,
    table_sizes: Option<network::TableSizes>,
    disk_space: Option<DiskSpace>,
    certificates: BTreeMap<HostName, HostCertificateView>,
    runs: Vec<RunSummary>,
    cluster_backups: BTreeMap<String, WallTime>,
}

impl CoreSample {
    fn capture(core: &Core) -> Self {
        Self {
            snapshot: Snapshot::capture(core, SnapshotScope::STATUS),
            health: core.query().health(),
            table_sizes: core.query().network_table().map(network::table_sizes),
            disk_space: core.query().disk_space(),
            certificates: core.query().host_certificates(),
            runs: core.query().run_summaries(),
            cluster_backups: core.query().cluster_backup_times(),
        }
    }
}

/// Handles `GET /metrics`.
pub async fn serve(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    let token = crate::auth::bearer_token(&headers)
        .unwrap_or_default()
        .to_owned();
    let has_metrics_token = dashboard
        .agent
        .query(move |core| core.query().is_metrics_token(&token))
        .await?;
    dashboard
        .authorizer
        .authorize_metrics(&headers, has_metrics_token)?;

    let territory = dashboard.agent.territory().await?;
    let scrape = match territory.filter(|it| it.grant().is_limited()) {
        Some(territory) => scrape_stacks(&dashboard, &territory).await?,
        None => scrape_all(&dashboard).await?,
    };
    Ok(([(CONTENT_TYPE, OPENMETRICS)], scrape.encode()).into_response())
}

/// Returns the metrics of a client's stacks. The others describe the node, or sum over all stacks.
async fn scrape_stacks(
    dashboard: &DashboardState,
    territory: &Territory,
) -> Result<Scrape, RequestError> {
    let snapshot = dashboard.agent.snapshot(SnapshotScope::STATUS).await?;
    let certificates = dashboard.agent.https_snapshot().await?.host_certificates;

    let mut runs = dashboard
        .agent
        .query(|core| core.query().run_summaries())
        .await?;
    runs.retain(|summary| territory.sees_service(&summary.name));
    let mut traffic = dashboard.mesh.route_stats();
    traffic.retain(|stats| territory.sees_service(&stats.service));

    let mut usages = dashboard
        .node_stats
        .local_services()
        .await
        .unwrap_or_default();
    usages.retain(|usage| territory.sees_service(&usage.stats.name));

    let mut scrape = Scrape::new();
    add_objects(&mut scrape, &snapshot, &runs);
    usage::add(&mut scrape, &usages);
    routes::traffic(&mut scrape, &traffic);
    routes::certificates(&mut scrape, &certificates);
    Ok(scrape)
}

/// Adds the metrics of the nodes, services and volumes in `snapshot`.
fn add_objects(scrape: &mut Scrape, snapshot: &Snapshot, runs: &[RunSummary]) {
    sampled::cluster(scrape, snapshot);
    canary::releases(scrape, &snapshot.services);
    jobs::scheduled(scrape, runs);
    sampled::volumes(scrape, snapshot);
    standby::add(scrape, snapshot);
    backups::add(scrape, snapshot);
}

async fn scrape_all(dashboard: &DashboardState) -> Result<Scrape, RequestError> {
    let CoreSample {
        snapshot,
        health,
        table_sizes,
        disk_space,
        certificates,
        runs,
        cluster_backups,
    } = dashboard.agent.query(CoreSample::capture).await?;
    let router = dashboard.routers.local_stats().await;
    let mesh = dashboard.mesh.view();
    let usages = dashboard
        .node_stats
        .local_services()
        .await
        .unwrap_or_default();

    let mut scrape = Scrape::new();
    add_objects(&mut scrape, &snapshot, &runs);
    usage::add(&mut scrape, &usages);
    backups::add_cluster(&mut scrape, &cluster_backups);
    sampled::disk_space(&mut scrape, disk_space, &snapshot);
    sampled::health(&mut scrape, &health, &snapshot);
    scrape.gauge(
        "links",
        "Open QUIC connections to other nodes",
        dashboard.node_stats.link_count(),
    );
    scrape.counter(
        "port_forward_connections",
        "Connections that this node has forwarded to tasks for peer port-forward",
        dashboard.agent.condition().port_forwards(),
    );
    dashboard.counters.add_to(&mut scrape);
    sampled::mesh(&mut scrape, &mesh, &snapshot);
    routes::traffic(&mut scrape, &mesh.routes);
    routes::certificates(&mut scrape, &certificates);
    network::addresses(&mut scrape, &snapshot);
    network::router(&mut scrape, &snapshot, table_sizes, router.as_ref());
    dashboard.recorder.add_to(&mut scrape);
    sampled::images(&mut scrape);
    sampled::process(&mut scrape);
    Ok(scrape)
}
