//! The time of this node's next campaign.
//!
//! A voter first waits for the end of its grant to another node. The voters then take turns, so
//! that they rarely compete. A node waits longer if it has resigned, is handing over to a
//! successor, or has a log that is behind.
//!
//! A restarted voter does not campaign during its [recovery](crate::recovery).

use super::Role;
use crate::Lease;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::time::Duration;

/// The maximum number of times that a candidate's jitter doubles after failed campaigns.
const MAX_JITTER_EXPONENT: u32 = 4;

/// A candidate waits for at most this many other candidates to campaign first.
const MAX_CANDIDATE_RANK: u32 = 8;

impl Lease {
    /// Schedules a campaign after the time `from`, and after this voter's grant to another node
    /// expires.
    pub(crate) fn schedule_campaign(&mut self, from: MonoTime) {
        if !self.may_campaign() || self.is_recovering() {
            self.campaign.next_at = None;
            return;
        }

        let grant_expiry = self.acceptor.conflicting_grant_expiry(self.me, from);
        let mut at = grant_expiry.unwrap_or(from) + self.candidate_delay();

        // A node that has resigned leads again only if no other voter can.
        if from < self.campaign.resigned_until {
            at = at + self.timing.grant_duration * 2;
        }

        if self.campaign.awaits_successor {
            at = at + self.jitter.optional_delay(self.timing.grant_duration);
        }
        if self.log.is_behind() {
            at = at
                + self
                    .jitter
                    .optional_delay(self.timing.behind_candidate_delay());
        }

        self.campaign.next_at = Some(at);
    }

    /// Like `schedule_campaign`, but keeps a campaign that is due earlier. Does nothing unless this
    /// node is a follower.
    pub(crate) fn advance_campaign(&mut self, now: MonoTime) {
        if !matches!(self.role, Role::Follower) {
            return;
        }

        let scheduled = self.campaign.next_at;
        self.schedule_campaign(now);
        if let Some(scheduled) = scheduled
            && let Some(at) = &mut self.campaign.next_at
        {
            *at = scheduled.min(*at);
        }
    }

    /// Returns true if this node may be a candidate, apart from a recovery in progress.
    pub(super) fn may_campaign(&self) -> bool {
        // An operator has forced a new voter set (a new epoch), which only the log has seen so far.
        if self.log.term.epoch > self.durable.voter_set.id.epoch {
            return false;
        }

        self.is_voter() && !self.campaign.is_disabled
    }

    /// Returns how long this candidate waits before it campaigns.
    ///
    /// Voters campaign in order of id, skipping those that are down and a leader that has just
    /// released its lease. The jitter grows with each failed campaign. A sole voter does not wait,
    /// and neither does the first candidate after a release.
    fn candidate_delay(&mut self) -> Duration {
        let voters = &self.durable.voter_set.voters;
        if voters.len() == 1 {
            return Duration::ZERO;
        }

        let former_leader = self.leader_that_released();
        let earlier_candidates = voters
            .iter()
            .filter(|voter| Some(**voter) != former_leader)
            .filter(|voter| **voter < self.me && self.members.may_be_up(**voter))
            .count();
        let rank = u32::try_from(earlier_candidates)
            .unwrap_or(u32::MAX)
            .min(MAX_CANDIDATE_RANK);

        let follows_release = former_leader.is_some_and(|node| node != self.me);
        if follows_release && rank == 0 && self.campaign.failures == 0 {
            return Duration::ZERO;
        }

        let stagger = self.timing.candidate_stagger();
        let max_jitter = stagger * (1 << self.campaign.failures.min(MAX_JITTER_EXPONENT));
        self.jitter.optional_delay(stagger * rank) + self.jitter.random_delay(max_jitter)
    }

    /// Returns the leader that has released its lease, if this voter has promised no other ballot
    /// since.
    fn leader_that_released(&self) -> Option<NodeId> {
        let released = self.acceptor.released?;
        (released == self.durable.promised).then_some(released.node)
    }
}
