//! Handlers for `/services/ID/logs` and `/tasks/ID/logs`.
//!
//! Log lines from all nodes are merged into Docker's multiplexed stream. An unreachable node
//! produces one error line and does not affect the other nodes' lines.

use crate::backend::{Backend, Selection, Snapshot, SnapshotScope};
use crate::handlers::service::invalid_parameter;
use crate::logs::{LogItem, LogRequest, LogSource, LogStream, merge};
use crate::render::task::{TaskRow, rows};
use crate::request::{ParsedRequest, Query};
use crate::response::{ApiError, ApiResult};
use crate::{Api, ApiVersion, lookup};
use axum::body::{Body, Bytes};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use peer_core::view::{NodeView, TaskView};
use peer_model::ids::{NodeId, PublicId, TaskId};
use peer_model::node::Liveness;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often a `follow` request checks for new tasks and recovered nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a node that failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Capacity of the channels toward the client.
const FRAME_QUEUE_CAPACITY: usize = 64;
/// The first API version that has a separate content type for multiplexed streams.
const MULTIPLEXED_TYPE_VERSION: ApiVersion = ApiVersion { major: 1, minor: 42 };

#[derive(Clone, Copy)]
enum LogTarget {
    Service(PublicId),
    Task(TaskId),
}

impl LogTarget {
    fn includes(self, view: &TaskView) -> bool {
        match self {
            LogTarget::Service(id) => view.service_id == id,
            LogTarget::Task(id) => view.task.id == id,
        }
    }
}

/// Handles `GET /services/ID/logs`.
pub async fn service_logs(api: &Api, reference: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.backend.select(SnapshotScope::ALL, Selection::service(reference)).await?;
    let service = lookup::service(&snapshot, reference)?;
    let tty = service.spec.task.container.tty;
    stream_logs(api, LogTarget::Service(service.service.public_id()), snapshot.clone(), tty, call)
}

/// Handles `GET /tasks/ID/logs`.
pub async fn task_logs(api: &Api, reference: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.backend.select(SnapshotScope::ALL, Selection::Task(reference.to_owned())).await?;
    let (task, tty) = {
        let all_rows: Vec<TaskRow<'_>> = snapshot.tasks.iter().flat_map(rows).collect();
        let row = lookup::find(
            &all_rows,
            peer_api_types::ResourceKind::Task,
            reference,
            |row| row.id.to_string(),
            |row| row.name() == reference,
        )?;
        (row.view.task.id, row.view.spec.as_ref().is_some_and(|spec| spec.task.container.tty))
    };
    stream_logs(api, LogTarget::Task(task), snapshot, tty, call)
}

fn stream_logs(api: &Api, target: LogTarget, snapshot: Snapshot, tty: bool, call: &ParsedRequest) -> ApiResult {
    let params = LogParams::parse(&call.query, tty)?;
    let (frames, receiver) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    let reader = LogReader {
        target,
        params,
        backend: api.backend.clone(),
        source: api.deps.logs.clone(),
        nodes: BTreeMap::new(),
        tasks: BTreeMap::new(),
    };
    tokio::spawn(reader.run(snapshot, frames, api.stop.clone()));
    let body = futures_util::stream::unfold(receiver, |mut receiver: mpsc::Receiver<Vec<u8>>| async {
        let frame = receiver.recv().await?;
        Some((Ok::<_, std::convert::Infallible>(Bytes::from(frame)), receiver))
    });
    let mut response = Response::new(Body::from_stream(body));
    let has_multiplexed_type = call.version.is_none_or(|version| version >= MULTIPLEXED_TYPE_VERSION);
    let content_type = if has_multiplexed_type && !tty {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(response)
}

/// The parameters of a logs request.
#[derive(Debug, Clone)]
struct LogParams {
    /// Template for the per-node requests. Its task list is empty.
    request: LogRequest,
    timestamps: bool,
    details: bool,
    /// The container has a TTY, so the output is not framed.
    tty: bool,
}

impl LogParams {
    fn parse(query: &Query, tty: bool) -> Result<Self, ApiError> {
        let request = LogRequest {
            tasks: Vec::new(),
            follow: query.flag("follow"),
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
            since_ns: parse_timestamp(query, "since").map_err(|error| {
                invalid_parameter(format!("could not parse since timestamp: {}", error.body.message))
            })?,
            until_ns: parse_timestamp(query, "until")?,
            tail: match query.text("tail") {
                None | Some("all") => None,
                Some(text) if text.starts_with('-') => {
                    return Err(invalid_parameter("negative tail values not supported"));
                }
                Some(text) => Some(
                    text.parse().map_err(|_| invalid_parameter("tail value must be a positive integer or \"all\""))?,
                ),
            },
        };
        if !request.stdout && !request.stderr {
            return Err(invalid_parameter("Bad parameters: you must choose at least one stream"));
        }
        Ok(Self { request, timestamps: query.flag("timestamps"), details: query.flag("details"), tty })
    }
}

/// Parses a timestamp parameter such as "1136073600.000000001" into nanoseconds. Returns 0 if it is
/// absent.
pub(super) fn parse_timestamp(query: &Query, key: &str) -> Result<u64, ApiError> {
    let Some(text) = query.text(key) else { return Ok(0) };
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9.9}");
    let parsed = seconds.parse::<u64>().ok().zip(nanos.parse::<u64>().ok());
    let total = parsed.and_then(|(seconds, nanos)| seconds.checked_mul(1_000_000_000)?.checked_add(nanos));
    total.ok_or_else(|| {
        ApiError::invalid(format!("invalid {key} {text:?}: expected a Unix timestamp such as 1136073600.5"))
    })
}

/// The background task that reads logs from all nodes and encodes them for one client.
struct LogReader {
    target: LogTarget,
    params: LogParams,
    backend: Arc<dyn Backend>,
    source: Arc<dyn LogSource>,
    nodes: BTreeMap<NodeId, NodeStreamState>,
    /// The tasks whose logs were already requested, with their node and service.
    tasks: BTreeMap<TaskId, (NodeId, PublicId)>,
}

/// The state of the log streams from one node.
#[derive(Default)]
struct NodeStreamState {
    /// Timestamp of the latest line, in nanoseconds. 0 before the first line.
    last_line_ns: u64,
    /// The last error reported to the client.
    last_error: String,
    /// When to retry after a failure.
    retry_at: Option<Instant>,
    /// Has strong references while a stream from this node is open.
    open: Weak<()>,
}

impl LogReader {
    async fn run(mut self, snapshot: Snapshot, frames: mpsc::Sender<Vec<u8>>, stop: CancellationToken) {
        // This channel is unbounded to avoid a deadlock: `merge` accepts no new stream while it
        // waits for this task to read.
        let (new_streams, new_stream_receiver) = mpsc::unbounded_channel();
        let (out, mut items) = mpsc::channel(FRAME_QUEUE_CAPACITY);
        let initial_streams = self.open_streams(&snapshot, true);
        drop(snapshot);
        tokio::spawn(merge(initial_streams, new_stream_receiver, out));
        let mut new_streams = Some(new_streams).filter(|_| self.params.request.follow);
        let mut next_poll = Instant::now() + POLL_INTERVAL;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = frames.closed() => return,
                item = items.recv() => match item {
                    None => return,
                    Some(item) => {
                        if let Some(frame) = self.frame(item)
                            && frames.send(frame).await.is_err()
                        {
                            return;
                        }
                    }
                },
                () = tokio::time::sleep_until(next_poll), if new_streams.is_some() => {
                    next_poll = Instant::now() + POLL_INTERVAL;
                    match self.poll_tasks().await {
                        None => new_streams = None,
                        Some(streams) => {
                            for stream in streams {
                                if let Some(new_streams) = &new_streams
                                    && new_streams.send(stream).is_err()
                                {
                                    return;
                                }
                            }
                        }
                    }
                }
            }
        }
    }

    /// Opens streams for new tasks and recovered nodes. Returns `None` if the service or task is
    /// gone, or the agent has stopped.
    async fn poll_tasks(&mut self) -> Option<Vec<LogStream>> {
        let selection = match self.target {
            LogTarget::Service(id) => Selection::service(id),
            LogTarget::Task(id) => Selection::Tasks([id].into()),
        };
        let snapshot = self.backend.select(SnapshotScope::ALL, selection).await.ok()?;
        let exists = match self.target {
            LogTarget::Service(id) => snapshot.services.iter().any(|view| view.service.public_id() == id),
            LogTarget::Task(id) => snapshot.tasks.iter().any(|view| view.task.id == id),
        };
        exists.then(|| self.open_streams(&snapshot, false))
    }

    /// Opens streams for the tasks that were not requested yet, and retries failed nodes that are
    /// alive.
    fn open_streams(&mut self, snapshot: &Snapshot, is_initial: bool) -> Vec<LogStream> {
        // For each node: the request, and whether it is a retry after a failure.
        let mut requests: BTreeMap<NodeId, (LogRequest, bool)> = BTreeMap::new();
        let target = self.target;
        for view in snapshot.tasks.iter().filter(|view| target.includes(view)) {
            // An unassigned task has no logs.
            let Some(node) = view.task.node else { continue };
            let state = self.nodes.entry(node).or_default();
            let retry = state.retry_at.is_some_and(|at| at <= Instant::now())
                && state.open.strong_count() == 0
                && snapshot.node(node).is_some_and(|node| node.liveness == Liveness::Alive);
            let known = self.tasks.insert(view.task.id, (node, view.service_id)).is_some();
            if known && !retry {
                continue;
            }
            let (request, _) = requests.entry(node).or_insert_with(|| (self.params.request.clone(), retry));
            request.tasks.push(view.task.id);
        }
        let mut streams = Vec::new();
        for (node, (mut request, retry)) in requests {
            let state = self.nodes.entry(node).or_default();
            if retry {
                state.retry_at = None;
            }
            if retry && state.last_line_ns > 0 {
                request.since_ns = request.since_ns.max(state.last_line_ns + 1);
            }
            // `tail` applies only to lines from before the request. New tasks and resumed streams
            // return all lines.
            if !is_initial && (!retry || state.last_line_ns > 0) {
                request.tail = None;
            }
            let open = match state.open.upgrade() {
                Some(open) => open,
                None => {
                    let open = Arc::new(());
                    state.open = Arc::downgrade(&open);
                    open
                }
            };
            streams.push(hold_while_open(self.open_node_stream(snapshot.node(node), node, request), open));
        }
        streams
    }

    fn open_node_stream(&self, view: Option<&NodeView>, node: NodeId, request: LogRequest) -> LogStream {
        let addr = view.and_then(|view| view.description.as_ref()).map(|description| description.addr);
        match addr.filter(|_| view.is_some_and(|view| view.is_self || view.liveness != Liveness::Down)) {
            Some(addr) => self.source.open(node, addr, request),
            None => {
                let (out, stream) = mpsc::channel(1);
                if let Some(task) = request.tasks.first() {
                    // This cannot fail: the new channel has capacity for one item.
                    let _ = out.try_send(LogItem::Error { task: *task, reason: "the node is down".to_owned() });
                }
                stream
            }
        }
    }

    /// Encodes an item for the client. Returns `None` for a repeated error or an unknown task.
    fn frame(&mut self, item: LogItem) -> Option<Vec<u8>> {
        let (task, stderr, at_ns, text) = match item {
            LogItem::Line(line) => (line.task, line.stderr, line.at_ns, line.text),
            LogItem::Error { task, reason } => {
                let (node, _) = self.tasks.get(&task)?;
                let state = self.nodes.entry(*node).or_default();
                state.retry_at = Some(Instant::now() + RETRY_DELAY);
                if state.last_error == reason {
                    return None;
                }
                state.last_error.clone_from(&reason);
                let text = format!("peer: logs from node {node} are incomplete: {reason}\n");
                (task, true, 0, text.into_bytes())
            }
        };
        let (node, service) = *self.tasks.get(&task)?;
        if at_ns > 0 {
            let state = self.nodes.entry(node).or_default();
            state.last_line_ns = state.last_line_ns.max(at_ns);
        }
        let mut message = Vec::with_capacity(text.len() + 160);
        if self.params.timestamps {
            message.extend_from_slice(rfc3339_nanos(at_ns).as_bytes());
            message.push(b' ');
        }
        // The client prints TTY output as it is and would not strip the details.
        if self.params.details && !self.params.tty {
            let details = format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task} "
            );
            message.extend_from_slice(details.as_bytes());
        }
        message.extend_from_slice(&text);
        if self.params.tty {
            return Some(message);
        }
        // A line is far smaller than 4 GiB.
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
        let mut frame = vec![if stderr { 2 } else { 1 }, 0, 0, 0];
        frame.extend_from_slice(&length);
        frame.append(&mut message);
        Some(frame)
    }
}

/// Forwards `stream` and holds `open` until the stream ends.
fn hold_while_open(mut stream: LogStream, open: Arc<()>) -> LogStream {
    let (out, forwarded) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    tokio::spawn(async move {
        let _open = open;
        loop {
            let item = tokio::select! {
                item = stream.recv() => item,
                () = out.closed() => return,
            };
            let Some(item) = item else { return };
            if out.send(item).await.is_err() {
                return;
            }
        }
    });
    forwarded
}

/// Formats a timestamp with exactly nine fractional digits, as Docker does.
fn rfc3339_nanos(at_ns: u64) -> String {
    let at = jiff::Timestamp::from_nanosecond(i128::from(at_ns)).unwrap_or_default();
    format!("{at:.9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        Query::from_uri(&format!("/x?{text}").parse().unwrap()).unwrap()
    }

    #[test]
    fn timestamps_parse_and_format_with_nanoseconds() {
        assert_eq!(parse_timestamp(&query("since=12.5"), "since").unwrap(), 12_500_000_000);
        assert_eq!(parse_timestamp(&query("since=12.000000001"), "since").unwrap(), 12_000_000_001);
        assert_eq!(parse_timestamp(&query("since=12"), "since").unwrap(), 12_000_000_000);
        assert_eq!(parse_timestamp(&query(""), "since").unwrap(), 0);
        assert!(
            parse_timestamp(&query("since=yesterday"), "since").unwrap_err().body.message.contains("invalid since")
        );
        assert_eq!(rfc3339_nanos(1_795_379_847_953_532_810), "2026-11-22T20:37:27.953532810Z");
        assert_eq!(rfc3339_nanos(1_000_000_000), "1970-01-01T00:00:01.000000000Z");
    }

    #[test]
    fn log_params_are_parsed_like_docker() {
        let params = LogParams::parse(&query("stdout=1&follow=1&tail=5&details=1"), false).unwrap();
        assert_eq!((params.request.follow, params.request.stderr, params.request.tail), (true, false, Some(5)));
        assert_eq!(LogParams::parse(&query("stdout=1&tail=all"), false).unwrap().request.tail, None);
        assert!(LogParams::parse(&query("tail=5"), false).unwrap_err().body.message.contains("at least one stream"));
    }
}
