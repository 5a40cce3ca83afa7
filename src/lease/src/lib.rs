//! Leader election with a lease that a small set of voters grants.
//!
//! The protocol is PaxosLease with four changes: promises are durable, a voter makes no promise
//! while it has an unexpired grant to another node, renewals reuse one ballot, and the leader
//! changes the voter set one voter at a time. ARCHITECTURE.md lists its rules, R1 to R10.
//!
//! Invariants: at any instant [`Lease::held_term`] returns `Some` on at most one node, and the
//! terms of successive leaders increase.
//!
//! [`Lease`] is a sans-IO state machine. Its inputs are messages, the time and the members'
//! liveness. Its outputs are an ordered queue of writes and sends. The caller must hold back each
//! send until all earlier writes are durable, because the safety of promises and acceptances
//! depends on it. The lease is independent of records, transport and tasks.
//!
//! - `acceptor`: the voter's role.
//! - `proposer`: the candidate's and the leader's role.
//! - `reconfiguration`: adding, replacing and removing voters.
//! - `recovery`: restoring a voter's promises after a restart.
//! - `fingerprint`: the state hash for the model checker.

mod acceptor;
mod recovery;
mod reconfiguration;
mod fingerprint;
mod proposer;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod tests;

use acceptor::Grant;
use recovery::Doubt;
use reconfiguration::Members;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::voter_set::{Electorate, ElectorateId};
use peer_model::node::Liveness;
use peer_model::record::Term;
use peer_model::time::Mono;
use peer_model::wire::message::LeaseMessage;
use proposer::Role;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The largest valid voter set. No correct leader creates a larger one, so it is ignored.
pub const MAX_VOTERS: usize = 16;
/// The maximum number of voters after a forced recovery. More would only slow it down.
const MAX_RECOVERED_VOTERS: usize = 5;
/// The highest valid round. The limit leaves headroom for later rounds.
const MAX_ROUND: u64 = u64::MAX / 2;
/// How many rounds a forced recovery skips, to exceed those that the lost voters may have used.
const RECOVERY_ROUNDS: u64 = 1_000;

/// The durations of the lease protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How long a voter's grant lasts, measured from when the voter receives the proposal.
    pub acceptor: Duration,
    /// How long the leader's lease lasts, measured from before it sends the proposal.
    ///
    /// If clock rates are within 1 ± r, this must be at most `grant_duration * (1 - r) / (1 + r)`.
    /// It is capped at 94% of `grant_duration`, which allows r = 3%.
    pub holder: Duration,
    /// How often the leader renews its lease. Capped at half of `lease_duration`. That is often
    /// enough, because unanswered proposals are resent long before the next renewal.
    pub renew: Duration,
}

impl Timing {
    fn bounded(self) -> Self {
        let acceptor = self.acceptor.max(Duration::from_millis(10));
        let holder = self.holder.min(acceptor * 94 / 100).max(Duration::from_millis(6));
        let renew = self.renew.clamp(Duration::from_millis(1), holder / 2);
        let holder = if is_planted(Bug::PastTheLease) { acceptor * 2 } else { holder };
        let holder = if is_planted(Bug::NoDriftMargin) { acceptor } else { holder };
        Self { acceptor, holder, renew }
    }

    /// Returns how long before the end of its lease the leader stops acting. This gives its last
    /// decisions time to be sent.
    fn margin(self) -> Duration {
        self.holder / 18
    }

    /// Returns the delay between successive candidates, so that the first usually wins before the
    /// second starts.
    fn slot(self) -> Duration {
        self.holder / 28
    }

    /// Returns how long to wait for a response before resending a message.
    fn resend(self) -> Duration {
        self.holder / 10
    }
}

/// The timeouts after which the leader changes the voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upkeep {
    /// How long a voter must be both down and silent towards the leader before it is replaced. A
    /// value that is too short replaces voters that are only restarting.
    pub replace_after: Duration,
    /// How long a live voter may ignore lease messages (for example, because its disk is stalled)
    /// before it is replaced. Replacement requires another node that does respond.
    pub replace_mute_after: Duration,
    /// How long a node must have been alive before it can become a voter.
    pub admit_after: Duration,
    /// Replaces `admit_after` while there are fewer than three voters. It is short because losing a
    /// single voter then loses the quorum and possibly all cluster state.
    pub admit_first_after: Duration,
}

impl Default for Upkeep {
    fn default() -> Self {
        Self {
            replace_after: Duration::from_secs(10),
            replace_mute_after: Duration::from_secs(30),
            admit_after: Duration::from_secs(2),
            admit_first_after: Duration::from_millis(200),
        }
    }
}

/// The lease state that must survive a restart. It is persisted atomically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Durable {
    /// The highest ballot that this voter has promised. It accepts no lower ballot.
    pub promised: Term,
    /// The latest voter set that this node has seen. It may not be committed yet.
    pub electorate: Electorate,
    /// The highest round that this node has used as a candidate.
    pub round_used: u64,
    /// The highest ballot that other voters reported during recovery. This voter promises and
    /// accepts no lower ballot.
    ///
    /// It is separate from `promised`, which also identifies the node that may have a grant. It is
    /// stored under its own disk key.
    #[serde(skip, default = "nothing")]
    pub floor: Term,
    /// True if the disk is known to be restored from a snapshot and recovery has not completed yet.
    #[serde(skip)]
    pub put_back: bool,
}

fn nothing() -> Term {
    Term::ZERO
}

impl Durable {
    /// Returns the state of a node that has never voted.
    pub fn new(electorate: Electorate) -> Self {
        Self { promised: Term::ZERO, electorate, round_used: 0, floor: Term::ZERO, put_back: false }
    }

    /// Returns the lowest ballot that this voter may promise or accept.
    fn least(&self) -> Term {
        self.promised.max(self.floor)
    }
}

/// An action or notification for the caller, which must process outputs in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Write this state to disk. Every later `Send` must wait until the write is durable.
    Persist(Durable),
    /// Send a message. Delivery is best effort.
    Send {
        /// The recipient, which may be this node.
        to: NodeId,
        /// The message to send.
        message: LeaseMessage,
    },
    /// This node became the leader. It may act only while [`Lease::held_term`] returns this term.
    Acquired(Term),
    /// This node is no longer the leader. Any later election produces a higher term.
    Lost(Term),
    /// A majority of this voter set has accepted it. Emitted at the start of a term and after each
    /// change. The leader writes the set to the replicated store.
    Electorate(Electorate),
}

/// The source of jitter. `None` disables jitter and all optional delays, for the model checker.
#[derive(Debug)]
struct Chance(Option<ChaCha8Rng>);

impl Clone for Chance {
    fn clone(&self) -> Self {
        Self(self.0.as_ref().map(|rng| ChaCha8Rng::deserialize_state(&rng.serialize_state())))
    }
}

/// One node's state machine for the lease protocol, as voter, candidate and leader.
#[derive(Debug, Clone)]
pub struct Lease {
    me: NodeId,
    timing: Timing,
    upkeep: Upkeep,
    durable: Durable,
    /// True after a failed write. The state is written again before the next send that depends on
    /// it.
    unsaved: bool,

    // Acceptor state.
    /// The recovery in progress. Until it completes, this node promises and accepts nothing.
    doubt: Option<Doubt>,
    /// True if the last recovery ended by timeout, without enough responses to verify the disk.
    trusts_its_disk: bool,
    /// Nodes that were permanently removed from the cluster. Recovery does not wait for them.
    removed: BTreeSet<NodeId>,
    grant: Option<Grant>,
    /// The highest released ballot. Delayed proposals with this ballot do not renew the grant.
    released: Option<Term>,

    // Proposer state.
    role: Role,
    /// When to start the next election, unless an event postpones it.
    campaign_at: Option<Mono>,
    /// The number of failed campaigns since the last successful election. Used for backoff.
    failures: u32,
    /// The highest round that this node has used or seen in any message.
    highest_round: u64,
    /// The leader's term according to recent messages, and when that information expires.
    hearsay: Option<(Term, Mono)>,
    /// True while the agent is shutting down. The node still votes but does not campaign.
    retired: bool,
    changes_allowed: bool,
    /// True if the caller must allow each change of the voter set individually.
    gated: bool,
    members: Members,

    chance: Chance,
    outputs: VecDeque<Output>,
}

impl Lease {
    /// Creates the state machine from the persisted state. `seed` seeds the jitter.
    ///
    /// Pass `is_first_start` only if this node has never made a promise, so that no grant from an
    /// earlier generation can exist. Otherwise the node starts with the boot wait and recovery
    /// (R10).
    pub fn new(me: NodeId, timing: Timing, durable: Durable, first_life: bool, seed: u64, now: Mono) -> Self {
        let timing = timing.bounded();
        let forgets = is_planted(Bug::ForgottenPromise) && !first_life;
        let durable = if forgets { Durable { promised: Term::ZERO, ..durable } } else { durable };
        let grant = if first_life || is_planted(Bug::NoBootWait) {
            None
        } else {
            Grant::of_an_earlier_life(&durable, timing, now)
        };
        let mut lease = Self {
            me,
            timing,
            upkeep: Upkeep::default(),
            highest_round: durable.round_used.max(durable.least().round).max(durable.electorate.id.term.round),
            durable,
            unsaved: false,
            doubt: None,
            trusts_its_disk: false,
            removed: BTreeSet::new(),
            grant,
            released: None,
            role: Role::Follower,
            campaign_at: None,
            failures: 0,
            hearsay: None,
            retired: false,
            changes_allowed: true,
            gated: false,
            members: Members::default(),
            chance: Chance(Some(ChaCha8Rng::seed_from_u64(seed))),
            outputs: VecDeque::new(),
        };
        // Recovery would mask these injected bugs, so it is skipped when one of them is active.
        let made_up_for =
            [Bug::NoBootWait, Bug::ForgottenPromise, Bug::AckBeforeFsync, Bug::OldElectorates, Bug::NoDoubt];
        let certain = made_up_for.into_iter().any(is_planted);
        if !first_life && !certain {
            let nonce = lease.draw();
            lease.doubt = Some(Doubt::new(nonce, now + timing.acceptor, now));
        }
        lease.plan_campaign(now);
        lease
    }

    /// Replaces the default reconfiguration timeouts.
    pub fn with_upkeep(mut self, upkeep: Upkeep) -> Self {
        self.upkeep = upkeep;
        self
    }

    /// Disables jitter and all optional delays, so that deadlines are as early as safety allows.
    ///
    /// Intended for the model checker, which explores later calls by itself.
    pub fn impatient(mut self, now: Mono) -> Self {
        self.chance = Chance(None);
        self.plan_campaign(now);
        self
    }

    // Queries.

    /// Returns the term if this node may act as the leader at `now`. Call it again before each
    /// decision.
    pub fn held(&self, now: Mono) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) if leading.in_force(now, self.timing) => Some(leading.ballot),
            _ => None,
        }
    }

    /// Like [`Lease::held_term`], but also returns when the node must stop acting unless a renewal
    /// succeeds.
    pub fn held_until(&self, now: Mono) -> Option<(Term, Mono)> {
        match &self.role {
            Role::Leading(leading) if leading.in_force(now, self.timing) => {
                Some((leading.ballot, leading.lapses_at(self.timing)))
            }
            _ => None,
        }
    }

    /// Returns this node's best guess of the current leader and its term. The result is
    /// informational and must not be used for decisions that affect safety.
    pub fn holder(&self, now: Mono) -> Option<(NodeId, Term)> {
        if let Some(term) = self.held(now) {
            return Some((self.me, term));
        }
        // Recovery may leave a placeholder grant to `NO_NODE`, which does not identify a leader.
        let held_by = |g: &Grant| g.expires > now && g.ballot.node != self.me && g.ballot.node != recovery::NOBODY;
        let by_grant = self.grant.filter(held_by).map(|g| g.ballot);
        let by_hearsay = self.hearsay.filter(|(_, until)| *until > now).map(|(term, _)| term);
        // A non-voter receives no renewals, so it reports the author of the latest voter set.
        let author = self.durable.electorate.id.term;
        let by_record =
            (!self.is_voter() && author != Term::ZERO && self.members.may_be_up(author.node)).then_some(author);
        let term = by_grant.or(by_hearsay).or(by_record)?;
        (term.node != self.me).then_some((term.node, term))
    }

    /// Returns how often the leader and the voters exchange renewal messages.
    pub fn renews_every(&self) -> Duration {
        self.timing.renew
    }

    /// Returns the highest ballot that this voter has promised.
    pub fn promised(&self) -> Term {
        self.durable.promised
    }

    /// Returns the ballot and expiry time of this voter's grant, if it is unexpired.
    pub fn granted(&self, now: Mono) -> Option<(Term, Mono)> {
        self.grant.filter(|g| g.expires > now).map(|g| (g.ballot, g.expires))
    }

    /// Returns this node's own ballot while it is a candidate or the leader.
    pub fn ballot(&self) -> Option<Term> {
        self.role.ballot()
    }

    /// Returns this node's ballot if a majority has promised it, even if it has no lease yet.
    pub fn proposes(&self) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) => Some(leading.ballot),
            _ => None,
        }
    }

    /// Returns the latest voter set that this node has seen. It may not be committed yet.
    pub fn electorate(&self) -> &Electorate {
        &self.durable.electorate
    }

    /// Returns true if this node is in its latest voter set.
    pub fn is_voter(&self) -> bool {
        self.durable.electorate.voters.contains(&self.me)
    }

    /// Returns when [`Lease::handle_deadline`] must be called next.
    pub fn deadline(&self) -> Option<Mono> {
        match &self.role {
            _ if self.doubt.is_some() => self.doubt.as_ref().map(|d| d.deadline(!self.durable.put_back)),
            Role::Follower => self.campaign_at,
            Role::Preparing(preparing) => Some(preparing.resend_at),
            Role::Leading(leading) => Some(leading.deadline(self.timing)),
        }
    }

    /// Removes and returns the next output. Drain the outputs after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    // Inputs.

    /// Handles a message from a member or from this node. The caller must have authenticated
    /// `from`.
    pub fn handle(&mut self, from: NodeId, message: LeaseMessage, now: Mono) {
        self.step_down_if_lapsed(now);
        match message {
            LeaseMessage::Prepare { ballot: Term { round, .. }, .. }
            | LeaseMessage::Propose { ballot: Term { round, .. }, .. }
            | LeaseMessage::Renew { round, .. }
                if self.doubt.is_some() =>
            {
                self.saw_round(round);
            }
            LeaseMessage::Prepare { ballot, electorate } => self.on_prepare(from, ballot, &electorate, now),
            LeaseMessage::Propose { ballot, seq, electorate } => self.on_propose(from, ballot, seq, electorate, now),
            LeaseMessage::Renew { round, seq, epoch, version } => {
                let id = ElectorateId { epoch, term: Term { round, node: from }, version };
                self.on_renew(from, seq, id, now);
            }
            LeaseMessage::Renewed { round, seq } => self.on_renewed(from, round, seq, now),
            LeaseMessage::Release { ballot } => self.on_release(from, ballot, now),
            LeaseMessage::Promise { ballot } => self.on_promise(from, ballot, now),
            LeaseMessage::Accepted { ballot, seq } => self.on_accepted(from, ballot, seq, now),
            LeaseMessage::Held { promised, holder, remaining_ms } => {
                self.on_held(from, promised, holder, Duration::from_millis(remaining_ms.into()), now);
            }
            LeaseMessage::Newer { electorate } => self.learn(electorate, now),
            LeaseMessage::Recall { nonce } => self.on_recall(from, nonce),
            LeaseMessage::Recalled { nonce, promised, electorate, sure } => {
                self.on_recalled(from, nonce, promised, electorate, sure, now);
            }
        }
    }

    /// Runs the work that is due at `now`: recovery queries, a campaign, a resend or a renewal.
    pub fn handle_deadline(&mut self, now: Mono) {
        self.step_down_if_lapsed(now);
        match &self.role {
            _ if self.doubt.is_some() => self.doubt_on(now),
            Role::Follower if self.campaign_at.is_some_and(|at| at <= now) => self.campaign(now),
            Role::Follower => {}
            Role::Preparing(_) => self.prepare_again(now),
            Role::Leading(_) => self.lead_on(now),
        }
    }

    /// Adopts a voter set from the store or from a refusal, if it is newer than the local one.
    ///
    /// Adopting it ends this node's campaign or leadership (R7).
    pub fn learn(&mut self, electorate: Electorate, now: Mono) {
        if electorate.id <= self.durable.electorate.id || !is_sane(&electorate) {
            return;
        }
        self.adopt(electorate);
        self.save(true);
        if is_planted(Bug::NoStepDown) {
            return;
        }
        self.step_down(now);
        // The set's author is probably still the leader, so wait for its next renewal.
        if self.is_voter() && self.durable.electorate.voters.len() > 1 {
            self.plan_campaign(now + self.courtesy(self.timing.acceptor));
        }
    }

    /// Records that a leader wrote a decision in `term`, and steps down if the local ballot is
    /// lower.
    ///
    /// This keeps terms increasing when a sole voter's disk was restored from a snapshot and it
    /// lost its own later terms.
    pub fn saw_term(&mut self, term: Term, now: Mono) {
        self.saw_round(term.round);
        if self.role.ballot().is_some_and(|own| own < term) {
            self.step_down(now);
        }
    }

    /// Sets the liveness of all members that have not been removed, including this node.
    pub fn set_live(&mut self, live: &BTreeMap<NodeId, Liveness>, now: Mono) {
        self.members.set_live(live, now);
        self.resolve_doubt(now);
        self.maintain(now);
    }

    /// Updates the liveness of new or changed members. After a removal, call [`Lease::set_members`]
    /// instead.
    pub fn saw(&mut self, changed: &[(NodeId, Liveness)], now: Mono) {
        changed.iter().for_each(|(node, state)| self.members.saw(*node, *state, now));
        self.resolve_doubt(now);
        self.maintain(now);
    }

    /// Makes every further change of the voter set wait for [`Lease::allow_changes`].
    ///
    /// The caller uses this to replicate the writes that the old voters acknowledged to the new
    /// voters before the next change.
    pub fn forbid_changes(&mut self) {
        (self.changes_allowed, self.gated) = (false, true);
    }

    /// Allows one change of the voter set. Returns true if a change was proposed immediately.
    pub fn allow_changes(&mut self, now: Mono) -> bool {
        self.changes_allowed = true;
        self.maintain(now)
    }

    /// Records that a write failed and that the caller dropped the sends queued behind it. The
    /// state is written again before the next response that depends on it.
    pub fn persist_failed(&mut self) {
        self.unsaved = true;
    }

    /// Releases the lease for a graceful shutdown, so that another node can acquire it immediately.
    /// This node does not campaign again.
    pub fn release(&mut self, now: Mono) {
        self.retired = true;
        if let Role::Leading(leading) = &self.role {
            let ballot = leading.ballot;
            for to in self.others() {
                self.send(to, LeaseMessage::Release { ballot });
            }
            if self.grant.is_some_and(|g| g.ballot == ballot) {
                self.grant = None;
            }
            self.released = Some(ballot);
        }
        self.step_down(now);
    }

    /// Forces a new voter set, on an operator's command, after a majority of the voters is
    /// permanently lost.
    ///
    /// The set consists of this node and up to four of `voters`. Its higher epoch supersedes any
    /// set that the lost voters still have.
    ///
    /// Forced recoveries on two nodes produce different ids, because each id contains its node's
    /// own ballot. The higher id wins when the two sides communicate. If the old majority is still
    /// running behind a partition, there are two leaders until it heals. The operator accepts that
    /// risk.
    pub fn recover(&mut self, voters: BTreeSet<NodeId>, now: Mono) {
        self.step_down(now);
        self.doubt = None;
        self.durable.put_back = false;
        self.retired = false;
        let others = voters.into_iter().filter(|n| *n != self.me).take(MAX_RECOVERED_VOTERS - 1);
        let voters: BTreeSet<NodeId> = others.chain([self.me]).collect();
        let round = self.highest_round.saturating_add(RECOVERY_ROUNDS).min(MAX_ROUND);
        self.highest_round = round;
        self.durable.round_used = round;
        let epoch = self.durable.electorate.id.epoch.saturating_add(1);
        let id = ElectorateId { epoch, term: Term { round, node: self.me }, version: 0 };
        self.durable.electorate = Electorate { id, voters };
        self.save(true);
        self.failures = 0;
        self.plan_campaign(now);
    }

    /// Makes this node the sole voter after all voters were permanently removed.
    ///
    /// A removed leader may not have learned of its removal and may have just renewed its lease.
    /// This node therefore makes no promise for one grant duration. A removed sole voter behind a
    /// partition keeps renewing until it learns of the removal. The operator who removes it accepts
    /// that risk, as with [`Lease::force_recover`].
    pub fn inherit(&mut self, now: Mono) {
        let before = self.durable.electorate.voters.iter().find(|n| **n != self.me).copied();
        self.recover(BTreeSet::from([self.me]), now);
        if let Some(node) = before {
            let ballot = Term { round: self.durable.promised.round, node };
            self.grant = Some(Grant { ballot, expires: now + self.timing.acceptor });
            self.plan_campaign(now);
        }
    }

    // Helpers for the submodules.

    /// Queues a write of the durable state ahead of later sends, if the state changed or the last
    /// write failed.
    fn save(&mut self, changed: bool) {
        if changed || self.unsaved {
            self.unsaved = false;
            self.outputs.push_back(Output::Persist(self.durable.clone()));
        }
    }

    fn send(&mut self, to: NodeId, message: LeaseMessage) {
        self.outputs.push_back(Output::Send { to, message });
    }

    fn adopt(&mut self, electorate: Electorate) {
        self.saw_round(electorate.id.term.round);
        self.durable.electorate = electorate;
    }

    fn saw_round(&mut self, round: u64) {
        self.highest_round = self.highest_round.max(round.min(MAX_ROUND));
    }

    fn draw(&mut self) -> u64 {
        self.chance.0.as_mut().map_or(0, |rng| rng.random())
    }

    /// Returns all voters except this node.
    fn others(&self) -> Vec<NodeId> {
        self.durable.electorate.voters.iter().copied().filter(|n| *n != self.me).collect()
    }

    /// Returns `wait`, or zero in the model checker. Use it for delays that only reduce traffic or
    /// collisions between candidates. No invariant may depend on them.
    fn courtesy(&self, wait: Duration) -> Duration {
        if self.chance.0.is_some() { wait } else { Duration::ZERO }
    }

    fn jitter(&mut self, up_to: Duration) -> Duration {
        let micros = u64::try_from(up_to.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.chance.0.as_mut().map_or(0, |rng| rng.random_range(0..=micros)))
    }
}

fn is_sane(electorate: &Electorate) -> bool {
    (1..=MAX_VOTERS).contains(&electorate.voters.len()) && electorate.id.term.round <= MAX_ROUND
}
