//! On-demand dashboard endpoints: a node's network view and the charts of a canary release.
//!
//! This data changes constantly and few clients need it, so it is not part of the update stream.

use super::DashboardState;
use crate::node_stats::PeerReachability;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use peer_api::{ApiError, ApiResult, ok};
use peer_api_types::CanaryStatus;
use peer_core::view::RevisionView;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::spec;
use serde::Serialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Handles `GET /network/NODE`. Returns that node's view of its peers (last contact, round-trip
/// time, suspicion), and the local node's view of that node.
pub async fn network(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(node): Path<NodeId>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    let (local_id, view) = dashboard
        .agent
        .query(move |core| (core.query().cluster().node, core.query().node(node)))
        .await?;
    let view = view.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))?;
    let remote_view = match view.description {
        Some(description) => dashboard
            .node_stats
            .network(node, description.addr)
            .await
            .map_err(|error| error.to_string()),
        None => Err("no description received from this node yet".to_owned()),
    };
    let local_view = if node == local_id {
        None
    } else {
        dashboard.node_stats.local_peers().await.ok()
    };
    let local_view = local_view.and_then(|peers| peers.into_iter().find(|peer| peer.node == node));
    ok(&json!({
        "peers": remote_view.as_ref().ok().map(|peers| peers.iter().map(row).collect::<Vec<_>>()),
        "error": remote_view.err(),
        "localView": local_view.as_ref().map(row),
    }))
}

fn row(peer: &PeerReachability) -> Value {
    json!({
        "node": peer.node.to_string(),
        "lastSeen": peer.last_seen.map(millis),
        "unresponsive": peer.unresponsive,
        "suspicionTimeout": peer.suspicion_timeout.map(millis),
        "rtt": peer.round_trip.map(|time| time.as_secs_f64() * 1_000.0),
    })
}

/// The response to `GET /canary/SERVICE`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Release {
    #[serde(flatten)]
    status: CanaryStatus,
    stable_revision: Option<Value>,
    canary_revision: Option<Value>,
    thresholds: Option<Value>,
    /// This node's time in milliseconds since the Unix epoch, because the browser's may differ.
    now: u64,
}

/// Handles `GET /canary/SERVICE`: returns the latest canary release with its samples.
pub async fn canary(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<ServiceId>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    let find = move |core: &peer_core::Core| {
        let query = core.query();
        Some((
            query.canary(service)?,
            query.service(service)?.rollout,
            query.revisions(service),
        ))
    };
    let found = dashboard.agent.query(find).await?;
    let (status, rollout, revisions) = found
        .ok_or_else(|| ApiError::not_found(format!("service {service} has no canary release")))?;
    let started = revisions.iter().position(|view| {
        view.canary
            .as_ref()
            .is_some_and(|c| c.change == status.change)
    });
    let (earlier, later) = revisions.split_at(started.unwrap_or(revisions.len()));
    let canary = later.first();
    // Only the release's own rollout names the stable revision, and a later update replaces it.
    let release = canary.map(|view| view.revision.id);
    let rollout = rollout.filter(|rollout| {
        rollout
            .canary
            .as_ref()
            .is_some_and(|c| Some(c.id) == release)
    });
    let stable = rollout
        .as_ref()
        .and_then(|r| earlier.iter().find(|view| Some(view.revision.id) == r.from));
    let parse = |view: &RevisionView| spec::parse(&view.revision.spec_json).ok();
    let describe = |view: &RevisionView| json!({"Number": view.revision.id.number(), "Image": parse(view).map(|spec| spec.task.container.image)});
    // An update during the release can change the policy.
    let target = rollout
        .filter(|rollout| rollout.active_canary().is_some())
        .map(|rollout| rollout.to);
    let policy = later
        .iter()
        .find(|view| Some(view.revision.id) == target)
        .or(canary)
        .and_then(|view| parse(view)?.canary);
    let thresholds = policy.and_then(|policy| policy.analysis).map(
        |limits| json!({"MaxErrorIncrease": limits.max_error_increase, "MaxLatencyRatio": limits.max_latency_ratio}),
    );
    let now = millis(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default(),
    );
    ok(&Release {
        status,
        stable_revision: stable.map(describe),
        canary_revision: canary.map(describe),
        thresholds,
        now,
    })
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
