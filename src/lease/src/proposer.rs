//! The Paxos proposer: campaigning (R3), renewing the lease (R4) and stepping down (R7).
//!
//! A proposer abandons its ballot as soon as this node promises a higher ballot or adopts a newer
//! voter set from another node.
//!
//! A candidate sends `Prepare` to itself last, when its own promise would complete the majority. A
//! partitioned voter therefore does not promise ballots that no other node has seen, and it can
//! still accept the leader's renewals after the partition heals. For the same reason, a candidate
//! retries with the same ballot until a voter reports a higher promise.

use super::{Lease, MAX_ROUND, Output, Timing};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{VoterSet, VoterSetId};
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of proposals in flight. It is reached only if responses take this many
/// renewal intervals.
const MAX_PROPOSALS_IN_FLIGHT: usize = 8;

/// The state of this node as a proposer.
#[derive(Debug, Clone)]
pub(super) enum Role {
    /// Has no ballot of its own.
    Follower,
    /// Is collecting promises (Paxos phase 1).
    Preparing(Preparing),
    /// Has promises from a majority and is sending proposals (Paxos phase 2).
    Leading(Box<Leading>),
}

/// The state of a candidate that is collecting promises.
///
/// Promises are counted against the voter set that the campaign started with. The campaign ends if
/// this node adopts another set.
#[derive(Debug, Clone)]
pub(super) struct Preparing {
    /// The ballot of this campaign.
    pub ballot: Term,
    /// The voters that have promised `ballot`.
    pub promised: BTreeSet<NodeId>,
    /// True once the candidate has sent `Prepare` to itself.
    pub sent_to_self: bool,
    /// The voters that refused because of a grant, with the expiry time of that grant.
    pub granted_until: BTreeMap<NodeId, MonoTime>,
    /// How many times `Prepare` has been sent. Used for backoff.
    pub attempts: u32,
    /// When to send `Prepare` again.
    pub resend_at: MonoTime,
}

/// The state of a proposer that has promises from a majority. It holds the lease once a majority
/// has accepted a proposal.
#[derive(Debug, Clone)]
pub(super) struct Leading {
    /// The ballot, which is also the leader's term.
    pub ballot: Term,
    /// When the majority of promises was reached.
    pub started_at: MonoTime,
    /// The sequence number of the latest proposal.
    pub seq: u64,
    /// The proposals in flight, by sequence number. All of them carry the current voter set.
    pub proposals: BTreeMap<u64, Proposal>,
    /// The end of the lease, or `None` until the first proposal succeeds.
    pub lease_end: Option<MonoTime>,
    /// The id of the last voter set that a majority of that set accepted in this term.
    pub committed: Option<VoterSetId>,
    /// The change of the voter set that is not committed yet.
    pub change: Option<PendingChange>,
    /// The earliest time for the next change. Set after a change is reverted.
    pub no_change_before: MonoTime,
    /// When each voter or spare last accepted a proposal in this term.
    pub last_accepted: BTreeMap<NodeId, MonoTime>,
    /// The nodes that have promised a higher ballot. They refuse every proposal of this term.
    pub promised_higher: BTreeSet<NodeId>,
    /// When to send the next proposal.
    pub renew_at: MonoTime,
    /// When to resend the latest proposal to the voters that have not accepted it.
    pub resend_at: Option<MonoTime>,
}

/// A proposal that is collecting acceptances.
#[derive(Debug, Clone)]
pub(super) struct Proposal {
    /// A time before the proposal was first sent. No grant for it can have started earlier.
    pub started_at: MonoTime,
    /// The nodes that have accepted it.
    pub accepted: BTreeSet<NodeId>,
}

/// A change of the voter set that is proposed but not committed.
#[derive(Debug, Clone)]
pub(super) struct PendingChange {
    /// When the change was proposed.
    pub since: MonoTime,
    /// The committed voters from before the change, or `None` if this change is itself a revert.
    pub previous: Option<BTreeSet<NodeId>>,
}

impl Leading {
    /// Returns true if the lease is held at `now` with more than the safety margin left.
    pub fn holds_lease(&self, now: MonoTime, timing: Timing) -> bool {
        self.lease_end
            .is_some_and(|lease_end| now + timing.safety_margin() < lease_end)
    }

    /// Returns when this node steps down unless a proposal succeeds.
    ///
    /// That is the end of the lease minus the safety margin. A proposer that has not acquired the
    /// lease yet gets one lease duration to do so.
    pub fn expires_at(&self, timing: Timing) -> MonoTime {
        self.lease_end
            .map_or(self.started_at + timing.lease_duration, |lease_end| {
                lease_end - timing.safety_margin()
            })
    }

    /// Returns the time of the next renewal, resend or expiry, whichever is first.
    pub fn deadline(&self, timing: Timing) -> MonoTime {
        let next = self.expires_at(timing).min(self.renew_at);
        self.resend_at.map_or(next, |at| at.min(next))
    }

    /// Returns the number of proposals made in this term.
    pub fn proposal_count(&self) -> usize {
        usize::try_from(self.seq).unwrap_or(0)
    }

    /// Returns true if so many voters have promised a higher ballot that no proposal can succeed.
    fn is_preempted(&self, voter_set: &VoterSet) -> bool {
        !voter_set.is_majority(voter_set.voters.difference(&self.promised_higher))
    }

    /// Discards the proposals in flight. Their acceptances must not count for a changed voter set.
    pub fn clear_proposals(&mut self) {
        self.proposals.clear();
    }
}

impl Role {
    /// Returns this node's own ballot, or `None` for a follower.
    pub fn ballot(&self) -> Option<Term> {
        match self {
            Role::Follower => None,
            Role::Preparing(preparing) => Some(preparing.ballot),
            Role::Leading(leading) => Some(leading.ballot),
        }
    }
}

// Role transitions.
impl Lease {
    /// Schedules a campaign after `from`, and after this voter's grant to another node expires.
    pub(super) fn schedule_campaign(&mut self, from: MonoTime) {
        if !self.is_voter() || self.shutting_down || self.recovery.is_some() {
            self.campaign_at = None;
            return;
        }
        let earliest = self.conflicting_grant_expiry(self.me, from).unwrap_or(from);
        let delay = self.candidate_delay();
        let handicap = if from < self.resigned_until {
            self.timing.grant_duration * 2
        } else {
            Duration::ZERO
        };
        self.campaign_at = Some(earliest + delay + handicap);
    }

    /// Returns how long this candidate waits before it campaigns.
    ///
    /// Voters campaign in order of id, skipping those that are down. The jitter grows with each
    /// failed campaign. A sole voter does not wait.
    fn candidate_delay(&mut self) -> Duration {
        if self.durable.voter_set.voters.len() == 1 {
            return Duration::ZERO;
        }
        let before_me = |n: &&NodeId| **n < self.me && self.members.may_be_up(**n);
        let rank = self
            .durable
            .voter_set
            .voters
            .iter()
            .filter(before_me)
            .count();
        let stagger = self.timing.candidate_stagger();
        let rank = u32::try_from(rank).unwrap_or(u32::MAX).min(8);
        self.optional_delay(stagger * rank)
            + self.jitter(stagger * (1 << self.failed_campaigns.min(4)))
    }

    /// Abandons this node's campaign or lease and becomes a follower.
    pub(super) fn step_down(&mut self, now: MonoTime) {
        if let Role::Leading(leading) = &self.role
            && leading.lease_end.is_some()
        {
            self.outputs.push_back(Output::Lost(leading.ballot));
        }
        self.role = Role::Follower;
        self.schedule_campaign(now);
    }

    pub(super) fn step_down_if_expired(&mut self, now: MonoTime) {
        if let Role::Leading(leading) = &self.role
            && now >= leading.expires_at(self.timing)
        {
            if leading.lease_end.is_none() {
                self.failed_campaigns = self.failed_campaigns.saturating_add(1);
            }
            self.revert_pending_change();
            self.step_down(now);
        }
    }

    /// Abandons a lower ballot of this node after it promised `ballot` to another candidate (R7).
    /// Delays the next campaign so that the other candidate can finish.
    pub(super) fn yield_to(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }
        if self.role.ballot().is_some_and(|own| own > ballot) {
            return;
        }
        self.step_down(now + self.optional_delay(self.timing.resend_interval() * 2));
    }

    /// Becomes a follower after accepting another node's proposal (R7). That node has promises from
    /// a majority.
    pub(super) fn follow(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }
        self.failed_campaigns = 0;
        self.leader_hint = Some((ballot, now + self.timing.grant_duration));
        self.step_down(now);
    }

    /// Updates the proposer state after the node `by` released its lease.
    pub(super) fn on_lease_released(&mut self, by: NodeId, now: MonoTime) {
        match &mut self.role {
            Role::Follower => self.schedule_campaign(now),
            Role::Preparing(preparing) => {
                preparing.granted_until.clear();
                preparing.resend_at = preparing
                    .resend_at
                    .min(now + self.timing.candidate_stagger());
            }
            Role::Leading(leading) => {
                leading.last_accepted.remove(&by);
            }
        }
    }
}

// Phase 1: collecting promises.
impl Lease {
    pub(super) fn campaign(&mut self, now: MonoTime) {
        if !self.is_voter() || self.shutting_down {
            self.campaign_at = None;
            return;
        }
        if self.conflicting_grant_expiry(self.me, now).is_some() {
            self.schedule_campaign(now);
            return;
        }
        self.campaign_at = None;
        let round = self.highest_round.saturating_add(1).min(MAX_ROUND);
        self.observe_round(round);
        self.durable.round_used = round;
        self.role = Role::Preparing(Preparing {
            ballot: Term {
                round,
                node: self.me,
            },
            promised: BTreeSet::new(),
            sent_to_self: false,
            granted_until: BTreeMap::new(),
            attempts: 0,
            resend_at: now,
        });
        // Persist the round before sending it, so that a ballot is never reused after a restart.
        self.save();
        self.send_prepares(now);
    }

    /// Sends `Prepare` to the voters that have not promised yet, and schedules a retry with
    /// exponential backoff. A refusal may move the retry to when enough grants have expired.
    pub(super) fn send_prepares(&mut self, now: MonoTime) {
        let resend_interval = self.optional_delay(self.timing.resend_interval());
        let jitter = self.jitter(self.timing.candidate_stagger());
        let others = self.other_voters();
        let Role::Preparing(preparing) = &mut self.role else {
            return;
        };
        preparing.resend_at = now + resend_interval * (1 << preparing.attempts.min(3)) + jitter;
        preparing.attempts = preparing.attempts.saturating_add(1);
        preparing.granted_until.retain(|_, until| *until > now);
        let ballot = preparing.ballot;
        let mut to: Vec<NodeId> = others
            .into_iter()
            .filter(|n| !preparing.promised.contains(n))
            .collect();
        if preparing.sent_to_self && !preparing.promised.contains(&self.me) {
            to.push(self.me);
        }
        for to in to {
            let voter_set = self.durable.voter_set.clone();
            self.send(to, LeaseMessage::Prepare { ballot, voter_set });
        }
        self.count_promises(now);
    }

    pub(super) fn on_promise(&mut self, from: NodeId, ballot: Term, now: MonoTime) {
        if let Role::Preparing(preparing) = &mut self.role
            && preparing.ballot == ballot
        {
            preparing.promised.insert(from);
            preparing.granted_until.remove(&from);
            self.count_promises(now);
        }
    }

    fn count_promises(&mut self, now: MonoTime) {
        let voter_set = &self.durable.voter_set;
        let Role::Preparing(preparing) = &mut self.role else {
            return;
        };
        if voter_set.is_majority(&preparing.promised) {
            let ballot = preparing.ballot;
            self.propose_first(ballot, now);
        } else if !preparing.sent_to_self
            && voter_set.is_majority(preparing.promised.iter().chain([&self.me]))
        {
            preparing.sent_to_self = true;
            let (to, ballot) = (self.me, preparing.ballot);
            let voter_set = voter_set.clone();
            self.send(to, LeaseMessage::Prepare { ballot, voter_set });
        }
    }

    /// Sends the first proposal of a term (R3).
    ///
    /// It carries the voter set with a new id that contains this term. Committing that id first
    /// prevents an earlier leader's uncommitted change from taking effect later.
    fn propose_first(&mut self, ballot: Term, now: MonoTime) {
        let id = VoterSetId {
            epoch: self.durable.voter_set.id.epoch,
            term: ballot,
            version: 0,
        };
        let id = if is_injected(Bug::ReusesVoterSetId) {
            self.durable.voter_set.id
        } else {
            id
        };
        self.durable.voter_set.id = id;
        self.save();
        self.role = Role::Leading(Box::new(Leading {
            ballot,
            started_at: now,
            seq: 0,
            proposals: BTreeMap::new(),
            lease_end: None,
            committed: None,
            change: None,
            no_change_before: now,
            last_accepted: BTreeMap::new(),
            promised_higher: BTreeSet::new(),
            renew_at: now,
            resend_at: None,
        }));
        self.propose(now);
    }

    /// Handles `Rejected`. The voter has promised `promised` and may have a grant to the node
    /// `grantee` that lasts for `remaining`.
    pub(super) fn on_rejected(
        &mut self,
        from: NodeId,
        promised: Term,
        grantee: Option<NodeId>,
        remaining: Duration,
        now: MonoTime,
    ) {
        self.observe_round(promised.round);
        let until = now + remaining.min(self.timing.grant_duration);
        if let Some(grantee) = grantee
            && promised.node == grantee
            && grantee != self.me
            && until > now
        {
            self.leader_hint = Some((promised, until));
        }
        match &mut self.role {
            Role::Follower => {}
            Role::Preparing(preparing) if promised > preparing.ballot => {
                self.failed_campaigns = self.failed_campaigns.saturating_add(1);
                self.step_down(now);
                if grantee.is_some_and(|node| node != self.me) {
                    self.campaign_at = self.campaign_at.map(|at| at.max(until));
                }
            }
            Role::Preparing(preparing) => {
                if grantee.is_some_and(|node| node != self.me) {
                    preparing.granted_until.insert(from, until);
                    let earliest = self.majority_available_at(now);
                    let jitter = self.jitter(self.timing.candidate_stagger());
                    if let Role::Preparing(preparing) = &mut self.role
                        && earliest > now
                    {
                        preparing.resend_at = earliest + jitter;
                    }
                }
            }
            Role::Leading(leading) => {
                if promised > leading.ballot {
                    leading.promised_higher.insert(from);
                }
                if leading.lease_end.is_none() && leading.is_preempted(&self.durable.voter_set) {
                    self.failed_campaigns = self.failed_campaigns.saturating_add(1);
                    self.step_down(now);
                }
            }
        }
    }

    /// Returns the earliest time at which a majority can promise, based on the grants reported in
    /// refusals. Voters that have not refused are assumed to be available now.
    fn majority_available_at(&self, now: MonoTime) -> MonoTime {
        let Role::Preparing(preparing) = &self.role else {
            return now;
        };
        let voter_set = &self.durable.voter_set;
        let available_at = |n: &NodeId| preparing.granted_until.get(n).copied().unwrap_or(now);
        let mut available_times: Vec<MonoTime> =
            voter_set.voters.iter().map(available_at).collect();
        available_times.sort_unstable();
        available_times
            .get(voter_set.majority() - 1)
            .copied()
            .unwrap_or(now)
    }
}

// Phase 2: proposing and renewing.
impl Lease {
    pub(super) fn leading(&mut self) -> Option<&mut Leading> {
        match &mut self.role {
            Role::Leading(leading) => Some(leading),
            _ => None,
        }
    }

    /// Handles a deadline of the leader: renews the lease or resends the latest proposal.
    pub(super) fn handle_leader_deadline(&mut self, now: MonoTime) {
        let Role::Leading(leading) = &self.role else {
            return;
        };
        if leading.renew_at <= now {
            if self.needs_higher_ballot(now) {
                self.revert_pending_change();
                self.step_down(now);
                self.campaign(now);
                return;
            }
            if !self.reconfigure(now) {
                self.propose(now);
            }
        } else if leading.resend_at.is_some_and(|at| at <= now) {
            self.resend_proposal(now);
        }
    }

    /// Returns true if the leader should campaign again with a higher ballot.
    ///
    /// A voter or spare that promised a higher ballot to a failed candidate refuses every renewal
    /// of this term. This silently reduces fault tolerance. A new election makes those nodes usable
    /// again. The leader wins it immediately, because the other voters' grants block every other
    /// candidate.
    fn needs_higher_ballot(&self, now: MonoTime) -> bool {
        let Role::Leading(leading) = &self.role else {
            return false;
        };
        let term_is_established =
            now >= leading.started_at + self.optional_delay(self.timing.grant_duration);
        (term_is_established && !leading.promised_higher.is_empty())
            || leading.is_preempted(&self.durable.voter_set)
    }

    /// Sends a new proposal with the same ballot and the next sequence number (R4). The lease that
    /// it can win is measured from `now`.
    pub(super) fn propose(&mut self, now: MonoTime) {
        let (renew, resend) = (
            self.optional_delay(self.timing.renew_interval),
            self.optional_delay(self.timing.resend_interval()),
        );
        let is_sole_voter = self.durable.voter_set.voters.len() == 1;
        let Some(leading) = self.leading() else {
            return;
        };
        leading.seq += 1;
        leading.proposals.insert(
            leading.seq,
            Proposal {
                started_at: now,
                accepted: BTreeSet::new(),
            },
        );
        while leading.proposals.len() > MAX_PROPOSALS_IN_FLIGHT {
            leading.proposals.pop_first();
        }
        leading.renew_at = now + renew;
        leading.resend_at = (!is_sole_voter).then_some(now + resend);
        let spares = self.spares_to_try(now);
        let voters = self.durable.voter_set.voters.iter().copied();
        let (compact, full) = voters.partition(|voter| self.uses_compact_renewal(*voter));
        self.send_renewal(compact);
        self.send_proposal([full, spares].concat());
    }

    /// Returns true if `voter` should receive a compact renewal, which omits the committed voter
    /// set. The model checker never uses the compact form, because it would only add states.
    fn uses_compact_renewal(&self, voter: NodeId) -> bool {
        let Role::Leading(leading) = &self.role else {
            return false;
        };
        let id = self.durable.voter_set.id;
        let is_committed = leading.committed == Some(id) && id.term == leading.ballot;
        voter != self.me && is_committed && self.jitter_rng.0.is_some()
    }

    fn send_renewal(&mut self, to: Vec<NodeId>) {
        let VoterSetId {
            epoch,
            term: Term { round, .. },
            version,
        } = self.durable.voter_set.id;
        let Some(leading) = self.leading() else {
            return;
        };
        let seq = leading.seq;
        to.into_iter().for_each(|to| {
            self.send(
                to,
                LeaseMessage::Renew {
                    round,
                    seq,
                    epoch,
                    version,
                },
            )
        });
    }

    /// Resends the latest proposal in full to the voters that have not accepted it. Its lease is
    /// still measured from the first send.
    fn resend_proposal(&mut self, now: MonoTime) {
        let resend = self.optional_delay(self.timing.resend_interval());
        let voters = self.durable.voter_set.voters.clone();
        let Some(leading) = self.leading() else {
            return;
        };
        let Some((_, proposal)) = leading.proposals.last_key_value() else {
            leading.resend_at = None;
            return;
        };
        let to: Vec<NodeId> = voters.difference(&proposal.accepted).copied().collect();
        leading.resend_at = (!to.is_empty()).then_some(now + resend);
        self.send_proposal(to);
    }

    fn send_proposal(&mut self, to: Vec<NodeId>) {
        let Some((ballot, seq)) = self.leading().map(|l| (l.ballot, l.seq)) else {
            return;
        };
        for to in to {
            let voter_set = self.durable.voter_set.clone();
            self.send(
                to,
                LeaseMessage::Propose {
                    ballot,
                    seq,
                    voter_set,
                },
            );
        }
    }

    pub(super) fn on_accepted(&mut self, from: NodeId, ballot: Term, seq: u64, now: MonoTime) {
        let (lease_duration, margin) = (self.timing.lease_duration, self.timing.safety_margin());
        let voter_set = self.durable.voter_set.clone();
        let Some(leading) = self.leading() else {
            return;
        };
        if leading.ballot != ballot || seq > leading.seq {
            return;
        }
        leading.last_accepted.insert(from, now);
        leading.promised_higher.remove(&from);
        if let Some(proposal) = leading.proposals.get_mut(&seq) {
            proposal.accepted.insert(from);
            let lease_end = proposal.started_at + lease_duration;
            // Acceptances do not count if the lease that they would grant has already ended (R4).
            if voter_set.is_majority(&proposal.accepted) && now + margin < lease_end {
                leading.proposals = leading.proposals.split_off(&seq);
                self.on_proposal_accepted(lease_end, &voter_set);
            }
        }
        self.reconfigure(now);
    }

    fn on_proposal_accepted(&mut self, lease_end: MonoTime, voter_set: &VoterSet) {
        let Some(leading) = self.leading() else {
            return;
        };
        let ballot = leading.ballot;
        let first = leading.lease_end.is_none();
        leading.lease_end = leading.lease_end.max(Some(lease_end));
        let newly_committed = leading.committed.replace(voter_set.id) != Some(voter_set.id);
        if newly_committed {
            leading.change = None;
        }
        if first {
            self.failed_campaigns = 0;
            self.leader_hint = None;
            self.outputs.push_back(Output::Acquired(ballot));
        }
        if newly_committed {
            self.outputs
                .push_back(Output::VoterSetCommitted(voter_set.clone()));
        }
    }
}

// Changing the voter set (R6). A change is persisted locally and proposed immediately. It is
// committed when a majority of the new set accepts it.
impl Lease {
    pub(super) fn change_voter_set(
        &mut self,
        voters: BTreeSet<NodeId>,
        change: PendingChange,
        now: MonoTime,
    ) {
        let Some(leading) = self.leading() else {
            return;
        };
        leading.clear_proposals();
        leading.change = Some(change);
        self.store_next_voter_set(voters);
        self.propose(now);
    }

    /// Reverts an uncommitted change at the end of a term, so that the next campaign counts votes
    /// against the last committed voters.
    pub(super) fn revert_pending_change(&mut self) {
        let Role::Leading(leading) = &self.role else {
            return;
        };
        if let Some(previous) = leading
            .change
            .as_ref()
            .and_then(|change| change.previous.clone())
        {
            self.store_next_voter_set(previous);
        }
    }

    /// Stores `voters` under the next version of the id. The id is unique because it contains this
    /// node's own ballot, which no other node uses.
    pub(super) fn store_next_voter_set(&mut self, voters: BTreeSet<NodeId>) {
        let id = &mut self.durable.voter_set.id;
        id.version = id.version.saturating_add(1);
        self.durable.voter_set.voters = voters;
        self.save();
    }
}
