//! Userspace data plane.
//!
//! Each published TCP port has a listener. A connection is served by a copy loop or, on an
//! HTTP-aware port, by a reverse proxy ([`super::http`]). Each published UDP port has one socket
//! ([`super::udp`]). A range of ports would need thousands of sockets, so it gets none.
//!
//! If another program listens on a port at one address, the wildcard address cannot be bound. The
//! port then gets one socket for each other address of the machine.
//!
//! The [crate's documentation](crate#terms) defines *route table*, *HTTP-aware*, *range*, *tunnel*,
//! *drain* and *blocked*.

use super::connector::{Connector, ReplicaStream};
use super::copy::{
    IDLE_TIMEOUT, close_gracefully, configure_socket, copy_with_timeout, cork_until_close,
    reset_on_close,
};
use super::http::{self, ClientInfo, ConnectionUsage, NodeBudget, Pool, PortBudget, ProxyContext};
use super::retry::Attempts;
use super::routing::{RoutingState, Selection, TrackedConnection};
use super::swarm_flows::SwarmFlows;
use super::tunnel::{self, TunnelKind, TunnelOpener};
use super::view::MeshView;
use super::{DataPlane, MeshEventSender, kernel, proxy_protocol, traffic, udp};
use crate::traffic::{TaskCounters, WatchedReplica};
use futures_util::future::BoxFuture;
use peer_io_util::descriptors;
use peer_model::ids::TaskId;
use peer_model::limits::MAX_PROXIED_RANGE;
use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent connections through this node's mesh.
const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of concurrent connections per port. It is below the node's limit, so that one
/// port cannot starve the others.
const MAX_PORT_CONNECTIONS: usize = 12_288;
/// A port may have this many connections for each one that the node has left, so that several full
/// ports cannot starve the others either.
const PORT_CONNECTIONS_PER_FREE: usize = 3;
/// Interval between checks whether a port is below its share of the connections again.
const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(20);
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

/// How this node handles the published ranges of ports, which have no listener.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ranges {
    /// The kernel data plane forwards them.
    ForwardedByKernel,
    /// Nothing forwards them, so they are reported as blocked.
    Blocked,
}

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
        Self::start_with(bind, tunnels, events, stop, Ranges::Blocked)
    }

    /// Like [`Self::start`], with a choice of how ranges are handled.
    pub(super) fn start_with(
        bind: IpAddr,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
        ranges: Ranges,
    ) -> Self {
        let routing = RoutingState::new();
        let connection_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let context = Arc::new(ProxyContext {
            routing: routing.clone(),
            connector: Connector::new(tunnels),
            pool: Pool::start(routing.clone(), stop.clone()),
            budget: Arc::new(NodeBudget::default()),
            buffered_body_permits: Arc::new(Semaphore::new(http::MAX_BUFFERED_BODIES)),
            stop: stop.clone(),
        });

        let http_clients = TaskTracker::new();
        let closing = stop.child_token();
        let listeners = Listeners {
            bind,
            ranges,
            context,
            events: events.clone(),
            connection_permits: connection_permits.clone(),
            udp_limits: udp::FlowLimits::new(),
            http_clients: http_clients.clone(),
            stop: closing.clone(),
            open: BTreeMap::new(),
            problems: BTreeMap::new(),
            swarm_flows: SwarmFlows::default(),
        };
        let (tables, latest_table) = watch::channel((0, Arc::default()));
        tokio::spawn(listeners.run(latest_table));

        let report_traffic = traffic::report(routing.clone(), events.clone());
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
        send: peer_transport::SendStream,
        recv: peer_transport::RecvStream,
    ) {
        let Ok(permit) = self.connection_permits.clone().try_acquire_owned() else {
            return;
        };

        let routing = self.routing.clone();
        let stop = self.stop.clone();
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
        self.closing.cancel();
        self.http_clients.close();

        let routing = self.routing.clone();
        let http_clients = self.http_clients.clone();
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

/// The background task that applies route tables and opens and closes listeners.
struct Listeners {
    bind: IpAddr,
    ranges: Ranges,
    context: Arc<ProxyContext>,
    events: MeshEventSender,
    connection_permits: Arc<Semaphore>,
    /// Limits on UDP flows, shared by all ports.
    udp_limits: udp::FlowLimits,
    http_clients: TaskTracker,
    stop: CancellationToken,
    /// The ports that have a listener.
    open: BTreeMap<Port, Sockets>,
    /// The ports that some or all clients cannot reach, each with the reason.
    problems: BTreeMap<Port, String>,
    swarm_flows: SwarmFlows,
}

/// The sockets of one port by their address. Dropping a guard closes its socket.
type Sockets = BTreeMap<IpAddr, DropGuard>;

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
    let Some(pending) = oldest else {
        return std::future::pending().await;
    };

    // Nothing is sent on the channel, so this waits until it closes.
    let _ = tokio::time::timeout_at(pending.deadline, pending.earlier_connects.recv()).await;
}

impl Listeners {
    async fn run(mut self, mut tables: watch::Receiver<(u64, Arc<RouteTable>)>) {
        let mut rebind = Instant::now() + REBIND_INTERVAL;
        // Each table stays in this queue until all connections that were routed with earlier tables
        // have connected.
        let mut pending: VecDeque<PendingTable> = VecDeque::new();

        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    let (version, table) = tables.borrow_and_update().clone();
                    pending.push_back(self.activate_table(version, &table));
                }
                () = wait_until_applied(pending.front_mut()) => {
                    let version = pending.pop_front().map_or(0, |pending| pending.version);
                    if self.events.send(MeshEvent::Applied { version }).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(rebind), if self.must_rebind() => {}
            }

            rebind = Instant::now() + REBIND_INTERVAL;
            self.reconcile_listeners().await;
        }
    }

    /// Routes new connections and requests with `table`.
    fn activate_table(&self, version: u64, table: &Arc<RouteTable>) -> PendingTable {
        let earlier_connects = self.context.routing.replace_table(table.clone());
        self.context.pool.retain_routable(table);

        PendingTable {
            version,
            earlier_connects,
            deadline: Instant::now() + PENDING_CONNECT_TIMEOUT,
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

        self.open.retain(|port, _| desired.contains(port));

        let mut blocked = BTreeMap::new();
        if self.ranges == Ranges::Blocked {
            for (port, last) in &table.ranges {
                blocked.insert(*port, blocked_range_reason(*port, *last));
            }
        }

        let mut problems = BTreeMap::new();
        let mut taken = BTreeSet::new();
        for port in desired {
            let mut sockets = self.open.remove(&port).unwrap_or_default();
            match self.open_sockets(port, &mut sockets) {
                Ok(addresses) if addresses.is_empty() => {}
                Ok(addresses) => {
                    problems.insert(port, taken_reason(port, &addresses));
                    taken.extend(addresses.into_iter().map(|ip| (port, ip)));
                }
                Err(error) => {
                    blocked.insert(port, blocked_reason(port, &error));
                }
            }

            if !sockets.is_empty() {
                self.open.insert(port, sockets);
            }
        }

        // The kernel data plane takes a port with its rules, and moves the flows after them.
        if self.ranges != Ranges::ForwardedByKernel {
            let still_on_swarm = self.move_swarm_flows(&table).await;
            problems.extend(still_on_swarm);
        }
        problems.extend(blocked.clone());

        // The sockets stay open, so that connections survive if the address returns.
        if self.has_lost_address() {
            for port in table.ports.keys() {
                problems.insert(*port, lost_address_reason(*port, self.bind));
            }
        }

        if problems != self.problems {
            self.context.routing.set_taken_addresses(taken);
            self.context.routing.set_blocked(blocked);
            self.report_problems(problems).await;
        }
    }

    /// Moves the clients of the open UDP ports that a migration has given to peer. Returns the
    /// ports whose clients still reach Swarm, each with the reason.
    async fn move_swarm_flows(&mut self, table: &RouteTable) -> BTreeMap<Port, String> {
        let is_open = |port: &Port| self.open.contains_key(port);
        let mut pending = self.swarm_flows.pending(table, is_open);
        if pending.is_empty() {
            return BTreeMap::new();
        }

        // Swarm's rule runs before any socket, so a deleted flow would return to Swarm.
        let mut reasons = kernel::ports_served_by_swarm(&pending).await;
        pending.retain(|port| !reasons.contains_key(port));

        let failures = self.swarm_flows.delete(pending).await;
        reasons.extend(failures);
        reasons
    }

    /// Returns true if the ports are published on one address, which the machine can lose.
    fn depends_on_address(&self) -> bool {
        !self.bind.is_unspecified() && !self.bind.is_loopback()
    }

    fn has_lost_address(&self) -> bool {
        if !self.depends_on_address() {
            return false;
        }

        let bound = std::net::UdpSocket::bind((self.bind, 0));
        bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Returns true if a port's state may change with another program or the machine's addresses.
    fn must_rebind(&self) -> bool {
        if self.depends_on_address() {
            return true;
        }

        let is_partial = |sockets: &Sockets| !sockets.contains_key(&self.bind);
        !self.problems.is_empty() || self.open.values().any(is_partial)
    }

    /// Sends [`MeshEvent::PortsBlocked`]. TCP and UDP share the entry of their port number.
    async fn report_problems(&mut self, problems: BTreeMap<Port, String>) {
        let mut reasons: BTreeMap<u16, String> = BTreeMap::new();
        for ((_, number), reason) in &problems {
            let text = reasons.entry(*number).or_default();
            if !text.is_empty() {
                text.push_str("; ");
            }
            text.push_str(reason);
        }

        self.problems = problems;
        let _ = self.events.send(MeshEvent::PortsBlocked(reasons)).await;
    }

    /// Adds the missing sockets of `port`. Returns the addresses that another program has, except
    /// for loopback addresses, which no client of the cluster uses.
    ///
    /// A port with separate sockets never returns to the wildcard address. That would keep the
    /// other program from restarting.
    fn open_sockets(&self, port: Port, sockets: &mut Sockets) -> io::Result<Vec<IpAddr>> {
        if sockets.is_empty() {
            // Other systems let a single address take the traffic of a program's wildcard socket.
            let may_split = cfg!(target_os = "linux") && self.bind.is_unspecified();
            match self.open_socket(port, self.bind) {
                Ok(socket) => {
                    sockets.insert(self.bind, socket);
                }
                Err(error) if may_split && error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        if sockets.contains_key(&self.bind) {
            return Ok(Vec::new());
        }

        let addresses = machine_addresses()?;
        sockets.retain(|ip, _| addresses.contains(ip));

        let mut taken = Vec::new();
        for ip in addresses {
            // IPv4 comes first. If another program has all of it, the port is that program's.
            let is_port_lost = ip.is_ipv6() && sockets.is_empty();
            if is_port_lost || sockets.contains_key(&ip) {
                continue;
            }

            match self.open_socket(port, ip) {
                Ok(socket) => {
                    sockets.insert(ip, socket);
                }
                // The address is not usable yet, or has just been removed.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(_) if ip.is_loopback() => {}
                Err(_) => taken.push(ip),
            }
        }

        if sockets.is_empty() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(taken)
    }

    /// Serves `port` on `ip` until the returned guard is dropped.
    fn open_socket(&self, port: Port, ip: IpAddr) -> io::Result<DropGuard> {
        let stop = self.stop.child_token();
        self.open_listener(port, ip, stop.clone())?;
        Ok(stop.drop_guard())
    }

    /// Binds `port` on `ip`, and spawns a task that serves it until `stop` is cancelled.
    fn open_listener(&self, port: Port, ip: IpAddr, stop: CancellationToken) -> io::Result<()> {
        let (protocol, number) = port;
        let addr = SocketAddr::new(ip, number);
        let context = self.context.clone();

        if protocol == Protocol::Udp {
            let listener = udp::Listener::bind(addr)?;
            let limits = self.udp_limits.clone();
            tokio::spawn(udp::serve(listener, port, context, limits, stop));
            return Ok(());
        }

        let listener = listen(addr)?;
        let limits = ConnectionLimits {
            port: number,
            port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
            node_permits: self.connection_permits.clone(),
            last_warning: None,
        };
        let http_clients = self.http_clients.clone();
        tokio::spawn(accept_loop(
            listener,
            port,
            context,
            limits,
            http_clients,
            stop,
        ));
        Ok(())
    }
}

/// Returns the addresses of this machine, except for link-local ones.
fn machine_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let interfaces = if_addrs::get_if_addrs()?;
    let usable = interfaces
        .iter()
        .filter(|interface| !interface.is_link_local());
    Ok(usable.map(if_addrs::Interface::ip).collect())
}

fn blocked_reason((protocol, number): Port, error: &io::Error) -> String {
    let protocol = protocol.as_str();
    if error.kind() == io::ErrorKind::AddrInUse {
        format!("{number}/{protocol} is in use by another program")
    } else {
        format!("cannot bind {number}/{protocol}: {error}")
    }
}

fn lost_address_reason((protocol, number): Port, address: IpAddr) -> String {
    format!(
        "{number}/{} needs the address {address}: restore it, or change the agent's --publish-addr",
        protocol.as_str()
    )
}

fn taken_reason((protocol, number): Port, addresses: &[IpAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    format!(
        "{number}/{} is in use by another program on {}, and is published on the other addresses",
        protocol.as_str(),
        addresses.join(", ")
    )
}

fn blocked_range_reason((protocol, first): Port, last: u16) -> String {
    format!(
        "the range {first}-{last}/{} needs the kernel data plane, because the userspace data plane \
         opens ranges of at most {MAX_PROXIED_RANGE} ports",
        protocol.as_str()
    )
}

/// Binds a TCP listener. For `0.0.0.0`, first tries a dual-stack socket, so that IPv6 clients are
/// also served.
fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        match listen_on(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port())) {
            // The machine has no IPv6.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
            result => return result,
        }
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

/// Counts one connection against both limits until it is dropped.
pub struct ConnectionPermits {
    _port: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl ConnectionLimits {
    /// Waits for a permit from both limits. Meanwhile, new clients wait in the listener's backlog.
    async fn acquire(&mut self) -> Option<ConnectionPermits> {
        self.warn_if_reached();
        while self.exceeds_share() {
            tokio::time::sleep(SHARE_POLL_INTERVAL).await;
        }

        Some(ConnectionPermits {
            _port: self.port_permits.clone().acquire_owned().await.ok()?,
            _node: self.node_permits.clone().acquire_owned().await.ok()?,
        })
    }

    /// Returns true if the port must leave the node's remaining connections to other ports.
    fn exceeds_share(&self) -> bool {
        let open = MAX_PORT_CONNECTIONS - self.port_permits.available_permits();
        open > PORT_CONNECTIONS_PER_FREE * self.node_permits.available_permits()
    }

    /// Logs that a limit is reached, at most once per [`LIMIT_WARNING_INTERVAL`].
    fn warn_if_reached(&mut self) {
        let scope = if self.port_permits.available_permits() == 0 {
            "this port"
        } else if self.node_permits.available_permits() == 0 || self.exceeds_share() {
            "this node's mesh"
        } else {
            return;
        };

        let since_warning = self.last_warning.map(|at| at.elapsed());
        if since_warning.is_some_and(|elapsed| elapsed < LIMIT_WARNING_INTERVAL) {
            return;
        }

        self.last_warning = Some(Instant::now());
        tracing::warn!(
            port = self.port,
            "{scope} has reached its connection limit ({MAX_PORT_CONNECTIONS} per port, \
             {MAX_CONNECTIONS} per node); new connections must wait"
        );
    }
}

/// Accepts the clients of a TCP port until `stop` is cancelled, and spawns a task for each.
async fn accept_loop(
    listener: TcpListener,
    port: Port,
    context: Arc<ProxyContext>,
    mut limits: ConnectionLimits,
    http_clients: TaskTracker,
    stop: CancellationToken,
) {
    let budget = PortBudget::new(context.budget.clone());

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

        if descriptors::check(&client).is_err() {
            reset_on_close(&client);
            continue;
        }

        let permits = tokio::select! {
            () = stop.cancelled() => return,
            permits = limits.acquire() => permits,
        };
        let Some(permits) = permits else {
            return;
        };

        let from = canonical(from);
        let context = context.clone();
        if context.routing.options(port).is_http() {
            // This fails if the client has already disconnected.
            let Ok(to) = client.local_addr().map(canonical) else {
                continue;
            };
            let client_info = ClientInfo {
                port,
                remote_addr: from,
                local_addr: to,
                usage: ConnectionUsage::new(budget.clone()),
                end: Arc::default(),
                _permits: permits,
            };
            http_clients.spawn(http::serve(client, context, client_info, stop.clone()));
        } else {
            tokio::spawn(async move {
                proxy_connection(client, port, from, &context).await;
                drop(permits);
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

/// Proxies one client connection to a replica, and tries others if it is unreachable.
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
        // The futures are boxed because they are large. An idle connection should not keep the
        // memory that connecting needs.
        let connected = Box::pin(connect_replica(context, &backend, &options, &client, from)).await;
        if let Some(traffic) = &traffic {
            traffic.record_connection(connected.as_ref().err());
        }

        match connected {
            Ok(mut replica) => {
                drop(connect_guard);
                drop(attempts);
                Box::pin(transfer(
                    routing,
                    &backend,
                    &connection,
                    &mut client,
                    &mut replica,
                    traffic,
                ))
                .await;
                return;
            }
            Err(error) => {
                tracing::debug!(
                    port = port.1,
                    task = %backend.task,
                    %error,
                    "a replica could not be reached; trying another"
                );
            }
        }

        routing.record_replica_failure(port, backend.task);
        attempts.record_failure(backend.task);
    }

    // No replica is reachable. A reset makes the client fail immediately.
    routing.record_client_failure(port);
    reset_on_close(&client);
}

/// Connects to `backend` for the client at `from`. Sends a PROXY protocol header if the port uses
/// that protocol.
async fn connect_replica(
    context: &ProxyContext,
    backend: &Backend,
    options: &PortOptions,
    client: &TcpStream,
    from: SocketAddr,
) -> io::Result<ReplicaStream> {
    let has_data = options.proxy_protocol.is_some() || has_pending_data(client);
    let connector = &context.connector;
    let mut replica =
        Box::pin(connector.connect(backend, TunnelKind::Connection, has_data)).await?;

    if let Some(version) = options.proxy_protocol {
        let header = proxy_protocol::encode(version, from, canonical(client.local_addr()?));
        timeout(tunnel::CONNECT_TIMEOUT, replica.write_all(&header)).await??;
    }

    Ok(replica)
}

/// Copies in both directions. If that fails or the replica's node goes down, both sides are reset,
/// so that truncated data does not look complete.
async fn transfer(
    routing: &RoutingState,
    backend: &Backend,
    connection: &TrackedConnection,
    client: &mut TcpStream,
    replica: &mut ReplicaStream,
    traffic: Option<Arc<TaskCounters>>,
) {
    // Reset by default until the copy succeeds, because the agent may exit during the transfer.
    reset_on_close(client);
    if let ReplicaStream::Tcp(stream) = &*replica {
        reset_on_close(stream);
    }

    let copied = tokio::select! {
        copied = copy_with_timeout(
            connection,
            &mut *client,
            WatchedReplica::new(&mut *replica, traffic),
            IDLE_TIMEOUT,
            |client| cork_until_close(client),
        ) => copied,
        // A tunnel is slow to detect a dead node, so also watch the membership state.
        () = routing.wait_for_node_down(backend) => Err(io::ErrorKind::NotConnected.into()),
    };

    if copied.is_err() {
        return replica.reset_on_close();
    }

    close_gracefully(client);
    if let ReplicaStream::Tcp(stream) = &*replica {
        close_gracefully(stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_ports_leave_connections_for_another_port() {
        let node_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut held = Vec::new();

        for share in [12_288, 3_072, 768] {
            let mut limits = ConnectionLimits {
                port: 80,
                port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
                node_permits: node_permits.clone(),
                last_warning: None,
            };

            let before = held.len();
            while let Ok(permits) = timeout(Duration::from_secs(1), limits.acquire()).await {
                held.push(permits);
            }

            let accepted = held.len() - before;
            assert!(accepted.abs_diff(share) <= 1, "{accepted} of {share}");
        }
    }
}
