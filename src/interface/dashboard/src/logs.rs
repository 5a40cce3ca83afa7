//! Endpoint for following a service's logs. It requires the token, because logs may contain
//! secrets.

use super::DashboardState;
use crate::stream::KEEP_ALIVE;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::stream::{self, StreamExt};
use peer_api::{ApiError, ApiResult};
use peer_model::ids::ServiceId;
use peer_operations::logs::{LogItem, LogRequest, LogStream, read_service};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of clients that follow logs. Each has a stream from every node of its service.
pub const MAX_FOLLOWERS: usize = 32;
/// Number of past lines requested from each container.
const LINES_PER_CONTAINER: u64 = 50;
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

/// Handles `GET /logs/SERVICE/follow`: sends the latest lines and all new ones as server-sent
/// events, until the service is removed.
pub async fn follow(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(service): Path<ServiceId>,
) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;

    let Ok(permit) = dashboard.log_followers.clone().try_acquire_owned() else {
        let text = format!(
            "{MAX_FOLLOWERS} dashboards already follow logs on this node: close one, or use \
             another node's dashboard"
        );
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text));
    };

    let tail = Some(LINES_PER_CONTAINER);
    let request = LogRequest {
        tasks: Vec::new(),
        follow: true,
        stdout: true,
        stderr: true,
        since_ns: 0,
        until_ns: 0,
        tail,
    };
    let items = read_service(
        dashboard.agent.clone(),
        dashboard.logs.clone(),
        service,
        request,
    )
    .await?;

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
