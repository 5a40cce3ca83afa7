//! The dashboard's update stream, sent as server-sent events.
//!
//! Each client receives a full snapshot, followed by diffs and cluster events. The agent and the
//! other nodes are polled only while a client is connected.

use super::Shared;
use super::snapshot::Picture;
use crate::node_stats::{Usage, Vitals};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::stream::{self, Stream, StreamExt};
use peer_api::agent_handle::AgentHandle;
use peer_api::events::{Batch, Events};
use peer_api::{Answer, Failure, Snapshot, Want};
use peer_core::io::Refused;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify, broadcast};
use tokio_util::sync::CancellationToken;

/// How often the agent is polled for changes. This is short enough to appear instant.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The pause after a poll is at least this multiple of the poll's duration. This limits polling to
/// 10% of a CPU in large clusters.
const REST: u32 = 9;
/// Every this many polls, the snapshot is rebuilt to detect changes that
/// [`peer_core::Core::changes`] does not count.
const LOOK_WHOLE: u32 = 20;
/// Interval between requests for each node's CPU and memory usage.
const USAGE_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of concurrent usage requests.
const USAGE_AT_ONCE: usize = 16;
/// Maximum number of nodes polled for usage. The dashboard cannot usefully show more.
const USAGE_OF: usize = 500;
/// A client that falls behind by more than this many diffs receives a new snapshot.
const MAX_BEHIND: usize = 64;
/// Number of past events sent to a new client.
const LOOK_BACK: u64 = 200;
/// Maximum number of connected clients.
const MAX_PAGES: usize = 200;
/// Keepalive interval. It lets clients detect a dead agent and stops proxies from closing the
/// stream.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Polls the agent and broadcasts changes to the connected clients.
#[derive(Clone)]
pub struct Watch {
    agent: AgentHandle,
    vitals: Vitals,
    events: Events,
    seen: Arc<Mutex<Seen>>,
    /// The results of the latest usage poll.
    usage: Arc<std::sync::Mutex<BTreeMap<NodeId, Usage>>>,
    /// Notified when a client connects.
    opened: Arc<Notify>,
    changes: broadcast::Sender<Arc<str>>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Seen {
    /// The value of [`peer_core::Core::changes`] when `snapshot` was taken.
    at: Option<u64>,
    /// Polls since `snapshot` was rebuilt.
    looks: u32,
    picture: Picture,
}

impl Watch {
    /// Spawns the polling tasks, which run until `stop` is cancelled.
    pub fn start(agent: AgentHandle, vitals: Vitals, events: Events, stop: CancellationToken) -> Self {
        let changes = broadcast::Sender::new(MAX_BEHIND);
        let (seen, usage, opened) = <(Arc<_>, Arc<_>, Arc<_>)>::default();
        let watch = Self { agent, vitals, events, seen, usage, opened, changes, stop };
        let asking = watch.clone();
        tokio::spawn(async move { asking.stop.run_until_cancelled(asking.ask_usage()).await });
        let looking = watch.clone();
        tokio::spawn(async move { looking.stop.run_until_cancelled(looking.look_again()).await });
        watch
    }

    /// Waits until at least one client is connected.
    async fn is_open(&self) {
        loop {
            // Register before reading the count, so that a client that connects in between is not
            // missed.
            let opened = self.opened.notified();
            if self.changes.receiver_count() > 0 {
                return;
            }
            opened.await;
        }
    }

    /// Polls for changes while a client is connected.
    async fn look_again(&self) {
        loop {
            self.is_open().await;
            let begun = Instant::now();
            if self.look(&mut *self.seen.lock().await).await.is_err() {
                return; // The agent has stopped.
            }
            tokio::time::sleep(LOOK_EVERY.max(begun.elapsed() * REST)).await;
        }
    }

    /// Polls node usage while a client is connected. A node that does not respond is left out of
    /// that round.
    async fn ask_usage(&self) {
        loop {
            self.is_open().await;
            let Ok(nodes) = self.agent.query(peer_core::Core::nodes).await else { return };
            let there = nodes.into_iter().filter(|node| node.liveness == Liveness::Alive);
            let there = there.filter_map(|node| Some((node.id, node.fact?.addr))).take(USAGE_OF);
            let answers = stream::iter(there).map(|(node, addr)| async move {
                let usage = self.vitals.usage(node, addr).await;
                usage.ok().map(|usage| (node, usage))
            });
            let round = answers.buffer_unordered(USAGE_AT_ONCE).filter_map(std::future::ready).collect().await;
            *self.usage.lock().unwrap_or_else(PoisonError::into_inner) = round;
            tokio::time::sleep(USAGE_EVERY).await;
        }
    }

    /// Updates `state` and broadcasts the diff to the clients.
    async fn look(&self, seen: &mut Seen) -> Result<(), Refused> {
        seen.looks += 1;
        let last = seen.at.filter(|_| seen.looks < LOOK_WHOLE);
        let question = move |core: &peer_core::Core| {
            let at = core.changes();
            (Some(at) != last).then(|| (at, Snapshot::of(core, Want::ALL)))
        };
        let Some((at, snapshot)) = self.agent.query(question).await? else { return Ok(()) };
        let usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let picture = Picture::of(&snapshot, &usage);
        let delta = picture.since(&seen.picture);
        if !delta.0.is_empty() {
            // There may be no subscribers yet.
            let _ = self.changes.send(text(&delta));
        }
        *seen = Seen { at: Some(at), looks: 0, picture };
        Ok(())
    }

    /// Returns the current snapshot and a receiver for all later diffs.
    async fn join(&self) -> Result<(Arc<str>, broadcast::Receiver<Arc<str>>), Refused> {
        let mut seen = self.seen.lock().await;
        self.look(&mut seen).await?;
        let changes = self.changes.subscribe();
        self.opened.notify_waiters();
        Ok((text(&seen.picture), changes))
    }

    /// Returns the stream for one client. It ends when the agent stops.
    async fn stream(self) -> Result<impl Stream<Item = Result<Event, Infallible>>, Refused> {
        let (picture, changes) = self.join().await?;
        let stop = self.stop.clone();
        let mut listener = self.events.listen_after(LOOK_BACK);
        let before = happened(&listener.take());
        let first = stream::iter([event("snapshot", &picture), before]);
        let happens = stream::unfold(listener, |mut listener| async move {
            // Wait briefly to batch events, because each batch costs one write per client.
            tokio::time::sleep(LOOK_EVERY).await;
            let batch = listener.next().await;
            Some((happened(&batch), listener))
        });
        let rest = stream::unfold((self, changes), |(watch, mut changes)| async move {
            match changes.recv().await {
                Ok(delta) => Some((event("change", &delta), (watch, changes))),
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    let (picture, changes) = watch.join().await.ok()?;
                    Some((event("snapshot", &picture), (watch, changes)))
                }
                Err(broadcast::error::RecvError::Closed) => None,
            }
        });
        Ok(first.chain(stream::select(rest, happens)).map(Ok).take_until(stop.cancelled_owned()))
    }
}

/// Encodes a batch as a JSON array of Docker messages.
fn happened(batch: &Batch) -> Event {
    event("events", &serde_json::Value::from(batch.messages(|_| true)).to_string())
}

fn event(name: &str, data: &str) -> Event {
    Event::default().event(name).data(data)
}

fn text(picture: &Picture) -> Arc<str> {
    // Serializing a map with string keys cannot fail.
    serde_json::to_string(&picture.0).unwrap_or_default().into()
}

/// Handles `GET /stream`.
pub async fn stream(State(page): State<Arc<Shared>>, headers: HeaderMap) -> Answer {
    page.guard.may_look(&headers)?;
    if page.watch.changes.receiver_count() >= MAX_PAGES {
        return Err(Failure::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{MAX_PAGES} dashboards are already open on this node: close one, or use another node's dashboard"),
        ));
    }
    let stream = page.watch.clone().stream().await?;
    Ok(Sse::new(stream).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response())
}
