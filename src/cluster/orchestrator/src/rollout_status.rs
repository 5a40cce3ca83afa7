//! The status of a rollout: start, failure counting, pause and completion.
//!
//! The rollout record does not store which slots are updated. That is derived from the revisions
//! that the slots run. The record has only the inputs of the failure ratio, `failed` and `total`.
//! The tasks themselves are replaced in `rolling_update`.
//!
//! A rollout leads `from` the last good revision `to` the service's current one, its *target*. A
//! task has `in_rollout` set if a rollout created it. Its failure counts against the rollout until
//! it has run for the *monitor period*.
//!
//! `self.stored_rollout` is the record before this reconciliation, and may belong to an earlier
//! revision. `self.rollout` is the rollout of the current revision, with the changes so far.
//!
//! A canary release is *active* while it is in its steps. It stays *in progress* after that, for as
//! long as it has slots.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *revision*, *target*, *outdated* and
//! *serving*, and a slot's *current* task and its *successor*. `probes::hit` only records that a
//! test has reached a rare case.

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::canary::CanaryOutcome;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::START_TIMEOUT;
use peer_model::nodes::Availability;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::{FailureAction, Order, ServiceSpec, UpdateConfig};
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to wait for the rollback target's record to be replicated before treating it as lost.
const ROLLBACK_TARGET_GRACE: Duration = Duration::from_secs(10);
/// The message of an update that is replacing tasks.
pub(super) const UPDATING: &str = "update in progress";

/// The message of a rollback that an operator has requested. An automatic one states its reason.
const MANUAL_ROLLBACK: &str = "manually requested rollback";

/// The progress of an active rollout in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotProgress {
    /// The rollout must wait for the slot. It waits in no other case.
    Pending,
    /// The slot is updated, or cannot be updated now.
    Done,
    /// The rollout has tolerated a failure in the slot.
    Failed,
    /// The slot's updated task has ended permanently or could not be placed in time.
    NotRunning,
}

impl ServiceReconciler<'_> {
    /// Starts a rollout if a live task does not match the current revision's spec or placement
    /// rules, or if the previous rollout has left tasks to monitor.
    ///
    /// A manual rollback always starts a rollout, even if no task has to change, so that the
    /// operator sees it complete. So does any change that ends a canary release, because the record
    /// must list the canary slots until their tasks have stopped.
    pub(super) fn begin_rollout(&mut self, spec: &ServiceSpec, soft_state: &mut SoftState) {
        if self.rollout.is_some() {
            return;
        }
        if let Some(rejection) = &self.service.rejection {
            self.begin_automatic_rollback(rejection);
            return;
        }

        // A revision that only scales the service, for example, continues a paused update or a
        // canary release instead of starting a new rollout.
        self.rollout = self
            .paused_rollout_after_scaling(spec)
            .or_else(|| self.continued_canary(spec));
        if self.rollout.is_some() {
            return;
        }

        let to_replace: Vec<&Task> = self
            .tasks
            .live()
            .filter(|task| self.is_desired(task.slot))
            .filter(|task| self.is_outdated(task) || self.violates_new_placement(task, spec))
            .collect();
        let is_manual_rollback = self.service.rolled_back;
        let to_monitor = self.unproven_tasks(spec, soft_state);
        let has_work =
            !to_replace.is_empty() || !to_monitor.is_empty() || self.pre_start_needs_rollout();
        if !has_work && !is_manual_rollback && self.canary_in_progress().is_none() {
            return;
        }

        // The service may have been removed and recreated while its old tasks still ran. Their
        // revision is not a valid rollback target.
        let running_revision = to_replace
            .iter()
            .map(|task| task.revision)
            .find(|revision| !self.service.is_revision_of_predecessor(*revision));
        let from = self.last_good_revision().or(running_revision);

        let mut slots: BTreeSet<Slot> = to_replace.iter().map(|task| task.slot).collect();
        let canary = self.canary_of_new_rollout(spec, from, slots.len());
        slots.extend(to_monitor.iter().map(|task| task.slot));
        if !self.continues_previous_rollout() {
            self.exclude_up_to_date_tasks();
            self.monitor_again(to_monitor, soft_state);
        }

        let (state, message) = if is_manual_rollback {
            (RolloutState::RollbackStarted, MANUAL_ROLLBACK)
        } else {
            (RolloutState::Updating, UPDATING)
        };
        self.rollout = Some(Rollout {
            service: self.service.id,
            from,
            to: self.service.current,
            state,
            started: self.now.wall,
            completed: None,
            message: message.to_owned(),
            total: u32::try_from(slots.len()).unwrap_or(u32::MAX),
            failed: BTreeSet::new(),
            canary,
        });
    }

    /// Returns the tasks that the previous rollout created and that have not passed their monitor
    /// period or have a lost port, if the current revision continues or resumes that rollout.
    fn unproven_tasks(&self, spec: &ServiceSpec, soft_state: &SoftState) -> Vec<Task> {
        let Some(previous) = self.stored_rollout else {
            return Vec::new();
        };
        let is_unfinished = matches!(
            previous.state,
            RolloutState::Updating | RolloutState::Paused
        );
        let has_same_tasks = self
            .specs
            .get(&previous.to)
            .is_some_and(|previous_spec| !spec.needs_replacement(previous_spec));
        if !is_unfinished || !has_same_tasks || self.service.rolled_back {
            return Vec::new();
        }

        self.tasks
            .live()
            .filter(|task| task.in_rollout && self.is_desired(task.slot))
            .filter(|task| !self.is_outdated(task) && !self.has_completed(task))
            .filter(|task| {
                !soft_state.has_run_for(task.id, spec.update.monitor, self.now.mono)
                    || self.lost_port(task).is_some()
            })
            .cloned()
            .collect()
    }

    /// Makes the tasks of a paused update part of the rollout that resumes it. The operator may
    /// have removed the cause of their failures, so they get another attempt if they can restart.
    fn monitor_again(&mut self, tasks: Vec<Task>, soft_state: &mut SoftState) {
        for task in tasks {
            if let Some(status) = self.tasks.status(task.id)
                && !status.will_not_restart
            {
                soft_state.forget_failures(status);
            }

            // This version of the task still has `in_rollout` set.
            self.tasks.put(task);
        }
    }

    /// Returns the paused rollout, retargeted to the current revision, if that revision only scales
    /// the service. Scaling does not retry a paused update.
    fn paused_rollout_after_scaling(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let stored = self.stored_rollout?;
        if stored.state != RolloutState::Paused || self.service.rolled_back {
            return None;
        }

        // The number of replicas is part of the mode.
        let paused_spec = self.specs.get(&stored.to)?;
        if paused_spec.mode == spec.mode {
            return None;
        }
        let unscaled = ServiceSpec {
            mode: paused_spec.mode,
            ..spec.clone()
        };
        if unscaled != **paused_spec {
            return None;
        }

        Some(Rollout {
            to: self.service.current,
            ..stored.clone()
        })
    }

    /// Returns whether `spec` has other placement rules than the task's revision, and the task's
    /// node fails its filters.
    pub(super) fn violates_new_placement(&self, task: &Task, spec: &ServiceSpec) -> bool {
        // A global service's slot is removed instead.
        if matches!(task.slot, Slot::Node(_)) {
            return false;
        }

        let task_spec = self.specs.get(&task.revision);
        if task_spec.is_none_or(|task_spec| task_spec.task.placement == spec.task.placement) {
            return false;
        }

        let Some(node) = task.node.and_then(|id| self.nodes.get(&id)) else {
            return false;
        };
        node.is_ready() && self.scheduler().check_running_task(node.id, spec).is_err()
    }

    /// Returns whether the new rollout continues one in progress with the same task spec, as after
    /// scaling during an update. It then inherits that rollout's tasks, including failed ones.
    pub(super) fn continues_previous_rollout(&self) -> bool {
        let Some(previous) = self.stored_rollout else {
            return false;
        };
        if previous.state != RolloutState::Updating {
            return false;
        }

        match (
            self.specs.get(&self.service.current),
            self.specs.get(&previous.to),
        ) {
            (Some(new_spec), Some(old_spec)) => !new_spec.needs_replacement(old_spec),
            _ => false,
        }
    }

    /// Clears `in_rollout` on tasks that already match the target, so that their earlier failures
    /// do not count against this rollout.
    pub(super) fn exclude_up_to_date_tasks(&mut self) {
        let up_to_date = self
            .tasks
            .ids_where(|task| task.in_rollout && !self.is_outdated(task));

        for id in up_to_date {
            self.tasks.put(Task {
                in_rollout: false,
                ..self.tasks[id].clone()
            });
        }
    }

    /// Returns the revision to roll back to if the new rollout fails.
    ///
    /// This is the previous revision, unless its rollout did not complete or never started.
    fn last_good_revision(&self) -> Option<RevisionId> {
        let previous = self.service.previous?;

        // An operator may scale a paused service, or update after a failed manual rollback.
        if let Some(revision) = self.good_revision_of_incomplete_rollout()
            && self.specs.contains_key(&revision)
        {
            return Some(revision);
        }

        // If two updates follow each other immediately, no task runs the first one.
        Some(
            self.serving_revision_other_than(previous)
                .unwrap_or(previous),
        )
    }

    /// Returns the last good revision according to the stored rollout, unless that has completed.
    fn good_revision_of_incomplete_rollout(&self) -> Option<RevisionId> {
        let stored = self.stored_rollout?;

        match stored.state {
            RolloutState::Completed | RolloutState::RollbackCompleted => None,
            // The operator has rejected the revision that a manual rollback started from. The
            // record has no flag for a manual rollback, so the message identifies it.
            RolloutState::RollbackStarted if stored.message == MANUAL_ROLLBACK => Some(stored.to),
            // This includes a paused manual rollback. Its `to` has failed, so it is not good.
            _ => stored.from,
        }
    }

    /// Returns the revision of the oldest serving task, if no serving task matches `revision`.
    fn serving_revision_other_than(&self, revision: RevisionId) -> Option<RevisionId> {
        let spec = self.specs.get(&revision)?;
        let serving: Vec<&Task> = self
            .tasks
            .live()
            .filter(|task| self.is_serving(task))
            .collect();

        let is_revision_serving = serving
            .iter()
            .filter_map(|task| self.specs.get(&task.revision))
            .any(|task_spec| !spec.needs_replacement(task_spec));
        if is_revision_serving {
            return None;
        }

        let oldest = serving
            .into_iter()
            .min_by_key(|task| (task.created, task.id))?;
        Some(oldest.revision)
    }

    // ---- Failures

    /// Counts each failed task of an active rollout once, and applies the failure action if the
    /// maximum failure ratio is exceeded.
    pub(super) fn count_failures(&mut self, soft_state: &SoftState) {
        // The steps of a canary release have their own rules.
        if !self.is_rollout_active() || self.active_canary().is_some() {
            return;
        }
        if self.awaits_pre_start() {
            return;
        }
        let Some(spec) = self.specs.get(&self.target_revision()) else {
            return;
        };
        let config = self.update_config(spec);

        let mut new_failures = Vec::new();
        for task in self.uncounted_rollout_tasks() {
            if self.has_failed(&task, spec, &config, soft_state) {
                if task.replaces.is_none() {
                    probes::hit("a rollout counted the failure of a task that replaced none");
                }
                if task.revision != self.target_revision() {
                    probes::hit("a rollout counted a failure of an equivalent revision");
                }
                new_failures.push(task.id);
            }
        }
        let Some(&failed_task) = new_failures.last() else {
            return;
        };

        let Some(rollout) = &mut self.rollout else {
            return;
        };
        rollout.failed.extend(new_failures);
        let failure_ratio = rollout.failed.len() as f64 / f64::from(rollout.total.max(1));
        if failure_ratio > config.max_failure_ratio {
            let reason = self.failure_reason(&self.tasks[failed_task]);
            self.apply_failure_action(config.failure_action, &reason);
        }
    }

    /// Returns the live tasks of the rollout that it has not counted as failed.
    fn uncounted_rollout_tasks(&self) -> Vec<Task> {
        let Some(rollout) = &self.rollout else {
            return Vec::new();
        };
        let target = self.target_revision();

        // This includes tasks of earlier revisions with the same task spec, as after scaling during
        // an update.
        self.tasks
            .live()
            .filter(|task| task.in_rollout && !self.is_outdated(task))
            .filter(|task| !is_injected(Bug::CountsOnlyTargetFailures) || task.revision == target)
            .filter(|task| !rollout.failed.contains(&task.id))
            // A task that found no node under earlier placement rules is about to be cancelled.
            .filter(|task| !self.is_superseded(task))
            .cloned()
            .collect()
    }

    /// Pauses the rollout or rolls it back, after a failure. `reason` ends the message.
    pub(super) fn apply_failure_action(&mut self, action: FailureAction, reason: &str) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        let target = rollout.from.filter(|from| self.specs.contains_key(from));

        match action {
            FailureAction::Continue => {}
            // A failed rollback is never rolled back. It stays paused.
            FailureAction::Pause | FailureAction::Rollback if rollout.state.is_rollback() => {
                rollout.state = RolloutState::RollbackPaused;
                rollout.message = format!("rollback paused {reason}");
            }
            FailureAction::Rollback if let Some(target) = target => {
                self.roll_back(target, reason, None)
            }
            FailureAction::Pause | FailureAction::Rollback => {
                rollout.state = RolloutState::Paused;
                rollout.message = format!("update paused {reason}");
            }
        }
    }

    /// Returns the end of the message of a rollout that `task` has failed.
    ///
    /// The id must come last, because [`Rollout::failed_task`] parses it from the message.
    fn failure_reason(&self, task: &Task) -> String {
        let id = task.id;
        if task.node.is_some() {
            return format!("due to failure or early termination of task {id}");
        }

        // A task without a node leaves no history, so the message must have its reason.
        let mut cause = self.task_error(task);
        if self.fits_only_stop_first(task) {
            cause.push_str("; it would fit with the update order stop-first");
        }
        format!("due to a timeout ({cause}) while placing task {id}")
    }

    /// Pauses a canary release if its stable revision is still missing after a grace period.
    ///
    /// A rollout's record is not in the command log, so it can name a revision that a forced
    /// recovery has discarded. An operator must then intervene.
    pub(super) fn pause_if_stable_spec_missing(&mut self, soft_state: &mut SoftState) {
        let has_current_spec = self.specs.contains_key(&self.service.current);
        if !self.is_stable_spec_missing() || !has_current_spec {
            soft_state.forget_missing_rollback_target(self.service.id);
            return;
        }

        let since = soft_state.observe_missing_rollback_target(self.service.id, self.now.mono);
        // Until the grace period ends, this sets a timer for the whole service (no slot).
        if !self.is_overdue(None, Some(since), ROLLBACK_TARGET_GRACE) {
            return;
        }

        let Some(old) = &self.rollout else { return };
        self.rollout = Some(Rollout {
            from: None,
            state: RolloutState::Paused,
            // A checked invariant forbids a rollout to change its `from`. The check identifies a
            // rollout by `to` and `started`, so this must be a new rollout.
            started: self.now.wall.max(WallTime(old.started.0 + 1)),
            message: "update paused: it failed, and the previous revision is no longer available"
                .to_owned(),
            failed: BTreeSet::new(),
            canary: old
                .canary
                .clone()
                .map(|canary| canary.withdrawn(CanaryOutcome::RolledBack, self.now.wall)),
            ..old.clone()
        });
    }

    /// Returns whether `task` counts as a failure of the rollout. Sets a timer if a timeout could
    /// change the result.
    pub(super) fn has_failed(
        &mut self,
        task: &Task,
        spec: &ServiceSpec,
        config: &UpdateConfig,
        soft_state: &SoftState,
    ) -> bool {
        if self.has_completed(task) {
            return self.can_protect_server(config)
                && self.has_exited_in_place_of_server(task, config.monitor, soft_state);
        }

        // A task that was shut down or lost with its node has not failed by itself.
        if !task.desired.is_live() || self.is_on_lost_node(task, soft_state) {
            return false;
        }

        let Some(status) = self.tasks.status(task.id) else {
            // An unplaced task counts only if it replaces a live task. A slot that was already
            // empty, or lost its node, is no evidence against the revision.
            let old = task.replaces.and_then(|id| self.tasks.get(id));
            if old.is_none_or(|old| !old.desired.is_live()) {
                return false;
            }
            return self.placement_timed_out(task, soft_state);
        };

        let has_passed_monitor = soft_state.has_run_for(task.id, config.monitor, self.now.mono);
        if soft_state.has_failed(status) && !has_passed_monitor {
            return true;
        }

        if self.awaits_lost_port(task) && self.is_port_wait_over(task, soft_state) {
            return true;
        }
        if self.awaits_route_target(task) {
            return self.is_route_target_overdue(task, soft_state);
        }

        let starting_since = soft_state.starting_since(task.id);
        self.is_overdue(Some(task.slot), starting_since, start_timeout(spec))
    }

    /// Returns whether the task has completed within the monitor period, although what it replaces
    /// had run for longer. The specs of a broken server and of a one-shot task can be equal, so
    /// only this tells them apart.
    pub(super) fn has_exited_in_place_of_server(
        &self,
        task: &Task,
        monitor: Duration,
        soft_state: &SoftState,
    ) -> bool {
        if !self.has_completed(task) || soft_state.has_run_for(task.id, monitor, self.now.mono) {
            return false;
        }

        let is_server = |old: TaskId| {
            self.has_never_completed(old) && soft_state.has_run_for(old, monitor, self.now.mono)
        };
        if self.active_canary().is_some() && self.is_canary_slot(task.slot) {
            let mut stable = self.tasks.live().filter(|other| !other.is_canary);
            return stable.any(|other| is_server(other.id));
        }
        task.replaces.is_some_and(is_server)
    }

    /// Returns whether the task runs or has been shut down, and none of its attempts has completed.
    fn has_never_completed(&self, id: TaskId) -> bool {
        let Some(status) = self.tasks.status(id) else {
            return false;
        };

        let mut past_attempts = status.past_attempts.iter();
        matches!(status.phase, TaskPhase::Running | TaskPhase::Shutdown)
            && past_attempts.all(|past| past.phase != TaskPhase::Complete)
    }

    /// Returns whether a failure of the rollout would keep or restore an old task. If not, it would
    /// gain nothing, and could only reject the repair of a one-shot task that was stuck.
    fn can_protect_server(&self, config: &UpdateConfig) -> bool {
        let total = self.rollout.as_ref().map_or(0, |rollout| rollout.total);

        match config.failure_action {
            FailureAction::Rollback => true,
            FailureAction::Pause => total > 1 || config.order == Some(Order::StartFirst),
            FailureAction::Continue => false,
        }
    }

    /// Returns whether the task has had no node for too long. Sets a timer for that timeout.
    pub(super) fn placement_timed_out(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        let unplaced_since = soft_state.unplaced_since(task.id);
        self.is_overdue(Some(task.slot), unplaced_since, START_TIMEOUT)
    }

    // ---- Completion

    /// Completes the rollout once every desired slot has served the target revision for the monitor
    /// period, or has run it to completion.
    ///
    /// As in Swarm, the rollout does not wait for slots whose failure was tolerated. Those slots
    /// keep being retried. It also does not wait for tasks that have ended permanently or could not
    /// be placed in time.
    pub(super) fn finish_rollout(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        if !self.is_rollout_active() || self.canary_in_progress().is_some() {
            return;
        }
        if self.awaits_pre_start() || self.lends_volumes() {
            return;
        }

        for (slot, tasks) in self.slot_tasks(soft_state) {
            let progress = self.slot_progress(spec, &tasks, soft_state);
            let index = &mut *self.index;
            index.set(
                Mark::RolloutPending,
                slot,
                progress == SlotProgress::Pending,
            );
            index.set(Mark::RolloutFailed, slot, progress == SlotProgress::Failed);
            index.set(
                Mark::RolloutNotRunning,
                slot,
                progress == SlotProgress::NotRunning,
            );
        }

        if self.index.count(Mark::RolloutPending) == 0 {
            self.complete_rollout();
        }
    }

    /// Marks the rollout as completed, and reports the slots that it did not wait for.
    fn complete_rollout(&mut self) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        let (state, message) = if rollout.state.is_rollback() {
            (RolloutState::RollbackCompleted, "rollback completed")
        } else {
            (RolloutState::Completed, "update completed")
        };
        rollout.state = state;
        rollout.completed = Some(self.now.wall);

        // The rollback of a canary release is over in a moment, so its reason stays in the message.
        // Only the message of such a rollback has a rejection reason.
        if rollout.rejection_reason().is_none() {
            rollout.message = message.to_owned();
        }

        let failed = self.index.count(Mark::RolloutFailed);
        if failed > 0 {
            rollout.message += &format!("; {} failed", format_task_count(failed));
        }
        let not_running = self.index.count(Mark::RolloutNotRunning);
        if not_running > 0 {
            rollout.message += &format!("; {} not running", format_task_count(not_running));
        }
    }

    /// Returns the progress of the active rollout in one slot.
    ///
    /// The order of the cases matters. A slot that serves the target is not reported as failed,
    /// even if it failed earlier. A counted failure ends the wait, even if the slot still has an
    /// outdated task. The remaining cases judge the slot's newest task, once that is up to date.
    fn slot_progress(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        soft_state: &SoftState,
    ) -> SlotProgress {
        let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else {
            return SlotProgress::Pending;
        };

        // A node that accepts no new tasks cannot be updated now. Its task is updated later.
        if let Slot::Node(node) = current.slot
            && self.is_slot_of_unusable_node(current.slot)
        {
            let is_paused = self.nodes[&node].spec.availability == Availability::Pause;
            if probes::ENABLED && is_paused && self.is_outdated(&current) {
                probes::hit("a rollout skipped an outdated task on a paused node");
            }
            return SlotProgress::Done;
        }

        if tasks.successor.is_none() && !self.is_outdated(&current) && self.has_completed(&current)
        {
            return SlotProgress::Done;
        }

        let config = self.update_config(spec);
        let must_move = self.violates_new_placement(&current, spec);
        let needs_successor = must_move || self.is_outdated(&current);
        if tasks.successor.is_none() && !needs_successor && self.is_serving(&current) {
            return self.updated_slot_progress(&current, config.monitor, soft_state);
        }

        if self.has_counted_failure(current.slot) {
            return SlotProgress::Failed;
        }

        let latest = tasks.successor.map_or(current, |id| self.tasks[id].clone());
        if self.is_outdated(&latest) {
            return SlotProgress::Pending;
        }

        // The task that the successor replaces has yet to be shut down.
        if self.has_completed(&latest) {
            return SlotProgress::Pending;
        }

        // `count_failures` ignores a task that existed before the rollout.
        if !latest.in_rollout && self.has_failed(&latest, spec, &config, soft_state) {
            probes::hit("a rollout skipped a failing task that it had not created");
            return SlotProgress::Failed;
        }

        if self.awaits_route_target(&latest) || self.awaits_lost_port(&latest) {
            return SlotProgress::Pending;
        }

        // After the monitor period, failures of the task do not affect this rollout.
        if !must_move && soft_state.has_run_for(latest.id, config.monitor, self.now.mono) {
            return SlotProgress::Done;
        }

        if self.will_not_restart(latest.id) || self.placement_timed_out(&latest, soft_state) {
            return SlotProgress::NotRunning;
        }

        if self.is_on_lost_node(&latest, soft_state) && self.must_not_run_again(&latest) {
            return SlotProgress::NotRunning;
        }

        // A task whose node has just gone down is still reported as running, but is not serving. If
        // it is not replaced, no event marks the end of its monitor period, so set a timer.
        if let Some(since) = soft_state.running_since(latest.id) {
            self.wake_at(latest.slot, since + config.monitor);
        }
        SlotProgress::Pending
    }

    /// Returns the progress of a slot whose task is up to date and serving. The rollout waits for
    /// the monitor period of the tasks that belong to it, unless their slot has already failed.
    fn updated_slot_progress(
        &mut self,
        task: &Task,
        monitor: Duration,
        soft_state: &SoftState,
    ) -> SlotProgress {
        if !task.in_rollout || self.has_counted_failure(task.slot) {
            return SlotProgress::Done;
        }

        let Some(since) = soft_state.running_since(task.id) else {
            return SlotProgress::Done;
        };
        if self.is_overdue(Some(task.slot), Some(since), monitor) {
            SlotProgress::Done
        } else {
            SlotProgress::Pending
        }
    }

    /// Returns whether the rollout has counted the failure of an up-to-date task in the slot.
    fn has_counted_failure(&self, slot: Slot) -> bool {
        let Some(rollout) = &self.rollout else {
            return false;
        };
        self.tasks
            .in_slot(slot)
            .any(|task| rollout.failed.contains(&task.id) && !self.is_outdated(task))
    }
}

/// Returns "1 task" or, for example, "3 tasks".
fn format_task_count(count: usize) -> String {
    if count == 1 {
        "1 task".to_owned()
    } else {
        format!("{count} tasks")
    }
}

/// Returns how long a task may take from start to serving, including its health check.
///
/// The executor enforces its own, shorter timeout. The leader's timeout is only a fallback.
pub(super) fn start_timeout(spec: &ServiceSpec) -> Duration {
    (START_TIMEOUT * 2).saturating_add(spec.health_timeout())
}
