//! Periodic housekeeping: persisting the member table, collecting tombstones and stopping orphaned
//! containers.

mod clock_jump;
mod orphans;

use crate::cluster::Members;
use crate::disk;
use crate::outbox::Outbox;
use clock_jump::ClockJumpDetector;
use orphans::OrphanTracker;
use peer_model::ids::NodeId;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;
use peer_store::Store;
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
    /// The member that was last contacted for its acknowledgement of tombstones.
    last_contacted: Option<NodeId>,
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
            last_contacted: None,
        }
    }

    /// Returns when [`Housekeeping::run`] is due.
    pub fn deadline(&self) -> MonoTime {
        self.next_run
    }

    /// Persists the member table if it has changed, collects tombstones and schedules the next run.
    pub fn run(&mut self, store: &mut Store, members: &Members, voter_set: &VoterSet, outbox: &mut Outbox, now: Now) {
        self.next_run = now.mono + INTERVAL;
        let table = codec::encode(&members.detector.snapshot());
        if table != self.members_persisted {
            self.members_persisted.clone_from(&table);
            outbox.persist(vec![(disk::MEMBERS.to_vec(), Some(table))]);
        }
        store.set_voters(voter_set.voters.clone());
        if self.clock_jumps.stable_for(now) >= MIN_CLOCK_STABILITY.min(self.tombstone_retention) {
            let nodes: Vec<NodeId> = store.nodes().into_iter().filter(|n| !members.is_removed(*n)).collect();
            store.collect_tombstones(&nodes, self.tombstone_retention, now);
            self.request_acknowledgement(store, members, now);
        }
    }

    /// Starts anti-entropy with one member whose acknowledgement an expired tombstone needs. In a
    /// large cluster, regular anti-entropy reaches only the neighbors.
    fn request_acknowledgement(&mut self, store: &mut Store, members: &Members, now: Now) {
        if !members.is_large_cluster() {
            return;
        }
        let horizon = WallTime(now.wall.0.saturating_sub(self.tombstone_retention.as_millis() as u64));
        let delaying = store.members_delaying_collection(members.reachable(), horizon);
        // Each node starts after its own id, so the nodes contact different members.
        let previous = self.last_contacted.unwrap_or(members.me());
        self.last_contacted = delaying.iter().find(|node| **node > previous).or(delaying.first()).copied();
        if let Some(node) = self.last_contacted {
            store.start_anti_entropy(node);
        }
    }
}
