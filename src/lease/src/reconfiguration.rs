//! Automatic reconfiguration of the voter set by the leader (R6, R8).
//!
//! The leader grows the set with the cluster, replaces failed voters, and shrinks the set when no
//! replacement is available. Nodes can therefore fail one after another without loss of the quorum.
//!
//! A failed voter is removed only after its replacement has become a voter (three voters, then
//! four, then three). Until then the failed voter may return and vote, which matters if another
//! voter has failed undetected. It is removed first only if there is no replacement.
//!
//! Each step adds or removes one voter. A step must be committed (accepted by a majority of the new
//! set) before the next one starts. A step that is not committed soon, or before the lease ends, is
//! reverted: the leader restores the previous voters under a higher id. Nodes may then have the
//! previous set, the attempted set or the restored set. The majorities of all three intersect
//! pairwise, as after any step.

use super::proposer::{Change, Leading, Role};
use super::{Lease, Upkeep};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::invariants;
use peer_model::voter_set::Electorate;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many non-voters of each kind (responsive and silent) receive a trial proposal per round.
const SPARES_TRIED: usize = 4;
/// The smallest number of voters that tolerates the failure of one.
const YOUNG: usize = 3;

/// The liveness of the cluster's members, as reported by the membership layer.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    /// Each member's liveness and the time at which it last changed.
    pub states: BTreeMap<NodeId, (Liveness, Mono)>,
    /// Nodes that were members earlier in this generation but no longer are. Excludes voters that
    /// this node has not learned about yet.
    pub gone: BTreeSet<NodeId>,
}

impl Members {
    /// Replaces the whole view. Members that are missing from `live` count as departed.
    pub fn set_live(&mut self, live: &BTreeMap<NodeId, Liveness>, now: Mono) {
        let before = std::mem::take(&mut self.states);
        let since = |node, state| match before.get(node) {
            Some((old, since)) if *old == state => *since,
            _ => now,
        };
        self.states = live.iter().map(|(node, state)| (*node, (*state, since(node, *state)))).collect();
        self.gone.extend(before.into_keys());
        self.gone.retain(|node| !live.contains_key(node));
    }

    /// Records the liveness of one member, which may be new.
    pub fn saw(&mut self, node: NodeId, state: Liveness, now: Mono) {
        self.gone.remove(&node);
        let known = self.states.entry(node).or_insert((state, now));
        if known.0 != state {
            *known = (state, now);
        }
    }

    /// Returns true unless `node` is known to be down or stopped.
    pub fn may_be_up(&self, node: NodeId) -> bool {
        !matches!(self.states.get(&node), Some((Liveness::Down | Liveness::Away, _)))
    }

    /// Returns the ids of all members, regardless of liveness.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.states.keys().copied()
    }

    /// Returns true once any member has been reported in this generation, even if only this node.
    pub fn are_known(&self) -> bool {
        !self.states.is_empty()
    }

    fn knows(&self, node: NodeId) -> bool {
        self.states.contains_key(&node)
    }

    fn been(&self, node: NodeId, state: Liveness, at_least: Duration, now: Mono) -> bool {
        self.states.get(&node).is_some_and(|(is, since)| *is == state && now.since(*since) >= at_least)
    }
}

/// Returns the desired number of voters for a cluster of `nodes` nodes.
///
/// Two nodes get one voter, because with two voters the failure of either would lose the quorum.
fn target_size(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Add(NodeId),
    Remove(NodeId),
}

/// The inputs from which the leader chooses the next reconfiguration step.
struct Survey<'a> {
    me: NodeId,
    electorate: &'a Electorate,
    members: &'a Members,
    leading: &'a Leading,
    upkeep: Upkeep,
    /// How long a node counts as responsive after it accepted a proposal.
    fresh: Duration,
    now: Mono,
}

impl Survey<'_> {
    /// Returns the time since `node` last accepted a proposal, or since the start of this term.
    fn silence(&self, node: NodeId) -> Duration {
        self.now.since(self.leading.heard.get(&node).copied().unwrap_or(self.leading.began))
    }

    fn answers(&self, node: NodeId) -> bool {
        node == self.me || self.leading.heard.get(&node).is_some_and(|at| self.now.since(*at) <= self.fresh)
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.electorate.voters.contains(&node)
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        let me = self.me;
        self.electorate.voters.iter().copied().filter(move |n| *n != me)
    }

    /// Returns true if `node` was removed from the cluster. Removal is either observed, or inferred
    /// for a node that is not a known member and is silent.
    fn removed(&self, node: NodeId) -> bool {
        let unknown = !self.members.knows(node);
        self.members.gone.contains(&node) || (unknown && self.silence(node) >= self.upkeep.replace_after)
    }

    /// Returns true if `node` has been down for long enough. A voter must also be silent, because
    /// membership may be wrong about a voter that still responds to the leader.
    fn dead(&self, node: NodeId) -> bool {
        let after = self.upkeep.replace_after;
        self.members.been(node, Liveness::Down, after, self.now)
            && (!self.is_voter(node) || self.silence(node) >= after)
    }

    fn mute(&self, node: NodeId) -> bool {
        self.silence(node) >= self.upkeep.replace_mute_after
    }

    /// Returns the cluster size that determines the number of voters. It includes nodes that are
    /// suspect, briefly stopped or only recently down.
    fn lasting(&self) -> usize {
        let unheard_of = self.voters().filter(|n| !self.members.knows(*n) && !self.removed(*n)).count();
        self.members.states.keys().filter(|n| !self.dead(**n)).count() + unheard_of
    }

    fn target(&self) -> usize {
        target_size(self.lasting())
    }

    /// Returns how long a node must have been alive before it is tried as a voter.
    fn admit_after(&self) -> Duration {
        let Upkeep { admit_after, admit_first_after, .. } = self.upkeep;
        if self.electorate.voters.len() < YOUNG { admit_first_after } else { admit_after }
    }

    /// Returns the next time at which a live non-voter becomes old enough to be tried.
    fn next_admitted(&self) -> Option<Mono> {
        let alive =
            self.members.states.iter().filter(|(n, (state, _))| *state == Liveness::Alive && !self.is_voter(**n));
        alive.map(|(_, (_, since))| *since + self.admit_after()).filter(|at| *at > self.now).min()
    }

    /// Returns the non-voters that have been alive for long enough to be tried as voters.
    fn spares(&self) -> Vec<NodeId> {
        let alive = |n: &NodeId| self.members.been(*n, Liveness::Alive, self.admit_after(), self.now);
        self.members.states.keys().copied().filter(|n| !self.is_voter(*n) && alive(n)).collect()
    }

    /// Returns the spares that recently accepted a trial proposal. This proves that their disk
    /// works and that the network works in both directions.
    fn fit_spares(&self) -> Vec<NodeId> {
        self.spares().into_iter().filter(|n| self.answers(*n)).collect()
    }

    /// Returns true if spares should be tried. This starts as soon as a voter is down, so that a
    /// replacement is ready when it is needed.
    fn wants_spares(&self) -> bool {
        let may_be_lost = |n| self.members.been(n, Liveness::Down, Duration::ZERO, self.now) && !self.answers(n);
        self.electorate.voters.len() < self.target()
            || self.voters().any(|n| self.removed(n) || may_be_lost(n) || self.mute(n))
    }

    /// Returns true if a majority of the voter set that results from `step` is responsive.
    fn stands(&self, step: Step) -> bool {
        let mut voters = self.electorate.voters.clone();
        match step {
            Step::Add(node) => voters.insert(node),
            Step::Remove(node) => voters.remove(&node),
        };
        let answering = voters.iter().filter(|n| self.answers(**n)).count();
        answering > voters.len() / 2
    }

    /// Returns the next step towards the desired voter set, if one is needed and safe.
    fn next_step(&self) -> Option<Step> {
        if !self.members.knows(self.me) || !self.is_voter(self.me) {
            return None;
        }
        // A removed node can never vote again, so there is no reason to wait for its replacement.
        let removed = self.voters().find(|n| self.removed(*n)).map(Step::Remove);
        let step = removed.or_else(|| self.finish_pair()).or_else(|| self.replace_lost()).or_else(|| self.resize());
        step.filter(|step| self.stands(*step))
    }

    /// Grows an even-sized set to the next odd size. This takes priority because an even-sized set
    /// tolerates no more failures than the odd size below it.
    fn finish_pair(&self) -> Option<Step> {
        let size = self.electorate.voters.len();
        let wanted = size.is_multiple_of(2) && size < self.target();
        if wanted { self.fit_spares().first().copied().map(Step::Add) } else { None }
    }

    fn lost(&self) -> Option<NodeId> {
        let dead = self.voters().find(|n| self.dead(*n));
        dead.or_else(|| self.voters().find(|n| self.mute(*n)))
    }

    fn replace_lost(&self) -> Option<Step> {
        let lost = self.lost()?;
        if self.electorate.voters.len() > self.target() {
            return Some(Step::Remove(lost));
        }
        let successor = self.fit_spares().first().copied().map(Step::Add);
        // Without a replacement, remove a dead voter but keep one that is alive and unresponsive.
        successor.or_else(|| self.dead(lost).then_some(Step::Remove(lost)))
    }

    fn resize(&self) -> Option<Step> {
        let (size, target) = (self.electorate.voters.len(), self.target());
        if size < target {
            let fit = self.fit_spares();
            // An odd-sized set needs two more voters. Adding only one would reduce availability.
            let enough = if size.is_multiple_of(2) { 1 } else { 2 };
            return if fit.len() >= enough { fit.first().copied().map(Step::Add) } else { None };
        }
        if size > target {
            return self.weakest().map(Step::Remove);
        }
        None
    }

    /// Returns the other voter that is best to remove: an unresponsive one, else one that is not
    /// alive, else the one with the highest id.
    fn weakest(&self) -> Option<NodeId> {
        let alive = |n: NodeId| self.members.been(n, Liveness::Alive, Duration::ZERO, self.now);
        self.voters().min_by_key(|n| (self.answers(*n), alive(*n), std::cmp::Reverse(*n)))
    }
}

impl Lease {
    fn survey(&self, now: Mono) -> Option<Survey<'_>> {
        let Role::Leading(leading) = &self.role else { return None };
        Some(Survey {
            me: self.me,
            electorate: &self.durable.electorate,
            members: &self.members,
            leading,
            upkeep: self.upkeep,
            fresh: self.timing.acceptor,
            now,
        })
    }

    /// Returns the non-voters that also receive the next proposal, as a trial.
    ///
    /// Only a node that accepts is added as a voter. Adding an unresponsive node could lose the
    /// quorum.
    pub(super) fn spares_to_try(&self, now: Mono) -> Vec<NodeId> {
        let Some(survey) = self.survey(now).filter(Survey::wants_spares) else { return Vec::new() };
        let mut spares = survey.spares();
        let (answering, silent): (Vec<_>, Vec<_>) = spares.drain(..).partition(|n| survey.answers(*n));
        // Rotate through the silent spares. Keep including responsive ones so that they stay
        // verified.
        let turn = survey.leading.turn() * SPARES_TRIED % silent.len().max(1);
        let taking_turns = silent.iter().cycle().skip(turn).take(silent.len().min(SPARES_TRIED)).copied();
        answering.into_iter().take(SPARES_TRIED).chain(taking_turns).collect()
    }

    /// Starts the next reconfiguration step, or reverts one that was not committed in time. Returns
    /// true if it sent a proposal.
    pub(super) fn maintain(&mut self, now: Mono) -> bool {
        let patience = self.timing.holder / 3;
        if self.held(now).is_none() {
            return false;
        }
        let Role::Leading(leading) = &self.role else { return false };
        if let Some(change) = &leading.change {
            if is_planted(Bug::ChangesOverlap) {
                return self.step(now);
            }
            let late = now >= change.since + patience;
            let Some(previous) = change.previous.clone().filter(|_| late) else { return false };
            self.take_back(previous, now);
            return true;
        }
        if leading.committed != Some(self.durable.electorate.id)
            || !self.changes_allowed
            || now < leading.no_change_before
        {
            return false;
        }
        if self.step(now) {
            return true;
        }
        self.try_the_next_in_time(now);
        false
    }

    /// Moves the next renewal forward to the moment at which a new spare becomes eligible. Applies
    /// only while there are fewer than three voters.
    fn try_the_next_in_time(&mut self, now: Mono) {
        let young = self.survey(now).filter(|survey| survey.electorate.voters.len() < YOUNG && survey.wants_spares());
        let at = young.and_then(|survey| survey.next_admitted());
        if let (Some(at), Some(leading)) = (at, self.leading()) {
            leading.renew_at = leading.renew_at.min(at);
        }
    }

    fn step(&mut self, now: Mono) -> bool {
        let Some(step) = self.survey(now).and_then(|survey| survey.next_step()) else { return false };
        self.changes_allowed &= !self.gated;
        let previous = self.durable.electorate.voters.clone();
        let mut voters: BTreeSet<NodeId> = previous.clone();
        match step {
            Step::Add(node) => voters.insert(node),
            Step::Remove(node) => voters.remove(&node),
        };
        if is_planted(Bug::WithoutTheOldMajority) && matches!(step, Step::Add(_)) {
            let lost = self.survey(now).and_then(|survey| survey.lost());
            lost.inspect(|lost| _ = voters.remove(lost));
        }
        debug_assert!(
            is_planted(Bug::WithoutTheOldMajority) || invariants::majorities_meet(&previous, &voters),
            "{previous:?} {voters:?}"
        );
        self.change_electorate(voters, Change { since: now, previous: Some(previous) }, now);
        true
    }

    fn take_back(&mut self, previous: BTreeSet<NodeId>, now: Mono) {
        let pause = self.upkeep.replace_after;
        if let Some(leading) = self.leading() {
            leading.no_change_before = now + pause;
        }
        self.change_electorate(previous, Change { since: now, previous: None }, now);
    }
}
