//! The node-wide limits on UDP flows and on their queued datagrams.
//!
//! A flow holds a *slot* while it exists. To *evict* a flow is to end it early, so that a new one
//! can start.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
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
/// Maximum number of queued bytes across all ports of this node.
const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;

/// Node-wide limits on UDP flows and queued bytes. Clones share their state.
#[derive(Clone)]
pub struct FlowLimits {
    flows: Arc<Mutex<FlowTable>>,
    queued_bytes: Arc<Semaphore>,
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
    pub(super) fn allocate_slot(&self) -> Option<Arc<FlowSlot>> {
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

    pub(super) fn release_slot(&self, slot: &FlowSlot) {
        self.flows.lock().slots.remove(&slot.id);
    }

    /// Copies `datagram` for queueing. Returns `None` if it would exceed the port's or the node's
    /// byte limit.
    pub(super) fn reserve(
        &self,
        datagram: &[u8],
        port_bytes: &Arc<Semaphore>,
    ) -> Option<QueuedDatagram> {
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

#[derive(Default)]
struct FlowTable {
    /// The number of flows so far, which is also the id of the newest one.
    flows_started: u64,
    slots: BTreeMap<u64, Arc<FlowSlot>>,
    /// The time of the last scan, if it found no flow to evict.
    full_at: Option<Instant>,
}

impl FlowTable {
    fn is_full(&self) -> bool {
        self.slots.len() >= MAX_FLOWS
    }

    /// Evicts a batch of the flows that got a reply and have been idle longest.
    ///
    /// A flow without a reply is kept, because its client may still be waiting for one. It ends
    /// after [`UNREPLIED_TIMEOUT`](crate::udp_framing::UNREPLIED_TIMEOUT).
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

/// One flow's entry in the flow table. It is unrelated to the slots of a service.
pub(super) struct FlowSlot {
    id: u64,
    /// Time of the last datagram in either direction.
    last_active: Mutex<Instant>,
    /// True once a replica has replied.
    pub(super) replied: AtomicBool,
    /// Cancelled when the flow is evicted.
    pub(super) evicted: CancellationToken,
}

impl FlowSlot {
    pub(super) fn touch(&self) {
        *self.last_active.lock() = Instant::now();
    }

    fn idle_time(&self) -> Duration {
        self.last_active.lock().elapsed()
    }
}

/// A datagram that waits to be forwarded. Holds permits for its bytes from the port's and the
/// node's limits.
pub(super) struct QueuedDatagram {
    pub(super) datagram: Vec<u8>,
    _permits: [OwnedSemaphorePermit; 2],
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
