//! The invariants of the command log, and the record of the past that they are checked against.

use crate::invariants::Violation;
use crate::model_check::properties::MAJORITIES_INTERSECT;
use crate::model_check::state::format_term;
use peer_command_log::Outcome;
use peer_model::command_log::{Entry, LeaderTerm, LogPosition};
use peer_model::ids::{CommandId, NodeId};
use peer_model::invariants::majorities_intersect;
use peer_model::record::Term;
use peer_model::voter_set::{VoterSet, VoterSetId};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

pub const ONE_LEADER_PER_TERM: &str = "a term has one leader, which is elected once";
pub const SAME_ENTRIES: &str = "all nodes apply the same entries in the same order";
pub const LEADER_HAS_ENTRIES: &str = "a committed entry is in the log of every later leader";
pub const AT_MOST_ONCE: &str = "a command is decided at most once";
pub const DECIDED_ON_PREDECESSOR: &str = "a command is decided on the state just before its entry";
pub const OUTCOME_IS_TRUE: &str = "a client gets the reply of the entry that decides its command";
pub const BARRIER_COVERS_COMMITS: &str =
    "a barrier covers every entry that was committed before it";
pub const VOTER_SETS_INTERSECT: &str = MAJORITIES_INTERSECT;

/// The first token for barriers. A command's token is its number.
const FIRST_BARRIER_TOKEN: u64 = 1_000;

/// An event that a scenario is meant to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Two nodes are elected at the same time.
    LeasesOverlap,
    /// A leader commits an entry of an earlier term.
    InheritedEntryCommitted,
    /// A client receives the refusal of its command.
    CommandRefused,
    /// A client receives a reply that a leader of an earlier term decided.
    ReplyAcrossTerms,
    /// A barrier passes.
    BarrierPassed,
    /// A node installs a snapshot.
    SnapshotInstalled,
    /// A leader reverts a change of the voter set, and commits the result.
    RevertCommitted,
    /// A set with one voter is committed after a larger one.
    ShrunkToOneVoter,
    /// A voter set without the first leader is committed.
    FirstLeaderRetired,
    /// A node that has restarted is elected.
    RestartedNodeLeads,
}

/// The result of the model's state machine for one command.
pub struct Decision {
    pub reply: Vec<u8>,
    pub changes: Vec<u8>,
}

/// An entry that some node has applied.
#[derive(Clone, Hash)]
struct Committed {
    entry: Arc<Entry>,
    /// The term of the node that applied the entry first, which is the leader that committed it.
    term: LeaderTerm,
}

/// What has happened on the path to a state.
#[derive(Clone, Default)]
pub struct History {
    committed: Arc<Vec<Committed>>,
    terms: Arc<BTreeSet<Term>>,
    voter_sets: Arc<BTreeMap<VoterSetId, BTreeSet<NodeId>>>,
    /// The number of committed entries at the start of each barrier that has not passed.
    barriers: BTreeMap<u64, u64>,
    /// The reached goals, as bits. They do not affect the future, so they are not hashed.
    goals: u16,
    /// The first violation.
    pub violation: Option<Arc<Violation>>,
}

impl Hash for History {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.committed, &self.terms, &self.barriers).hash(hasher);
        self.violation.is_some().hash(hasher);

        // The first set of each term follows from the terms, unless the voters have changed.
        if self.voter_sets.keys().any(|id| id.version > 0) {
            self.voter_sets.hash(hasher);
        }
    }
}

/// Returns the id of the command with this number.
pub fn command_id(number: u64) -> CommandId {
    CommandId::from_u128(u128::from(number) + 1)
}

impl History {
    /// Returns the number of terms that have had a leader.
    pub fn terms(&self) -> usize {
        self.terms.len()
    }

    /// Returns the first `count` committed entries.
    pub fn entries(&self, count: u64) -> impl Iterator<Item = &Entry> {
        let committed = self.committed.iter().take(count as usize);
        committed.map(|committed| &*committed.entry)
    }

    pub fn reach(&mut self, goal: Goal) {
        self.goals |= 1 << goal as u16;
    }

    pub fn has_reached(&self, goal: Goal) -> bool {
        self.goals & 1 << goal as u16 != 0
    }

    /// Returns true unless the path has violated `invariant`.
    pub fn satisfies(&self, invariant: &str) -> bool {
        let violation = self.violation.as_ref();
        violation.is_none_or(|violation| violation.invariant != invariant)
    }

    fn fail(&mut self, invariant: &'static str, message: String) {
        if self.violation.is_none() {
            self.violation = Some(Arc::new(Violation::new(invariant, message)));
        }
    }

    fn entry_at(&self, index: u64) -> Option<&Committed> {
        self.committed.get(index.checked_sub(1)? as usize)
    }

    /// Decides a command on the state after `applied` entries. Only the first command succeeds. The
    /// reply names the state.
    pub fn decide(&self, applied: u64) -> Decision {
        let is_first = self.entries(applied).all(|entry| entry.decision.is_none());

        Decision {
            reply: applied.to_le_bytes().to_vec(),
            changes: if is_first { vec![1] } else { Vec::new() },
        }
    }

    /// Records the start of the barrier with this number, and returns its token.
    pub fn start_barrier(&mut self, number: u8) -> u64 {
        let token = FIRST_BARRIER_TOKEN + u64::from(number);
        self.barriers.insert(token, self.committed.len() as u64);
        token
    }

    pub fn check_acquired(&mut self, node: usize, term: Term) {
        let is_new = Arc::make_mut(&mut self.terms).insert(term);
        if !is_new {
            let text = format!("n{node} is elected in the used term {}", format_term(term));
            self.fail(ONE_LEADER_PER_TERM, text);
        }
    }

    /// Checks that the log of the leader of `term` reaches the entries that earlier terms have
    /// committed. If it has other entries in their place, its first commit violates `SAME_ENTRIES`.
    pub fn check_leader(&mut self, node: usize, term: LeaderTerm, last: LogPosition) {
        let newest = self
            .committed
            .iter()
            .rfind(|committed| committed.term < term);
        let Some(position) = newest.map(|committed| committed.entry.position) else {
            return;
        };

        if last < position || last.index < position.index {
            let text = format!("the leader n{node} lacks entry {}", position.index);
            self.fail(LEADER_HAS_ENTRIES, text);
        }
    }

    /// Checks an entry that `node` applies in `term`, after `applied` other entries.
    pub fn check_applied(
        &mut self,
        node: usize,
        applied: u64,
        entry: &Arc<Entry>,
        term: LeaderTerm,
    ) {
        let index = entry.position.index;
        if index != applied + 1 {
            let text = format!("n{node} applies entry {index} after entry {applied}");
            self.fail(SAME_ENTRIES, text);
            return;
        }

        match self.entry_at(index) {
            None => self.commit(entry, term),
            Some(known) if known.entry == *entry => {}
            Some(_) => self.fail(
                SAME_ENTRIES,
                format!("n{node} applies another entry {index}"),
            ),
        }
    }

    fn commit(&mut self, entry: &Arc<Entry>, term: LeaderTerm) {
        let index = entry.position.index;
        if let Some(decision) = &entry.decision {
            let is_repeated = self
                .entries(index)
                .filter_map(|earlier| earlier.decision.as_ref())
                .any(|earlier| earlier.command == decision.command);
            if is_repeated {
                self.fail(AT_MOST_ONCE, format!("entry {index} repeats a command"));
            }

            let expected = self.decide(index - 1);
            if decision.reply != expected.reply || entry.changes != expected.changes {
                let text = format!("entry {index} was decided on another state");
                self.fail(DECIDED_ON_PREDECESSOR, text);
            }
        }

        if entry.position.term < term {
            self.reach(Goal::InheritedEntryCommitted);
        }
        let entry = Arc::clone(entry);
        Arc::make_mut(&mut self.committed).push(Committed { entry, term });
    }

    /// Checks a snapshot. `has_its_state` is true if its pages belong to `position`.
    pub fn check_installed(&mut self, node: usize, position: LogPosition, has_its_state: bool) {
        let known = self.entry_at(position.index);
        let is_committed = known.is_some_and(|known| known.entry.position == position);

        if !is_committed || !has_its_state {
            let text = format!("n{node} installs a wrong snapshot at {}", position.index);
            self.fail(SAME_ENTRIES, text);
        }
    }

    pub fn check_barrier(&mut self, node: usize, token: u64, applied: u64) {
        self.reach(Goal::BarrierPassed);

        let required = self.barriers.remove(&token).unwrap_or(u64::MAX);
        if applied < required {
            let text = format!("a barrier on n{node} passes at entry {applied} of {required}");
            self.fail(BARRIER_COVERS_COMMITS, text);
        }
    }

    /// Checks the outcome of the command with the number `token`. Together with `AT_MOST_ONCE`,
    /// this shows that a refused command never applies.
    pub fn check_outcome(&mut self, node: usize, token: u64, outcome: &Outcome, applied: u64) {
        let Some(committed) = self.entry_with_outcome(token, outcome, applied).cloned() else {
            let text = format!("command {token} on n{node} ends with {outcome:?}");
            self.fail(OUTCOME_IS_TRUE, text);
            return;
        };

        if committed.entry.changes.is_empty() {
            self.reach(Goal::CommandRefused);
        }
        if committed.entry.position.term < committed.term {
            self.reach(Goal::ReplyAcrossTerms);
        }
    }

    /// Returns the entry among the first `applied` that has this outcome for the command `number`.
    fn entry_with_outcome(
        &self,
        number: u64,
        outcome: &Outcome,
        applied: u64,
    ) -> Option<&Committed> {
        // No log in the model is long enough to forget a reply.
        let Outcome::Decided { index, reply } = outcome else {
            return None;
        };

        let committed = self.entry_at(*index).filter(|_| *index <= applied)?;
        let decision = committed.entry.decision.as_ref()?;
        (decision.command == command_id(number) && decision.reply == *reply).then_some(committed)
    }

    /// Checks L6. Leases overlap, so a deposed leader can be the last to learn of its commit. The
    /// sets are therefore compared in the order of their ids.
    pub fn check_voter_set(&mut self, new: &VoterSet) {
        let sets = Arc::clone(&self.voter_sets);
        let previous = sets.range(..new.id).next_back();
        let next = sets.range(new.id..).next();

        for (_, other) in previous.into_iter().chain(next) {
            if !majorities_intersect(other, &new.voters) {
                let text = format!("{new:?} is committed next to {other:?}");
                self.fail(VOTER_SETS_INTERSECT, text);
            }
        }

        if let Some((id, voters)) = previous {
            if id.term == new.id.term && *voters == new.voters {
                self.reach(Goal::RevertCommitted);
            }
            if voters.len() > 1 && new.voters.len() == 1 {
                self.reach(Goal::ShrunkToOneVoter);
            }
        }
        if self
            .terms
            .first()
            .is_some_and(|first| !new.voters.contains(&first.node))
        {
            self.reach(Goal::FirstLeaderRetired);
        }

        Arc::make_mut(&mut self.voter_sets).insert(new.id, new.voters.clone());
    }
}
