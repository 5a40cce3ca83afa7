//! The Paxos proposer: campaigning (R3), renewing the lease (R4) and stepping down (R7).
//!
//! A proposer abandons its ballot as soon as this node promises a higher ballot or adopts a newer
//! voter set from another node.
//!
//! A candidate sends `Prepare` to itself last, when its own promise would complete the majority. A
//! partitioned voter therefore does not promise ballots that no other node has seen, and it can
//! still accept the leader's renewals after the partition heals. For the same reason, a candidate
//! retries with the same ballot until a voter reports a higher promise.
//!
//! R3 and the like are lease rules in `docs/internals/consensus.md`.
//!
//! The [crate's documentation](crate#terms) defines *ballot*, *term*, *campaign*, *promise*,
//! *proposal*, *grant*, *renewal*, *committed* and *spare*.

use super::reconfiguration::Retirement;
use super::{LeaderHint, Lease, MAX_ROUND, Output, Timing};
use peer_model::command_log::LogPosition;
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
/// The maximum number of times that the interval between a candidate's retries doubles.
const MAX_PREPARE_BACKOFF_EXPONENT: u32 = 3;
/// The maximum number of times that a candidate's jitter doubles after failed campaigns.
const MAX_JITTER_EXPONENT: u32 = 4;
/// A candidate waits for at most this many other candidates to campaign first.
const MAX_CANDIDATE_RANK: u32 = 8;

/// Determines when this node campaigns.
#[derive(Debug, Clone, Default)]
pub(super) struct CampaignSchedule {
    /// When to start the next election, unless an event postpones it.
    pub next_at: Option<MonoTime>,
    /// The number of failed campaigns since the last successful election. Used for backoff.
    pub failures: u32,
    /// True while the agent is shutting down. The node still votes but does not campaign.
    pub is_disabled: bool,
    /// Until this time the node campaigns late, because it resigned.
    pub resigned_until: MonoTime,
    /// True from a retiring leader's handover until the next election. The node campaigns late.
    pub awaits_successor: bool,
}

impl CampaignSchedule {
    pub fn is_due(&self, now: MonoTime) -> bool {
        self.next_at.is_some_and(|at| at <= now)
    }

    fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Moves a scheduled campaign to `until` if it is earlier.
    fn postpone(&mut self, until: MonoTime) {
        if let Some(at) = &mut self.next_at {
            *at = until.max(*at);
        }
    }
}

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
    /// The last position of this node's log when `committed` last changed.
    pub log_at_commit: LogPosition,
    /// The node that is to leave the voter set, or to stay out of it.
    pub retirement: Option<Retirement>,
    /// The change of the voter set that is not committed yet.
    pub change: Option<PendingChange>,
    /// The voters from before the latest change, if that change is committed and has added a voter
    /// to an odd-sized set. They are restored if the lease expires.
    pub fallback: Option<BTreeSet<NodeId>>,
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

impl Leading {
    fn new(ballot: Term, now: MonoTime) -> Self {
        Self {
            ballot,
            started_at: now,
            seq: 0,
            proposals: BTreeMap::new(),
            lease_end: None,
            committed: None,
            log_at_commit: LogPosition::START,
            retirement: None,
            change: None,
            fallback: None,
            no_change_before: now,
            last_accepted: BTreeMap::new(),
            promised_higher: BTreeSet::new(),
            renew_at: now,
            resend_at: None,
        }
    }

    /// Returns true if a proposal has succeeded in this term, even if the lease has ended since.
    pub fn has_acquired_lease(&self) -> bool {
        self.lease_end.is_some()
    }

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
        match self.lease_end {
            Some(lease_end) => lease_end - timing.safety_margin(),
            None => self.started_at + timing.lease_duration,
        }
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

    /// Starts the proposal with the next sequence number.
    fn add_proposal(&mut self, now: MonoTime) {
        self.seq += 1;
        let proposal = Proposal {
            started_at: now,
            accepted: BTreeSet::new(),
        };
        self.proposals.insert(self.seq, proposal);

        while self.proposals.len() > MAX_PROPOSALS_IN_FLIGHT {
            self.proposals.pop_first();
        }
    }

    /// Records that `from` has accepted the proposal `seq`. If the proposal has thereby succeeded,
    /// returns the end of the lease that it grants.
    fn record_acceptance(
        &mut self,
        from: NodeId,
        seq: u64,
        voter_set: &VoterSet,
        timing: Timing,
        now: MonoTime,
    ) -> Option<MonoTime> {
        self.last_accepted.insert(from, now);
        self.promised_higher.remove(&from);

        let proposal = self.proposals.get_mut(&seq)?;
        proposal.accepted.insert(from);
        if !voter_set.is_majority(&proposal.accepted) {
            return None;
        }

        // Acceptances do not count if the lease that they would grant has already ended (R4).
        let lease_end = proposal.started_at + timing.lease_duration;
        if now + timing.safety_margin() >= lease_end {
            return None;
        }

        // Earlier proposals could grant only a shorter lease.
        self.proposals = self.proposals.split_off(&seq);
        Some(lease_end)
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
    /// Schedules a campaign after the time `from`, and after this voter's grant to another node
    /// expires.
    pub(super) fn schedule_campaign(&mut self, from: MonoTime) {
        if !self.may_campaign() || self.is_recovering() {
            self.campaign.next_at = None;
            return;
        }

        let grant_expiry = self.acceptor.conflicting_grant_expiry(self.me, from);
        let mut at = grant_expiry.unwrap_or(from) + self.candidate_delay();

        // A node that has resigned leads again only if no other voter can (R9).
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

    /// Like [`Self::schedule_campaign`], but keeps a follower's campaign that is due earlier.
    pub(super) fn advance_campaign(&mut self, now: MonoTime) {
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

    fn may_campaign(&self) -> bool {
        // The log can learn of a forced recovery before the lease does.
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

    /// Abandons this node's campaign or lease and becomes a follower.
    pub(super) fn step_down(&mut self, now: MonoTime) {
        if let Role::Leading(leading) = &self.role
            && leading.has_acquired_lease()
        {
            self.outputs.push_back(Output::Lost(leading.ballot));
        }

        self.role = Role::Follower;
        self.schedule_campaign(now);
    }

    /// Steps down if the lease is about to end, or was not acquired in time (R4).
    pub(super) fn step_down_if_expired(&mut self, now: MonoTime) {
        let Role::Leading(leading) = &self.role else {
            return;
        };
        if now < leading.expires_at(self.timing) {
            return;
        }

        if !leading.has_acquired_lease() {
            self.campaign.record_failure();
        }
        self.revert_pending_change();
        self.restore_fallback();
        self.step_down(now);
    }

    /// Abandons a lower ballot of this node after it promised `ballot` to another candidate (R7).
    /// Delays the next campaign so that the other candidate can finish.
    pub(super) fn yield_to(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }

        // A candidate whose log is behind gives up a higher ballot too.
        let has_higher_ballot = self.role.ballot().is_some_and(|own| own > ballot);
        if has_higher_ballot && !self.log.is_behind() {
            return;
        }

        let wait = self
            .jitter
            .optional_delay(self.timing.resend_interval() * 2);
        self.step_down(now + wait);
    }

    /// Becomes a follower after accepting another node's proposal (R7). That node has promises from
    /// a majority.
    pub(super) fn follow(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }

        self.campaign.failures = 0;
        self.campaign.awaits_successor = false;
        self.log.required = None;
        self.leader_hint = Some(LeaderHint {
            term: ballot,
            expires: now + self.timing.grant_duration,
        });
        self.step_down(now);
    }

    /// Updates the proposer state after the node `by` released its lease.
    pub(super) fn on_lease_released(&mut self, by: NodeId, now: MonoTime) {
        match &mut self.role {
            Role::Follower => self.schedule_campaign(now),
            Role::Preparing(preparing) => {
                // The grants that blocked this campaign are gone, so retry soon.
                let soon = now + self.timing.candidate_stagger();
                preparing.granted_until.clear();
                preparing.resend_at = preparing.resend_at.min(soon);
            }
            Role::Leading(leading) => {
                leading.last_accepted.remove(&by);
            }
        }
    }
}

// Phase 1: collecting promises.
impl Lease {
    /// Becomes a candidate with a new ballot (R3), unless this voter has a grant to another node.
    pub(super) fn start_campaign(&mut self, now: MonoTime) {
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
    pub(super) fn send_prepares(&mut self, now: MonoTime) {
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

    pub(super) fn on_promise(&mut self, from: NodeId, ballot: Term, now: MonoTime) {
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

    /// Sends the first proposal of a term (R3).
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

        self.change_gate.record_change();
        self.campaign.awaits_successor = false;
        self.log.required = None;
        self.role = Role::Leading(Box::new(Leading::new(ballot, now)));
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
            self.renew(now);
        } else if leading.resend_at.is_some_and(|at| at <= now) {
            self.resend_proposal(now);
        }
    }

    /// Sends the next proposal, or starts a new election if the ballot is no longer good enough.
    fn renew(&mut self, now: MonoTime) {
        if self.needs_higher_ballot(now) {
            self.revert_pending_change();
            self.step_down(now);
            self.start_campaign(now);
            return;
        }

        // The proposal of a changed voter set also renews the lease.
        let has_proposed = self.reconfigure(now);
        if !has_proposed {
            self.propose(now);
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
        if leading.is_preempted(&self.durable.voter_set) {
            return true;
        }

        let min_term = self.jitter.optional_delay(self.timing.grant_duration);
        let is_term_established = now >= leading.started_at + min_term;
        is_term_established && !leading.promised_higher.is_empty()
    }

    /// Sends a new proposal with the same ballot and the next sequence number (R4). The lease that
    /// it can win is measured from `now`.
    pub(super) fn propose(&mut self, now: MonoTime) {
        let renew_interval = self.jitter.optional_delay(self.timing.renew_interval);
        let resend_interval = self.jitter.optional_delay(self.timing.resend_interval());
        let is_sole_voter = self.durable.voter_set.voters.len() == 1;
        let Some(leading) = self.leading() else {
            return;
        };

        leading.add_proposal(now);
        leading.renew_at = now + renew_interval;
        leading.resend_at = (!is_sole_voter).then_some(now + resend_interval);

        let spares = self.spares_to_try(now);
        let voters = self.durable.voter_set.voters.iter().copied();
        let (compact, full): (Vec<_>, Vec<_>) =
            voters.partition(|voter| self.uses_compact_renewal(*voter));
        self.send_renewal(compact);
        self.send_proposal(full);
        self.send_proposal(spares);
    }

    /// Returns true if `voter` should receive a compact renewal, which omits the committed voter
    /// set. The model checker never uses the compact form, because it would only add states.
    fn uses_compact_renewal(&self, voter: NodeId) -> bool {
        let Role::Leading(leading) = &self.role else {
            return false;
        };

        let id = self.durable.voter_set.id;
        let is_committed = leading.committed == Some(id) && id.term == leading.ballot;
        voter != self.me && is_committed && self.jitter.is_enabled()
    }

    /// Sends the latest proposal in its compact form.
    fn send_renewal(&mut self, recipients: Vec<NodeId>) {
        let id = self.durable.voter_set.id;
        let Some(leading) = self.leading() else {
            return;
        };
        let seq = leading.seq;

        for to in recipients {
            let renewal = LeaseMessage::Renew {
                round: id.term.round,
                seq,
                epoch: id.epoch.number,
                version: id.version,
            };
            self.send(to, renewal);
        }
    }

    /// Resends the latest proposal in full to the voters that have not accepted it. Its lease is
    /// still measured from the first send.
    fn resend_proposal(&mut self, now: MonoTime) {
        let resend_interval = self.jitter.optional_delay(self.timing.resend_interval());
        let voters = self.durable.voter_set.voters.clone();
        let Some(leading) = self.leading() else {
            return;
        };
        let Some((_, proposal)) = leading.proposals.last_key_value() else {
            leading.resend_at = None;
            return;
        };

        let missing: Vec<NodeId> = voters.difference(&proposal.accepted).copied().collect();
        leading.resend_at = (!missing.is_empty()).then_some(now + resend_interval);
        self.send_proposal(missing);
    }

    /// Sends the latest proposal with the whole voter set.
    fn send_proposal(&mut self, recipients: Vec<NodeId>) {
        let Some(leading) = self.leading() else {
            return;
        };
        let ballot = leading.ballot;
        let seq = leading.seq;

        for to in recipients {
            let proposal = LeaseMessage::Propose {
                ballot,
                seq,
                voter_set: self.durable.voter_set.clone(),
            };
            self.send(to, proposal);
        }
    }

    /// Handles the acceptance of the proposal `seq` by a voter or a spare.
    pub(super) fn on_accepted(&mut self, from: NodeId, ballot: Term, seq: u64, now: MonoTime) {
        let Role::Leading(leading) = &mut self.role else {
            return;
        };
        if leading.ballot != ballot || seq > leading.seq {
            return;
        }

        let voter_set = &self.durable.voter_set;
        if let Some(lease_end) = leading.record_acceptance(from, seq, voter_set, self.timing, now) {
            self.on_proposal_succeeded(lease_end);
        }

        // The acceptance may have committed a change or verified a spare.
        self.reconfigure(now);
    }

    /// Acquires or extends the lease, and commits the current voter set. A majority of that set has
    /// accepted it, because all proposals in flight carry the current set.
    fn on_proposal_succeeded(&mut self, lease_end: MonoTime) {
        let Role::Leading(leading) = &mut self.role else {
            return;
        };

        if !leading.has_acquired_lease() {
            self.campaign.failures = 0;
            self.leader_hint = None;
            self.outputs.push_back(Output::Acquired(leading.ballot));
        }
        leading.lease_end = leading.lease_end.max(Some(lease_end));

        let voter_set = &self.durable.voter_set;
        if leading.committed != Some(voter_set.id) {
            leading.committed = Some(voter_set.id);
            leading.log_at_commit = self.log.own.last;

            let previous = leading.change.take().and_then(|change| change.previous);
            leading.fallback = previous.filter(|previous| raises_majority(previous, voter_set));

            self.outputs
                .push_back(Output::VoterSetCommitted(voter_set.clone()));
        }
    }
}

// Changing the voter set (R6). A change is persisted locally and proposed immediately. It is
// committed when a majority of the new set accepts it.
impl Lease {
    /// Stores `voters` as the next voter set, and proposes it. Does nothing unless this node leads.
    pub(super) fn change_voter_set(
        &mut self,
        voters: BTreeSet<NodeId>,
        change: PendingChange,
        now: MonoTime,
    ) {
        let Some(leading) = self.leading() else {
            return;
        };

        // The acceptances of the proposals in flight must not count for the changed voter set.
        leading.proposals.clear();
        leading.change = Some(change);
        leading.fallback = None;

        self.store_next_voter_set(voters);
        self.propose(now);
    }

    /// Reverts an uncommitted change at the end of a term, so that the next campaign counts votes
    /// against the last committed voters.
    pub(super) fn revert_pending_change(&mut self) {
        if let Role::Leading(leading) = &self.role
            && let Some(change) = &leading.change
            && let Some(previous) = &change.previous
        {
            self.store_next_voter_set(previous.clone());
        }
    }

    /// Drops the voter that was added last, if the set has an even size because of it.
    ///
    /// A set passes through such a size on its way from one voter to three. If the second voter
    /// fails just then, the third can no longer be added. The revert is safe for the same reason as
    /// that of an uncommitted change, which may also have been accepted by a majority.
    fn restore_fallback(&mut self) {
        if let Some(voters) = self.leading().and_then(|leading| leading.fallback.take()) {
            self.store_next_voter_set(voters);
        }
    }

    /// Stores `voters` under the next version of the id. The id is unique because it contains this
    /// node's own ballot, which no other node uses.
    fn store_next_voter_set(&mut self, voters: BTreeSet<NodeId>) {
        let voter_set = &mut self.durable.voter_set;
        voter_set.id.version = voter_set.id.version.saturating_add(1);
        voter_set.voters = voters;
        self.change_gate.record_change();
        self.save();
    }
}

/// Returns true if `next` needs a larger majority than `previous`. It then has one more voter, but
/// tolerates no more failures.
fn raises_majority(previous: &BTreeSet<NodeId>, next: &VoterSet) -> bool {
    next.majority() > previous.len() / 2 + 1
}
