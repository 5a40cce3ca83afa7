//! The choice of the next change of the voter set, and of the spares to try. It changes no state.
//!
//! The leader regularly sends proposals to renew its lease, and judges nodes by their responses:
//!
//! - A node is *responsive* if it has recently accepted a proposal, and *silent* otherwise.
//! - A voter is *dead* once it has been both down and silent for a while.
//! - A spare is *verified* once it has accepted a trial.

use super::{Retirement, Step};
use crate::ReconfigTimeouts;
use crate::members::Members;
use crate::proposer::Leading;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use std::cmp::Reverse;
use std::time::Duration;

/// How many non-voters of each kind (responsive and silent) receive a trial proposal per round.
const SPARES_PER_ROUND: usize = 4;

/// The smallest number of voters that tolerates the failure of one.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;

/// How long a node must have been alive before it can replace a retiring voter, for which an
/// operator is waiting. It is not zero, so that a new node's trial has a deadline in the future.
const SUCCESSOR_ADMIT_AFTER: Duration = Duration::from_millis(1);

/// The inputs from which the leader chooses the next reconfiguration step.
pub(super) struct ReconfigPlanner<'a> {
    pub(super) me: NodeId,
    pub(super) voter_set: &'a VoterSet,
    pub(super) members: &'a Members,
    pub(super) leading: &'a Leading,
    pub(super) timeouts: ReconfigTimeouts,
    /// How long a node counts as responsive after it accepted a proposal.
    pub(super) responsive_window: Duration,
    pub(super) now: MonoTime,
}

impl ReconfigPlanner<'_> {
    /// Returns the next step towards the desired voter set, if one is needed and safe.
    pub(super) fn next_step(&self) -> Option<Step> {
        if !self.members.contains(self.me) || !self.is_voter(self.me) {
            return None;
        }

        // An operator is waiting for a retirement, so it comes first. The other steps are in order
        // of urgency, and only the first that applies is considered.
        let step = match self.pending_retirement() {
            Some(retirement) => self.retire_voter(retirement),
            None => self
                .drop_removed_voter()
                .or_else(|| self.grow_to_odd_size())
                .or_else(|| self.replace_failed_voter())
                .or_else(|| self.resize()),
        };
        step.filter(|step| self.keeps_quorum(*step))
    }

    /// Returns the next step towards a set without the retiring voter.
    fn retire_voter(&self, retirement: Retirement) -> Option<Step> {
        if self.retirement_needs_spare() {
            if let Some(step) = self.add_verified_spare() {
                return Some(step);
            }

            let has_untried_spare = self.spares().next().is_some();
            if has_untried_spare && self.now < retirement.wait_for_spare_until {
                return None;
            }
        }

        // The leader hands over instead.
        if retirement.node == self.me {
            return None;
        }

        let removal = Step::Remove(retirement.node);
        if self.keeps_quorum(removal) {
            return Some(removal);
        }

        // The majority depends on the retiring voter, so a failed voter has to leave first.
        self.other_voters()
            .find(|voter| self.may_need_replacement(*voter))
            .map(Step::Remove)
    }

    /// Removes a voter that has left the cluster, which a set from a restored disk may list. That
    /// node can never vote again, so there is no reason to wait for its replacement.
    fn drop_removed_voter(&self) -> Option<Step> {
        let removed = self.other_voters().find(|node| self.is_removed(*node))?;
        Some(Step::Remove(removed))
    }

    fn add_verified_spare(&self) -> Option<Step> {
        self.verified_spares().next().map(Step::Add)
    }

    /// Grows an even-sized set to the next odd size. This takes priority because an even-sized set
    /// tolerates no more failures than the odd size below it.
    fn grow_to_odd_size(&self) -> Option<Step> {
        let size = self.voter_count();
        if size.is_multiple_of(2) && size < self.target() {
            self.add_verified_spare()
        } else {
            None
        }
    }

    /// Returns a voter that is dead or, failing that, one that has been unresponsive for too long.
    pub(super) fn failed_voter(&self) -> Option<NodeId> {
        let dead = self.other_voters().find(|node| self.is_dead(*node));
        dead.or_else(|| {
            self.other_voters()
                .find(|node| self.is_silent_too_long(*node))
        })
    }

    /// Adds the replacement for a failed voter in one step, and removes that voter in a later one.
    fn replace_failed_voter(&self) -> Option<Step> {
        let failed_voter = self.failed_voter()?;
        if self.voter_count() > self.target() {
            return Some(Step::Remove(failed_voter));
        }
        if let Some(step) = self.add_verified_spare() {
            return Some(step);
        }

        // Without a replacement, remove a dead voter but keep one that is alive and unresponsive.
        let may_remove = self.is_dead(failed_voter) && !self.is_minimal();
        may_remove.then_some(Step::Remove(failed_voter))
    }

    /// Grows or shrinks the set towards its desired size.
    fn resize(&self) -> Option<Step> {
        let size = self.voter_count();
        let target = self.target();
        if size > target {
            return self.voter_to_remove().map(Step::Remove);
        }

        // An odd-sized set needs two more voters. Adding only one would reduce availability.
        let required_spares = if size.is_multiple_of(2) { 1 } else { 2 };
        if size < target && self.verified_spares().count() >= required_spares {
            return self.add_verified_spare();
        }

        None
    }

    /// Returns the other voter that is best to remove: an unresponsive one, else one that is not
    /// alive, else the one with the highest id.
    fn voter_to_remove(&self) -> Option<NodeId> {
        self.other_voters().min_by_key(|node| {
            let is_alive = self.members.liveness(*node) == Some(Liveness::Alive);
            (self.is_responsive(*node), is_alive, Reverse(*node))
        })
    }

    /// Returns true if a majority of the voter set that results from `step` is responsive.
    fn keeps_quorum(&self, step: Step) -> bool {
        let voters = step.apply(&self.voter_set.voters);
        let responsive = voters.iter().filter(|node| self.is_responsive(**node));
        responsive.count() > voters.len() / 2
    }

    /// Returns the time since `node` last accepted a proposal, or since the start of this term.
    fn silence(&self, node: NodeId) -> Duration {
        let last_accepted = self.leading.last_accepted.get(&node).copied();
        self.now
            .since(last_accepted.unwrap_or(self.leading.started_at))
    }

    /// Returns true if `node` is the leader or has recently accepted a proposal.
    fn is_responsive(&self, node: NodeId) -> bool {
        if node == self.me {
            return true;
        }

        let last_accepted = self.leading.last_accepted.get(&node);
        last_accepted.is_some_and(|at| self.now.since(*at) <= self.responsive_window)
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.voter_set.voters.contains(&node)
    }

    fn voter_count(&self) -> usize {
        self.voter_set.voters.len()
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        let me = self.me;
        let voters = self.voter_set.voters.iter().copied();
        voters.filter(move |node| *node != me)
    }

    /// Returns true if `node` was removed from the cluster or demoted.
    fn is_removed(&self, node: NodeId) -> bool {
        self.members.is_excluded(node)
    }

    fn is_retiring(&self, node: NodeId) -> bool {
        let retirement = self.leading.retirement;
        retirement.is_some_and(|retirement| retirement.node == node)
    }

    /// Returns the retirement of a node that is still a voter.
    fn pending_retirement(&self) -> Option<Retirement> {
        let retirement = self.leading.retirement;
        retirement.filter(|retirement| self.is_voter(retirement.node))
    }

    /// Returns true if a retiring voter should be replaced before it leaves the set. A retiring
    /// leader needs only a successor, which then decides that.
    pub(super) fn retirement_needs_spare(&self) -> bool {
        match self.pending_retirement() {
            None => false,
            Some(retirement) if retirement.node == self.me => self.voter_count() == 1,
            Some(_) => self.voter_count() <= self.target(),
        }
    }

    /// Returns true if the leader is retiring, and the responsive voters can elect another one.
    pub(super) fn can_hand_over(&self) -> bool {
        if !self.is_retiring(self.me) {
            return false;
        }

        let successors: Vec<NodeId> = self
            .other_voters()
            .filter(|node| self.is_responsive(*node) && self.members.may_be_up(*node))
            .collect();
        !successors.is_empty()
            && self
                .voter_set
                .is_majority(successors.iter().chain([&self.me]))
    }

    /// Returns true if the set tolerates the failure of one voter.
    fn is_fault_tolerant(&self) -> bool {
        self.voter_count() >= MIN_FAULT_TOLERANT_VOTERS
    }

    /// Returns true if the set tolerates a failure, but would not with one voter less.
    fn is_minimal(&self) -> bool {
        self.voter_count() == MIN_FAULT_TOLERANT_VOTERS
    }

    /// Returns true if `node` has been down for long enough. A voter must also be silent, because
    /// membership may be wrong about a voter that still responds to the leader.
    fn is_dead(&self, node: NodeId) -> bool {
        let timeout = self.timeouts.replace_after;
        if !self
            .members
            .has_been(node, Liveness::Down, timeout, self.now)
        {
            return false;
        }

        !self.is_voter(node) || self.silence(node) >= timeout
    }

    /// Unlike `is_dead`, this also holds for a node that membership reports as alive.
    fn is_silent_too_long(&self, node: NodeId) -> bool {
        self.silence(node) >= self.timeouts.replace_unresponsive_after
    }

    /// Returns the cluster size that determines the number of voters. It includes nodes that are
    /// suspect, briefly stopped or only recently down, and voters that are not known members yet.
    /// It excludes a retiring node.
    fn stable_cluster_size(&self) -> usize {
        let members = self.members.all().filter(|node| !self.is_dead(*node));
        let unknown_voters = self
            .other_voters()
            .filter(|node| !self.members.contains(*node) && !self.is_removed(*node));

        let nodes = members.chain(unknown_voters);
        nodes.filter(|node| !self.is_retiring(*node)).count()
    }

    /// Returns the desired number of voters. Failures never reduce it below three, because a single
    /// disk would then acknowledge writes, and a failed voter that returns could not restore the
    /// quorum.
    fn target(&self) -> usize {
        let target = target_size(self.stable_cluster_size());
        if self.is_fault_tolerant() {
            target.max(MIN_FAULT_TOLERANT_VOTERS)
        } else {
            target
        }
    }

    /// Returns how long a node must have been alive before it is tried as a voter.
    fn admit_after(&self) -> Duration {
        if self.retirement_needs_spare() {
            SUCCESSOR_ADMIT_AFTER.min(self.timeouts.bootstrap_admit_after)
        } else if self.is_fault_tolerant() {
            self.timeouts.admit_after
        } else {
            self.timeouts.bootstrap_admit_after
        }
    }

    /// Returns the next time at which a live non-voter becomes old enough to be tried.
    fn next_admission_time(&self) -> Option<MonoTime> {
        self.members
            .states
            .iter()
            .filter(|(node, state)| state.liveness == Liveness::Alive && !self.is_voter(**node))
            .map(|(_, state)| state.since + self.admit_after())
            .filter(|at| *at > self.now)
            .min()
    }

    /// Returns when a new spare becomes eligible or the wait for a spare ends. Applies only while a
    /// voter is retiring or there are fewer than three voters.
    pub(super) fn next_urgent_time(&self) -> Option<MonoTime> {
        if !self.needs_spares() {
            return None;
        }

        let retirement = self.pending_retirement();
        if retirement.is_none() && self.is_fault_tolerant() {
            return None;
        }

        let end_of_wait = retirement
            .map(|retirement| retirement.wait_for_spare_until)
            .filter(|at| *at > self.now);
        end_of_wait
            .into_iter()
            .chain(self.next_admission_time())
            .min()
    }

    /// Returns the non-voters that have been alive for long enough to be tried as voters.
    fn spares(&self) -> impl Iterator<Item = NodeId> {
        let min_age = self.admit_after();
        self.members.all().filter(move |node| {
            !self.is_voter(*node)
                && !self.is_retiring(*node)
                && !self.members.ineligible.contains(node)
                && self
                    .members
                    .has_been(*node, Liveness::Alive, min_age, self.now)
        })
    }

    /// Returns the spares that recently accepted a trial proposal. This proves that their disk
    /// works and that the network works in both directions.
    fn verified_spares(&self) -> impl Iterator<Item = NodeId> {
        self.spares().filter(|node| self.is_responsive(*node))
    }

    /// Returns true if spares should be tried.
    pub(super) fn needs_spares(&self) -> bool {
        self.voter_count() < self.target()
            || self.retirement_needs_spare()
            || self
                .other_voters()
                .any(|voter| self.may_need_replacement(voter))
    }

    /// Returns true if `voter` must be replaced, or may have to be soon. That is so as soon as it
    /// is down, so that a replacement is ready when it is needed.
    fn may_need_replacement(&self, voter: NodeId) -> bool {
        let is_down = self.members.liveness(voter) == Some(Liveness::Down);
        let may_have_failed = is_down && !self.is_responsive(voter);
        may_have_failed || self.is_removed(voter) || self.is_silent_too_long(voter)
    }

    /// Returns the spares that receive the latest proposal as a trial.
    pub(super) fn spares_for_trial(&self) -> Vec<NodeId> {
        let (mut selected, silent): (Vec<_>, Vec<_>) =
            self.spares().partition(|node| self.is_responsive(*node));

        // Keep including responsive spares, so that they stay verified.
        selected.truncate(SPARES_PER_ROUND);

        // Each proposal goes to the next few silent spares.
        if !silent.is_empty() {
            let offset = self.leading.proposal_count() * SPARES_PER_ROUND % silent.len();
            let count = silent.len().min(SPARES_PER_ROUND);
            selected.extend(silent.iter().cycle().skip(offset).take(count));
        }

        selected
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
