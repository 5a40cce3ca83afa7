//! Reads task logs from the local engine, one container (attempt) after another.

use super::{LogAsk, LogItem, LogStream, WAITING_LINES, merge};
use peer_engine::{AnyEngine, Engine};
use peer_model::engine::{ContainerState, ObservedContainer, OpError, Owner};
use peer_model::ids::TaskId;
use peer_runtime::clock::wall;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How often a `follow` request checks for new attempts.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

pub(super) fn open(engine: AnyEngine, owner: Owner, ask: LogAsk) -> LogStream {
    let (found, seen) = watch::channel(Seen::NotYet);
    let mut streams = Vec::with_capacity(ask.tasks.len());
    for task in ask.tasks.clone() {
        let (out, stream) = mpsc::channel(WAITING_LINES);
        streams.push(stream);
        tokio::spawn(read(engine.clone(), owner, task, ask.clone(), seen.clone(), out));
    }
    tokio::spawn(look(engine, owner, ask.follow, found));
    if streams.len() == 1 {
        return streams.remove(0);
    }
    let (_, nothing_later) = mpsc::unbounded_channel();
    let (out, merged) = mpsc::channel(WAITING_LINES);
    tokio::spawn(merge(streams, nothing_later, out));
    merged
}

/// The latest container list from the engine. All tasks of one request share it.
#[derive(Clone)]
enum Seen {
    NotYet,
    Containers(Arc<[ObservedContainer]>),
    Trouble(String),
}

/// Lists the containers once or, with `follow`, repeatedly until all readers are gone.
async fn look(engine: AnyEngine, owner: Owner, follow: bool, found: watch::Sender<Seen>) {
    let mut has_seen = false;
    loop {
        let told = match engine.list(owner).await {
            Ok(containers) => {
                has_seen = true;
                found.send(Seen::Containers(containers.into()))
            }
            // The engine may recover before the next poll.
            Err(_) if has_seen => Ok(()),
            Err(error) => return drop(found.send(Seen::Trouble(error.to_string()))),
        };
        if told.is_err() || !follow {
            return;
        }
        tokio::select! {
            () = found.closed() => return,
            () = tokio::time::sleep(LOOK_AGAIN) => {}
        }
    }
}

async fn read(
    engine: AnyEngine,
    owner: Owner,
    task: TaskId,
    mut ask: LogAsk,
    mut seen: watch::Receiver<Seen>,
    out: mpsc::Sender<LogItem>,
) {
    let mut read = BTreeSet::new();
    // Containers whose log stream failed, with the time of the failure.
    let mut broken: BTreeMap<String, u64> = BTreeMap::new();
    loop {
        tokio::select! {
            () = out.closed() => return,
            changed = seen.changed() => if changed.is_err() {
                return; // Polling has ended.
            }
        }
        let found = seen.borrow_and_update().clone();
        let containers = match found {
            Seen::NotYet => continue,
            Seen::Containers(containers) => containers,
            Seen::Trouble(error) => {
                let why = format!("cannot read the container's log: {error}");
                // The client may have disconnected.
                let _ = out.send(LogItem::Trouble { task, why }).await;
                return;
            }
        };
        // Skip containers that have not started. They have no logs and the engine would end the
        // stream immediately. A later poll picks them up.
        let is_new =
            |c: &&ObservedContainer| c.task == task && c.state != ContainerState::Created && !read.contains(&c.name);
        let mut mine: Vec<ObservedContainer> = containers.iter().filter(is_new).cloned().collect();
        mine.sort_by_key(|container| container.attempt);
        for container in mine {
            let since = broken.remove(&container.name);
            let again = since.map(|at| LogAsk { since_ns: at.max(ask.since_ns), tail: None, ..ask.clone() });
            if let Err(error) = engine.container_logs(owner, &container, again.as_ref().unwrap_or(&ask), &out).await {
                let why = format!("cannot read the log of container {}: {error}", container.name);
                let _ = out.send(LogItem::Trouble { task, why }).await;
                if !matches!(error, OpError::Refused(_)) {
                    broken.insert(container.name, wall().0.saturating_mul(1_000_000));
                    continue;
                }
            }
            read.insert(container.name);
        }
        // `tail` does not apply to containers that start later.
        ask.tail = None;
    }
}
