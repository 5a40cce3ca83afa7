//! The checks that keep a task from running on a volume that it may not use.
//!
//! A task is stopped if its volume is on hold or bound to another node. A prepared task waits until
//! its bindings are committed, and until no stopping task uses a volume that it needs to itself.
//!
//! The [claim](crate::volumes) of an exclusive writer is itself called exclusive. A claim binds
//! unless the task only reads, or its writes do not matter. A plan visits only the due slots.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::soft_state::SoftState;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::spec::VolumeClaim;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Task};
use peer_model::volumes::UNSELECTED_NODE;

impl ServiceReconciler<'_> {
    /// Stops the tasks that may not use their volumes on their node.
    pub(crate) fn stop_tasks_without_data(&mut self) {
        for id in self
            .tasks
            .live_ids_where(|task| self.must_stop_for_volumes(task))
        {
            let message = "stopped because its volume is copied or released";
            self.shut_down_for(id, TaskReason::VolumeUnavailable, message);
        }
    }

    fn must_stop_for_volumes(&self, task: &Task) -> bool {
        let Some(node) = task.node else {
            // An unplaced task with the desired state `Running` was created before it had claims.
            // Once placed, it would start without waiting for its bindings.
            return task.desired == DesiredState::Running && self.must_wait_for(&self.claims(task));
        };
        if self.is_finished(task) {
            return false;
        }

        self.claims(task)
            .iter()
            .any(|claim| self.is_unusable(claim, task, node))
    }

    /// Returns whether `task`, which is assigned to `node`, may not use a volume there.
    fn is_unusable(&self, claim: &VolumeClaim, task: &Task, node: NodeId) -> bool {
        let Some(binding) = self.binding(&claim.name) else {
            // The volume was unbound. A prepared task would wait forever on a drained node,
            // because `bind_volumes` does not bind the volume to that node again.
            let waits_for_binding = claim.binds() && task.desired == DesiredState::Ready;
            return waits_for_binding && self.is_drained(node);
        };

        // Every hold stops the tasks, except the one for a first copy while they still run.
        if binding.stopping_hold().is_some() {
            return true;
        }
        if binding.node == node || is_injected(Bug::IgnoresVolumeBinding) {
            return false;
        }

        // The binding has no node until an operator selects one, which may be this task's.
        let awaits_selection = binding.node == UNSELECTED_NODE && self.has_run(task);
        !awaits_selection && !self.runs_on_own_copy(task, claim, binding)
    }

    /// Returns true if a task with these claims must wait for [`Self::can_use_volumes`].
    pub(crate) fn must_wait_for(&self, claims: &[VolumeClaim]) -> bool {
        claims
            .iter()
            .any(|claim| claim.is_exclusive() || !self.is_claim_settled(claim))
    }

    /// Returns whether a prepared task may start on its volumes. If it must wait for another task,
    /// arranges another visit of its slot.
    pub(crate) fn can_use_volumes(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.needs_volumes(task) {
            return true;
        }
        let Some(node) = task.node else { return false };
        if self.is_lost(node, soft_state) {
            return false;
        }

        // The slot becomes due again when the binding is stored.
        let claims = self.claims(task);
        if !claims.iter().all(|claim| self.is_claim_settled(claim)) {
            return false;
        }

        // The stopping task may be in another slot, so its end would not make this slot due.
        if self.is_used_by_stopping_task(&claims, node) {
            self.index.set(Mark::Blocked, task.slot, true);
            return false;
        }

        true
    }

    /// Returns whether the claimed volume has a committed binding, or needs none.
    fn is_claim_settled(&self, claim: &VolumeClaim) -> bool {
        // Tests inject a bug to show that they would detect it.
        if is_injected(Bug::StartsBeforeBindingCommitted) {
            return true;
        }

        // A task that only reads a volume does not bind it.
        if self.binding(&claim.name).is_none() {
            return !claim.binds();
        }

        // A binding that this plan has created or changed is not committed yet.
        !self.volumes.changed.contains_key(&claim.name)
    }

    /// Returns whether a task of the service that is still stopping on `node` has one of the
    /// exclusive `claims`.
    fn is_used_by_stopping_task(&self, claims: &[VolumeClaim], node: NodeId) -> bool {
        if is_injected(Bug::SharesVolumeWithStoppingTask) {
            return false;
        }

        self.tasks
            .on_node(node)
            .filter(|task| !task.desired.is_live() && !self.is_terminal(task.id))
            .flat_map(|task| self.claims(task))
            .any(|used| {
                claims
                    .iter()
                    .any(|claim| claim.is_exclusive() && claim.name == used.name)
            })
    }
}
