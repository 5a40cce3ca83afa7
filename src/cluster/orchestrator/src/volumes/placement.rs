//! The node and the revision that a task's volumes require, and the reasons why it may have to
//! wait.
//!
//! A hold on a binding stops the volume's tasks while its data is copied, as in a move.

use super::is_working;
use crate::ServiceReconciler;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::{Availability, EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{Slot, Task};
use peer_model::volumes::{
    UNSELECTED_CAUSE, UNSELECTED_NODE, VolumeBinding, drain_advice, selection_advice,
};
use peer_scheduler::UnsuitableNode;

impl ServiceReconciler<'_> {
    /// Returns the binding that determines the task's node, if there is one. The error explains why
    /// the task can run on no node at the moment.
    pub(crate) fn binding_of(&self, task: &Task) -> Result<Option<&VolumeBinding>, String> {
        let mut first: Option<&VolumeBinding> = None;
        for claim in self.claims(task) {
            let Some(binding) = self.binding(&claim.name) else {
                continue;
            };

            if let Some(hold) = binding.stopping_hold() {
                let operation = hold.purpose.participle();
                return Err(format!("volume {} is being {operation}", binding.name));
            }

            match first {
                None => first = Some(binding),
                Some(first) if first.node == binding.node => {}
                Some(first) => return Err(self.describe_split_volumes(first, binding)),
            }
        }

        if is_injected(Bug::IgnoresVolumeBinding) {
            return Ok(None);
        }
        Ok(first)
    }

    /// Explains that two volumes of one task are on different nodes.
    fn describe_split_volumes(&self, first: &VolumeBinding, second: &VolumeBinding) -> String {
        format!(
            "volume {} is on {}, but volume {} is on {}: run `peer volume move` for one of them",
            first.name,
            self.hostname(first.node),
            second.name,
            self.hostname(second.node),
        )
    }

    /// Returns true if the task is assigned to the node that has its data, and that node is still
    /// in the cluster. Returns false while one of its volumes is on hold.
    pub(crate) fn is_with_data(&self, task: &Task) -> bool {
        let node = match self.binding_of(task) {
            Ok(Some(binding)) => Some(binding.node).filter(|node| self.is_member(*node)),
            // Without a binding, the data is on the node on which the slot last ran.
            Ok(None) => self.unbound_data_of(task).map(|data| data.node),
            Err(_) => None,
        };
        node.is_some() && node == task.node
    }

    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| !node.spec.removed)
    }

    /// Returns true if `node` is drained, paused or short of disk space, and a hold stopped the
    /// slot's last task there. The node then accepts the next task, so that a failed move leaves
    /// the service running.
    pub(crate) fn resumes_after_hold(&self, task: &Task, node: NodeId) -> bool {
        let Some(info) = self.nodes.get(&node) else {
            return false;
        };
        let refuses_new_tasks =
            info.spec.availability != Availability::Active || info.has_disk_pressure;
        if !is_working(info) || !refuses_new_tasks {
            return false;
        }

        self.stopped_by_hold(task.slot)
            .is_some_and(|last| last.node == Some(node))
    }

    /// Returns the slot's last placed task if it was stopped for its volumes, and the slot can
    /// resume on its node.
    fn stopped_by_hold(&self, slot: Slot) -> Option<&Task> {
        let placed = || self.tasks.in_slot(slot).filter(|task| task.node.is_some());

        let last = placed().max_by_key(|task| (task.created, task.id))?;
        if last.reason != TaskReason::VolumeUnavailable {
            return None;
        }

        // The slot has already resumed.
        if placed().any(|task| task.desired.is_live()) {
            return None;
        }

        // The node may still be running a task of the slot.
        if placed().any(|task| task.node == last.node && !self.is_terminal(task.id)) {
            return None;
        }

        Some(last)
    }

    /// Returns the revision for a slot that has no placed task.
    pub(crate) fn revision_for_empty_slot(&self, slot: Slot) -> RevisionId {
        let revision = self.revision_for_new_tasks(slot);
        self.revision_after_move(slot, revision).unwrap_or(revision)
    }

    /// Returns another revision for a slot that resumes after a hold, if `new_revision` cannot run
    /// on the node that has the data.
    ///
    /// Before a move, an operator may change a constraint so that it excludes the volume's node. If
    /// the move then fails, the service runs as before, and the update keeps waiting. If the move
    /// succeeds, the slot is updated, even if the update has paused in the meantime, unless its
    /// pre-start hook has not succeeded.
    fn revision_after_move(&self, slot: Slot, new_revision: RevisionId) -> Option<RevisionId> {
        let last = self.stopped_by_hold(slot)?;
        let node = self.binding_of(last).ok().flatten()?.node;
        // The alternative is the last task's revision if the data has not moved. Otherwise it is
        // the revision that the rollout assigns to the slot, unless the *pre-start hook*, a job
        // that must succeed before that revision starts, has not done so.
        let other_revision = if self.is_with_data(last) {
            last.revision
        } else if self.awaits_pre_start() {
            return None;
        } else {
            self.slot_revision(slot)
        };

        let new_spec = self.specs.get(&new_revision)?;
        let other_spec = self.specs.get(&other_revision)?;
        let new_fits = self.scheduler().check_running_task(node, new_spec).is_ok();
        let other_fits = self
            .scheduler()
            .check_running_task(node, other_spec)
            .is_ok();

        (other_fits && !new_fits).then_some(other_revision)
    }

    /// Returns the node on which the slot last had a task, if the task would leave data there.
    pub(crate) fn preferred_node(&self, task: &Task) -> Option<NodeId> {
        let spec = self.specs.get(&task.revision)?;
        if !spec.has_local_data() {
            return None;
        }

        // Prefer the replaced task, then any live task, then the one that changed last.
        let latest = self
            .tasks
            .in_slot(task.slot)
            .filter(|other| other.id != task.id && other.node.is_some())
            .max_by_key(|other| {
                let is_replaced = Some(other.id) == task.replaces;
                (is_replaced, other.desired.is_live(), other.updated)
            })?;
        latest.node
    }

    /// Explains why the node of `binding` cannot run a task.
    pub(crate) fn describe_unsuitable(
        &self,
        binding: &VolumeBinding,
        problem: &UnsuitableNode,
    ) -> String {
        let name = &binding.name;
        // This placeholder id means that an operator must still select the node with the data.
        if binding.node == UNSELECTED_NODE {
            let advice = selection_advice(name);
            return format!("volume {name} has no node yet ({UNSELECTED_CAUSE}): {advice}");
        }

        let hostname = self.hostname(binding.node);
        let node = self.nodes.get(&binding.node);
        let Some(node) = node.filter(|node| !node.spec.removed) else {
            let advice = binding.recovery_advice();
            return format!(
                "volume {name} is on {hostname}, which is no longer in the cluster: {advice}"
            );
        };

        let can_move =
            node.liveness <= Liveness::Suspect && node.description.engine == EngineState::Ready;
        if can_move && self.is_drained(binding.node) {
            let advice = drain_advice(name, &hostname);
            return format!("volume {name} is on {hostname} ({problem}): {advice}");
        }

        binding.waiting_reason(&hostname, &problem.to_string(), can_move)
    }

    /// Returns the node's hostname, or its id if the node is unknown.
    pub(crate) fn hostname(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            Some(info) => info.description.hostname.clone(),
            None => node.to_string(),
        }
    }
}
