//! Endpoints for the last hour of CPU and memory usage of a node or a service, and for the
//! current usage of a stack.
//!
//! Each node stores only its own history, so a request collects it from the nodes. The number of
//! nodes, the concurrency and the time are limited. The response lists the nodes that are missing.

use super::DashboardState;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use futures_util::future::join_all;
use peer_api::{ApiError, ApiResult, ok};
use peer_core::Query;
use peer_core::view::NodeView;
use peer_model::ids::{NodeId, PublicId, ServiceId};
use peer_model::limits::MAX_DIRECT_PUSH_NODES;
use peer_model::nodes::Liveness;
use peer_operations::node_stats::{INTERVAL, UsageHistory};
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::timeout;

/// Maximum number of concurrent requests to nodes, over all clients.
pub const MAX_FETCHES: usize = 32;
/// Maximum number of nodes from which one history is collected.
const MAX_NODES: usize = 500;
/// Timeout for collecting one history.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The history of a node or a service. `at`, `cpu` and `memory` have the same length.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UsageChart {
    /// Milliseconds between two points.
    interval: u128,
    /// Milliseconds since the Unix epoch.
    at: Vec<u128>,
    /// Millicores.
    cpu: Vec<Option<u32>>,
    /// Bytes.
    memory: Vec<Option<u64>>,
    /// The machine's capacity, in the same unit. Like `memory_total`, only a node's chart has it.
    cpu_total: Option<u64>,
    memory_total: Option<u64>,
    /// True if the values come from the demo engine, which runs no real containers.
    simulated: bool,
    missing: Vec<MissingNode>,
}

#[derive(Serialize)]
struct MissingNode {
    node: String,
    name: String,
    reason: String,
}

/// Handles `GET /usage/nodes/NODE`.
pub async fn node(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(node): Path<NodeId>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let view = dashboard
        .agent
        .query(move |core| core.query().node(node))
        .await?;
    let view = view.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))?;

    let mut chart = collect(&dashboard, std::slice::from_ref(&view), None).await;
    // The history describes the whole machine, whose capacity can differ from the engine's.
    if let Some(description) = view.description.filter(|_| chart.missing.is_empty())
        && let Ok(usage) = dashboard.node_stats.usage(node, description.addr).await
    {
        let engine_millicores = description.nano_cpus / 1_000_000;
        chart.cpu_total = Some(usage.cpu.map_or(engine_millicores, |cpu| cpu.total));
        chart.memory_total = usage.memory.map(|memory| memory.total);
    }

    ok(&chart)
}

/// Handles `GET /usage/services/SERVICE`.
pub async fn service(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<ServiceId>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let found = dashboard.agent.query(move |core| {
        let id = core.query().service(service)?.service.public_id();
        Some((id, nodes_with_history(core.query(), service)))
    });
    let Some((id, nodes)) = found.await? else {
        return Err(ApiError::not_found(format!("service {service} not found")));
    };

    ok(&collect(&dashboard, &nodes, Some(id)).await)
}

/// Handles `GET /usage/stacks/NAME`.
pub async fn stack(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(name): Path<String>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let _permit = dashboard.usage_fetches.acquire().await;
    ok(&dashboard.node_stats.of_stack(&name).await?)
}

/// Returns the nodes that may have run a task of `service` in the last hour.
fn nodes_with_history(query: Query<'_>, service: ServiceId) -> Vec<NodeView> {
    let tasks = query.tasks_by_id(query.task_ids_of(service));
    let hosts: BTreeSet<NodeId> = tasks.iter().filter_map(|view| view.task.node).collect();

    let mut nodes = query.nodes();
    nodes.retain(|node| !node.spec.removed);

    // A node may have run a task whose record has been removed. A small cluster has links between
    // all nodes, so including the other nodes is cheap.
    let is_small = nodes.len() <= MAX_DIRECT_PUSH_NODES;
    nodes.retain(|node| hosts.contains(&node.id) || (is_small && node.liveness == Liveness::Alive));
    nodes
}

/// Adds up the histories of `nodes`: those of a service's tasks, or else of the whole machines.
async fn collect(
    dashboard: &DashboardState,
    nodes: &[NodeView],
    service: Option<PublicId>,
) -> UsageChart {
    let requests = nodes
        .iter()
        .take(MAX_NODES)
        .map(|node| timeout(TIMEOUT, fetch(dashboard, node, service)));
    let mut responses = join_all(requests).await.into_iter();

    let mut total = UsageHistory::default();
    let mut missing = Vec::new();
    for node in nodes {
        let reason = match responses.next() {
            Some(Ok(Ok(history))) => {
                total.add(&history);
                continue;
            }
            Some(Ok(Err(error))) => error.to_string(),
            Some(Err(_)) => format!("no response within {} s", TIMEOUT.as_secs()),
            None => format!("a chart includes at most {MAX_NODES} nodes"),
        };

        let name = node
            .description
            .as_ref()
            .map_or_else(|| node.id.to_string(), |d| d.hostname.clone());
        missing.push(MissingNode {
            node: node.id.to_string(),
            name,
            reason,
        });
    }

    to_chart(&total, missing)
}

/// Gives the points of a history their times. The newest point is at the last full interval.
fn to_chart(total: &UsageHistory, missing: Vec<MissingNode>) -> UsageChart {
    let interval = INTERVAL.as_millis();
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let newest = now.unwrap_or_default().as_millis() / interval * interval;

    UsageChart {
        interval,
        at: (0..total.points.len())
            .rev()
            .map(|age| newest.saturating_sub(age as u128 * interval))
            .collect(),
        cpu: total.points.iter().map(|point| point.millicores).collect(),
        memory: total
            .points
            .iter()
            .map(|point| point.memory_kib.map(|kib| u64::from(kib) * 1024))
            .collect(),
        cpu_total: None,
        memory_total: None,
        simulated: total.is_simulated,
        missing,
    }
}

async fn fetch(
    dashboard: &DashboardState,
    node: &NodeView,
    service: Option<PublicId>,
) -> anyhow::Result<UsageHistory> {
    anyhow::ensure!(
        node.is_self || node.liveness != Liveness::Down,
        "the node is down"
    );
    let Some(description) = &node.description else {
        anyhow::bail!("no description received from this node yet")
    };

    let _permit = dashboard.usage_fetches.acquire().await?;
    Ok(dashboard
        .node_stats
        .history(node.id, description.addr, service)
        .await?)
}
