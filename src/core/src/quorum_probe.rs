//! Quorum probe: pings the voters so that a write fails fast without a quorum.
//!
//! The failure detector needs several seconds to mark a voter down. A ping needs no disk write, so
//! it takes one round trip.

use super::*;
use peer_model::voter_set::VoterSetId;

/// The minimum ping timeout. The actual timeout is [`RTT_MULTIPLIER`] times the estimated round
/// trip, if that is longer.
pub(super) const MIN_PING_TIMEOUT: Duration = Duration::from_millis(90);
const RTT_MULTIPLIER: u32 = 4;

/// An estimate of the time in which a majority of the voters responds to a ping.
pub(super) struct QuorumRtt {
    estimate: Duration,
    /// The last voter set that was pinged only to measure the round trip.
    measured_voter_set: Option<VoterSetId>,
    /// When that ping was sent, until a majority has responded.
    sent_at: Option<MonoTime>,
}

impl QuorumRtt {
    /// Creates an estimate that gives a ping timeout of about `rtt` until the first measurement.
    pub fn with_initial_timeout(rtt: Duration) -> Self {
        Self { estimate: rtt / RTT_MULTIPLIER, measured_voter_set: None, sent_at: None }
    }
}

impl Core {
    /// Pings the other voters and returns the deadline for a majority to respond. Returns `None` if
    /// there are no other voters.
    pub(super) fn ping_voters(&mut self, now: Now) -> Option<MonoTime> {
        let others: Vec<NodeId> = self.lease.voter_set().voters.iter().copied().filter(|v| *v != self.me).collect();
        others.iter().for_each(|voter| self.membership.ping(*voter, now.mono));
        (!others.is_empty()).then(|| now.mono + MIN_PING_TIMEOUT.max(self.quorum_rtt.estimate * RTT_MULTIPLIER))
    }

    /// Returns true if a majority of the voters has responded since `sent_at`, and then updates the
    /// estimate.
    pub(super) fn check_ping_responses(&mut self, sent_at: MonoTime, now: Now) -> bool {
        let responded = self.majority_responded_since(sent_at);
        if responded {
            self.quorum_rtt.estimate = now.mono.since(sent_at).max(self.quorum_rtt.estimate * 3 / 4);
        }
        responded
    }

    fn majority_responded_since(&self, sent_at: MonoTime) -> bool {
        let voter_set = self.lease.voter_set();
        let responded = |voter: &&NodeId| **voter == self.me || self.membership.was_seen_since(**voter, sent_at);
        voter_set.is_majority(voter_set.voters.iter().filter(responded))
    }

    /// Pings each new voter set once, as soon as it is reachable, so that the first write already
    /// has a good timeout. Returns true if it sent pings.
    ///
    /// The measurement can only lower the estimate, because a lost ping would inflate it. Large
    /// clusters skip it, because all nodes would ping the same few voters at once.
    pub(super) fn measure_quorum_rtt(&mut self, now: Now) -> bool {
        let current = Some(self.lease.voter_set().id);
        let is_new = self.quorum_rtt.measured_voter_set != current;
        let is_small_cluster = self.membership.live_count() <= limits::MAX_DIRECT_PUSH_NODES;
        if is_new && is_small_cluster && self.majority_responded_since(MonoTime(0)) {
            self.quorum_rtt.measured_voter_set = current;
            self.quorum_rtt.sent_at = self.ping_voters(now).map(|_| now.mono);
            return self.quorum_rtt.sent_at.is_some();
        }
        if let Some(sent_at) = self.quorum_rtt.sent_at.filter(|sent_at| self.majority_responded_since(*sent_at)) {
            self.quorum_rtt.estimate = self.quorum_rtt.estimate.min(now.mono.since(sent_at));
            self.quorum_rtt.sent_at = None;
        }
        false
    }
}
