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
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::voter_set::{Electorate, ElectorateId};
use peer_model::record::Term;
use peer_model::time::Mono;
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// After this many consecutive unanswered compact renewals, a voter receives full proposals. It may
/// be running an older version that does not support the compact form.
const UNREAD: u32 = 3;
/// Such a voter still receives one compact renewal in this many, in case it was upgraded.
const TRY_SHORT_EVERY: u64 = 64;
/// The maximum number of proposals in flight. It is reached only if responses take this many
/// renewal intervals.
const MAX_ROUNDS_UNDER_WAY: usize = 8;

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
    pub asked_self: bool,
    /// The voters that refused because of a grant, with the expiry time of that grant.
    pub granted_until: BTreeMap<NodeId, Mono>,
    /// How many times `Prepare` has been sent. Used for backoff.
    pub tries: u32,
    /// When to send `Prepare` again.
    pub resend_at: Mono,
}

/// The state of a proposer that has promises from a majority. It holds the lease once a majority
/// has accepted a proposal.
#[derive(Debug, Clone)]
pub(super) struct Leading {
    /// The ballot, which is also the leader's term.
    pub ballot: Term,
    /// When the majority of promises was reached.
    pub began: Mono,
    /// The sequence number of the latest proposal.
    pub seq: u64,
    /// The proposals in flight, by sequence number. All of them carry the current voter set.
    pub rounds: BTreeMap<u64, Round>,
    /// The end of the lease, or `None` until the first proposal succeeds.
    pub until: Option<Mono>,
    /// The id of the last voter set that a majority of that set accepted in this term.
    pub committed: Option<ElectorateId>,
    /// The change of the voter set that is not committed yet.
    pub change: Option<Change>,
    /// The earliest time for the next change. Set after a change is reverted.
    pub no_change_before: Mono,
    /// When each voter or spare last accepted a proposal in this term.
    pub heard: BTreeMap<NodeId, Mono>,
    /// The nodes that have promised a higher ballot. They refuse every proposal of this term.
    pub estranged: BTreeSet<NodeId>,
    /// The number of compact renewals sent to each voter since it last answered one.
    pub unread: BTreeMap<NodeId, u32>,
    /// When to send the next proposal.
    pub renew_at: Mono,
    /// When to resend the latest proposal to the voters that have not accepted it.
    pub resend_at: Option<Mono>,
}

/// A proposal that is collecting acceptances.
#[derive(Debug, Clone)]
pub(super) struct Round {
    /// A time before the proposal was first sent. No grant for it can have started earlier.
    pub began: Mono,
    /// The nodes that have accepted it.
    pub accepted: BTreeSet<NodeId>,
}

/// A change of the voter set that is proposed but not committed.
#[derive(Debug, Clone)]
pub(super) struct Change {
    /// When the change was proposed.
    pub since: Mono,
    /// The committed voters from before the change, or `None` if this change is itself a revert.
    pub previous: Option<BTreeSet<NodeId>>,
}

impl Leading {
    /// Returns true if the lease is held at `now` with more than the safety margin left.
    pub fn in_force(&self, now: Mono, timing: Timing) -> bool {
        self.until.is_some_and(|until| now + timing.margin() < until)
    }

    /// Returns when this node steps down unless a proposal succeeds.
    ///
    /// That is the end of the lease minus the safety margin. A proposer that has not acquired the
    /// lease yet gets one lease duration to do so.
    pub fn lapses_at(&self, timing: Timing) -> Mono {
        self.until.map_or(self.began + timing.holder, |until| until - timing.margin())
    }

    /// Returns the time of the next renewal, resend or expiry, whichever is first.
    pub fn deadline(&self, timing: Timing) -> Mono {
        let next = self.lapses_at(timing).min(self.renew_at);
        self.resend_at.map_or(next, |at| at.min(next))
    }

    /// Returns the number of proposals made in this term.
    pub fn turn(&self) -> usize {
        usize::try_from(self.seq).unwrap_or(0)
    }

    /// Returns true if so many voters have promised a higher ballot that no proposal can succeed.
    fn is_outbid(&self, electorate: &Electorate) -> bool {
        !electorate.is_majority(electorate.voters.difference(&self.estranged))
    }

    /// Discards the proposals in flight. Their acceptances must not count for a changed voter set.
    pub fn forget_rounds(&mut self) {
        self.rounds.clear();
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
    pub(super) fn plan_campaign(&mut self, from: Mono) {
        if !self.is_voter() || self.retired || self.doubt.is_some() {
            self.campaign_at = None;
            return;
        }
        let free = self.granted_to_another(self.me, from).unwrap_or(from);
        let delay = self.candidate_delay();
        self.campaign_at = Some(free + delay);
    }

    /// Returns how long this candidate waits before it campaigns.
    ///
    /// Voters campaign in order of id, skipping those that are down. The jitter grows with each
    /// failed campaign. A sole voter does not wait.
    fn candidate_delay(&mut self) -> Duration {
        if self.durable.electorate.voters.len() == 1 {
            return Duration::ZERO;
        }
        let before_me = |n: &&NodeId| **n < self.me && self.members.may_be_up(**n);
        let rank = self.durable.electorate.voters.iter().filter(before_me).count();
        let slot = self.timing.slot();
        let rank = u32::try_from(rank).unwrap_or(u32::MAX).min(8);
        self.courtesy(slot * rank) + self.jitter(slot * (1 << self.failures.min(4)))
    }

    /// Abandons this node's campaign or lease and becomes a follower.
    pub(super) fn step_down(&mut self, now: Mono) {
        if let Role::Leading(leading) = &self.role
            && leading.until.is_some()
        {
            self.outputs.push_back(Output::Lost(leading.ballot));
        }
        self.role = Role::Follower;
        self.plan_campaign(now);
    }

    pub(super) fn step_down_if_lapsed(&mut self, now: Mono) {
        if let Role::Leading(leading) = &self.role
            && now >= leading.lapses_at(self.timing)
        {
            if leading.until.is_none() {
                self.failures = self.failures.saturating_add(1);
            }
            self.abandon_step();
            self.step_down(now);
        }
    }

    /// Abandons a lower ballot of this node after it promised `ballot` to another candidate (R7).
    /// Delays the next campaign so that the other candidate can finish.
    pub(super) fn yield_to(&mut self, ballot: Term, now: Mono) {
        if is_planted(Bug::NoStepDown) {
            return;
        }
        if self.role.ballot().is_some_and(|own| own > ballot) {
            return;
        }
        self.step_down(now + self.courtesy(self.timing.resend() * 2));
    }

    /// Becomes a follower after accepting another node's proposal (R7). That node has promises from
    /// a majority.
    pub(super) fn follow(&mut self, ballot: Term, now: Mono) {
        if is_planted(Bug::NoStepDown) {
            return;
        }
        self.failures = 0;
        self.hearsay = Some((ballot, now + self.timing.acceptor));
        self.step_down(now);
    }

    /// Updates the proposer state after the node `by` released its lease.
    pub(super) fn lease_came_free(&mut self, by: NodeId, now: Mono) {
        match &mut self.role {
            Role::Follower => self.plan_campaign(now),
            Role::Preparing(preparing) => {
                preparing.granted_until.clear();
                preparing.resend_at = preparing.resend_at.min(now + self.timing.slot());
            }
            Role::Leading(leading) => {
                leading.heard.remove(&by);
            }
        }
    }
}

// Phase 1: collecting promises.
impl Lease {
    pub(super) fn campaign(&mut self, now: Mono) {
        if !self.is_voter() || self.retired {
            self.campaign_at = None;
            return;
        }
        if self.granted_to_another(self.me, now).is_some() {
            self.plan_campaign(now);
            return;
        }
        self.campaign_at = None;
        let round = self.highest_round.saturating_add(1).min(MAX_ROUND);
        self.saw_round(round);
        self.durable.round_used = round;
        self.role = Role::Preparing(Preparing {
            ballot: Term { round, node: self.me },
            promised: BTreeSet::new(),
            asked_self: false,
            granted_until: BTreeMap::new(),
            tries: 0,
            resend_at: now,
        });
        // Persist the round before sending it, so that a ballot is never reused after a restart.
        self.save(true);
        self.prepare_again(now);
    }

    /// Sends `Prepare` to the voters that have not promised yet, and schedules a retry with
    /// exponential backoff. A refusal may move the retry to when enough grants have expired.
    pub(super) fn prepare_again(&mut self, now: Mono) {
        let patience = self.courtesy(self.timing.resend());
        let jitter = self.jitter(self.timing.slot());
        let others = self.others();
        let Role::Preparing(preparing) = &mut self.role else { return };
        preparing.resend_at = now + patience * (1 << preparing.tries.min(3)) + jitter;
        preparing.tries = preparing.tries.saturating_add(1);
        preparing.granted_until.retain(|_, until| *until > now);
        let ballot = preparing.ballot;
        let mut to: Vec<NodeId> = others.into_iter().filter(|n| !preparing.promised.contains(n)).collect();
        if preparing.asked_self && !preparing.promised.contains(&self.me) {
            to.push(self.me);
        }
        self.save(false);
        for to in to {
            let electorate = self.durable.electorate.clone();
            self.send(to, LeaseMessage::Prepare { ballot, electorate });
        }
        self.count_promises(now);
    }

    pub(super) fn on_promise(&mut self, from: NodeId, ballot: Term, now: Mono) {
        if let Role::Preparing(preparing) = &mut self.role
            && preparing.ballot == ballot
        {
            preparing.promised.insert(from);
            preparing.granted_until.remove(&from);
            self.count_promises(now);
        }
    }

    fn count_promises(&mut self, now: Mono) {
        let electorate = &self.durable.electorate;
        let Role::Preparing(preparing) = &mut self.role else { return };
        if electorate.is_majority(&preparing.promised) {
            let ballot = preparing.ballot;
            self.propose_first(ballot, now);
        } else if !preparing.asked_self && electorate.is_majority(preparing.promised.iter().chain([&self.me])) {
            preparing.asked_self = true;
            let (to, ballot) = (self.me, preparing.ballot);
            let electorate = electorate.clone();
            self.send(to, LeaseMessage::Prepare { ballot, electorate });
        }
    }

    /// Sends the first proposal of a term (R3).
    ///
    /// It carries the voter set with a new id that contains this term. Committing that id first
    /// prevents an earlier leader's uncommitted change from taking effect later.
    fn propose_first(&mut self, ballot: Term, now: Mono) {
        let id = ElectorateId { epoch: self.durable.electorate.id.epoch, term: ballot, version: 0 };
        let id = if is_planted(Bug::NoRestamp) { self.durable.electorate.id } else { id };
        self.durable.electorate.id = id;
        self.save(true);
        self.role = Role::Leading(Box::new(Leading {
            ballot,
            began: now,
            seq: 0,
            rounds: BTreeMap::new(),
            until: None,
            committed: None,
            change: None,
            no_change_before: now,
            heard: BTreeMap::new(),
            estranged: BTreeSet::new(),
            unread: BTreeMap::new(),
            renew_at: now,
            resend_at: None,
        }));
        self.propose(now);
    }

    /// Handles a refusal. The voter has promised `promised` and may have a grant to `holder` that
    /// lasts for `remaining`.
    pub(super) fn on_held(&mut self, from: NodeId, promised: Term, holder: Option<NodeId>, left: Duration, now: Mono) {
        self.saw_round(promised.round);
        let until = now + left.min(self.timing.acceptor);
        if let Some(holder) = holder
            && promised.node == holder
            && holder != self.me
            && until > now
        {
            self.hearsay = Some((promised, until));
        }
        match &mut self.role {
            Role::Follower => {}
            Role::Preparing(preparing) if promised > preparing.ballot => {
                self.failures = self.failures.saturating_add(1);
                self.step_down(now);
                if holder.is_some_and(|h| h != self.me) {
                    self.campaign_at = self.campaign_at.map(|at| at.max(until));
                }
            }
            Role::Preparing(preparing) => {
                if holder.is_some_and(|h| h != self.me) {
                    preparing.granted_until.insert(from, until);
                    let free = self.enough_grants_end(now);
                    let jitter = self.jitter(self.timing.slot());
                    if let Role::Preparing(preparing) = &mut self.role
                        && free > now
                    {
                        preparing.resend_at = free + jitter;
                    }
                }
            }
            Role::Leading(leading) => {
                if promised > leading.ballot {
                    leading.estranged.insert(from);
                }
                if leading.until.is_none() && leading.is_outbid(&self.durable.electorate) {
                    self.failures = self.failures.saturating_add(1);
                    self.step_down(now);
                }
            }
        }
    }

    /// Returns the earliest time at which a majority can promise, based on the grants reported in
    /// refusals. Voters that have not refused are assumed to be available now.
    fn enough_grants_end(&self, now: Mono) -> Mono {
        let Role::Preparing(preparing) = &self.role else { return now };
        let electorate = &self.durable.electorate;
        let free_at = |n: &NodeId| preparing.granted_until.get(n).copied().unwrap_or(now);
        let mut free: Vec<Mono> = electorate.voters.iter().map(free_at).collect();
        free.sort_unstable();
        free.get(electorate.majority() - 1).copied().unwrap_or(now)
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
    pub(super) fn lead_on(&mut self, now: Mono) {
        let Role::Leading(leading) = &self.role else { return };
        if leading.renew_at <= now {
            if self.wants_higher_ballot(now) {
                self.abandon_step();
                self.step_down(now);
                self.campaign(now);
                return;
            }
            if !self.maintain(now) {
                self.propose(now);
            }
        } else if leading.resend_at.is_some_and(|at| at <= now) {
            self.propose_again(now);
        }
    }

    /// Returns true if the leader should campaign again with a higher ballot.
    ///
    /// A voter or spare that promised a higher ballot to a failed candidate refuses every renewal
    /// of this term. This silently reduces fault tolerance. A new election makes those nodes usable
    /// again. The leader wins it immediately, because the other voters' grants block every other
    /// candidate.
    fn wants_higher_ballot(&self, now: Mono) -> bool {
        let Role::Leading(leading) = &self.role else { return false };
        let settled = now >= leading.began + self.courtesy(self.timing.acceptor);
        (settled && !leading.estranged.is_empty()) || leading.is_outbid(&self.durable.electorate)
    }

    /// Sends a new proposal with the same ballot and the next sequence number (R4). The lease that
    /// it can win is measured from `now`.
    pub(super) fn propose(&mut self, now: Mono) {
        let (renew, resend) = (self.courtesy(self.timing.renew), self.courtesy(self.timing.resend()));
        let lone = self.durable.electorate.voters.len() == 1;
        let Some(leading) = self.leading() else { return };
        leading.seq += 1;
        leading.rounds.insert(leading.seq, Round { began: now, accepted: BTreeSet::new() });
        while leading.rounds.len() > MAX_ROUNDS_UNDER_WAY {
            leading.rounds.pop_first();
        }
        leading.renew_at = now + renew;
        leading.resend_at = (!lone).then_some(now + resend);
        let spares = self.spares_to_try(now);
        let voters = self.durable.electorate.voters.iter().copied();
        let (short, full) = voters.partition(|voter| self.takes_it_short(*voter));
        self.send_renewal(short);
        self.send_proposal([full, spares].concat());
    }

    /// Returns true if `voter` should receive a compact renewal, which omits the committed voter
    /// set. The model checker never uses the compact form, because it would only add states.
    fn takes_it_short(&self, voter: NodeId) -> bool {
        let Role::Leading(leading) = &self.role else { return false };
        let id = self.durable.electorate.id;
        let is_known = leading.committed == Some(id) && id.term == leading.ballot;
        let reads = leading.unread.get(&voter).is_none_or(|times| *times < UNREAD);
        let reads = reads || leading.seq.is_multiple_of(TRY_SHORT_EVERY);
        voter != self.me && is_known && reads && self.chance.0.is_some()
    }

    fn send_renewal(&mut self, to: Vec<NodeId>) {
        let ElectorateId { epoch, term: Term { round, .. }, version } = self.durable.electorate.id;
        let Some(leading) = self.leading() else { return };
        let seq = leading.seq;
        for to in &to {
            let unread = leading.unread.entry(*to).or_default();
            *unread = unread.saturating_add(1);
        }
        self.save(false);
        to.into_iter().for_each(|to| self.send(to, LeaseMessage::Renew { round, seq, epoch, version }));
    }

    /// Resends the latest proposal in full to the voters that have not accepted it. Its lease is
    /// still measured from the first send.
    fn propose_again(&mut self, now: Mono) {
        let resend = self.courtesy(self.timing.resend());
        let voters = self.durable.electorate.voters.clone();
        let Some(leading) = self.leading() else { return };
        let Some((_, round)) = leading.rounds.last_key_value() else {
            leading.resend_at = None;
            return;
        };
        let to: Vec<NodeId> = voters.difference(&round.accepted).copied().collect();
        leading.resend_at = (!to.is_empty()).then_some(now + resend);
        self.send_proposal(to);
    }

    fn send_proposal(&mut self, to: Vec<NodeId>) {
        let Some((ballot, seq)) = self.leading().map(|l| (l.ballot, l.seq)) else { return };
        self.save(false);
        for to in to {
            let electorate = self.durable.electorate.clone();
            self.send(to, LeaseMessage::Propose { ballot, seq, electorate });
        }
    }

    pub(super) fn on_renewed(&mut self, from: NodeId, round: u64, seq: u64, now: Mono) {
        if let Some(leading) = self.leading() {
            leading.unread.remove(&from);
        }
        self.on_accepted(from, Term { round, node: self.me }, seq, now);
    }

    pub(super) fn on_accepted(&mut self, from: NodeId, ballot: Term, seq: u64, now: Mono) {
        let (holder, margin) = (self.timing.holder, self.timing.margin());
        let electorate = self.durable.electorate.clone();
        let Some(leading) = self.leading() else { return };
        if leading.ballot != ballot || seq > leading.seq {
            return;
        }
        leading.heard.insert(from, now);
        leading.estranged.remove(&from);
        if let Some(round) = leading.rounds.get_mut(&seq) {
            round.accepted.insert(from);
            let until = round.began + holder;
            // Acceptances do not count if the lease that they would grant has already ended (R4).
            if electorate.is_majority(&round.accepted) && now + margin < until {
                leading.rounds = leading.rounds.split_off(&seq);
                self.round_succeeded(until, &electorate);
            }
        }
        self.maintain(now);
    }

    fn round_succeeded(&mut self, until: Mono, electorate: &Electorate) {
        let Some(leading) = self.leading() else { return };
        let ballot = leading.ballot;
        let first = leading.until.is_none();
        leading.until = leading.until.max(Some(until));
        let newly_committed = leading.committed.replace(electorate.id) != Some(electorate.id);
        if newly_committed {
            leading.change = None;
        }
        if first {
            self.failures = 0;
            self.hearsay = None;
            self.outputs.push_back(Output::Acquired(ballot));
        }
        if newly_committed {
            self.outputs.push_back(Output::Electorate(electorate.clone()));
        }
    }
}

// Changing the voter set (R6). A change is persisted locally and proposed immediately. It is
// committed when a majority of the new set accepts it.
impl Lease {
    pub(super) fn change_electorate(&mut self, voters: BTreeSet<NodeId>, change: Change, now: Mono) {
        let Some(leading) = self.leading() else { return };
        leading.forget_rounds();
        leading.change = Some(change);
        self.next_electorate(voters);
        self.propose(now);
    }

    /// Reverts an uncommitted change at the end of a term, so that the next campaign counts votes
    /// against the last committed voters.
    fn abandon_step(&mut self) {
        let Role::Leading(leading) = &self.role else { return };
        if let Some(previous) = leading.change.as_ref().and_then(|change| change.previous.clone()) {
            self.next_electorate(previous);
        }
    }

    /// Stores `voters` under the next version of the id. The id is unique because it contains this
    /// node's own ballot, which no other node uses.
    pub(super) fn next_electorate(&mut self, voters: BTreeSet<NodeId>) {
        let id = &mut self.durable.electorate.id;
        id.version = id.version.saturating_add(1);
        self.durable.electorate.voters = voters;
        self.save(true);
    }
}
