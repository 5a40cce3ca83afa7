//! Quorum probe: pings the voters while a write waits, so that it ends early without a quorum.
//!
//! The failure detector needs several seconds to mark a voter down. A ping needs no disk write, so
//! a running voter responds to it even while its disk is slow.

use crate::cluster::Members;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use std::time::Duration;

/// How long a majority of the voters may be silent. A busy machine can delay its agent by hundreds
/// of milliseconds, and a write that is wrongly reported as pending fails the operator's pipeline.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// If the timeout is handled later than this, the local machine was probably stalled.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(25);
/// The time that this node gets after such a stall to process the responses that it has received.
const STALL_GRACE: Duration = Duration::from_millis(100);

/// One outstanding ping of all voters.
pub struct QuorumProbe {
    sent_at: MonoTime,
    deadline: MonoTime,
}

impl QuorumProbe {
    /// Pings the other voters.
    pub fn start(members: &mut Members, voter_set: &VoterSet, now: MonoTime) -> Self {
        let me = members.me();
        voter_set
            .voters
            .iter()
            .filter(|voter| **voter != me)
            .for_each(|voter| members.detector.ping(*voter, now));
        Self {
            sent_at: now,
            deadline: now + PING_TIMEOUT,
        }
    }

    /// Returns when [`QuorumProbe::check`] must next run.
    pub fn deadline(&self) -> MonoTime {
        self.deadline
    }

    /// Returns false if a majority of the voters has not responded in time. Pings the voters again
    /// after each interval in which it has.
    pub fn check(&mut self, members: &mut Members, voter_set: &VoterSet, now: MonoTime) -> bool {
        if now < self.deadline {
            return true;
        }
        let responded = |voter: &&NodeId| {
            **voter == members.me() || members.detector.was_seen_since(**voter, self.sent_at)
        };
        if voter_set.is_majority(voter_set.voters.iter().filter(responded)) {
            *self = Self::start(members, voter_set, now);
        } else if now.since(self.deadline) > MAX_TIMER_DELAY {
            self.deadline = now + STALL_GRACE;
        }
        now < self.deadline
    }
}
