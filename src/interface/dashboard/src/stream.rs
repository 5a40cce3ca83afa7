//! The dashboard's update stream, sent as server-sent events.
//!
//! Each client receives a full snapshot, followed by diffs and cluster events. Two tasks poll for
//! all clients, and only while one is connected. One polls the *core*, which is the agent's state
//! machine, for changes. The other polls the nodes for their CPU and memory usage. A client
//! that is limited to some stacks gets two tasks of its own.

use super::DashboardState;
use super::snapshot::DashboardSnapshot;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures_util::stream::{self, Stream, StreamExt};
use peer_api::events::{EventBatch, EventLog};
use peer_api::{ApiError, ApiResult};
use peer_core::io::RequestError;
use peer_core::permissions::Territory;
use peer_core::view::{RunSummary, UpdateSummary};
use peer_io_util::task;
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::Liveness;
use peer_model::trust::grant::Grant;
use peer_operations::agent_handle::{AgentHandle, current_grant};
use peer_operations::node_stats::{NodeStats, Usage};
use peer_operations::{Selection, Snapshot, SnapshotScope};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify, broadcast};
use tokio_util::sync::CancellationToken;

/// How often the agent is polled for changes. This is short enough to appear instant.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a poll is at least this multiple of the poll's duration. This limits polling to
/// 10% of a CPU in large clusters.
const PAUSE_FACTOR: u32 = 9;
/// Number of polls after which the snapshot is always rebuilt. This detects changes that
/// [`peer_core::Core::change_count`] does not count, and updates the totals that depend on all
/// tasks.
const FULL_REFRESH_POLLS: u32 = 20;
/// Interval between requests for each node's CPU and memory usage.
const USAGE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent usage requests.
const USAGE_CONCURRENCY: usize = 16;
/// Maximum number of nodes polled for usage. The dashboard cannot usefully show more.
const MAX_USAGE_NODES: usize = 500;
/// A client that falls behind by more than this many diffs receives a new snapshot.
const MAX_QUEUED_DIFFS: usize = 64;
/// Number of past events sent to a new client.
const INITIAL_EVENTS: u64 = 200;
/// Maximum number of connected clients.
const MAX_CLIENTS: usize = 200;
/// Keepalive interval. It lets clients detect a dead agent and stops proxies from closing the
/// stream.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Polls the agent and broadcasts changes to the connected clients.
#[derive(Clone)]
pub struct Broadcaster {
    agent: AgentHandle,
    node_stats: NodeStats,
    events: EventLog,
    /// The rights of the only client, if it is limited to some stacks.
    limits: Option<Grant>,
    state: Arc<Mutex<PollState>>,
    /// The results of the latest usage poll.
    usage: Arc<parking_lot::Mutex<BTreeMap<NodeId, Usage>>>,
    /// Notified when a client connects.
    client_connected: Arc<Notify>,
    changes: broadcast::Sender<Arc<str>>,
    stop: CancellationToken,
}

#[derive(Default)]
struct PollState {
    /// The value of [`peer_core::Core::change_count`] when `snapshot` was taken.
    change_count: Option<u64>,
    /// Polls since `snapshot` was rebuilt.
    polls: u32,
    snapshot: DashboardSnapshot,
}

/// The result of one poll of the core.
struct CoreChanges {
    change_count: u64,
    extent: ChangeExtent,
    snapshot: Snapshot,
}

/// The part of the state that a poll has copied.
enum ChangeExtent {
    /// Only these tasks have changed. The snapshot has only them and their services.
    Tasks(BTreeSet<TaskId>),
    /// The snapshot is complete. It comes with the runs and the updates of all services.
    Everything {
        runs: Vec<RunSummary>,
        updates: Vec<UpdateSummary>,
    },
}

impl CoreChanges {
    /// Copies what has changed since the change count `last`, or everything without one. Returns
    /// `None` if nothing has changed.
    fn since(core: &peer_core::Core, last: Option<u64>) -> Option<Self> {
        let change_count = core.change_count();
        if Some(change_count) == last {
            return None;
        }

        // Copy everything, unless the core can name the tasks that are the only changes.
        let Some(tasks) = last.and_then(|last| core.query().tasks_changed_since(last)) else {
            let snapshot = Snapshot::capture(core, SnapshotScope::STATUS);
            let runs = core.query().run_summaries();
            let updates = core.query().update_summaries();
            return Some(Self {
                change_count,
                extent: ChangeExtent::Everything { runs, updates },
                snapshot,
            });
        };

        let scope = SnapshotScope {
            tasks: true,
            nodes: true,
            ..SnapshotScope::SERVICES
        };
        let snapshot = Snapshot::capture_selection(core, scope, Selection::Tasks(tasks.clone()));
        Some(Self {
            change_count,
            extent: ChangeExtent::Tasks(tasks),
            snapshot,
        })
    }

    /// Removes what the client of `territory` may not see.
    fn restrict(&mut self, territory: &Territory) {
        self.snapshot.restrict(territory);
        if let ChangeExtent::Everything { runs, .. } = &mut self.extent {
            runs.retain(|summary| territory.sees_service(&summary.name));
        }
    }
}

impl Broadcaster {
    /// Spawns the polling tasks, which run until `stop` is cancelled.
    pub fn start(
        agent: AgentHandle,
        node_stats: NodeStats,
        events: EventLog,
        limits: Option<Grant>,
        stop: CancellationToken,
    ) -> Self {
        let changes = broadcast::Sender::new(MAX_QUEUED_DIFFS);
        let broadcaster = Self {
            agent,
            node_stats,
            events,
            limits,
            state: Arc::default(),
            usage: Arc::default(),
            client_connected: Arc::default(),
            changes,
            stop: stop.clone(),
        };

        let usage_poller = broadcaster.clone();
        let polling_usage = async move { usage_poller.poll_usage().await };
        task::spawn(stop.clone().run_until_cancelled_owned(polling_usage));

        let change_poller = broadcaster.clone();
        let polling_changes = async move { change_poller.poll_changes().await };
        task::spawn(stop.run_until_cancelled_owned(polling_changes));

        broadcaster
    }

    /// Waits until at least one client is connected.
    async fn wait_for_client(&self) {
        loop {
            // Register before reading the count, so that a client that connects in between is not
            // missed.
            let client_connected = self.client_connected.notified();
            if self.changes.receiver_count() > 0 {
                return;
            }
            client_connected.await;
        }
    }

    /// Polls for changes while a client is connected.
    async fn poll_changes(&self) {
        loop {
            self.wait_for_client().await;

            let started = Instant::now();
            if self.poll_once(&mut *self.state.lock().await).await.is_err() {
                return; // The agent has stopped.
            }

            tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)).await;
        }
    }

    /// Polls node usage while a client is connected. A node that does not respond is left out of
    /// that round.
    async fn poll_usage(&self) {
        loop {
            self.wait_for_client().await;
            let Ok(nodes) = self.agent.query(|core| core.query().nodes()).await else {
                return;
            };

            let alive = nodes
                .into_iter()
                .filter(|node| node.liveness == Liveness::Alive)
                .filter_map(|node| Some((node.id, node.description?.addr)))
                .take(MAX_USAGE_NODES);
            let round = stream::iter(alive)
                .map(|(node, addr)| async move {
                    let usage = self.node_stats.usage(node, addr).await;
                    usage.ok().map(|usage| (node, usage))
                })
                .buffer_unordered(USAGE_CONCURRENCY)
                .filter_map(std::future::ready)
                .collect()
                .await;

            *self.usage.lock() = round;
            tokio::time::sleep(USAGE_POLL_INTERVAL).await;
        }
    }

    /// Updates `state` and broadcasts the diff to the clients. Fails if the agent has stopped.
    async fn poll_once(&self, state: &mut PollState) -> Result<(), RequestError> {
        state.polls += 1;

        // Without a change count, the poll copies everything. That is the periodic full refresh.
        let last = state
            .change_count
            .filter(|_| state.polls < FULL_REFRESH_POLLS);
        let limits = self.limits.clone();
        let polled = self.agent.query(move |core| {
            let mut changes = CoreChanges::since(core, last)?;
            if let Some(grant) = limits {
                changes.restrict(&core.query().territory(grant));
            }
            Some(changes)
        });
        let Some(changes) = polled.await? else {
            return Ok(());
        };
        state.change_count = Some(changes.change_count);

        let delta = match changes.extent {
            ChangeExtent::Tasks(tasks) => {
                let update = DashboardSnapshot::of_tasks(&tasks, &changes.snapshot);
                state.snapshot.apply(update)
            }
            ChangeExtent::Everything { runs, updates } => {
                let mut current = DashboardSnapshot::build(&changes.snapshot, &self.usage.lock());
                current.add_runs(&runs);
                current.add_updates(&updates);

                let delta = current.diff(&state.snapshot);
                state.polls = 0;
                state.snapshot = current;
                delta
            }
        };

        if !delta.0.is_empty() {
            // There may be no subscribers yet.
            let _ = self.changes.send(to_json(&delta));
        }
        Ok(())
    }

    /// Returns the current snapshot and a receiver for all later diffs.
    async fn subscribe(&self) -> Result<(Arc<str>, broadcast::Receiver<Arc<str>>), RequestError> {
        let mut state = self.state.lock().await;
        self.poll_once(&mut state).await?;
        let changes = self.changes.subscribe();
        self.client_connected.notify_waiters();
        Ok((to_json(&state.snapshot), changes))
    }

    /// Returns the stream for one client. It ends when the agent stops.
    async fn stream(self) -> Result<impl Stream<Item = Result<Event, !>>, RequestError> {
        let (snapshot, changes) = self.subscribe().await?;
        let stop = self.stop.clone();

        let mut listener = self.events.listen_from_last(INITIAL_EVENTS);
        let past_events = events_message(&listener.take(), self.limits.as_ref());
        let first = stream::iter([event("snapshot", &snapshot), past_events]);

        let new_events = stream::unfold(
            (listener, self.limits.clone()),
            |(mut listener, limits)| async move {
                // Wait briefly to batch events, because each batch costs one write per client.
                tokio::time::sleep(POLL_INTERVAL).await;
                let batch = listener.next().await;
                Some((events_message(&batch, limits.as_ref()), (listener, limits)))
            },
        );

        let diffs = stream::unfold((self, changes), |(broadcaster, mut changes)| async move {
            match changes.recv().await {
                Ok(delta) => Some((event("change", &delta), (broadcaster, changes))),
                Err(broadcast::error::RecvError::Lagged(_)) => {
                    let (snapshot, changes) = broadcaster.subscribe().await.ok()?;
                    Some((event("snapshot", &snapshot), (broadcaster, changes)))
                }
                Err(broadcast::error::RecvError::Closed) => None,
            }
        });

        Ok(first
            .chain(stream::select(diffs, new_events))
            .map(Ok)
            .take_until(stop.cancelled_owned()))
    }
}

/// Encodes a batch as a JSON array of Docker messages.
fn events_message(batch: &EventBatch, limits: Option<&Grant>) -> Event {
    let messages =
        batch.messages(|it| limits.is_none_or(|grant| it.cluster_event.is_visible_to(grant)));
    event("events", &serde_json::json!(messages).to_string())
}

fn event(name: &str, data: &str) -> Event {
    Event::default().event(name).data(data)
}

fn to_json(snapshot: &DashboardSnapshot) -> Arc<str> {
    // Serializing a map with string keys cannot fail.
    serde_json::to_string(&snapshot.0)
        .unwrap_or_default()
        .into()
}

/// Handles `GET /stream`.
pub async fn serve(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    if dashboard.broadcaster.changes.receiver_count() >= MAX_CLIENTS {
        return Err(ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!(
                "{MAX_CLIENTS} dashboards are already open on this node: close one, or use another \
                 node's dashboard"
            ),
        ));
    }

    let shared = dashboard.broadcaster.clone();
    let stop = shared.stop.child_token();
    let broadcaster = match current_grant().filter(Grant::is_limited) {
        None => shared,
        limits => Broadcaster::start(
            shared.agent,
            shared.node_stats,
            shared.events,
            limits,
            stop.clone(),
        ),
    };

    // The tasks of a limited client end with its stream.
    let stop_on_drop = stop.drop_guard();
    let stream = broadcaster.stream().await?.inspect(move |_| {
        let _keep = &stop_on_drop;
    });
    Ok(Sse::new(stream)
        .keep_alive(KeepAlive::new().interval(KEEP_ALIVE))
        .into_response())
}
