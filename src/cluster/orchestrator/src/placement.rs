//! Assignment of tasks to nodes through the scheduler.
//!
//! If no node is suitable, the reason is stored in the task's message.
//!
//! A task's *reservation* is what it holds on its node: CPUs, memory and host ports. A volume is
//! *bound* if a record names the node that has its data. *Start-first* and *stop-first* are the
//! update orders of [`crate::rolling_update`]. The [crate's documentation](crate#terms) defines
//! *slot*, *successor*, *live*, *serving* and *placed*.

use super::ServiceReconciler;
use super::replacement_rules::MOVE_AFTER_FAILURES;
use super::reservations::Reservation;
use super::slot_index::{Failure, Mark};
use super::unbound_data::UnboundData;
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::spec::{Protocol, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use peer_model::volumes::{VolumeBinding, unbound_waiting_reason};
use peer_scheduler::{NoSuitableNode, PlacementRequest, ReplacedTask, UnsuitableNode};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// How long a node is still avoided after a task that failed there has recovered.
const FAILURE_PENALTY_DURATION: Duration = Duration::from_secs(10 * 60);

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
            // A previous leader has placed it, and that version of its record has yet to arrive.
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
                task.message = error.to_string();
                return;
            }
        };
        task.node = Some(node);
        task.message.clear();

        // A task that waits for its predecessor on the same node must not evict running tasks.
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
    /// 4. A task with unbound data runs on the node that has it.
    /// 5. A task whose volumes are not bound yet joins the services with which it shares data, or
    ///    stays on its slot's previous node, if possible.
    /// 6. The scheduler selects the best node.
    fn find_node(&self, task: &Task, spec: &ServiceSpec) -> Result<NodeId, PlacementError> {
        if let Some(reason) = (self.input.address_shortage)(spec) {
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
        if !is_old_failing || !self.differs_from_spec(old, spec) {
            return false;
        }

        let fits_only_stop_first = self.fits_only_stop_first(successor);
        if fits_only_stop_first {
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

    // ---- Failures on nodes

    /// Records the tasks that have at least one failed attempt, excluding failures caused by an
    /// outage.
    pub(super) fn index_failures(&mut self) {
        for task in self.tasks.all() {
            let Some(status) = self.tasks.status(task.id) else {
                continue;
            };
            if status.crash_count() == 0 {
                continue;
            }

            let failure = Failure {
                revision: task.revision,
                node: status.node,
                recovered_at: (status.phase < TaskPhase::Failed).then_some(status.since),
            };
            let slot_failures = self.index.failures.entry(task.slot).or_default();
            slot_failures.push(failure);
        }
    }

    /// Marks the slots with a task that has no node, or that fails and may need another node.
    pub(super) fn index_capacity_waits(&mut self) {
        for task in self.tasks.live() {
            if task.node.is_none() || self.may_need_another_node(task) {
                self.index.set(Mark::AwaitsCapacity, task.slot, true);
            }
        }
    }

    /// Returns whether the task has failed in such a way that its next step depends on the capacity
    /// of the nodes.
    fn may_need_another_node(&self, task: &Task) -> bool {
        let Some(status) = self.tasks.status(task.id) else {
            return false;
        };

        // The task may move after its failures, or may have a conflict over a host port.
        let is_retried = status.phase >= TaskPhase::Failed && !status.will_not_restart;
        if is_retried
            && (status.phase == TaskPhase::Rejected || status.crash_count() >= MOVE_AFTER_FAILURES)
        {
            return true;
        }

        // The replacement of a task that has failed can be cancelled when the capacity changes.
        let mut live = self.tasks.live_in_slot(task.slot);
        status.ever_failed() && live.any(|other| other.replaces == Some(task.id))
    }

    /// Returns the number of tasks of `revision` that recently failed on each node.
    pub(super) fn failures_by_node(&self, revision: RevisionId) -> Rc<BTreeMap<NodeId, u32>> {
        let mut cache = self.failures_by_node.borrow_mut();
        let failures = cache
            .entry(revision)
            .or_insert_with(|| Rc::new(self.count_failures_by_node(revision)));
        Rc::clone(failures)
    }

    fn count_failures_by_node(&self, revision: RevisionId) -> BTreeMap<NodeId, u32> {
        let mut counts = BTreeMap::new();
        for failure in self.index.failures.values().flatten() {
            // Tasks that recovered long ago are ignored, so that other nodes are not overloaded.
            let is_recent = failure
                .recovered_at
                .is_none_or(|at| self.now.wall.since(at) < FAILURE_PENALTY_DURATION);
            if failure.revision == revision && is_recent {
                *counts.entry(failure.node).or_default() += 1;
            }
        }
        counts
    }

    // ---- Conflicts over host ports

    /// Shuts down rejected tasks whose host port is used by a serving task of another slot.
    ///
    /// Leaders that had not seen each other's writes can assign one host port to two slots, even
    /// of different services. The engine would reject the second task forever, and its reservation
    /// would block updates of the first. After the shutdown, its slot waits for a suitable node.
    pub(super) fn stop_tasks_with_port_conflict(&mut self) {
        let mut conflicting = Vec::new();
        for task in self.tasks.live() {
            let is_rejected = self.tasks.status(task.id).is_some_and(|status| {
                status.phase == TaskPhase::Rejected && status.crash_count() > 0
            });
            if !is_rejected {
                continue;
            }

            let rivals = self.port_rivals(task);
            if rivals.iter().any(|rival| self.is_serving(rival)) {
                conflicting.push(task.id);
            }

            // The result depends on the status of tasks in other slots.
            if !rivals.is_empty() {
                self.index.set(Mark::Blocked, task.slot, true);
            }
        }

        for id in conflicting {
            probes::hit("a task was stopped because another slot had its host port");
            self.shut_down(id, "host port is in use by another task on this node");
        }
    }

    /// Returns the live tasks of other slots or services that need one of the task's host ports on
    /// its node.
    fn port_rivals(&self, task: &Task) -> Vec<&Task> {
        let Some(node) = task.node else {
            return Vec::new();
        };
        let ports = self.fixed_host_ports(task);
        if ports.is_empty() {
            return Vec::new();
        }

        let of_own_service = self
            .tasks
            .on_node(node)
            .filter(|other| other.slot != task.slot);
        let on_node = self.input.records.tasks(super::TaskFilter::Node(node));
        let of_other_services = on_node.filter(|other| other.service != task.service);

        of_own_service
            .chain(of_other_services)
            .filter(|other| other.desired.is_live())
            .filter(|other| !self.fixed_host_ports(other).is_disjoint(&ports))
            .collect()
    }

    /// Returns the task's host ports, except for those whose number the engine chooses.
    fn fixed_host_ports(&self, task: &Task) -> BTreeSet<(Protocol, u16)> {
        let Some(spec) = self.specs.get(&task.revision) else {
            return BTreeSet::new();
        };

        spec.host_ports()
            .filter(|port| port.published != 0)
            .map(|port| (port.protocol, port.published))
            .collect()
    }
}
