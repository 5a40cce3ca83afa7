//! Scheduling of anti-entropy rounds.
//!
//! Rounds slow down while nothing changes, so that an idle cluster sends very little traffic.

use crate::cluster::Members;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_store::Store;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use rand::seq::IteratorRandom;
use std::time::Duration;

/// The normal interval between anti-entropy rounds, each with one random live node.
const INTERVAL: Duration = Duration::from_millis(1_000);
/// The interval on an idle node. A long interval is safe: a node with new records is not idle and
/// starts rounds itself, and each node runs about ten rounds after the last change before it
/// becomes idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The interval in a large cluster shortly after startup. When many nodes start at once, they have
/// no peers to push to yet, so their records spread only by anti-entropy.
const STARTUP_INTERVAL: Duration = Duration::from_millis(300);
/// The period after startup during which many other nodes may be starting too.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// The approximate number of nodes in a large cluster that start anti-entropy with a node that has
/// just come up.
const EAGER_SYNC_NODES: usize = 4;
/// The maximum number of such rounds that one node starts per second.
const MAX_EAGER_SYNCS_PER_SECOND: usize = 4;

/// Decides when this node starts anti-entropy, and with which member.
pub struct AntiEntropy {
    next_round: MonoTime,
    startup_until: MonoTime,
    /// The time of the last change to a record, a node's liveness or the lease.
    last_activity: MonoTime,
    /// The start of the current one-second window, and the number of newly live nodes selected for
    /// anti-entropy in it.
    eager_sync_window: (MonoTime, usize),
}

impl AntiEntropy {
    /// Creates the schedule of a generation that starts at `now`.
    pub fn new(now: MonoTime) -> Self {
        Self {
            next_round: now + INTERVAL,
            startup_until: now + STARTUP_PERIOD,
            last_activity: now,
            eager_sync_window: (now, 0),
        }
    }

    /// Returns when [`AntiEntropy::start_round`] is due.
    pub fn deadline(&self) -> MonoTime {
        self.next_round
    }

    /// Returns to the normal interval because something has changed.
    pub fn record_activity(&mut self, now: MonoTime) {
        self.last_activity = now;
        self.next_round = self.next_round.min(now + INTERVAL);
    }

    /// Starts a round with one live node and schedules the next round.
    ///
    /// Prefers one of the voters in `awaited`, whose acknowledgements this node is waiting for.
    /// Otherwise selects a random node, unless a paged transfer is in progress. The node is not
    /// idle while it has `pending_writes` or awaits a voter.
    pub fn start_round(
        &mut self,
        awaited: &[NodeId],
        pending_writes: bool,
        store: &mut Store,
        members: &Members,
        rng: &mut ChaCha8Rng,
        now: MonoTime,
    ) {
        // Sorted by id, as the binary search requires.
        let live: Vec<NodeId> = members.reachable().collect();
        let preferred: Vec<NodeId> = awaited.iter().copied().filter(|n| live.binary_search(n).is_ok()).collect();
        let chosen = if !preferred.is_empty() {
            preferred.into_iter().choose(rng)
        } else if store.is_receiving_delta(now) {
            None
        } else {
            live.into_iter().choose(rng)
        };
        if let Some(node) = chosen {
            store.start_anti_entropy(node);
        }
        let interval = self.interval(pending_writes || !awaited.is_empty(), members, now);
        self.next_round = now + interval.mul_f64(rng.random_range(0.8..1.2));
    }

    fn interval(&self, awaits_acks: bool, members: &Members, now: MonoTime) -> Duration {
        if members.is_large_cluster() {
            // Pushes reach only some nodes, so anti-entropy must cover the rest.
            return if now < self.startup_until { STARTUP_INTERVAL } else { INTERVAL };
        }
        let is_idle = !awaits_acks && now.since(self.last_activity) >= IDLE_AFTER;
        if is_idle { IDLE_INTERVAL } else { INTERVAL }
    }

    /// Starts a round with a node that has just come up. In a large cluster only a few random nodes
    /// start such a round, and each limits the rate of these rounds.
    pub fn node_up(&mut self, node: NodeId, store: &mut Store, members: &Members, rng: &mut ChaCha8Rng, now: MonoTime) {
        // The node may have restarted from an older disk, so its earlier acknowledgements are no
        // longer valid.
        store.forget_peer(node);
        let is_small = !members.is_large_cluster();
        let chosen = is_small || rng.random_range(0..members.detector.live_count()) < EAGER_SYNC_NODES;
        if now.since(self.eager_sync_window.0) >= Duration::from_secs(1) {
            self.eager_sync_window = (now, 0);
        }
        self.eager_sync_window.1 += usize::from(chosen);
        if chosen && (is_small || self.eager_sync_window.1 <= MAX_EAGER_SYNCS_PER_SECOND) {
            store.start_anti_entropy(node);
        }
    }
}
