//! One pass over a service's slots. It advances each replacement by one step.
//!
//! A stop-first successor is only prepared until the old task has stopped. A start-first one runs
//! beside the old task.

use crate::ServiceReconciler;
use crate::disruption_budget::ignores_budget;
use crate::slot_index::Mark;
use crate::slots::SlotTasks;
use crate::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::probes;
use peer_model::spec::{DEFAULT_STOP_GRACE, ServiceSpec};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use std::time::Duration;

/// Extra time for a container to end, beyond its drain and stop grace periods, before its slot
/// proceeds without it. The executor keeps trying to stop it. Swarm's updater waits 60 s in total.
const STOP_SLACK: Duration = Duration::from_secs(60);

impl ServiceReconciler<'_> {
    /// Runs one pass: computes the remaining disruption budget, and advances each slot by one step.
    pub(super) fn advance_slots(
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

        // A surplus task is a second one for the same slot. It stays while the current one is not
        // serving, because it may serve first.
        for &id in &tasks.surplus {
            if self.is_serving(&current) || self.is_superseded(&self.tasks[id]) {
                self.shut_down_for(id, TaskReason::SlotTaken, "another task has its slot");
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
    /// `successor`. A *standby* is an outdated start-first successor that keeps running because its
    /// slot has no serving task. See [`Self::is_standby`].
    pub(crate) fn stop_useless_standby_tasks(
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

    /// Returns whether a task that is not serving could begin to before a request to stop it
    /// reaches its node.
    fn may_serve_soon(&self, id: TaskId, soft_state: &SoftState) -> bool {
        let Some(status) = self.tasks.status(id).filter(|status| status.has_ended()) else {
            return true;
        };
        // The attempt has ended. Without `retry_at`, no other one is planned.
        let Some(retry_at) = status.retry_at else {
            return false;
        };

        // The task waits for a restart. `retry_at` and `since` are both from its node's clock, so
        // their difference is the restart delay. A stop that is sent in the first half of that
        // delay arrives before the restart. In the second half, the task may start first.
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
    /// it. For a move that may use an extra replica (a surge), starts the successor instead.
    fn hand_over(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        remaining_budget: &mut usize,
        soft_state: &SoftState,
    ) {
        // A start-first service falls back to stop-first only for a task that is not serving, and
        // this one has recovered. `cancellation_reason` ends the replacement if it stays healthy.
        if self.is_serving(current) && self.is_stop_first_fallback(spec, successor) {
            return;
        }

        let cause = self.replacement_cause(spec, current, soft_state);
        let makes_slot_unavailable = self.is_serving(current) && !self.is_serving(successor);
        // `ignores_budget` is true only for a bug that a test injects.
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

        match cause {
            Some(cause) => self.shut_down_for(current.id, cause.reason(), &cause.message()),
            None => self.shut_down(current.id, "replaced"),
        }

        // Stop counting the task against the others on its node. If that node is overcommitted,
        // they may fit now, and then need not leave too.
        self.reservations.defer(current.id);
    }

    /// Makes a prepared successor wait until other slots release the disruption budget.
    fn wait_for_budget(&mut self, successor: &Task) {
        // Every reconciliation of the service visits a blocked slot, so it needs no timer.
        self.index.set(Mark::Blocked, successor.slot, true);

        // A starved slot has no serving task, and a task without a node. It uses the budget, and
        // may be waiting for the capacity that this successor reserves. Both would then wait
        // forever, so release that capacity.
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

        // Each of these checks also arranges another visit of the slot if the task must wait.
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
    pub(crate) fn is_superseded(&self, task: &Task) -> bool {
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
        // Both calls of `volume_claims` take the mode and labels from `new`, because those can
        // change without a new task.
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
    pub(crate) fn has_stopped(&mut self, id: TaskId, soft_state: &SoftState) -> bool {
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
