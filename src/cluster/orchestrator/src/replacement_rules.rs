//! The rules for replacing a task. They change no task: `rolling_update` carries out their results.
//!
//! This file decides why a replacement starts, `cancellation` why it is given up, and `order` which
//! update order it uses.

mod cancellation;
mod order;

use super::soft_state::SoftState;
use super::{ServiceReconciler, accepts_new_tasks};
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{Slot, Task};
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
    pub(super) fn reason(&self) -> TaskReason {
        match self {
            ReplacementCause::Updated => TaskReason::Updated,
            ReplacementCause::Drained => TaskReason::Drained,
            _ => TaskReason::Other,
        }
    }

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
    /// Returns the reason why `task` must be replaced, if any.
    ///
    /// An update comes first, because it also replaces tasks that must not be moved or restarted.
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

        // A task that runs, but has not opened a required port in time, can count as broken too.
        let is_broken = self.is_failing(task.id) || self.yields_for_closed_port(task, soft_state);
        if is_broken && self.is_reverted_by_paused_rollout(task) {
            return Some(ReplacementCause::FailingRevision);
        }

        // As in Swarm, a task that has used up its restarts stays down until the spec changes. A
        // rollback also keeps a task if going back would repeat a one-shot task, such as a
        // migration.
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

    /// Returns the reason to *evict* `task`, if any: to stop it while it keeps its slot. As in
    /// Swarm, a task that never restarts ends without a replacement when it must leave its node.
    pub(super) fn eviction_cause(
        &self,
        spec: &ServiceSpec,
        task: &Task,
    ) -> Option<ReplacementCause> {
        // An automatic rollback has left this failing task in its slot. Without an eviction, the
        // restart policy would keep running the rejected revision.
        if self.is_kept_after_rollback(task) && self.has_ever_failed(task.id) {
            let may_restart = !task.must_stop() && !self.will_not_restart(task.id);
            return may_restart.then_some(ReplacementCause::RolledBack);
        }

        // A task that may move is replaced instead. One that is stopping or has ended needs
        // nothing.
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

    /// Returns whether the task is outdated, and no pause, pre-start job or canary release holds
    /// its replacement back.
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

        // While a rollout is paused, new tasks normally get the revision from before it.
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

        // `in_rollout` is set on the tasks that a rollout has created.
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

        // `moves` has the tasks that a rebalancing has planned to move.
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

        // A move resets the attempt count, so a restart limit would never be reached. A
        // `max_attempts` of 0 means no limit.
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
}
