//! On-demand dashboard endpoints: a node's network view, the plan of its drain, the crashes of a
//! service and the charts of its canary release.
//!
//! This data changes constantly and few clients need it, so it is not part of the update stream.

use super::DashboardState;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use peer_api::{ApiError, ApiResult, ok};
use peer_api_types::CanaryStatus;
use peer_core::view::RevisionView;
use peer_model::ids::{NodeId, PublicId, ServiceId};
use peer_model::services::rollout::Rollout;
use peer_model::spec;
use peer_operations::node_stats::PeerReachability;
use peer_operations::{SnapshotScope, drain};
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

    let mut local_view = None;
    if node != local_id
        && let Ok(peers) = dashboard.node_stats.local_peers().await
    {
        local_view = peers.into_iter().find(|peer| peer.node == node);
    }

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

/// Handles `GET /drain-plan/NODE`: returns what a drain would do. Requires the token.
pub async fn drain_plan(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(node): Path<NodeId>,
) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;

    let snapshot = dashboard.agent.snapshot(SnapshotScope::ALL).await?;
    ok(&drain::plan(&snapshot, node))
}

/// Handles `GET /crashes/SERVICE`. Requires the token, because a crash has lines of the log.
pub async fn crashes(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<PublicId>,
) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;
    ok(&dashboard.crashes.list(service).await?)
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

    let found = dashboard.agent.query(move |core| {
        let query = core.query();
        Some(ReleaseRecords {
            status: query.canary(service)?,
            rollout: query.service(service)?.rollout,
            revisions: query.revisions(service),
        })
    });
    let Some(records) = found.await? else {
        return Err(ApiError::not_found(format!(
            "service {service} has no canary release"
        )));
    };

    ok(&records.into_release())
}

/// What the core has about a service's latest canary release.
struct ReleaseRecords {
    status: CanaryStatus,
    /// The service's latest rollout, which may belong to a later update.
    rollout: Option<Rollout>,
    /// The service's revisions, oldest first.
    revisions: Vec<RevisionView>,
}

impl ReleaseRecords {
    fn into_release(self) -> Release {
        let Self {
            status,
            rollout,
            revisions,
        } = self;

        // `later` starts with the revision that started the release, if that one is retained.
        let started = revisions.iter().position(|view| {
            view.canary
                .as_ref()
                .is_some_and(|canary| canary.change == status.change)
        });
        let (earlier, later) = revisions.split_at(started.unwrap_or(revisions.len()));
        let canary = later.first();

        // Only the release's own rollout names the stable revision, and a later update replaces it.
        let release_id = canary.map(|view| view.revision.id);
        let rollout = rollout.filter(|rollout| {
            rollout
                .canary
                .as_ref()
                .is_some_and(|canary| Some(canary.id) == release_id)
        });
        let stable_id = rollout.as_ref().and_then(|rollout| rollout.from);
        let stable = earlier
            .iter()
            .find(|view| Some(view.revision.id) == stable_id);

        // An update during the release can change the policy, so the thresholds are those of the
        // rollout's current target.
        let target_id = rollout
            .filter(|rollout| rollout.active_canary().is_some())
            .map(|rollout| rollout.to);
        let target = later
            .iter()
            .find(|view| Some(view.revision.id) == target_id);

        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Release {
            status,
            stable_revision: stable.map(describe_revision),
            canary_revision: canary.map(describe_revision),
            thresholds: target.or(canary).and_then(thresholds),
            now: millis(now.unwrap_or_default()),
        }
    }
}

fn describe_revision(view: &RevisionView) -> Value {
    let spec = spec::parse(&view.revision.spec_json).ok();
    let image = spec.map(|spec| spec.task.container.image);
    json!({"Number": view.revision.id.number(), "Image": image})
}

/// Returns the limits of a revision's canary analysis, if it has one.
fn thresholds(view: &RevisionView) -> Option<Value> {
    let spec = spec::parse(&view.revision.spec_json).ok()?;
    let limits = spec.canary?.analysis?;

    Some(json!({
        "MaxErrorIncrease": limits.max_error_increase,
        "MaxLatencyRatio": limits.max_latency_ratio,
    }))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
