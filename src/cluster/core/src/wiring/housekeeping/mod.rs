//! Periodic housekeeping: persisting the member table, collecting tombstones and stopping orphaned
//! containers.
//!
//! The *member table* lists the other nodes and their addresses. A tombstone is *collected*
//! (dropped) once it is old enough and every member has it. A container is *orphaned* if it has no
//! task record.
//!
//! Invariant: tombstones are collected only while the wall clock has been stable, because their age
//! is measured with it.

mod clock_jump;
mod orphans;

use crate::state::cluster::{ClusterState, Members};
use crate::state::disk;
use crate::state::outbox::Outbox;
use clock_jump::ClockJumpDetector;
use orphans::OrphanTracker;
use peer_model::ids::NodeId;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::codec;
use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;
use std::time::Duration;

/// The interval between two runs.
const INTERVAL: Duration = Duration::from_secs(5);
/// How long the wall clock must run without a jump before it is used to collect tombstones.
/// Collecting a tombstone too early is unsafe, because a disk restored from a snapshot may still
/// contain the deleted record.
const MIN_CLOCK_STABILITY: Duration = Duration::from_secs(600);

/// The schedule and the state of the periodic work.
pub struct Housekeeping {
    /// The local containers that have no task record.
    pub orphans: OrphanTracker,
    next_run: MonoTime,
    tombstone_retention: Duration,
    clock_jumps: ClockJumpDetector,
    /// The encoded member table that was last written to disk.
    members_persisted: Vec<u8>,
}

impl Housekeeping {
    /// Creates the state of an agent that starts at `now`.
    pub fn new(tombstone_retention: Duration, now: Now) -> Self {
        Self {
            orphans: OrphanTracker::default(),
            next_run: now.mono + INTERVAL,
            tombstone_retention,
            clock_jumps: ClockJumpDetector::new(now),
            members_persisted: Vec::new(),
        }
    }

    /// Returns when [`Housekeeping::run`] is due.
    pub fn deadline(&self) -> MonoTime {
        self.next_run
    }

    /// Persists the member table if it has changed, collects garbage and schedules the next run.
    pub fn run(
        &mut self,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) {
        self.next_run = now.mono + INTERVAL;

        cluster.specs.prune(&cluster.store);
        self.persist_members(&cluster.members, outbox);
        let voters = cluster.lease.voter_set().voters.clone();
        cluster.store.set_voters(voters);

        let stable_for = self.clock_jumps.stable_for(now);
        if stable_for >= MIN_CLOCK_STABILITY.min(self.tombstone_retention) {
            self.collect_tombstones(cluster, rng, now);
        }
    }

    /// Writes the member table to disk if it has changed, so that a restart finds the members.
    fn persist_members(&mut self, members: &Members, outbox: &mut Outbox) {
        let table = codec::encode(&members.detector.snapshot());
        if table != self.members_persisted {
            self.members_persisted.clone_from(&table);
            outbox.persist(vec![(disk::MEMBERS.to_vec(), Some(table))]);
        }
    }

    /// Deletes the expired tombstones that every member has, and requests a missing
    /// acknowledgement for the others.
    fn collect_tombstones(&self, cluster: &mut ClusterState, rng: &mut ChaCha8Rng, now: Now) {
        let ClusterState { store, members, .. } = cluster;
        let mut nodes: Vec<NodeId> = store.nodes();
        nodes.retain(|node| !members.is_removed(*node));
        store.collect_tombstones(&nodes, self.tombstone_retention, now);

        // An expired tombstone needs the acknowledgement of every member, but regular anti-entropy
        // reaches only the neighbors.
        let retention_ms = self.tombstone_retention.as_millis() as u64;
        let expired_before = WallTime(now.wall.0.saturating_sub(retention_ms));
        let delaying = store.members_delaying_collection(members.reachable(), expired_before);
        if let Some(node) = delaying.choose(rng) {
            store.start_anti_entropy(*node);
        }
    }
}
