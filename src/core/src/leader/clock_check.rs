//! Detector of a wrong clock on the leader (R9).
//!
//! Nodes reject records whose timestamps are more than a day ahead. A leader whose clock is ahead,
//! or was ahead when it wrote a record, therefore cannot replicate its decisions. A leader whose
//! clock is behind receives no records. Lease renewals succeed in both cases.
//!
//! Neither symptom shows whose clock is wrong, so the leader compares its clock with those of the
//! voters. It sends nothing while there is no symptom.

use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::message::Message;
use peer_store::Store;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

/// The minimum interval between two checks. Lease renewals wake the leader often enough, so the
/// check needs no deadline of its own.
const INTERVAL: Duration = Duration::from_secs(2);

/// The symptoms at the previous check, and the voters' responses since then.
pub struct ClockCheck {
    next_check: MonoTime,
    rejected_count: u64,
    own_seq: u64,
    /// Whether this node is far ahead of each voter (`Greater`), far behind it, or neither.
    comparisons: BTreeMap<NodeId, Ordering>,
}

impl ClockCheck {
    /// Creates the detector for a term that starts at `now`.
    pub fn new(store: &Store, now: MonoTime) -> Self {
        let (rejected_count, own_seq) = (store.rejected_count(), store.own_seq());
        Self {
            next_check: now + INTERVAL,
            rejected_count,
            own_seq,
            comparisons: BTreeMap::new(),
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
        let comparison = if cluster.store.clock().wall().since(wall) > MAX_CLOCK_DRIFT {
            Ordering::Greater
        } else if wall.since(now.wall) > MAX_CLOCK_DRIFT {
            Ordering::Less
        } else {
            Ordering::Equal
        };
        self.comparisons.insert(from, comparison);
    }

    /// Returns true if most of the voters that responded disagree with this node's clock. In a tie
    /// the clock that is ahead counts as wrong, because all nodes accept the other one's records.
    /// Requests the voters' times if there is a symptom.
    pub fn is_clock_wrong(
        &mut self,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> bool {
        if now < self.next_check {
            return false;
        }
        self.next_check = now + INTERVAL;
        let (me, store, voter_set) = (cluster.me(), &cluster.store, cluster.lease.voter_set());
        let comparisons = std::mem::take(&mut self.comparisons);
        let count = |wanted: Ordering| {
            comparisons
                .values()
                .filter(|comparison| **comparison == wanted)
                .count()
        };
        let agreeing = count(Ordering::Equal) + 1;
        if count(Ordering::Greater) >= agreeing || count(Ordering::Less) > agreeing {
            return true;
        }
        let seq = std::mem::replace(&mut self.own_seq, store.own_seq());
        let has_rejected = std::mem::replace(&mut self.rejected_count, store.rejected_count())
            != store.rejected_count();
        if has_rejected || !cluster.is_on_majority(me, seq) {
            for voter in voter_set.voters.iter().filter(|voter| **voter != me) {
                cluster.members.send(*voter, &Message::ClockRequest, outbox);
            }
        }
        false
    }
}
