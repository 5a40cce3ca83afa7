//! Userspace data plane: the proxies that forward published ports through the agent's process.
//!
//! Each published TCP port has a listener. A connection is served by a copy loop or, on a port that
//! balances HTTP requests, by a reverse proxy ([`super::http`]). Each published UDP port has one
//! socket ([`super::udp`]). A range of ports would need thousands of sockets, so it gets none.
//!
//! This file starts the tasks, and accepts the tunnels with which other nodes reach local replicas.
//! It also reports when a stopping replica has drained.

use super::connection_limits::MAX_CONNECTIONS;
use super::connector::Connector;
use super::http::{self, NodeBudget, Pool, ProxyContext, RawStream};
use super::https::Edge;
use super::listeners::{Listeners, Ranges, RelayAcceptor, Server};
use super::routing::RoutingState;
use super::tunnel::{self, TunnelKind, TunnelOpener};
use super::view::MeshView;
use super::{DataPlane, MeshEventSender, traffic_report, udp};
use crate::threads::ProxyThreads;
use futures_util::future::BoxFuture;
use peer_io_util::held_sockets::SocketHolder;
use peer_model::https::CertificateTable;
use peer_model::ids::{NodeId, TaskId};
use peer_model::problem::NodeProblem;
use peer_routing::{MeshEvent, RouteTable};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Time that traffic in progress gets to finish when the agent stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks of a draining replica's connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The data plane that proxies all traffic through this process.
pub struct UserspaceDataPlane {
    routing: Arc<RoutingState>,
    edge: Arc<Edge>,
    relays: RelayAcceptor,
    /// The tasks that own sockets, serve HTTP clients, or connect TCP clients to a replica.
    tasks: TaskTracker,
    /// Cancelled to stop listening and to close HTTP connections between requests.
    closing: CancellationToken,
    /// The latest table and its version. A table that is replaced before it is applied is skipped.
    tables: watch::Sender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<TaskId>,
    connection_permits: Arc<Semaphore>,
    stop: CancellationToken,
}

impl UserspaceDataPlane {
    /// Starts the data plane. It binds the published ports on `bind` and runs until `stop` is
    /// cancelled. `holder` keeps the ports open while the agent restarts.
    pub fn start(
        bind: IpAddr,
        holder: SocketHolder,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
    ) -> Self {
        Self::start_with(bind, holder, tunnels, events, stop, Ranges::Blocked)
    }

    /// Like [`Self::start`], with a choice of how ranges are handled.
    pub(super) fn start_with(
        bind: IpAddr,
        holder: SocketHolder,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
        ranges: Ranges,
    ) -> Self {
        let routing = RoutingState::new();
        let connection_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let context = Arc::new(ProxyContext {
            routing: routing.clone(),
            connector: Connector::new(tunnels.clone()),
            pool: Pool::start(routing.clone(), stop.clone()),
            budget: Arc::new(NodeBudget::default()),
            buffered_body_permits: Arc::new(Semaphore::new(http::MAX_BUFFERED_BODIES)),
            threads: ProxyThreads::new(stop.clone()),
            stop: stop.clone(),
        });

        let tasks = TaskTracker::new();
        let closing = stop.child_token();
        let edge = Edge::new(context.clone(), tunnels);
        let server = Server {
            context,
            edge: edge.clone(),
            connection_permits: connection_permits.clone(),
            udp_limits: udp::FlowLimits::new(),
            tasks: tasks.clone(),
            closing: closing.clone(),
        };
        let relays = RelayAcceptor::new(server.clone());
        let listeners = Listeners::new(bind, ranges, server, events.clone(), holder);
        let (tables, latest_table) = watch::channel((0, Arc::default()));
        let listen = listeners.run(latest_table);
        tasks.spawn(closing.clone().run_until_cancelled_owned(listen));

        let report_traffic = traffic_report::report(routing.clone(), events.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(report_traffic));

        let (drains, drain_queue) = mpsc::unbounded_channel();
        tokio::spawn(watch_drains(
            routing.clone(),
            drain_queue,
            events,
            stop.clone(),
        ));

        Self {
            routing,
            edge,
            relays,
            tasks,
            closing,
            tables,
            drains,
            connection_permits,
            stop,
        }
    }

    /// Returns a sender for the queue behind [`DataPlane::await_drained`].
    pub(super) fn drains(&self) -> mpsc::UnboundedSender<TaskId> {
        self.drains.clone()
    }

    /// Returns true if all connections to `task` are closed or idle.
    #[cfg(test)]
    pub fn is_idle(&self, task: TaskId) -> bool {
        self.routing.is_idle(task)
    }

    /// Returns the acceptor behind [`DataPlane::accept_edge_relay`].
    #[cfg(test)]
    pub(super) fn relays(&self) -> &RelayAcceptor {
        &self.relays
    }

    /// Returns the state that the connections to routes share.
    #[cfg(test)]
    pub(super) fn edge(&self) -> &Edge {
        &self.edge
    }

    /// Returns the routing state. The kernel data plane reads the bound ports from it.
    pub(super) fn routing(&self) -> &Arc<RoutingState> {
        &self.routing
    }
}

impl DataPlane for UserspaceDataPlane {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        self.tables.send_replace((version, table));
    }

    fn set_certificates(&self, table: Arc<CertificateTable>) {
        self.edge.set_certificates(table);
    }

    fn await_drained(&self, task: TaskId, _deregistered_everywhere: bool) {
        let _ = self.drains.send(task);
    }

    fn accept_tunnel(
        &self,
        kind: TunnelKind,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        // At the node's connection limit, the tunnel is refused by dropping its streams.
        let Ok(permit) = self.connection_permits.clone().try_acquire_owned() else {
            return;
        };

        let routing = self.routing.clone();
        let stop = self.stop.clone();
        tokio::spawn(async move {
            tunnel::serve(routing, stop, kind, tokio::io::join(recv, send)).await;
            drop(permit);
        });
    }

    fn accept_edge_relay(
        &self,
        worker: NodeId,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        let stream = RawStream::relayed(tokio::io::join(recv, send));
        self.relays.accept(worker, stream);
    }

    fn view(&self) -> MeshView {
        self.routing.view()
    }

    fn route_stats(&self) -> Vec<crate::RouteStats> {
        self.routing.routes().stats()
    }

    fn redirect_loops(&self) -> Vec<NodeProblem> {
        self.routing.routes().redirect_loops()
    }

    fn stop_listening(&self) {
        // This closes all listening sockets permanently. Route tables are still applied.
        self.routing.withdrawal().cancel();
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        self.closing.cancel();
        self.tasks.close();

        let routing = self.routing.clone();
        let tasks = self.tasks.clone();
        Box::pin(async move {
            let finished = async {
                // The tasks end first. A TCP connection that has reached its replica is not among
                // them, so the loop then waits until those connections are idle.
                tasks.wait().await;
                while !routing.is_all_idle() {
                    tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
                }
            };

            // Traffic that is still in progress after the timeout is aborted.
            let _ = timeout(CLOSE_TIMEOUT, finished).await;
        })
    }
}

/// Sends [`MeshEvent::Drained`] for each queued task once its connections are closed or idle.
async fn watch_drains(
    routing: Arc<RoutingState>,
    mut queue: mpsc::UnboundedReceiver<TaskId>,
    events: MeshEventSender,
    stop: CancellationToken,
) {
    let mut waiting: BTreeSet<TaskId> = BTreeSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            task = queue.recv() => {
                let Some(task) = task else { return };
                waiting.insert(task);
            }
            () = tokio::time::sleep(DRAIN_POLL_INTERVAL), if !waiting.is_empty() => {}
        }

        let drained: Vec<TaskId> = waiting
            .iter()
            .copied()
            .filter(|task| routing.is_idle(*task))
            .collect();
        for task in drained {
            waiting.remove(&task);
            if events.send(MeshEvent::Drained { task }).await.is_err() {
                return;
            }
        }
    }
}
