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

/// The normal interval between anti-entropy rounds, each with one random neighbor.
const INTERVAL: Duration = Duration::from_millis(1_000);
/// The interval on an idle node. A long interval is safe: a node with new records is not idle and
/// starts rounds itself, and each node runs about ten rounds after the last change before it
/// becomes idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The interval shortly after startup. When many nodes start at once, they have no peers
/// to push to yet, so their records spread only by anti-entropy.
const STARTUP_INTERVAL: Duration = Duration::from_millis(300);
/// The period after startup during which many other nodes may be starting too.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Decides when this node starts anti-entropy, and with which member.
pub struct AntiEntropy {
    next_round: MonoTime,
    startup_until: MonoTime,
    /// The time of the last change to a record, a node's liveness or the lease.
    last_activity: MonoTime,
    /// True if a delta has brought records since the last round. They are not relayed.
    has_unrelayed_records: bool,
}

impl AntiEntropy {
    /// Creates the schedule of a generation that starts at `now`.
    pub fn new(now: MonoTime) -> Self {
        Self {
            next_round: now + INTERVAL,
            startup_until: now + STARTUP_PERIOD,
            last_activity: now,
            has_unrelayed_records: false,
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

    /// Includes the dependents in the next round, because a delta has brought records. An idle
    /// worker would otherwise receive them only in its own next round.
    pub fn record_delta(&mut self) {
        self.has_unrelayed_records = true;
    }

    /// Starts a round with one live node and schedules the next round.
    ///
    /// Prefers one of the voters in `awaited`, whose acknowledgements this node is waiting for.
    /// Otherwise selects a random neighbor, unless a paged transfer is in progress. The node is not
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
        let preferred = awaited
            .iter()
            .copied()
            .filter(|node| members.is_reachable(*node))
            .choose(rng);
        let chosen = preferred.or_else(|| {
            members
                .detector
                .preferred_neighbors()
                .into_iter()
                .choose(rng)
                .filter(|_| !store.is_receiving_delta(now))
        });
        if let Some(node) = chosen {
            store.start_anti_entropy(node);
        }
        if std::mem::take(&mut self.has_unrelayed_records) {
            members
                .detector
                .dependents()
                .iter()
                .for_each(|node| store.start_anti_entropy(*node));
        }
        let interval = self.interval(pending_writes || !awaited.is_empty(), now);
        self.next_round = now + interval.mul_f64(rng.random_range(0.8..1.2));
    }

    fn interval(&self, awaits_acks: bool, now: MonoTime) -> Duration {
        if now < self.startup_until {
            return STARTUP_INTERVAL;
        }
        let is_idle = !awaits_acks && now.since(self.last_activity) >= IDLE_AFTER;
        if is_idle { IDLE_INTERVAL } else { INTERVAL }
    }

    /// Starts a round with a node that has just come up, if it is a neighbor.
    pub fn node_up(node: NodeId, store: &mut Store, members: &Members) {
        // The node may have restarted from an older disk, so its earlier acknowledgements are no
        // longer valid.
        store.forget_peer(node);
        if members.detector.is_neighbor(node) {
            store.start_anti_entropy(node);
        }
    }
}
