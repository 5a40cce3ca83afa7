//! `GET /metrics` in the OpenMetrics text format, for Prometheus.
//!
//! `notices` and `recorder` accumulate counters and histograms from the start of the agent.
//! `sampled` reads everything else at scrape time. `scrape` collects and encodes them.

mod notices;
mod recorder;
mod sampled;
mod scrape;

pub use notices::NoticeCounters;
pub use recorder::MetricsRecorder;

use super::DashboardState;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use peer_api::{ApiResult, Snapshot, SnapshotScope};
use scrape::Scrape;
use std::sync::Arc;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Handles `GET /metrics`.
pub async fn serve(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    let (snapshot, health) =
        dashboard.agent.query(|core| (Snapshot::capture(core, SnapshotScope::ALL), core.query().health())).await?;
    let mut scrape = Scrape::new();
    sampled::cluster(&mut scrape, &snapshot);
    sampled::health(&mut scrape, &health, &snapshot);
    dashboard.counters.add_to(&mut scrape);
    sampled::mesh(&mut scrape, &dashboard.mesh.view(), &snapshot);
    dashboard.recorder.add_to(&mut scrape);
    sampled::process(&mut scrape);
    Ok(([(CONTENT_TYPE, OPENMETRICS)], scrape.encode()).into_response())
}
