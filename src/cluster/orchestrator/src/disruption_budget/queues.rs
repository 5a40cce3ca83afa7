//! The queues in which task replacements wait for the disruption budget, and the start of those
//! that it allows.
//!
//! Two kinds of replacement may exceed the [budget](crate::disruption_budget):
//!
//! - A successor that is prepared in advance only pulls its image and creates its container, while
//!   the previous batch is still being replaced.
//! - A [surge](crate::replacement_rules::order) counts against its own limit.
//!
//! A stop-first successor has the desired state `Ready` until the old task has ended. `self.index`
//! keeps each slot's states, as `Mark`s, between reconciliations.

use super::ignores_budget;
use crate::ServiceReconciler;
use crate::replacement_rules::ReplacementCause;
use crate::slot_index::{Mark, Priority, Queue};
use crate::slots::SlotTasks;
use crate::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::DEFAULT_TASK_HISTORY;
use peer_model::probes;
use peer_model::spec::{Order, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};

/// Maximum number of surge replacements per service. These are drain replacements that start first,
/// for services with no configured update order.
const MAX_SURGE: usize = 4;

/// Whether a replacement from a queue may start now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    /// The disruption budget allows it.
    WithinBudget,
    /// The budget is used up, but the successor may be prepared in advance.
    InAdvance,
    /// It must wait.
    Closed,
}

/// The result of the attempt to start one replacement.
#[derive(PartialEq, Eq)]
enum StartOutcome {
    /// The slot has a successor, and is in transition.
    Started,
    /// The slot needs no successor, or must not get one now.
    NotStarted,
    /// The successor was to be prepared in advance, but has found no node.
    NoSpareCapacity,
}

impl ServiceReconciler<'_> {
    /// Marks the slots whose replacement is in progress, and queues those that need one.
    pub(crate) fn enqueue_replacements(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        soft_state: &SoftState,
    ) {
        for (slot, tasks) in by_slot {
            let Some(id) = tasks.current else { continue };
            let is_in_transition = self.is_in_transition(spec, id, tasks.successor, soft_state);
            let current = &self.tasks[id];
            let cause = self.replacement_cause(spec, current, soft_state);

            // The task's node may be unsuitable only because it is overloaded. If other tasks leave
            // it first, this replacement is cancelled. `AwaitsCapacity` makes the leader visit the
            // slot again when capacity is released.
            let is_unsuitable = matches!(cause, Some(ReplacementCause::NodeUnsuitable(_)));
            if is_unsuitable && tasks.successor.is_some() {
                self.index.set(Mark::AwaitsCapacity, *slot, true);
            }

            if is_in_transition {
                self.mark_transition(spec, id, tasks.successor, cause.as_ref());
            } else if tasks.successor.is_none()
                && let Some(cause) = &cause
            {
                let queue = self.queue_for(spec, current, cause);
                let priority = self.priority_of(current);
                self.index.enqueue(queue, priority);
            }
        }
    }

    /// Returns the queue in which the replacement of `current` waits for the budget.
    fn queue_for(&self, spec: &ServiceSpec, current: &Task, cause: &ReplacementCause) -> Queue {
        if !self.is_serving(current) {
            return Queue::NotServing;
        }
        if self.uses_surge(current, Some(cause)) {
            return Queue::Surge;
        }

        // An update is not prepared in advance, so that a bad release has time to fail before it
        // reaches the next slot.
        let is_update = self.is_outdated(current);
        if !is_update && self.update_order(spec, current.slot) == Order::StopFirst {
            Queue::Preparable
        } else {
            Queue::Serving
        }
    }

    /// Returns the slot's place in the queues. Slots with fewer failed successors go first, and
    /// among them those that are not serving.
    fn priority_of(&self, current: &Task) -> Priority {
        let revision = self.revision_for_new_tasks(current.slot);
        let failed_attempts = self
            .failed_successors(current)
            .filter(|task| task.revision == revision)
            .count();

        Priority {
            failed_attempts,
            is_serving: self.is_serving(current),
            slot: current.slot,
        }
    }

    /// Records which part of the disruption budget a slot in transition uses.
    fn mark_transition(
        &mut self,
        spec: &ServiceSpec,
        current: TaskId,
        successor: Option<TaskId>,
        cause: Option<&ReplacementCause>,
    ) {
        let current = &self.tasks[current];
        let successor = successor.map(|id| &self.tasks[id]);

        let mark = match successor {
            Some(_) if self.uses_surge(current, cause) => Mark::Surging,
            Some(successor) if self.is_prepared(spec, current, successor) => Mark::Prepared,
            _ => Mark::InTransition,
        };
        self.index.set(mark, current.slot, true);

        let is_unplaced =
            mark == Mark::InTransition && successor.is_some_and(|task| task.node.is_none());
        self.index
            .set(Mark::SuccessorUnplaced, current.slot, is_unplaced);
    }

    /// Returns whether `successor` is a stop-first replacement whose old task is still serving.
    fn is_prepared(&self, spec: &ServiceSpec, current: &Task, successor: &Task) -> bool {
        let is_waiting = successor.desired == DesiredState::Ready && self.is_serving(current);
        is_waiting && self.update_order(spec, successor.slot) == Order::StopFirst
    }

    /// Creates successors for the queued slots, as far as the disruption budget allows.
    pub(crate) fn start_replacements(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        let budget = self.disruption_budget(spec);
        let mut last_visited = None;
        // False once a successor that was to be prepared in advance has found no node.
        let mut has_spare_capacity = true;

        loop {
            // Each new successor can use up the budget of a queue, so check the queues again.
            let may_prepare = has_spare_capacity && self.can_prepare_in_advance(budget);
            let next = self.index.next_queued(last_visited, |queue| {
                self.admission(queue, budget, may_prepare) != Admission::Closed
                    || is_injected(Bug::DrainIgnoresBudget)
            });
            let Some((priority, queue)) = next else {
                return;
            };
            last_visited = Some(priority);

            let admission = self.admission(queue, budget, may_prepare);
            let outcome =
                self.replace_queued_slot(spec, priority.slot, queue, admission, soft_state, new_id);
            if outcome == StartOutcome::NoSpareCapacity {
                has_spare_capacity = false;
            }
        }
    }

    /// Creates the successor in a `slot` from `queue`. Removes it again if it finds no node, and
    /// was only meant for a rebalancing or to be prepared in advance.
    fn replace_queued_slot(
        &mut self,
        spec: &ServiceSpec,
        slot: Slot,
        queue: Queue,
        admission: Admission,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) -> StartOutcome {
        // An earlier reconciliation may have queued the slot, so it may not be loaded.
        self.tasks.load(slot);
        let Some(current) = self.assign_roles(slot, soft_state).current else {
            return StartOutcome::NotStarted;
        };
        let cause = self.replacement_cause(spec, &self.tasks[current], soft_state);

        // Only an injected bug gets here with a queue that is closed.
        let has_injected_bug = ignores_budget(cause.as_ref());
        if admission == Admission::Closed && !has_injected_bug {
            return StartOutcome::NotStarted;
        }

        // The slot needs no replacement any more, or must wait after a failed one.
        if cause.is_none() || self.is_backing_off(current, spec, soft_state) {
            self.index.dequeue(slot);
            return StartOutcome::NotStarted;
        }

        // This only records that a test has reached a rare case.
        if queue == Queue::NotServing
            && self.index.count(Mark::InTransition) >= self.disruption_budget(spec)
        {
            probes::hit("a failing slot did not wait for an unplaced successor");
        }

        let successor = new_id();
        self.create_successor(spec, current, successor);
        let is_unplaced = self.tasks[successor].node.is_none();

        // The planned node cannot run the task. Drop the move, so that the rebalancing ends.
        if is_unplaced && cause == Some(ReplacementCause::Rebalanced) {
            self.tasks.remove(successor);
            self.moves.remove(&current);
            return StartOutcome::NotStarted;
        }

        // Prepare in advance only if a node is available now.
        if is_unplaced && admission == Admission::InAdvance && !has_injected_bug {
            self.tasks.remove(successor);
            return StartOutcome::NoSpareCapacity;
        }

        self.stop_useless_standby_tasks(slot, Some(successor), soft_state);
        self.index.set(Mark::Unplaced, slot, is_unplaced);
        self.mark_transition(spec, current, Some(successor), cause.as_ref());
        StartOutcome::Started
    }

    /// Returns whether, and on which grounds, another replacement from `queue` may start.
    fn admission(&self, queue: Queue, budget: usize, may_prepare: bool) -> Admission {
        if self.has_budget(queue, budget) {
            Admission::WithinBudget
        } else if queue == Queue::Preparable && may_prepare {
            Admission::InAdvance
        } else {
            Admission::Closed
        }
    }

    /// Returns whether the disruption budget allows another replacement from this queue.
    fn has_budget(&self, queue: Queue, budget: usize) -> bool {
        let in_transition = self.index.count(Mark::InTransition);

        match queue {
            Queue::Surge => self.index.count(Mark::Surging) < MAX_SURGE,
            Queue::Serving | Queue::Preparable => {
                in_transition + self.index.count(Mark::Prepared) < budget
            }
            // An unplaced successor may wait forever, or until a failing slot frees capacity. It
            // must therefore not block slots that are not serving.
            Queue::NotServing => in_transition - self.index.count(Mark::SuccessorUnplaced) < budget,
        }
    }

    /// Returns whether another successor may be prepared beyond the disruption budget.
    fn can_prepare_in_advance(&self, budget: usize) -> bool {
        // The successor would reserve capacity that an unplaced task may need.
        if self.index.count(Mark::Unplaced) > 0 {
            return false;
        }

        // One batch is being replaced, and at most one more is prepared.
        let current_batch = self.index.count(Mark::InTransition).min(budget);
        current_batch + self.index.count(Mark::Prepared) < budget.saturating_mul(2)
    }

    /// Creates the task `successor`, which replaces `current`.
    fn create_successor(&mut self, spec: &ServiceSpec, current: TaskId, successor: TaskId) {
        let slot = self.tasks[current].slot;
        let revision = self.revision_for_new_tasks(slot);
        let desired = match self.update_order(spec, slot) {
            Order::StopFirst => DesiredState::Ready,
            Order::StartFirst => DesiredState::Running,
        };

        self.create_task(successor, slot, revision, Some(current), desired);
    }

    /// Returns the failed successors of `current` that are still in the task history.
    pub(crate) fn failed_successors(&self, current: &Task) -> impl Iterator<Item = &Task> {
        self.tasks
            .in_slot(current.slot)
            .filter(move |task| task.replaces == Some(current.id) && !task.desired.is_live())
            .filter(|task| self.is_failing(task.id))
    }

    /// Returns whether the slot must wait before another successor is created. If so, sets a timer.
    ///
    /// The delay doubles with each failed successor. Every attempt leaves records behind, so a
    /// missing image must not be retried every few seconds forever.
    fn is_backing_off(
        &mut self,
        current: TaskId,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> bool {
        let current = &self.tasks[current];
        let revision = self.revision_for_new_tasks(current.slot);

        let mut last_failure = None;
        let mut failures_of_revision: usize = 0;
        for successor in self.failed_successors(current) {
            let Some(ended_at) = soft_state.ended_since(successor.id) else {
                continue;
            };
            last_failure = last_failure.max(Some(ended_at));
            if successor.revision == revision {
                failures_of_revision += 1;
            }
        }
        let Some(last_failure) = last_failure else {
            return false;
        };

        // The task history limits the doublings: 0.5 s grows to 8 s, and Docker's default of 5 s to
        // over a minute.
        let doublings = failures_of_revision
            .saturating_sub(1)
            .min(DEFAULT_TASK_HISTORY);
        let retry_at = last_failure + spec.task.restart.delay * (1 << doublings);

        self.wake_at(current.slot, retry_at);
        self.now.mono < retry_at
    }
}
