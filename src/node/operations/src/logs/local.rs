//! Reads task logs from the local engine, one container (attempt) after another.
//!
//! Each restart of a task has its own container, an *attempt*. `owner` is the cluster and the node
//! whose containers this agent manages.

use super::{
    LINE_QUEUE_CAPACITY, LogItem, LogRequest, LogStream, MAX_FILTERED_TAIL, Patience, merge, now_ns,
};
use peer_engine::{AnyEngine, Engine};
use peer_io_util::task;
use peer_model::engine::{ContainerOwner, ContainerState, ObservedContainer, OpError};
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How often a `follow` request checks for new attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts one reader for each task of `request`, and returns their merged output.
pub(super) fn open(engine: AnyEngine, owner: ContainerOwner, mut request: LogRequest) -> LogStream {
    let (list_sender, list_receiver) = watch::channel(ContainerList::Pending);

    let mut streams = Vec::with_capacity(request.tasks.len());
    for task in std::mem::take(&mut request.tasks) {
        let (out, stream) = mpsc::channel(LINE_QUEUE_CAPACITY);
        streams.push(stream);
        task::spawn(read_task_logs(
            engine.clone(),
            owner,
            task,
            request.clone(),
            list_receiver.clone(),
            out,
        ));
    }

    task::spawn(poll_containers(engine, owner, request.follow, list_sender));

    if streams.len() == 1 {
        return streams.remove(0);
    }

    let (_, no_new_streams) = mpsc::unbounded_channel();
    let (out, merged) = mpsc::channel(LINE_QUEUE_CAPACITY);
    task::spawn(merge(
        streams,
        no_new_streams,
        out,
        Patience::for_tasks(request.follow),
    ));
    merged
}

/// The latest container list from the engine. All tasks of one request share it.
#[derive(Clone)]
enum ContainerList {
    Pending,
    Containers(Arc<[ObservedContainer]>),
    Error(String),
}

/// Lists the containers once or, with `follow`, repeatedly until all readers are gone.
async fn poll_containers(
    engine: AnyEngine,
    owner: ContainerOwner,
    follow: bool,
    list_sender: watch::Sender<ContainerList>,
) {
    let mut has_listed = false;
    loop {
        let sent = match engine.list(owner).await {
            Ok(containers) => {
                has_listed = true;
                list_sender.send(ContainerList::Containers(containers.into()))
            }
            // The engine may recover before the next poll.
            Err(_) if has_listed => Ok(()),
            Err(error) => {
                let _ = list_sender.send(ContainerList::Error(error.to_string()));
                return;
            }
        };

        if sent.is_err() || !follow {
            return;
        }

        tokio::select! {
            () = list_sender.closed() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Reads the logs of a task's containers in the order of their attempts, each time that the
/// container list changes.
async fn read_task_logs(
    engine: AnyEngine,
    owner: ContainerOwner,
    task: TaskId,
    mut request: LogRequest,
    mut list_receiver: watch::Receiver<ContainerList>,
    out: mpsc::Sender<LogItem>,
) {
    let mut progress = ReadProgress::default();

    loop {
        tokio::select! {
            () = out.closed() => return,
            changed = list_receiver.changed() => if changed.is_err() {
                return; // Polling has ended.
            }
        }

        let latest = list_receiver.borrow_and_update().clone();
        let containers = match latest {
            ContainerList::Pending => continue,
            ContainerList::Containers(containers) => containers,
            ContainerList::Error(error) => {
                let reason = format!("cannot read the container's log: {error}");
                // The client may have disconnected.
                let _ = out.send(LogItem::Error { task, reason }).await;
                return;
            }
        };

        for container in unread_containers(&containers, task, &progress.finished) {
            let request = progress.resume(&container.name, &request);
            let result = read_container(&engine, owner, &container, request, &out).await;

            if let Err(error) = &result {
                let reason = format!(
                    "cannot read the log of container {}: {error}",
                    container.name
                );
                let _ = out.send(LogItem::Error { task, reason }).await;
            }
            progress.record(container.name, &result);
        }

        // `tail` does not apply to containers that start later.
        request.tail = None;
    }
}

/// Sends the selected lines of one container.
async fn read_container(
    engine: &AnyEngine,
    owner: ContainerOwner,
    container: &ObservedContainer,
    mut request: LogRequest,
    out: &mpsc::Sender<LogItem>,
) -> Result<(), OpError> {
    let Some(count) = request.filtered_tail() else {
        return engine.container_logs(owner, container, &request, out).await;
    };

    // The engine would cut the log before it is filtered, so all of it is read.
    request.tail = None;
    let past = LogRequest {
        follow: false,
        ..request.clone()
    };
    let (sender, lines) = mpsc::channel(LINE_QUEUE_CAPACITY);
    let reading = async move {
        engine
            .container_logs(owner, container, &past, &sender)
            .await
    };
    let (result, last_items) = tokio::select! {
        () = out.closed() => return Ok(()),
        both = async { tokio::join!(reading, keep_last(lines, count)) } => both,
    };
    result?;

    for item in last_items {
        if let LogItem::Line(line) = &item {
            request.since_ns = request.since_ns.max(line.at_ns + 1);
        }
        if out.send(item).await.is_err() {
            return Ok(());
        }
    }

    if !request.follow {
        return Ok(());
    }
    engine.container_logs(owner, container, &request, out).await
}

/// Reads `items` to their end, and returns the last `count` of them.
async fn keep_last(mut items: LogStream, count: u64) -> VecDeque<LogItem> {
    let mut kept = VecDeque::new();
    while let Some(item) = items.recv().await {
        if kept.len() as u64 == count.min(MAX_FILTERED_TAIL) {
            kept.pop_front();
        }
        kept.push_back(item);
    }
    kept
}

/// How far the logs of one task's containers have been read. The keys are container names.
#[derive(Default)]
struct ReadProgress {
    finished: BTreeSet<String>,
    /// The containers whose log stream failed, with the time of the failure in nanoseconds.
    interrupted: BTreeMap<String, u64>,
}

impl ReadProgress {
    /// Begins a read of `container`, and returns its request. After a failure, it continues from
    /// that time, so that no line is sent twice.
    fn resume(&mut self, container: &str, request: &LogRequest) -> LogRequest {
        let mut request = request.clone();
        if let Some(failed_at) = self.interrupted.remove(container) {
            request.since_ns = failed_at.max(request.since_ns);
            request.tail = None;
        }
        request
    }

    fn record(&mut self, container: String, result: &Result<(), OpError>) {
        match result {
            // After a refusal, the engine would refuse the next request too.
            Ok(()) | Err(OpError::Refused(_)) => {
                self.finished.insert(container);
            }
            Err(_) => {
                self.interrupted.insert(container, now_ns());
            }
        }
    }
}

/// Returns the containers of `task` whose names are not in `finished`, oldest first.
fn unread_containers(
    containers: &[ObservedContainer],
    task: TaskId,
    finished: &BTreeSet<String>,
) -> Vec<ObservedContainer> {
    let mut unread: Vec<ObservedContainer> = containers
        .iter()
        .filter(|container| container.task == task && !finished.contains(&container.name))
        // A container that has not started has no logs, and the engine would end the stream
        // immediately. A later poll picks it up.
        .filter(|container| container.state != ContainerState::Created)
        .cloned()
        .collect();

    unread.sort_by_key(|container| container.attempt);
    unread
}
