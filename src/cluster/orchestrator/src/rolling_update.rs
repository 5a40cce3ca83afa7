//! Rolling updates, and every other kind of task replacement.
//!
//! To replace a slot's task, the leader creates a successor in the same slot. Updates, rollbacks,
//! drains and rebalancing all work this way, in one of two orders:
//!
//! - **stop-first**: the successor is prepared while the old task runs. Then the old task is
//!   stopped. The successor starts after the old task has ended.
//! - **start-first**: the successor starts while the old task runs. The old task is stopped after
//!   the successor is reported as running.
//!
//! `reconcile_slots` has four stages:
//!
//! 1. Stop the tasks that cannot stay, such as those on failed nodes (`lost_nodes`).
//! 2. Fill the empty slots.
//! 3. Advance the replacements in progress (`occupied_slots`).
//! 4. Start new replacements. `replacement_rules` decides which tasks need one. The
//!    [disruption budget](crate::disruption_budget) limits them.

mod lost_nodes;
mod occupied_slots;

use super::ServiceReconciler;
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::Addresses;
use peer_model::record::RevisionId;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};

/// Maximum number of passes over the slots per reconciliation. One pass may stop the old task and
/// the next may start its successor.
const MAX_PASSES: usize = 3;

impl ServiceReconciler<'_> {
    /// Reconciles the slots of a long-running service: fills empty slots, advances replacements in
    /// progress and starts new ones.
    pub(super) fn reconcile_slots(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        // Stop the tasks that cannot stay first, so that their slots are refilled below. These
        // steps do not wait for the budget.
        self.replace_tasks_on_lost_nodes(soft_state, new_id);
        self.withdraw_from_failing_disks();
        self.stop_tasks_after_leader_change();
        self.stop_tasks_with_port_conflict();
        self.stop_tasks_without_data();
        self.evict_tasks(spec);
        self.drop_obsolete_moves(spec, soft_state);

        // Fill empty slots next, so that they count against the budget before any other task is
        // stopped.
        let mut by_slot = self.slot_tasks(soft_state);
        self.fill_empty_slots(&mut by_slot, soft_state, new_id);

        // Advance the replacements in progress, until no task's desired state changes.
        for _ in 0..MAX_PASSES {
            self.desired_state_changed = false;
            self.advance_slots(spec, &by_slot, soft_state);
            if !self.desired_state_changed {
                break;
            }
            by_slot = self.slot_tasks(soft_state);
        }

        // A pass empties a slot if it cancels the slot's only task.
        self.fill_empty_slots(&mut by_slot, soft_state, new_id);
        // The slots are settled now. Tasks that wait for a node get the free capacity before new
        // successors do.
        self.adopt_provisional_tasks(&by_slot);
        self.place_pending_tasks();

        self.mark_unplaced_slots();
        // New replacements come last, and get the budget that remains.
        self.enqueue_replacements(spec, &by_slot, soft_state);
        self.start_replacements(spec, soft_state, new_id);

        // A move of a rebalancing is complete once its old task is shut down.
        self.moves.retain(|id, _| self.tasks[*id].desired.is_live());
    }

    /// Makes a provisional task an ordinary one if it is its slot's current task. A node starts
    /// such a task by itself while there is no leader.
    fn adopt_provisional_tasks(&mut self, by_slot: &[(Slot, SlotTasks)]) {
        for id in by_slot.iter().filter_map(|(_, tasks)| tasks.current) {
            if self.tasks[id].is_provisional && !is_injected(Bug::NoAdoption) {
                self.tasks.put(Task {
                    is_provisional: false,
                    ..self.tasks[id].clone()
                });
            }
        }
    }

    /// Marks as evicted the tasks that must leave their node, but that no other task may replace.
    /// Their node stops them, and they keep their slot.
    fn evict_tasks(&mut self, spec: &ServiceSpec) {
        let mut evicted = Vec::new();
        for task in self.tasks.live() {
            if let Some(cause) = self.eviction_cause(spec, task) {
                evicted.push(Task {
                    is_evicted: true,
                    reason: cause.reason(),
                    message: cause.message(),
                    ..task.clone()
                });
            }
        }

        for task in evicted {
            self.tasks.put(task);
        }
    }

    /// Shuts down the live tasks that a previous leader may have changed in a write that this node
    /// has not received.
    fn stop_tasks_after_leader_change(&mut self) {
        let conflicting = self
            .tasks
            .live_ids_where(|task| self.may_conflict_with_lost_write(task));
        for id in conflicting {
            self.shut_down(id, "cancelled after a leader change");
        }
    }

    fn may_conflict_with_lost_write(&self, task: &Task) -> bool {
        // A task that one leader has shut down must not be restarted by the next.
        if self.phase(task.id) == TaskPhase::Shutdown {
            return true;
        }

        // The previous leader may have assigned the task to a node, so it must not be assigned to
        // another.
        task.node.is_none() && (self.input.is_inherited)(task.id)
    }

    /// Creates a task in each slot that has no live task, and records it in `by_slot`.
    fn fill_empty_slots(
        &mut self,
        by_slot: &mut [(Slot, SlotTasks)],
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for (slot, tasks) in by_slot {
            if tasks.current.is_none() {
                tasks.current = Some(self.fill_slot(*slot, soft_state, new_id));
            }
        }
    }

    /// Creates a task in a slot that has no live task, and returns its id.
    fn fill_slot(
        &mut self,
        slot: Slot,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) -> TaskId {
        let revision = self.revision_for_empty_slot(slot);
        // An at-most-once task is only prepared while an earlier task of its slot may still be
        // running.
        let can_start = self.can_start_in_slot(slot, None, revision, soft_state);
        let desired = if can_start {
            DesiredState::Running
        } else {
            DesiredState::Ready
        };

        let id = new_id();
        self.create_task(id, slot, revision, None, desired);
        id
    }

    /// Creates a task and tries to assign it a node. The task gets the desired state `Ready`
    /// instead of `desired` if it must wait: for its volumes, for the task that it replaces, or for
    /// the committed permission (grant) that a job's task needs to start.
    pub(super) fn create_task(
        &mut self,
        id: TaskId,
        slot: Slot,
        revision: RevisionId,
        replaces: Option<TaskId>,
        desired: DesiredState,
    ) {
        // The placement depends on the slot's history.
        self.tasks.load(slot);

        // Whether the task's failure counts against the update or rollback in progress. That also
        // holds for a task that refills a slot after a node failure, because it runs the new
        // revision.
        let in_rollout = self.is_rollout_active() && !self.awaits_pre_start();
        let mut task = Task {
            id,
            service: self.service.id,
            slot,
            node: None,
            revision,
            desired,
            created: self.now.wall,
            updated: self.now.wall,
            replaces,
            in_rollout,
            is_provisional: false,
            is_canary: self.is_canary_slot(slot),
            is_evicted: false,
            message: String::new(),
            addresses: Addresses::new(),
            run: self.active_run.map(|run| run.number),
            reason: TaskReason::Other,
        };
        // `claims` are the task's uses of volumes. The fallback applies to a start-first successor
        // that fits only in place of its failing predecessor.
        if self.must_wait_for(&self.claims(&task)) || self.needs_stop_first_fallback(&task) {
            task.desired = DesiredState::Ready;
        }
        if self.needs_grant(&task) {
            task.desired = DesiredState::Ready;
        }

        self.place(&mut task);
        self.tasks.put(task);
    }
}
