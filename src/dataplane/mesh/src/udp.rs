//! Userspace UDP proxy.
//!
//! Each published port has one socket. Each client has a flow, which stays with one replica.
//! Replies are sent from the address to which the client sent. If a replica refuses before its
//! first reply, the last datagram is resent to another replica. Otherwise, datagrams may be lost,
//! as usual for UDP.
//!
//! This module passes each datagram of a port to its flow. `flow` relays it, and `limits` bounds
//! the flows of all ports.

mod flow;
mod limits;
mod listener;

use super::http::ProxyContext;
use super::udp_framing::MAX_DATAGRAM_BYTES;
use flow::proxy_flow;
pub use limits::FlowLimits;
use limits::{FlowSlot, MAX_FLOWS, QueuedDatagram};
pub use listener::Listener;
use peer_routing::Port;
use quinn::udp::RecvMeta;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Maximum number of queued datagrams per flow. Further ones are dropped to keep the queueing delay
/// low.
const MAX_QUEUED_DATAGRAMS: usize = 64;
/// Maximum number of queued bytes per port. A port without replicas queues datagrams for a while,
/// and must not starve the other ports.
const MAX_QUEUED_BYTES_PER_PORT: usize = 4 * 1024 * 1024;
/// Ended flows are removed from a port's map once per this many new flows.
const CLEANUP_EVERY_FLOWS: usize = 256;
/// How long the flows still pass replies on after the agent has stopped reading from the socket.
const REPLY_GRACE: Duration = Duration::from_millis(500);
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Identifies a flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey {
    client: SocketAddr,
    /// The local address to which the client sent. It is the source of the replies.
    local_ip: Option<IpAddr>,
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

        let batch = buffer.get(..meta.len).unwrap_or_default();
        for datagram in split_batch(batch, meta.stride) {
            let EnqueueResult::NoFlow(first_of_flow) = self.enqueue(key, datagram) else {
                continue;
            };

            // The port's `listen` and `allow` options can refuse a new client. The whole batch is
            // from that client, so the rest is dropped too.
            let local = self.listener.destination(key);
            if !self
                .context
                .routing
                .admits(self.port, key.client.ip(), local)
            {
                return;
            }

            // A *slot* is a flow's place within the limit on all flows. A new flow can evict an
            // idle one from its slot.
            let Some(slot) = self.limits.allocate_slot() else {
                self.warn_about_flow_limit();
                return;
            };
            self.start_flow(key, slot, first_of_flow);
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
        // This cannot fail, because the queue is open and empty.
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
                // A change of the port's `listen` or `allow` option excludes this client.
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

/// Splits a received batch into datagrams of `stride` bytes. The last one may be shorter. An empty
/// batch is one empty datagram, which must be forwarded too.
fn split_batch(batch: &[u8], stride: usize) -> impl Iterator<Item = &[u8]> {
    let mut remaining = Some(batch);
    std::iter::from_fn(move || {
        let bytes = remaining?;
        let (datagram, rest) = bytes.split_at(stride.min(bytes.len()));
        remaining = (!rest.is_empty()).then_some(rest);
        Some(datagram)
    })
}
