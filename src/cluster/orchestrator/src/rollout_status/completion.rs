//! The completion of a rollout, once it waits for none of its slots.
//!
//! [`crate::rollout_status`] describes `in_rollout` and the monitor period. `probes::hit` only
//! records that a test has reached a rare case.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::slots::SlotTasks;
use crate::soft_state::SoftState;
use peer_model::nodes::Availability;
use peer_model::probes;
use peer_model::services::rollout::RolloutReason;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task};
use std::time::Duration;

/// The progress of an active rollout in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotProgress {
    /// The rollout must wait for the slot. No other variant delays its completion.
    Pending,
    /// The slot is updated, or cannot be updated now.
    Done,
    /// The rollout has tolerated a failure in the slot.
    Failed,
    /// The slot's updated task has ended permanently or could not be placed in time.
    NotRunning,
}

impl ServiceReconciler<'_> {
    /// Completes the rollout once every desired slot has served the target revision for the monitor
    /// period, or has run it to completion.
    ///
    /// As in Swarm, the rollout does not wait for slots whose failure was tolerated. Those slots
    /// keep being retried. It also does not wait for tasks that have ended permanently or could not
    /// be placed in time.
    pub(crate) fn finish_rollout(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        if !self.is_rollout_active() || self.canary_in_progress().is_some() {
            return;
        }
        // The new tasks cannot run before the pre-start hook has passed, or while a one-off command
        // has taken the service's volumes.
        if self.awaits_pre_start() || self.lends_volumes() {
            return;
        }

        for (slot, tasks) in self.slot_tasks(soft_state) {
            let progress = self.slot_progress(spec, &tasks, soft_state);
            let index = &mut *self.index;
            index.set(
                Mark::RolloutPending,
                slot,
                progress == SlotProgress::Pending,
            );
            index.set(Mark::RolloutFailed, slot, progress == SlotProgress::Failed);
            index.set(
                Mark::RolloutNotRunning,
                slot,
                progress == SlotProgress::NotRunning,
            );
        }

        if self.index.count(Mark::RolloutPending) == 0 {
            self.complete_rollout();
        }
    }

    /// Marks the rollout as completed, and reports the slots that it did not wait for.
    fn complete_rollout(&mut self) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        let (state, message) = if rollout.state.is_rollback() {
            (RolloutState::RollbackCompleted, "rollback completed")
        } else {
            (RolloutState::Completed, "update completed")
        };
        rollout.state = state;
        rollout.completed = Some(self.now.wall);

        // The rollback of a canary release is over in a moment, so its reason stays in the message.
        if rollout.rejection_reason().is_none() {
            rollout.set_status(RolloutReason::Other, message);
        }

        let failed = self.index.count(Mark::RolloutFailed);
        if failed > 0 {
            rollout.message += &format!("; {} failed", format_task_count(failed));
        }
        let not_running = self.index.count(Mark::RolloutNotRunning);
        if not_running > 0 {
            rollout.message += &format!("; {} not running", format_task_count(not_running));
        }
    }

    /// Returns the progress of the active rollout in one slot.
    ///
    /// The order of the cases matters. A slot that serves the target is not reported as failed,
    /// even if it failed earlier. A counted failure ends the wait, even if the slot still has an
    /// outdated task. The remaining cases judge the slot's newest task, once that is up to date.
    fn slot_progress(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        soft_state: &SoftState,
    ) -> SlotProgress {
        let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else {
            return SlotProgress::Pending;
        };

        // A node that accepts no new tasks cannot be updated now. Its task is updated later.
        if let Slot::Node(node) = current.slot
            && self.is_slot_of_unusable_node(current.slot)
        {
            let is_paused = self.nodes[&node].spec.availability == Availability::Pause;
            if probes::ENABLED && is_paused && self.is_outdated(&current) {
                probes::hit("a rollout skipped an outdated task on a paused node");
            }
            return SlotProgress::Done;
        }

        if tasks.successor.is_none() && !self.is_outdated(&current) && self.has_completed(&current)
        {
            return SlotProgress::Done;
        }

        let config = self.update_config(spec);
        let must_move = self.violates_new_placement(&current, spec);
        let needs_successor = must_move || self.is_outdated(&current);
        if tasks.successor.is_none() && !needs_successor && self.is_serving(&current) {
            return self.updated_slot_progress(&current, config.monitor, soft_state);
        }

        if self.has_counted_failure(current.slot) {
            return SlotProgress::Failed;
        }

        let latest = tasks.successor.map_or(current, |id| self.tasks[id].clone());
        if self.is_outdated(&latest) {
            return SlotProgress::Pending;
        }

        // The task that the successor replaces has yet to be shut down.
        if self.has_completed(&latest) {
            return SlotProgress::Pending;
        }

        // `count_failures` ignores a task that existed before the rollout.
        if !latest.in_rollout && self.has_failed(&latest, spec, &config, soft_state) {
            probes::hit("a rollout skipped a failing task that it had not created");
            return SlotProgress::Failed;
        }

        // The task runs, but has not opened a port that a route needs or that the old tasks served.
        if self.awaits_route_target(&latest) || self.awaits_lost_port(&latest) {
            return SlotProgress::Pending;
        }

        // After the monitor period, failures of the task do not affect this rollout.
        if !must_move && soft_state.has_run_for(latest.id, config.monitor, self.now.mono) {
            return SlotProgress::Done;
        }

        if self.will_not_restart(latest.id) || self.placement_timed_out(&latest, soft_state) {
            return SlotProgress::NotRunning;
        }

        if self.is_on_lost_node(&latest, soft_state) && self.must_not_run_again(&latest) {
            return SlotProgress::NotRunning;
        }

        // A task whose node has just gone down is still reported as running, but is not serving. If
        // it is not replaced, no event marks the end of its monitor period, so set a timer.
        if let Some(since) = soft_state.running_since(latest.id) {
            self.wake_at(latest.slot, since + config.monitor);
        }
        SlotProgress::Pending
    }

    /// Returns the progress of a slot whose task is up to date and serving. The rollout waits for
    /// the monitor period of the tasks that belong to it, unless their slot has already failed.
    fn updated_slot_progress(
        &mut self,
        task: &Task,
        monitor: Duration,
        soft_state: &SoftState,
    ) -> SlotProgress {
        if !task.in_rollout || self.has_counted_failure(task.slot) {
            return SlotProgress::Done;
        }

        let Some(since) = soft_state.running_since(task.id) else {
            return SlotProgress::Done;
        };
        if self.is_overdue(Some(task.slot), Some(since), monitor) {
            SlotProgress::Done
        } else {
            SlotProgress::Pending
        }
    }

    /// Returns whether the rollout has counted the failure of an up-to-date task in the slot.
    fn has_counted_failure(&self, slot: Slot) -> bool {
        let Some(rollout) = &self.rollout else {
            return false;
        };
        self.tasks
            .in_slot(slot)
            .any(|task| rollout.failed.contains(&task.id) && !self.is_outdated(task))
    }
}

/// Returns "1 task" or, for example, "3 tasks".
fn format_task_count(count: usize) -> String {
    if count == 1 {
        "1 task".to_owned()
    } else {
        format!("{count} tasks")
    }
}
