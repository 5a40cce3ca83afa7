//! Reads task logs from the local engine, one container (attempt) after another.

use super::{LINE_QUEUE_CAPACITY, LogItem, LogRequest, LogStream, merge};
use peer_engine::{AnyEngine, Engine};
use peer_io_util::clock::wall;
use peer_model::engine::{ContainerOwner, ContainerState, ObservedContainer, OpError};
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How often a `follow` request checks for new attempts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn open(engine: AnyEngine, owner: ContainerOwner, request: LogRequest) -> LogStream {
    let (list_sender, list_receiver) = watch::channel(ContainerList::Pending);
    let mut streams = Vec::with_capacity(request.tasks.len());
    for task in request.tasks.clone() {
        let (out, stream) = mpsc::channel(LINE_QUEUE_CAPACITY);
        streams.push(stream);
        tokio::spawn(read_task_logs(
            engine.clone(),
            owner,
            task,
            request.clone(),
            list_receiver.clone(),
            out,
        ));
    }
    tokio::spawn(poll_containers(engine, owner, request.follow, list_sender));
    if streams.len() == 1 {
        return streams.remove(0);
    }
    let (_, no_new_streams) = mpsc::unbounded_channel();
    let (out, merged) = mpsc::channel(LINE_QUEUE_CAPACITY);
    tokio::spawn(merge(streams, no_new_streams, out));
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
            Err(error) => return drop(list_sender.send(ContainerList::Error(error.to_string()))),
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

async fn read_task_logs(
    engine: AnyEngine,
    owner: ContainerOwner,
    task: TaskId,
    mut request: LogRequest,
    mut list_receiver: watch::Receiver<ContainerList>,
    out: mpsc::Sender<LogItem>,
) {
    let mut finished = BTreeSet::new();
    // Containers whose log stream failed, with the time of the failure.
    let mut interrupted: BTreeMap<String, u64> = BTreeMap::new();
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
        // Skip containers that have not started. They have no logs and the engine would end the
        // stream immediately. A later poll picks them up.
        let is_new = |c: &&ObservedContainer| {
            c.task == task && c.state != ContainerState::Created && !finished.contains(&c.name)
        };
        let mut unread: Vec<ObservedContainer> =
            containers.iter().filter(is_new).cloned().collect();
        unread.sort_by_key(|container| container.attempt);
        for container in unread {
            let since = interrupted.remove(&container.name);
            let resumed = since.map(|at| LogRequest {
                since_ns: at.max(request.since_ns),
                tail: None,
                ..request.clone()
            });
            if let Err(error) = engine
                .container_logs(
                    owner,
                    &container,
                    resumed.as_ref().unwrap_or(&request),
                    &out,
                )
                .await
            {
                let reason = format!(
                    "cannot read the log of container {}: {error}",
                    container.name
                );
                let _ = out.send(LogItem::Error { task, reason }).await;
                if !matches!(error, OpError::Refused(_)) {
                    interrupted.insert(container.name, wall().0.saturating_mul(1_000_000));
                    continue;
                }
            }
            finished.insert(container.name);
        }
        // `tail` does not apply to containers that start later.
        request.tail = None;
    }
}
