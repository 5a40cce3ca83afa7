//! The disruption budget, which limits how many slots of a service are replaced at the same time.
//!
//! The budget is the update config's parallelism. It limits two counts:
//!
//! - Slots *in transition*: from the start of a replacement until the new task has served for the
//!   update delay. A successor is created only while this count is below the budget. Other slots
//!   wait in a queue. The module `queues` has this check.
//! - *Unavailable* slots: those in transition that have no serving task, or whose new task is still
//!   within the update delay. A serving task is stopped before its successor serves only while this
//!   count is below the budget. The second check is needed because other slots can become
//!   unavailable after a successor was created. This file marks those slots.
//!
//! A stop-first replacement that keeps the spec, as in a drain, is *prepared in advance*: while one
//! batch of slots is replaced, the successors for the next batch pull their images. They do not
//! count against the budget, because they do not reduce availability. Spec updates are not prepared
//! in advance, so that a bad release has time to fail before it reaches the next slot.
//!
//! `probes::hit` only records that a test has reached a rare case.

mod queues;

use super::ServiceReconciler;
use super::replacement_rules::ReplacementCause;
use super::slot_index::Mark;
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::probes;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, Slot};

/// Returns whether an injected bug lets a replacement with this cause exceed the disruption budget.
pub(super) fn ignores_budget(cause: Option<&ReplacementCause>) -> bool {
    is_injected(Bug::DrainIgnoresBudget) && cause == Some(&ReplacementCause::Drained)
}

impl ServiceReconciler<'_> {
    /// Returns how many slots a planned change may make unavailable at the same time.
    pub(super) fn disruption_budget(&self, spec: &ServiceSpec) -> usize {
        match self.update_config(spec).parallelism {
            // As in Swarm, 0 means all slots at once.
            0 => usize::MAX,
            _ if is_injected(Bug::NoDisruptionBudget) => usize::MAX,
            parallelism => parallelism as usize,
        }
    }

    /// Updates [`Mark::Unplaced`] and [`Mark::Starved`] for the slots that this reconciliation has
    /// read. Both mark a task without a node, and the second also that nothing in the slot serves.
    pub(super) fn mark_unplaced_slots(&mut self) {
        for slot in self.tasks.slots() {
            let is_unplaced = self
                .tasks
                .live_in_slot(slot)
                .any(|task| task.node.is_none());
            let is_starved = is_unplaced && !self.is_slot_serving(slot);

            self.index.set(Mark::Unplaced, slot, is_unplaced);
            self.index.set(Mark::Starved, slot, is_starved);
        }
    }

    /// Marks the slots that use the disruption budget.
    ///
    /// These are slots that are not serving again yet, or that resumed less than the update delay
    /// ago. A prepared successor may have to wait for them before its old task is stopped.
    pub(super) fn mark_unavailable_slots(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        soft_state: &SoftState,
    ) {
        for (slot, tasks) in by_slot {
            let is_unavailable = self.is_unavailable(spec, tasks, soft_state);
            self.index.set(Mark::Unavailable, *slot, is_unavailable);
        }
    }

    fn is_unavailable(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        soft_state: &SoftState,
    ) -> bool {
        let Some(current) = tasks.current else {
            return false;
        };

        // A replacement costs no availability while one of its two tasks is serving.
        if let Some(successor) = tasks.successor
            && (self.is_serving(&self.tasks[current]) || self.is_serving(&self.tasks[successor]))
        {
            return false;
        }

        self.is_in_transition(spec, current, tasks.successor, soft_state)
    }

    /// Marks the slots that were scaled down while their replaced task was still stopping.
    ///
    /// They count against the budget because the service may be scaled up again immediately.
    /// Otherwise both these slots and the next batch would be unavailable.
    pub(super) fn mark_scaled_down_in_transition(&mut self, soft_state: &SoftState) {
        // A task that was live when its slot was scaled down has the desired state `Remove`.
        // `Shutdown` therefore means that it was replaced.
        let replaced = self
            .tasks
            .ids_where(|task| task.desired == DesiredState::Shutdown && !self.is_terminal(task.id));

        for id in replaced {
            let slot = self.tasks[id].slot;
            let is_scaled_down = matches!(slot, Slot::Replica(_)) && !self.is_desired(slot);
            if is_scaled_down && !self.has_stopped(id, soft_state) {
                self.index.set(Mark::Unavailable, slot, true);
            }
        }
    }

    /// Returns whether the slot is in transition and therefore counts against the disruption
    /// budget.
    ///
    /// A slot is in transition from the start of its replacement until the new task has served for
    /// the update delay. A refilled slot is also in transition until it serves, because it reduces
    /// availability too. A slot is refilled after its node is lost, or after a scale-down and
    /// scale-up while its old task was still stopping.
    ///
    /// A failure of the new task ends the transition. The rollout's failure action handles it.
    fn is_in_transition(
        &mut self,
        spec: &ServiceSpec,
        current: TaskId,
        successor: Option<TaskId>,
        soft_state: &SoftState,
    ) -> bool {
        // A global service's task or successor on a lost node makes no progress, so it does not use
        // the budget.
        let latest = successor.unwrap_or(current);
        if self.is_on_lost_node(&self.tasks[latest], soft_state) {
            if successor.is_some_and(|id| !self.has_ever_failed(id)) {
                probes::hit("a successor on a lost node did not use the budget");
            } else if self.is_rollout_active() && self.tasks[current].replaces.is_some() {
                probes::hit("an earlier replacement on a lost node did not use the budget");
            }
            return false;
        }

        // A port that has stayed closed for too long is a failure of the new task too.
        if self.has_overdue_port(&self.tasks[latest], soft_state) {
            return false;
        }

        if let Some(successor) = successor {
            return !self.has_ever_failed(successor);
        }

        let current = &self.tasks[current];
        // The slot has no successor from here on. A task in `Ready` is only prepared, so the slot
        // is down.
        if current.desired == DesiredState::Ready {
            // A task that waits for the node of its volume must not block the other slots.
            let waits_for_volume = current.node.is_none() && self.needs_volumes(current);
            return !waits_for_volume;
        }

        let is_starting = !self.is_serving(current)
            && !self.has_ever_failed(current.id)
            && !self.is_terminal(current.id);

        let refills_slot = current.replaces.is_none();
        if refills_slot {
            // An unplaced task does not count, because replacing other slots may free the capacity
            // that it needs. A task that must itself be replaced does not count either.
            let uses_budget = is_starting
                && current.node.is_some()
                && self.replacement_cause(spec, current, soft_state).is_none();
            if uses_budget && current.in_rollout {
                probes::hit("a slot that was refilled during a rollout used the budget");
            }
            return uses_budget;
        }

        if self.is_serving(current) || self.has_completed(current) {
            self.is_within_update_delay(spec, current.id, soft_state)
        } else {
            is_starting
        }
    }

    /// Returns whether the task began to serve, or completed, less than the update delay ago. If
    /// so, sets a timer for the end of the delay.
    fn is_within_update_delay(
        &mut self,
        spec: &ServiceSpec,
        id: TaskId,
        soft_state: &SoftState,
    ) -> bool {
        let Some(since) = soft_state.running_since(id).or(soft_state.ended_since(id)) else {
            return false;
        };

        let slot = self.tasks[id].slot;
        let delay = self.update_config(spec).delay;
        !self.is_overdue(Some(slot), Some(since), delay)
    }
}
