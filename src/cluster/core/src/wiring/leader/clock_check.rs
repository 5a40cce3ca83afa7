//! Detector of a wrong clock on the leader. Such a leader gives up its lease, the right to lead, so
//! that another voter takes over.
//!
//! Nodes reject records whose timestamps are more than a day ([`MAX_CLOCK_DRIFT`]) ahead. A leader
//! whose clock is ahead, or was ahead when it wrote a record, therefore cannot replicate its
//! decisions. A leader whose clock is behind rejects the records of the other nodes. Lease renewals
//! succeed in both cases.
//!
//! Neither symptom shows whose clock is wrong, so the leader compares its clock with those of the
//! voters. It sends nothing while there is no symptom.
//!
//! This is lease rule R9 in `docs/internals/consensus.md`.

use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::message::Message;
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// The minimum interval between two checks. Lease renewals wake the leader often enough, so the
/// check needs no deadline of its own.
const INTERVAL: Duration = Duration::from_secs(2);

/// The symptoms at the previous check, and the voters' responses since then.
pub struct ClockCheck {
    next_check: MonoTime,
    /// The number of records that the store had rejected at the previous check.
    rejected_count: u64,
    /// The sequence number of this node's latest write at the previous check.
    own_seq: u64,
    /// How this node's clock compares with that of each voter that has responded.
    offsets: BTreeMap<NodeId, ClockOffset>,
}

/// How this node's clock compares with a voter's.
#[derive(Clone, Copy, PartialEq)]
enum ClockOffset {
    /// This node's timestamps are more than [`MAX_CLOCK_DRIFT`] ahead.
    Ahead,
    /// This node's clock is more than [`MAX_CLOCK_DRIFT`] behind.
    Behind,
    /// The difference is within that limit.
    Tolerable,
}

impl ClockCheck {
    /// Creates the detector for a term that starts at `now`.
    pub fn new(store: &Store, now: MonoTime) -> Self {
        Self {
            next_check: now + INTERVAL,
            rejected_count: store.rejected_count(),
            own_seq: store.own_seq(),
            offsets: BTreeMap::new(),
        }
    }

    /// Records the time on a voter's clock.
    pub fn handle_response(
        &mut self,
        from: NodeId,
        wall: WallTime,
        cluster: &ClusterState,
        now: Now,
    ) {
        if !cluster.lease.voter_set().voters.contains(&from) {
            return;
        }

        // The store's hybrid logical clock stamps the records. It never goes back, so it stays
        // ahead after the wall clock is corrected.
        let offset = if cluster.store.clock().wall().since(wall) > MAX_CLOCK_DRIFT {
            ClockOffset::Ahead
        } else if wall.since(now.wall) > MAX_CLOCK_DRIFT {
            ClockOffset::Behind
        } else {
            ClockOffset::Tolerable
        };
        self.offsets.insert(from, offset);
    }

    /// Returns true if the responses since the previous check show that this node's clock is wrong.
    /// Otherwise requests the voters' times if there is a symptom.
    pub fn detect_wrong_clock(
        &mut self,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> bool {
        if now < self.next_check {
            return false;
        }
        self.next_check = now + INTERVAL;

        let offsets = std::mem::take(&mut self.offsets);
        if is_outvoted(&offsets) {
            return true;
        }

        // `self.own_seq` is from the previous check, so that write has had time to replicate.
        let has_rejected = cluster.store.rejected_count() != self.rejected_count;
        let is_unreplicated = !cluster.is_on_majority(cluster.me(), self.own_seq);
        self.rejected_count = cluster.store.rejected_count();
        self.own_seq = cluster.store.own_seq();

        if has_rejected || is_unreplicated {
            for &voter in &cluster.lease.voter_set().voters {
                if voter != cluster.me() {
                    cluster.members.send(voter, &Message::ClockRequest, outbox);
                }
            }
        }
        false
    }
}

/// Returns true if more voters disagree with this node's clock in one direction than agree with it.
/// In a tie, the clock that is ahead counts as wrong, because all nodes accept the other's records.
fn is_outvoted(offsets: &BTreeMap<NodeId, ClockOffset>) -> bool {
    let count = |wanted| offsets.values().filter(|offset| **offset == wanted).count();

    // This node agrees with itself.
    let agreeing = count(ClockOffset::Tolerable) + 1;
    count(ClockOffset::Ahead) >= agreeing || count(ClockOffset::Behind) > agreeing
}
