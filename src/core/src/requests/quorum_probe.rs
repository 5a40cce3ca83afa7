//! Quorum probe: pings the voters so that a write fails fast without a quorum.
//!
//! The failure detector needs several seconds to mark a voter down. A ping needs no disk write, so
//! it takes one round trip.

use crate::cluster::Members;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_model::voter_set::{VoterSet, VoterSetId};
use std::time::Duration;

/// The minimum ping timeout. The actual timeout is [`RTT_MULTIPLIER`] times the estimated round
/// trip, if that is longer.
pub const MIN_PING_TIMEOUT: Duration = Duration::from_millis(90);
const RTT_MULTIPLIER: u32 = 4;

/// Pings the voters and estimates the time in which a majority of them responds.
pub struct QuorumProbe {
    estimate: Duration,
    /// The last voter set that was pinged only to measure the round trip.
    measured_voter_set: Option<VoterSetId>,
    /// When that ping was sent, until a majority has responded.
    sent_at: Option<MonoTime>,
}

impl QuorumProbe {
    /// Creates a probe whose ping timeout is about `rtt` until the first measurement.
    pub fn with_initial_timeout(rtt: Duration) -> Self {
        Self { estimate: rtt / RTT_MULTIPLIER, measured_voter_set: None, sent_at: None }
    }

    /// Pings the other voters and returns the deadline for a majority to respond. Returns `None` if
    /// there are no other voters.
    pub fn ping_voters(&self, members: &mut Members, voter_set: &VoterSet, now: MonoTime) -> Option<MonoTime> {
        let others: Vec<NodeId> = voter_set.voters.iter().copied().filter(|v| *v != members.me()).collect();
        others.iter().for_each(|voter| members.detector.ping(*voter, now));
        (!others.is_empty()).then(|| now + MIN_PING_TIMEOUT.max(self.estimate * RTT_MULTIPLIER))
    }

    /// Returns true if a majority of the voters has responded since `sent_at`, and then updates the
    /// estimate.
    pub fn check_responses(
        &mut self,
        sent_at: MonoTime,
        members: &Members,
        voter_set: &VoterSet,
        now: MonoTime,
    ) -> bool {
        let responded = majority_responded_since(sent_at, members, voter_set);
        if responded {
            self.estimate = now.since(sent_at).max(self.estimate * 3 / 4);
        }
        responded
    }

    /// Pings each new voter set once, as soon as it is reachable, so that the first write already
    /// has a good timeout. Returns true if pings were sent.
    ///
    /// The measurement can only lower the estimate, because a lost ping would inflate it. Large
    /// clusters skip the measurement, because all nodes would ping the same few voters at once.
    pub fn measure(&mut self, members: &mut Members, voter_set: &VoterSet, now: MonoTime) -> bool {
        let current = Some(voter_set.id);
        let is_new = self.measured_voter_set != current;
        let is_small_cluster = !members.is_large_cluster();
        if is_new && is_small_cluster && majority_responded_since(MonoTime(0), members, voter_set) {
            self.measured_voter_set = current;
            self.sent_at = self.ping_voters(members, voter_set, now).map(|_| now);
            return self.sent_at.is_some();
        }
        if let Some(sent_at) = self.sent_at.filter(|sent_at| majority_responded_since(*sent_at, members, voter_set)) {
            self.estimate = self.estimate.min(now.since(sent_at));
            self.sent_at = None;
        }
        false
    }
}

fn majority_responded_since(sent_at: MonoTime, members: &Members, voter_set: &VoterSet) -> bool {
    let responded = |voter: &&NodeId| **voter == members.me() || members.detector.was_seen_since(**voter, sent_at);
    voter_set.is_majority(voter_set.voters.iter().filter(responded))
}
