//! Rolling updates, and every other kind of task replacement.
//!
//! This module fills empty slots, starts replacements within the disruption budget, and advances
//! each pair of a task and its successor until the successor has taken over. Updates, rollbacks,
//! drains, rebalancing and evictions all use this code.
//!
//! There are two update orders. No other step of a replacement stops a serving task.
//!
//! - **stop-first**: the successor is prepared (image pulled, container created) while the old task
//!   runs. Then the old task is stopped. The successor starts after the old task has ended.
//! - **start-first**: the successor starts while the old task runs. The old task is stopped after
//!   the successor is *observed* running.
//!
//! A stop-first replacement that keeps the spec, as in a drain, is prepared in advance. While one
//! batch of slots is replaced, the successors for the next batch pull their images. They do not
//! count against the budget, because they do not reduce availability. Spec updates are not prepared
//! in advance: the preparation time gives a bad release time to fail before it reaches the next
//! slot.
//!
//! If a service tolerates one extra replica ([`ServiceSpec::tolerates_extra_replica`]), a drain
//! starts each successor before it stops the old task. This is called a *surge*. Several such tasks
//! can therefore move at once.
//!
//! Start-first needs capacity for both tasks. If no node has it, a failing task that is not serving
//! is replaced stop-first. Otherwise failing tasks could occupy the nodes forever. The old task is
//! checked again before it is stopped, and is kept if it is serving by then.

use super::slot_index::{Mark, Priority, Queue};
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use super::{ServiceReconciler, accepts_new_tasks};
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{DEFAULT_TASK_HISTORY, RESTART_GRACE};
use peer_model::network::Addresses;
use peer_model::node::Availability;
use peer_model::record::RevisionId;
use peer_model::spec::{DEFAULT_STOP_GRACE, Order, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::MonoTime;
use peer_scheduler::{NodeInfo, PlacementRequest, UnsuitableNode};
use std::time::Duration;

/// Number of failures on one node after which a task is moved to another node.
pub(super) const MOVE_AFTER_FAILURES: usize = 3;
/// Extra time for a container to end, beyond its drain and stop grace periods, before its slot
/// proceeds without it. The executor keeps trying to stop it. Swarm's updater waits 60 s in total.
const STOP_SLACK: Duration = Duration::from_secs(60);
/// Maximum number of surge replacements per service. These are drain replacements that start first,
/// for services with no configured update order.
const MAX_SURGE: usize = 4;
/// Maximum number of passes over the slots per reconciliation. One pass may stop the old task and
/// the next may start its successor.
const MAX_PASSES: usize = 3;

/// The reason why a slot's task must be replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplacementCause {
    /// The task's spec differs from the target revision.
    Updated,
    /// The task's node is being drained.
    Drained,
    /// A rebalancing moves the task.
    Rebalanced,
    /// The task's node no longer passes the scheduler's filters, for this reason.
    NodeUnsuitable(String),
    /// The rollout is paused, and the task is failing and does not run the revision from before the
    /// rollout.
    FailingRevision,
    /// The task keeps failing on its node, and another node is available.
    FailingOnNode,
}

impl ReplacementCause {
    fn message(&self) -> String {
        match self {
            ReplacementCause::Updated => "replaced by update".to_owned(),
            ReplacementCause::Drained => "node is drained".to_owned(),
            ReplacementCause::Rebalanced => "moved to even out the service".to_owned(),
            ReplacementCause::NodeUnsuitable(reason) => {
                format!("node is no longer suitable: {reason}")
            }
            ReplacementCause::FailingRevision => {
                "replaced by the previous revision because the update is paused".to_owned()
            }
            ReplacementCause::FailingOnNode => "failed repeatedly on this node".to_owned(),
        }
    }
}

/// Returns whether an injected bug lets a replacement with this cause exceed the disruption budget.
fn ignores_budget(cause: Option<&ReplacementCause>) -> bool {
    is_injected(Bug::DrainIgnoresBudget) && cause == Some(&ReplacementCause::Drained)
}

impl ServiceReconciler<'_> {
    /// Reconciles the slots of a long-running service: fills empty slots, advances replacements in
    /// progress and starts new ones.
    pub(super) fn reconcile_slots(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        self.stop_tasks_on_lost_nodes(soft_state);
        self.stop_tasks_after_leader_change();
        self.stop_tasks_with_port_conflict();
        self.stop_tasks_without_data();
        self.drop_obsolete_moves(spec, soft_state);

        // Fill empty slots first, so that they count against the budget before any other task is
        // stopped.
        let mut by_slot = self.slot_tasks(soft_state);
        self.fill_empty_slots(&mut by_slot, soft_state, new_id);

        for _ in 0..MAX_PASSES {
            self.desired_state_changed = false;
            self.advance_slots(spec, &by_slot, soft_state);
            if !self.desired_state_changed {
                break;
            }
            by_slot = self.slot_tasks(soft_state);
        }

        // A pass empties a slot if it cancels the slot's only task.
        self.fill_empty_slots(&mut by_slot, soft_state, new_id);
        self.adopt_provisional_tasks(&by_slot);
        self.place_pending_tasks();

        self.mark_unplaced_slots();
        self.enqueue_replacements(spec, &by_slot, soft_state);
        self.start_replacements(spec, soft_state, new_id);

        // A move is complete once its old task is shut down.
        self.moves.retain(|id, _| self.tasks[*id].desired.is_live());
    }

    /// Makes a provisional task an ordinary one if it is its slot's current task.
    fn adopt_provisional_tasks(&mut self, by_slot: &[(Slot, SlotTasks)]) {
        for id in by_slot.iter().filter_map(|(_, tasks)| tasks.current) {
            if self.tasks[id].is_provisional && !is_injected(Bug::NoAdoption) {
                self.tasks.put(Task {
                    is_provisional: false,
                    ..self.tasks[id].clone()
                });
            }
        }
    }

    // ---- Empty slots

    /// Shuts down tasks on lost nodes, so that their slots are filled again.
    ///
    /// The node stops the containers if it returns.
    pub(super) fn stop_tasks_on_lost_nodes(&mut self, soft_state: &mut SoftState) {
        let on_lost_nodes = self.tasks.live_ids_where(|task| {
            self.is_desired(task.slot) && self.is_on_lost_node(task, soft_state)
        });

        for id in on_lost_nodes {
            let task = &self.tasks[id];
            let slot = task.slot;
            if !self.is_reschedulable(task) {
                continue;
            }

            if let Some(until) = self.engine_restart_deadline(task, soft_state) {
                self.wake_at(slot, until);
                continue;
            }

            // An at-most-once task keeps its slot until its run permit has certainly expired.
            if let Some(until) = self.may_run_until(task, soft_state) {
                self.wake_at(slot, until);
                continue;
            }

            let limiter = &mut soft_state.reschedule_limiter;
            match limiter.take_token(self.input.records, self.now.mono) {
                Ok(()) => self.shut_down(id, "its node is down"),
                Err(retry_at) => self.wake_at(slot, retry_at),
            }
        }
    }

    /// Returns whether a task on a lost node should be replaced on another node.
    fn is_reschedulable(&self, task: &Task) -> bool {
        // As in Swarm, such a task stays down until the spec changes.
        if self.will_not_restart(task.id) {
            return false;
        }

        // A task that is global or has bound volumes can run nowhere else. It is kept, and resumes
        // when its node returns.
        matches!(task.slot, Slot::Replica(_)) && !self.is_with_data(task)
    }

    /// Returns until when a task with local data waits for its node's engine to return, if it is
    /// still waiting. A replacement on another node would not have the data.
    fn engine_restart_deadline(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        let node = task.node?;
        let spec = self.specs.get(&task.revision)?;
        if !spec.has_local_data() || self.is_down(node) {
            return None;
        }

        let deadline = soft_state.engine_down_since(node)? + RESTART_GRACE;
        (deadline > self.now.mono).then_some(deadline)
    }

    /// Shuts down the live tasks whose records may conflict with a lost write of a previous leader.
    fn stop_tasks_after_leader_change(&mut self) {
        let conflicting = self
            .tasks
            .live_ids_where(|task| self.may_conflict_with_lost_write(task));
        for id in conflicting {
            self.shut_down(id, "cancelled after a leader change");
        }
    }

    fn may_conflict_with_lost_write(&self, task: &Task) -> bool {
        // A task that one leader has shut down must not be restarted by the next.
        if self.phase(task.id) == TaskPhase::Shutdown {
            return true;
        }

        // The previous leader may have assigned the task to a node, so it must not be assigned to
        // another.
        task.node.is_none() && (self.input.is_inherited)(task.id)
    }

    /// Creates a task in each slot that has no live task, and records it in `by_slot`.
    fn fill_empty_slots(
        &mut self,
        by_slot: &mut [(Slot, SlotTasks)],
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for (slot, tasks) in by_slot {
            if tasks.current.is_some() {
                continue;
            }

            let revision = self.revision_for_empty_slot(*slot);
            let can_start = self.can_start_in_slot(*slot, None, revision, soft_state);
            let desired = if can_start {
                DesiredState::Running
            } else {
                DesiredState::Ready
            };

            let id = new_id();
            self.create_task(id, *slot, revision, None, desired);
            tasks.current = Some(id);
        }
    }

    /// Creates a task and tries to place it. The task gets the desired state `Ready` instead of
    /// `desired` if it must wait for its volumes or for the task that it replaces.
    pub(super) fn create_task(
        &mut self,
        id: TaskId,
        slot: Slot,
        revision: RevisionId,
        replaces: Option<TaskId>,
        desired: DesiredState,
    ) {
        // The placement depends on the slot's history.
        self.tasks.load(slot);

        // This includes a task that refills a slot after a node failure, because it also runs the
        // new revision.
        let in_rollout = self.is_rollout_active();
        let mut task = Task {
            id,
            service: self.service.id,
            slot,
            node: None,
            revision,
            desired,
            created: self.now.wall,
            updated: self.now.wall,
            replaces,
            in_rollout,
            is_provisional: false,
            message: String::new(),
            addresses: Addresses::new(),
        };
        if self.needs_volumes(&task) || self.needs_stop_first_fallback(&task) {
            task.desired = DesiredState::Ready;
        }

        self.place(&mut task);
        self.tasks.put(task);
    }

    // ---- Occupied slots

    /// Runs one pass: computes the remaining disruption budget, and advances each slot by one step.
    fn advance_slots(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        soft_state: &SoftState,
    ) {
        self.mark_unplaced_slots();
        self.mark_scaled_down_in_transition(soft_state);
        self.mark_unavailable_slots(spec, by_slot, soft_state);

        let unavailable = self.index.count(Mark::Unavailable);
        let mut remaining_budget = self.disruption_budget(spec).saturating_sub(unavailable);
        for (_, tasks) in by_slot {
            self.advance_slot(spec, tasks, &mut remaining_budget, soft_state);
        }
    }

    /// Advances one slot's replacement by one step. `remaining_budget` is the number of serving
    /// slots that may still be stopped.
    fn advance_slot(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        remaining_budget: &mut usize,
        soft_state: &SoftState,
    ) {
        let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else {
            return;
        };

        // A surplus task stays while the current one is not serving, because it may serve first.
        for &id in &tasks.surplus {
            if self.is_serving(&current) || self.is_superseded(&self.tasks[id]) {
                self.shut_down(id, "another task has its slot");
            }
        }

        let Some(successor) = tasks.successor.map(|id| self.tasks[id].clone()) else {
            self.advance_slot_without_successor(&current, soft_state);
            return;
        };

        if let Some(reason) = self.cancellation_reason(spec, &current, &successor, soft_state) {
            self.shut_down(successor.id, reason);
        } else if self.can_take_over(&successor) {
            self.hand_over(spec, &current, &successor, remaining_budget, soft_state);
        }
    }

    /// Returns whether the successor has come as far as it can while the old task runs: it is
    /// prepared (stop-first) or serving (start-first).
    fn can_take_over(&self, successor: &Task) -> bool {
        if successor.desired == DesiredState::Ready || is_injected(Bug::StopsOldBeforeNewRuns) {
            (TaskPhase::Ready..TaskPhase::Complete).contains(&self.phase(successor.id))
        } else {
            self.is_serving(successor)
        }
    }

    /// Stops `current` in favor of a successor that can take over, if the disruption budget allows
    /// it. In a surge, starts the successor instead.
    fn hand_over(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        remaining_budget: &mut usize,
        soft_state: &SoftState,
    ) {
        // The fallback may stop only a task that is not serving, and this one has recovered.
        // `cancellation_reason` ends the replacement if it stays healthy.
        if self.is_serving(current) && self.is_stop_first_fallback(spec, successor) {
            return;
        }

        let cause = self.replacement_cause(spec, current, soft_state);
        let makes_slot_unavailable = self.is_serving(current) && !self.is_serving(successor);
        if makes_slot_unavailable && !ignores_budget(cause.as_ref()) {
            if self.uses_surge(current, cause.as_ref()) {
                self.start(successor.id);
                return;
            }
            if *remaining_budget == 0 {
                self.wait_for_budget(successor);
                return;
            }
            *remaining_budget -= 1;
        }

        let reason = cause.map_or("replaced".to_owned(), |cause| cause.message());
        self.shut_down(current.id, &reason);
    }

    /// Makes a prepared successor wait until other slots release the disruption budget.
    fn wait_for_budget(&mut self, successor: &Task) {
        self.index.set(Mark::Blocked, successor.slot, true);

        // A slot that uses the budget may be waiting for the capacity that this successor reserves.
        // Both would then wait forever, so release that capacity.
        if self.index.count(Mark::Starved) > 0 {
            self.shut_down(
                successor.id,
                "replacement postponed: another slot needs the capacity first",
            );
        }
    }

    /// Advances a slot that has no successor. Cancels an unplaced task of an old revision, and
    /// starts a prepared task once nothing delays it.
    fn advance_slot_without_successor(&mut self, current: &Task, soft_state: &SoftState) {
        if self.is_superseded(current) {
            self.shut_down(current.id, "superseded before it was placed");
            return;
        }
        if current.desired != DesiredState::Ready {
            return;
        }

        // Each of these checks arranges another visit of the slot if the task must wait.
        if let Some(old) = current.replaces
            && !self.has_stopped(old, soft_state)
        {
            return;
        }
        if !self.can_start_in_slot(current.slot, Some(current.id), current.revision, soft_state) {
            return;
        }
        if !self.can_use_volumes(current, soft_state) {
            return;
        }

        self.start(current.id);
    }

    /// Returns whether the task has no node yet, and a new task would get another revision.
    fn is_superseded(&self, task: &Task) -> bool {
        task.node.is_none() && task.revision != self.revision_for_empty_slot(task.slot)
    }

    /// Returns whether other tasks can stop waiting for this one: it has ended, its node is lost,
    /// or stopping it has timed out. Sets a timer for that timeout.
    pub(super) fn has_stopped(&mut self, id: TaskId, soft_state: &SoftState) -> bool {
        // A task that was deleted or never placed has no container to wait for.
        let Some(task) = self.tasks.get(id) else {
            return true;
        };
        let Some(node) = task.node else { return true };

        if task.desired.is_live() {
            return false;
        }
        if self.is_terminal(id) || self.is_lost(node, soft_state) {
            return true;
        }

        // The grace period counts twice: first the connections drain, and then the container stops.
        let spec = self.specs.get(&task.revision);
        let grace = spec.map_or(DEFAULT_STOP_GRACE, |spec| spec.task.container.stop_grace());
        let since = soft_state.stopping_since(id).unwrap_or(self.now.mono);
        let deadline = since + grace.saturating_mul(2) + STOP_SLACK;

        self.wake_at(task.slot, deadline);
        deadline <= self.now.mono
    }

    // ---- Reasons to start and to cancel a replacement

    /// Returns the reason why `task` must be replaced, if any.
    fn replacement_cause(
        &self,
        spec: &ServiceSpec,
        task: &Task,
        soft_state: &SoftState,
    ) -> Option<ReplacementCause> {
        let node = self.nodes.get(&task.node?)?;
        let is_global = matches!(task.slot, Slot::Node(_));

        // `stop_tasks_on_lost_nodes` handles these tasks.
        if self.is_lost(node.id, soft_state) {
            return None;
        }

        let replaces_outdated_tasks = !self.is_rollout_paused() && self.active_canary().is_none();
        if replaces_outdated_tasks && self.is_outdated(task) {
            // A global service's task cannot be updated while its node accepts no new tasks.
            if is_global && !accepts_new_tasks(node) {
                return None;
            }
            return Some(ReplacementCause::Updated);
        }

        if self.is_failing(task.id) && self.is_reverted_by_paused_rollout(task) {
            return Some(ReplacementCause::FailingRevision);
        }

        // As in Swarm, such a task stays down until the spec changes.
        if self.will_not_restart(task.id) {
            return None;
        }

        // The other causes move a task to another node, which a global service's task cannot do.
        if is_global {
            return None;
        }
        self.cause_to_move(self.slot_spec(task.slot, spec), task, node)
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
    fn cancellation_reason(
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
    fn update_order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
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
        let claims = spec.volume_claims(spec, self.service.public_id(), slot);
        if self.claims_need_binding(&claims) {
            return Order::StopFirst;
        }

        Order::StartFirst
    }

    /// Returns whether a serving task that is drained or rebalanced is replaced start-first,
    /// although updates of its service are stop-first.
    fn uses_surge(&self, current: &Task, cause: Option<&ReplacementCause>) -> bool {
        let is_planned_move = matches!(
            cause,
            Some(ReplacementCause::Drained | ReplacementCause::Rebalanced)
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
    fn is_stop_first_fallback(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == DesiredState::Ready
            && self.update_order(spec, successor.slot) == Order::StartFirst
    }

    // ---- Stopping tasks within the budget

    /// Returns how many slots a planned change may make unavailable at the same time.
    fn disruption_budget(&self, spec: &ServiceSpec) -> usize {
        match self.update_config(spec).parallelism {
            0 => usize::MAX,
            _ if is_injected(Bug::NoDisruptionBudget) => usize::MAX,
            parallelism => parallelism as usize,
        }
    }

    /// Updates [`Mark::Unplaced`] and [`Mark::Starved`] for the loaded slots.
    fn mark_unplaced_slots(&mut self) {
        for slot in self.tasks.slots() {
            let is_unplaced = self
                .tasks
                .live_in_slot(slot)
                .any(|task| task.node.is_none());
            let is_starved = is_unplaced && !self.is_slot_serving(slot);

            self.index.set(Mark::Unplaced, slot, is_unplaced);
            self.index.set(Mark::Starved, slot, is_starved);
        }
    }

    /// Marks the slots that use the disruption budget.
    ///
    /// These are slots that are not serving again yet, or that resumed less than the update delay
    /// ago. A prepared successor may have to wait for them before its old task is stopped.
    fn mark_unavailable_slots(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        soft_state: &SoftState,
    ) {
        for (slot, tasks) in by_slot {
            let is_unavailable = self.is_unavailable(spec, tasks, soft_state);
            self.index.set(Mark::Unavailable, *slot, is_unavailable);
        }
    }

    fn is_unavailable(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        soft_state: &SoftState,
    ) -> bool {
        let Some(current) = tasks.current else {
            return false;
        };

        // A replacement costs no availability while one of its two tasks is serving.
        if let Some(successor) = tasks.successor
            && (self.is_serving(&self.tasks[current]) || self.is_serving(&self.tasks[successor]))
        {
            return false;
        }

        self.is_in_transition(spec, current, tasks.successor, soft_state)
    }

    /// Marks the slots that were scaled down while their replaced task was still stopping.
    ///
    /// They count against the budget because the service may be scaled up again immediately.
    /// Otherwise both these slots and the next batch would be unavailable.
    fn mark_scaled_down_in_transition(&mut self, soft_state: &SoftState) {
        // A task that was live when its slot was scaled down has the desired state `Remove`.
        // `Shutdown` therefore means that it was replaced.
        let replaced = self
            .tasks
            .ids_where(|task| task.desired == DesiredState::Shutdown && !self.is_terminal(task.id));

        for id in replaced {
            let slot = self.tasks[id].slot;
            let is_scaled_down = matches!(slot, Slot::Replica(_)) && !self.is_desired(slot);
            if is_scaled_down && !self.has_stopped(id, soft_state) {
                self.index.set(Mark::Unavailable, slot, true);
            }
        }
    }

    /// Returns whether the slot is in transition and therefore counts against the disruption
    /// budget.
    ///
    /// A slot is in transition from the start of its replacement until the new task has served for
    /// the update delay. A refilled slot is also in transition until it serves, because it reduces
    /// availability too. A slot is refilled after its node is lost, or after a scale-down and
    /// scale-up while its old task was still stopping.
    ///
    /// A failure of the new task ends the transition. The rollout's failure action handles it.
    fn is_in_transition(
        &mut self,
        spec: &ServiceSpec,
        current: TaskId,
        successor: Option<TaskId>,
        soft_state: &SoftState,
    ) -> bool {
        // A global service's task or successor on a lost node makes no progress, so it does not use
        // the budget.
        let latest = successor.unwrap_or(current);
        if self.is_on_lost_node(&self.tasks[latest], soft_state) {
            return false;
        }

        if let Some(successor) = successor {
            return !self.has_ever_failed(successor);
        }

        let current = &self.tasks[current];
        if current.desired == DesiredState::Ready {
            // A task that waits for the node of its volume must not block the other slots.
            let waits_for_volume = current.node.is_none() && self.needs_volumes(current);
            return !waits_for_volume;
        }

        let is_starting = !self.is_serving(current)
            && !self.has_ever_failed(current.id)
            && !self.is_terminal(current.id);

        let refills_slot = current.replaces.is_none();
        if refills_slot {
            // An unplaced task does not count, because replacing other slots may free the capacity
            // that it needs. A task that must itself be replaced does not count either.
            return is_starting
                && current.node.is_some()
                && self.replacement_cause(spec, current, soft_state).is_none();
        }

        if self.is_serving(current) {
            self.is_within_update_delay(spec, current.id, soft_state)
        } else {
            is_starting
        }
    }

    /// Returns whether the task has been running for less than the update delay. If so, sets a
    /// timer for the end of the delay.
    fn is_within_update_delay(
        &mut self,
        spec: &ServiceSpec,
        id: TaskId,
        soft_state: &SoftState,
    ) -> bool {
        let Some(since) = soft_state.running_since(id) else {
            return false;
        };

        let slot = self.tasks[id].slot;
        let delay = self.update_config(spec).delay;
        !self.is_overdue(Some(slot), Some(since), delay)
    }

    // ---- Starting replacements within the budget

    /// Marks the slots whose replacement is in progress, and queues those that need one.
    fn enqueue_replacements(
        &mut self,
        spec: &ServiceSpec,
        by_slot: &[(Slot, SlotTasks)],
        soft_state: &SoftState,
    ) {
        for (slot, tasks) in by_slot {
            let Some(id) = tasks.current else { continue };
            let is_in_transition = self.is_in_transition(spec, id, tasks.successor, soft_state);
            let current = &self.tasks[id];
            let cause = self.replacement_cause(spec, current, soft_state);

            // The replacement is cancelled if other tasks leave an overloaded node first.
            let is_unsuitable = matches!(cause, Some(ReplacementCause::NodeUnsuitable(_)));
            if is_unsuitable && tasks.successor.is_some() {
                self.index.set(Mark::AwaitsCapacity, *slot, true);
            }

            if is_in_transition {
                self.mark_transition(spec, id, tasks.successor, cause.as_ref());
            } else if tasks.successor.is_none()
                && let Some(cause) = &cause
            {
                let queue = self.queue_for(spec, current, cause);
                let priority = self.priority_of(current);
                self.index.enqueue(queue, priority);
            }
        }
    }

    /// Returns the queue in which the replacement of `current` waits for the budget.
    fn queue_for(&self, spec: &ServiceSpec, current: &Task, cause: &ReplacementCause) -> Queue {
        if !self.is_serving(current) {
            return Queue::NotServing;
        }
        if self.uses_surge(current, Some(cause)) {
            return Queue::Surge;
        }

        // An update is not prepared in advance, so that a bad release has time to fail before it
        // reaches the next slot.
        let is_update = self.is_outdated(current);
        if !is_update && self.update_order(spec, current.slot) == Order::StopFirst {
            Queue::Preparable
        } else {
            Queue::Serving
        }
    }

    fn priority_of(&self, current: &Task) -> Priority {
        let revision = self.revision_for_new_tasks(current.slot);
        let failed_attempts = self
            .failed_successors(current)
            .filter(|task| task.revision == revision)
            .count();

        Priority {
            failed_attempts,
            is_serving: self.is_serving(current),
            slot: current.slot,
        }
    }

    /// Records which part of the disruption budget a slot in transition uses.
    fn mark_transition(
        &mut self,
        spec: &ServiceSpec,
        current: TaskId,
        successor: Option<TaskId>,
        cause: Option<&ReplacementCause>,
    ) {
        let current = &self.tasks[current];
        let successor = successor.map(|id| &self.tasks[id]);

        let mark = match successor {
            Some(_) if self.uses_surge(current, cause) => Mark::Surging,
            Some(successor) if self.is_prepared(spec, current, successor) => Mark::Prepared,
            _ => Mark::InTransition,
        };
        self.index.set(mark, current.slot, true);

        let is_unplaced =
            mark == Mark::InTransition && successor.is_some_and(|task| task.node.is_none());
        self.index
            .set(Mark::SuccessorUnplaced, current.slot, is_unplaced);
    }

    /// Returns whether `successor` is a stop-first replacement whose old task is still serving.
    fn is_prepared(&self, spec: &ServiceSpec, current: &Task, successor: &Task) -> bool {
        let is_waiting = successor.desired == DesiredState::Ready && self.is_serving(current);
        is_waiting && self.update_order(spec, successor.slot) == Order::StopFirst
    }

    /// Returns whether the disruption budget allows another replacement from this queue.
    fn has_budget(&self, queue: Queue, budget: usize) -> bool {
        let in_transition = self.index.count(Mark::InTransition);

        match queue {
            Queue::Surge => self.index.count(Mark::Surging) < MAX_SURGE,
            Queue::Serving | Queue::Preparable => {
                in_transition + self.index.count(Mark::Prepared) < budget
            }
            // An unplaced successor may wait forever, or until a failing slot frees capacity. It
            // must therefore not block slots that are not serving.
            Queue::NotServing => in_transition - self.index.count(Mark::SuccessorUnplaced) < budget,
        }
    }

    /// Returns whether another successor may be prepared beyond the disruption budget.
    fn can_prepare_in_advance(&self, budget: usize) -> bool {
        // The successor would reserve capacity that an unplaced task may need.
        if self.index.count(Mark::Unplaced) > 0 {
            return false;
        }

        // One batch is being replaced, and at most one more is prepared.
        let current_batch = self.index.count(Mark::InTransition).min(budget);
        current_batch + self.index.count(Mark::Prepared) < budget.saturating_mul(2)
    }

    /// Creates successors for the queued slots, as far as the disruption budget allows.
    fn start_replacements(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        let budget = self.disruption_budget(spec);
        let mut last_visited = None;
        let mut has_spare_capacity = true;

        loop {
            // Each new successor can use up the budget of a queue, so check the queues again.
            let may_prepare = has_spare_capacity && self.can_prepare_in_advance(budget);
            let is_open = |queue| {
                self.has_budget(queue, budget) || (queue == Queue::Preparable && may_prepare)
            };
            let next = self.index.next_queued(last_visited, |queue| {
                is_open(queue) || is_injected(Bug::DrainIgnoresBudget)
            });
            let Some((priority, queue)) = next else {
                return;
            };
            let is_queue_open = is_open(queue);
            let is_within_budget = self.has_budget(queue, budget);
            last_visited = Some(priority);

            // An earlier reconciliation may have queued the slot, so it may not be loaded.
            let slot = priority.slot;
            self.tasks.load(slot);
            let Some(current) = self.assign_roles(slot, soft_state).current else {
                continue;
            };
            let cause = self.replacement_cause(spec, &self.tasks[current], soft_state);
            let is_unbounded = ignores_budget(cause.as_ref());
            if !is_queue_open && !is_unbounded {
                continue;
            }
            if cause.is_none() || self.is_backing_off(current, spec, soft_state) {
                self.index.dequeue(slot);
                continue;
            }

            let successor = new_id();
            self.create_successor(spec, current, successor);

            let is_unplaced = self.tasks[successor].node.is_none();
            if is_unplaced && cause == Some(ReplacementCause::Rebalanced) {
                // The planned node cannot run the task. Drop the move, so that the rebalancing
                // ends.
                self.tasks.remove(successor);
                self.moves.remove(&current);
            } else if is_unplaced && !is_within_budget && !is_unbounded {
                // Prepare in advance only if a node is available now.
                self.tasks.remove(successor);
                has_spare_capacity = false;
            } else {
                self.index.set(Mark::Unplaced, slot, is_unplaced);
                self.mark_transition(spec, current, Some(successor), cause.as_ref());
            }
        }
    }

    /// Creates the task `successor`, which replaces `current`.
    fn create_successor(&mut self, spec: &ServiceSpec, current: TaskId, successor: TaskId) {
        let slot = self.tasks[current].slot;
        let revision = self.revision_for_new_tasks(slot);
        let desired = match self.update_order(spec, slot) {
            Order::StopFirst => DesiredState::Ready,
            Order::StartFirst => DesiredState::Running,
        };

        self.create_task(successor, slot, revision, Some(current), desired);
    }

    /// Returns the failed successors of `current` that are still in the task history.
    fn failed_successors(&self, current: &Task) -> impl Iterator<Item = &Task> {
        self.tasks
            .in_slot(current.slot)
            .filter(move |task| task.replaces == Some(current.id) && !task.desired.is_live())
            .filter(|task| self.is_failing(task.id))
    }

    /// Returns whether the slot must wait before another successor is created. If so, sets a timer.
    ///
    /// The delay doubles with each failed successor. Every attempt leaves records behind, so a
    /// missing image must not be retried every few seconds forever.
    fn is_backing_off(
        &mut self,
        current: TaskId,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> bool {
        let current = &self.tasks[current];
        let revision = self.revision_for_new_tasks(current.slot);

        let mut last_failure = None;
        let mut failures_of_revision: usize = 0;
        for successor in self.failed_successors(current) {
            let Some(ended_at) = soft_state.ended_since(successor.id) else {
                continue;
            };
            last_failure = last_failure.max(Some(ended_at));
            if successor.revision == revision {
                failures_of_revision += 1;
            }
        }
        let Some(last_failure) = last_failure else {
            return false;
        };

        // The task history limits the doublings: 0.5 s grows to 8 s, and Docker's default of 5 s to
        // over a minute.
        let doublings = failures_of_revision
            .saturating_sub(1)
            .min(DEFAULT_TASK_HISTORY);
        let retry_at = last_failure + spec.task.restart.delay * (1 << doublings);

        self.wake_at(current.slot, retry_at);
        self.now.mono < retry_at
    }
}
