//! Paxos phase 2: the proposals with which a node acquires and renews the lease.
//!
//! A proposal also carries the voter set. Spares receive proposals as a trial.

use super::Role;
use crate::{Lease, Output};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::LeaseMessage;
use std::collections::BTreeSet;

impl Lease {
    /// Handles a deadline of the leader: renews the lease or resends the latest proposal.
    pub(crate) fn handle_leader_deadline(&mut self, now: MonoTime) {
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

        // A majority can still accept, so a new election is not urgent. The term first lasts for
        // one grant duration. `optional_delay` returns its argument, or zero in the model checker.
        let min_term = self.jitter.optional_delay(self.timing.grant_duration);
        let is_term_established = now >= leading.started_at + min_term;
        is_term_established && !leading.promised_higher.is_empty()
    }

    /// Sends a new proposal with the same ballot and the next sequence number. The lease that
    /// it can win is measured from `now`.
    pub(crate) fn propose(&mut self, now: MonoTime) {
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
    pub(crate) fn on_accepted(&mut self, from: NodeId, ballot: Term, seq: u64, now: MonoTime) {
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

            // The change is committed. If it has raised the majority, keep the previous voters in
            // `fallback`. The leader restores them if its lease expires before the next change.
            let previous = leading.change.take().and_then(|change| change.previous);
            leading.fallback = previous.filter(|previous| raises_majority(previous, voter_set));

            self.outputs
                .push_back(Output::VoterSetCommitted(voter_set.clone()));
        }
    }
}

/// Returns true if `next` needs a larger majority than `previous`. It then has one more voter, but
/// tolerates no more failures.
fn raises_majority(previous: &BTreeSet<NodeId>, next: &VoterSet) -> bool {
    next.majority() > previous.len() / 2 + 1
}
