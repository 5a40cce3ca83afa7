//! Automatic reconfiguration of the voter set by the leader (R6, R8).
//!
//! The leader grows the set with the cluster, replaces failed voters, and shrinks the set when no
//! replacement is available. Nodes can therefore fail one after another without loss of the quorum,
//! until two remain. Three voters become fewer only when an operator removes one of them from the
//! cluster. A *spare* is a live non-voter that could become a voter.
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

use super::proposer::{Leading, PendingChange, Role};
use super::{Lease, ReconfigTimeouts};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::invariants;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How many non-voters of each kind (responsive and silent) receive a trial proposal per round.
const SPARES_PER_ROUND: usize = 4;
/// The smallest number of voters that tolerates the failure of one.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;

/// The liveness of the cluster's members, as reported by the membership layer.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    /// Each member's liveness and the time at which it last changed.
    pub states: BTreeMap<NodeId, (Liveness, MonoTime)>,
    /// Nodes that were members earlier in this generation but no longer are. Excludes voters that
    /// this node has not learned about yet.
    pub departed: BTreeSet<NodeId>,
    /// The workers, which may include this node. They are not in `states`.
    pub workers: BTreeSet<NodeId>,
}

impl Members {
    /// Records the liveness of one member, which may be new, or its departure.
    pub fn update(&mut self, node: NodeId, state: Option<Liveness>, now: MonoTime) {
        let state = state.filter(|_| !self.workers.contains(&node));
        let Some(state) = state else {
            return self
                .departed
                .extend(self.states.remove(&node).map(|_| node));
        };
        self.departed.remove(&node);
        let entry = self.states.entry(node).or_insert((state, now));
        if entry.0 != state {
            *entry = (state, now);
        }
    }

    /// Returns true unless `node` is known to be down, stopped or a worker.
    pub fn may_be_up(&self, node: NodeId) -> bool {
        !self.workers.contains(&node)
            && !matches!(
                self.states.get(&node),
                Some((Liveness::Down | Liveness::Away, _))
            )
    }

    /// Returns the ids of all members, regardless of liveness.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.states.keys().copied()
    }

    /// Returns true once any member has been reported in this generation, even if only this node.
    pub fn are_known(&self) -> bool {
        !self.states.is_empty()
    }

    fn contains(&self, node: NodeId) -> bool {
        self.states.contains_key(&node)
    }

    fn has_been(&self, node: NodeId, state: Liveness, at_least: Duration, now: MonoTime) -> bool {
        self.states
            .get(&node)
            .is_some_and(|(current, since)| *current == state && now.since(*since) >= at_least)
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
struct ReconfigPlanner<'a> {
    me: NodeId,
    voter_set: &'a VoterSet,
    members: &'a Members,
    /// The nodes that operators are known to have removed from the cluster.
    removed: &'a BTreeSet<NodeId>,
    leading: &'a Leading,
    timeouts: ReconfigTimeouts,
    /// How long a node counts as responsive after it accepted a proposal.
    responsive_window: Duration,
    now: MonoTime,
}

impl ReconfigPlanner<'_> {
    /// Returns the time since `node` last accepted a proposal, or since the start of this term.
    fn silence(&self, node: NodeId) -> Duration {
        self.now.since(
            self.leading
                .last_accepted
                .get(&node)
                .copied()
                .unwrap_or(self.leading.started_at),
        )
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        node == self.me
            || self
                .leading
                .last_accepted
                .get(&node)
                .is_some_and(|at| self.now.since(*at) <= self.responsive_window)
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.voter_set.voters.contains(&node)
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        let me = self.me;
        self.voter_set
            .voters
            .iter()
            .copied()
            .filter(move |n| *n != me)
    }

    /// Returns true if `node` was removed from the cluster or demoted. Removal is either observed, or
    /// inferred for a node that is not a known member and is silent. The last three voters need proof.
    fn is_removed(&self, node: NodeId) -> bool {
        if self.members.workers.contains(&node) {
            return true;
        }
        let is_presumed =
            !self.members.contains(node) && self.silence(node) >= self.timeouts.replace_after;
        self.members.departed.contains(&node)
            || self.removed.contains(&node)
            || (is_presumed && !self.is_minimal())
    }

    /// Returns true if the set would no longer tolerate a failure if it lost a voter.
    fn is_minimal(&self) -> bool {
        self.voter_set.voters.len() == MIN_FAULT_TOLERANT_VOTERS
    }

    /// Returns true if `node` has been down for long enough. A voter must also be silent, because
    /// membership may be wrong about a voter that still responds to the leader.
    fn is_dead(&self, node: NodeId) -> bool {
        let after = self.timeouts.replace_after;
        self.members.has_been(node, Liveness::Down, after, self.now)
            && (!self.is_voter(node) || self.silence(node) >= after)
    }

    fn is_silent_too_long(&self, node: NodeId) -> bool {
        self.silence(node) >= self.timeouts.replace_unresponsive_after
    }

    /// Returns the cluster size that determines the number of voters. It includes nodes that are
    /// suspect, briefly stopped or only recently down.
    fn stable_cluster_size(&self) -> usize {
        let unknown_voters = self
            .other_voters()
            .filter(|n| !self.members.contains(*n) && !self.is_removed(*n))
            .count();
        self.members
            .states
            .keys()
            .filter(|n| !self.is_dead(**n))
            .count()
            + unknown_voters
    }

    /// Returns the desired number of voters. Failures never reduce it below three, because a single
    /// disk would then acknowledge writes, and a failed voter that returns could not restore the
    /// quorum.
    fn target(&self) -> usize {
        let is_fault_tolerant = self.voter_set.voters.len() >= MIN_FAULT_TOLERANT_VOTERS;
        target_size(self.stable_cluster_size()).max(if is_fault_tolerant {
            MIN_FAULT_TOLERANT_VOTERS
        } else {
            1
        })
    }

    /// Returns how long a node must have been alive before it is tried as a voter.
    fn admit_after(&self) -> Duration {
        let ReconfigTimeouts {
            admit_after,
            bootstrap_admit_after,
            ..
        } = self.timeouts;
        if self.voter_set.voters.len() < MIN_FAULT_TOLERANT_VOTERS {
            bootstrap_admit_after
        } else {
            admit_after
        }
    }

    /// Returns the next time at which a live non-voter becomes old enough to be tried.
    fn next_admission_time(&self) -> Option<MonoTime> {
        let alive = self
            .members
            .states
            .iter()
            .filter(|(n, (state, _))| *state == Liveness::Alive && !self.is_voter(**n));
        alive
            .map(|(_, (_, since))| *since + self.admit_after())
            .filter(|at| *at > self.now)
            .min()
    }

    /// Returns the non-voters that have been alive for long enough to be tried as voters.
    fn spares(&self) -> Vec<NodeId> {
        let alive = |n: &NodeId| {
            self.members
                .has_been(*n, Liveness::Alive, self.admit_after(), self.now)
        };
        self.members
            .states
            .keys()
            .copied()
            .filter(|n| !self.is_voter(*n) && alive(n))
            .collect()
    }

    /// Returns the spares that recently accepted a trial proposal. This proves that their disk
    /// works and that the network works in both directions.
    fn verified_spares(&self) -> Vec<NodeId> {
        self.spares()
            .into_iter()
            .filter(|n| self.is_responsive(*n))
            .collect()
    }

    /// Returns true if spares should be tried. This starts as soon as a voter is down, so that a
    /// replacement is ready when it is needed.
    fn needs_spares(&self) -> bool {
        let may_have_failed = |n| {
            self.members
                .has_been(n, Liveness::Down, Duration::ZERO, self.now)
                && !self.is_responsive(n)
        };
        self.voter_set.voters.len() < self.target()
            || self
                .other_voters()
                .any(|n| self.is_removed(n) || may_have_failed(n) || self.is_silent_too_long(n))
    }

    /// Returns true if a majority of the voter set that results from `step` is responsive.
    fn keeps_quorum(&self, step: Step) -> bool {
        let mut voters = self.voter_set.voters.clone();
        match step {
            Step::Add(node) => voters.insert(node),
            Step::Remove(node) => voters.remove(&node),
        };
        let responsive = voters.iter().filter(|n| self.is_responsive(**n)).count();
        responsive > voters.len() / 2
    }

    /// Returns the next step towards the desired voter set, if one is needed and safe.
    fn next_step(&self) -> Option<Step> {
        if !self.members.contains(self.me) || !self.is_voter(self.me) {
            return None;
        }
        // A removed node can never vote again, so there is no reason to wait for its replacement.
        let removal = self
            .other_voters()
            .find(|n| self.is_removed(*n))
            .map(Step::Remove);
        let step = removal
            .or_else(|| self.grow_to_odd_size())
            .or_else(|| self.replace_failed_voter())
            .or_else(|| self.resize());
        step.filter(|step| self.keeps_quorum(*step))
    }

    /// Grows an even-sized set to the next odd size. This takes priority because an even-sized set
    /// tolerates no more failures than the odd size below it.
    fn grow_to_odd_size(&self) -> Option<Step> {
        let size = self.voter_set.voters.len();
        let should_grow = size.is_multiple_of(2) && size < self.target();
        if should_grow {
            self.verified_spares().first().copied().map(Step::Add)
        } else {
            None
        }
    }

    fn failed_voter(&self) -> Option<NodeId> {
        let dead = self.other_voters().find(|n| self.is_dead(*n));
        dead.or_else(|| self.other_voters().find(|n| self.is_silent_too_long(*n)))
    }

    fn replace_failed_voter(&self) -> Option<Step> {
        let failed_voter = self.failed_voter()?;
        if self.voter_set.voters.len() > self.target() {
            return Some(Step::Remove(failed_voter));
        }
        let replacement = self.verified_spares().first().copied().map(Step::Add);
        // Without a replacement, remove a dead voter but keep one that is alive and unresponsive.
        let may_remove = self.is_dead(failed_voter) && !self.is_minimal();
        replacement.or_else(|| may_remove.then_some(Step::Remove(failed_voter)))
    }

    fn resize(&self) -> Option<Step> {
        let (size, target) = (self.voter_set.voters.len(), self.target());
        if size < target {
            let verified = self.verified_spares();
            // An odd-sized set needs two more voters. Adding only one would reduce availability.
            let required = if size.is_multiple_of(2) { 1 } else { 2 };
            return if verified.len() >= required {
                verified.first().copied().map(Step::Add)
            } else {
                None
            };
        }
        if size > target {
            return self.voter_to_remove().map(Step::Remove);
        }
        None
    }

    /// Returns the other voter that is best to remove: an unresponsive one, else one that is not
    /// alive, else the one with the highest id.
    fn voter_to_remove(&self) -> Option<NodeId> {
        let alive = |n: NodeId| {
            self.members
                .has_been(n, Liveness::Alive, Duration::ZERO, self.now)
        };
        self.other_voters()
            .min_by_key(|n| (self.is_responsive(*n), alive(*n), std::cmp::Reverse(*n)))
    }
}

impl Lease {
    fn reconfig_planner(&self, now: MonoTime) -> Option<ReconfigPlanner<'_>> {
        let Role::Leading(leading) = &self.role else {
            return None;
        };
        Some(ReconfigPlanner {
            me: self.me,
            voter_set: &self.durable.voter_set,
            members: &self.members,
            removed: &self.removed,
            leading,
            timeouts: self.reconfig_timeouts,
            responsive_window: self.timing.grant_duration,
            now,
        })
    }

    /// Returns the non-voters that also receive the next proposal, as a trial.
    ///
    /// Only a node that accepts is added as a voter. Adding an unresponsive node could lose the
    /// quorum.
    pub(super) fn spares_to_try(&self, now: MonoTime) -> Vec<NodeId> {
        let Some(planner) = self
            .reconfig_planner(now)
            .filter(ReconfigPlanner::needs_spares)
        else {
            return Vec::new();
        };
        let mut spares = planner.spares();
        let (responsive, silent): (Vec<_>, Vec<_>) =
            spares.drain(..).partition(|n| planner.is_responsive(*n));
        // Rotate through the silent spares. Keep including responsive ones so that they stay
        // verified.
        let offset = planner.leading.proposal_count() * SPARES_PER_ROUND % silent.len().max(1);
        let rotating = silent
            .iter()
            .cycle()
            .skip(offset)
            .take(silent.len().min(SPARES_PER_ROUND))
            .copied();
        responsive
            .into_iter()
            .take(SPARES_PER_ROUND)
            .chain(rotating)
            .collect()
    }

    /// Starts the next reconfiguration step, or reverts one that was not committed in time. Returns
    /// true if it sent a proposal.
    pub(super) fn reconfigure(&mut self, now: MonoTime) -> bool {
        let commit_timeout = self.timing.lease_duration / 3;
        if self.held_term(now).is_none() {
            return false;
        }
        let Role::Leading(leading) = &self.role else {
            return false;
        };
        if let Some(change) = &leading.change {
            if is_injected(Bug::OverlappingVoterChanges) {
                return self.start_next_step(now);
            }
            let timed_out = now >= change.since + commit_timeout;
            let Some(previous) = change.previous.clone().filter(|_| timed_out) else {
                return false;
            };
            self.revert_step(previous, now);
            return true;
        }
        if leading.committed != Some(self.durable.voter_set.id)
            || !self.changes_allowed
            || now < leading.no_change_before
        {
            return false;
        }
        if self.start_next_step(now) {
            return true;
        }
        self.schedule_early_trial(now);
        false
    }

    /// Moves the next renewal forward to the moment at which a new spare becomes eligible. Applies
    /// only while there are fewer than three voters.
    fn schedule_early_trial(&mut self, now: MonoTime) {
        let growing = self.reconfig_planner(now).filter(|planner| {
            planner.voter_set.voters.len() < MIN_FAULT_TOLERANT_VOTERS && planner.needs_spares()
        });
        let at = growing.and_then(|planner| planner.next_admission_time());
        if let (Some(at), Some(leading)) = (at, self.leading()) {
            leading.renew_at = leading.renew_at.min(at);
        }
    }

    fn start_next_step(&mut self, now: MonoTime) -> bool {
        let Some(step) = self
            .reconfig_planner(now)
            .and_then(|planner| planner.next_step())
        else {
            return false;
        };
        self.changes_allowed &= !self.changes_gated;
        let previous = self.durable.voter_set.voters.clone();
        let mut voters: BTreeSet<NodeId> = previous.clone();
        match step {
            Step::Add(node) => voters.insert(node),
            Step::Remove(node) => voters.remove(&node),
        };
        if is_injected(Bug::SingleStepVoterSwap) && matches!(step, Step::Add(_)) {
            let failed_voter = self
                .reconfig_planner(now)
                .and_then(|planner| planner.failed_voter());
            failed_voter.inspect(|failed_voter| _ = voters.remove(failed_voter));
        }
        debug_assert!(
            is_injected(Bug::SingleStepVoterSwap)
                || invariants::majorities_intersect(&previous, &voters),
            "{previous:?} {voters:?}"
        );
        self.change_voter_set(
            voters,
            PendingChange {
                since: now,
                previous: Some(previous),
            },
            now,
        );
        true
    }

    fn revert_step(&mut self, previous: BTreeSet<NodeId>, now: MonoTime) {
        let pause = self.reconfig_timeouts.replace_after;
        if let Some(leading) = self.leading() {
            leading.no_change_before = now + pause;
        }
        self.change_voter_set(
            previous,
            PendingChange {
                since: now,
                previous: None,
            },
            now,
        );
    }
}
