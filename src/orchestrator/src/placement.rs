//! Assignment of tasks to nodes through the scheduler.
//!
//! If no node is suitable, the reason is stored in the task's message.

use super::ServiceReconciler;
use super::reservations::Reservation;
use super::rolling_update::MOVE_AFTER_FAILURES;
use super::slot_index::{Failure, Mark};
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::RevisionId;
use peer_model::spec::ServiceSpec;
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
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
    pub(super) fn place(&mut self, task: &mut Task) {
        let Some(spec) = self.specs.get(&task.revision) else {
            return;
        };
        match self.find_node(task, spec) {
            Ok(node) => {
                task.node = Some(node);
                task.message.clear();
                let old = task.replaces.and_then(|id| self.tasks.get(id));
                let is_on_same_node =
                    |old: &Task| old.node == Some(node) && self.holds_reservation(old);
                let is_deferred =
                    task.desired == DesiredState::Ready && old.is_some_and(is_on_same_node);
                let reservation = Reservation {
                    node,
                    service: task.service,
                    spec: spec.clone(),
                    is_deferred,
                };
                self.reservations.set(task.id, Some(reservation));
            }
            Err(error) => task.message = error.to_string(),
        }
    }

    fn find_node(&self, task: &Task, spec: &ServiceSpec) -> Result<NodeId, PlacementError> {
        if let Some(reason) = (self.input.address_shortage)(spec) {
            return Err(PlacementError::Unavailable(reason));
        }
        let recent_failures = self.failures_by_node(task.revision);
        let old = task
            .replaces
            .and_then(|id| self.tasks.get(id))
            .filter(|t| t.desired.is_live() && self.holds_reservation(t));
        // The old task's spec may be unavailable, if it belonged to a removed service with the same
        // name.
        let released_spec = old
            .filter(|_| task.desired == DesiredState::Ready)
            .and_then(|t| self.specs.get(&t.revision));
        let replaces = old.and_then(|t| t.node).map(|node| ReplacedTask {
            node,
            released_spec: released_spec.map(Arc::as_ref),
        });
        let request = PlacementRequest {
            service: task.service,
            spec,
            recent_failures: &recent_failures,
            replaces,
        };
        let check = |node: NodeId| {
            self.scheduler()
                .check_new_task(node, &request)
                .map(|()| node)
        };
        if let Slot::Node(node) = task.slot {
            return check(node).map_err(PlacementError::FixedNode);
        }
        if let Some(binding) = self.binding_of(task).map_err(PlacementError::Unavailable)? {
            if self.resumes_after_hold(task, binding.node)
                && self.scheduler().fits_new_task(binding.node, &request)
            {
                return Ok(binding.node);
            }
            let unavailable =
                |problem| PlacementError::Unavailable(self.describe_unsuitable(binding, &problem));
            return check(binding.node).map_err(unavailable);
        }
        if let Some(target) = task.replaces.and_then(|old| self.moves.get(&old)) {
            return check(*target).map_err(PlacementError::FixedNode);
        }
        if let Some(node) = self
            .preferred_node(task)
            .filter(|node| !recent_failures.contains_key(node))
        {
            let is_suspect = self
                .nodes
                .get(&node)
                .is_some_and(|node| node.is_available() && !node.is_ready());
            let lacks_only_disk = self
                .nodes
                .get(&node)
                .is_some_and(|node| node.is_ready() && node.has_disk_pressure)
                && self.scheduler().fits_new_task(node, &request);
            match check(node) {
                Ok(node) => return Ok(node),
                // A suspicion ends within seconds, so it is no reason to leave data behind.
                Err(problem) if is_suspect => return Err(PlacementError::FixedNode(problem)),
                Err(_) if lacks_only_disk => {
                    let hostname = self.hostname(node);
                    let reason = format!(
                        "insufficient disk space on {hostname}, which has this slot's data"
                    );
                    return Err(PlacementError::Unavailable(reason));
                }
                Err(_) => {}
            }
        }
        self.scheduler()
            .select_node(&request)
            .map_err(PlacementError::AnyNode)
    }

    /// Returns whether some node has capacity for the successor while the old task keeps running.
    pub(super) fn fits_start_first(&self, successor: &Task) -> bool {
        self.fits_with_desired_state(DesiredState::Running, successor)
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
        let is_failing =
            !self.is_serving(old) && self.tasks.status(old.id).is_some_and(|s| s.ever_failed());
        is_failing
            && self.differs_from_spec(old, spec)
            && !self.fits_with_desired_state(DesiredState::Running, successor)
            && self.fits_with_desired_state(DesiredState::Ready, successor)
    }

    /// Returns whether `old` must be replaced in order to run `spec`.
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

    fn holds_reservation(&self, task: &Task) -> bool {
        !task.is_finished(self.tasks.status(task.id))
    }

    /// Records the tasks that have at least one failed attempt, excluding failures caused by an outage.
    pub(super) fn index_failures(&mut self) {
        for task in self.tasks.all() {
            let Some(status) = self
                .tasks
                .status(task.id)
                .filter(|status| status.crash_count() > 0)
            else {
                continue;
            };
            let recovered_at = (status.phase < TaskPhase::Failed).then_some(status.since);
            let failure = Failure {
                revision: task.revision,
                node: status.node,
                recovered_at,
            };
            self.index
                .failures
                .entry(task.slot)
                .or_default()
                .push(failure);
        }
    }

    /// Marks the slots with a task that has no node, or that fails and may need another node.
    pub(super) fn index_capacity_waits(&mut self) {
        for task in self.tasks.live() {
            let may_move = self.tasks.status(task.id).is_some_and(|status| {
                let is_replaced = || {
                    self.tasks
                        .live_in_slot(task.slot)
                        .any(|other| other.replaces == Some(task.id))
                };
                let is_failing = status.phase >= TaskPhase::Failed && !status.will_not_restart;
                is_failing
                    && (status.phase == TaskPhase::Rejected
                        || status.crash_count() >= MOVE_AFTER_FAILURES)
                    || status.ever_failed() && is_replaced()
            });
            if task.node.is_none() || may_move {
                self.index.set(Mark::AwaitsCapacity, task.slot, true);
            }
        }
    }

    /// Counts the tasks of `revision` that failed on each node. Tasks that recovered long ago are
    /// ignored, so that other nodes are not overloaded.
    pub(super) fn failures_by_node(&self, revision: RevisionId) -> Rc<BTreeMap<NodeId, u32>> {
        let count = || {
            let mut failures = BTreeMap::new();
            for failure in self
                .index
                .failures
                .values()
                .flatten()
                .filter(|failure| failure.revision == revision)
            {
                if failure
                    .recovered_at
                    .is_none_or(|at| self.now.wall.since(at) < FAILURE_PENALTY_DURATION)
                {
                    *failures.entry(failure.node).or_default() += 1;
                }
            }
            Rc::new(failures)
        };
        self.failures_by_node
            .borrow_mut()
            .entry(revision)
            .or_insert_with(count)
            .clone()
    }

    /// Shuts down rejected tasks whose host port is used by a serving task of another slot.
    ///
    /// Leaders that had not seen each other's writes can assign one host port to two slots. The
    /// engine would reject the second task forever, and its reservation would block updates of the
    /// first. After the shutdown, its slot waits for a suitable node instead.
    pub(super) fn stop_tasks_with_port_conflict(&mut self) {
        let ports = |task: &Task| {
            let ports = self
                .specs
                .get(&task.revision)
                .into_iter()
                .flat_map(|spec| spec.host_ports());
            ports
                .filter(|port| port.published != 0)
                .map(|port| (port.protocol, port.published))
        };
        let is_rejected = |task: &&Task| {
            let status = self.tasks.status(task.id);
            status.is_some_and(|s| s.phase == TaskPhase::Rejected && s.crash_count() > 0)
                && ports(task).next().is_some()
        };
        let mut conflicting = Vec::new();
        for task in self.tasks.live().filter(is_rejected) {
            let own: BTreeSet<_> = ports(task).collect();
            let others = task
                .node
                .into_iter()
                .flat_map(|node| self.tasks.on_node(node));
            let rivals = others.filter(|t| t.slot != task.slot && t.desired.is_live());
            for rival in rivals.filter(|rival| ports(rival).any(|taken| own.contains(&taken))) {
                conflicting.extend(self.is_serving(rival).then_some(task.id));
                self.index.set(Mark::Blocked, task.slot, true);
            }
        }
        for id in conflicting {
            self.advance_desired_state(
                id,
                DesiredState::Shutdown,
                "host port is in use by another task on this node",
            );
        }
    }

    pub(super) fn place_pending_tasks(&mut self) {
        let pending: Vec<TaskId> = self
            .tasks
            .all()
            .filter(|t| t.node.is_none() && t.desired.is_live())
            .map(|t| t.id)
            .collect();
        for id in pending {
            let mut task = self.tasks[id].clone();
            self.place(&mut task);
            self.tasks.put(task);
        }
    }
}
