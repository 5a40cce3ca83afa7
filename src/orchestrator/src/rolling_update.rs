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

use super::ServiceReconciler;
use super::slot_index::{Mark, Priority, Queue};
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::RESTART_GRACE;
use peer_model::network::Addresses;
use peer_model::node::Availability;
use peer_model::record::RevisionId;
use peer_model::spec::{DEFAULT_STOP_GRACE, Order, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::MonoTime;
use peer_scheduler::{NodeInfo, PlacementRequest};
use std::sync::Arc;
use std::time::Duration;

/// Number of failures on one node after which a task is moved to another node.
pub(super) const MOVE_AFTER_FAILURES: usize = 3;
/// Extra time for a container to end, beyond its drain and stop grace periods, before its slot
/// proceeds without it. The worker keeps trying to stop it. Swarm's updater waits 60 s in total.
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
            self.mark_unplaced_slots();
            self.mark_scaled_down_in_transition(soft_state);
            self.mark_unavailable_slots(spec, &by_slot, soft_state);
            let mut remaining_budget = self
                .disruption_budget(spec)
                .saturating_sub(self.index.count(Mark::Unavailable));
            for (_, tasks) in &by_slot {
                self.advance_slot(spec, tasks, &mut remaining_budget, soft_state);
            }
            if !self.desired_state_changed {
                break;
            }
            by_slot = self.slot_tasks(soft_state);
        }
        self.fill_empty_slots(&mut by_slot, soft_state, new_id);
        self.adopt_provisional_tasks(&by_slot);
        self.place_pending_tasks();
        self.mark_unplaced_slots();
        self.enqueue_replacements(spec, &by_slot, soft_state);
        self.start_replacements(spec, soft_state, new_id);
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
    /// The node stops the containers if it returns. A task that can run nowhere else, because it is
    /// global or has bound volumes, is kept and resumes when its node returns.
    pub(super) fn stop_tasks_on_lost_nodes(&mut self, soft_state: &mut SoftState) {
        let is_reschedulable = |t: &&Task| {
            t.desired.is_live() && self.is_desired(t.slot) && matches!(t.slot, Slot::Replica(_))
        };
        let candidates: Vec<(TaskId, Slot, NodeId)> = self
            .tasks
            .all()
            .filter(is_reschedulable)
            .filter_map(|t| Some((t.id, t.slot, t.node?)))
            .collect();
        for (id, slot, node) in candidates {
            if !self.is_lost(node, soft_state)
                || self.tasks.status(id).is_some_and(|s| s.will_not_restart)
            {
                continue;
            }
            if self.is_with_data(&self.tasks[id]) {
                continue;
            }
            let has_local_data = self
                .specs
                .get(&self.tasks[id].revision)
                .is_some_and(|spec| spec.has_local_data());
            let engine_down = soft_state
                .engine_down_since(node)
                .filter(|_| has_local_data && !self.is_down(node));
            if let Some(until) = engine_down
                .map(|since| since + RESTART_GRACE)
                .filter(|until| *until > self.now.mono)
            {
                self.wake_at(slot, until);
                continue;
            }
            if let Some(until) = self.may_run_until(&self.tasks[id], soft_state) {
                self.wake_at(slot, until);
                continue;
            }
            match soft_state
                .reschedule_limiter
                .take_token(self.input.records, self.now.mono)
            {
                Ok(()) => {
                    self.advance_desired_state(id, DesiredState::Shutdown, "its node is down")
                }
                Err(deadline) => self.wake_at(slot, deadline),
            }
        }
    }

    /// Shuts down tasks whose records may conflict with a lost write of a previous leader.
    ///
    /// A previous leader may have assigned an inherited unplaced task to a node, so that task must
    /// not be assigned to another. A task that one leader has shut down must not be restarted by
    /// the next.
    fn stop_tasks_after_leader_change(&mut self) {
        let stopped = |t: &Task| self.phase(t.id) == TaskPhase::Shutdown;
        let is_inherited = |t: &Task| t.node.is_none() && (self.input.is_inherited)(t.id);
        let is_conflicting = |t: &&Task| t.desired.is_live() && (stopped(t) || is_inherited(t));
        for id in self
            .tasks
            .all()
            .filter(is_conflicting)
            .map(|t| t.id)
            .collect::<Vec<_>>()
        {
            self.advance_desired_state(
                id,
                DesiredState::Shutdown,
                "cancelled after a leader change",
            );
        }
    }

    fn fill_empty_slots(
        &mut self,
        by_slot: &mut [(Slot, SlotTasks)],
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for (slot, tasks) in by_slot
            .iter_mut()
            .filter(|(_, tasks)| tasks.current.is_none())
        {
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
        let in_rollout = self.rollout.as_ref().is_some_and(|r| r.state.is_active());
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
        for id in &tasks.surplus {
            if self.is_serving(&current) || self.is_superseded(&self.tasks[*id]) {
                self.advance_desired_state(
                    *id,
                    DesiredState::Shutdown,
                    "another task has its slot",
                );
            }
        }
        let Some(successor) = tasks.successor.map(|id| self.tasks[id].clone()) else {
            return self.advance_slot_without_successor(&current, soft_state);
        };
        if let Some(reason) = self.cancellation_reason(spec, &current, &successor, soft_state) {
            self.advance_desired_state(successor.id, DesiredState::Shutdown, reason);
            return;
        }
        let ready = (TaskPhase::Ready..TaskPhase::Complete).contains(&self.phase(successor.id));
        let can_take_over = match successor.desired {
            DesiredState::Ready => ready,
            _ if is_injected(Bug::StopsOldBeforeNewRuns) => ready,
            _ => self.is_serving(&successor),
        };
        if can_take_over {
            if self.is_serving(&current) && self.is_stop_first_fallback(spec, &successor) {
                return; // The old task has recovered. See `cancellation_reason`.
            }
            let cause = self.replacement_cause(spec, &current, soft_state);
            let unbounded =
                is_injected(Bug::DrainIgnoresBudget) && cause == Some(ReplacementCause::Drained);
            if self.is_serving(&current) && !self.is_serving(&successor) && !unbounded {
                if self.uses_surge(&current, cause.as_ref()) {
                    return self.advance_desired_state(successor.id, DesiredState::Running, "");
                }
                let Some(remaining) = remaining_budget.checked_sub(1) else {
                    // The budget is exhausted. A slot that uses the budget may be waiting for the
                    // capacity that this successor reserves, so release that capacity.
                    self.index.set(Mark::Blocked, current.slot, true);
                    if self.index.count(Mark::Starved) > 0 {
                        self.advance_desired_state(
                            successor.id,
                            DesiredState::Shutdown,
                            "replacement postponed: another slot needs the capacity first",
                        );
                    }
                    return;
                };
                *remaining_budget = remaining;
            }
            let reason = cause.map_or("replaced".to_owned(), |c| c.message());
            self.advance_desired_state(current.id, DesiredState::Shutdown, &reason);
        }
    }

    /// Advances a slot that has no successor. Cancels an unplaced task of an old revision, and
    /// starts a prepared task once its predecessor has stopped.
    fn advance_slot_without_successor(&mut self, current: &Task, soft_state: &SoftState) {
        if self.is_superseded(current) {
            self.advance_desired_state(
                current.id,
                DesiredState::Shutdown,
                "superseded before it was placed",
            );
            return;
        }
        if current.desired == DesiredState::Ready
            && self.has_stopped(current.replaces, soft_state)
            && self.can_start_in_slot(current.slot, Some(current.id), current.revision, soft_state)
            && self.can_use_volumes(current, soft_state)
        {
            self.advance_desired_state(current.id, DesiredState::Running, "");
        }
    }

    /// Returns whether the task has no node yet, and a new task would get another revision.
    fn is_superseded(&self, task: &Task) -> bool {
        task.node.is_none() && task.revision != self.revision_for_empty_slot(task.slot)
    }

    fn mark_unplaced_slots(&mut self) {
        for slot in self.tasks.slots() {
            let is_unplaced = self
                .tasks
                .live_in_slot(slot)
                .any(|task| task.node.is_none());
            let is_starved = is_unplaced
                && !self
                    .tasks
                    .live_in_slot(slot)
                    .any(|task| self.is_serving(task));
            self.index.set(Mark::Unplaced, slot, is_unplaced);
            self.index.set(Mark::Starved, slot, is_starved);
        }
    }

    /// Returns whether a successor can stop waiting for `old`: it has ended, its node is lost, or
    /// stopping it has timed out.
    pub(super) fn has_stopped(&mut self, old: Option<TaskId>, soft_state: &SoftState) -> bool {
        let Some(old) = old.and_then(|id| self.tasks.get(id)) else {
            return true;
        };
        let Some(node) = old.node else { return true };
        if old.desired.is_live() || self.is_terminal(old.id) || self.is_lost(node, soft_state) {
            return !old.desired.is_live();
        }
        let grace = self
            .specs
            .get(&old.revision)
            .map_or(DEFAULT_STOP_GRACE, |spec| spec.task.container.stop_grace());
        let until = soft_state.stopping_since(old.id).unwrap_or(self.now.mono)
            + grace.saturating_mul(2)
            + STOP_SLACK;
        self.wake_at(old.slot, until);
        until <= self.now.mono
    }

    /// Returns the reason to cancel `successor`, or `None` if the replacement should continue.
    fn cancellation_reason(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        soft_state: &SoftState,
    ) -> Option<&'static str> {
        let stale = self.needs_replacement(successor, self.revision_for_new_tasks(successor.slot));
        if self.is_serving(successor) {
            // A serving successor takes over, unless it is outdated and the old task is still
            // serving.
            return (stale && self.is_serving(current)).then_some("superseded");
        }
        if stale {
            return Some("superseded");
        }
        // Between two attempts, a failing task looks like one that is starting. Cancel only if the
        // old task is actually serving.
        if self.is_serving(current) && self.replacement_cause(spec, current, soft_state).is_none() {
            return Some("no longer needed");
        }
        if self.is_serving(current) && self.is_stop_first_fallback(spec, successor) {
            // The old task may fail again soon. Cancel only after it has run for the monitor
            // period, or if start-first has become possible.
            let monitor = self.update_config(spec).monitor;
            let since = soft_state
                .running_since(current.id)
                .unwrap_or(self.now.mono);
            self.wake_at(current.slot, since + monitor);
            if self.now.mono.since(since) >= monitor || self.fits_start_first(successor) {
                return Some("replacement cancelled: the old task is healthy again");
            }
        }
        if self.needs_stop_first_fallback(successor) {
            return Some("replacement restarted as stop-first: no capacity for both tasks");
        }
        let node = successor.node.and_then(|n| self.nodes.get(&n))?;
        if node.spec.availability == Availability::Drain && !matches!(successor.slot, Slot::Node(_))
        {
            return Some("node is drained");
        }
        let is_failing = self.phase(successor.id) >= TaskPhase::Failed;
        if is_failing
            && !self.is_outdated(current)
            && self.should_move_after_failures(successor, spec)
        {
            return Some("failed repeatedly on this node");
        }
        // Preparation failed. A worker does not retry a task whose desired state is `Ready`.
        (self.is_terminal(successor.id) && successor.desired == DesiredState::Ready)
            .then_some("could not be prepared")
    }

    /// Returns the reason why `task` must be replaced, if any.
    fn replacement_cause(
        &self,
        spec: &ServiceSpec,
        task: &Task,
        soft_state: &SoftState,
    ) -> Option<ReplacementCause> {
        let node = self.nodes.get(&task.node?)?;
        if self.is_lost(node.id, soft_state) {
            return None; // Handled by `stop_tasks_on_lost_nodes`.
        }
        let paused = self.rollout.as_ref().filter(|r| r.state.is_paused());
        let status = self.tasks.status(task.id);
        if paused.is_none() && self.active_canary().is_none() && self.is_outdated(task) {
            // A global service's task cannot be updated while its node accepts no new tasks.
            let is_blocked =
                matches!(task.slot, Slot::Node(_)) && (!node.is_ready() || node.has_disk_pressure);
            return (!is_blocked).then_some(ReplacementCause::Updated);
        }
        let failing = status.is_some_and(|s| s.phase >= TaskPhase::Failed);
        if let Some(rollout) = paused {
            // This includes tasks left by an earlier rollout, which the paused rollout will never
            // replace.
            let previous_revision = self.revision_for_new_tasks(task.slot);
            let is_left_over = || {
                self.specs
                    .get(&previous_revision)
                    .is_some_and(|spec| self.differs_from_spec(task, spec))
            };
            let is_unverified =
                || task.revision != previous_revision && (task.in_rollout || is_left_over());
            if failing && is_unverified() && rollout.from.is_some() {
                return Some(ReplacementCause::FailingRevision);
            }
        }
        if status.is_some_and(|s| s.will_not_restart) {
            return None; // As in Swarm, the task stays down until the spec changes.
        }
        if matches!(task.slot, Slot::Node(_)) {
            return None;
        }
        if node.spec.availability == Availability::Drain {
            return Some(ReplacementCause::Drained);
        }
        let spec = self.slot_spec(task.slot, spec);
        if node.is_ready() {
            let task_spec = if self.is_outdated(task) {
                self.specs.get(&task.revision).map(Arc::as_ref)
            } else {
                Some(spec)
            };
            if let Some(Err(error)) =
                task_spec.map(|task_spec| self.scheduler().check_running_task(node.id, task_spec))
            {
                return Some(ReplacementCause::NodeUnsuitable(error.to_string()));
            }
        }
        if self.moves.contains_key(&task.id) {
            return Some(ReplacementCause::Rebalanced);
        }
        (failing && self.should_move_after_failures(task, spec))
            .then_some(ReplacementCause::FailingOnNode)
    }

    /// Returns whether the task has failed repeatedly and another node is available.
    ///
    /// Tasks with a restart limit are never moved. A move resets the attempt count, so the limit
    /// would never be reached.
    pub(super) fn should_move_after_failures(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let spec = self.slot_spec(task.slot, spec);
        let failed_repeatedly = self
            .tasks
            .status(task.id)
            .is_some_and(|s| s.crash_count() >= MOVE_AFTER_FAILURES);
        failed_repeatedly
            && spec.task.restart.max_attempts == 0
            && !self.is_with_data(task)
            && self.has_alternative_node(task, spec)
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
        let is_ready = |id: &NodeId| self.nodes.get(id).is_some_and(NodeInfo::is_ready);
        let has_capacity = |id: &NodeId| self.scheduler().check_new_task(*id, &request).is_ok();
        let eligible = self.scheduler().eligible_nodes(spec);
        eligible.iter().any(|id| {
            is_ready(id)
                && Some(*id) != task.node
                && !recent_failures.contains_key(id)
                && has_capacity(id)
        })
    }

    fn update_order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
        // A global service's successor cannot bind a host port while the old task on the same node
        // holds it.
        let ports_conflict = matches!(slot, Slot::Node(_)) && spec.host_ports().next().is_some();
        let order = self.update_config(spec).order.unwrap_or(Order::StopFirst);
        let needs_volumes =
            || self.claims_need_binding(&spec.volume_claims(spec, self.service.public_id(), slot));
        if ports_conflict || order == Order::StartFirst && needs_volumes() {
            Order::StopFirst
        } else {
            order
        }
    }

    /// Returns whether a serving task that is drained or rebalanced is replaced start-first, although
    /// updates of its service are stop-first.
    fn uses_surge(&self, current: &Task, cause: Option<&ReplacementCause>) -> bool {
        let tolerates_surge = |new_spec: &Arc<ServiceSpec>| {
            new_spec.tolerates_extra_replica()
                && !new_spec
                    .task
                    .container
                    .files
                    .iter()
                    .any(|file| self.input.records.is_template(file))
        };
        matches!(
            cause,
            Some(ReplacementCause::Drained | ReplacementCause::Rebalanced)
        ) && self.is_serving(current)
            && self
                .specs
                .get(&self.revision_for_new_tasks(current.slot))
                .is_some_and(tolerates_surge)
    }

    /// Returns whether the successor waits for the old task to stop although the update order is
    /// start-first.
    fn is_stop_first_fallback(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == DesiredState::Ready
            && self.update_order(spec, successor.slot) == Order::StartFirst
    }

    // ---- Disruption budget

    /// Returns how many slots a planned change may make unavailable at the same time.
    fn disruption_budget(&self, spec: &ServiceSpec) -> usize {
        match self.update_config(spec).parallelism {
            0 => usize::MAX,
            _ if is_injected(Bug::NoDisruptionBudget) => usize::MAX,
            parallelism => parallelism as usize,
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
            let is_serving = [tasks.current, tasks.successor]
                .iter()
                .flatten()
                .any(|id| self.is_serving(&self.tasks[*id]));
            let current = tasks
                .current
                .filter(|_| !is_serving || tasks.successor.is_none());
            let is_unavailable = current
                .is_some_and(|id| self.is_in_transition(spec, id, tasks.successor, soft_state));
            self.index.set(Mark::Unavailable, *slot, is_unavailable);
        }
    }

    /// Marks the slots that were scaled down while their replaced task was still stopping.
    ///
    /// They count against the budget because the service may be scaled up again immediately.
    /// Otherwise both these slots and the next batch would be unavailable.
    fn mark_scaled_down_in_transition(&mut self, soft_state: &SoftState) {
        // A task that was live when its slot was scaled down has the desired state `Remove`.
        // `Shutdown` therefore means that it was replaced.
        let was_replaced =
            |t: &&Task| t.desired == DesiredState::Shutdown && !self.is_terminal(t.id);
        let is_scaled_down =
            |t: &&Task| matches!(t.slot, Slot::Replica(_)) && !self.is_desired(t.slot);
        let scaled_down: Vec<_> = self
            .tasks
            .all()
            .filter(was_replaced)
            .filter(is_scaled_down)
            .map(|t| (t.id, t.slot))
            .collect();
        for (id, slot) in scaled_down {
            if !self.has_stopped(Some(id), soft_state) {
                self.index.set(Mark::Unavailable, slot, true);
            }
        }
    }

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
            if matches!(cause, Some(ReplacementCause::NodeUnsuitable(_)))
                && tasks.successor.is_some()
            {
                // The replacement is cancelled if other tasks leave an overloaded node first.
                self.index.set(Mark::AwaitsCapacity, *slot, true);
            }
            if is_in_transition {
                self.mark_transition(spec, id, tasks.successor, cause.as_ref());
            } else if tasks.successor.is_none() && cause.is_some() {
                let is_serving = self.is_serving(current);
                let queue = if !is_serving {
                    Queue::NotServing
                } else if self.uses_surge(current, cause.as_ref()) {
                    Queue::Surge
                } else if !self.is_outdated(current)
                    && self.update_order(spec, *slot) == Order::StopFirst
                {
                    Queue::Preparable
                } else {
                    Queue::Serving
                };
                let revision = self.revision_for_new_tasks(*slot);
                let failed_attempts = self
                    .failed_successors(current)
                    .filter(|t| t.revision == revision)
                    .count();
                self.index.enqueue(
                    queue,
                    Priority {
                        failed_attempts,
                        is_serving,
                        slot: *slot,
                    },
                );
            }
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
        let (current, successor) = (&self.tasks[current], successor.map(|id| &self.tasks[id]));
        let mark = match successor {
            Some(_) if self.uses_surge(current, cause) => Mark::Surging,
            Some(successor) if self.is_prepared(spec, current, successor) => Mark::Prepared,
            _ => Mark::InTransition,
        };
        let is_unplaced =
            mark == Mark::InTransition && successor.is_some_and(|task| task.node.is_none());
        self.index.set(mark, current.slot, true);
        self.index
            .set(Mark::SuccessorUnplaced, current.slot, is_unplaced);
    }

    /// Returns whether the disruption budget allows another replacement from this queue.
    fn has_budget(&self, queue: Queue, limit: usize) -> bool {
        let count = |mark| self.index.count(mark);
        match queue {
            Queue::Surge => count(Mark::Surging) < MAX_SURGE,
            Queue::Serving | Queue::Preparable => {
                count(Mark::InTransition) + count(Mark::Prepared) < limit
            }
            // An unplaced successor may wait forever, or until a failing slot frees capacity. It
            // must therefore not block slots that are not serving.
            Queue::NotServing => count(Mark::InTransition) - count(Mark::SuccessorUnplaced) < limit,
        }
    }

    fn can_prepare_in_advance(&self, limit: usize) -> bool {
        let count = |mark| self.index.count(mark);
        count(Mark::InTransition).min(limit) + count(Mark::Prepared) < limit.saturating_mul(2)
            && count(Mark::Unplaced) == 0
    }

    /// Creates successors for the queued slots, as far as the disruption budget allows.
    fn start_replacements(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        let limit = self.disruption_budget(spec);
        let (mut last, mut has_spare_capacity) = (None, true);
        loop {
            let may_prepare = has_spare_capacity && self.can_prepare_in_advance(limit);
            let is_open =
                |queue| self.has_budget(queue, limit) || queue == Queue::Preparable && may_prepare;
            let next = self.index.next_queued(last, |queue| {
                is_open(queue) || is_injected(Bug::DrainIgnoresBudget)
            });
            let Some((priority @ Priority { slot, .. }, queue)) = next else {
                return;
            };
            let (is_open, within_budget) = (is_open(queue), self.has_budget(queue, limit));
            last = Some(priority);
            self.tasks.load(slot);
            let Some(current) = self.assign_roles(slot, soft_state).current else {
                continue;
            };
            let cause = self.replacement_cause(spec, &self.tasks[current], soft_state);
            let unbounded =
                is_injected(Bug::DrainIgnoresBudget) && cause == Some(ReplacementCause::Drained);
            if !is_open && !unbounded {
                continue;
            }
            if cause.is_none()
                || self.is_backing_off(&self.tasks[current].clone(), spec, soft_state)
            {
                self.index.dequeue(slot);
                continue;
            }
            let desired = match self.update_order(spec, slot) {
                Order::StopFirst => DesiredState::Ready,
                Order::StartFirst => DesiredState::Running,
            };
            let (id, revision) = (new_id(), self.revision_for_new_tasks(slot));
            self.create_task(id, slot, revision, Some(current), desired);
            let is_unplaced = self.tasks[id].node.is_none();
            if is_unplaced && cause == Some(ReplacementCause::Rebalanced) {
                self.tasks.remove(id);
                self.moves.remove(&current);
            } else if is_unplaced && !within_budget && !unbounded {
                self.tasks.remove(id); // Prepare in advance only if a node is available now.
                has_spare_capacity = false;
            } else {
                self.index.set(Mark::Unplaced, slot, is_unplaced);
                self.mark_transition(spec, current, Some(id), cause.as_ref());
            }
        }
    }

    /// Returns whether `successor` is a stop-first replacement whose old task is still serving.
    fn is_prepared(&self, spec: &ServiceSpec, current: &Task, successor: &Task) -> bool {
        let is_waiting = successor.desired == DesiredState::Ready && self.is_serving(current);
        is_waiting && self.update_order(spec, successor.slot) == Order::StopFirst
    }

    /// Returns whether the slot is in transition and therefore counts against the disruption
    /// budget.
    ///
    /// A slot is in transition from the start of its replacement until the new task has served for
    /// the update delay. A refilled slot is also in transition until it serves, because it reduces
    /// availability too. A slot is refilled after its node is lost, or after a scale-down and
    /// scale-up while its old task was still stopping.
    fn is_in_transition(
        &mut self,
        spec: &ServiceSpec,
        current: TaskId,
        successor: Option<TaskId>,
        soft_state: &SoftState,
    ) -> bool {
        let current = &self.tasks[current];
        // A failed task is no longer in transition. The rollout's failure action handles it.
        let has_failed = |id: TaskId| self.tasks.status(id).is_some_and(|s| s.ever_failed());
        // A global service's task or successor on a lost node makes no progress, so it does not use
        // the budget.
        let latest = successor.map_or(current, |id| &self.tasks[id]);
        if latest.node.is_some_and(|n| self.is_lost(n, soft_state)) {
            return false;
        }
        if let Some(successor) = successor {
            return !has_failed(successor);
        }
        if current.desired == DesiredState::Ready {
            // A task that waits for the node of its volume must not block the other slots.
            return current.node.is_some() || !self.needs_volumes(current);
        }
        if current.replaces.is_none() {
            // An unplaced task does not count, because replacing other slots may free the capacity
            // that it needs. A task that must itself be replaced does not count either.
            let is_starting = current.node.is_some()
                && !self.is_serving(current)
                && self.replacement_cause(spec, current, soft_state).is_none();
            return is_starting && !has_failed(current.id) && !self.is_terminal(current.id);
        }
        if !self.is_serving(current) {
            return !has_failed(current.id) && !self.is_terminal(current.id);
        }
        let delay = self.update_config(spec).delay;
        let Some(since) = soft_state
            .running_since(current.id)
            .filter(|_| !delay.is_zero())
        else {
            return false;
        };
        let within_delay = self.now.mono.since(since) < delay;
        if within_delay {
            self.wake_at(current.slot, since + delay);
        }
        within_delay
    }

    /// Returns the failed successors of `current` that are still in the task history.
    fn failed_successors(&self, current: &Task) -> impl Iterator<Item = &Task> {
        let is_former_successor =
            move |t: &&Task| t.replaces == Some(current.id) && !t.desired.is_live();
        self.tasks
            .in_slot(current.slot)
            .filter(is_former_successor)
            .filter(|t| self.phase(t.id) >= TaskPhase::Failed)
    }

    /// Returns whether the slot must wait before another successor is created.
    ///
    /// The delay doubles with each failed successor. Every attempt leaves records behind, so a
    /// missing image must not be retried every few seconds forever.
    fn is_backing_off(
        &mut self,
        current: &Task,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> bool {
        let revision = self.revision_for_new_tasks(current.slot);
        let ended: Vec<(MonoTime, bool)> = self
            .failed_successors(current)
            .filter_map(|t| Some((soft_state.ended_since(t.id)?, t.revision == revision)))
            .collect();
        let Some(last) = ended.iter().map(|(ended_at, _)| *ended_at).max() else {
            return false;
        };
        // The task history limits the doublings: 0.5 s grows to 8 s, and Docker's default of 5 s to
        // over a minute.
        let doublings = ended
            .iter()
            .filter(|(_, same_revision)| *same_revision)
            .count()
            .saturating_sub(1)
            .min(peer_model::limits::DEFAULT_TASK_HISTORY);
        let until = last + spec.task.restart.delay * (1 << doublings);
        self.wake_at(current.slot, until);
        self.now.mono < until
    }
}
