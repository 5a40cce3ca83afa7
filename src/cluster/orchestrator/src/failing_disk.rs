//! Shutdown of the tasks that a node cannot start, because its agent cannot write to its disk.
//!
//! Such a node gets no new tasks, as under disk pressure. It keeps the tasks that it has started.
//! It creates no container for the others and reports no status, so they would wait forever.

use super::ServiceReconciler;
use peer_model::problem::ConditionKind;
use peer_model::tasks::{Task, TaskPhase};

impl ServiceReconciler<'_> {
    /// Shuts down the tasks that their node cannot start, so that their slots get other tasks.
    pub(super) fn withdraw_from_failing_disks(&mut self) {
        let stuck = self
            .tasks
            .live_ids_where(|task| self.is_stuck_on_failing_disk(task));

        for id in stuck {
            // The node may have started the task just before the failure, without reporting it.
            if self.must_not_run_again(&self.tasks[id]) {
                continue;
            }

            self.shut_down(id, "its node cannot write to its disk");
        }
    }

    /// Returns whether the task's node has a failing disk, and has reported no container for it.
    /// A task with data is never stuck, because it must wait for its node anyway.
    pub(super) fn is_stuck_on_failing_disk(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.nodes.get(&node));
        if !node.is_some_and(|node| node.has_problem(&ConditionKind::DiskFailing)) {
            return false;
        }
        if self.is_with_data(task) {
            return false;
        }

        let status = self.tasks.status(task.id);
        status.is_none_or(|status| status.attempt == 0 && status.phase < TaskPhase::Ready)
    }
}
