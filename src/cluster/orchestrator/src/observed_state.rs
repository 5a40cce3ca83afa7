//! Queries about the state of a service's tasks and of their nodes. None of them changes a task.

use super::soft_state::SoftState;
use super::{ServiceReconciler, accepts_new_tasks};
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::{Availability, Liveness};
use peer_model::record::RevisionId;
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_model::time::MonoTime;

impl ServiceReconciler<'_> {
    pub(super) fn phase(&self, id: TaskId) -> TaskPhase {
        self.tasks
            .status(id)
            .map_or(TaskPhase::Pending, |s| s.phase)
    }

    /// Returns whether the task's current attempt has ended. Its node may still start another.
    pub(super) fn is_terminal(&self, id: TaskId) -> bool {
        // The phases are ordered. The last four are `Complete`, `Shutdown`, `Failed` and
        // `Rejected`.
        self.phase(id) >= TaskPhase::Complete
    }

    /// Returns whether the task's current attempt has failed or was rejected.
    pub(super) fn is_failing(&self, id: TaskId) -> bool {
        self.phase(id) >= TaskPhase::Failed
    }

    /// Returns whether any attempt of the task has failed, even if a later one is running.
    pub(super) fn has_ever_failed(&self, id: TaskId) -> bool {
        self.tasks
            .status(id)
            .is_some_and(|status| status.ever_failed())
    }

    /// Returns whether the task has ended, and its restart policy allows no further attempt.
    pub(super) fn will_not_restart(&self, id: TaskId) -> bool {
        self.tasks
            .status(id)
            .is_some_and(|status| status.will_not_restart)
    }

    /// Returns whether the task has exited successfully, as its spec allows. A periodic task stays
    /// completed during its next run.
    pub(super) fn has_completed(&self, task: &Task) -> bool {
        let spec = self.specs.get(&task.revision);
        let status = self.tasks.status(task.id);

        status.is_some_and(|status| status.is_last_exit_clean())
            && spec.is_some_and(|spec| spec.may_complete())
    }

    /// Returns whether the restart policy forbids another task in the slot of `task`. The task then
    /// keeps its slot, even if its node is lost. Only an update replaces it.
    pub(super) fn must_not_run_again(&self, task: &Task) -> bool {
        if self.needs_replacement(task, self.revision_for_new_tasks(task.slot)) {
            return false;
        }

        // A task of a recorded job run may have started once it has its permission (grant), even if
        // its record does not show that yet.
        if self.is_granted(task) && self.never_restarts(task.revision) {
            return true;
        }

        let status = self.tasks.status(task.id);
        self.specs
            .get(&task.revision)
            .is_some_and(|spec| task.is_on_last_attempt(status, &spec.task.restart, self.now.wall))
    }

    /// Returns whether the restart policy forbids a planned move of a long-running task. A move is
    /// no restart after a failure, so a limit on such restarts does not prevent it.
    pub(super) fn must_not_move(&self, task: &Task) -> bool {
        self.never_restarts(task.revision) && self.must_not_run_again(task)
    }

    pub(super) fn never_restarts(&self, revision: RevisionId) -> bool {
        let spec = self.specs.get(&revision);
        spec.is_some_and(|spec| spec.task.restart.never_restarts())
    }

    /// Returns whether the task has ended and will not run again. Until then, it keeps its
    /// resources on its node. `will_not_restart` reads only the flag that the node has reported.
    pub(super) fn is_finished(&self, task: &Task) -> bool {
        task.is_finished(self.tasks.status(task.id))
    }

    /// Returns whether the task is reported as running and its node is not down or removed. The
    /// task of a rollout must also listen on the targets of its routes, and on the ports that its
    /// predecessor served.
    pub(super) fn is_serving(&self, task: &Task) -> bool {
        if self.awaits_route_target(task) || self.awaits_lost_port(task) {
            return false;
        }

        let status = self.tasks.status(task.id);
        // `has_lost_process`: the process has exited, but the engine has not reported the result
        // yet.
        let is_running = status
            .is_some_and(|status| status.phase == TaskPhase::Running && !status.has_lost_process);
        is_running && task.node.is_some_and(|node| !self.is_down(node))
    }

    /// Returns whether a live task of the slot is serving.
    pub(super) fn is_slot_serving(&self, slot: Slot) -> bool {
        self.tasks
            .live_in_slot(slot)
            .any(|task| self.is_serving(task))
    }

    pub(super) fn is_on_lost_node(&self, task: &Task, soft_state: &SoftState) -> bool {
        task.node.is_some_and(|node| self.is_lost(node, soft_state))
    }

    /// Returns whether the slot belongs to one node, which accepts no new tasks. A node that is
    /// suspect or away does not count, because it is ready or down again within seconds.
    pub(super) fn is_slot_of_unusable_node(&self, slot: Slot) -> bool {
        let Slot::Node(node) = slot else { return false };
        let Some(node) = self.nodes.get(&node) else {
            return false;
        };

        let is_in_doubt = matches!(node.liveness, Liveness::Suspect | Liveness::Away);
        !accepts_new_tasks(node) && !is_in_doubt
    }

    pub(super) fn is_drained(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|info| info.spec.availability == Availability::Drain)
    }

    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|info| info.spec.removed)
    }

    /// Returns whether the node is down or was removed from the cluster.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|info| info.spec.removed || info.liveness == Liveness::Down)
    }

    /// Like `is_down`, but also true if the engine has stayed unreachable. Such a *lost* node
    /// cannot start or stop tasks.
    pub(super) fn is_lost(&self, node: NodeId, soft_state: &SoftState) -> bool {
        self.is_down(node) || soft_state.is_engine_lost(node, self.now.mono)
    }

    /// Returns the time until which an at-most-once task may still be running, even if it was shut
    /// down or its node is lost.
    pub(super) fn may_run_until(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        let spec = self.specs.get(&task.revision)?;
        soft_state.permits.may_run_until(task, spec, self.now.mono)
    }

    /// Returns whether a task of `revision` may start in `slot`. For an at-most-once service, every
    /// task of the slot other than `except` must have stopped. If not, sets a timer.
    pub(super) fn can_start_in_slot(
        &mut self,
        slot: Slot,
        except: Option<TaskId>,
        revision: RevisionId,
        soft_state: &SoftState,
    ) -> bool {
        let is_at_most_once = self
            .specs
            .get(&revision)
            .is_some_and(|spec| spec.task.container.stop_after_disconnect.is_some());
        if !is_at_most_once {
            return true;
        }

        let occupied_until = self
            .tasks
            .in_slot(slot)
            .filter(|task| Some(task.id) != except)
            .filter_map(|task| self.may_run_until(task, soft_state))
            .max();
        let Some(occupied_until) = occupied_until else {
            return true;
        };

        self.wake_at(slot, occupied_until);
        false
    }
}
