//! The failures of a rollout: which tasks count as failed, and when it pauses or rolls back.
//!
//! A *server* is a task that has kept running for the [monitor period](crate::rollout_status)
//! instead of completing. `probes::hit` only records that a test has reached a rare case.

use super::start_timeout;
use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::canary::CanaryOutcome;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::START_TIMEOUT;
use peer_model::probes;
use peer_model::services::rollout::RolloutReason;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::{FailureAction, Order, ServiceSpec, UpdateConfig};
use peer_model::tasks::{Task, TaskPhase};
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to wait for the rollback target's record to be replicated before treating it as lost.
const ROLLBACK_TARGET_GRACE: Duration = Duration::from_secs(10);

impl ServiceReconciler<'_> {
    /// Counts each failed task of an active rollout once, and applies the failure action if the
    /// maximum failure ratio is exceeded.
    pub(crate) fn count_failures(&mut self, soft_state: &SoftState) {
        // The steps of a canary release have their own rules.
        if !self.is_rollout_active() || self.active_canary().is_some() {
            return;
        }
        // No task runs the target revision until its pre-start hook has passed.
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
            self.apply_failure_action(config.failure_action, &reason, Some(failed_task));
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
    pub(crate) fn apply_failure_action(
        &mut self,
        action: FailureAction,
        reason: &str,
        failed_task: Option<TaskId>,
    ) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        // `None` if there is no revision to return to. The action `Rollback` then pauses instead.
        let target = rollout.from.filter(|from| self.specs.contains_key(from));
        let failure = failed_task.map_or(RolloutReason::Other, RolloutReason::TaskFailed);

        match action {
            FailureAction::Continue => {}
            // A failed rollback is never rolled back. It stays paused.
            FailureAction::Pause | FailureAction::Rollback if rollout.state.is_rollback() => {
                rollout.state = RolloutState::RollbackPaused;
                rollout.set_status(failure, format!("rollback paused {reason}"));
            }
            FailureAction::Rollback if let Some(target) = target => {
                // `None`: this rollback ends no canary release.
                self.roll_back(target, reason, failed_task, None)
            }
            FailureAction::Pause | FailureAction::Rollback => {
                rollout.state = RolloutState::Paused;
                rollout.set_status(failure, format!("update paused {reason}"));
            }
        }
    }

    /// Returns the end of the message of a rollout that `task` has failed.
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
    pub(crate) fn pause_if_stable_spec_missing(&mut self, soft_state: &mut SoftState) {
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
            reason: RolloutReason::Other,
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
    pub(crate) fn has_failed(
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

        // The task runs, but has not opened a port that the old tasks served or that a route needs.
        if self.awaits_lost_port(task) && self.is_port_wait_over(task, soft_state) {
            return true;
        }
        if self.awaits_route_target(task) {
            return self.is_route_target_overdue(task, soft_state);
        }

        let starting_since = soft_state.starting_since(task.id);
        self.is_overdue(Some(task.slot), starting_since, start_timeout(spec))
    }

    /// Returns whether the task has completed within the monitor period, although the task that it
    /// replaces had run for longer. A broken server and a one-shot task can have equal specs, so
    /// only this comparison distinguishes them.
    pub(crate) fn has_exited_in_place_of_server(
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
        // A canary task runs in an additional slot, so it is compared with the stable tasks
        // instead.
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

    /// Returns whether the failure action could keep or restore an old server. If it cannot, an
    /// early exit with code 0 does not count as a failure: that would save nothing, and could
    /// reject the update that repairs a stuck one-shot task.
    fn can_protect_server(&self, config: &UpdateConfig) -> bool {
        let total = self.rollout.as_ref().map_or(0, |rollout| rollout.total);

        match config.failure_action {
            FailureAction::Rollback => true,
            // With a single slot and stop-first, the only old task has already been stopped.
            FailureAction::Pause => total > 1 || config.order == Some(Order::StartFirst),
            FailureAction::Continue => false,
        }
    }

    /// Returns whether the task has had no node for too long. Sets a timer for that timeout.
    pub(crate) fn placement_timed_out(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        let unplaced_since = soft_state.unplaced_since(task.id);
        self.is_overdue(Some(task.slot), unplaced_since, START_TIMEOUT)
    }
}
