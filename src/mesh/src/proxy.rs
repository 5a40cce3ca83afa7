//! The userspace data plane: a listener per published port, and per connection a copy loop or, on an HTTP-aware port,
//! a server ([`super::http`]); per UDP port a socket ([`super::udp`]).

use super::copy::{IDLE_TIMEOUT, break_off, copy_for, end_follows, ended, tune};
use super::http::{self, Entry, Gate, Pool};
use super::reach::Ways;
use super::table::{Pick, Shared};
use super::tunnel::{self, Kind, Tunnels};
use super::view::View;
use super::{DataPlane, Events, proxy_header, udp};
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

/// Connections open at once through one node's mesh.
const MAX_CONNECTIONS: usize = 16_384;
/// And through one of its ports, so that one alone doesn't take all places.
const MAX_PORT_CONNECTIONS: usize = 12_288;
/// Requests at once through HTTP-aware ports, whatever the connections.
const MAX_REQUESTS: usize = 16_384;
/// A port that is full is told of this often.
const FULL_AGAIN: Duration = Duration::from_secs(10);
/// Replicas tried for one connection or request without a rest, and of those that were sent the request, in all.
pub const MAX_TRIES: usize = 4;
/// Then they are tried again: the agent of the only replica's node may be starting.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// A client waits this long for a port's first replica, or for another one after all failed: longer than a port is empty while
/// its only replica is replaced.
pub const EMPTY_WAIT: Duration = Duration::from_secs(5);
/// When the agent stops, what is under way gets this long.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// A port that something else holds is tried again this often.
const REBIND_EVERY: Duration = Duration::from_secs(2);
/// How often a withdrawn replica's connections are looked at.
const DRAIN_LOOK: Duration = Duration::from_millis(20);
/// Picks by an older table that take longer than this no longer hold up the new one.
const PICKING_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Userspace {
    shared: Arc<Shared>,
    /// Clients' connections to HTTP-aware ports.
    clients: TaskTracker,
    /// Ends listening, and what can be ended at a boundary.
    closing: CancellationToken,
    tables: mpsc::UnboundedSender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<TaskId>,
    slots: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Userspace {
    /// Listens on `bind` for the ports of the tables that are applied, until `stop`. With `plain`, where it takes them itself,
    /// connections to and from nodes that want the same are plain TCP.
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
                    tracing::warn!(%addr, %error, "can't take plain connections (TCP): other nodes use tunnels")
                }
            }
        }
        Self { shared, clients, closing, tables, drains, slots, stop }
    }

    /// Where [`DataPlane::await_drained`] asks.
    pub(super) fn drains(&self) -> mpsc::UnboundedSender<TaskId> {
        self.drains.clone()
    }
}

impl DataPlane for Userspace {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        // Refused only after the stop, when nobody waits for an answer.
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
                // Refused only where the connection has gone, and the stream with it.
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
            // What takes longer is cut.
            let _ = timeout(CLOSE_TIMEOUT, ended).await;
        })
    }
}

impl Userspace {
    #[cfg(test)]
    pub fn is_quiet(&self, task: TaskId) -> bool {
        self.shared.is_quiet(task)
    }

    /// Which ports it has open, for who leads connections past it.
    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

/// What other nodes send outside of tunnels, in the same words. As on the kernel's path an address is all that tells a member.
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
                // Or it would be ended before it is reset.
                send.forget();
            }
            drop(slot);
        });
    }
}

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

struct Listeners {
    bind: IpAddr,
    gate: Arc<Gate>,
    events: Events,
    slots: Arc<Semaphore>,
    /// Of UDP.
    datagrams: udp::Room,
    clients: TaskTracker,
    stop: CancellationToken,
    open: BTreeMap<Port, CancellationToken>,
    blocked: BTreeMap<Port, String>,
}

struct Settling {
    version: u64,
    /// Closes when the last connection picked by the table before is with its replica.
    picked_before: mpsc::Receiver<()>,
    until: Instant,
}

/// Never, if there is none.
async fn settled(first: Option<&mut Settling>) {
    match first {
        Some(settling) => drop(tokio::time::timeout_at(settling.until, settling.picked_before.recv()).await),
        None => std::future::pending().await,
    }
}

impl Listeners {
    async fn run(mut self, mut tables: mpsc::UnboundedReceiver<(u64, Arc<RouteTable>)>) {
        let mut rebind = Instant::now() + REBIND_EVERY;
        // Tables in force, each until all that was picked by those before it is with its replica.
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

    /// Opens what the table has and closes what it hasn't.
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

/// On all IPv4 addresses means on all IPv6 ones too, where there are any and they are free.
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

/// Of connections, one port's and the node's.
struct Places {
    port: u16,
    here: Arc<Semaphore>,
    all: Arc<Semaphore>,
    told: Option<Instant>,
}

impl Places {
    /// Waits for one: meanwhile clients wait in the listener's backlog.
    async fn take(&mut self) -> Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)> {
        let free = self.here.available_permits().min(self.all.available_permits());
        if free == 0 && self.told.is_none_or(|told| told.elapsed() >= FULL_AGAIN) {
            self.told = Some(Instant::now());
            let whose = if self.here.available_permits() == 0 { "this port" } else { "this node's mesh" };
            tracing::warn!(
                port = self.port,
                "{whose} has as many connections as it may ({MAX_PORT_CONNECTIONS} a port, {MAX_CONNECTIONS} in all): new ones wait"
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
                // Out of descriptors, most likely: the backlog waits while connections end.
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
            // Gone already.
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

/// Something of it waits to be read.
fn has_spoken(client: &TcpStream) -> bool {
    socket2::SockRef::from(client).peek(&mut [std::mem::MaybeUninit::uninit()]).is_ok_and(|count| count > 0)
}

/// A listener for both families shows IPv4 clients in IPv6's clothes: replicas are to be told the plain address.
fn plain(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// The replicas that one client's connection or request could not reach.
pub struct Tries {
    /// The client waits until then.
    until: Instant,
    failed: Vec<TaskId>,
}

impl Tries {
    pub fn new() -> Self {
        Self { until: Instant::now() + EMPTY_WAIT, failed: Vec::new() }
    }

    pub fn failed(&mut self, task: TaskId) {
        self.failed.push(task);
    }

    /// Another one. While there is none it waits for the table to change, since a replica may be ready that this node has not
    /// yet heard of, and tries the same ones again after a rest. None once the client has waited long enough.
    pub async fn next(&mut self, shared: &Arc<Shared>, port: Port, client: IpAddr) -> Option<Pick> {
        loop {
            // Before the look, so that no swap falls in between.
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

/// One client's connection: to the next replica, or another one if that can't be reached. What breaks, or goes to
/// a node that is down, is reset: half an answer must not look like a whole one.
async fn carry(mut client: TcpStream, port: Port, from: SocketAddr, gate: &Gate) {
    let shared = &gate.shared;
    let mut tries = Tries::new();
    while let Some(Pick { backend, options, counted, picking }) = tries.next(shared, port, from.ip()).await {
        let connected = async {
            // Both futures are of some size, and an idle connection is not to hold them.
            let speaks = options.proxy_protocol.is_some() || has_spoken(&client);
            let mut replica = Box::pin(gate.ways.connect(&backend, Kind::Connection, speaks)).await?;
            if let Some(version) = options.proxy_protocol {
                let header = proxy_header::encode(version, from, plain(client.local_addr()?));
                timeout(tunnel::CONNECT_TIMEOUT, replica.write_all(&header)).await??;
            }
            Ok::<_, io::Error>(replica)
        };
        match Box::pin(connected).await {
            Ok(mut replica) => {
                drop((picking, tries));
                // Until it has ended well: the agent may end in the middle of it.
                break_off(&client);
                let copied = Box::pin(async {
                    tokio::select! {
                        copied = copy_for(&counted, &mut client, &mut replica, IDLE_TIMEOUT, |client| end_follows(client)) => copied,
                        // A tunnel takes a while to see that nobody is at its other end.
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
    // Nobody to serve it: a reset tells the client at once.
    break_off(&client);
}
