//! Userspace data plane.
//!
//! Each published TCP port has a listener. A connection is served by a copy loop or, on an
//! HTTP-aware port, by a reverse proxy ([`super::http`]). Each published UDP port has one socket
//! ([`super::udp`]).

use super::copy::{IDLE_TIMEOUT, break_off, copy_for, end_follows, ended, tune};
use super::http::{self, Entry, Gate, Pool};
use super::connector::Ways;
use super::routing::{Pick, Shared};
use super::tunnel::{self, Kind, Tunnels};
use super::view::View;
use super::{DataPlane, Events, proxy_protocol, udp};
use futures_util::future::BoxFuture;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use peer_routing::MeshEvent;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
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
const FULL_AGAIN: Duration = Duration::from_secs(10);
/// Maximum number of replicas that are tried for one connection or request before a pause. Also
/// limits how many replicas in total may receive one HTTP request.
pub const MAX_TRIES: usize = 4;
/// Pause before failed replicas are tried again. The agent on the only replica's node may be
/// starting.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// How long a client waits for a reachable replica. This is longer than the gap while a port's only
/// replica is replaced.
pub const EMPTY_WAIT: Duration = Duration::from_secs(5);
/// Time that traffic in progress gets to finish when the agent stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to bind a port that another program owns.
const REBIND_EVERY: Duration = Duration::from_secs(2);
/// Interval between checks of a draining replica's connections.
const DRAIN_LOOK: Duration = Duration::from_millis(20);
/// Maximum time for which connection attempts that used an older route table delay
/// [`MeshEvent::Applied`].
const PICKING_TIMEOUT: Duration = Duration::from_secs(2);

/// The data plane that proxies all traffic through this process.
pub struct Userspace {
    shared: Arc<Shared>,
    /// The tasks that serve client connections on HTTP-aware ports.
    clients: TaskTracker,
    /// Cancelled to stop listening and to close HTTP connections between requests.
    closing: CancellationToken,
    tables: mpsc::UnboundedSender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<TaskId>,
    slots: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Userspace {
    /// Starts the data plane. It binds the published ports on `bind` and runs until `stop` is
    /// cancelled.
    ///
    /// If `plaintext_addr` is set, this node accepts unencrypted TCP tunnels on that address. It
    /// also uses them to reach other nodes that accept them.
    pub fn start(
        bind: IpAddr,
        plain: Option<SocketAddr>,
        tunnels: Arc<dyn Tunnels>,
        events: Events,
        stop: CancellationToken,
    ) -> Self {
        let shared = Shared::new();
        let (tables, table_queue) = mpsc::unbounded_channel();
        let (drains, drain_queue) = mpsc::unbounded_channel();
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let gate = Arc::new(Gate {
            shared: shared.clone(),
            ways: Ways::new(tunnels, plain.is_some()),
            pool: Pool::start(shared.clone(), stop.clone()),
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            replays: Arc::new(Semaphore::new(http::MAX_REPLAYS)),
            stop: stop.clone(),
        });
        let (clients, closing) = (TaskTracker::new(), stop.child_token());
        let listeners = Listeners {
            bind,
            gate,
            events: events.clone(),
            slots: slots.clone(),
            datagrams: udp::Room::new(),
            clients: clients.clone(),
            stop: closing.clone(),
            open: BTreeMap::new(),
            blocked: BTreeMap::new(),
        };
        tokio::spawn(listeners.run(table_queue));
        tokio::spawn(watch_drains(shared.clone(), drain_queue, events, stop.clone()));
        if let Some(addr) = plain {
            match listen(addr) {
                Ok(listener) => drop(tokio::spawn(take_plain(listener, shared.clone(), slots.clone(), stop.clone()))),
                Err(error) => {
                    tracing::warn!(%addr, %error, "cannot listen for plaintext TCP tunnels; other nodes will use QUIC tunnels")
                }
            }
        }
        Self { shared, clients, closing, tables, drains, slots, stop }
    }

    /// Returns a sender for the queue behind [`DataPlane::await_drained`].
    pub(super) fn drains(&self) -> mpsc::UnboundedSender<TaskId> {
        self.drains.clone()
    }
}

impl DataPlane for Userspace {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        // Sending fails only after shutdown, when no caller waits for the result.
        let _ = self.tables.send((version, table));
    }

    fn await_drained(&self, task: TaskId, _everywhere: bool) {
        let _ = self.drains.send(task);
    }

    fn accept(&self, kind: Kind, _from: NodeId, send: quinn::SendStream, recv: quinn::RecvStream) {
        let Ok(slot) = self.slots.clone().try_acquire_owned() else { return };
        let (shared, stop) = (self.shared.clone(), self.stop.clone());
        tokio::spawn(async move {
            if let Err(mut send) = tunnel::serve(shared, stop, kind, send, recv).await {
                // This fails only if the connection, and with it the stream, is already closed.
                let _ = send.reset(quinn::VarInt::from_u32(0));
            }
            drop(slot);
        });
    }

    fn view(&self) -> View {
        self.shared.view()
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        let (shared, clients) = (self.shared.clone(), self.clients.clone());
        self.closing.cancel();
        clients.close();
        Box::pin(async move {
            let ended = async {
                clients.wait().await;
                while !shared.is_all_quiet() {
                    tokio::time::sleep(DRAIN_LOOK).await;
                }
            };
            // Traffic that is still in progress after the timeout is aborted.
            let _ = timeout(CLOSE_TIMEOUT, ended).await;
        })
    }
}

impl Userspace {
    /// Returns true if all connections to `task` are closed or idle.
    #[cfg(test)]
    pub fn is_quiet(&self, task: TaskId) -> bool {
        self.shared.is_quiet(task)
    }

    /// Returns the routing state. The kernel data plane reads the bound ports from it.
    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

/// Accepts plaintext TCP tunnels from other nodes. They use the same protocol as QUIC tunnels. As
/// in the kernel data plane, a member is authenticated only by its source address.
async fn take_plain(listener: TcpListener, shared: Arc<Shared>, slots: Arc<Semaphore>, stop: CancellationToken) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((mut stream, from)) = accepted else {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        let slot = slots.clone().try_acquire_owned().ok().filter(|_| shared.is_member(from.ip()));
        let Some(slot) = slot else {
            break_off(&stream);
            continue;
        };
        let (shared, stop) = (shared.clone(), stop.clone());
        tokio::spawn(async move {
            let Ok(Ok(byte)) = timeout(tunnel::TUNNEL_TIMEOUT, stream.read_u8()).await else { return };
            let Some(kind) = Kind::of(byte) else { return break_off(&stream) };
            let (recv, send) = stream.into_split();
            if let Err(send) = tunnel::serve(shared, stop, kind, send, recv).await {
                break_off(send.as_ref());
                // Dropping the write half would send a FIN before the reset.
                send.forget();
            }
            drop(slot);
        });
    }
}

/// Sends [`MeshEvent::Drained`] for each queued task once its connections are closed or idle.
async fn watch_drains(
    shared: Arc<Shared>,
    mut queue: mpsc::UnboundedReceiver<TaskId>,
    events: Events,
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
            () = tokio::time::sleep(DRAIN_LOOK), if !waiting.is_empty() => {}
        }
        let quiet: Vec<TaskId> = waiting.iter().copied().filter(|task| shared.is_quiet(*task)).collect();
        for task in quiet {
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
    gate: Arc<Gate>,
    events: Events,
    slots: Arc<Semaphore>,
    /// Limits on UDP flows, shared by all ports.
    datagrams: udp::Room,
    clients: TaskTracker,
    stop: CancellationToken,
    open: BTreeMap<Port, CancellationToken>,
    blocked: BTreeMap<Port, String>,
}

/// An active route table for which [`MeshEvent::Applied`] has not been sent yet.
struct Settling {
    version: u64,
    /// Closes when every connection that was routed with the previous table has connected or
    /// failed.
    picked_before: mpsc::Receiver<()>,
    until: Instant,
}

/// Completes when `oldest` can be reported as applied. Never completes for `None`.
async fn settled(first: Option<&mut Settling>) {
    match first {
        Some(settling) => drop(tokio::time::timeout_at(settling.until, settling.picked_before.recv()).await),
        None => std::future::pending().await,
    }
}

impl Listeners {
    async fn run(mut self, mut tables: mpsc::UnboundedReceiver<(u64, Arc<RouteTable>)>) {
        let mut rebind = Instant::now() + REBIND_EVERY;
        // Each table stays in this queue until all connections that were routed with earlier tables
        // have connected.
        let mut settling: VecDeque<Settling> = VecDeque::new();
        loop {
            let next = tokio::select! {
                () = self.stop.cancelled() => return,
                next = tables.recv() => {
                    let Some(mut next) = next else { return };
                    while let Ok(newer) = tables.try_recv() {
                        next = newer;
                    }
                    Some(next)
                }
                () = settled(settling.front_mut()) => {
                    let version = settling.pop_front().map_or(0, |settling| settling.version);
                    if self.events.send(MeshEvent::Applied { version }).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(rebind), if !self.blocked.is_empty() => None,
            };
            if let Some((version, table)) = next {
                let picked_before = self.gate.shared.swap(table.clone());
                self.gate.pool.follow(&table);
                settling.push_back(Settling { version, picked_before, until: Instant::now() + PICKING_TIMEOUT });
            }
            rebind = Instant::now() + REBIND_EVERY;
            self.follow_ports().await;
        }
    }

    /// Opens a listener for each port in the route table and closes all others.
    async fn follow_ports(&mut self) {
        let wanted: BTreeSet<Port> = self.gate.shared.ports().into_iter().collect();
        self.open.retain(|port, listener| {
            let keep = wanted.contains(port);
            if !keep {
                listener.cancel();
            }
            keep
        });
        let mut blocked = BTreeMap::new();
        for port in wanted {
            if self.open.contains_key(&port) {
                continue;
            }
            let stop = self.stop.child_token();
            match self.open(port, stop.clone()) {
                Ok(()) => drop(self.open.insert(port, stop)),
                Err(error) => drop(blocked.insert(port, error.to_string())),
            }
        }
        if blocked != self.blocked {
            self.blocked.clone_from(&blocked);
            self.gate.shared.set_blocked(blocked.clone());
            let told = blocked.into_iter().map(|((_, number), why)| (number, why)).collect();
            let _ = self.events.send(MeshEvent::Blocked(told)).await;
        }
    }

    fn open(&self, port: Port, stop: CancellationToken) -> io::Result<()> {
        let (at, gate) = (SocketAddr::new(self.bind, port.1), self.gate.clone());
        if port.0 == Protocol::Udp {
            let listener = udp::Listener::bind(at)?;
            tokio::spawn(udp::serve(listener, port, gate, self.datagrams.clone(), stop));
            return Ok(());
        }
        let listener = listen(at)?;
        let here = Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS));
        let places = Places { port: port.1, here, all: self.slots.clone(), told: None };
        tokio::spawn(accept_loop(listener, port, gate, places, self.clients.clone(), stop));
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
    tune(&socket);
    socket.bind(&addr.into())?;
    socket.listen(4096)?;
    TcpListener::from_std(socket.into())
}

/// The per-port and per-node connection limits of one listener.
struct Places {
    port: u16,
    here: Arc<Semaphore>,
    all: Arc<Semaphore>,
    told: Option<Instant>,
}

impl Places {
    /// Waits for a permit from both limits. Meanwhile, new clients wait in the listener's backlog.
    async fn take(&mut self) -> Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)> {
        let free = self.here.available_permits().min(self.all.available_permits());
        if free == 0 && self.told.is_none_or(|told| told.elapsed() >= FULL_AGAIN) {
            self.told = Some(Instant::now());
            let whose = if self.here.available_permits() == 0 { "this port" } else { "this node's mesh" };
            tracing::warn!(
                port = self.port,
                "{whose} has reached its connection limit ({MAX_PORT_CONNECTIONS} per port, {MAX_CONNECTIONS} per node); new connections must wait"
            );
        }
        let here = self.here.clone().acquire_owned().await.ok()?;
        Some((here, self.all.clone().acquire_owned().await.ok()?))
    }
}

async fn accept_loop(
    listener: TcpListener,
    port: Port,
    gate: Arc<Gate>,
    mut places: Places,
    clients: TaskTracker,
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
                tracing::warn!(port = port.1, %error, "can't accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let place = tokio::select! {
            () = stop.cancelled() => return,
            place = places.take() => place,
        };
        let Some((here, slot)) = place else { return };
        let from = plain(from);
        if gate.shared.options(port).is_http() {
            // This fails if the client has already disconnected.
            let Ok(to) = client.local_addr().map(plain) else { continue };
            let (gate, stop) = (gate.clone(), stop.clone());
            let entry = Entry { port, from, to, _place: Arc::new((here, slot)) };
            clients.spawn(http::serve(client, gate, entry, stop));
        } else {
            let gate = gate.clone();
            tokio::spawn(async move {
                carry(client, port, from, &gate).await;
                drop((here, slot));
            });
        }
    }
}

/// Returns true if the client has already sent data.
fn has_spoken(client: &TcpStream) -> bool {
    socket2::SockRef::from(client).peek(&mut [std::mem::MaybeUninit::uninit()]).is_ok_and(|count| count > 0)
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack listener reports it, to the IPv4 address
/// that replicas expect.
fn plain(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Retry state for one client connection or request.
pub struct Tries {
    /// The time at which the client stops waiting for a replica.
    until: Instant,
    failed: Vec<TaskId>,
}

impl Tries {
    /// Starts a wait of at most [`REPLICA_WAIT_TIMEOUT`].
    pub fn new() -> Self {
        Self { until: Instant::now() + EMPTY_WAIT, failed: Vec::new() }
    }

    /// Excludes `task` from selection until the next pause.
    pub fn failed(&mut self, task: TaskId) {
        self.failed.push(task);
    }

    /// Selects a replica that has not failed yet. Returns `None` if there is none by the deadline.
    ///
    /// If no replica is left, waits for a new route table or for [`RETRY_DELAY`], and then tries
    /// all replicas again. A new table may contain a replica that has just become ready.
    pub async fn next(&mut self, shared: &Arc<Shared>, port: Port, client: IpAddr) -> Option<Pick> {
        loop {
            // Subscribe before reading the table, so that no update is missed.
            let swap = shared.next_swap();
            if self.failed.len() < MAX_TRIES
                && let Some(pick) = shared.pick(port, client, &self.failed)
            {
                return Some(pick);
            }
            let again = (Instant::now() + AGAIN_AFTER).min(self.until);
            let _ = tokio::time::timeout_at(again, swap).await;
            if Instant::now() >= self.until {
                return None;
            }
            self.failed.clear();
        }
    }
}

/// Proxies one client connection to a replica, and tries others if it is unreachable. If the
/// transfer fails or the replica's node goes down, both sides are reset so that truncated data does
/// not look complete.
async fn carry(mut client: TcpStream, port: Port, from: SocketAddr, gate: &Gate) {
    let shared = &gate.shared;
    let mut tries = Tries::new();
    while let Some(Pick { backend, options, counted, picking }) = tries.next(shared, port, from.ip()).await {
        let connected = async {
            // The futures are boxed because they are large. An idle connection should not keep
            // their memory.
            let speaks = options.proxy_protocol.is_some() || has_spoken(&client);
            let mut replica = Box::pin(gate.ways.connect(&backend, Kind::Connection, speaks)).await?;
            if let Some(version) = options.proxy_protocol {
                let header = proxy_protocol::encode(version, from, plain(client.local_addr()?));
                timeout(tunnel::CONNECT_TIMEOUT, replica.write_all(&header)).await??;
            }
            Ok::<_, io::Error>(replica)
        };
        match Box::pin(connected).await {
            Ok(mut replica) => {
                drop((picking, tries));
                // Reset by default until the copy succeeds, because the agent may exit during the
                // transfer.
                break_off(&client);
                let copied = Box::pin(async {
                    tokio::select! {
                        copied = copy_for(&counted, &mut client, &mut replica, IDLE_TIMEOUT, |client| end_follows(client)) => copied,
                        // A tunnel is slow to detect a dead node, so also watch the membership
                        // state.
                        () = shared.node_down(&backend) => Err(io::ErrorKind::NotConnected.into()),
                    }
                });
                match copied.await {
                    Ok(()) => ended(&client),
                    Err(_) => replica.break_off(),
                }
                return;
            }
            Err(error) => {
                tracing::debug!(port = port.1, task = %backend.task, %error, "a replica could not be reached; trying another");
            }
        }
        shared.replica_failed(port, backend.task);
        tries.failed(backend.task);
    }
    shared.client_failed(port);
    // No replica is reachable. A reset makes the client fail immediately.
    break_off(&client);
}
