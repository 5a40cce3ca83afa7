//! Routing state of the userspace data plane: the active route table, replica selection and
//! connection tracking.

use super::load_balancer::choose;
use super::view::{PortView, ReplicaState, ReplicaView, Totals, View};
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::PortOptions;
use peer_routing::{Backend, Port, Reach, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

/// A connection without traffic for this long no longer delays its replica's stop. The server must
/// finish slower requests itself after SIGTERM.
pub const QUIET_AFTER: Duration = Duration::from_secs(3);

/// Held by a connection from replica selection until it is established. A new route table is
/// reported as applied when all guards of earlier tables are dropped.
pub type Picking = mpsc::Sender<()>;

/// The active route table and the connections that were routed with it.
pub struct Shared {
    started: Instant,
    inner: Mutex<Inner>,
    swapped: Notify,
}

struct Inner {
    table: Arc<RouteTable>,
    /// The sender is cloned for each connection that is routed with this table. The receiver closes
    /// when all senders are dropped.
    picking: (Picking, mpsc::Receiver<()>),
    /// The round-robin index of each port.
    turns: BTreeMap<Port, usize>,
    open: BTreeMap<TaskId, BTreeMap<u64, Arc<Activity>>>,
    next_id: u64,
    /// Counters of each port, kept while the port is in the table.
    totals: BTreeMap<Port, Arc<Counts>>,
    /// Statistics of routable replicas, and of deregistered replicas that still have connections.
    replicas: BTreeMap<(Port, TaskId), Replica>,
    /// Ports that cannot be bound on this node, with the error.
    blocked: BTreeMap<Port, String>,
}

/// The live counters behind [`PortTotals`].
#[derive(Default)]
pub struct Counts {
    connections: AtomicU64,
    open: AtomicU64,
    retries: AtomicU64,
    failures: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
}

struct Replica {
    node: NodeId,
    target: u16,
    local: bool,
    open: u64,
    total: u64,
    failures: u64,
}

/// The activity of one connection, which determines whether it delays a drain.
pub struct Activity {
    /// Time of the last traffic, in milliseconds since `RoutingState::started`.
    last_ms: AtomicU64,
    /// If true, the connection delays its replica's stop until it closes, even while it is idle.
    holds: AtomicBool,
}

/// One connection or request to a replica. It counts as open from before the connect until this
/// value is dropped.
pub struct Counted {
    shared: Arc<Shared>,
    task: TaskId,
    id: u64,
    activity: Arc<Activity>,
    /// The published port and its counters. `None` for a tunnel from another node.
    port: Option<(Port, Arc<Counts>)>,
}

impl Counted {
    /// Counts bytes sent to the replica.
    pub fn sent(&self, bytes: usize) {
        if let Some((_, counts)) = &self.port {
            counts.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Counts bytes received from the replica.
    pub fn received(&self, bytes: usize) {
        if let Some((_, counts)) = &self.port {
            counts.received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Returns a handle that counts sent bytes, for a request body that is owned separately.
    pub fn meter(&self) -> Meter {
        Meter(self.port.as_ref().map(|(_, counts)| counts.clone()))
    }

    /// Sets whether this connection delays its replica's stop until it is dropped, as an HTTP
    /// request does. Otherwise, it delays the stop only while it has traffic.
    pub fn hold(&self, until_dropped: bool) {
        self.activity.holds.store(until_dropped, Ordering::Relaxed);
    }

    /// Records traffic at the current time.
    pub fn touch(&self) {
        self.activity.last_ms.store(self.shared.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time since the last traffic.
    pub fn idle(&self) -> Duration {
        let last = self.activity.last_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.shared.now_ms().saturating_sub(last))
    }
}

/// Counts the bytes that are sent to replicas through one port.
pub struct Meter(Option<Arc<Counts>>);

impl Meter {
    /// Counts bytes sent to the replica.
    pub fn sent(&self, bytes: usize) {
        if let Some(counts) = &self.0 {
            counts.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}

/// The replica that was selected for a connection or request.
pub struct Pick {
    /// The selected replica.
    pub backend: Backend,
    /// The options of the published port.
    pub options: PortOptions,
    /// Counts the connection as open until it is dropped.
    pub counted: Counted,
    /// Must be dropped once the connection is established or has failed.
    pub picking: Picking,
}

impl Shared {
    /// Creates the state with an empty route table.
    pub fn new() -> Arc<Self> {
        let inner = Inner {
            table: Arc::default(),
            picking: mpsc::channel(1),
            turns: BTreeMap::new(),
            open: BTreeMap::new(),
            next_id: 0,
            totals: BTreeMap::new(),
            replicas: BTreeMap::new(),
            blocked: BTreeMap::new(),
        };
        Arc::new(Self { started: Instant::now(), inner: Mutex::new(inner), swapped: Notify::new() })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code panics while it holds the lock. If it did, the counters would at worst be stale.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Activates `table`. The returned receiver closes once every connection that was routed with
    /// the previous table is established or has failed.
    pub fn swap(&self, table: Arc<RouteTable>) -> mpsc::Receiver<()> {
        let mut inner = self.lock();
        inner.table = table.clone();
        let has = |port: &Port, task: TaskId| table.ports.get(port).is_some_and(|of| of.iter().any(|b| b.task == task));
        inner.replicas.retain(|(port, task), replica| replica.open > 0 || has(port, *task));
        inner.totals.retain(|port, _| table.ports.contains_key(port));
        inner.turns.retain(|port, _| table.ports.contains_key(port));
        let (_, before) = std::mem::replace(&mut inner.picking, mpsc::channel(1));
        drop(inner);
        self.swapped.notify_waiters();
        before
    }

    /// Completes at the first table change after this call.
    pub fn next_swap(&self) -> Notified<'_> {
        self.swapped.notified()
    }

    /// Completes when the node of a remote `backend` is considered down. Never completes for a
    /// local backend.
    pub async fn node_down(&self, backend: &Backend) {
        let Reach::Remote { agent, .. } = backend.reach else { return std::future::pending().await };
        loop {
            // Subscribe before reading the table, so that no update is missed.
            let swap = self.next_swap();
            if self.lock().table.members.get(&agent.ip()) == Some(&false) {
                return;
            }
            swap.await;
        }
    }

    /// Completes when `target` of the local `task` is no longer in the table, for example because
    /// its container has stopped.
    pub async fn gone(&self, task: TaskId, target: Port) {
        loop {
            let swap = self.next_swap();
            if !self.lock().table.local.contains_key(&(task, target)) {
                return;
            }
            swap.await;
        }
    }

    /// Selects a replica for a connection from `client` to `port`, and starts tracking the
    /// connection. Returns `None` if every replica is in `tried`.
    pub fn pick(self: &Arc<Self>, port: Port, client: IpAddr, tried: &[TaskId]) -> Option<Pick> {
        let mut inner = self.lock();
        let table = inner.table.clone();
        let backends = table.ports.get(&port)?;
        let options = table.options(port);
        let turn = inner.turns.entry(port).or_default();
        let start = *turn;
        *turn = turn.wrapping_add(1);
        let backend = choose(backends, &options, start, client, tried)?.clone();
        let picking = inner.picking.0.clone();
        let counts = inner.totals.entry(port).or_default().clone();
        let replica = inner.replicas.entry((port, backend.task)).or_insert_with(|| Replica::new(&backend));
        replica.open += 1;
        replica.total += 1;
        counts.open.fetch_add(1, Ordering::Relaxed);
        counts.connections.fetch_add(1, Ordering::Relaxed);
        let counted = self.count(&mut inner, backend.task, Some((port, counts)));
        Some(Pick { backend, options, counted, picking })
    }

    /// Looks up a local replica for an incoming tunnel, and starts tracking the connection under
    /// the same lock. Returns `None` if `target` is not a published target of `task`.
    pub fn admit(self: &Arc<Self>, task: TaskId, target: Port) -> Option<(SocketAddr, Counted)> {
        let mut inner = self.lock();
        let address = *inner.table.local.get(&(task, target))?;
        Some((address, self.count(&mut inner, task, None)))
    }

    fn count(self: &Arc<Self>, inner: &mut Inner, task: TaskId, port: Option<(Port, Arc<Counts>)>) -> Counted {
        inner.next_id += 1;
        let id = inner.next_id;
        let activity = Arc::new(Activity { last_ms: AtomicU64::new(self.now_ms()), holds: AtomicBool::new(false) });
        inner.open.entry(task).or_default().insert(id, activity.clone());
        Counted { shared: self.clone(), task, id, activity, port }
    }

    /// Records that a replica refused a connection or did not respond, which causes a retry.
    pub fn replica_failed(&self, port: Port, task: TaskId) {
        let mut inner = self.lock();
        if let Some(replica) = inner.replicas.get_mut(&(port, task)) {
            replica.failures += 1;
        }
        inner.totals.entry(port).or_default().retries.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a client could not be served.
    pub fn client_failed(&self, port: Port) {
        self.lock().totals.entry(port).or_default().failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if every connection to `task` is closed or has been idle for
    /// [`DRAIN_IDLE_TIME`], and no request is open.
    pub fn is_quiet(&self, task: TaskId) -> bool {
        let inner = self.lock();
        inner.open.get(&task).is_none_or(|open| self.are_quiet(open))
    }

    /// Returns true if [`Self::is_idle`] holds for all tasks.
    pub fn is_all_quiet(&self) -> bool {
        self.lock().open.values().all(|open| self.are_quiet(open))
    }

    fn are_quiet(&self, open: &BTreeMap<u64, Arc<Activity>>) -> bool {
        let quiet = QUIET_AFTER.as_millis() as u64;
        let now = self.now_ms();
        let is_quiet = |activity: &Arc<Activity>| {
            let last = activity.last_ms.load(Ordering::Relaxed);
            !activity.holds.load(Ordering::Relaxed) && now.saturating_sub(last) >= quiet
        };
        open.values().all(is_quiet)
    }

    /// Returns the published ports in the route table.
    pub fn ports(&self) -> Vec<Port> {
        self.lock().table.ports.keys().copied().collect()
    }

    /// Returns the options of `port`.
    pub fn options(&self, port: Port) -> PortOptions {
        self.lock().table.options(port)
    }

    /// Returns true if new connections on `port` may go to `task`.
    pub fn is_routed(&self, port: Port, task: TaskId) -> bool {
        self.lock().table.ports.get(&port).is_some_and(|of| of.iter().any(|b| b.task == task))
    }

    /// Returns true if a pooled connection to this target of `task` may be kept for `port`.
    pub fn keeps(&self, port: Port, task: TaskId, target: u16) -> bool {
        self.lock().table.keeps(port, task, target)
    }

    /// Replaces the set of ports that cannot be bound, each with its error.
    pub fn set_blocked(&self, blocked: BTreeMap<Port, String>) {
        self.lock().blocked = blocked;
    }

    /// Returns the published ports, except those that could not be bound.
    pub fn open_ports(&self) -> BTreeSet<Port> {
        let inner = self.lock();
        inner.table.ports.keys().filter(|port| !inner.blocked.contains_key(port)).copied().collect()
    }

    /// Returns true if another member has the address `ip`.
    pub fn is_member(&self, ip: IpAddr) -> bool {
        self.lock().table.members.contains_key(&ip.to_canonical())
    }

    /// Returns the current ports, replicas and counters.
    pub fn view(&self) -> View {
        let inner = self.lock();
        let port_view = |(port, backends): (&Port, &Arc<[Backend]>)| {
            let routed = backends.iter().map(|b| {
                let replica = inner.replicas.get(&(*port, b.task));
                replica.map_or_else(|| Replica::new(b), Replica::copy).view(b.task, ReplicaState::Routable)
            });
            let is_routed = |task: TaskId| backends.iter().any(|b| b.task == task);
            let of_port = inner.replicas.range((*port, TaskId::from_u128(0))..=(*port, TaskId::from_u128(u128::MAX)));
            let leaving = of_port
                .filter(|((_, task), replica)| replica.open > 0 && !is_routed(*task))
                .map(|((_, task), replica)| replica.view(*task, ReplicaState::Draining));
            PortView {
                protocol: port.0,
                port: port.1,
                options: inner.table.options(*port),
                path: "userspace",
                blocked: inner.blocked.get(port).cloned(),
                totals: inner.totals.get(port).map(|counts| counts.totals()).unwrap_or_default(),
                replicas: routed.chain(leaving).collect(),
            }
        };
        View { plane: "userspace", ports: inner.table.ports.iter().map(port_view).collect() }
    }
}

impl Counts {
    fn totals(&self) -> Totals {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Totals {
            connections: read(&self.connections),
            open: read(&self.open),
            retries: read(&self.retries),
            failures: read(&self.failures),
            sent_bytes: read(&self.sent),
            received_bytes: read(&self.received),
        }
    }
}

impl Replica {
    fn new(backend: &Backend) -> Self {
        let local = matches!(backend.reach, Reach::Local(_));
        Self { node: backend.node, target: backend.target, local, open: 0, total: 0, failures: 0 }
    }

    fn copy(&self) -> Self {
        Self { ..*self }
    }

    fn view(&self, task: TaskId, state: ReplicaState) -> ReplicaView {
        ReplicaView {
            task,
            node: self.node,
            target: self.target,
            local: self.local,
            state,
            open: self.open,
            total: self.total,
            failures: self.failures,
        }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut inner = self.shared.lock();
        if let Some(open) = inner.open.get_mut(&self.task) {
            open.remove(&self.id);
            if open.is_empty() {
                inner.open.remove(&self.task);
            }
        }
        let Some((port, counts)) = &self.port else { return };
        counts.open.fetch_sub(1, Ordering::Relaxed);
        let key = (*port, self.task);
        let gone = inner.replicas.get_mut(&key).is_some_and(|replica| {
            replica.open = replica.open.saturating_sub(1);
            replica.open == 0
        });
        let routed = || inner.table.ports.get(port).is_some_and(|of| of.iter().any(|b| b.task == self.task));
        if gone && !routed() {
            inner.replicas.remove(&key);
        }
    }
}
