//! Userspace UDP proxy.
//!
//! Each published port has one socket. Each client has a flow, which stays with one replica.
//! Replies are sent from the address to which the client sent. If a replica refuses before its
//! first reply, the last datagram is resent to another replica. Otherwise, datagrams may be lost,
//! as usual for UDP.
//!
//! The [crate's documentation](crate#terms) defines *flow*, *backend*, *deregistered* and *tunnel*.

use super::http::ProxyContext;
use super::retry::{MAX_ATTEMPTS, REPLICA_WAIT_TIMEOUT};
use super::routing::{DRAIN_IDLE_TIME, RoutingState, Selection, TrackedConnection};
use super::stream::MeshStream;
use super::tunnel::TunnelKind;
use super::udp_framing::{self, MAX_DATAGRAM_BYTES, REPLIED_TIMEOUT, UNREPLIED_TIMEOUT};
use parking_lot::{Mutex, MutexGuard};
use peer_routing::{Backend, BackendAddress, Port};
use quinn::udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
const EVICTABLE_AFTER: Duration = Duration::from_secs(2);
/// Number of flows that are evicted at once, so that not every new flow needs a scan.
const EVICTION_BATCH: usize = MAX_FLOWS / 16;
/// Delay before the next scan after one found no flow to evict.
const EVICTION_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of queued datagrams per flow. Further ones are dropped to keep the queueing delay
/// low.
const MAX_QUEUED_DATAGRAMS: usize = 64;
/// Maximum number of queued bytes across all ports of this node.
const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;
/// Maximum number of queued bytes per port. A port without replicas queues datagrams for a while,
/// and must not starve the other ports.
const MAX_QUEUED_BYTES_PER_PORT: usize = 4 * 1024 * 1024;
/// Ended flows are removed from a port's map once per this many new flows.
const CLEANUP_EVERY_FLOWS: usize = 256;
/// How long the flows still pass replies on after the agent has stopped reading from the socket.
const REPLY_GRACE: Duration = Duration::from_millis(500);
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Node-wide limits on UDP flows and queued bytes. Clones share their state.
#[derive(Clone)]
pub struct FlowLimits {
    flows: Arc<Mutex<FlowTable>>,
    queued_bytes: Arc<Semaphore>,
}

#[derive(Default)]
struct FlowTable {
    /// The number of flows so far, which is also the id of the newest one.
    flows_started: u64,
    slots: BTreeMap<u64, Arc<FlowSlot>>,
    /// The time of the last scan, if it found no flow to evict.
    full_at: Option<Instant>,
}

/// One flow's entry in the flow table. It is unrelated to the slots of a service.
struct FlowSlot {
    id: u64,
    /// Time of the last datagram in either direction.
    last_active: Mutex<Instant>,
    /// True once a replica has replied.
    replied: AtomicBool,
    /// Cancelled when the flow is evicted.
    evicted: CancellationToken,
}

impl FlowSlot {
    fn touch(&self) {
        *self.last_active.lock() = Instant::now();
    }

    fn idle_time(&self) -> Duration {
        self.last_active.lock().elapsed()
    }
}

/// A datagram that waits to be forwarded. Holds permits for its bytes from the port's and the
/// node's limits.
struct QueuedDatagram {
    datagram: Vec<u8>,
    _permits: [OwnedSemaphorePermit; 2],
}

impl FlowLimits {
    /// Creates the limits with no flows and no queued bytes.
    pub fn new() -> Self {
        Self {
            flows: Arc::default(),
            queued_bytes: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
        }
    }

    /// Allocates a slot for a new flow, and evicts idle flows if necessary. Returns `None` if no
    /// flow can be evicted.
    fn allocate_slot(&self) -> Option<Arc<FlowSlot>> {
        let mut flows = self.flows.lock();
        if flows.is_full() {
            let since_failed_scan = flows.full_at.map(|at| at.elapsed());
            if since_failed_scan.is_some_and(|elapsed| elapsed < EVICTION_RETRY_DELAY) {
                return None;
            }

            flows.evict_idle();
            if flows.is_full() {
                flows.full_at = Some(Instant::now());
                return None;
            }
            flows.full_at = None;
        }

        flows.flows_started += 1;
        let id = flows.flows_started;
        let slot = Arc::new(FlowSlot {
            id,
            last_active: Mutex::new(Instant::now()),
            replied: AtomicBool::new(false),
            evicted: CancellationToken::new(),
        });
        flows.slots.insert(id, slot.clone());
        Some(slot)
    }

    fn release_slot(&self, slot: &FlowSlot) {
        self.flows.lock().slots.remove(&slot.id);
    }

    /// Copies `datagram` for queueing. Returns `None` if it would exceed the port's or the node's
    /// byte limit.
    fn reserve(&self, datagram: &[u8], port_bytes: &Arc<Semaphore>) -> Option<QueuedDatagram> {
        let length = u32::try_from(datagram.len()).ok()?;
        let port_permit = port_bytes.clone().try_acquire_many_owned(length).ok()?;
        let node_permit = self
            .queued_bytes
            .clone()
            .try_acquire_many_owned(length)
            .ok()?;

        Some(QueuedDatagram {
            datagram: datagram.to_vec(),
            _permits: [port_permit, node_permit],
        })
    }
}

impl FlowTable {
    fn is_full(&self) -> bool {
        self.slots.len() >= MAX_FLOWS
    }

    /// Evicts a batch of the flows that got a reply and have been idle longest.
    ///
    /// A flow without a reply is kept, because its client may still be waiting for one. It ends
    /// after [`UNREPLIED_TIMEOUT`].
    fn evict_idle(&mut self) {
        let mut candidates = Vec::new();
        for slot in self.slots.values() {
            let idle_time = slot.idle_time();
            if slot.replied.load(Ordering::Relaxed) && idle_time >= EVICTABLE_AFTER {
                candidates.push((idle_time, slot.id));
            }
        }
        candidates.sort_unstable();

        for (_, id) in candidates.into_iter().rev().take(EVICTION_BATCH) {
            if let Some(slot) = self.slots.remove(&id) {
                slot.evicted.cancel();
            }
        }
    }
}

/// Identifies a flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey {
    client: SocketAddr,
    /// The local address to which the client sent. It is the source of the replies.
    local_ip: Option<IpAddr>,
}

/// The socket of a published UDP port.
pub struct Listener {
    socket: UdpSocket,
    /// Reports the destination address of each datagram, and sets the source address of replies.
    state: UdpSocketState,
    /// The address to which the socket is bound.
    ip: IpAddr,
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Listener {
    /// Wraps a socket that is bound to `ip`.
    pub fn new(socket: socket2::Socket, ip: IpAddr) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        allow_fragmentation(&socket, ip.is_ipv6());

        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            state,
            ip,
        })
    }

    /// Returns the address to which the client of `flow` has sent.
    fn destination(&self, flow: FlowKey) -> IpAddr {
        flow.local_ip.unwrap_or(self.ip)
    }

    /// Receives one datagram, or a batch from one client (GRO). In a batch, all datagrams except
    /// the last have the same length.
    async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut meta = [RecvMeta::default()];
        let receive = || {
            self.state.recv(
                UdpSockRef::from(&self.socket),
                &mut [IoSliceMut::new(buffer)],
                &mut meta,
            )
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(meta[0])
    }

    /// Sends a reply to a client. Drops it if the socket buffer is full.
    fn send_reply(&self, flow: FlowKey, datagram: &[u8]) {
        let transmit = Transmit {
            destination: flow.client,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: flow.local_ip,
        };
        let _ = self.socket.try_io(Interest::WRITABLE, || {
            self.state
                .try_send(UdpSockRef::from(&self.socket), &transmit)
        });
    }
}

/// Allows IP fragmentation again. quinn's socket setup disables it, but a replica's replies can
/// have any size. `v6` is true for an IPv6 socket.
fn allow_fragmentation(socket: &socket2::Socket, v6: bool) {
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

/// Proxies datagrams on `port` until `stop` is cancelled. If `closing` is cancelled too, the agent
/// is stopping, and replies in flight are still delivered.
pub async fn serve(
    listener: Arc<Listener>,
    port: Port,
    context: Arc<ProxyContext>,
    limits: FlowLimits,
    stop: CancellationToken,
    closing: CancellationToken,
) {
    // Each flow keeps the socket open, so the flows must end with this function.
    let ended = CancellationToken::new();
    let _end_flows = ended.clone().drop_guard();

    let mut proxy = PortProxy {
        listener,
        ended,
        port,
        context,
        limits,
        flows: BTreeMap::new(),
        flows_started: 0,
        queued_bytes: Arc::new(Semaphore::new(MAX_QUEUED_BYTES_PER_PORT)),
        last_warning: None,
    };
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];

    loop {
        let received = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            received = proxy.listener.receive(&mut buffer) => received,
        };

        match received {
            Ok(meta) => proxy.dispatch_batch(&meta, &buffer),
            Err(error) => {
                tracing::warn!(port = port.1, %error, "cannot receive a datagram");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    let has_flows = proxy.flows.values().any(|queue| !queue.is_closed());
    if closing.is_cancelled() && has_flows {
        let grace = tokio::time::sleep(REPLY_GRACE);
        proxy.context.stop.run_until_cancelled(grace).await;
    }
}

/// The result of [`PortProxy::enqueue`].
enum EnqueueResult {
    /// The datagram is in the queue of its flow.
    Queued,
    /// A limit on queued data was reached.
    Dropped,
    /// The client has no live flow. The caller can start one with this datagram.
    NoFlow(QueuedDatagram),
}

/// The flows of one published port. Each flow has a task, and a queue of datagrams for it.
struct PortProxy {
    listener: Arc<Listener>,
    /// Cancelled to end all flows.
    ended: CancellationToken,
    port: Port,
    context: Arc<ProxyContext>,
    limits: FlowLimits,
    /// The queue of each flow. A queue is closed once its flow has ended.
    flows: BTreeMap<FlowKey, mpsc::Sender<QueuedDatagram>>,
    flows_started: usize,
    /// Enforces [`MAX_QUEUED_BYTES_PER_PORT`].
    queued_bytes: Arc<Semaphore>,
    last_warning: Option<Instant>,
}

impl PortProxy {
    /// Passes the result of one [`Listener::receive`] to its flow, which is started if necessary.
    fn dispatch_batch(&mut self, meta: &RecvMeta, buffer: &[u8]) {
        let key = FlowKey {
            client: meta.addr,
            local_ip: meta.dst_ip,
        };

        // The body runs at least once, because an empty datagram must be forwarded too.
        let mut rest = buffer.get(..meta.len).unwrap_or_default();
        loop {
            let (datagram, more) = rest.split_at(meta.stride.min(rest.len()));
            rest = more;

            if let EnqueueResult::NoFlow(first_of_flow) = self.enqueue(key, datagram) {
                let local = self.listener.destination(key);
                if !self
                    .context
                    .routing
                    .admits(self.port, key.client.ip(), local)
                {
                    return;
                }

                let Some(slot) = self.limits.allocate_slot() else {
                    self.warn_about_flow_limit();
                    return;
                };
                self.start_flow(key, slot, first_of_flow);
            }

            if rest.is_empty() {
                return;
            }
        }
    }

    /// Tries to queue `datagram` for its flow.
    fn enqueue(&self, key: FlowKey, datagram: &[u8]) -> EnqueueResult {
        let Some(queued) = self.limits.reserve(datagram, &self.queued_bytes) else {
            return EnqueueResult::Dropped;
        };
        let Some(queue) = self.flows.get(&key) else {
            return EnqueueResult::NoFlow(queued);
        };

        match queue.try_send(queued) {
            Ok(()) => EnqueueResult::Queued,
            Err(TrySendError::Full(_)) => EnqueueResult::Dropped,
            Err(TrySendError::Closed(queued)) => EnqueueResult::NoFlow(queued),
        }
    }

    /// Spawns the task of a new flow, with `first` in its queue.
    fn start_flow(&mut self, key: FlowKey, slot: Arc<FlowSlot>, first: QueuedDatagram) {
        self.flows_started += 1;
        if self.flows_started.is_multiple_of(CLEANUP_EVERY_FLOWS) {
            self.flows.retain(|_, queue| !queue.is_closed());
        }

        let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        let _ = sender.try_send(first);
        self.flows.insert(key, sender);

        let port = self.port;
        let context = self.context.clone();
        let listener = self.listener.clone();
        let limits = self.limits.clone();
        let ended = self.ended.child_token();
        tokio::spawn(async move {
            let local = listener.destination(key);
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = context.routing.wait_until_denied(port, key.client.ip(), local) => {}
                () = slot.evicted.cancelled() => {}
                () = proxy_flow(&listener, key, queue, port, &context, &slot) => {}
            }
            limits.release_slot(&slot);
        });
    }

    fn warn_about_flow_limit(&mut self) {
        let since_warning = self.last_warning.map(|at| at.elapsed());
        if since_warning.is_some_and(|elapsed| elapsed < LIMIT_WARNING_INTERVAL) {
            return;
        }

        self.last_warning = Some(Instant::now());
        tracing::warn!(
            port = self.port.1,
            "reached the limit of {MAX_FLOWS} UDP flows; dropping datagrams from new clients"
        );
    }
}

/// Proxies one client's flow to a replica. Tries another replica if one fails before its first
/// reply.
async fn proxy_flow(
    listener: &Listener,
    key: FlowKey,
    mut queue: mpsc::Receiver<QueuedDatagram>,
    port: Port,
    context: &ProxyContext,
    slot: &FlowSlot,
) {
    let routing = &context.routing;
    let deadline = Instant::now() + REPLICA_WAIT_TIMEOUT;
    let flow = Flow {
        listener,
        key,
        slot,
        last_sent: Mutex::default(),
    };
    let mut tried = Vec::new();
    let mut attempts = 0;

    while attempts < MAX_ATTEMPTS {
        // Subscribe before reading the table, so that no update is missed.
        let table_changed = routing.next_table_change();
        let Some(Selection {
            backend,
            connection,
            connect_guard,
            ..
        }) = routing.select(port, key.client.ip(), &tried)
        else {
            // No replica is left. With the next table, try all of them again.
            if timeout_at(deadline, table_changed).await.is_err() {
                break;
            }
            tried.clear();
            continue;
        };

        attempts += 1;
        let result = match Upstream::connect(&backend, context).await {
            Ok(upstream) => {
                // The guard delays the `Applied` event of newer route tables while this flow is
                // still connecting.
                drop(connect_guard);
                tokio::select! {
                    result = flow.relay(&mut queue, &connection, upstream) => result,
                    result = watch_replica(routing, port, &backend, &connection) => result,
                }
            }
            Err(error) => Err(error),
        };
        let Err(error) = result else {
            return;
        };

        // The client's next datagram starts a new flow, which selects a replica again.
        if slot.replied.load(Ordering::Relaxed) {
            return;
        }

        tracing::debug!(
            port = port.1,
            task = %backend.task,
            %error,
            "a replica could not be reached; trying another"
        );
        routing.record_replica_failure(port, backend.task);
        tried.push(backend.task);
    }

    // No replica could serve the client.
    routing.record_client_failure(port);
}

/// Completes when a flow must leave `backend`. Fails if that is because the replica is gone.
async fn watch_replica(
    routing: &RoutingState,
    port: Port,
    backend: &Backend,
    connection: &TrackedConnection,
) -> io::Result<()> {
    let (protocol, _) = port;
    let target = (protocol, backend.target);
    let is_local = matches!(backend.address, BackendAddress::Local(_));

    tokio::select! {
        // End an idle flow to a deregistered replica, so that the client's next datagram goes to a
        // routable one.
        () = wait_until_deregistered_and_idle(routing, port, backend, connection) => Ok(()),
        () = routing.wait_for_node_down(backend) => Err(io::ErrorKind::NotConnected.into()),
        () = routing.wait_for_local_removal(backend.task, target), if is_local => {
            Err(io::ErrorKind::NotConnected.into())
        }
    }
}

/// Completes when `backend` is deregistered and the flow has been idle for [`DRAIN_IDLE_TIME`].
async fn wait_until_deregistered_and_idle(
    routing: &RoutingState,
    port: Port,
    backend: &Backend,
    connection: &TrackedConnection,
) {
    loop {
        let table_changed = routing.next_table_change();
        if !routing.is_routable(port, backend.task) {
            return udp_framing::wait_until_idle(connection, || DRAIN_IDLE_TIME).await;
        }
        table_changed.await;
    }
}

/// The path from a flow to its replica.
enum Upstream {
    Local(UdpSocket),
    /// A tunnel that carries framed datagrams.
    Remote(MeshStream),
}

impl Upstream {
    async fn connect(backend: &Backend, context: &ProxyContext) -> io::Result<Self> {
        match backend.address {
            BackendAddress::Local(ip) => {
                let socket = udp_framing::connect(SocketAddr::new(ip, backend.target)).await?;
                Ok(Self::Local(socket))
            }
            BackendAddress::Remote { .. } => {
                // `true` is `has_data`: the flow has a datagram to write immediately.
                let connect = context
                    .connector
                    .connect(backend, TunnelKind::Datagrams, true);
                Ok(Self::Remote(connect.await?))
            }
        }
    }
}

/// The state of a flow that is kept when it moves to another replica.
struct Flow<'a> {
    listener: &'a Listener,
    key: FlowKey,
    slot: &'a FlowSlot,
    /// The last datagram sent, kept until the first reply so that it can be resent to another
    /// replica.
    last_sent: Mutex<Option<Vec<u8>>>,
}

impl Flow<'_> {
    /// Relays datagrams until the flow times out or the port is closed. An error means that the
    /// replica or its tunnel failed.
    async fn relay(
        &self,
        queue: &mut mpsc::Receiver<QueuedDatagram>,
        connection: &TrackedConnection,
        upstream: Upstream,
    ) -> io::Result<()> {
        connection.touch();
        let mut resend = self.last_sent().take();
        let timed_out = udp_framing::wait_until_idle(connection, || self.idle_timeout());

        match upstream {
            Upstream::Local(socket) => {
                let to_replica = async {
                    while let Some(datagram) = next_datagram(&mut resend, queue).await {
                        self.record_sent(connection, &datagram);
                        socket.send(&datagram).await?;
                    }
                    Ok(())
                };
                let to_client = async {
                    loop {
                        udp_framing::receive(&socket, |reply| self.reply(connection, reply))
                            .await?;
                    }
                };

                tokio::select! {
                    result = to_replica => result,
                    result = to_client => result,
                    () = timed_out => Ok(()),
                }
            }
            Upstream::Remote(replica) => {
                let (mut reader, mut writer) = tokio::io::split(replica);
                let to_replica = async {
                    while let Some(datagram) = next_datagram(&mut resend, queue).await {
                        self.record_sent(connection, &datagram);
                        udp_framing::write_frame(&mut writer, &datagram).await?;
                    }
                    Ok(())
                };
                let to_client = async {
                    let mut datagram = Vec::new();
                    while udp_framing::read_frame(&mut reader, &mut datagram).await? {
                        self.reply(connection, &datagram);
                    }
                    Err(io::ErrorKind::UnexpectedEof.into())
                };

                tokio::select! {
                    result = to_replica => result,
                    result = to_client => result,
                    () = timed_out => Ok(()),
                }
            }
        }
    }

    /// Records that `datagram` is about to be sent to the replica.
    fn record_sent(&self, connection: &TrackedConnection, datagram: &[u8]) {
        self.slot.touch();
        connection.touch();
        connection.record_sent(datagram.len());

        let may_be_resent = !self.slot.replied.load(Ordering::Relaxed);
        *self.last_sent() = may_be_resent.then(|| datagram.to_vec());
    }

    /// Records a datagram from the replica, and sends it to the client.
    fn reply(&self, connection: &TrackedConnection, datagram: &[u8]) {
        self.slot.replied.store(true, Ordering::Relaxed);
        self.slot.touch();
        connection.touch();
        connection.record_received(datagram.len());

        self.listener.send_reply(self.key, datagram);
    }

    fn idle_timeout(&self) -> Duration {
        if self.slot.replied.load(Ordering::Relaxed) {
            REPLIED_TIMEOUT
        } else {
            UNREPLIED_TIMEOUT
        }
    }

    fn last_sent(&self) -> MutexGuard<'_, Option<Vec<u8>>> {
        self.last_sent.lock()
    }
}

/// Returns the next datagram to forward. A datagram that another replica refused comes first.
async fn next_datagram(
    resend: &mut Option<Vec<u8>>,
    queue: &mut mpsc::Receiver<QueuedDatagram>,
) -> Option<Vec<u8>> {
    match resend.take() {
        Some(resend) => Some(resend),
        None => queue.recv().await.map(|queued| queued.datagram),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: DNS clients that sent one query each occupied all slots for two minutes.
    #[tokio::test(start_paused = true)]
    async fn idle_replied_flow_is_evicted_at_limit() {
        let limits = FlowLimits::new();
        let slots: Vec<Arc<FlowSlot>> = (0..MAX_FLOWS)
            .map(|_| limits.allocate_slot().unwrap())
            .collect();
        slots[7].replied.store(true, Ordering::Relaxed);
        assert!(
            limits.allocate_slot().is_none(),
            "a flow with a recent reply must not be evicted"
        );
        tokio::time::advance(EVICTABLE_AFTER).await;
        slots[8].replied.store(true, Ordering::Relaxed);
        slots[8].touch();
        assert!(limits.allocate_slot().is_some() && slots[7].evicted.is_cancelled());
        assert!(limits.allocate_slot().is_none() && !slots[8].evicted.is_cancelled());
        tokio::time::advance(EVICTION_RETRY_DELAY).await;
        limits.release_slot(&slots[9]);
        assert!(limits.allocate_slot().is_some());
    }
}
