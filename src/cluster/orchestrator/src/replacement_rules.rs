//! The rules for replacing a task: why a replacement starts, why it is cancelled, and which update
//! order it uses. These rules change no task. `rolling_update` carries out their results.
//!
//! If a service tolerates one extra replica ([`ServiceSpec::tolerates_extra_replica`]), a drain
//! starts each successor before it stops the old task. This is called a *surge*. Several such tasks
//! can therefore move at once.
//!
//! Start-first needs capacity for both tasks. If no node has it, a failing task that is not serving
//! is replaced stop-first. Otherwise failing tasks could occupy the nodes forever. The old task is
//! checked again before it is stopped, and is kept if it is serving by then.
//!
//! With *start-first*, the successor starts before the old task stops. With *stop-first*, it is
//! only prepared until then. The *monitor period* is how long a new task must run before its
//! failures stop counting against the update.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *successor*, *serving*, *outdated* and
//! *lost*.

use super::soft_state::SoftState;
use super::{ServiceReconciler, accepts_new_tasks};
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::spec::{Mode, Order, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::volumes::Bindings;
use peer_scheduler::{NodeInfo, PlacementRequest, UnsuitableNode};
use std::collections::BTreeMap;

/// Number of failures on one node after which a task is moved to another node.
pub(super) const MOVE_AFTER_FAILURES: usize = 3;

/// The reason why a slot's task must be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReplacementCause {
    /// The task's spec differs from the target revision.
    Updated,
    /// The task's node is being drained.
    Drained,
    /// The task's machine is shutting down.
    ShuttingDown,
    /// A rebalancing moves the task.
    Rebalanced,
    /// The task's node no longer passes the scheduler's filters, for this reason.
    NodeUnsuitable(String),
    /// The rollout is paused, and the task is failing and does not run the revision from before the
    /// rollout.
    FailingRevision,
    /// The task keeps failing on its node, and another node is available.
    FailingOnNode,
    /// The task is failing, and an automatic rollback has no task to put in its place.
    RolledBack,
}

impl ReplacementCause {
    pub(super) fn message(&self) -> String {
        match self {
            ReplacementCause::Updated => "replaced by update".to_owned(),
            ReplacementCause::Drained => "node is drained".to_owned(),
            ReplacementCause::ShuttingDown => "node is shutting down".to_owned(),
            ReplacementCause::Rebalanced => "moved to even out the service".to_owned(),
            ReplacementCause::NodeUnsuitable(reason) => {
                format!("node is no longer suitable: {reason}")
            }
            ReplacementCause::FailingRevision => {
                "replaced by the previous revision because the update is paused".to_owned()
            }
            ReplacementCause::FailingOnNode => "failed repeatedly on this node".to_owned(),
            ReplacementCause::RolledBack => "the update was rolled back".to_owned(),
        }
    }
}

/// Returns whether a task leaves its node when that machine shuts down.
///
/// The machine is expected to return, so a task stays if a move would cost its data or run it a
/// second time.
pub fn moves_at_shutdown(
    task: &Task,
    spec: &ServiceSpec,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    bindings: &dyn Bindings,
) -> bool {
    if !matches!(spec.mode, Mode::Replicated(_)) {
        return false;
    }
    if spec.has_local_data() || spec.follows_binding(bindings) || spec.task.restart.never_restarts()
    {
        return false;
    }

    nodes
        .values()
        .filter(|node| Some(node.id) != task.node)
        .any(|node| node.is_available() && node.meets_placement(spec))
}

impl ServiceReconciler<'_> {
    // ---- Reasons to start and to cancel a replacement

    /// Returns the reason why `task` must be replaced, if any.
    pub(super) fn replacement_cause(
        &self,
        spec: &ServiceSpec,
        task: &Task,
        soft_state: &SoftState,
    ) -> Option<ReplacementCause> {
        let node = self.nodes.get(&task.node?)?;
        let is_global = matches!(task.slot, Slot::Node(_));

        // `replace_tasks_on_lost_nodes` handles these tasks.
        if self.is_lost(node.id, soft_state) {
            return None;
        }

        if self.awaits_update(task) {
            // A global service's task cannot be updated while its node accepts no new tasks.
            if is_global && !accepts_new_tasks(node) {
                return None;
            }
            return Some(ReplacementCause::Updated);
        }

        let is_broken = self.is_failing(task.id) || self.yields_for_closed_port(task, soft_state);
        if is_broken && self.is_reverted_by_paused_rollout(task) {
            return Some(ReplacementCause::FailingRevision);
        }

        // As in Swarm, such a task stays down until the spec changes.
        if self.will_not_restart(task.id) || self.is_kept_after_rollback(task) {
            return None;
        }

        // A move would run the task a second time. Only an update of its placement may do that.
        if self.must_not_move(task) && !self.violates_new_placement(task, spec) {
            return None;
        }

        // The other causes move a task to another node, which a global service's task cannot do.
        if is_global {
            return None;
        }
        self.cause_to_move(self.slot_spec(task.slot, spec), task, node)
    }

    /// Returns the reason to evict `task`, if any. As in Swarm, a task that never restarts ends
    /// without a replacement when it must leave its node.
    pub(super) fn eviction_cause(
        &self,
        spec: &ServiceSpec,
        task: &Task,
    ) -> Option<ReplacementCause> {
        // Otherwise the restart policy would keep running the rejected revision.
        if self.is_kept_after_rollback(task) && self.has_ever_failed(task.id) {
            let may_restart = !task.must_stop() && !self.will_not_restart(task.id);
            return may_restart.then_some(ReplacementCause::RolledBack);
        }

        if !self.must_not_move(task) || task.must_stop() || self.is_terminal(task.id) {
            return None;
        }

        // An update of the placement replaces the task.
        if self.violates_new_placement(task, spec) {
            return None;
        }

        // A replica stays with its data until an operator moves that.
        if matches!(task.slot, Slot::Replica(_)) && self.is_with_data(task) {
            return None;
        }

        let node = self.nodes.get(&task.node?)?;
        if node.spec.availability == Availability::Drain {
            return Some(ReplacementCause::Drained);
        }

        // A lack of resources is no reason, because other tasks can leave the node instead.
        let slot_spec = self.specs.get(&self.revision_for_new_tasks(task.slot))?;
        if !node.is_ready() || node.meets_placement(slot_spec) {
            return None;
        }

        let problem = self
            .scheduler()
            .check_running_task(node.id, slot_spec)
            .err()?;
        Some(ReplacementCause::NodeUnsuitable(problem.to_string()))
    }

    /// Returns whether the task is outdated, and no pause, hook or canary release holds its
    /// replacement back.
    pub(super) fn awaits_update(&self, task: &Task) -> bool {
        let is_held_back =
            self.is_rollout_paused() || self.awaits_pre_start() || self.active_canary().is_some();

        !is_held_back && self.is_outdated(task)
    }

    /// Returns whether the rollout is paused, and the task returns to the revision from before the
    /// rollout if it fails.
    fn is_reverted_by_paused_rollout(&self, task: &Task) -> bool {
        let Some(rollout) = &self.rollout else {
            return false;
        };
        if !rollout.state.is_paused() || rollout.from.is_none() {
            return false;
        }

        let previous_revision = self.revision_for_new_tasks(task.slot);
        if task.revision == previous_revision {
            return false;
        }

        // The restart policy has already given up on the previous revision in this slot.
        if let Some(old) = task.replaces
            && self.is_failing(old)
            && self.will_not_restart(old)
        {
            return false;
        }

        if task.in_rollout {
            return true;
        }

        // An earlier rollout can have left tasks that the paused rollout will never replace.
        let previous_spec = self.specs.get(&previous_revision);
        previous_spec.is_some_and(|spec| self.differs_from_spec(task, spec))
    }

    /// Returns the reason why `task` must leave its `node`, if any. `spec` is the spec of its slot.
    fn cause_to_move(
        &self,
        spec: &ServiceSpec,
        task: &Task,
        node: &NodeInfo,
    ) -> Option<ReplacementCause> {
        if node.spec.availability == Availability::Drain {
            return Some(ReplacementCause::Drained);
        }

        let bindings = self.input.records.bindings();
        if node.description.is_shutting_down && moves_at_shutdown(task, spec, self.nodes, bindings)
        {
            return Some(ReplacementCause::ShuttingDown);
        }

        if node.is_ready()
            && let Err(problem) = self.check_running_task(spec, task, node.id)
        {
            return Some(ReplacementCause::NodeUnsuitable(problem.to_string()));
        }

        if self.moves.contains_key(&task.id) {
            return Some(ReplacementCause::Rebalanced);
        }

        if self.is_failing(task.id) && self.should_move_after_failures(task, spec) {
            return Some(ReplacementCause::FailingOnNode);
        }

        None
    }

    /// Checks that `task` may stay on `node`. An outdated task is checked against its own spec
    /// instead of its slot's, and passes if that spec is missing.
    fn check_running_task(
        &self,
        slot_spec: &ServiceSpec,
        task: &Task,
        node: NodeId,
    ) -> Result<(), UnsuitableNode> {
        if !self.is_outdated(task) {
            return self.scheduler().check_running_task(node, slot_spec);
        }

        match self.specs.get(&task.revision) {
            Some(own_spec) => self.scheduler().check_running_task(node, own_spec),
            None => Ok(()),
        }
    }

    /// Returns whether the task has failed repeatedly and another node is available.
    pub(super) fn should_move_after_failures(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let status = self.tasks.status(task.id);
        if status.is_none_or(|status| status.crash_count() < MOVE_AFTER_FAILURES) {
            return false;
        }

        // A move resets the attempt count, so a restart limit would never be reached.
        let spec = self.slot_spec(task.slot, spec);
        if spec.task.restart.max_attempts != 0 {
            return false;
        }

        !self.is_with_data(task) && self.has_alternative_node(task, spec)
    }

    /// Returns whether another ready, eligible node has capacity and no recent failure of this
    /// revision.
    fn has_alternative_node(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let recent_failures = self.failures_by_node(task.revision);
        let request = PlacementRequest {
            service: task.service,
            spec,
            recent_failures: &recent_failures,
            replaces: None,
        };

        self.scheduler()
            .eligible_nodes(spec)
            .into_iter()
            .filter(|node| self.nodes.get(node).is_some_and(NodeInfo::is_ready))
            .filter(|node| Some(*node) != task.node && !recent_failures.contains_key(node))
            .any(|node| self.scheduler().check_new_task(node, &request).is_ok())
    }

    /// Returns the reason to cancel `successor`, or `None` if the replacement should continue.
    pub(super) fn cancellation_reason(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        soft_state: &SoftState,
    ) -> Option<&'static str> {
        let revision = self.revision_for_new_tasks(successor.slot);
        let is_superseded = self.needs_replacement(successor, revision);

        // A serving successor takes over, unless it is outdated and the old task is still serving.
        if self.is_serving(successor) {
            return (is_superseded && self.is_serving(current)).then_some("superseded");
        }
        if is_superseded {
            return Some("superseded");
        }
        if self.has_completed(successor) {
            return None;
        }

        // Between two attempts, a failing task looks like one that is starting. It therefore
        // counts as healthy only while it is actually serving.
        if self.is_serving(current) {
            if self.replacement_cause(spec, current, soft_state).is_none() {
                return Some("no longer needed");
            }
            if self.should_end_fallback(spec, current, successor, soft_state) {
                return Some("replacement cancelled: the old task is healthy again");
            }
        }

        if self.needs_stop_first_fallback(successor) {
            return Some("replacement restarted as stop-first: no capacity for both tasks");
        }

        self.reason_successor_cannot_run(spec, current, successor)
    }

    /// Returns whether a stop-first fallback should be cancelled, given that the old task is
    /// serving again. Returns false for any other replacement.
    ///
    /// The old task may fail again soon. The successor therefore stays until the old task has run
    /// for the monitor period, or until start-first has become possible.
    fn should_end_fallback(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        soft_state: &SoftState,
    ) -> bool {
        if !self.is_stop_first_fallback(spec, successor) {
            return false;
        }

        let monitor = self.update_config(spec).monitor;
        let since = soft_state
            .running_since(current.id)
            .unwrap_or(self.now.mono);
        let has_passed_monitor = self.is_overdue(Some(current.slot), Some(since), monitor);

        has_passed_monitor || self.fits_start_first(successor)
    }

    /// Returns the reason to give up a successor on the node where it was placed, if any.
    fn reason_successor_cannot_run(
        &self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
    ) -> Option<&'static str> {
        let node = self.nodes.get(&successor.node?)?;
        let is_global = matches!(successor.slot, Slot::Node(_));
        if node.spec.availability == Availability::Drain && !is_global {
            return Some("node is drained");
        }

        if node.description.is_shutting_down && current.node != successor.node {
            return Some("node is shutting down");
        }

        // If the successor is part of an update, the rollout's failure action applies instead.
        let is_update = self.is_outdated(current);
        if !is_update
            && self.is_failing(successor.id)
            && self.should_move_after_failures(successor, spec)
        {
            return Some("failed repeatedly on this node");
        }

        // The executor does not retry a task whose desired state is `Ready`.
        if successor.desired == DesiredState::Ready && self.is_terminal(successor.id) {
            return Some("could not be prepared");
        }

        None
    }

    // ---- Update order

    /// Returns the configured update order, or stop-first if the two tasks cannot run together.
    pub(super) fn update_order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
        let configured = self.update_config(spec).order;
        if configured != Some(Order::StartFirst) {
            return Order::StopFirst;
        }

        // A global service's successor cannot bind a host port while the old task on the same node
        // holds it.
        if matches!(slot, Slot::Node(_)) && spec.host_ports().next().is_some() {
            return Order::StopFirst;
        }

        // A task starts only after the earlier tasks on its volumes have ended.
        let bindings = self.input.records.bindings();
        let claims = spec.claims_of_slot(self.service.public_id(), slot, bindings);
        if self.must_wait_for(&claims) || spec.is_sole_writer_of_remote_volume() {
            return Order::StopFirst;
        }

        Order::StartFirst
    }

    /// Returns whether a serving task that is drained or rebalanced is replaced start-first,
    /// although updates of its service are stop-first.
    pub(super) fn uses_surge(&self, current: &Task, cause: Option<&ReplacementCause>) -> bool {
        let is_planned_move = matches!(
            cause,
            Some(
                ReplacementCause::Drained
                    | ReplacementCause::ShuttingDown
                    | ReplacementCause::Rebalanced
            )
        );
        if !is_planned_move || !self.is_serving(current) {
            return false;
        }

        let Some(spec) = self.specs.get(&self.revision_for_new_tasks(current.slot)) else {
            return false;
        };
        if !spec.tolerates_extra_replica() {
            return false;
        }

        // The spec does not show whether its secrets and configs are templates. A template can give
        // each slot an identity, which two running tasks would then share.
        let files = &spec.task.container.files;
        !files
            .iter()
            .any(|file| self.input.records.is_template(file))
    }

    /// Returns whether the successor waits for the old task to stop although the update order is
    /// start-first.
    pub(super) fn is_stop_first_fallback(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == DesiredState::Ready
            && self.update_order(spec, successor.slot) == Order::StartFirst
    }
}
