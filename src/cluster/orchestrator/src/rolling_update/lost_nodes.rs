//! The replacement of tasks whose node is lost.
//!
//! Such a task is shut down and its slot is filled again, unless the task could run nowhere else,
//! must not run twice, or waits for a restart of its engine.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::RESTART_GRACE;
use peer_model::probes;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::MonoTime;

impl ServiceReconciler<'_> {
    /// Shuts down tasks on lost nodes, and fills their slots.
    ///
    /// Each slot is filled at once, so that the decision about the next task sees the capacity that
    /// remains.
    pub(super) fn replace_tasks_on_lost_nodes(
        &mut self,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for id in self.tasks_on_lost_nodes(soft_state) {
            let slot = self.tasks[id].slot;
            if self.fits_nowhere_else(&self.tasks[id]) {
                self.index.set(Mark::AwaitsCapacity, slot, true);
                continue;
            }

            self.stop_task_on_lost_node(id, soft_state);
            // The call above may have kept the task, or the slot may have a second one.
            if !self.has_live_task(slot) {
                self.fill_slot(slot, soft_state, new_id);
            }
        }
    }

    /// Returns the live tasks of desired slots whose node is lost.
    pub(crate) fn tasks_on_lost_nodes(&self, soft_state: &SoftState) -> Vec<TaskId> {
        self.tasks.live_ids_where(|task| {
            self.is_desired(task.slot) && self.is_on_lost_node(task, soft_state)
        })
    }

    /// Returns whether a task on a lost node is the only one of its slot, and no other node could
    /// run its replacement. The task is then kept, so that it continues if its node returns.
    fn fits_nowhere_else(&self, task: &Task) -> bool {
        let Some(node) = task.node else { return false };
        if self.is_removed(node) || self.is_drained(node) {
            return false;
        }

        let is_only_task = self.tasks.live_in_slot(task.slot).count() == 1;
        if !is_only_task || task.desired != DesiredState::Running {
            return false;
        }

        // Do not keep a task that has never run, or any task during a rollout or a canary release.
        // These must be able to time out, and only a replacement that waits for a node has a
        // placement timeout.
        let has_run = self.phase(task.id) >= TaskPhase::Running;
        if !has_run || self.is_rollout_active() || self.active_canary().is_some() {
            return false;
        }

        // The task would be replaced when its node returns, or its volumes decide where it runs.
        let revision = self.revision_for_empty_slot(task.slot);
        if self.needs_replacement(task, revision) || self.needs_volumes(task) {
            return false;
        }

        !self.has_node_for_new_task(revision)
    }

    /// Shuts down a task on a lost node, unless it must keep its slot.
    ///
    /// The node stops the container if it returns.
    pub(crate) fn stop_task_on_lost_node(&mut self, id: TaskId, soft_state: &mut SoftState) {
        let task = &self.tasks[id];
        let slot = task.slot;
        if !self.is_reschedulable(task) {
            return;
        }

        if let Some(until) = self.engine_restart_deadline(task, soft_state) {
            self.wake_at(slot, until);
            return;
        }

        // A task with `--stop-after-disconnect` keeps its slot until its time-limited permit to run
        // has certainly expired.
        if let Some(until) = self.may_run_until(task, soft_state) {
            self.wake_at(slot, until);
            return;
        }

        // Replacements are rate limited, and suspended briefly after many nodes failed at once.
        let limiter = &mut soft_state.reschedule_limiter;
        match limiter.take_token(self.input.records, self.now.mono) {
            Ok(()) => self.shut_down_for(id, TaskReason::NodeDown, "its node is down"),
            Err(retry_at) => self.wake_at(slot, retry_at),
        }
    }

    /// Returns whether a task on a lost node should be replaced on another node.
    fn is_reschedulable(&self, task: &Task) -> bool {
        // As in Swarm, a task that has used up its restarts stays down until the spec changes.
        if self.will_not_restart(task.id) && !self.awaits_update(task) {
            return false;
        }

        // The task may still be running, and its restart policy forbids another one. It continues
        // if the node returns.
        if self.must_not_run_again(task) && !self.will_not_restart(task.id) {
            probes::hit("a task that must not run again kept its slot on a lost node");
            return false;
        }

        // A task that is global or has bound volumes can run nowhere else. It is kept, and resumes
        // when its node returns.
        matches!(task.slot, Slot::Replica(_)) && !self.is_with_data(task)
    }

    /// Returns until when a task waits for its node's engine to return, if it is still waiting.
    ///
    /// A task waits if it has local data, which a replacement on another node would lack, or if it
    /// keeps serving in the meantime.
    fn engine_restart_deadline(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        let node = task.node?;
        let spec = self.specs.get(&task.revision)?;
        if self.is_down(node) {
            return None;
        }
        if !spec.has_local_data() && !self.serves_without_engine(task, node) {
            return None;
        }

        let deadline = soft_state.engine_down_since(node)? + RESTART_GRACE;
        (deadline > self.now.mono).then_some(deadline)
    }

    /// Returns whether the task is serving, and its engine leaves it running during a restart.
    fn serves_without_engine(&self, task: &Task, node: NodeId) -> bool {
        let node = self.nodes.get(&node);
        node.is_some_and(|node| node.description.has_live_restore) && self.is_serving(task)
    }
}
