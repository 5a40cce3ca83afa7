//! Reader for the logs of a stack, a service or a task, from all nodes that run its containers.
//!
//! In follow mode, it adds new tasks and retries the nodes that have failed.

mod node_state;

use super::{LogItem, LogLine, LogRequest, LogSource, LogStream, Patience, merge};
use crate::agent_handle::AgentHandle;
use crate::{Selection, Snapshot, SnapshotScope};
use node_state::{NodeStreamState, hold_while_open};
use peer_core::view::{NodeView, TaskView};
use peer_io_util::task;
use peer_model::ids::{NodeId, PublicId, TaskId};
use peer_model::nodes::Liveness;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often a `follow` request checks for new tasks and recovered nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a node that failed.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Capacity of the channels toward the client.
const QUEUE_CAPACITY: usize = 64;

/// The tasks whose logs are read.
#[derive(Clone)]
pub enum LogTarget {
    /// All tasks of the stack with this name, including those of its hooks and commands.
    Stack(String),
    /// All tasks of a service.
    Service(PublicId),
    /// One task.
    Task(TaskId),
}

impl LogTarget {
    /// Returns the selection for a snapshot that has the target's tasks.
    pub fn selection(&self) -> Selection {
        match self {
            Self::Stack(name) => Selection::stack(name),
            Self::Service(id) => Selection::service(id),
            Self::Task(id) => Selection::Tasks([*id].into()),
        }
    }

    /// Returns whether a snapshot of the [selection](Self::selection) has the target.
    pub fn exists_in(&self, snapshot: &Snapshot) -> bool {
        let mut services = snapshot.services.iter();
        match self {
            Self::Stack(name) => services.any(|view| view.spec.stack() == Some(name)),
            Self::Service(id) => services.any(|view| view.service.public_id() == *id),
            Self::Task(id) => snapshot.tasks.iter().any(|view| view.task.id == *id),
        }
    }

    fn includes(&self, view: &TaskView) -> bool {
        match self {
            Self::Stack(name) => view.spec.as_ref().and_then(|it| it.stack()) == Some(name),
            Self::Service(id) => view.service_id == *id,
            Self::Task(id) => view.task.id == *id,
        }
    }
}

/// The background task that reads logs from all nodes for one client.
pub struct LogReader {
    target: LogTarget,
    /// Template for the per-node requests. Its task list is empty.
    request: LogRequest,
    /// When the request arrived, in nanoseconds since the Unix epoch.
    started_ns: u64,
    agent: AgentHandle,
    source: Arc<dyn LogSource>,
    nodes: BTreeMap<NodeId, NodeStreamState>,
    /// The tasks whose logs were already requested.
    tasks: BTreeMap<TaskId, LogOrigin>,
}

/// The node and the service of a task.
pub struct LogOrigin {
    /// The node's id.
    pub node: NodeId,
    /// The node's hostname.
    pub hostname: String,
    /// The service's id.
    pub service: PublicId,
}

/// A request that is about to be sent to one node.
struct NodeRequest {
    request: LogRequest,
    /// Whether it replaces a stream that has failed.
    is_retry: bool,
}

impl LogReader {
    /// Creates a reader that sends `request` to each node of `target`.
    pub fn new(
        target: LogTarget,
        request: LogRequest,
        agent: AgentHandle,
        source: Arc<dyn LogSource>,
    ) -> Self {
        Self {
            target,
            request,
            started_ns: super::now_ns(),
            agent,
            source,
            nodes: BTreeMap::new(),
            tasks: BTreeMap::new(),
        }
    }

    /// Starts to read the tasks in `snapshot`. `encode` receives each item with its origin.
    /// Dropping the receiver cancels the read.
    pub fn spawn<T: Send + 'static>(
        self,
        snapshot: Snapshot,
        encode: impl Fn(LogItem, &LogOrigin) -> T + Send + 'static,
        stop: CancellationToken,
    ) -> mpsc::Receiver<T> {
        let (frames, receiver) = mpsc::channel(QUEUE_CAPACITY);
        task::spawn(self.run(snapshot, encode, frames, stop));
        receiver
    }

    async fn run<T>(
        mut self,
        snapshot: Snapshot,
        encode: impl Fn(LogItem, &LogOrigin) -> T,
        frames: mpsc::Sender<T>,
        stop: CancellationToken,
    ) {
        // This channel is unbounded to avoid a deadlock: `merge` accepts no new stream while it
        // waits for this task to read.
        let (new_streams, new_stream_receiver) = mpsc::unbounded_channel();
        let (out, mut items) = mpsc::channel(QUEUE_CAPACITY);
        let initial_streams = self.open_streams(&snapshot, self.request.tail);
        drop(snapshot);
        let patience = Patience::for_nodes(self.request.follow);
        task::spawn(merge(initial_streams, new_stream_receiver, out, patience));

        // The merge ends when its streams have ended and this sender is dropped. The sender is
        // therefore kept only in follow mode, and only while the target exists.
        let mut new_streams = self.request.follow.then_some(new_streams);
        let mut next_poll = Instant::now() + POLL_INTERVAL;

        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = frames.closed() => return,
                item = items.recv() => {
                    let Some(item) = item else { return };
                    let Some(origin) = self.record(&item) else { continue };

                    let frame = encode(item, origin);
                    if frames.send(frame).await.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep_until(next_poll), if new_streams.is_some() => {
                    next_poll = Instant::now() + POLL_INTERVAL;
                    let polled = self.open_new_streams().await;
                    let (Some(streams), Some(to_merge)) = (polled, &new_streams) else {
                        // No further task can appear. The open streams are still read to the end.
                        new_streams = None;
                        continue;
                    };

                    for stream in streams {
                        if to_merge.send(stream).is_err() {
                            return;
                        }
                    }
                }
            }
        }
    }

    /// Opens streams for new tasks and recovered nodes. Returns `None` if the target is
    /// gone, or the agent has stopped.
    async fn open_new_streams(&mut self) -> Option<Vec<LogStream>> {
        let selection = self.target.selection();
        let snapshot = self
            .agent
            .select(SnapshotScope::ALL, selection)
            .await
            .ok()?;
        if !self.target.exists_in(&snapshot) {
            return None;
        }

        // `tail` limits only the lines from before the request, so new tasks are read without it.
        Some(self.open_streams(&snapshot, None))
    }

    /// Opens streams for the tasks that were not requested yet, and retries failed nodes that are
    /// alive. `tail` limits the past lines of the new tasks.
    fn open_streams(&mut self, snapshot: &Snapshot, tail: Option<u64>) -> Vec<LogStream> {
        let mut streams = Vec::new();

        for (node, node_request) in self.collect_requests(snapshot) {
            let NodeRequest {
                mut request,
                is_retry,
            } = node_request;

            let state = self.nodes.entry(node).or_default();
            if is_retry {
                state.retry_at = None;
                // Request only the lines that the client has missed.
                state.resume(&mut request, self.started_ns);
            } else {
                request.tail = tail;
            }

            // The node is not retried while `open` exists, which is until this stream ends.
            let open = state.mark_open();
            let stream = self.open_node_stream(snapshot.node(node), node, request);
            streams.push(hold_while_open(stream, open));
        }

        streams
    }

    /// Groups by node the tasks that are new, or whose node is due for a retry. Records the new
    /// ones as requested.
    fn collect_requests(&mut self, snapshot: &Snapshot) -> BTreeMap<NodeId, NodeRequest> {
        let mut requests = BTreeMap::new();
        let target = &self.target;

        for view in snapshot.tasks.iter().filter(|view| target.includes(view)) {
            // An unassigned task has no logs.
            let Some(node) = view.task.node else { continue };

            let state = self.nodes.entry(node).or_default();
            let is_alive = |node: &NodeView| node.liveness == Liveness::Alive;
            let is_retry = state.is_retry_due() && snapshot.node(node).is_some_and(is_alive);

            let origin = LogOrigin {
                node,
                hostname: snapshot.hostname(node),
                service: view.service_id,
            };
            let was_requested = self.tasks.insert(view.task.id, origin).is_some();
            if was_requested && !is_retry {
                continue;
            }

            let entry = requests.entry(node).or_insert_with(|| NodeRequest {
                request: self.request.clone(),
                is_retry,
            });
            entry.request.tasks.push(view.task.id);
        }

        requests
    }

    /// Opens a stream from `node`. If the node is down, the stream has only an error.
    fn open_node_stream(
        &self,
        view: Option<&NodeView>,
        node: NodeId,
        request: LogRequest,
    ) -> LogStream {
        let reachable = view.filter(|view| view.is_self || view.liveness != Liveness::Down);
        if let Some(description) = reachable.and_then(|view| view.description.as_ref()) {
            return self.source.open(node, description.addr, request);
        }

        let (out, stream) = mpsc::channel(1);
        if let Some(task) = request.tasks.first() {
            // This cannot fail: the new channel has capacity for one item.
            let _ = out.try_send(LogItem::Error {
                task: *task,
                reason: "the node is down".to_owned(),
            });
        }
        stream
    }

    /// Updates the state of the item's node, and returns the item's origin. Returns `None` for a
    /// repeated error or an unknown task.
    fn record(&mut self, item: &LogItem) -> Option<&LogOrigin> {
        let (LogItem::Line(LogLine { task, .. }) | LogItem::Error { task, .. }) = item;
        let origin = self.tasks.get(task)?;

        let state = self.nodes.entry(origin.node).or_default();
        match item {
            LogItem::Line(line) => {
                state.last_line_ns = state.last_line_ns.max(line.at_ns);

                // The node has recovered, so its next failure is reported again.
                if state.retry_at.is_none() {
                    state.last_error.clear();
                }
            }
            LogItem::Error { reason, .. } => {
                state.retry_at = Some(Instant::now() + RETRY_DELAY);
                if state.last_error == *reason {
                    return None;
                }
                state.last_error.clone_from(reason);
            }
        }

        Some(origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_before_the_first_line_returns_all_lines_since_the_request() {
        let mut request = LogRequest {
            tasks: Vec::new(),
            follow: true,
            stdout: true,
            stderr: true,
            since_ns: 0,
            until_ns: 0,
            tail: Some(0),
            pattern: None,
        };

        NodeStreamState::default().resume(&mut request, 7);
        assert_eq!((request.since_ns, request.tail), (7, None));
    }
}
