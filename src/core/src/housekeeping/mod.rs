//! Periodic housekeeping: persisting the member table, collecting tombstones and stopping orphaned
//! containers.

mod clock_jump;
mod orphans;

use crate::cluster::ClusterState;
use crate::disk;
use crate::outbox::Outbox;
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
    /// Creates the state of a generation that starts at `now`.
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
        let ClusterState {
            store,
            specs,
            members,
            lease,
            ..
        } = cluster;
        specs.prune(store);
        self.next_run = now.mono + INTERVAL;
        let table = codec::encode(&members.detector.snapshot());
        if table != self.members_persisted {
            self.members_persisted.clone_from(&table);
            outbox.persist(vec![(disk::MEMBERS.to_vec(), Some(table))]);
        }
        store.set_voters(lease.voter_set().voters.clone());
        if self.clock_jumps.stable_for(now) >= MIN_CLOCK_STABILITY.min(self.tombstone_retention) {
            let nodes: Vec<NodeId> = store
                .nodes()
                .into_iter()
                .filter(|n| !members.is_removed(*n))
                .collect();
            store.collect_tombstones(&nodes, self.tombstone_retention, now);
            // An expired tombstone needs the acknowledgement of every member, but regular
            // anti-entropy reaches only the neighbors.
            let horizon = WallTime(
                now.wall
                    .0
                    .saturating_sub(self.tombstone_retention.as_millis() as u64),
            );
            if let Some(node) = store
                .members_delaying_collection(members.reachable(), horizon)
                .choose(rng)
            {
                store.start_anti_entropy(*node);
            }
        }
    }
}
