//! Leader election with a lease that a small set of voters grants.
//!
//! A candidate collects promises for its ballot, and then proposes itself. Each voter that accepts
//! gives it a time-limited grant, and the grants of a majority are the lease. This is PaxosLease
//! with five changes:
//!
//! - Promises are durable.
//! - A voter makes no promise while it has an unexpired grant to another node.
//! - A voter refuses a candidate whose command log is behind its own.
//! - Renewals reuse one ballot, which is the leader's term.
//! - The leader changes the voter set, one voter at a time.
//!
//! `docs/internals/consensus.md` has the full rules.
//!
//! Invariants: at any instant [`Lease::held_term`] returns `Some` on at most one node, and the
//! terms of successive leaders increase. Both depend on bounded clock drift. The command log relies
//! only on what holds with any clocks: a term has one leader, whose log has every entry that was
//! committed in an earlier term.
//!
//! [`Lease`] is a sans-IO state machine. Its inputs are messages, the time, the members' liveness
//! and the positions of the command log. Its outputs are an ordered queue of writes and sends. The
//! caller must hold back each send until all earlier writes are durable, because the safety of
//! promises and acceptances depends on it. The lease is independent of records, transport and
//! tasks.
//!
//! Each role keeps its state in its own module. The message handlers are methods of [`Lease`],
//! because one message can affect several roles: a promise also ends this node's own campaign.
//!
//! - `acceptor`: the voter's role.
//! - `proposer`: the candidate's and the leader's role.
//! - `reconfiguration`: adding, replacing and removing voters.
//! - `recovery`: restoring a voter's promises after a restart.
//! - `log_view`: the positions of the command log, which decide who can be elected.
//! - `members`: the liveness and roles of the cluster's members.
//! - `forced_recovery`: an operator's replacement of the voter set.
//! - `durable`: the state that survives a restart.
//! - `queries`: who leads and who votes, as this node sees it.
//! - `timeouts`: the durations of the protocol.
//! - `jitter`: the random and optional delays.
//! - `fingerprint`: the state hash for the model checker.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - A voter set has an id that orders its versions. A set is **committed** once a majority of its
//!   own voters has accepted it.
//! - A **ballot** is a **round** number and a node's id.
//! - A **campaign** is a candidate's attempt to become the leader. It first collects **promises**:
//!   a voter that promises a ballot accepts no lower one.
//! - A **proposal** then requests the lease. A voter that accepts one starts a **grant**, during
//!   which it promises nothing to other nodes. The lease lasts slightly less than the grants of a
//!   majority. A **renewal** is a further proposal with the same ballot.
//! - To **step down** is to give up a campaign or the lease. To **release** the lease is also to
//!   notify the voters, so that they drop their grants.
//! - The **boot wait** is the grant that a restarted voter assumes. **Recovery** is its query of
//!   the other voters for promises that its disk may have lost. A **forced recovery** is something
//!   else: an operator's replacement of the voter set, which starts a new epoch.
//! - A **spare** is a live node that could become a voter. It must first accept a **trial**
//!   proposal.
//! - To **retire** a node is to move it out of the voter set before it is removed or demoted.

mod acceptor;
mod durable;
mod fingerprint;
mod forced_recovery;
#[cfg(test)]
mod harness;
mod jitter;
mod log_view;
mod members;
mod proposer;
mod queries;
mod reconfiguration;
mod recovery;
#[cfg(test)]
mod tests;
mod timeouts;

pub use log_view::LogState;

pub use timeouts::{ReconfigTimeouts, Timing};

pub use durable::DurableState;

use acceptor::{Acceptor, Grant};
use jitter::Jitter;
use log_view::LogView;
use members::Members;
use peer_model::command_log::LeaderTerm;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::Liveness;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::LeaseMessage;
use proposer::{CampaignSchedule, Role};
use reconfiguration::ChangeGate;
use recovery::{Recovery, RecoveryResponse};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The maximum size of a voter set. A larger set is ignored, because no correct leader creates one.
pub const MAX_VOTERS: usize = 16;
/// The highest valid round. The limit leaves headroom for later rounds.
const MAX_ROUND: u64 = u64::MAX / 2;
/// How long a node that resigned lets the other voters campaign first.
const RESIGNATION_PERIOD: Duration = Duration::from_secs(10 * 60);

/// An action or notification for the caller, which must process outputs in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Write this state to disk. Every later `Send` must wait until the write is durable.
    Persist(DurableState),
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
    /// change. The leader records the set in the command log.
    VoterSetCommitted(VoterSet),
}

/// The current leader according to recent messages. It is informational only.
#[derive(Debug, Clone, Copy)]
struct LeaderHint {
    term: Term,
    expires: MonoTime,
}

/// One node's state machine for the lease protocol, as voter, candidate and leader.
#[derive(Debug, Clone)]
pub struct Lease {
    me: NodeId,
    timing: Timing,
    reconfig_timeouts: ReconfigTimeouts,
    durable: DurableState,
    members: Members,
    log: LogView,

    // The voter's role.
    acceptor: Acceptor,
    /// The recovery in progress. Until it completes, this node promises and accepts nothing.
    recovery: Option<Recovery>,
    /// True if the last recovery ended by timeout, without enough responses to verify the disk.
    disk_unverified: bool,

    // The candidate's and the leader's role.
    role: Role,
    campaign: CampaignSchedule,
    /// The highest round that this node has used or seen in any message.
    highest_round: u64,
    /// Whether the caller currently allows a change of the voter set.
    change_gate: ChangeGate,

    leader_hint: Option<LeaderHint>,
    jitter: Jitter,
    outputs: VecDeque<Output>,
}

impl Lease {
    /// Creates the state machine from the persisted state. `seed` seeds the jitter.
    ///
    /// Set `is_first_start` only if this node has never made a promise, so that no grant from an
    /// earlier generation can exist. Otherwise the node assumes that its last grant has just
    /// started, and queries the other voters for promises that its disk may have lost.
    pub fn new(
        me: NodeId,
        timing: Timing,
        mut durable: DurableState,
        is_first_start: bool,
        seed: u64,
        now: MonoTime,
    ) -> Self {
        let timing = timing.clamped();
        if !is_first_start && is_injected(Bug::ForgottenPromise) {
            durable.promised = Term::ZERO;
        }

        let mut acceptor = Acceptor::default();
        if !is_first_start && !is_injected(Bug::NoBootWait) {
            acceptor.grant = Grant::assumed_after_restart(&durable, timing, now);
        }

        let mut lease = Self {
            me,
            timing,
            reconfig_timeouts: ReconfigTimeouts::default(),
            highest_round: durable.highest_round(),
            durable,
            members: Members::default(),
            log: LogView::default(),
            acceptor,
            recovery: None,
            disk_unverified: false,
            role: Role::Follower,
            campaign: CampaignSchedule::default(),
            change_gate: ChangeGate::default(),
            leader_hint: None,
            jitter: Jitter::new(seed),
            outputs: VecDeque::new(),
        };

        if !is_first_start && !recovery::would_mask_injected_bug() {
            lease.start_recovery(now);
        }
        lease.schedule_campaign(now);
        lease
    }

    /// Replaces the default reconfiguration timeouts.
    pub fn with_reconfig_timeouts(mut self, reconfig_timeouts: ReconfigTimeouts) -> Self {
        self.reconfig_timeouts = reconfig_timeouts;
        self
    }

    /// Disables jitter and all optional delays, so that deadlines are as early as safety allows.
    ///
    /// Intended for the model checker, which explores later calls by itself.
    pub fn without_optional_delays(mut self, now: MonoTime) -> Self {
        self.jitter = Jitter::disabled();
        self.schedule_campaign(now);
        self
    }

    /// Returns when [`Lease::handle_deadline`] must be called next.
    pub fn deadline(&self) -> Option<MonoTime> {
        if self.is_worker() {
            return None;
        }
        if let Some(recovery) = &self.recovery {
            return Some(recovery.deadline(&self.durable));
        }

        match &self.role {
            Role::Follower => self.campaign.next_at,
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
    pub fn handle(&mut self, from: NodeId, message: LeaseMessage, now: MonoTime) {
        self.step_down_if_expired(now);
        if self.is_worker() {
            return;
        }

        // A recovering node does not vote, but its next ballot must exceed those that it has seen.
        if self.is_recovering()
            && let Some(round) = round_of_vote_request(&message)
        {
            self.observe_round(round);
            return;
        }

        match message {
            LeaseMessage::Prepare {
                ballot,
                voter_set,
                last,
            } => self.on_prepare(from, ballot, voter_set, last, now),
            LeaseMessage::Propose {
                ballot,
                seq,
                voter_set,
            } => self.on_propose(from, ballot, seq, voter_set, now),
            LeaseMessage::Renew {
                round,
                seq,
                epoch,
                version,
            } => {
                let term = Term { round, node: from };
                self.on_renew(term, seq, epoch, version, now);
            }
            LeaseMessage::Renewed { round, seq } => {
                let ballot = self.own_ballot(round);
                self.on_accepted(from, ballot, seq, now);
            }
            LeaseMessage::Release { ballot } => self.on_release(from, ballot, now),
            LeaseMessage::Promise { ballot } => self.on_promise(from, ballot, now),
            LeaseMessage::Accepted { ballot, seq } => self.on_accepted(from, ballot, seq, now),
            LeaseMessage::Rejected {
                promised,
                holder,
                remaining_ms,
            } => {
                let remaining = Duration::from_millis(remaining_ms.into());
                self.on_rejected(from, promised, holder, remaining, now);
            }
            LeaseMessage::StaleVoterSet { voter_set } => self.learn_voter_set(voter_set, now),
            LeaseMessage::LogBehind { ballot, required } => {
                self.on_log_behind(from, ballot, required, now)
            }
            LeaseMessage::RecoveryRequest { nonce } => self.on_recovery_request(from, nonce),
            LeaseMessage::RecoveryResponse {
                nonce,
                promised,
                voter_set,
                state,
                applied,
                last,
            } => {
                let response = RecoveryResponse {
                    promised,
                    state,
                    log: LogState { last, applied },
                };
                self.on_recovery_response(from, nonce, response, voter_set, now);
            }
        }
    }

    /// Runs the work that is due at `now`: recovery queries, a campaign, a resend or a renewal.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        self.step_down_if_expired(now);
        if self.is_worker() {
            return;
        }
        if self.is_recovering() {
            self.continue_recovery(now);
            return;
        }

        match &self.role {
            Role::Follower if self.campaign.is_due(now) => self.start_campaign(now),
            Role::Follower => {}
            Role::Preparing(_) => self.send_prepares(now),
            Role::Leading(_) => self.handle_leader_deadline(now),
        }
    }

    /// Adopts a voter set from the command log or from a message, if it is newer than the local
    /// one.
    ///
    /// Adopting it ends this node's campaign or leadership.
    pub fn learn_voter_set(&mut self, voter_set: VoterSet, now: MonoTime) {
        if voter_set.id <= self.durable.voter_set.id || !is_valid_voter_set(&voter_set) {
            return;
        }

        self.adopt(voter_set);
        self.save();

        if is_injected(Bug::NoStepDown) {
            return;
        }
        self.step_down(now);

        // The set's author is probably still the leader, so wait for its next renewal.
        if self.is_voter() && self.durable.voter_set.voters.len() > 1 {
            let wait = self.jitter.optional_delay(self.timing.grant_duration);
            self.schedule_campaign(now + wait);
        }
    }

    /// Records that a leader wrote a decision in `term`, and steps down if the local ballot is
    /// lower.
    ///
    /// This keeps terms increasing when a sole voter's disk was restored from a snapshot and it
    /// lost its own later terms.
    pub fn observe_term(&mut self, term: Term, now: MonoTime) {
        self.observe_round(term.round);
        if self.role.ballot().is_some_and(|own| own < term) {
            self.step_down(now);
        }
    }

    /// Sets the liveness of all members that have not been removed, including this node.
    pub fn set_members(&mut self, live: &BTreeMap<NodeId, Liveness>, now: MonoTime) {
        let present = live.iter().map(|(node, liveness)| (*node, Some(*liveness)));
        let departed: Vec<_> = self
            .members
            .all()
            .filter(|node| !live.contains_key(node))
            .map(|node| (node, None))
            .collect();

        self.update_members(present.chain(departed), now);
    }

    /// Updates the liveness of new or changed members. `None` stands for a node that is no longer a
    /// member.
    pub fn update_members(
        &mut self,
        changes: impl IntoIterator<Item = (NodeId, Option<Liveness>)>,
        now: MonoTime,
    ) {
        for (node, liveness) in changes {
            self.members.update(node, liveness, now);
        }

        self.try_finish_recovery(now);
        self.reconfigure(now);
    }

    /// Sets whether `node`, which may be this node, is a worker. After a promotion, the caller must
    /// report the node's liveness again.
    ///
    /// A worker neither votes nor campaigns, and a leader that becomes one releases the lease. That
    /// happens only with an outdated voter set, because a voter is retired before it is demoted.
    /// The caller must discard the lease messages of workers.
    pub fn set_worker(&mut self, node: NodeId, is_worker: bool, now: MonoTime) {
        if is_worker && !is_injected(Bug::WorkerVotes) {
            self.members.demote(node);
            if node == self.me {
                self.revert_pending_change();
                self.hand_over(now);
            }
        } else {
            let was_worker = self.members.promote(node);
            if was_worker && node == self.me {
                self.schedule_campaign(now);
            }
        }
    }

    /// Sets whether this node, as the leader, may add `node` to the voter set. By default it may.
    /// This does not affect a node that is already a voter.
    pub fn set_eligible(&mut self, node: NodeId, is_eligible: bool) {
        if is_eligible {
            self.members.ineligible.remove(&node);
        } else {
            self.members.ineligible.insert(node);
        }
    }

    fn is_worker(&self) -> bool {
        self.members.is_worker(self.me)
    }

    /// Makes every further change of the voter set wait for [`Lease::allow_changes`].
    ///
    /// The caller uses this to commit a log entry under the current set before the next change.
    /// The permission ends with every change and with every new term.
    pub fn forbid_changes(&mut self) {
        self.change_gate.close();
    }

    /// Allows one change of the voter set. Returns true if the leader immediately proposed one, or
    /// handed over because it is retiring.
    pub fn allow_changes(&mut self, now: MonoTime) -> bool {
        self.change_gate.open();
        self.reconfigure(now)
    }

    /// Releases the lease for a graceful shutdown, so that another node can acquire it immediately.
    /// This node does not campaign again.
    pub fn release(&mut self, now: MonoTime) {
        self.campaign.is_disabled = true;
        self.hand_over(now);
    }

    /// Releases the lease because this node cannot do the leader's work.
    ///
    /// For the next ten minutes, the node campaigns two grant durations later than the other
    /// voters. It therefore leads again only if no other voter can.
    pub fn resign(&mut self, now: MonoTime) {
        self.campaign.resigned_until = now + RESIGNATION_PERIOD;
        self.revert_pending_change();
        self.hand_over(now);
    }

    /// Steps down. A leader also releases its lease, so that the voters drop their grants.
    fn hand_over(&mut self, now: MonoTime) {
        if let Role::Leading(leading) = &self.role {
            let ballot = leading.ballot;
            for to in self.other_voters() {
                self.send(to, LeaseMessage::Release { ballot });
            }
            self.acceptor.drop_grant(ballot);

            // This may replace a higher ballot, whose delayed proposal can then start a grant. As
            // with a lost `Release`, that only delays the next election.
            self.acceptor.released = Some(ballot);
        }

        self.step_down(now);
    }

    // Helpers for the submodules.

    /// Queues a write of the durable state ahead of later sends.
    fn save(&mut self) {
        self.outputs
            .push_back(Output::Persist(self.durable.clone()));
    }

    fn send(&mut self, to: NodeId, message: LeaseMessage) {
        self.outputs.push_back(Output::Send { to, message });
    }

    /// Replaces the voter set in memory. The caller must call [`Self::save`].
    fn adopt(&mut self, voter_set: VoterSet) {
        self.observe_round(voter_set.id.term.round);
        self.durable.voter_set = voter_set;
    }

    fn observe_round(&mut self, round: u64) {
        self.highest_round = self.highest_round.max(round.min(MAX_ROUND));
    }

    /// Returns this node's ballot in `round`.
    fn own_ballot(&self, round: u64) -> Term {
        Term {
            round,
            node: self.me,
        }
    }

    /// Returns the term of `ballot` in the epoch of this node's voter set.
    fn in_own_epoch(&self, ballot: Term) -> LeaderTerm {
        LeaderTerm {
            epoch: self.durable.voter_set.id.epoch,
            ballot,
        }
    }

    /// Returns all voters except this node.
    fn other_voters(&self) -> Vec<NodeId> {
        let voters = self.durable.voter_set.voters.iter().copied();
        voters.filter(|node| *node != self.me).collect()
    }
}

/// Returns the sender's round if the message requests a promise or an acceptance.
fn round_of_vote_request(message: &LeaseMessage) -> Option<u64> {
    match message {
        LeaseMessage::Prepare { ballot, .. } | LeaseMessage::Propose { ballot, .. } => {
            Some(ballot.round)
        }
        LeaseMessage::Renew { round, .. } => Some(*round),
        _ => None,
    }
}

/// Returns false for a voter set that no correct leader creates.
fn is_valid_voter_set(voter_set: &VoterSet) -> bool {
    (1..=MAX_VOTERS).contains(&voter_set.voters.len()) && voter_set.id.term.round <= MAX_ROUND
}
