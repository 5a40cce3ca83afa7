//! Userspace UDP proxy.
//!
//! Each published port has one socket. Each client has a flow, which stays with one replica.
//! Replies are sent from the address to which the client sent. If a replica refuses before its
//! first reply, the last datagram is resent to another replica. Otherwise, datagrams may be lost,
//! as usual for UDP.

use super::udp_framing::{self, ANSWERED_FOR, MAX_BYTES, UNANSWERED_FOR};
use super::http::Gate;
use super::userspace::{EMPTY_WAIT, MAX_TRIES};
use super::connector::Replica;
use super::routing::{Counted, Pick, QUIET_AFTER, Shared};
use super::tunnel::Kind;
use peer_routing::{Backend, Port, Reach};
use quinn::udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// Maximum number of flows across all ports of this node. Each flow uses a socket.
///
/// At the limit, the flows that got a reply and have been idle longest are evicted. A single
/// request and reply, such as a DNS query, is also a flow. If no flow can be evicted, datagrams
/// from new clients are dropped.
pub const MAX_FLOWS: usize = 4_096;
/// Minimum idle time before a flow may be evicted.
const MAY_GO_AFTER: Duration = Duration::from_secs(2);
/// Number of flows that are evicted at once, so that not every new flow needs a scan.
const GO_AT_ONCE: usize = MAX_FLOWS / 16;
/// Delay before the next scan after one found no flow to evict.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// Maximum number of queued datagrams per flow. Further ones are dropped to keep the queueing delay
/// low.
const MAX_WAITING: usize = 64;
/// Maximum number of queued bytes across all ports of this node.
const MAX_WAITING_BYTES: usize = 32 * 1024 * 1024;
/// Maximum number of queued bytes per port. A port without replicas queues datagrams for a while,
/// and must not starve the other ports.
const MAX_PORT_BYTES: usize = 4 * 1024 * 1024;
/// Ended flows are removed from a port's map once per this many new flows.
const SWEEP_AFTER: usize = 256;
const TELL_AGAIN: Duration = Duration::from_secs(10);

/// Node-wide limits on UDP flows and queued bytes. Clones share their state.
#[derive(Clone)]
pub struct Room {
    flows: Arc<Mutex<Flows>>,
    bytes: Arc<Semaphore>,
}

#[derive(Default)]
struct Flows {
    begun: u64,
    places: BTreeMap<u64, Arc<Place>>,
    /// The time of the last scan, if it found no flow to evict.
    full: Option<Instant>,
}

/// One flow's entry in the flow table.
struct Place {
    number: u64,
    /// Time of the last datagram in either direction.
    moved: Mutex<Instant>,
    answered: AtomicBool,
    /// Cancelled when the flow is evicted.
    out: CancellationToken,
}

impl Place {
    fn touch(&self) {
        *self.moved.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn rests(&self) -> Duration {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}

/// A datagram that waits to be forwarded. Holds permits for its bytes from the port's and the
/// node's limits.
struct Waiting {
    datagram: Vec<u8>,
    _room: [OwnedSemaphorePermit; 2],
}

impl Room {
    /// Creates the limits with no flows and no queued bytes.
    pub fn new() -> Self {
        Self { flows: Arc::default(), bytes: Arc::new(Semaphore::new(MAX_WAITING_BYTES)) }
    }

    /// Allocates a slot for a new flow, and evicts idle flows if necessary. Returns `None` if no
    /// flow can be evicted.
    fn take(&self) -> Option<Arc<Place>> {
        let mut flows = self.flows.lock().unwrap_or_else(PoisonError::into_inner);
        if flows.places.len() >= MAX_FLOWS {
            if flows.full.is_some_and(|at| at.elapsed() < LOOK_AGAIN) {
                return None;
            }
            flows.make_room();
            flows.full = (flows.places.len() >= MAX_FLOWS).then(Instant::now);
            if flows.full.is_some() {
                return None;
            }
        }
        flows.begun += 1;
        let (number, moved, out) = (flows.begun, Mutex::new(Instant::now()), CancellationToken::new());
        let place = Arc::new(Place { number, moved, answered: AtomicBool::new(false), out });
        flows.places.insert(number, place.clone());
        Some(place)
    }

    fn give_back(&self, place: &Place) {
        self.flows.lock().unwrap_or_else(PoisonError::into_inner).places.remove(&place.number);
    }

    /// Copies `datagram` for queueing. Returns `None` if it would exceed the port's or the node's
    /// byte limit.
    fn keep(&self, datagram: &[u8], port: &Arc<Semaphore>) -> Option<Waiting> {
        let bytes = u32::try_from(datagram.len()).ok()?;
        let room = |of: &Arc<Semaphore>| of.clone().try_acquire_many_owned(bytes).ok();
        Some(Waiting { _room: [room(port)?, room(&self.bytes)?], datagram: datagram.to_vec() })
    }
}

impl Flows {
    fn make_room(&mut self) {
        let may_go = |place: &Arc<Place>| {
            let rests = place.rests();
            (place.answered.load(Ordering::Relaxed) && rests >= MAY_GO_AFTER).then_some((rests, place.number))
        };
        let mut resting: Vec<(Duration, u64)> = self.places.values().filter_map(may_go).collect();
        resting.sort_unstable_by(|a, b| b.cmp(a));
        for (_, number) in resting.into_iter().take(GO_AT_ONCE) {
            if let Some(place) = self.places.remove(&number) {
                place.out.cancel();
            }
        }
    }
}

/// Identifies a flow by the client's address and the local address to which it sent.
type Client = (SocketAddr, Option<IpAddr>);

/// The socket of a published UDP port.
pub struct Listener {
    socket: UdpSocket,
    /// Reports the destination address of each datagram, and sets the source address of replies.
    state: UdpSocketState,
}

impl Listener {
    /// Binds the socket. For `0.0.0.0`, first tries a dual-stack socket, so that IPv6 clients are
    /// also served.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED)
            && let Ok(listener) = Self::bind_to(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port()))
        {
            return Ok(listener);
        }
        Self::bind_to(addr)
    }

    fn bind_to(addr: SocketAddr) -> io::Result<Self> {
        use socket2::{Domain, Socket, Type};
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, None)?;
        if addr.is_ipv6() {
            socket.set_only_v6(!addr.ip().is_unspecified())?;
        }
        socket.bind(&addr.into())?;
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        may_fragment(&socket, addr.is_ipv6());
        Ok(Self { socket: UdpSocket::from_std(socket.into())?, state })
    }

    /// Receives one datagram, or a batch from one client (GRO). In a batch, all datagrams except
    /// the last have the same length.
    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut meta = [RecvMeta::default()];
        let receive = || self.state.recv(UdpSockRef::from(&self.socket), &mut [IoSliceMut::new(buffer)], &mut meta);
        self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(meta[0])
    }

    /// Sends a reply to a client. Drops it if the socket buffer is full.
    fn answer(&self, (to, from): Client, datagram: &[u8]) {
        let transmit = Transmit { destination: to, ecn: None, contents: datagram, segment_size: None, src_ip: from };
        let _ =
            self.socket.try_io(Interest::WRITABLE, || self.state.try_send(UdpSockRef::from(&self.socket), &transmit));
    }
}

/// Allows IP fragmentation again. quinn's socket setup disables it, but a replica's replies can
/// have any size.
fn may_fragment(socket: &socket2::Socket, v6: bool) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt::{
            Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
        };
        let _ = set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::WANT);
        if v6 {
            let _ = set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::WANT);
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, v6);
}

/// Proxies datagrams on `port` until `stop` is cancelled.
pub async fn serve(listener: Listener, port: Port, gate: Arc<Gate>, room: Room, stop: CancellationToken) {
    let listener = Arc::new(listener);
    let mut flows: BTreeMap<Client, mpsc::Sender<Waiting>> = BTreeMap::new();
    let bytes = Arc::new(Semaphore::new(MAX_PORT_BYTES));
    let (mut begun, mut told) = (0usize, None::<Instant>);
    let mut buffer = vec![0; MAX_BYTES];
    loop {
        let received = tokio::select! {
            () = stop.cancelled() => return,
            received = listener.receive(&mut buffer) => received,
        };
        let meta = match received {
            Ok(meta) => meta,
            Err(error) => {
                tracing::warn!(port = port.1, %error, "can't receive a datagram");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let client = (meta.addr, meta.dst_ip);
        let mut rest = buffer.get(..meta.len).unwrap_or_default();
        loop {
            let (datagram, more) = rest.split_at(meta.stride.min(rest.len()));
            rest = more;
            let mut unheard = room.keep(datagram, &bytes);
            if let Some(flow) = flows.get(&client)
                && let Some(waiting) = unheard.take()
                && let Err(TrySendError::Closed(waiting)) = flow.try_send(waiting)
            {
                unheard = Some(waiting);
            }
            if let Some(waiting) = unheard {
                let Some(place) = room.take() else {
                    if told.is_none_or(|told| told.elapsed() >= TELL_AGAIN) {
                        told = Some(Instant::now());
                        tracing::warn!(
                            port = port.1,
                            "reached the limit of {MAX_FLOWS} UDP flows; dropping datagrams from new clients"
                        );
                    }
                    break;
                };
                begun += 1;
                if begun.is_multiple_of(SWEEP_AFTER) {
                    flows.retain(|_, flow| !flow.is_closed());
                }
                let (flow, said) = mpsc::channel(MAX_WAITING);
                let _ = flow.try_send(waiting);
                flows.insert(client, flow);
                let (gate, listener, room) = (gate.clone(), listener.clone(), room.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        () = carry(&listener, client, said, port, &gate, &place) => {}
                        () = place.out.cancelled() => {}
                    }
                    room.give_back(&place);
                });
            }
            if rest.is_empty() {
                break;
            }
        }
    }
}

/// Proxies one client's flow to a replica. Tries another replica if one fails before its first
/// reply.
async fn carry(
    listener: &Listener,
    client: Client,
    said: mpsc::Receiver<Waiting>,
    port: Port,
    gate: &Gate,
    place: &Place,
) {
    let shared = &gate.shared;
    let patience = Instant::now() + EMPTY_WAIT;
    let mut flow = Flow { listener, client, said, place, last: Mutex::default() };
    let (mut tried, mut tries) = (Vec::new(), 0);
    while tries < MAX_TRIES {
        // Subscribe before reading the table, so that no update is missed.
        let swap = shared.next_swap();
        let Some(Pick { backend, counted, picking, .. }) = shared.pick(port, client.0.ip(), &tried) else {
            if timeout_at(patience, swap).await.is_err() {
                break;
            }
            tried.clear();
            continue;
        };
        tries += 1;
        let ended = match flow.connect(&backend, gate).await {
            Ok(way) => {
                drop(picking);
                tokio::select! {
                    ended = flow.talk(&counted, way) => ended,
                    // End an idle flow to a deregistered replica, so that the client's next
                    // datagram goes to a routable one.
                    () = quiet_once_withdrawn(shared, port, &backend, &counted) => Ok(()),
                    () = shared.node_down(&backend) => Err(io::ErrorKind::NotConnected.into()),
                    () = shared.gone(backend.task, (port.0, backend.target)), if matches!(backend.reach, Reach::Local(_)) => {
                        Err(io::ErrorKind::NotConnected.into())
                    }
                }
            }
            Err(error) => Err(error),
        };
        match ended {
            Ok(()) => return,
            // The client's next datagram starts a new flow, which selects a replica again.
            Err(_) if place.answered.load(Ordering::Relaxed) => return,
            Err(error) => {
                tracing::debug!(port = port.1, task = %backend.task, %error, "a replica could not be reached; trying another")
            }
        }
        shared.replica_failed(port, backend.task);
        tried.push(backend.task);
    }
    shared.client_failed(port);
}

/// Completes when `backend` is deregistered and the flow has been idle for [`DRAIN_IDLE_TIME`].
async fn quiet_once_withdrawn(shared: &Shared, port: Port, backend: &Backend, counted: &Counted) {
    loop {
        let swap = shared.next_swap();
        if !shared.is_routed(port, backend.task) {
            return udp_framing::rest(counted, || QUIET_AFTER).await;
        }
        swap.await;
    }
}

struct Flow<'a> {
    listener: &'a Listener,
    client: Client,
    said: mpsc::Receiver<Waiting>,
    place: &'a Place,
    /// The last datagram sent, kept until the first reply so that it can be resent to another
    /// replica.
    last: Mutex<Option<Vec<u8>>>,
}

enum Way {
    Near(UdpSocket),
    Far(Replica),
}

impl Flow<'_> {
    async fn connect(&self, backend: &Backend, gate: &Gate) -> io::Result<Way> {
        match backend.reach {
            Reach::Local(ip) => udp_framing::to(SocketAddr::new(ip, backend.target)).await.map(Way::Near),
            Reach::Remote { .. } => gate.ways.connect(backend, Kind::Datagrams, true).await.map(Way::Far),
        }
    }

    /// Relays datagrams until the flow times out or the port is closed. An error means that the
    /// replica or its tunnel failed.
    async fn talk(&mut self, counted: &Counted, way: Way) -> io::Result<()> {
        let Self { listener, client, said, place, last } = self;
        let (answered, last) = (&place.answered, &*last);
        counted.touch();
        let note = |datagram: &[u8]| {
            place.touch();
            counted.touch();
            counted.sent(datagram.len());
            let unanswered = !answered.load(Ordering::Relaxed);
            *last.lock().unwrap_or_else(PoisonError::into_inner) = unanswered.then(|| datagram.to_vec());
        };
        let answer = |datagram: &[u8]| {
            answered.store(true, Ordering::Relaxed);
            place.touch();
            counted.touch();
            counted.received(datagram.len());
            listener.answer(*client, datagram);
        };
        let mut again = last.lock().unwrap_or_else(PoisonError::into_inner).take();
        let limit = || if answered.load(Ordering::Relaxed) { ANSWERED_FOR } else { UNANSWERED_FOR };
        let rests = udp_framing::rest(counted, limit);
        match way {
            Way::Near(socket) => {
                let there = async {
                    while let Some(datagram) = next(&mut again, said).await {
                        note(&datagram);
                        socket.send(&datagram).await?;
                    }
                    Ok(())
                };
                let back = async {
                    loop {
                        udp_framing::receive(&socket, answer).await?;
                    }
                };
                tokio::select! { ended = there => ended, ended = back => ended, () = rests => Ok(()) }
            }
            Way::Far(replica) => {
                let (mut from, mut to) = tokio::io::split(replica);
                let there = async {
                    while let Some(datagram) = next(&mut again, said).await {
                        note(&datagram);
                        udp_framing::write(&mut to, &datagram).await?;
                    }
                    Ok(())
                };
                let back = async {
                    let mut datagram = Vec::new();
                    while udp_framing::read(&mut from, &mut datagram).await? {
                        answer(&datagram);
                    }
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
                tokio::select! { ended = there => ended, ended = back => ended, () = rests => Ok(()) }
            }
        }
    }
}

/// Returns the next datagram to forward. A datagram that another replica refused comes first.
async fn next(again: &mut Option<Vec<u8>>, said: &mut mpsc::Receiver<Waiting>) -> Option<Vec<u8>> {
    match again.take() {
        Some(again) => Some(again),
        None => said.recv().await.map(|waiting| waiting.datagram),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: DNS clients that sent one query each occupied all slots for two minutes.
    #[tokio::test(start_paused = true)]
    async fn who_was_answered_and_rests_makes_room_for_newcomers() {
        let room = Room::new();
        let places: Vec<Arc<Place>> = (0..MAX_FLOWS).map(|_| room.take().unwrap()).collect();
        places[7].answered.store(true, Ordering::Relaxed);
        assert!(room.take().is_none(), "a flow with a recent reply must not be evicted");
        tokio::time::advance(MAY_GO_AFTER).await;
        places[8].answered.store(true, Ordering::Relaxed);
        places[8].touch();
        assert!(room.take().is_some() && places[7].out.is_cancelled());
        assert!(room.take().is_none() && !places[8].out.is_cancelled());
        tokio::time::advance(LOOK_AGAIN).await;
        room.give_back(&places[9]);
        assert!(room.take().is_some());
    }
}
