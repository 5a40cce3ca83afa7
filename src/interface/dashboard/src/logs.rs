//! Endpoints for following and searching the logs of a stack, a service or a task. They require
//! the token, because logs may contain secrets.

use super::DashboardState;
use crate::stream::KEEP_ALIVE;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::stream::{self, StreamExt};
use peer_api::{ApiError, ApiResult};
use peer_model::ids::{PublicId, TaskId};
use peer_operations::SnapshotScope;
use peer_operations::logs::{
    LogItem, LogOrigin, LogPattern, LogReader, LogRequest, LogStream, LogTarget,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum number of clients that follow logs. Each has a stream from every node of its service.
pub const MAX_FOLLOWERS: usize = 32;
/// Number of past lines requested from each container.
const LINES_PER_CONTAINER: u64 = 50;
/// Number of past matches requested from each container.
const MATCHES_PER_CONTAINER: u64 = 500;
/// Maximum number of lines in an event.
const MAX_LINES: usize = 200;
/// Maximum length of a line. Longer lines are truncated.
const MAX_LINE_CHARS: usize = 2_000;
/// The pause before each batch. It limits the rate of lines, so that a browser stays responsive.
const BATCH_INTERVAL: Duration = Duration::from_millis(25);

/// Log items in the form that the web UI reads.
#[derive(Default)]
struct Rows {
    lines: Vec<Value>,
    errors: Vec<Value>,
}

impl Rows {
    fn push(&mut self, item: LogItem) {
        match item {
            LogItem::Line(line) => {
                let text = String::from_utf8_lossy(&line.text);
                let text: String = text.trim_end().chars().take(MAX_LINE_CHARS).collect();
                let task = line.task.to_string();
                let at = line.at_ns / 1_000_000;
                self.lines
                    .push(json!({"task": task, "at": at, "stderr": line.stderr, "text": text}));
            }
            LogItem::Error { task, reason } => self
                .errors
                .push(json!({"task": task.to_string(), "reason": reason})),
        }
    }

    /// Returns an event for the errors and one for the lines, unless there are none.
    fn into_events(self) -> impl Iterator<Item = Event> {
        let lists = [("errors", self.errors), ("lines", self.lines)]
            .into_iter()
            .filter(|(_, rows)| !rows.is_empty());
        lists.map(|(name, rows)| {
            Event::default()
                .event(name)
                .data(Value::from(rows).to_string())
        })
    }
}

/// The query of each endpoint.
#[derive(Deserialize)]
pub struct LogQuery {
    /// Selects the lines that contain this text, in upper or lower case.
    search: Option<String>,
}

impl LogQuery {
    fn to_request(&self) -> Result<LogRequest, ApiError> {
        let pattern = self.search.as_deref().map(LogPattern::containing);
        let pattern = pattern
            .transpose()
            .map_err(|error| ApiError::invalid(error.to_string()))?;
        let tail = if pattern.is_some() {
            MATCHES_PER_CONTAINER
        } else {
            LINES_PER_CONTAINER
        };

        Ok(LogRequest {
            follow: true,
            tail: Some(tail),
            pattern,
            ..LogRequest::all_lines()
        })
    }
}

/// Handles `GET /logs/stacks/NAME`.
pub async fn stack(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(name): Path<String>,
    Query(query): Query<LogQuery>,
) -> ApiResult {
    follow(&dashboard, &headers, LogTarget::Stack(name), &query).await
}

/// Handles `GET /logs/services/ID`.
pub async fn service(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(id): Path<PublicId>,
    Query(query): Query<LogQuery>,
) -> ApiResult {
    follow(&dashboard, &headers, LogTarget::Service(id), &query).await
}

/// Handles `GET /logs/tasks/ID`.
pub async fn task(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(id): Path<TaskId>,
    Query(query): Query<LogQuery>,
) -> ApiResult {
    follow(&dashboard, &headers, LogTarget::Task(id), &query).await
}

/// Sends the latest lines and all new ones as server-sent events, until `target` is removed.
async fn follow(
    dashboard: &DashboardState,
    headers: &HeaderMap,
    target: LogTarget,
    query: &LogQuery,
) -> ApiResult {
    dashboard.authorizer.require_token(headers)?;
    let request = query.to_request()?;

    let Ok(permit) = dashboard.log_followers.clone().try_acquire_owned() else {
        let text = format!(
            "{MAX_FOLLOWERS} dashboards already follow logs on this node: close one, or use \
             another node's dashboard"
        );
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text));
    };

    let agent = dashboard.agent.clone();
    let snapshot = agent.select(SnapshotScope::ALL, target.selection()).await?;
    if !target.exists_in(&snapshot) {
        return Err(ApiError::not_found("there are no such logs"));
    }

    // The reader ends when its receiver is dropped, so nothing needs to cancel it.
    let reader = LogReader::new(target, request, agent, dashboard.logs.clone());
    let items = reader.spawn(snapshot, name_node, CancellationToken::new());

    // The stream owns the permit, so it is released when the client disconnects.
    let batches = stream::unfold((items, permit), |(mut items, permit)| async {
        let rows = next_batch(&mut items).await?;
        Some((stream::iter(rows.into_events()), (items, permit)))
    });

    let events = batches.flatten().map(Ok::<_, !>);
    Ok(Sse::new(events)
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE))
        .into_response())
}

/// Adds the hostname to the reason of an error.
fn name_node(item: LogItem, origin: &LogOrigin) -> LogItem {
    match item {
        LogItem::Error { task, reason } => LogItem::Error {
            task,
            reason: format!("node {}: {reason}", origin.hostname),
        },
        line => line,
    }
}

/// Waits for the next items. Returns `None` when the logs have ended.
async fn next_batch(items: &mut LogStream) -> Option<Rows> {
    tokio::time::sleep(BATCH_INTERVAL).await;

    let mut batch = Vec::new();
    if items.recv_many(&mut batch, MAX_LINES).await == 0 {
        return None;
    }

    let mut rows = Rows::default();
    for item in batch {
        rows.push(item);
    }
    Some(rows)
}
