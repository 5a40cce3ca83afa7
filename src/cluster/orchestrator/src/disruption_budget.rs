//! The disruption budget, which limits how many slots of a service are replaced at the same time.
//!
//! The budget is the update config's parallelism, and it is checked at two points:
//!
//! - A successor is created only if few enough slots are *in transition*. Other slots wait in a
//!   [`Queue`].
//! - A serving task whose successor is not serving is stopped only if few enough slots are
//!   *unavailable*. A slot can have become unavailable since the successor was created.
//!
//! A stop-first replacement that keeps the spec, as in a drain, is prepared in advance. While one
//! batch of slots is replaced, the successors for the next batch pull their images. They do not
//! count against the budget, because they do not reduce availability. Spec updates are not prepared
//! in advance: the preparation time gives a bad release time to fail before it reaches the next
//! slot.
//!
//! A slot is *in transition* from the start of its replacement until the new task has served for
//! the update delay. It is *unavailable* if it is in transition and none of its tasks is serving,
//! or if its new task is still within that delay. A *surge* is a start-first move of a service
//! whose updates are stop-first, and has its own limit.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *successor*, *serving*, *prepared* and
//! *loaded*.

use super::ServiceReconciler;
use super::replacement_rules::ReplacementCause;
use super::slot_index::{Mark, Priority, Queue};
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::DEFAULT_TASK_HISTORY;
use peer_model::probes;
use peer_model::spec::{Order, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};

/// Maximum number of surge replacements per service. These are drain replacements that start first,
/// for services with no configured update order.
const MAX_SURGE: usize = 4;

/// Returns whether an injected bug lets a replacement with this cause exceed the disruption budget.
pub(super) fn ignores_budget(cause: Option<&ReplacementCause>) -> bool {
    is_injected(Bug::DrainIgnoresBudget) && cause == Some(&ReplacementCause::Drained)
}

impl ServiceReconciler<'_> {
    // ---- Stopping tasks within the budget

    /// Returns how many slots a planned change may make unavailable at the same time.
    pub(super) fn disruption_budget(&self, spec: &ServiceSpec) -> usize {
        match self.update_config(spec).parallelism {
            0 => usize::MAX,
            _ if is_injected(Bug::NoDisruptionBudget) => usize::MAX,
            parallelism => parallelism as usize,
        }
    }

    /// Updates [`Mark::Unplaced`] and [`Mark::Starved`] for the loaded slots.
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

        if self.has_overdue_port(&self.tasks[latest], soft_state) {
            return false;
        }

        if let Some(successor) = successor {
            return !self.has_ever_failed(successor);
        }

        let current = &self.tasks[current];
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

    // ---- Starting replacements within the budget

    /// Marks the slots whose replacement is in progress, and queues those that need one.
    pub(super) fn enqueue_replacements(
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

            // The replacement is cancelled if other tasks leave an overloaded node first.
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

    /// Creates successors for the queued slots, as far as the disruption budget allows.
    pub(super) fn start_replacements(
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
            let is_open = |queue| {
                self.has_budget(queue, budget) || (queue == Queue::Preparable && may_prepare)
            };
            let next = self.index.next_queued(last_visited, |queue| {
                is_open(queue) || is_injected(Bug::DrainIgnoresBudget)
            });
            let Some((priority, queue)) = next else {
                return;
            };
            let is_queue_open = is_open(queue);
            // If this is false for an open queue, the successor is prepared in advance.
            let is_within_budget = self.has_budget(queue, budget);
            last_visited = Some(priority);

            // An earlier reconciliation may have queued the slot, so it may not be loaded.
            let slot = priority.slot;
            self.tasks.load(slot);
            let Some(current) = self.assign_roles(slot, soft_state).current else {
                continue;
            };
            let cause = self.replacement_cause(spec, &self.tasks[current], soft_state);

            // Only an injected bug gets here with a queue that is not open.
            let has_injected_bug = ignores_budget(cause.as_ref());
            if !is_queue_open && !has_injected_bug {
                continue;
            }

            // The slot needs no replacement any more, or must wait after a failed one.
            if cause.is_none() || self.is_backing_off(current, spec, soft_state) {
                self.index.dequeue(slot);
                continue;
            }

            if queue == Queue::NotServing && self.index.count(Mark::InTransition) >= budget {
                probes::hit("a failing slot did not wait for an unplaced successor");
            }

            let successor = new_id();
            self.create_successor(spec, current, successor);

            let is_unplaced = self.tasks[successor].node.is_none();
            if is_unplaced && cause == Some(ReplacementCause::Rebalanced) {
                // The planned node cannot run the task. Drop the move, so that the rebalancing
                // ends.
                self.tasks.remove(successor);
                self.moves.remove(&current);
            } else if is_unplaced && !is_within_budget && !has_injected_bug {
                // Prepare in advance only if a node is available now.
                self.tasks.remove(successor);
                has_spare_capacity = false;
            } else {
                // The successor stays, so the slot is now in transition.
                self.stop_useless_standby_tasks(slot, Some(successor), soft_state);
                self.index.set(Mark::Unplaced, slot, is_unplaced);
                self.mark_transition(spec, current, Some(successor), cause.as_ref());
            }
        }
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
    pub(super) fn failed_successors(&self, current: &Task) -> impl Iterator<Item = &Task> {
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
