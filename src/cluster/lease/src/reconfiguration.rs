//! Automatic reconfiguration of the voter set by the leader (R6, R8).
//!
//! The leader grows the set with the cluster, replaces failed voters, and shrinks the set when no
//! replacement is available. Nodes can therefore fail one after another without loss of the quorum,
//! until two remain. Three voters become fewer only when one of them is retired. A *spare* is a
//! live non-voter that could become a voter.
//!
//! A failed voter is removed only after its replacement has become a voter (three voters, then
//! four, then three). Until then the failed voter may return and vote, which matters if another
//! voter has failed undetected. It is removed first only if there is no replacement.
//!
//! A node is *retired* before it is removed from the cluster or demoted: it leaves the voter set,
//! after its replacement has joined if there is one. The leader never removes itself. It hands over
//! instead, and its successor retires it.
//!
//! Each step adds or removes one voter. A step must be committed (accepted by a majority of the new
//! set) before the next one starts. A step that is not committed soon, or before the lease ends, is
//! reverted: the leader restores the previous voters under a higher id. Nodes may then have the
//! previous set, the attempted set or the restored set. The majorities of all three intersect
//! pairwise, as after any step. A committed step that has raised the majority is reverted too, if
//! the lease expires before the next step.
//!
//! A node is *responsive* if it has recently accepted a proposal, and *silent* for as long as it
//! has not. A voter is *dead* once it has been both down and silent for a while. A spare is
//! *verified* if it has accepted a *trial*, which is a proposal whose acceptance does not count as
//! a vote.
//!
//! R6 and the like are lease rules in `docs/internals/consensus.md`.
//!
//! The [crate's documentation](crate#terms) defines *voter set*, *proposal*, *term* and *lease*.

use super::members::Members;
use super::proposer::{Leading, PendingChange, Role};
use super::{Lease, ReconfigTimeouts};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::invariants;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

/// How many non-voters of each kind (responsive and silent) receive a trial proposal per round.
const SPARES_PER_ROUND: usize = 4;
/// The smallest number of voters that tolerates the failure of one.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;
/// How long a node must have been alive before it can replace a retiring voter, for which an
/// operator is waiting. It is not zero, so that a new node's trial has a deadline in the future.
const SUCCESSOR_ADMIT_AFTER: Duration = Duration::from_millis(1);

/// The request to move one node out of the voter set. See [`Lease::retire`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Retirement {
    /// The retiring node, which may be the leader.
    pub node: NodeId,
    /// Until this time, the leader waits for a spare to accept its trial.
    pub wait_for_spare_until: MonoTime,
}

/// Lets the caller delay changes of the voter set. See [`Lease::forbid_changes`].
#[derive(Debug, Clone)]
pub(super) struct ChangeGate {
    /// False while the next change waits for [`Lease::allow_changes`].
    pub is_open: bool,
    /// True if the caller must allow each change individually.
    pub closes_after_change: bool,
}

impl Default for ChangeGate {
    fn default() -> Self {
        Self {
            is_open: true,
            closes_after_change: false,
        }
    }
}

impl ChangeGate {
    /// Closes the gate now, and after every later change.
    pub fn close(&mut self) {
        self.is_open = false;
        self.closes_after_change = true;
    }

    pub fn open(&mut self) {
        self.is_open = true;
    }

    /// Records that the voter set has a new id, so that an earlier permission no longer applies.
    pub fn record_change(&mut self) {
        if self.closes_after_change {
            self.is_open = false;
        }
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

/// One change of the voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Add(NodeId),
    Remove(NodeId),
}

impl Step {
    /// Returns the voters after this step.
    fn apply(self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut voters = voters.clone();
        match self {
            Step::Add(node) => voters.insert(node),
            Step::Remove(node) => voters.remove(&node),
        };
        voters
    }
}

/// The inputs from which the leader chooses the next reconfiguration step.
struct ReconfigPlanner<'a> {
    me: NodeId,
    voter_set: &'a VoterSet,
    members: &'a Members,
    leading: &'a Leading,
    timeouts: ReconfigTimeouts,
    /// How long a node counts as responsive after it accepted a proposal.
    responsive_window: Duration,
    now: MonoTime,
}

impl ReconfigPlanner<'_> {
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
    fn retirement_needs_spare(&self) -> bool {
        match self.pending_retirement() {
            None => false,
            Some(retirement) if retirement.node == self.me => self.voter_count() == 1,
            Some(_) => self.voter_count() <= self.target(),
        }
    }

    /// Returns true if the leader is retiring, and the responsive voters can elect another one.
    fn can_hand_over(&self) -> bool {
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

    /// Returns true if the set would no longer tolerate a failure if it lost a voter.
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
    fn next_urgent_time(&self) -> Option<MonoTime> {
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
    fn needs_spares(&self) -> bool {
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
    fn spares_for_trial(&self) -> Vec<NodeId> {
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

    /// Returns true if a majority of the voter set that results from `step` is responsive.
    fn keeps_quorum(&self, step: Step) -> bool {
        let voters = step.apply(&self.voter_set.voters);
        let responsive = voters.iter().filter(|node| self.is_responsive(**node));
        responsive.count() > voters.len() / 2
    }

    /// Returns the next step towards the desired voter set, if one is needed and safe.
    fn next_step(&self) -> Option<Step> {
        if !self.members.contains(self.me) || !self.is_voter(self.me) {
            return None;
        }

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
    fn failed_voter(&self) -> Option<NodeId> {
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
}

impl Lease {
    /// Moves `node` out of the voter set and keeps it out, so that it can be removed or demoted.
    /// `None` ends that. Only the leader retires nodes, and it forgets the request when it steps
    /// down. Repeating a request has no effect.
    ///
    /// If `node` is the leader, it hands over to another voter, which must then retire it.
    pub fn retire(&mut self, node: Option<NodeId>, now: MonoTime) {
        let trial_time = self.jitter.optional_delay(self.timing.resend_interval());
        let Some(leading) = self.leading() else {
            return;
        };
        if leading.retirement.map(|retirement| retirement.node) == node {
            return;
        }

        leading.retirement = node.map(|node| Retirement {
            node,
            wait_for_spare_until: now + trial_time,
        });
        let has_acted = self.reconfigure(now);
        if has_acted {
            return;
        }

        // Try the spares now, and not only with the next renewal.
        let planner = self.reconfig_planner(now);
        if planner.is_some_and(|planner| planner.retirement_needs_spare()) {
            self.propose(now);
        }
    }

    /// Returns true if this node is the leader, and `node` is not in its committed voter set. No
    /// later leader is then elected by a set with `node`, unless a leader adds it again.
    pub fn is_retired(&self, node: NodeId) -> bool {
        self.committed_voter_set()
            .is_some_and(|voter_set| !voter_set.voters.contains(&node))
    }

    /// Returns true if this node is the leader, and is to hand over.
    pub(super) fn is_retiring(&self) -> bool {
        let Role::Leading(leading) = &self.role else {
            return false;
        };

        let retirement = leading.retirement;
        retirement.is_some_and(|retirement| retirement.node == self.me)
    }

    /// Returns the planner if this node is proposing.
    fn reconfig_planner(&self, now: MonoTime) -> Option<ReconfigPlanner<'_>> {
        let Role::Leading(leading) = &self.role else {
            return None;
        };

        Some(ReconfigPlanner {
            me: self.me,
            voter_set: &self.durable.voter_set,
            members: &self.members,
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
        match self.reconfig_planner(now) {
            Some(planner) if planner.needs_spares() => planner.spares_for_trial(),
            _ => Vec::new(),
        }
    }

    /// Starts the next reconfiguration step, or reverts one that was not committed in time. Returns
    /// true if it sent a proposal or handed over.
    pub(super) fn reconfigure(&mut self, now: MonoTime) -> bool {
        let Role::Leading(leading) = &self.role else {
            return false;
        };
        if !leading.holds_lease(now, self.timing) {
            return false;
        }

        // Only one change may be uncommitted at a time.
        if leading.change.is_some() {
            if is_injected(Bug::OverlappingVoterChanges) {
                return self.start_next_step(now);
            }
            return self.revert_step_if_overdue(now);
        }

        // The set that the term started with must be committed too (R3).
        if leading.committed != Some(self.durable.voter_set.id) {
            return false;
        }
        if !self.change_gate.is_open || now < leading.no_change_before {
            return false;
        }

        if self.hand_over_if_retiring(now) {
            return true;
        }

        let has_proposed = self.start_next_step(now);
        if !has_proposed {
            self.schedule_early_renewal(now);
        }
        has_proposed
    }

    /// Releases the lease of a retiring leader once another voter can be elected. Returns true if
    /// it did.
    fn hand_over_if_retiring(&mut self, now: MonoTime) -> bool {
        let planner = self.reconfig_planner(now);
        if !planner.is_some_and(|planner| planner.can_hand_over()) {
            return false;
        }

        // With an entry that only it has, this node would refuse every successor.
        if self.log.own.last != self.log.own.applied {
            return false;
        }

        self.campaign.awaits_successor = true;
        self.hand_over(now);
        true
    }

    /// Moves the next renewal forward if the next step is urgent and waits only for time to pass.
    fn schedule_early_renewal(&mut self, now: MonoTime) {
        let planner = self.reconfig_planner(now);
        if let Some(at) = planner.and_then(|planner| planner.next_urgent_time())
            && let Some(leading) = self.leading()
        {
            leading.renew_at = leading.renew_at.min(at);
        }
    }

    /// Proposes the next step, if there is one. Returns true if it did.
    fn start_next_step(&mut self, now: MonoTime) -> bool {
        let Some(planner) = self.reconfig_planner(now) else {
            return false;
        };
        let Some(step) = planner.next_step() else {
            return false;
        };

        let previous = self.durable.voter_set.voters.clone();
        let mut voters = step.apply(&previous);
        if is_injected(Bug::SingleStepVoterSwap)
            && matches!(step, Step::Add(_))
            && let Some(failed_voter) = planner.failed_voter()
        {
            voters.remove(&failed_voter);
        }
        debug_assert!(
            is_injected(Bug::SingleStepVoterSwap)
                || invariants::majorities_intersect(&previous, &voters),
            "{previous:?} {voters:?}"
        );

        let change = PendingChange {
            since: now,
            previous: Some(previous),
        };
        self.change_voter_set(voters, change, now);
        true
    }

    /// Proposes the previous voters again if the pending step was not committed in time. Returns
    /// true if it did.
    fn revert_step_if_overdue(&mut self, now: MonoTime) -> bool {
        let Role::Leading(leading) = &mut self.role else {
            return false;
        };
        let Some(change) = &leading.change else {
            return false;
        };
        if now < change.since + self.timing.commit_timeout() {
            return false;
        }

        // A revert is never reverted.
        let Some(previous) = change.previous.clone() else {
            return false;
        };

        let revert = PendingChange {
            since: now,
            previous: None,
        };
        leading.no_change_before = now + self.reconfig_timeouts.replace_after;
        self.change_voter_set(previous, revert, now);
        true
    }
}
