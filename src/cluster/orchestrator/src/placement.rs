//! Assignment of tasks to nodes through the scheduler.
//!
//! If no node is suitable, the reason is stored in the task's message. `node_failures` counts the
//! failures that make the scheduler avoid a node. `port_conflicts` repairs a host port that was
//! assigned twice.
//!
//! A [start-first](crate::rolling_update) successor runs beside the old task for a while. A
//! stop-first one has the desired state `Ready` until the old task has ended.

mod node_failures;
mod port_conflicts;

use super::ServiceReconciler;
use super::reservations::Reservation;
use super::unbound_data::UnboundData;
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::volumes::{VolumeBinding, unbound_waiting_reason};
use peer_scheduler::{NoSuitableNode, PlacementRequest, ReplacedTask, UnsuitableNode};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The reason why a task could not be placed.
#[derive(Debug, thiserror::Error)]
enum PlacementError {
    /// The task belongs to one node, which cannot run it.
    #[error(transparent)]
    FixedNode(UnsuitableNode),
    /// The task may run on any node, but none is suitable.
    #[error(transparent)]
    AnyNode(NoSuitableNode),
    /// One of the task's networks has no address for it, or one of its volumes is unavailable.
    #[error("{0}")]
    Unavailable(String),
}

impl ServiceReconciler<'_> {
    /// Tries again to place the live tasks that have no node.
    pub(super) fn place_pending_tasks(&mut self) {
        for id in self.tasks.live_ids_where(|task| task.node.is_none()) {
            // A job's task with a committed permission to start (a grant) already has a node. A
            // previous leader placed it, and that version of its record has yet to arrive.
            let mut grants = self.active_run.into_iter().flat_map(|run| &run.grants);
            if grants.any(|grant| grant.task == id) {
                continue;
            }

            let mut task = self.tasks[id].clone();
            self.place(&mut task);
            self.tasks.put(task);
        }
    }

    /// Assigns `task` to a node and reserves its resources there. If no node is suitable, sets the
    /// task's message instead.
    pub(super) fn place(&mut self, task: &mut Task) {
        let Some(spec) = self.specs.get(&task.revision) else {
            return;
        };

        let node = match self.find_node(task, spec) {
            Ok(node) => node,
            Err(error) => {
                let shortage = (self.input.address_shortage)(spec);
                task.reason =
                    shortage.map_or(TaskReason::Other, |(id, _)| TaskReason::NoAddress(id));
                task.message = error.to_string();
                return;
            }
        };
        task.node = Some(node);
        task.reason = TaskReason::Other;
        task.message.clear();

        // A task that waits for its predecessor on the same node must not evict running tasks. Its
        // reservation is therefore *deferred*: it does not count against the tasks that already
        // run.
        let old = task.replaces.and_then(|id| self.tasks.get(id));
        let shares_node = old.is_some_and(|old| old.node == Some(node) && !self.is_finished(old));
        let reservation = Reservation {
            node,
            service: task.service,
            spec: spec.clone(),
            is_deferred: task.desired == DesiredState::Ready && shares_node,
        };
        self.reservations.set(task.id, Some(reservation));
    }

    /// Selects the node for a task, without reserving anything. The first rule that applies
    /// decides:
    ///
    /// 1. A global service's task runs on the node of its slot.
    /// 2. A task with bound volumes runs on their node.
    /// 3. A task of a rebalancing runs on the planned node.
    /// 4. A task whose slot has left data without a binding runs on the node that has it.
    /// 5. A task whose volumes are not bound yet joins the services with which it shares data, or
    ///    stays on its slot's previous node, if possible.
    /// 6. The scheduler selects the best node.
    fn find_node(&self, task: &Task, spec: &ServiceSpec) -> Result<NodeId, PlacementError> {
        if let Some((_, reason)) = (self.input.address_shortage)(spec) {
            if self.is_rollout_active() {
                probes::hit("a task stayed unplaced during a rollout for lack of an address");
            }
            return Err(PlacementError::Unavailable(reason));
        }

        let recent_failures = self.failures_by_node(task.revision);
        let request = PlacementRequest {
            service: task.service,
            spec,
            recent_failures: &recent_failures,
            replaces: self.replaced_task(task),
        };

        if let Slot::Node(node) = task.slot {
            return self.check_fixed_node(node, &request);
        }
        if let Some(binding) = self.binding_of(task).map_err(PlacementError::Unavailable)? {
            return self.check_node_of_binding(task, binding, &request);
        }
        if let Some(planned_node) = task.replaces.and_then(|old| self.moves.get(&old)) {
            return self.check_fixed_node(*planned_node, &request);
        }
        if let Some(data) = self.unbound_data_of(task) {
            return self.check_node_of_unbound_data(&data, &request);
        }

        for node in self.nodes_near_data(task, spec) {
            if !recent_failures.contains_key(&node)
                && self.scheduler().check_new_task(node, &request).is_ok()
            {
                return Ok(node);
            }
        }

        self.scheduler()
            .select_node(&request)
            .map_err(PlacementError::AnyNode)
    }

    /// Returns the nodes to try before the scheduler selects one, best first. This is rule 5 of
    /// [`Self::find_node`].
    fn nodes_near_data(&self, task: &Task, spec: &ServiceSpec) -> Vec<NodeId> {
        if let Some(node) = self.node_of_nested_writer(task) {
            return vec![node];
        }

        // A volume group is a set of services that share data.
        let mut nodes = self.nodes_of_volume_group(spec);
        nodes.extend(self.preferred_node(task));
        nodes
    }

    /// Returns whether some node accepts a further task of `revision`. Also returns true if the
    /// spec is missing.
    pub(super) fn has_node_for_new_task(&self, revision: RevisionId) -> bool {
        let Some(spec) = self.specs.get(&revision) else {
            return true;
        };

        let request = PlacementRequest {
            service: self.service.id,
            spec,
            recent_failures: &BTreeMap::new(),
            replaces: None,
        };
        self.scheduler().select_node(&request).is_ok()
    }

    /// Describes the task that `task` replaces, while that is live and holds a reservation.
    fn replaced_task(&self, task: &Task) -> Option<ReplacedTask<'_>> {
        let old = self.tasks.get(task.replaces?)?;
        if !old.desired.is_live() || self.is_finished(old) {
            return None;
        }

        // Only a stop-first successor can reuse the old task's resources. The old task's spec may
        // be unavailable, if it belonged to a removed service with the same name.
        let released_spec = if task.desired == DesiredState::Ready {
            self.specs.get(&old.revision).map(Arc::as_ref)
        } else {
            None
        };

        Some(ReplacedTask {
            node: old.node?,
            released_spec,
        })
    }

    /// Returns `node` if it accepts the task, which can run nowhere else.
    fn check_fixed_node(
        &self,
        node: NodeId,
        request: &PlacementRequest,
    ) -> Result<NodeId, PlacementError> {
        match self.scheduler().check_new_task(node, request) {
            Ok(()) => Ok(node),
            Err(problem) => Err(PlacementError::FixedNode(problem)),
        }
    }

    /// Returns the node of `binding` if it accepts the task.
    fn check_node_of_binding(
        &self,
        task: &Task,
        binding: &VolumeBinding,
        request: &PlacementRequest,
    ) -> Result<NodeId, PlacementError> {
        let node = binding.node;
        // A task that was stopped for a copy of its volume (a hold) only has to fit again.
        if self.resumes_after_hold(task, node) {
            if self.scheduler().fits_new_task(node, request) {
                return Ok(node);
            }
            probes::hit("a task did not resume after a hold because it did not fit");
        }

        match self.scheduler().check_new_task(node, request) {
            Ok(()) => Ok(node),
            Err(problem) => {
                let reason = self.describe_unsuitable(binding, &problem);
                Err(PlacementError::Unavailable(reason))
            }
        }
    }

    /// Returns the node that has the slot's unbound data, if it accepts the task.
    fn check_node_of_unbound_data(
        &self,
        data: &UnboundData,
        request: &PlacementRequest,
    ) -> Result<NodeId, PlacementError> {
        let Err(problem) = self.scheduler().check_new_task(data.node, request) else {
            return Ok(data.node);
        };

        Err(PlacementError::Unavailable(unbound_waiting_reason(
            &self.service.name,
            &data.source,
            &self.hostname(data.node),
            &problem.to_string(),
        )))
    }

    // ---- Fallback from start-first to stop-first

    /// Returns whether some node has capacity for the successor while the old task keeps running.
    pub(super) fn fits_start_first(&self, successor: &Task) -> bool {
        self.fits_with_desired_state(DesiredState::Running, successor)
    }

    /// Returns whether an unplaced start-first successor would fit in place of the old task.
    pub(super) fn fits_only_stop_first(&self, successor: &Task) -> bool {
        !self.fits_start_first(successor)
            && self.fits_with_desired_state(DesiredState::Ready, successor)
    }

    /// Returns whether an unplaced start-first successor should use stop-first instead.
    ///
    /// This is the case if the successor fits only by reusing the old task's reservation, and the
    /// old task is failing and has a different spec. Stopping that task first costs no
    /// availability. Without the fallback, the update that fixes the failure might never be placed.
    /// An identical spec is excluded because running it again on the same node would fix nothing.
    /// With an implied order, the old task need not be failing.
    pub(super) fn needs_stop_first_fallback(&self, successor: &Task) -> bool {
        if successor.node.is_some() || successor.desired != DesiredState::Running {
            return false;
        }
        let Some(old) = successor.replaces.and_then(|id| self.tasks.get(id)) else {
            return false;
        };
        let Some(spec) = self.specs.get(&successor.revision) else {
            return false;
        };

        let is_old_failing = !self.is_serving(old) && self.has_ever_failed(old.id);
        let may_stop_old = is_old_failing || self.update_config(spec).is_order_implied;
        if !may_stop_old || !self.differs_from_spec(old, spec) {
            return false;
        }

        let fits_only_stop_first = self.fits_only_stop_first(successor);
        if fits_only_stop_first && is_old_failing {
            probes::hit("a successor needed the reservation of a failing task");
        }
        fits_only_stop_first
    }

    /// Returns whether `old` must be replaced in order to run `spec`. Returns false if the spec of
    /// `old` is missing.
    pub(super) fn differs_from_spec(&self, old: &Task, spec: &ServiceSpec) -> bool {
        self.specs
            .get(&old.revision)
            .is_some_and(|old_spec| spec.needs_replacement(old_spec))
    }

    fn fits_with_desired_state(&self, desired: DesiredState, successor: &Task) -> bool {
        let task = Task {
            desired,
            ..successor.clone()
        };
        self.specs
            .get(&task.revision)
            .is_some_and(|spec| self.find_node(&task, spec).is_ok())
    }
}
