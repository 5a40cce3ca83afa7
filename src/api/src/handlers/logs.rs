//! Handlers for `/services/ID/logs` and `/tasks/ID/logs`.
//!
//! Log lines from all nodes are merged into Docker's multiplexed stream. An unreachable node
//! produces one error line and does not affect the other nodes' lines.

use crate::backend::{Backend, Snapshot, Want};
use crate::request::{Call, Query};
use crate::logs::{LogAsk, LogItem, LogSource, LogStream, merge};
use crate::render::task::{Row, rows};
use crate::response::{Answer, Failure};
use crate::{Api, ApiVersion, lookup};
use axum::body::{Body, Bytes};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use peer_core::view::{NodeView, TaskView};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::Liveness;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often a `follow` request checks for new tasks and recovered nodes.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Delay before retrying a node that failed.
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// Capacity of the channels toward the client.
const WAITING_FRAMES: usize = 64;
/// The first API version that has a separate content type for multiplexed streams.
const NAMED_STREAMS: ApiVersion = ApiVersion { major: 1, minor: 42 };

#[derive(Clone, Copy)]
enum Of {
    Service(ServiceId),
    Task(TaskId),
}

impl Of {
    fn takes(self, view: &TaskView) -> bool {
        match self {
            Of::Service(id) => view.task.service == id,
            Of::Task(id) => view.task.id == id,
        }
    }
}

/// Handles `GET /services/ID/logs`.
pub async fn of_service(api: &Api, text: &str, call: &Call) -> Answer {
    let snapshot = api.backend.snapshot(Want::ALL).await?;
    let service = lookup::service(&snapshot, text)?;
    let tty = service.spec.task.container.tty;
    answer(api, Of::Service(service.service.id), snapshot.clone(), tty, call)
}

/// Handles `GET /tasks/ID/logs`.
pub async fn of_task(api: &Api, text: &str, call: &Call) -> Answer {
    let snapshot = api.backend.snapshot(Want::ALL).await?;
    let found = {
        let all: Vec<Row<'_>> = snapshot.tasks.iter().flat_map(rows).collect();
        let row = lookup::find(&all, "task", text, |row| row.id.to_string(), |row| row.name() == text)?;
        (row.view.task.id, row.view.spec.as_ref().is_some_and(|spec| spec.task.container.tty))
    };
    answer(api, Of::Task(found.0), snapshot, found.1, call)
}

fn answer(api: &Api, of: Of, snapshot: Snapshot, tty: bool, call: &Call) -> Answer {
    let wanted = Wanted::read(&call.query, tty)?;
    let (frames, waiting) = mpsc::channel(WAITING_FRAMES);
    let reader = Reader {
        of,
        wanted,
        backend: api.backend.clone(),
        source: api.extra.logs.clone(),
        nodes: BTreeMap::new(),
        tasks: BTreeMap::new(),
    };
    tokio::spawn(reader.run(snapshot, frames, api.stop.clone()));
    let body = futures_util::stream::unfold(waiting, |mut waiting: mpsc::Receiver<Vec<u8>>| async {
        let frame = waiting.recv().await?;
        Some((Ok::<_, std::convert::Infallible>(Bytes::from(frame)), waiting))
    });
    let mut response = Response::new(Body::from_stream(body));
    let named = call.version.is_none_or(|version| version >= NAMED_STREAMS);
    let kind =
        if named && !tty { "application/vnd.docker.multiplexed-stream" } else { "application/vnd.docker.raw-stream" };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    Ok(response)
}

/// The parameters of a logs request.
#[derive(Debug, Clone)]
struct Wanted {
    /// Template for the per-node requests. Its task list is empty.
    ask: LogAsk,
    timestamps: bool,
    details: bool,
    /// The container has a TTY, so the output is not framed.
    tty: bool,
}

impl Wanted {
    fn read(query: &Query, tty: bool) -> Result<Self, Failure> {
        let ask = LogAsk {
            tasks: Vec::new(),
            follow: query.flag("follow"),
            stdout: query.flag("stdout"),
            stderr: query.flag("stderr"),
            since_ns: time(query, "since")?,
            until_ns: time(query, "until")?,
            tail: match query.text("tail") {
                None | Some("all") => None,
                // As in Docker, any value that is not a number means all lines.
                Some(text) => text.parse().ok(),
            },
        };
        if !ask.stdout && !ask.stderr {
            return Err(Failure::invalid("Bad parameters: you must choose at least one stream"));
        }
        Ok(Self { ask, timestamps: query.flag("timestamps"), details: query.flag("details"), tty })
    }
}

/// Parses a timestamp parameter such as "1136073600.000000001" into nanoseconds. Returns 0 if it is
/// absent.
pub(super) fn time(query: &Query, key: &str) -> Result<u64, Failure> {
    let Some(text) = query.text(key) else { return Ok(0) };
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos = format!("{fraction:0<9.9}");
    let parsed = seconds.parse::<u64>().ok().zip(nanos.parse::<u64>().ok());
    let total = parsed.and_then(|(seconds, nanos)| seconds.checked_mul(1_000_000_000)?.checked_add(nanos));
    total.ok_or_else(|| {
        Failure::invalid(format!("invalid {key} {text:?}: expected a Unix timestamp such as 1136073600.5"))
    })
}

struct Reader {
    of: Of,
    wanted: Wanted,
    backend: Arc<dyn Backend>,
    source: Arc<dyn LogSource>,
    nodes: BTreeMap<NodeId, Asked>,
    /// The tasks whose logs were already requested, with their node and service.
    tasks: BTreeMap<TaskId, (NodeId, ServiceId)>,
}

/// The state of the log streams from one node.
#[derive(Default)]
struct Asked {
    /// Timestamp of the latest line, in nanoseconds. 0 before the first line.
    heard_ns: u64,
    /// The last error reported to the client.
    trouble: String,
    /// When to retry after a failure.
    again_at: Option<Instant>,
    /// Has strong references while a stream from this node is open.
    open: Weak<()>,
}

impl Reader {
    async fn run(mut self, snapshot: Snapshot, frames: mpsc::Sender<Vec<u8>>, stop: CancellationToken) {
        // This channel is unbounded to avoid a deadlock: `merge` accepts no new stream while it
        // waits for this task to read.
        let (more, later) = mpsc::unbounded_channel();
        let (out, mut items) = mpsc::channel(WAITING_FRAMES);
        let first = self.open(&snapshot, true);
        drop(snapshot);
        tokio::spawn(merge(first, later, out));
        let mut more = Some(more).filter(|_| self.wanted.ask.follow);
        let mut look = Instant::now() + LOOK_AGAIN;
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
                () = tokio::time::sleep_until(look), if more.is_some() => {
                    look = Instant::now() + LOOK_AGAIN;
                    match self.look().await {
                        None => more = None,
                        Some(streams) => {
                            for stream in streams {
                                if let Some(more) = &more
                                    && more.send(stream).is_err()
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
    async fn look(&mut self) -> Option<Vec<LogStream>> {
        let snapshot = self.backend.snapshot(Want::ALL).await.ok()?;
        let there = match self.of {
            Of::Service(id) => snapshot.services.iter().any(|view| view.service.id == id),
            Of::Task(id) => snapshot.tasks.iter().any(|view| view.task.id == id),
        };
        there.then(|| self.open(&snapshot, false))
    }

    /// Opens streams for the tasks that were not requested yet, and retries failed nodes that are
    /// alive.
    fn open(&mut self, snapshot: &Snapshot, first: bool) -> Vec<LogStream> {
        let mut wanted: BTreeMap<NodeId, (LogAsk, bool)> = BTreeMap::new();
        let of = self.of;
        for view in snapshot.tasks.iter().filter(|view| of.takes(view)) {
            // An unassigned task has no logs.
            let Some(node) = view.task.node else { continue };
            let asked = self.nodes.entry(node).or_default();
            let again = asked.again_at.is_some_and(|at| at <= Instant::now())
                && asked.open.strong_count() == 0
                && snapshot.node(node).is_some_and(|node| node.liveness == Liveness::Alive);
            let known = self.tasks.insert(view.task.id, (node, view.task.service)).is_some();
            if known && !again {
                continue;
            }
            let (ask, _) = wanted.entry(node).or_insert_with(|| (self.wanted.ask.clone(), again));
            ask.tasks.push(view.task.id);
        }
        let mut streams = Vec::new();
        for (node, (mut ask, again)) in wanted {
            let asked = self.nodes.entry(node).or_default();
            if again {
                asked.again_at = None;
            }
            if again && asked.heard_ns > 0 {
                ask.since_ns = ask.since_ns.max(asked.heard_ns + 1);
            }
            // `tail` applies only to lines from before the request. New tasks and resumed streams
            // return all lines.
            if !first && (!again || asked.heard_ns > 0) {
                ask.tail = None;
            }
            let open = match asked.open.upgrade() {
                Some(open) => open,
                None => {
                    let open = Arc::new(());
                    asked.open = Arc::downgrade(&open);
                    open
                }
            };
            streams.push(marked(self.ask(snapshot.node(node), node, ask), open));
        }
        streams
    }

    fn ask(&self, view: Option<&NodeView>, node: NodeId, ask: LogAsk) -> LogStream {
        let addr = view.and_then(|view| view.fact.as_ref()).map(|fact| fact.addr);
        match addr.filter(|_| view.is_some_and(|view| view.is_self || view.liveness != Liveness::Down)) {
            Some(addr) => self.source.open(node, addr, ask),
            None => {
                let (out, stream) = mpsc::channel(1);
                if let Some(task) = ask.tasks.first() {
                    // This cannot fail: the new channel has capacity for one item.
                    let _ = out.try_send(LogItem::Trouble { task: *task, why: "the node is down".to_owned() });
                }
                stream
            }
        }
    }

    /// Encodes an item for the client. Returns `None` for a repeated error or an unknown task.
    fn frame(&mut self, item: LogItem) -> Option<Vec<u8>> {
        let (task, stderr, at_ns, text) = match item {
            LogItem::Line(line) => (line.task, line.stderr, line.at_ns, line.text),
            LogItem::Trouble { task, why } => {
                let (node, _) = self.tasks.get(&task)?;
                let asked = self.nodes.entry(*node).or_default();
                asked.again_at = Some(Instant::now() + ASK_AGAIN);
                if asked.trouble == why {
                    return None;
                }
                asked.trouble.clone_from(&why);
                let text = format!("peer: lines of node {node} are missing: {why}\n");
                (task, true, 0, text.into_bytes())
            }
        };
        let (node, service) = *self.tasks.get(&task)?;
        if at_ns > 0 {
            let asked = self.nodes.entry(node).or_default();
            asked.heard_ns = asked.heard_ns.max(at_ns);
        }
        let mut message = Vec::with_capacity(text.len() + 160);
        if self.wanted.timestamps {
            message.extend_from_slice(rfc3339_nanos(at_ns).as_bytes());
            message.push(b' ');
        }
        // The client prints TTY output as it is and would not strip the details.
        if self.wanted.details && !self.wanted.tty {
            let details = format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task} "
            );
            message.extend_from_slice(details.as_bytes());
        }
        message.extend_from_slice(&text);
        if self.wanted.tty {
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
fn marked(mut stream: LogStream, open: Arc<()>) -> LogStream {
    let (out, marked) = mpsc::channel(WAITING_FRAMES);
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
    marked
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
        Query::of(&format!("/x?{text}").parse().unwrap()).unwrap()
    }

    #[test]
    fn times_have_nine_digits_in_and_out() {
        assert_eq!(time(&query("since=12.5"), "since").unwrap(), 12_500_000_000);
        assert_eq!(time(&query("since=12.000000001"), "since").unwrap(), 12_000_000_001);
        assert_eq!(time(&query("since=12"), "since").unwrap(), 12_000_000_000);
        assert_eq!(time(&query(""), "since").unwrap(), 0);
        assert!(time(&query("since=yesterday"), "since").unwrap_err().message.contains("invalid since"));
        assert_eq!(rfc3339_nanos(1_795_379_847_953_532_810), "2026-11-22T20:37:27.953532810Z");
        assert_eq!(rfc3339_nanos(1_000_000_000), "1970-01-01T00:00:01.000000000Z");
    }

    #[test]
    fn a_question_is_read_as_docker_reads_it() {
        let wanted = Wanted::read(&query("stdout=1&follow=1&tail=5&details=1"), false).unwrap();
        assert_eq!((wanted.ask.follow, wanted.ask.stderr, wanted.ask.tail), (true, false, Some(5)));
        assert_eq!(Wanted::read(&query("stdout=1&tail=all"), false).unwrap().ask.tail, None);
        assert!(Wanted::read(&query("tail=5"), false).unwrap_err().message.contains("at least one stream"));
    }
}
