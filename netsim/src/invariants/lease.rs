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

    /// Records that node `n` acquired the lease in `term`, and checks L1 and L2. `others` lists the
    /// nodes whose own lease is still valid at this instant.
    pub fn check_acquired(
        &mut self,
        n: usize,
        term: Term,
        others: impl IntoIterator<Item = (usize, Term)>,
    ) -> Option<Violation> {
        let other = others.into_iter().find(|(o, _)| *o != n);
        let before = self.last.replace((term, n));
        if let Some((other, other_term)) = other {
            let text = format!(
                "two leaders at once: n{n} in term {} and n{other} in term {}",
                term.round, other_term.round
            );
            return Some(Violation::new("L1", text));
        }
        let (last, last_leader) = before?;
        (term < last || (term == last && last_leader != n)).then(|| {
            Violation::new(
                "L2",
                format!(
                    "n{n} leads in term {} after n{last_leader} led in term {}",
                    term.round, last.round
                ),
            )
        })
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
        let (before, after) = (last.id, new.id);
        if after <= before {
            return Some(Violation::new(
                "L6",
                format!("voter set committed out of order: {new:?} after {last:?}"),
            ));
        }
        (after.epoch == before.epoch && !majorities_intersect(&last.voters, &new.voters)).then(
            || {
                Violation::new(
                    "L6",
                    format!(
                        "consecutive voter sets have disjoint majorities: {last:?}, then {new:?}"
                    ),
                )
            },
        )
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
    /// The latest grant: its ballot, its expiry in true time, and the voter's generation when it
    /// was given.
    last_grant: Option<(Term, u64, u32)>,
    /// The promise that the voter last reported in its state.
    promised: Option<Term>,
    /// The highest promise that the voter has sent.
    sent: Option<Term>,
}

impl GrantHistory {
    /// Records the grant and the promise that the voter reports at `now`, and checks L3.
    ///
    /// If the generation that gave a grant stops reporting it, the grant was released. If a later
    /// generation does not report it, the voter has forgotten it, and it still binds the voter.
    /// Accepting a proposal does not count as a promise: the proposer has already shown that a
    /// majority promised after all earlier leases expired.
    pub fn observe(
        &mut self,
        voter: usize,
        generation: u32,
        now: u64,
        grant: Option<(Term, u64)>,
        promised: Term,
    ) -> Option<Violation> {
        let before = self.promised.replace(promised);
        let proposed = grant.is_some_and(|(ballot, _)| ballot == promised);
        let conflicting_grant = self
            .last_grant
            .filter(|(granted, until, _)| *until > now && granted.node != promised.node);
        match grant {
            Some((ballot, until)) => self.last_grant = Some((ballot, until, generation)),
            None if self
                .last_grant
                .is_some_and(|(_, _, grant_generation)| grant_generation == generation) =>
            {
                self.last_grant = None
            }
            None => {}
        }
        let (granted, ..) = conflicting_grant
            .filter(|_| before.is_some_and(|before| before < promised) && !proposed)?;
        let text = format!(
            "n{voter} promised round {} while its grant for round {} is still valid",
            promised.round, granted.round
        );
        Some(Violation::new("L3", text))
    }

    /// Records that the voter sent a promise, and checks that it is not lower than an earlier one.
    pub fn check_promise_sent(&mut self, voter: usize, ballot: Term) -> Option<Violation> {
        let before = self
            .sent
            .replace(self.sent.map_or(ballot, |sent| sent.max(ballot)))?;
        let text = || {
            format!(
                "n{voter} promised round {} after it promised round {}",
                ballot.round, before.round
            )
        };
        (before > ballot).then(|| Violation::new("L3", text()))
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
