//! Scheduling of anti-entropy rounds. In a round, two nodes compare their records and repair what
//! the pushes have missed.
//!
//! Rounds slow down while nothing changes, so that an idle cluster sends very little traffic.
//!
//! An *acknowledgement* reports which records a node has.
//!
//! Invariant: a node is never idle while it waits for an acknowledgement.

use crate::state::cluster::Members;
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
/// How long nothing must have changed before a node is idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The interval shortly after startup. When many nodes start at once, they have no peers
/// to push to yet, so their records spread only by anti-entropy.
const STARTUP_INTERVAL: Duration = Duration::from_millis(300);
/// The period after startup during which many other nodes may be starting too.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Decides when this node starts anti-entropy, and with which member.
pub struct AntiEntropy {
    next_round: MonoTime,
    /// The end of [`STARTUP_PERIOD`].
    startup_until: MonoTime,
    /// The time of the last change to a record, a node's liveness or the lease.
    last_activity: MonoTime,
    /// True if a delta has brought records since the last round. Unlike pushed records, they are
    /// not forwarded to other nodes.
    has_unrelayed_records: bool,
}

impl AntiEntropy {
    /// Creates the schedule of an agent that starts at `now`.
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

    /// Includes the *dependents* in the next round, because a delta has brought records. These are
    /// the workers that get their records from this node. An idle worker would otherwise receive
    /// them only in its own next round.
    pub fn record_delta(&mut self) {
        self.has_unrelayed_records = true;
    }

    /// Starts a round with one live node and schedules the next round. `awaited` are the voters
    /// whose acknowledgements this node is waiting for. `has_unreplicated_records` is true if this
    /// node has records that other nodes are known or likely to lack, which keeps it from becoming
    /// idle.
    pub fn start_round(
        &mut self,
        awaited: &[NodeId],
        has_unreplicated_records: bool,
        store: &mut Store,
        members: &Members,
        rng: &mut ChaCha8Rng,
        now: MonoTime,
    ) {
        if let Some(node) = choose_partner(awaited, store, members, rng, now) {
            store.start_anti_entropy(node);
        }
        if std::mem::take(&mut self.has_unrelayed_records) {
            for node in members.detector.dependents() {
                store.start_anti_entropy(*node);
            }
        }

        // The jitter keeps the rounds of different nodes apart.
        let interval = self.interval(has_unreplicated_records || !awaited.is_empty(), now);
        self.next_round = now + interval.mul_f64(rng.random_range(0.8..1.2));
    }

    /// Returns the average time until the next round. `awaits_acks` is true if this node waits for
    /// a voter, or has records that other nodes may lack.
    fn interval(&self, awaits_acks: bool, now: MonoTime) -> Duration {
        if now < self.startup_until {
            return STARTUP_INTERVAL;
        }

        let is_idle = !awaits_acks && now.since(self.last_activity) >= IDLE_AFTER;
        if is_idle { IDLE_INTERVAL } else { INTERVAL }
    }

    /// Discards the acknowledgements of a node that has just come up, and starts a round with it if
    /// it is a neighbor.
    pub fn node_up(node: NodeId, store: &mut Store, members: &Members) {
        // The node may have restarted from an older disk, so its earlier acknowledgements are no
        // longer valid.
        store.forget_peer(node);

        if members.detector.is_neighbor(node) {
            store.start_anti_entropy(node);
        }
    }
}

/// Selects one of the `awaited` voters, or else a random neighbor.
fn choose_partner(
    awaited: &[NodeId],
    store: &Store,
    members: &Members,
    rng: &mut ChaCha8Rng,
    now: MonoTime,
) -> Option<NodeId> {
    let reachable_voters = awaited.iter().filter(|node| members.is_reachable(**node));
    if let Some(voter) = reachable_voters.choose(rng) {
        return Some(*voter);
    }

    // The preferred neighbors are the full nodes among them, if there are any. A routine round is
    // skipped while a delta arrives in several pages, because another delta would contain mostly
    // the same records.
    let neighbors = members.detector.preferred_neighbors();
    let neighbor = neighbors.into_iter().choose(rng)?;
    (!store.is_receiving_delta(now)).then_some(neighbor)
}
