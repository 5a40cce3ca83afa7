//! The Paxos acceptor: a voter's handling of `Prepare`, `Propose` and `Release`.
//!
//! A candidate first requests a promise for its ballot, and then proposes itself as the leader.
//! Accepting that proposal creates a grant. Until the grant expires or the leader releases it, the
//! voter makes no promise to any other node.
//!
//! Promises are persisted, so they also bind the voter after a restart. Grants are not persisted. A
//! restarted voter therefore assumes that it has just granted the lease to the node that has its
//! last promise.

use super::{DurableState, Lease, MAX_ROUND, Timing, is_valid_voter_set};
use peer_model::command_log::LogPosition;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{VoterSet, VoterSetId};
use peer_model::wire::message::LeaseMessage;
use std::time::Duration;

/// A voter's share of the lease. Until it expires, the voter promises only to `ballot.node`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Grant {
    /// The ballot of the accepted proposal.
    pub ballot: Term,
    /// The expiry time on this voter's clock.
    pub expires: MonoTime,
}

impl Grant {
    /// Returns the grant that a restarted voter must assume (the *boot wait*), or `None` if it has
    /// never made a promise.
    ///
    /// The previous process may have issued a grant just before it ended, so the assumed grant has
    /// the full duration. Only the node that has the last durable promise can depend on it:
    ///
    /// - A voter promises only while it has no unexpired grant to another node. Right after a
    ///   promise, any unexpired grant therefore belongs to the promised node.
    /// - Accepting a higher ballot raises the promise and overwrites the grant together. No lease
    ///   depends on the overwritten grant, because a proposal proves that a majority promised its
    ///   ballot after all earlier leases had ended.
    /// - A response is sent only after its write is durable, so no node depends on a lost write.
    ///
    /// After a restart, all other candidates must wait for one grant duration, but that node need
    /// not. A voter whose last promise was to itself can lead again immediately, in a higher round,
    /// because its previous process can no longer act. Single-voter clusters rely on this.
    pub fn assumed_after_restart(
        durable: &DurableState,
        timing: Timing,
        now: MonoTime,
    ) -> Option<Self> {
        if durable.promised == Term::ZERO {
            return None;
        }

        Some(Self {
            ballot: durable.promised,
            expires: now + timing.grant_duration,
        })
    }
}

/// The part of a voter's state that is not persisted.
#[derive(Debug, Clone, Default)]
pub(super) struct Acceptor {
    /// The latest grant, which may have expired.
    pub grant: Option<Grant>,
    /// The highest released ballot. Delayed proposals with this ballot do not renew the grant.
    pub released: Option<Term>,
}

impl Acceptor {
    /// Returns the grant if it is unexpired.
    pub fn active_grant(&self, now: MonoTime) -> Option<Grant> {
        self.grant.filter(|grant| grant.expires > now)
    }

    /// Returns the expiry time of the grant, if it is unexpired and not for `node`.
    pub fn conflicting_grant_expiry(&self, node: NodeId, now: MonoTime) -> Option<MonoTime> {
        let grant = self.active_grant(now)?;
        (grant.ballot.node != node).then_some(grant.expires)
    }

    /// Starts a grant, which replaces any other.
    pub fn grant_to(&mut self, ballot: Term, expires: MonoTime) {
        self.grant = Some(Grant { ballot, expires });
    }

    /// Drops the grant if it is for `ballot`.
    pub fn drop_grant(&mut self, ballot: Term) {
        if self.grant.is_some_and(|grant| grant.ballot == ballot) {
            self.grant = None;
        }
    }
}

impl Lease {
    /// Promises `ballot` unless the ballot is too low, the candidate's voter set is outdated,
    /// another node has an unexpired grant, or the candidate's log is behind.
    pub(super) fn on_prepare(
        &mut self,
        from: NodeId,
        ballot: Term,
        voter_set: VoterSet,
        last: LogPosition,
        now: MonoTime,
    ) {
        if !is_valid_ballot(from, ballot) || !is_valid_voter_set(&voter_set) {
            return;
        }
        self.observe_round(ballot.round);
        self.join_newer_epoch(&voter_set, now);

        if self.is_stale(&voter_set) {
            self.reject_stale_voter_set(from);
            return;
        }

        // `min_ballot` is the lowest ballot that this voter may still promise or accept. An equal
        // ballot is a retransmission after a lost response. It is safe to promise it again.
        if ballot < self.durable.min_ballot() {
            self.reject(from, now);
            return;
        }

        // Another node may hold the lease for as long as this voter's grant to it lasts.
        let has_conflicting_grant = self.acceptor.conflicting_grant_expiry(from, now).is_some();
        if has_conflicting_grant && !is_injected(Bug::PromiseWhileGranted) {
            self.reject(from, now);
            return;
        }

        let required = self.required_log();
        if last < required && !is_injected(Bug::PrepareIgnoresLog) {
            self.send(from, LeaseMessage::LogBehind { ballot, required });

            // This node's log is ahead, so it should campaign soon itself. It first adopts the
            // candidate's voter set if that is newer, because its own may not list it as a voter.
            self.learn_voter_set(voter_set, now);
            self.advance_campaign(now);
            return;
        }

        // The write is queued first, so the promise is durable before the candidate receives it.
        if ballot != self.durable.promised {
            self.durable.promised = ballot;
            self.save();
        }
        self.send(from, LeaseMessage::Promise { ballot });

        if from != self.me {
            self.yield_to(ballot, now);
        }
    }

    /// Handles `Renew`, the compact form of `Propose`, which carries only the id of the voter set.
    ///
    /// Ignores the message if this node has a different voter set of the same epoch. The leader
    /// then gets no response and resends the full proposal.
    pub(super) fn on_renew(
        &mut self,
        term: Term,
        seq: u64,
        epoch_number: u32,
        version: u32,
        now: MonoTime,
    ) {
        let from = term.node;
        let epoch = self.durable.voter_set.id.epoch;
        // A new epoch begins when an operator forces a new voter set.
        if epoch_number < epoch.number {
            self.reject_stale_voter_set(from);
            return;
        }

        // A ballot is used in only one epoch, so the epoch's node need not be compared.
        let id = VoterSetId {
            epoch,
            term,
            version,
        };
        if epoch_number != epoch.number || self.durable.voter_set.id != id {
            return;
        }

        let voter_set = self.durable.voter_set.clone();
        let response = LeaseMessage::Renewed {
            round: id.term.round,
            seq,
        };
        self.accept(from, id.term, voter_set, response, now);
    }

    pub(super) fn on_propose(
        &mut self,
        from: NodeId,
        ballot: Term,
        seq: u64,
        voter_set: VoterSet,
        now: MonoTime,
    ) {
        let response = LeaseMessage::Accepted { ballot, seq };
        self.accept(from, ballot, voter_set, response, now);
    }

    /// Accepts a proposal and starts a new grant, unless the ballot is too low or released, or the
    /// voter set is outdated.
    fn accept(
        &mut self,
        from: NodeId,
        ballot: Term,
        voter_set: VoterSet,
        response: LeaseMessage,
        now: MonoTime,
    ) {
        if !is_valid_ballot(from, ballot) || !is_valid_voter_set(&voter_set) {
            return;
        }
        self.observe_round(ballot.round);
        self.join_newer_epoch(&voter_set, now);

        // A leader of an older epoch must learn of the new one, and not just raise its ballot.
        let is_older_epoch = voter_set.id.epoch < self.durable.voter_set.id.epoch;
        if ballot < self.durable.min_ballot() && !is_older_epoch {
            self.reject(from, now);
            return;
        }
        if self.is_stale(&voter_set) {
            self.reject_stale_voter_set(from);
            return;
        }

        // The leader has given up this ballot, so the proposal is a delayed one.
        if self.acceptor.released == Some(ballot) {
            return;
        }

        let is_new_voter_set = voter_set.id > self.durable.voter_set.id;
        if is_new_voter_set {
            self.adopt(voter_set);
        }

        // An ordinary renewal changes nothing that is persisted, so it needs no write.
        let is_new_ballot = ballot != self.durable.promised;
        self.durable.promised = ballot;
        self.acceptor
            .grant_to(ballot, now + self.timing.grant_duration);
        if is_new_voter_set || is_new_ballot {
            self.save();
        }
        self.send(from, response);

        if from != self.me {
            self.follow(ballot, now);
        }
    }

    /// Handles the leader's release of its lease, after which any candidate may acquire it.
    ///
    /// Drops only a grant for the released ballot. A delayed proposal with that ballot does not
    /// renew the grant.
    pub(super) fn on_release(&mut self, from: NodeId, ballot: Term, now: MonoTime) {
        if !is_valid_ballot(from, ballot) {
            return;
        }

        self.acceptor.released = self.acceptor.released.max(Some(ballot));
        self.acceptor.drop_grant(ballot);
        if self.leader_hint.is_some_and(|hint| hint.term == ballot) {
            self.leader_hint = None;
        }

        if from != self.me {
            self.on_lease_released(from, now);
        }
    }

    /// Adopts the sender's voter set if it is from a later epoch (an operator has forced a new
    /// set), even if the request is then refused. That ends a leadership in the older epoch,
    /// whatever its ballot is.
    fn join_newer_epoch(&mut self, voter_set: &VoterSet, now: MonoTime) {
        if voter_set.id.epoch > self.durable.voter_set.id.epoch {
            self.learn_voter_set(voter_set.clone(), now);
        }
    }

    /// Returns true if the sender's voter set is older than this voter's. The sender would count
    /// votes against a majority that may no longer intersect the current ones.
    fn is_stale(&self, voter_set: &VoterSet) -> bool {
        voter_set.id < self.durable.voter_set.id && !is_injected(Bug::AcceptsStaleVoterSet)
    }

    /// Refuses a request, and sends this voter's newer voter set.
    fn reject_stale_voter_set(&mut self, to: NodeId) {
        let voter_set = self.durable.voter_set.clone();
        self.send(to, LeaseMessage::StaleVoterSet { voter_set });
    }

    /// Refuses a request, and reports this voter's promise and grant.
    fn reject(&mut self, to: NodeId, now: MonoTime) {
        let grant = self.acceptor.active_grant(now);
        let remaining = grant.map_or(Duration::ZERO, |grant| grant.expires.since(now));

        // Round up, because a retry that is a millisecond early would be refused again.
        let remaining_ms = u32::try_from(remaining.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);

        let rejection = LeaseMessage::Rejected {
            promised: self.durable.min_ballot(),
            holder: grant.map(|grant| grant.ballot.node),
            remaining_ms,
        };
        self.send(to, rejection);
    }
}

/// Returns true if `ballot` is in range and belongs to `from`. A node may use only its own ballots.
fn is_valid_ballot(from: NodeId, ballot: Term) -> bool {
    ballot.node == from && ballot != Term::ZERO && ballot.round <= MAX_ROUND
}
