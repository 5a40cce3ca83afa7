//! Paxos phase 1: a candidate collects promises for its ballot from a majority of the voters.
//!
//! A voter refuses if it has promised a higher ballot, or while it has a grant to another node. In
//! the first case the candidate needs a new ballot, and in the second it waits. With a majority, it
//! starts phase 2 and proposes itself.
//!
//! The candidate requests its own promise last, so that a partitioned voter does not promise
//! ballots that would make it refuse the real leader later.

use super::{Leading, Preparing, Role};
use crate::{LeaderHint, Lease, MAX_ROUND};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{VoterSet, VoterSetId};
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of times that the interval between a candidate's retries doubles.
const MAX_PREPARE_BACKOFF_EXPONENT: u32 = 3;

impl Lease {
    /// Becomes a candidate with a new ballot, unless this voter has a grant to another node.
    pub(crate) fn start_campaign(&mut self, now: MonoTime) {
        if !self.may_campaign() {
            self.campaign.next_at = None;
            return;
        }
        if self
            .acceptor
            .conflicting_grant_expiry(self.me, now)
            .is_some()
        {
            self.schedule_campaign(now);
            return;
        }

        let round = self.highest_round.saturating_add(1).min(MAX_ROUND);
        self.observe_round(round);
        self.campaign.next_at = None;
        self.role = Role::Preparing(Preparing::new(self.own_ballot(round), now));

        // Persist the round before sending it, so that a ballot is never reused after a restart.
        self.durable.round_used = round;
        self.save();
        self.send_prepares(now);
    }

    /// Sends `Prepare` to the voters that have not promised yet, and schedules a retry with
    /// exponential backoff. A refusal may move the retry to when enough grants have expired.
    pub(crate) fn send_prepares(&mut self, now: MonoTime) {
        let interval = self.jitter.optional_delay(self.timing.resend_interval());
        let jitter = self.jitter.random_delay(self.timing.candidate_stagger());
        let mut recipients = self.other_voters();
        let Role::Preparing(preparing) = &mut self.role else {
            return;
        };

        let backoff = interval * (1 << preparing.attempts.min(MAX_PREPARE_BACKOFF_EXPONENT));
        preparing.resend_at = now + backoff + jitter;
        preparing.attempts = preparing.attempts.saturating_add(1);
        preparing.granted_until.retain(|_, until| *until > now);

        // `count_promises` sends the first `Prepare` to this node.
        if preparing.sent_to_self {
            recipients.push(self.me);
        }
        recipients.retain(|voter| !preparing.promised.contains(voter));

        let ballot = preparing.ballot;
        for to in recipients {
            self.send_prepare(to, ballot);
        }
        self.count_promises(now);
    }

    fn send_prepare(&mut self, to: NodeId, ballot: Term) {
        let voter_set = self.durable.voter_set.clone();
        let prepare = LeaseMessage::Prepare {
            ballot,
            voter_set,
            last: self.log.own.last,
        };
        self.send(to, prepare);
    }

    pub(crate) fn on_promise(&mut self, from: NodeId, ballot: Term, now: MonoTime) {
        if let Role::Preparing(preparing) = &mut self.role
            && preparing.ballot == ballot
        {
            preparing.promised.insert(from);
            preparing.granted_until.remove(&from);
            self.count_promises(now);
        }
    }

    /// Starts phase 2 if a majority has promised. Requests this node's own promise if that would
    /// complete the majority.
    fn count_promises(&mut self, now: MonoTime) {
        let voter_set = &self.durable.voter_set;
        let Role::Preparing(preparing) = &mut self.role else {
            return;
        };
        let ballot = preparing.ballot;

        if voter_set.is_majority(&preparing.promised) {
            self.propose_first(ballot, now);
            return;
        }

        let with_own_promise = preparing.promised.iter().chain([&self.me]);
        if !preparing.sent_to_self && voter_set.is_majority(with_own_promise) {
            preparing.sent_to_self = true;
            self.send_prepare(self.me, ballot);
        }
    }

    /// Sends the first proposal of a term.
    ///
    /// It carries the voter set with a new id that contains this term. Committing that id first
    /// prevents an earlier leader's uncommitted change from taking effect later.
    fn propose_first(&mut self, ballot: Term, now: MonoTime) {
        if !is_injected(Bug::ReusesVoterSetId) {
            self.durable.voter_set.id = VoterSetId {
                epoch: self.durable.voter_set.id.epoch,
                term: ballot,
                version: 0,
            };
        }
        self.save();

        // The voter set has a new id, so an earlier permission to change it no longer applies.
        self.change_gate.record_change();
        self.campaign.awaits_successor = false;
        self.log.required = None;
        self.role = Role::Leading(Box::new(Leading::new(ballot, now)));
        self.propose(now);
    }

    /// Handles `Rejected`. The voter has promised `promised` and may have a grant to the node
    /// `grantee` that lasts for `remaining`.
    pub(crate) fn on_rejected(
        &mut self,
        from: NodeId,
        promised: Term,
        grantee: Option<NodeId>,
        remaining: Duration,
        now: MonoTime,
    ) {
        self.observe_round(promised.round);

        // Only a grant to another node delays this one.
        let other_grantee = grantee.filter(|node| *node != self.me);
        let grant_expiry = now + remaining.min(self.timing.grant_duration);

        // A node that has both the voter's promise and its grant is probably the leader.
        if other_grantee == Some(promised.node) && grant_expiry > now {
            self.leader_hint = Some(LeaderHint {
                term: promised,
                expires: grant_expiry,
            });
        }

        match &mut self.role {
            Role::Follower => {}
            // The voter will never promise this ballot, so the next campaign needs a higher one.
            Role::Preparing(preparing) if promised > preparing.ballot => {
                self.fail_campaign(now);
                if other_grantee.is_some() {
                    self.campaign.postpone(grant_expiry);
                }
            }
            // The ballot is still usable. Retry when enough grants have expired.
            Role::Preparing(preparing) if other_grantee.is_some() => {
                preparing.granted_until.insert(from, grant_expiry);
                let available_at = preparing.majority_available_at(&self.durable.voter_set, now);
                let jitter = self.jitter.random_delay(self.timing.candidate_stagger());
                if available_at > now {
                    preparing.resend_at = available_at + jitter;
                }
            }
            // Neither a higher promise nor another node's grant is in the way, so the scheduled
            // retry stays.
            Role::Preparing(_) => {}
            Role::Leading(leading) => {
                if promised > leading.ballot {
                    leading.promised_higher.insert(from);
                }

                // A leader keeps the lease that it has until its next renewal. See
                // `needs_higher_ballot`.
                if !leading.has_acquired_lease() && leading.is_preempted(&self.durable.voter_set) {
                    self.fail_campaign(now);
                }
            }
        }
    }

    fn fail_campaign(&mut self, now: MonoTime) {
        self.campaign.record_failure();
        self.step_down(now);
    }
}

impl Preparing {
    fn new(ballot: Term, now: MonoTime) -> Self {
        Self {
            ballot,
            promised: BTreeSet::new(),
            sent_to_self: false,
            granted_until: BTreeMap::new(),
            attempts: 0,
            resend_at: now,
        }
    }

    /// Returns the earliest time at which a majority can promise, based on the grants reported in
    /// refusals. Voters that have not refused are assumed to be available now.
    fn majority_available_at(&self, voter_set: &VoterSet, now: MonoTime) -> MonoTime {
        let mut available_at: Vec<MonoTime> = voter_set
            .voters
            .iter()
            .map(|voter| self.granted_until.get(voter).copied().unwrap_or(now))
            .collect();
        available_at.sort_unstable();

        let last_of_majority = available_at.get(voter_set.majority() - 1);
        last_of_majority.copied().unwrap_or(now)
    }
}
