//! Invariants of the leader lease.
//!
//! - L1: two nodes never hold the lease at the same instant of true time.
//! - L2: terms only increase, and each term has one leader.
//! - L3: a voter promises no other candidate while its grant is valid, and its promises only
//!   increase.
//! - L6: voter sets are committed in order, and the majorities of consecutive sets intersect.

use super::Violation;
use peer_model::invariants::majorities_intersect;
use peer_model::record::Term;
use peer_model::voter_set::VoterSet;

/// Tracks the most recent leader, to check L1 and L2.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct LeaderHistory {
    last: Option<(Term, usize)>,
}

impl LeaderHistory {
    /// Returns the term and the node index of the most recent leader.
    pub fn last(&self) -> Option<(Term, usize)> {
        self.last
    }

    /// Records that `node` acquired the lease in `term`, and checks L1 and L2. `others` lists the
    /// nodes whose own lease is still valid at this instant.
    pub fn check_acquired(
        &mut self,
        node: usize,
        term: Term,
        others: impl IntoIterator<Item = (usize, Term)>,
    ) -> Option<Violation> {
        let other_leader = others.into_iter().find(|(other, _)| *other != node);
        let previous = self.last.replace((term, node));

        if let Some((other, other_term)) = other_leader {
            let text = format!(
                "two leaders at once: n{node} in term {} and n{other} in term {}",
                term.round, other_term.round
            );
            return Some(Violation::new("L1", text));
        }

        let (last_term, last_leader) = previous?;
        let is_renewal = term == last_term && node == last_leader;
        if term > last_term || is_renewal {
            return None;
        }

        let text = format!(
            "n{node} leads in term {} after n{last_leader} led in term {}",
            term.round, last_term.round
        );
        Some(Violation::new("L2", text))
    }
}

/// Tracks the most recently committed voter set, to check L6.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct VoterSetHistory {
    last: Option<VoterSet>,
}

impl VoterSetHistory {
    /// Records that a majority of `new` accepted it, and checks L6. Majorities need not intersect
    /// across epochs: an operator forces a new epoch and is responsible for the old voters.
    pub fn check_committed(&mut self, new: &VoterSet) -> Option<Violation> {
        let last = self.last.replace(new.clone())?;

        if new.id <= last.id {
            let text = format!("voter set committed out of order: {new:?} after {last:?}");
            return Some(Violation::new("L6", text));
        }

        if new.id.epoch == last.id.epoch && !majorities_intersect(&last.voters, &new.voters) {
            let text =
                format!("consecutive voter sets have disjoint majorities: {last:?}, then {new:?}");
            return Some(Violation::new("L6", text));
        }

        None
    }

    /// Returns whether the committed voter set has different members than `first`.
    pub fn voters_differ_from(&self, first: &VoterSet) -> bool {
        self.last
            .as_ref()
            .is_some_and(|last| last.voters != first.voters)
    }
}

/// The grants and promises of one voter across all its generations, to check L3.
#[derive(Debug, Default)]
pub struct GrantHistory {
    /// The latest grant, unless it was released.
    last_grant: Option<Grant>,
    /// The promise that the voter last reported in its state.
    promised: Option<Term>,
    /// The highest promise that the voter has sent.
    sent: Option<Term>,
}

/// A grant that a voter has given.
#[derive(Debug, Clone, Copy)]
struct Grant {
    ballot: Term,
    /// The expiry, in true time.
    until: u64,
    /// The voter's generation when it gave the grant.
    generation: u32,
}

impl GrantHistory {
    /// Records the grant and the promise that the voter reports at `now`, and checks L3. `grant` is
    /// a ballot and its expiry in true time.
    pub fn observe(
        &mut self,
        voter: usize,
        generation: u32,
        now: u64,
        grant: Option<(Term, u64)>,
        promised: Term,
    ) -> Option<Violation> {
        let earlier_grant = self.last_grant;
        let earlier_promise = self.promised.replace(promised);
        self.record_grant(grant, generation);

        // Only a new promise can violate the invariant.
        if promised <= earlier_promise? {
            return None;
        }

        // Accepting a proposal does not count as a promise: the proposer has already shown that a
        // majority promised after all earlier leases expired.
        if grant.is_some_and(|(ballot, _)| ballot == promised) {
            return None;
        }

        let earlier_grant = earlier_grant?;
        if earlier_grant.until <= now || earlier_grant.ballot.node == promised.node {
            return None;
        }

        let text = format!(
            "n{voter} promised round {} while its grant for round {} is still valid",
            promised.round, earlier_grant.ballot.round
        );
        Some(Violation::new("L3", text))
    }

    /// Records the grant that the voter reports in `generation`.
    fn record_grant(&mut self, reported: Option<(Term, u64)>, generation: u32) {
        if let Some((ballot, until)) = reported {
            self.last_grant = Some(Grant {
                ballot,
                until,
                generation,
            });
            return;
        }

        // If the generation that gave a grant stops reporting it, the grant was released. If a
        // later generation does not report it, the voter has forgotten it, but is still bound.
        if self
            .last_grant
            .is_some_and(|grant| grant.generation == generation)
        {
            self.last_grant = None;
        }
    }

    /// Records that the voter sent a promise, and checks that it is not lower than an earlier one.
    pub fn check_promise_sent(&mut self, voter: usize, ballot: Term) -> Option<Violation> {
        if let Some(highest) = self.sent
            && highest > ballot
        {
            let text = format!(
                "n{voter} promised round {} after it promised round {}",
                ballot.round, highest.round
            );
            return Some(Violation::new("L3", text));
        }

        self.sent = Some(ballot);
        None
    }

    /// Forgets the voter's promises because its disk was restored from a snapshot or lost. The
    /// voter cannot remember them, and must not vote until it has recovered.
    pub fn on_disk_lost(&mut self) {
        self.promised = None;
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;

    fn ballot(round: u64, node: u128) -> Term {
        Term {
            round,
            node: NodeId::from_u128(node),
        }
    }

    fn invariant_id(violation: Option<Violation>) -> Option<&'static str> {
        violation.map(|v| v.invariant)
    }

    #[test]
    fn grant_still_binds_voter_after_restart() {
        for (generation, grant) in [(1, Some((ballot(5, 1), 40))), (2, None)] {
            let mut grants = GrantHistory::default();
            assert_eq!(
                invariant_id(grants.observe(0, 1, 10, Some((ballot(5, 1), 40)), ballot(5, 1))),
                None
            );
            assert_eq!(
                invariant_id(grants.observe(0, generation, 20, grant, ballot(5, 1))),
                None
            );
            assert_eq!(
                invariant_id(grants.observe(0, generation, 30, grant, ballot(6, 2))),
                Some("L3"),
                "generation {generation}"
            );
            assert_eq!(
                invariant_id(grants.observe(0, generation, 50, None, ballot(7, 3))),
                None,
                "the grant has expired"
            );
        }
    }

    #[test]
    fn released_grant_allows_new_promise() {
        let mut grants = GrantHistory::default();
        grants.observe(0, 1, 10, Some((ballot(5, 1), 40)), ballot(5, 1));
        grants.observe(0, 1, 15, None, ballot(5, 1));
        assert_eq!(grants.observe(0, 1, 20, None, ballot(6, 2)), None);
    }

    #[test]
    fn lower_promise_after_higher_violates_l3() {
        let mut grants = GrantHistory::default();
        assert_eq!(
            invariant_id(grants.check_promise_sent(0, ballot(5, 1))),
            None
        );
        assert_eq!(
            invariant_id(grants.check_promise_sent(0, ballot(5, 1))),
            None,
            "the same promise may be sent again"
        );
        assert_eq!(
            invariant_id(grants.check_promise_sent(0, ballot(4, 2))),
            Some("L3")
        );
    }
}
