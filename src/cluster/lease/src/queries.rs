//! Queries about this node's view of the lease: who leads, in which term, and who votes.
//!
//! The log's `LeaderTerm` is a term together with its epoch.

use super::proposer::Role;
use super::{Lease, recovery};
use peer_model::command_log::{LeaderTerm, LogPosition};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use std::time::Duration;

impl Lease {
    /// Returns the term if this node may act as the leader at `now`. Call it again before each
    /// decision.
    pub fn held_term(&self, now: MonoTime) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) if leading.holds_lease(now, self.timing) => Some(leading.ballot),
            _ => None,
        }
    }

    /// Like [`Lease::held_term`], but also returns when the node must stop acting unless a renewal
    /// succeeds.
    pub fn held_until(&self, now: MonoTime) -> Option<(Term, MonoTime)> {
        match &self.role {
            Role::Leading(leading) if leading.holds_lease(now, self.timing) => {
                Some((leading.ballot, leading.expires_at(self.timing)))
            }
            _ => None,
        }
    }

    /// Returns this node's best guess of the current leader and its term. The result is
    /// informational and must not be used for decisions that affect safety.
    pub fn leader(&self, now: MonoTime) -> Option<(NodeId, Term)> {
        if let Some(term) = self.held_term(now) {
            return Some((self.me, term));
        }

        let term = self
            .term_of_grant(now)
            .or_else(|| self.term_of_hint(now))
            .or_else(|| self.term_of_voter_set())?;

        // This node does not hold the lease, so a term of its own is outdated.
        (term.node != self.me).then_some((term.node, term))
    }

    /// Returns the term of the other node to which this voter has an unexpired grant.
    fn term_of_grant(&self, now: MonoTime) -> Option<Term> {
        let term = self.acceptor.active_grant(now)?.ballot;

        // A restart may leave a placeholder grant to `NO_NODE`, which does not identify a leader.
        (term.node != self.me && term.node != recovery::NO_NODE).then_some(term)
    }

    fn term_of_hint(&self, now: MonoTime) -> Option<Term> {
        let hint = self.leader_hint?;
        (hint.expires > now).then_some(hint.term)
    }

    /// Returns the term that wrote the latest voter set, if this node is not a voter. Such a node
    /// receives no renewals, so it has no better evidence.
    fn term_of_voter_set(&self) -> Option<Term> {
        let term = self.durable.voter_set.id.term;
        if self.is_voter() || term == Term::ZERO {
            return None;
        }
        self.members.may_be_up(term.node).then_some(term)
    }

    /// Returns how often the leader and the voters exchange renewal messages.
    pub fn renew_interval(&self) -> Duration {
        self.timing.renew_interval
    }

    /// Returns the highest ballot that this voter has promised.
    pub fn promised(&self) -> Term {
        self.durable.promised
    }

    /// Returns the ballot and expiry time of this voter's grant, if it is unexpired.
    pub fn granted(&self, now: MonoTime) -> Option<(Term, MonoTime)> {
        let grant = self.acceptor.active_grant(now)?;
        Some((grant.ballot, grant.expires))
    }

    /// Returns this node's own ballot while it is a candidate or the leader.
    pub fn ballot(&self) -> Option<Term> {
        self.role.ballot()
    }

    /// Returns this node's ballot if a majority has promised it, even if it has no lease yet.
    pub fn proposing_ballot(&self) -> Option<Term> {
        match &self.role {
            Role::Leading(leading) => Some(leading.ballot),
            _ => None,
        }
    }

    /// Returns this node's term from [`Output::Acquired`] until [`Output::Lost`].
    ///
    /// It reads no clock, so a later term may already have a leader. That is enough for the command
    /// log, whose voters reject the entries of earlier terms.
    ///
    /// [`Output::Acquired`]: crate::Output::Acquired
    /// [`Output::Lost`]: crate::Output::Lost
    pub fn elected_term(&self) -> Option<LeaderTerm> {
        match &self.role {
            Role::Leading(leading) if leading.has_acquired_lease() => {
                Some(self.in_own_epoch(leading.ballot))
            }
            _ => None,
        }
    }

    /// Returns the lowest term whose log entries this node may store. This fences off earlier
    /// leaders.
    pub fn fence(&self) -> LeaderTerm {
        // A candidate's log must stay as its `Prepare` describes it, even before its own promise.
        let own_ballot = self.role.ballot().unwrap_or(Term::ZERO);
        self.in_own_epoch(self.durable.min_ballot().max(own_ballot))
    }

    /// Returns false if this node's vote must not count: on a worker, and after a restart until the
    /// node has recovered its promises from the other voters.
    pub fn may_vote(&self) -> bool {
        !self.is_worker() && !self.is_recovering()
    }

    /// Returns the voter set if this node is the leader and has no uncommitted change.
    pub fn committed_voter_set(&self) -> Option<&VoterSet> {
        let Role::Leading(leading) = &self.role else {
            return None;
        };

        let voter_set = &self.durable.voter_set;
        (leading.committed == Some(voter_set.id)).then_some(voter_set)
    }

    /// Returns the last position of the leader's log at the time when it committed its voter set.
    pub fn log_at_voter_set_commit(&self) -> Option<LogPosition> {
        match &self.role {
            Role::Leading(leading) => leading.committed.map(|_| leading.log_at_commit),
            _ => None,
        }
    }

    /// Returns the latest voter set that this node has seen. It may not be committed yet.
    pub fn voter_set(&self) -> &VoterSet {
        &self.durable.voter_set
    }

    /// Returns true if this node is in its latest voter set.
    pub fn is_voter(&self) -> bool {
        self.durable.voter_set.voters.contains(&self.me)
    }
}
