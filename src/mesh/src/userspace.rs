//! Userspace data plane.
//!
//! Each published TCP port has a listener. A connection is served by a copy loop or, on an
//! HTTP-aware port, by a reverse proxy ([`super::http`]). Each published UDP port has one socket
//! ([`super::udp`]). A range of ports would need thousands of sockets, so it gets none.

use super::connector::Connector;
use super::copy::{
    IDLE_TIMEOUT, close_gracefully, configure_socket, copy_with_timeout, cork_until_close,
    reset_on_close,
};
use super::http::{self, ClientInfo, Pool, ProxyContext};
use super::retry::Attempts;
use super::routing::{RoutingState, Selection};
use super::tunnel::{self, TunnelKind, TunnelOpener};
use super::view::MeshView;
use super::{DataPlane, MeshEventSender, proxy_protocol, traffic, udp};
use futures_util::future::BoxFuture;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::MAX_PROXIED_RANGE;
use peer_model::spec::Protocol;
use peer_routing::MeshEvent;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent connections through this node's mesh.
const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of concurrent connections per port. It is below the node's limit, so that one
/// port cannot starve the others.
const MAX_PORT_CONNECTIONS: usize = 12_288;
/// Maximum number of concurrent requests across all HTTP-aware ports.
const MAX_REQUESTS: usize = 16_384;
/// Minimum interval between warnings that a port has reached a connection limit.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Time that traffic in progress gets to finish when the agent stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to bind a port that another program owns.
const REBIND_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of a draining replica's connections.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time for which connection attempts that used an older route table delay
/// [`MeshEvent::Applied`].
const PENDING_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The data plane that proxies all traffic through this process.
pub struct UserspaceDataPlane {
    routing: Arc<RoutingState>,
    /// The tasks that serve client connections on HTTP-aware ports.
    http_clients: TaskTracker,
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
    /// cancelled.
    pub fn start(
        bind: IpAddr,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
    ) -> Self {
        Self::start_with(bind, tunnels, events, stop, false)
    }

    /// Like [`Self::start`]. If `kernel_forwards_ranges` is true, ranges are not reported as blocked.
    pub(super) fn start_with(
        bind: IpAddr,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
        kernel_forwards_ranges: bool,
    ) -> Self {
        let routing = RoutingState::new();
        let (tables, latest_table) = watch::channel((0, Arc::default()));
        let (drains, drain_queue) = mpsc::unbounded_channel();
        let connection_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let context = Arc::new(ProxyContext {
            routing: routing.clone(),
            connector: Connector::new(tunnels),
            pool: Pool::start(routing.clone(), stop.clone()),
            request_permits: Arc::new(Semaphore::new(MAX_REQUESTS)),
            buffered_body_permits: Arc::new(Semaphore::new(http::MAX_BUFFERED_BODIES)),
            stop: stop.clone(),
        });
        let (http_clients, closing) = (TaskTracker::new(), stop.child_token());
        let listeners = Listeners {
            bind,
            kernel_forwards_ranges,
            context,
            events: events.clone(),
            connection_permits: connection_permits.clone(),
            udp_limits: udp::FlowLimits::new(),
            http_clients: http_clients.clone(),
            stop: closing.clone(),
            open: BTreeMap::new(),
            blocked: BTreeMap::new(),
        };
        tokio::spawn(listeners.run(latest_table));
        tokio::spawn(
            stop.clone()
                .run_until_cancelled_owned(traffic::report(routing.clone(), events.clone())),
        );
        tokio::spawn(watch_drains(
            routing.clone(),
            drain_queue,
            events,
            stop.clone(),
        ));
        Self {
            routing,
            http_clients,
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
}

impl DataPlane for UserspaceDataPlane {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        self.tables.send_replace((version, table));
    }

    fn await_drained(&self, task: TaskId, _deregistered_everywhere: bool) {
        let _ = self.drains.send(task);
    }

    fn accept_tunnel(
        &self,
        kind: TunnelKind,
        _from: NodeId,
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        let Ok(permit) = self.connection_permits.clone().try_acquire_owned() else {
            return;
        };
        let (routing, stop) = (self.routing.clone(), self.stop.clone());
        tokio::spawn(async move {
            if let Err(mut send) = tunnel::serve(routing, stop, kind, send, recv).await {
                // This fails only if the connection, and with it the stream, is already closed.
                let _ = send.reset(quinn::VarInt::from_u32(0));
            }
            drop(permit);
        });
    }

    fn view(&self) -> MeshView {
        self.routing.view()
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        let (routing, http_clients) = (self.routing.clone(), self.http_clients.clone());
        self.closing.cancel();
        http_clients.close();
        Box::pin(async move {
            let finished = async {
                http_clients.wait().await;
                while !routing.is_all_idle() {
                    tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
                }
            };
            // Traffic that is still in progress after the timeout is aborted.
            let _ = timeout(CLOSE_TIMEOUT, finished).await;
        })
    }
}

impl UserspaceDataPlane {
    /// Returns true if all connections to `task` are closed or idle.
    #[cfg(test)]
    pub fn is_idle(&self, task: TaskId) -> bool {
        self.routing.is_idle(task)
    }

    /// Returns the routing state. The kernel data plane reads the bound ports from it.
    pub(super) fn routing(&self) -> &Arc<RoutingState> {
        &self.routing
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
            task = queue.recv() => match task {
                Some(task) => drop(waiting.insert(task)),
                None => return,
            },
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

/// The background task that applies route tables and opens and closes listeners.
struct Listeners {
    bind: IpAddr,
    kernel_forwards_ranges: bool,
    context: Arc<ProxyContext>,
    events: MeshEventSender,
    connection_permits: Arc<Semaphore>,
    /// Limits on UDP flows, shared by all ports.
    udp_limits: udp::FlowLimits,
    http_clients: TaskTracker,
    stop: CancellationToken,
    open: BTreeMap<Port, CancellationToken>,
    blocked: BTreeMap<Port, String>,
}

/// An active route table for which [`MeshEvent::Applied`] has not been sent yet.
struct PendingTable {
    version: u64,
    /// Closes when every connection that was routed with the previous table has connected or
    /// failed.
    earlier_connects: mpsc::Receiver<()>,
    deadline: Instant,
}

/// Completes when `oldest` can be reported as applied. Never completes for `None`.
async fn wait_until_applied(oldest: Option<&mut PendingTable>) {
    match oldest {
        Some(pending) => {
            drop(tokio::time::timeout_at(pending.deadline, pending.earlier_connects.recv()).await)
        }
        None => std::future::pending().await,
    }
}

impl Listeners {
    async fn run(mut self, mut tables: watch::Receiver<(u64, Arc<RouteTable>)>) {
        let mut rebind = Instant::now() + REBIND_INTERVAL;
        // Each table stays in this queue until all connections that were routed with earlier tables
        // have connected.
        let mut pending: VecDeque<PendingTable> = VecDeque::new();
        loop {
            let next = tokio::select! {
                () = self.stop.cancelled() => return,
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    Some(tables.borrow_and_update().clone())
                }
                () = wait_until_applied(pending.front_mut()) => {
                    let version = pending.pop_front().map_or(0, |pending| pending.version);
                    if self.events.send(MeshEvent::Applied { version }).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(rebind), if !self.blocked.is_empty() => None,
            };
            if let Some((version, table)) = next {
                let earlier_connects = self.context.routing.replace_table(table.clone());
                self.context.pool.retain_routable(&table);
                pending.push_back(PendingTable {
                    version,
                    earlier_connects,
                    deadline: Instant::now() + PENDING_CONNECT_TIMEOUT,
                });
            }
            rebind = Instant::now() + REBIND_INTERVAL;
            self.reconcile_listeners().await;
        }
    }

    /// Opens a listener for each single port in the route table and closes all others.
    async fn reconcile_listeners(&mut self) {
        let table = self.context.routing.table();
        let desired: BTreeSet<Port> = table
            .ports
            .keys()
            .filter(|port| !table.ranges.contains_key(port))
            .copied()
            .collect();
        self.open.retain(|port, listener| {
            let keep = desired.contains(port);
            if !keep {
                listener.cancel();
            }
            keep
        });
        let mut blocked = BTreeMap::new();
        for (port, last) in table.ranges.iter().filter(|_| !self.kernel_forwards_ranges) {
            let reason = format!(
                "the range {}-{last}/{} needs the kernel data plane, because the userspace data plane opens ranges of at most {MAX_PROXIED_RANGE} ports",
                port.1,
                port.0.as_str()
            );
            blocked.insert(*port, reason);
        }
        for port in desired {
            if self.open.contains_key(&port) {
                continue;
            }
            let stop = self.stop.child_token();
            match self.open_listener(port, stop.clone()) {
                Ok(()) => drop(self.open.insert(port, stop)),
                Err(error) => drop(blocked.insert(port, error.to_string())),
            }
        }
        if blocked != self.blocked {
            self.blocked.clone_from(&blocked);
            self.context.routing.set_blocked(blocked.clone());
            let errors_by_port = blocked
                .into_iter()
                .map(|((_, number), reason)| (number, reason))
                .collect();
            let _ = self
                .events
                .send(MeshEvent::PortsBlocked(errors_by_port))
                .await;
        }
    }

    fn open_listener(&self, port: Port, stop: CancellationToken) -> io::Result<()> {
        let (addr, context) = (SocketAddr::new(self.bind, port.1), self.context.clone());
        if port.0 == Protocol::Udp {
            let listener = udp::Listener::bind(addr)?;
            tokio::spawn(udp::serve(
                listener,
                port,
                context,
                self.udp_limits.clone(),
                stop,
            ));
            return Ok(());
        }
        let listener = listen(addr)?;
        let port_permits = Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS));
        let limits = ConnectionLimits {
            port: port.1,
            port_permits,
            node_permits: self.connection_permits.clone(),
            last_warning: None,
        };
        tokio::spawn(accept_loop(
            listener,
            port,
            context,
            limits,
            self.http_clients.clone(),
            stop,
        ));
        Ok(())
    }
}

/// Binds a TCP listener. For `0.0.0.0`, first tries a dual-stack socket, so that IPv6 clients are
/// also served.
fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED)
        && let Ok(listener) = listen_on(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port()))
    {
        return Ok(listener);
    }
    listen_on(addr)
}

fn listen_on(addr: SocketAddr) -> io::Result<TcpListener> {
    use socket2::{Domain, Socket, Type};
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, None)?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    configure_socket(&socket);
    socket.bind(&addr.into())?;
    socket.listen(4096)?;
    TcpListener::from_std(socket.into())
}

/// The per-port and per-node connection limits of one listener.
struct ConnectionLimits {
    port: u16,
    port_permits: Arc<Semaphore>,
    node_permits: Arc<Semaphore>,
    last_warning: Option<Instant>,
}

impl ConnectionLimits {
    /// Waits for a permit from both limits. Meanwhile, new clients wait in the listener's backlog.
    async fn acquire(&mut self) -> Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)> {
        let free = self
            .port_permits
            .available_permits()
            .min(self.node_permits.available_permits());
        if free == 0
            && self
                .last_warning
                .is_none_or(|last_warning| last_warning.elapsed() >= LIMIT_WARNING_INTERVAL)
        {
            self.last_warning = Some(Instant::now());
            let scope = if self.port_permits.available_permits() == 0 {
                "this port"
            } else {
                "this node's mesh"
            };
            tracing::warn!(
                port = self.port,
                "{scope} has reached its connection limit ({MAX_PORT_CONNECTIONS} per port, {MAX_CONNECTIONS} per node); new connections must wait"
            );
        }
        let port_permit = self.port_permits.clone().acquire_owned().await.ok()?;
        Some((
            port_permit,
            self.node_permits.clone().acquire_owned().await.ok()?,
        ))
    }
}

async fn accept_loop(
    listener: TcpListener,
    port: Port,
    context: Arc<ProxyContext>,
    mut limits: ConnectionLimits,
    http_clients: TaskTracker,
    stop: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let (client, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The likely cause is a lack of file descriptors. Clients wait in the backlog until
                // other connections close.
                tracing::warn!(port = port.1, %error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let permits = tokio::select! {
            () = stop.cancelled() => return,
            permits = limits.acquire() => permits,
        };
        let Some((port_permit, permit)) = permits else {
            return;
        };
        let from = canonical(from);
        if context.routing.options(port).is_http() {
            // This fails if the client has already disconnected.
            let Ok(to) = client.local_addr().map(canonical) else {
                continue;
            };
            let (context, stop) = (context.clone(), stop.clone());
            let client_info = ClientInfo {
                port,
                remote_addr: from,
                local_addr: to,
                _permits: Arc::new((port_permit, permit)),
            };
            http_clients.spawn(http::serve(client, context, client_info, stop));
        } else {
            let context = context.clone();
            tokio::spawn(async move {
                proxy_connection(client, port, from, &context).await;
                drop((port_permit, permit));
            });
        }
    }
}

/// Returns true if the client has already sent data.
fn has_pending_data(client: &TcpStream) -> bool {
    socket2::SockRef::from(client)
        .peek(&mut [std::mem::MaybeUninit::uninit()])
        .is_ok_and(|count| count > 0)
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack listener reports it, to the IPv4 address
/// that replicas expect.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Proxies one client connection to a replica, and tries others if it is unreachable. If the
/// transfer fails or the replica's node goes down, both sides are reset so that truncated data does
/// not look complete.
async fn proxy_connection(
    mut client: TcpStream,
    port: Port,
    from: SocketAddr,
    context: &ProxyContext,
) {
    let routing = &context.routing;
    let mut attempts = Attempts::new();
    while let Some(Selection {
        backend,
        options,
        connection,
        connect_guard,
        traffic,
    }) = attempts.next(routing, port, from.ip()).await
    {
        let connected = async {
            // The futures are boxed because they are large. An idle connection should not keep
            // their memory.
            let has_data = options.proxy_protocol.is_some() || has_pending_data(&client);
            let mut replica = Box::pin(context.connector.connect(
                &backend,
                TunnelKind::Connection,
                has_data,
            ))
            .await?;
            if let Some(version) = options.proxy_protocol {
                let header = proxy_protocol::encode(version, from, canonical(client.local_addr()?));
                timeout(tunnel::CONNECT_TIMEOUT, replica.write_all(&header)).await??;
            }
            Ok::<_, io::Error>(replica)
        };
        let connected = Box::pin(connected).await;
        if let Some(traffic) = traffic {
            traffic.record_connection(connected.as_ref().err());
        }
        match connected {
            Ok(mut replica) => {
                drop((connect_guard, attempts));
                // Reset by default until the copy succeeds, because the agent may exit during the
                // transfer.
                reset_on_close(&client);
                let copied = Box::pin(async {
                    tokio::select! {
                        copied = copy_with_timeout(&connection, &mut client, &mut replica, IDLE_TIMEOUT, |client| cork_until_close(client)) => copied,
                        // A tunnel is slow to detect a dead node, so also watch the membership
                        // state.
                        () = routing.wait_for_node_down(&backend) => Err(io::ErrorKind::NotConnected.into()),
                    }
                });
                match copied.await {
                    Ok(()) => close_gracefully(&client),
                    Err(_) => replica.reset_on_close(),
                }
                return;
            }
            Err(error) => {
                tracing::debug!(port = port.1, task = %backend.task, %error, "a replica could not be reached; trying another");
            }
        }
        routing.record_replica_failure(port, backend.task);
        attempts.record_failure(backend.task);
    }
    routing.record_client_failure(port);
    // No replica is reachable. A reset makes the client fail immediately.
    reset_on_close(&client);
}
