//! The counters of the userspace data plane's ports and replicas, and the view of them that the API
//! shows.
//!
//! While a frontend has a split, each replica's traffic is counted too.

use super::{Inner, RoutingState};
use crate::traffic::TaskCounters;
use crate::view::{MeshView, PortTotals, PortView, ReplicaState, ReplicaView};
use peer_model::ids::{NodeId, TaskId};
use peer_routing::{Backend, BackendAddress, Backends, Frontend, Port, RouteTable};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The live counters behind [`PortTotals`].
#[derive(Default)]
pub struct PortCounters {
    connections: AtomicU64,
    pub(super) open: AtomicU64,
    retries: AtomicU64,
    failures: AtomicU64,
    pub(super) sent: AtomicU64,
    pub(super) received: AtomicU64,
}

/// The live counters behind a [`ReplicaView`].
pub(super) struct ReplicaStats {
    pub(super) node: NodeId,
    target: u16,
    local: bool,
    pub(super) open: u64,
    total: u64,
    failures: u64,
}

impl RoutingState {
    /// Returns the current ports, replicas and counters.
    pub fn view(&self) -> MeshView {
        let routes = self.routes().stats();
        let inner = self.lock();
        let ports = inner.table.ports.iter();
        MeshView {
            plane: "userspace",
            ports: ports
                .map(|(port, backends)| inner.port_view(*port, backends))
                .collect(),
            host_mode_ports: inner.table.host_mode_ports.iter().copied().collect(),
            routes,
        }
    }

    /// Records that a replica refused a connection or did not respond, which causes a retry.
    pub fn record_replica_failure(&self, frontend: impl Into<Frontend>, task: TaskId) {
        let frontend: Frontend = frontend.into();
        let mut inner = self.lock();
        if let Some(replica) = inner.replicas.get_mut(&(frontend, task)) {
            replica.failures += 1;
        }

        let counters = inner.totals.entry(frontend).or_default();
        counters.retries.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a client could not be served.
    pub fn record_client_failure(&self, frontend: impl Into<Frontend>) {
        let frontend: Frontend = frontend.into();
        let mut inner = self.lock();
        let counters = inner.totals.entry(frontend).or_default();
        counters.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns all traffic counters. Those that can no longer change are also removed, so they are
    /// returned for the last time.
    pub fn traffic_counters(&self) -> Vec<((Frontend, TaskId), Arc<TaskCounters>)> {
        let mut inner = self.lock();
        let mut all = Vec::with_capacity(inner.traffic.len());

        for ((frontend, task), counters) in std::mem::take(&mut inner.traffic) {
            // A request or connection that is in progress holds another reference.
            let is_in_use = Arc::strong_count(&counters) > 1;
            if is_in_use || is_in_split(&inner.table, frontend, task) {
                inner.traffic.insert((frontend, task), counters.clone());
            }
            all.push(((frontend, task), counters));
        }

        all
    }

    /// Returns true if a frontend has a split, or if counters of an earlier split are left.
    pub fn is_counting(&self) -> bool {
        let inner = self.lock();
        inner.table.has_splits() || !inner.traffic.is_empty()
    }
}

impl Inner {
    /// Counts a new connection through `frontend` to `backend`. Returns the frontend's counters.
    pub(super) fn count_connection(
        &mut self,
        frontend: Frontend,
        backend: &Backend,
    ) -> Arc<PortCounters> {
        let replica = self
            .replicas
            .entry((frontend, backend.task))
            .or_insert_with(|| ReplicaStats::new(backend));
        replica.open += 1;
        replica.total += 1;

        let counters = self.totals.entry(frontend).or_default();
        counters.open.fetch_add(1, Ordering::Relaxed);
        counters.connections.fetch_add(1, Ordering::Relaxed);
        counters.clone()
    }

    fn port_view(&self, port: Port, backends: &Backends) -> PortView {
        let frontend = Frontend::Port(port);
        let mut replicas = Vec::new();
        for backend in backends.iter() {
            let unused = ReplicaStats::new(backend);
            let stats = self
                .replicas
                .get(&(frontend, backend.task))
                .unwrap_or(&unused);
            replicas.push(stats.view(backend.task, ReplicaState::Routable));
        }

        // A replica that has left the route table is listed while it has open connections.
        let all_tasks = (frontend, TaskId::from_u128(0))..=(frontend, TaskId::from_u128(u128::MAX));
        for ((_, task), stats) in self.replicas.range(all_tasks) {
            if stats.open > 0 && !backends.contains(*task) {
                replicas.push(stats.view(*task, ReplicaState::Draining));
            }
        }

        let (protocol, number) = port;
        let totals = self.totals.get(&frontend).map(|counters| counters.totals());
        PortView {
            protocol,
            port: number,
            last_port: self.table.ranges.get(&port).copied(),
            options: self.table.options(port),
            access: self.table.access.get(&port).cloned().unwrap_or_default(),
            is_unmatched: self.unmatched.contains(&port),
            path: "userspace",
            blocked: self.blocked.get(&port).cloned(),
            totals: totals.unwrap_or_default(),
            replicas,
        }
    }
}

/// Returns true if `frontend` has a split, and `task` is in one of its groups.
fn is_in_split(table: &RouteTable, frontend: Frontend, task: TaskId) -> bool {
    let split = table.split(frontend);
    split.is_some_and(|split| split.stable.contains(task) || split.canary.contains(task))
}

impl PortCounters {
    pub(super) fn totals(&self) -> PortTotals {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PortTotals {
            connections: read(&self.connections),
            open: read(&self.open),
            retries: read(&self.retries),
            failures: read(&self.failures),
            sent_bytes: read(&self.sent),
            received_bytes: read(&self.received),
        }
    }
}

impl ReplicaStats {
    pub(super) fn new(backend: &Backend) -> Self {
        let local = matches!(backend.address, BackendAddress::Local(_));
        Self {
            node: backend.node,
            target: backend.target,
            local,
            open: 0,
            total: 0,
            failures: 0,
        }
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
