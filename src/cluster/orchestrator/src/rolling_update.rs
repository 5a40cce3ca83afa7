//! Rolling updates, and every other kind of task replacement.
//!
//! This module fills empty slots, starts replacements within the disruption budget, and advances
//! each pair of a task and its successor until the successor has taken over. Updates, rollbacks,
//! drains, rebalancing and evictions all use this code. `replacement_rules` decides which tasks are
//! replaced and in which update order, and `disruption_budget` decides when.
//!
//! There are two update orders. No other step of a replacement stops a serving task.
//!
//! - **stop-first**: the successor is prepared (image pulled, container created) while the old task
//!   runs. Then the old task is stopped. The successor starts after the old task has ended.
//! - **start-first**: the successor starts while the old task runs. The old task is stopped after
//!   the successor is *observed* running.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *successor*, *live*, *serving*, *lost*
//! and *at-most-once*. The *disruption budget* is the number of slots that may be replaced at the
//! same time. A *provisional* task is one that a node started by itself while there was no leader.

use super::ServiceReconciler;
use super::disruption_budget::ignores_budget;
use super::slot_index::Mark;
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::RESTART_GRACE;
use peer_model::networks::Addresses;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::spec::{DEFAULT_STOP_GRACE, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use std::time::Duration;

/// Extra time for a container to end, beyond its drain and stop grace periods, before its slot
/// proceeds without it. The executor keeps trying to stop it. Swarm's updater waits 60 s in total.
const STOP_SLACK: Duration = Duration::from_secs(60);
/// Maximum number of passes over the slots per reconciliation. One pass may stop the old task and
/// the next may start its successor.
const MAX_PASSES: usize = 3;

impl ServiceReconciler<'_> {
    /// Reconciles the slots of a long-running service: fills empty slots, advances replacements in
    /// progress and starts new ones.
    pub(super) fn reconcile_slots(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        self.replace_tasks_on_lost_nodes(soft_state, new_id);
        self.withdraw_from_failing_disks();
        self.stop_tasks_after_leader_change();
        self.stop_tasks_with_port_conflict();
        self.stop_tasks_without_data();
        self.evict_tasks(spec);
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

    /// Ends the tasks that must leave their node, but that no other task may replace.
    fn evict_tasks(&mut self, spec: &ServiceSpec) {
        let mut evicted = Vec::new();
        for task in self.tasks.live() {
            if let Some(cause) = self.eviction_cause(spec, task) {
                evicted.push(Task {
                    is_evicted: true,
                    message: cause.message(),
                    ..task.clone()
                });
            }
        }

        for task in evicted {
            self.tasks.put(task);
        }
    }

    // ---- Empty slots

    /// Shuts down tasks on lost nodes, and fills their slots.
    ///
    /// Each slot is filled at once, so that the decision about the next task sees the capacity that
    /// remains.
    fn replace_tasks_on_lost_nodes(
        &mut self,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        for id in self.tasks_on_lost_nodes(soft_state) {
            let slot = self.tasks[id].slot;
            if self.fits_nowhere_else(&self.tasks[id]) {
                self.index.set(Mark::AwaitsCapacity, slot, true);
                continue;
            }

            self.stop_task_on_lost_node(id, soft_state);
            if !self.has_live_task(slot) {
                self.fill_slot(slot, soft_state, new_id);
            }
        }
    }

    /// Returns the live tasks of desired slots whose node is lost.
    pub(super) fn tasks_on_lost_nodes(&self, soft_state: &SoftState) -> Vec<TaskId> {
        self.tasks.live_ids_where(|task| {
            self.is_desired(task.slot) && self.is_on_lost_node(task, soft_state)
        })
    }

    /// Returns whether a task on a lost node is the only one of its slot, and no other node could
    /// run its replacement. The task is then kept, so that it continues if its node returns.
    fn fits_nowhere_else(&self, task: &Task) -> bool {
        let Some(node) = task.node else { return false };
        if self.is_removed(node) || self.is_drained(node) {
            return false;
        }

        let is_only_task = self.tasks.live_in_slot(task.slot).count() == 1;
        if !is_only_task || task.desired != DesiredState::Running {
            return false;
        }

        // A start or a rollout must be able to time out, which needs a task that waits for a node.
        let has_run = self.phase(task.id) >= TaskPhase::Running;
        if !has_run || self.is_rollout_active() || self.active_canary().is_some() {
            return false;
        }

        // The task would be replaced when its node returns, or its volumes decide where it runs.
        let revision = self.revision_for_empty_slot(task.slot);
        if self.needs_replacement(task, revision) || self.needs_volumes(task) {
            return false;
        }

        !self.has_node_for_new_task(revision)
    }

    /// Shuts down a task on a lost node, unless it must keep its slot.
    ///
    /// The node stops the container if it returns.
    pub(super) fn stop_task_on_lost_node(&mut self, id: TaskId, soft_state: &mut SoftState) {
        let task = &self.tasks[id];
        let slot = task.slot;
        if !self.is_reschedulable(task) {
            return;
        }

        if let Some(until) = self.engine_restart_deadline(task, soft_state) {
            self.wake_at(slot, until);
            return;
        }

        // An at-most-once task keeps its slot until its run permit has certainly expired.
        if let Some(until) = self.may_run_until(task, soft_state) {
            self.wake_at(slot, until);
            return;
        }

        let limiter = &mut soft_state.reschedule_limiter;
        match limiter.take_token(self.input.records, self.now.mono) {
            Ok(()) => self.shut_down(id, "its node is down"),
            Err(retry_at) => self.wake_at(slot, retry_at),
        }
    }

    /// Returns whether a task on a lost node should be replaced on another node.
    fn is_reschedulable(&self, task: &Task) -> bool {
        // As in Swarm, such a task stays down until the spec changes.
        if self.will_not_restart(task.id) && !self.awaits_update(task) {
            return false;
        }

        // If the node returns, such a task continues.
        if self.must_not_run_again(task) && !self.will_not_restart(task.id) {
            probes::hit("a task that must not run again kept its slot on a lost node");
            return false;
        }

        // A task that is global or has bound volumes can run nowhere else. It is kept, and resumes
        // when its node returns.
        matches!(task.slot, Slot::Replica(_)) && !self.is_with_data(task)
    }

    /// Returns until when a task waits for its node's engine to return, if it is still waiting.
    ///
    /// A task waits if it has local data, which a replacement on another node would lack, or if it
    /// keeps serving in the meantime.
    fn engine_restart_deadline(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        let node = task.node?;
        let spec = self.specs.get(&task.revision)?;
        if self.is_down(node) {
            return None;
        }
        if !spec.has_local_data() && !self.serves_without_engine(task, node) {
            return None;
        }

        let deadline = soft_state.engine_down_since(node)? + RESTART_GRACE;
        (deadline > self.now.mono).then_some(deadline)
    }

    /// Returns whether the task is serving, and its engine leaves it running during a restart.
    fn serves_without_engine(&self, task: &Task, node: NodeId) -> bool {
        let node = self.nodes.get(&node);
        node.is_some_and(|node| node.description.has_live_restore) && self.is_serving(task)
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
            if tasks.current.is_none() {
                tasks.current = Some(self.fill_slot(*slot, soft_state, new_id));
            }
        }
    }

    /// Creates a task in a slot that has no live task, and returns its id.
    fn fill_slot(
        &mut self,
        slot: Slot,
        soft_state: &SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) -> TaskId {
        let revision = self.revision_for_empty_slot(slot);
        let can_start = self.can_start_in_slot(slot, None, revision, soft_state);
        let desired = if can_start {
            DesiredState::Running
        } else {
            DesiredState::Ready
        };

        let id = new_id();
        self.create_task(id, slot, revision, None, desired);
        id
    }

    /// Creates a task and tries to place it. The task gets the desired state `Ready` instead of
    /// `desired` if it must wait for its volumes, its grant or the task that it replaces.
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
        let in_rollout = self.is_rollout_active() && !self.awaits_pre_start();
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
            is_canary: self.is_canary_slot(slot),
            is_evicted: false,
            message: String::new(),
            addresses: Addresses::new(),
            run: self.active_run.map(|run| run.number),
        };
        if self.must_wait_for(&self.claims(&task)) || self.needs_stop_first_fallback(&task) {
            task.desired = DesiredState::Ready;
        }
        if self.needs_grant(&task) {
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

        self.stop_useless_standby_tasks(current.slot, tasks.successor, soft_state);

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

    /// Stops the slot's standby tasks that cannot begin to serve soon, or that are in the way of
    /// `successor`. See [`Self::is_standby`].
    pub(super) fn stop_useless_standby_tasks(
        &mut self,
        slot: Slot,
        successor: Option<TaskId>,
        soft_state: &SoftState,
    ) {
        // Such a successor needs the capacity, or must not run beside another task.
        let is_in_the_way = successor.is_some_and(|id| {
            let task = &self.tasks[id];
            task.node.is_none() || task.desired == DesiredState::Ready
        });

        let useless: Vec<TaskId> = self
            .tasks
            .live_in_slot(slot)
            .filter(|task| self.is_standby(task))
            .filter(|task| is_in_the_way || !self.may_serve_soon(task.id, soft_state))
            .map(|task| task.id)
            .collect();
        for id in useless {
            self.shut_down(id, "superseded");
        }

        if probes::ENABLED
            && self
                .tasks
                .live_in_slot(slot)
                .any(|task| self.is_standby(task))
        {
            probes::hit("a superseded successor kept running as a standby");
        }
    }

    /// Returns whether a task that is not serving could do so before an order reaches its node.
    fn may_serve_soon(&self, id: TaskId, soft_state: &SoftState) -> bool {
        let Some(status) = self.tasks.status(id).filter(|status| status.has_ended()) else {
            return true;
        };
        let Some(retry_at) = status.retry_at else {
            return false;
        };

        // Both times are from the node's clock. The first half of the delay is safe.
        let restart_delay = retry_at.since(status.since);
        let ended = soft_state.ended_since(id).unwrap_or(self.now.mono);
        self.now.mono.since(ended) >= restart_delay / 2
    }

    /// Returns whether the successor has come as far as it can while the old task runs: it is
    /// prepared (stop-first), or it is serving or has completed (start-first).
    fn can_take_over(&self, successor: &Task) -> bool {
        if successor.desired == DesiredState::Ready || is_injected(Bug::StopsOldBeforeNewRuns) {
            (TaskPhase::Ready..TaskPhase::Complete).contains(&self.phase(successor.id))
        } else {
            self.is_serving(successor) || self.has_completed(successor)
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

        // The other tasks of an overcommitted node may fit now, and then need not leave too.
        self.reservations.defer(current.id);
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

    /// Advances a slot that has no successor. Cancels an unplaced task that is superseded, and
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

    /// Returns whether the task has no node yet, and a new task would run or be placed differently.
    pub(super) fn is_superseded(&self, task: &Task) -> bool {
        if task.node.is_some() {
            return false;
        }

        let revision = self.revision_for_empty_slot(task.slot);
        if task.revision == revision {
            return false;
        }

        match (self.specs.get(&task.revision), self.specs.get(&revision)) {
            (Some(old), Some(new)) => !self.creates_same_task(old, new, task.slot),
            _ => true,
        }
    }

    /// Returns whether two specs run and place the task of `slot` in the same way.
    fn creates_same_task(&self, old: &ServiceSpec, new: &ServiceSpec, slot: Slot) -> bool {
        // A service's labels can name its volumes, or declare that their data does not matter.
        let service = self.service.public_id();
        let has_same_storage = old.has_local_data() == new.has_local_data()
            && old.keeps_anonymous_volumes() == new.keeps_anonymous_volumes()
            && old.volume_claims(new, service, slot) == new.volume_claims(new, service, slot);

        has_same_storage
            && old.task == new.task
            && old.mode == new.mode
            && old.ports == new.ports
            && old.endpoint_mode == new.endpoint_mode
    }

    /// Returns whether other tasks can stop waiting for this one: it has exited, its node is lost,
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
        let has_exited = self.tasks.status(id).is_some_and(TaskStatus::has_exited);
        if has_exited || self.is_lost(node, soft_state) || self.is_stuck_on_failing_disk(task) {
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
}
