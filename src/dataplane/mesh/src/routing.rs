//! Routing state of the userspace data plane: the active route table, replica selection and
//! connection tracking.
//!
//! A connection is *tracked* from the selection of its replica until it ends, so that the replica
//! is not stopped while the connection is in use.

mod active_routes;
mod active_rules;
mod port_status;
mod rates;
mod redirect_loop;
mod statistics;
mod tracked;
mod users;
mod waits;

use super::load_balancer::LoadBalancer;
use super::traffic::TaskCounters;
use arc_swap::{ArcSwap, Guard};
use parking_lot::{Mutex, MutexGuard};
use peer_model::https::CertificateTable;
use peer_model::ids::TaskId;
use peer_model::spec::PortOptions;
use peer_routing::{Backend, Frontend, Port, RouteTable};
use slab::Slab;
use statistics::{PortCounters, ReplicaStats};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracked::ConnectionActivity;

pub use active_routes::{ActiveRoute, ActiveRoutes};
pub use peer_model::limits::DRAIN_IDLE_TIME;
pub use tracked::{ByteCounter, TrackedConnection};
pub use users::{Login, UserList, Verdict};

/// Held by a connection from replica selection until it is established. A new route table is
/// reported as applied when all guards of earlier tables are dropped.
pub type ConnectGuard = mpsc::Sender<()>;

/// The active route table and the connections that were routed with it.
pub struct RoutingState {
    started: Instant,
    inner: Mutex<Inner>,
    /// The table in `inner`, for readers that track no connection. A request thus takes the lock
    /// only to select its replica and to release it.
    table: ArcSwap<RouteTable>,
    /// The HTTP routes of `table`.
    routes: ArcSwap<ActiveRoutes>,
    certificates: ArcSwap<CertificateTable>,
    table_changed: Notify,
    /// Every connection waits for this, so it is separate from the frequent `table_changed`.
    access_changed: Notify,
    /// See [`RoutingState::withdrawal`].
    withdrawal: CancellationToken,
    /// The recent requests of the clients of routes with a rate limit.
    pub rates: rates::RateLimiter,
}

struct Inner {
    table: Arc<RouteTable>,
    /// Cloned for each connection that is routed with `table`.
    connect_guard: ConnectGuard,
    /// Closes when `connect_guard` and all its clones are dropped.
    connects: mpsc::Receiver<()>,
    balancers: BTreeMap<Frontend, LoadBalancer>,
    /// The counters of the replicas on frontends that have a split. See
    /// [`RoutingState::traffic_counters`].
    traffic: BTreeMap<(Frontend, TaskId), Arc<TaskCounters>>,
    /// The open connections to each task, by their id.
    open: BTreeMap<TaskId, Slab<Arc<ConnectionActivity>>>,
    /// Counters of each frontend, kept while the frontend is in the table.
    totals: BTreeMap<Frontend, Arc<PortCounters>>,
    /// Statistics of the replicas in the table, and of removed replicas that still have
    /// connections.
    replicas: BTreeMap<(Frontend, TaskId), ReplicaStats>,
    /// Ports that cannot be bound on this node, with the error.
    blocked: BTreeMap<Port, String>,
    /// The addresses at which another program listens on a port that the mesh has bound on the
    /// remaining addresses.
    taken: BTreeSet<(Port, IpAddr)>,
    /// The ports whose `listen` option matches no address of this node.
    unmatched: BTreeSet<Port>,
}

/// The replica that was selected for a connection or request.
pub struct Selection {
    /// The selected replica.
    pub backend: Backend,
    /// The options of the frontend.
    pub options: PortOptions,
    /// Counts the connection as open until it is dropped.
    pub connection: TrackedConnection,
    /// Must be dropped once the connection is established or has failed.
    pub connect_guard: ConnectGuard,
    /// The replica's counters, if the frontend has a split.
    pub traffic: Option<Arc<TaskCounters>>,
}

impl RoutingState {
    /// Creates the state with an empty route table.
    pub fn new() -> Arc<Self> {
        let (connect_guard, connects) = mpsc::channel(1);
        let inner = Inner {
            table: Arc::default(),
            connect_guard,
            connects,
            balancers: BTreeMap::new(),
            traffic: BTreeMap::new(),
            open: BTreeMap::new(),
            totals: BTreeMap::new(),
            replicas: BTreeMap::new(),
            blocked: BTreeMap::new(),
            taken: BTreeSet::new(),
            unmatched: BTreeSet::new(),
        };

        Arc::new(Self {
            started: Instant::now(),
            inner: Mutex::new(inner),
            table: ArcSwap::default(),
            routes: ArcSwap::default(),
            certificates: ArcSwap::default(),
            table_changed: Notify::new(),
            access_changed: Notify::new(),
            withdrawal: CancellationToken::new(),
            rates: rates::RateLimiter::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No code panics while it holds the lock. If it did, the counters would at worst be stale.
        self.inner.lock()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Activates `table`. The returned receiver closes once every connection that was routed with
    /// the previous table is established or has failed.
    pub fn replace_table(&self, table: Arc<RouteTable>) -> mpsc::Receiver<()> {
        let mut inner = self.lock();
        let has_new_access = inner.table.access != table.access;
        inner.table = table.clone();
        self.table.store(table.clone());

        // Forget the frontends and the unused replicas that have left the table.
        inner.replicas.retain(|(frontend, task), replica| {
            replica.open > 0 || is_routable(&table, *frontend, *task)
        });
        inner
            .totals
            .retain(|frontend, _| table.backends(*frontend).is_some());
        inner
            .balancers
            .retain(|frontend, _| table.backends(*frontend).is_some());

        // The previous guard is dropped here, so only its clones keep the previous channel open.
        let (connect_guard, connects) = mpsc::channel(1);
        inner.connect_guard = connect_guard;
        let earlier_connects = std::mem::replace(&mut inner.connects, connects);
        drop(inner);

        // The HTTP routes change after the table, so that a request that finds a new route can
        // select its backends at once.
        if let Some(routes) = self.routes().updated(&table) {
            self.routes.store(Arc::new(routes));
        }

        self.table_changed.notify_waiters();
        if has_new_access {
            self.access_changed.notify_waiters();
        }
        earlier_connects
    }

    /// Returns the token that is cancelled when this node is removed. All sockets then close
    /// permanently, and clients stop waiting for a replica. Tables are still applied and confirmed.
    pub fn withdrawal(&self) -> &CancellationToken {
        &self.withdrawal
    }

    /// Completes at the first table change after this call.
    pub fn next_table_change(&self) -> Notified<'_> {
        self.table_changed.notified()
    }

    /// Returns true if `client` may use `port` on this node's address `local`.
    pub fn admits(&self, port: Port, client: IpAddr, local: IpAddr) -> bool {
        let inner = self.lock();
        let access = inner.table.access.get(&port);
        access.is_none_or(|access| access.admits(client, local))
    }

    /// Selects a replica for a connection from `client` to `frontend`, and starts tracking the
    /// connection. Returns `None` if every replica is in `tried`.
    pub fn select(
        self: &Arc<Self>,
        frontend: impl Into<Frontend>,
        client: IpAddr,
        tried: &[TaskId],
    ) -> Option<Selection> {
        let frontend: Frontend = frontend.into();
        let mut inner = self.lock();
        let Inner {
            table, balancers, ..
        } = &mut *inner;
        let backends = table.backends(frontend)?;
        let options = table.options(frontend);
        let split = table.split(frontend);

        let balancer = balancers.entry(frontend).or_default();
        let backend = balancer
            .select((backends, split), &options, client, tried)?
            .clone();

        let mut traffic = None;
        if split.is_some() {
            let counters = inner
                .traffic
                .entry((frontend, backend.task))
                .or_insert_with(|| Arc::new(TaskCounters::new(&backend)));
            traffic = Some(counters.clone());
        }

        let counters = inner.count_connection(frontend, &backend);
        let connection = self.track(&mut inner, backend.task, Some((frontend, counters)));
        Some(Selection {
            backend,
            options,
            connection,
            connect_guard: inner.connect_guard.clone(),
            traffic,
        })
    }

    /// Looks up a local replica for a connection that another node forwards, and starts tracking
    /// the connection under the same lock. Returns `None` if `target` is not a published target of
    /// `task`.
    pub fn admit_tunnel(
        self: &Arc<Self>,
        task: TaskId,
        target: Port,
    ) -> Option<(SocketAddr, TrackedConnection)> {
        let mut inner = self.lock();
        let address = *inner.table.local_targets.get(&(task, target))?;
        Some((address, self.track(&mut inner, task, None)))
    }

    /// Registers an open connection to `task`.
    /// `frontend` is `None` for a tunnel, which the node that the client has contacted counts.
    fn track(
        self: &Arc<Self>,
        inner: &mut Inner,
        task: TaskId,
        frontend: Option<(Frontend, Arc<PortCounters>)>,
    ) -> TrackedConnection {
        let activity = Arc::new(ConnectionActivity {
            last_active_ms: AtomicU64::new(self.now_ms()),
            blocks_drain: AtomicBool::new(false),
        });
        let id = inner.open.entry(task).or_default().insert(activity.clone());

        TrackedConnection {
            routing: self.clone(),
            task,
            id,
            activity,
            frontend,
        }
    }

    /// Returns true if every connection to `task` is closed or has been idle for
    /// [`DRAIN_IDLE_TIME`], and no request is open.
    pub fn is_idle(&self, task: TaskId) -> bool {
        let inner = self.lock();
        inner.open.get(&task).is_none_or(|open| self.are_idle(open))
    }

    /// Returns true if [`Self::is_idle`] holds for all tasks.
    pub fn is_all_idle(&self) -> bool {
        self.lock().open.values().all(|open| self.are_idle(open))
    }

    fn are_idle(&self, open: &Slab<Arc<ConnectionActivity>>) -> bool {
        let now_ms = self.now_ms();
        open.iter().all(|(_, activity)| activity.is_idle(now_ms))
    }

    /// Returns the active route table.
    pub fn table(&self) -> Arc<RouteTable> {
        self.table.load_full()
    }

    /// Returns the active routes. Do not hold the guard across an `await`.
    pub fn routes(&self) -> Guard<Arc<ActiveRoutes>> {
        self.routes.load()
    }

    /// Replaces the certificates and the ACME challenges that the edge serves.
    pub fn set_certificates(&self, certificates: Arc<CertificateTable>) {
        self.certificates.store(certificates);
    }

    /// Returns the value of the last [`Self::set_certificates`].
    pub fn certificates(&self) -> Arc<CertificateTable> {
        self.certificates.load_full()
    }

    /// Returns the options of `port`.
    pub fn options(&self, port: Port) -> PortOptions {
        self.table.load().options(port)
    }

    /// Returns true if new connections on `frontend` may go to `task`.
    pub fn is_routable(&self, frontend: impl Into<Frontend>, task: TaskId) -> bool {
        is_routable(&self.lock().table, frontend.into(), task)
    }

    /// Returns true if a pooled connection to this target of `task` may be kept for `frontend`.
    pub fn may_pool(&self, frontend: Frontend, task: TaskId, target: u16) -> bool {
        self.table.load().allows_keep_alive(frontend, task, target)
    }
}

/// Returns true if `table` sends new connections on `frontend` to `task`.
fn is_routable(table: &RouteTable, frontend: Frontend, task: TaskId) -> bool {
    let backends = table.backends(frontend);
    backends.is_some_and(|backends| backends.contains(task))
}
