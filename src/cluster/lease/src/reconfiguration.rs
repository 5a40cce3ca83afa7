//! The leader's automatic changes of the voter set.
//!
//! `planner` chooses the next step, and this file carries it out.
//!
//! The leader grows the set with the cluster, replaces failed voters, and shrinks the set when no
//! replacement is available. Nodes can therefore fail one after another without loss of the quorum,
//! until two remain. Three voters become fewer only when one of them is retired.
//!
//! A failed voter is removed only after its replacement has become a voter (three voters, then
//! four, then three). Until then the failed voter may return and vote, which matters if another
//! voter has failed undetected. It is removed first only if there is no replacement.
//!
//! A node is retired before it is removed from the cluster or demoted: it leaves the voter set,
//! after its replacement has joined if there is one. The leader never removes itself. It hands over
//! instead, and its successor retires it.
//!
//! Each step adds or removes one voter. A step must be committed before the next one starts. A step
//! that is not committed soon, or before the lease ends, is reverted: the leader restores the
//! previous voters under a higher id. This is safe, because any majority of the previous voters
//! overlaps any majority of the attempted ones. A committed step that has raised the majority is
//! reverted too, if the lease expires before the next step.
//!
//! The leader renews its lease with proposals, which also carry the voter set. Before it adds a
//! spare, it sends that node a proposal as a trial, whose acceptance does not count as a vote.

mod planner;

use super::Lease;
use super::proposer::{PendingChange, Role};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::invariants;
use peer_model::time::MonoTime;
use planner::ReconfigPlanner;
use std::collections::BTreeSet;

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

    /// Returns the planner if this node has won an election, even if it has no lease yet.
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

        // The set that the term started with must be committed too.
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

        // The missing `previous` marks this change as a revert.
        let revert = PendingChange {
            since: now,
            previous: None,
        };
        leading.no_change_before = now + self.reconfig_timeouts.replace_after;
        self.change_voter_set(previous, revert, now);
        true
    }
}
