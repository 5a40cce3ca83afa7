//! On-demand dashboard endpoints: a node's network view and a service's recent logs.
//!
//! This data changes constantly and few clients need it, so it is not part of the update stream.

use super::DashboardState;
use crate::node_stats::PeerReachability;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use peer_api::logs::{LogItem, LogLine, LogRequest, merge};
use peer_api::{ApiError, ApiResult, Selection, Snapshot, SnapshotScope, ok};
use peer_model::ids::{NodeId, ServiceId};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of lines requested from each container.
const LINES_PER_CONTAINER: u64 = 50;
/// Maximum number of lines in the response.
const MAX_LINES: usize = 200;
/// Maximum length of a line. Longer lines are truncated.
const MAX_LINE_CHARS: usize = 2_000;
/// Timeout for collecting logs. After it, the response is marked as incomplete.
const LOGS_TIMEOUT: Duration = Duration::from_secs(3);

/// Handles `GET /network/NODE`. Returns that node's view of its peers (last contact, round-trip
/// time, suspicion), and the local node's view of that node.
pub async fn network(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(node): Path<NodeId>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    let (local_id, view) =
        dashboard.agent.query(move |core| (core.query().cluster().node, core.query().node(node))).await?;
    let view = view.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))?;
    let remote_view = match view.description {
        Some(description) => {
            dashboard.node_stats.network(node, description.addr).await.map_err(|error| error.to_string())
        }
        None => Err("no description received from this node yet".to_owned()),
    };
    let local_view = if node == local_id { None } else { dashboard.node_stats.local_peers().await.ok() };
    let local_view = local_view.and_then(|peers| peers.into_iter().find(|peer| peer.node == node));
    ok(&json!({
        "peers": remote_view.as_ref().ok().map(|peers| peers.iter().map(row).collect::<Vec<_>>()),
        "error": remote_view.err(),
        "localView": local_view.as_ref().map(row),
    }))
}

fn row(peer: &PeerReachability) -> Value {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    json!({
        "node": peer.node.to_string(),
        "lastSeen": peer.last_seen.map(millis),
        "unresponsive": peer.unresponsive,
        "suspicionTimeout": peer.suspicion_timeout.map(millis),
        "rtt": peer.round_trip.map(|time| time.as_secs_f64() * 1_000.0),
    })
}

/// Handles `GET /logs/SERVICE`: returns the latest lines. Requires the token, because logs may
/// contain secrets.
pub async fn logs(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<ServiceId>,
) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;
    let selection = Selection::service(service);
    let snapshot =
        dashboard.agent.query(|core| Snapshot::capture_selection(core, SnapshotScope::ALL, selection)).await?;
    if !snapshot.services.iter().any(|view| view.service.id == service) {
        return Err(ApiError::not_found(format!("service {service} not found")));
    }
    let mut tasks_by_node: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
    for view in snapshot.tasks.iter().filter(|view| view.task.service == service) {
        if let Some(node) = view.task.node {
            tasks_by_node.entry(node).or_default().push(view.task.id);
        }
    }
    let streams = tasks_by_node.into_iter().filter_map(|(node, tasks)| {
        let addr = snapshot.node(node)?.description.as_ref()?.addr;
        let request = LogRequest {
            tasks,
            follow: false,
            stdout: true,
            stderr: true,
            since_ns: 0,
            until_ns: 0,
            tail: Some(LINES_PER_CONTAINER),
        };
        Some(dashboard.logs.open(node, addr, request))
    });
    let (out, mut items) = mpsc::channel(64);
    let (_, no_new_streams) = mpsc::unbounded_channel();
    tokio::spawn(merge(streams.collect(), no_new_streams, out));
    let (mut lines, mut errors): (Vec<LogLine>, Vec<Value>) = (Vec::new(), Vec::new());
    let reading = async {
        while let Some(item) = items.recv().await {
            match item {
                LogItem::Line(line) => lines.push(line),
                LogItem::Error { task, reason } => errors.push(json!({"task": task.to_string(), "reason": reason})),
            }
        }
    };
    let complete = tokio::time::timeout(LOGS_TIMEOUT, reading).await.is_ok();
    let first_line = lines.len().saturating_sub(MAX_LINES);
    let row = |line: &LogLine| {
        let text = String::from_utf8_lossy(&line.text);
        let text: String = text.trim_end().chars().take(MAX_LINE_CHARS).collect();
        json!({"task": line.task.to_string(), "at": line.at_ns / 1_000_000, "stderr": line.stderr, "text": text})
    };
    ok(&json!({
        "lines": lines.iter().skip(first_line).map(row).collect::<Vec<_>>(),
        "errors": errors,
        "complete": complete,
    }))
}
