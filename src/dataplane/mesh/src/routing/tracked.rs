//! Connections and requests that count as open on their replica.
//!
//! A replica that has left the route table is stopped only once its connections are closed or idle.
//! A connection is also counted for the frontend through which it came.

use super::{DRAIN_IDLE_TIME, PortCounters, RoutingState, is_routable};
use peer_model::ids::TaskId;
use peer_routing::Frontend;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The activity of one connection, which determines whether it delays a drain.
pub struct ConnectionActivity {
    /// Time of the last traffic, in milliseconds since `RoutingState::started`.
    pub(super) last_active_ms: AtomicU64,
    /// If true, the connection delays its replica's stop until it closes, even while it is idle.
    pub(super) blocks_drain: AtomicBool,
}

impl ConnectionActivity {
    /// Returns true if the connection no longer delays a drain.
    pub(super) fn is_idle(&self, now_ms: u64) -> bool {
        if self.blocks_drain.load(Ordering::Relaxed) {
            return false;
        }

        let idle_ms = now_ms.saturating_sub(self.last_active_ms.load(Ordering::Relaxed));
        Duration::from_millis(idle_ms) >= DRAIN_IDLE_TIME
    }
}

/// One connection or request to a replica. It counts as open from before the connect until this
/// value is dropped.
pub struct TrackedConnection {
    pub(super) routing: Arc<RoutingState>,
    pub(super) task: TaskId,
    pub(super) id: usize,
    pub(super) activity: Arc<ConnectionActivity>,
    /// The frontend and its counters. `None` for a tunnel from another node.
    pub(super) frontend: Option<(Frontend, Arc<PortCounters>)>,
}

impl TrackedConnection {
    /// Counts bytes sent to the replica.
    pub fn record_sent(&self, bytes: usize) {
        if let Some((_, counters)) = &self.frontend {
            counters.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Counts bytes received from the replica.
    pub fn record_received(&self, bytes: usize) {
        if let Some((_, counters)) = &self.frontend {
            counters.received.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    /// Returns a handle that counts sent bytes, for a request body that is owned separately.
    pub fn byte_counter(&self) -> ByteCounter {
        ByteCounter(self.frontend.as_ref().map(|(_, counters)| counters.clone()))
    }

    /// Sets whether this connection delays its replica's stop until it is dropped, as an HTTP
    /// request does. Otherwise, it delays the stop only while it has traffic.
    pub fn set_blocks_drain(&self, blocks_drain: bool) {
        self.activity
            .blocks_drain
            .store(blocks_drain, Ordering::Relaxed);
    }

    /// Records traffic at the current time.
    pub fn touch(&self) {
        self.activity
            .last_active_ms
            .store(self.routing.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time since the last traffic.
    pub fn idle_time(&self) -> Duration {
        let last = self.activity.last_active_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.routing.now_ms().saturating_sub(last))
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let mut inner = self.routing.lock();
        if let Some(open) = inner.open.get_mut(&self.task) {
            open.try_remove(self.id);
            if open.is_empty() {
                inner.open.remove(&self.task);
            }
        }

        let Some((frontend, counters)) = &self.frontend else {
            return;
        };
        counters.open.fetch_sub(1, Ordering::Relaxed);

        let key = (*frontend, self.task);
        let Some(replica) = inner.replicas.get_mut(&key) else {
            return;
        };
        replica.open = replica.open.saturating_sub(1);

        // A replica that has left the table is remembered only until its last connection ends.
        if replica.open == 0 && !is_routable(&inner.table, *frontend, self.task) {
            inner.replicas.remove(&key);
        }
    }
}

/// Counts the bytes that are sent to replicas through one frontend.
pub struct ByteCounter(Option<Arc<PortCounters>>);

impl ByteCounter {
    /// Counts bytes sent to the replica.
    pub fn record_sent(&self, bytes: usize) {
        if let Some(counters) = &self.0 {
            counters.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }
}
