//! Invariants of the leader lease.
//!
//! - L1: two nodes never hold the lease at the same instant of true time.
//! - L2: terms only increase, and each term has one leader.
//! - L3: a voter promises no other candidate while its grant is valid, and its promises only
//!   increase.
//! - L6: voter sets are committed in order, and the majorities of consecutive sets intersect.

use super::Breach;
use peer_model::invariants::majorities_meet;
use peer_model::voter_set::Electorate;
use peer_model::record::Term;

/// Tracks the most recent leader, to check L1 and L2.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Holders {
    last: Option<(Term, usize)>,
}

impl Holders {
    /// Returns the term and the node index of the most recent leader.
    pub fn last(&self) -> Option<(Term, usize)> {
        self.last
    }

    /// Records that node `n` acquired the lease in `term`, and checks L1 and L2. `others` lists the
    /// nodes whose own lease is still valid at this instant.
    pub fn begins(&mut self, n: usize, term: Term, others: impl IntoIterator<Item = (usize, Term)>) -> Option<Breach> {
        let other = others.into_iter().find(|(o, _)| *o != n);
        let before = self.last.replace((term, n));
        if let Some((other, theirs)) = other {
            let text =
                format!("two leaders at once: n{n} in term {} and n{other} in term {}", term.round, theirs.round);
            return Some(Breach::of("L1", text));
        }
        let (last, who) = before?;
        (term < last || (term == last && who != n)).then(|| {
            Breach::of("L2", format!("n{n} leads in term {} after n{who} led in term {}", term.round, last.round))
        })
    }
}

/// Tracks the most recently committed voter set, to check L6.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Electorates {
    last: Option<Electorate>,
}

impl Electorates {
    /// Records that a majority of `new` accepted it, and checks L6. Majorities need not intersect
    /// across epochs: an operator forces a new epoch and is responsible for the old voters.
    pub fn comes_into_force(&mut self, new: &Electorate) -> Option<Breach> {
        let last = self.last.replace(new.clone())?;
        let (before, after) = (last.id, new.id);
        if after <= before {
            return Some(Breach::of("L6", format!("voter set committed out of order: {new:?} after {last:?}")));
        }
        (after.epoch == before.epoch && !majorities_meet(&last.voters, &new.voters)).then(|| {
            Breach::of("L6", format!("consecutive voter sets have disjoint majorities: {last:?}, then {new:?}"))
        })
    }

    /// Returns whether the committed voter set has different members than `first`.
    pub fn differ_from(&self, first: &Electorate) -> bool {
        self.last.as_ref().is_some_and(|last| last.voters != first.voters)
    }
}

/// The grants and promises of one voter across all its generations, to check L3.
#[derive(Debug, Default)]
pub struct Grants {
    /// The latest grant: its ballot, its expiry in true time, and the voter's generation when it
    /// was given.
    given: Option<(Term, u64, u32)>,
    promised: Option<Term>,
    /// The highest promise that the voter has sent.
    sent: Option<Term>,
}

impl Grants {
    /// Records the grant and the promise that the voter reports at `now`, and checks L3.
    ///
    /// If the generation that gave a grant stops reporting it, the grant was released. If a later
    /// generation does not report it, the voter has forgotten it, and it still binds the voter.
    /// Accepting a proposal does not count as a promise: the proposer has already shown that a
    /// majority promised after all earlier leases expired.
    pub fn see(
        &mut self,
        voter: usize,
        life: u32,
        now: u64,
        grant: Option<(Term, u64)>,
        promised: Term,
    ) -> Option<Breach> {
        let before = self.promised.replace(promised);
        let proposed = grant.is_some_and(|(ballot, _)| ballot == promised);
        let lives = self.given.filter(|(granted, until, _)| *until > now && granted.node != promised.node);
        match grant {
            Some((ballot, until)) => self.given = Some((ballot, until, life)),
            None if self.given.is_some_and(|(_, _, given_in)| given_in == life) => self.given = None,
            None => {}
        }
        let (granted, ..) = lives.filter(|_| before.is_some_and(|before| before < promised) && !proposed)?;
        let text = format!(
            "n{voter} promised round {} while its grant for round {} is still valid",
            promised.round, granted.round
        );
        Some(Breach::of("L3", text))
    }

    /// Records that the voter sent a promise, and checks that it is not lower than an earlier one.
    pub fn sends(&mut self, voter: usize, ballot: Term) -> Option<Breach> {
        let before = self.sent.replace(self.sent.map_or(ballot, |sent| sent.max(ballot)))?;
        let text = || format!("n{voter} promised round {} after it promised round {}", ballot.round, before.round);
        (before > ballot).then(|| Breach::of("L3", text()))
    }

    /// Forgets the voter's promises because its disk was restored from a snapshot or lost. The
    /// voter cannot remember them, and must not vote until it has recovered.
    pub fn disk_was_lost(&mut self) {
        self.promised = None;
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;

    fn ballot(round: u64, node: u128) -> Term {
        Term { round, node: NodeId::from_u128(node) }
    }

    fn law(breach: Option<Breach>) -> Option<&'static str> {
        breach.map(|b| b.law)
    }

    #[test]
    fn a_grant_binds_the_next_life_too() {
        for (life, grant) in [(1, Some((ballot(5, 1), 40))), (2, None)] {
            let mut grants = Grants::default();
            assert_eq!(law(grants.see(0, 1, 10, Some((ballot(5, 1), 40)), ballot(5, 1))), None);
            assert_eq!(law(grants.see(0, life, 20, grant, ballot(5, 1))), None);
            assert_eq!(law(grants.see(0, life, 30, grant, ballot(6, 2))), Some("L3"), "generation {life}");
            assert_eq!(law(grants.see(0, life, 50, None, ballot(7, 3))), None, "the grant has expired");
        }
    }

    #[test]
    fn a_grant_that_was_released_binds_nobody() {
        let mut grants = Grants::default();
        grants.see(0, 1, 10, Some((ballot(5, 1), 40)), ballot(5, 1));
        grants.see(0, 1, 15, None, ballot(5, 1));
        assert_eq!(grants.see(0, 1, 20, None, ballot(6, 2)), None);
    }

    #[test]
    fn promises_that_left_only_rise() {
        let mut grants = Grants::default();
        assert_eq!(law(grants.sends(0, ballot(5, 1))), None);
        assert_eq!(law(grants.sends(0, ballot(5, 1))), None, "the same promise may be sent again");
        assert_eq!(law(grants.sends(0, ballot(4, 2))), Some("L3"));
    }
}
