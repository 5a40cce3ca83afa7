//! The status of a rollout: start, failure counting, pause, rollback and completion.
//!
//! The rollout record stores no progress. Progress is derived from the revisions that the slots
//! run. The tasks themselves are replaced in `rolling_update`.

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::slots::SlotTasks;
use super::soft_state::SoftState;
use peer_model::canary::CanaryOutcome;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::START_TIMEOUT;
use peer_model::record::RevisionId;
use peer_model::rollout::{Rollout, RolloutState};
use peer_model::spec::{FailureAction, ServiceSpec, UpdateConfig};
use peer_model::task::{Slot, Task};
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to wait for the rollback target's record to be replicated before treating it as lost.
const ROLLBACK_TARGET_GRACE: Duration = Duration::from_secs(10);
/// The message of a rollback that an operator has requested. An automatic one states its reason.
const MANUAL_ROLLBACK: &str = "manually requested rollback";

impl ServiceReconciler<'_> {
    /// Starts a rollout if a live task does not match the current revision's spec or placement
    /// rules.
    ///
    /// A manual rollback always starts a rollout, even if no task has to change, so that the
    /// operator sees it complete. So does any change that ends a canary release, because the record
    /// must list the canary slots until their tasks have stopped.
    pub(super) fn begin_rollout(&mut self, spec: &ServiceSpec) {
        if self.rollout.is_some() {
            return;
        }
        if let Some(continued) = self
            .paused_rollout_after_scaling(spec)
            .or_else(|| self.continued_canary(spec))
        {
            self.rollout = Some(continued);
            return;
        }
        let live = self.tasks.live().filter(|t| self.is_desired(t.slot));
        let to_replace: Vec<&Task> = live
            .filter(|t| {
                self.is_outdated(t) || self.placement_changed(t, spec) && self.is_misplaced(t, spec)
            })
            .collect();
        let total = to_replace
            .iter()
            .map(|t| t.slot)
            .collect::<BTreeSet<_>>()
            .len();
        let manual = self.service.rolled_back;
        if to_replace.is_empty() && !manual && self.canary_in_progress().is_none() {
            return;
        }
        // The service may have been removed and recreated while its old tasks still ran. Their
        // revision is not a valid rollback target.
        let running = to_replace
            .iter()
            .map(|t| t.revision)
            .find(|r| !self.service.is_revision_of_predecessor(*r));
        let from = self.last_good_revision().or(running);
        let canary = self.canary_of_new_rollout(spec, from, total);
        if !self.continues_previous_rollout() {
            self.exclude_up_to_date_tasks();
        }
        self.rollout = Some(Rollout {
            service: self.service.id,
            from,
            to: self.service.current,
            state: if manual {
                RolloutState::RollbackStarted
            } else {
                RolloutState::Updating
            },
            started: self.now.wall,
            completed: None,
            message: if manual {
                MANUAL_ROLLBACK
            } else {
                "update in progress"
            }
            .to_owned(),
            total: u32::try_from(total).unwrap_or(u32::MAX),
            failed: BTreeSet::new(),
            canary,
        });
    }

    /// Returns the paused rollout, retargeted to the current revision, if that revision only scales
    /// the service. Scaling does not retry a paused update.
    fn paused_rollout_after_scaling(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let paused = self
            .stored_rollout
            .filter(|r| r.state == RolloutState::Paused && !self.service.rolled_back)?;
        let paused_spec = self.specs.get(&paused.to)?;
        let is_scaled = paused_spec.mode != spec.mode
            && ServiceSpec {
                mode: paused_spec.mode,
                ..spec.clone()
            } == **paused_spec;
        is_scaled.then(|| Rollout {
            to: self.service.current,
            ..paused.clone()
        })
    }

    /// Returns whether `spec` has different placement rules than the task's revision.
    fn placement_changed(&self, task: &Task, spec: &ServiceSpec) -> bool {
        self.specs
            .get(&task.revision)
            .is_some_and(|task_spec| task_spec.task.placement != spec.task.placement)
    }

    /// Returns whether the task's node fails the filters of `spec`. Global tasks are excluded
    /// because their slots are removed instead.
    fn is_misplaced(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let Some(node) = task.node.and_then(|id| self.nodes.get(&id)) else {
            return false;
        };
        matches!(task.slot, Slot::Replica(_))
            && node.is_ready()
            && self.scheduler().check_running_task(node.id, spec).is_err()
    }

    /// Returns whether the new rollout continues one in progress with the same task spec, as after
    /// scaling during an update. It then inherits that rollout's tasks, including failed ones.
    pub(super) fn continues_previous_rollout(&self) -> bool {
        let specs = |r: &Rollout| {
            Some((
                self.specs.get(&self.service.current)?,
                self.specs.get(&r.to)?,
            ))
        };
        let in_progress = self
            .stored_rollout
            .filter(|r| r.state == RolloutState::Updating);
        in_progress
            .and_then(specs)
            .is_some_and(|(new, old)| !new.needs_replacement(old))
    }

    /// Clears `in_rollout` on tasks that already match the target, so that their earlier failures
    /// do not count against this rollout.
    pub(super) fn exclude_up_to_date_tasks(&mut self) {
        let up_to_date: Vec<Task> = self
            .tasks
            .all()
            .filter(|t| t.in_rollout && !self.is_outdated(t))
            .cloned()
            .collect();
        for task in up_to_date {
            self.tasks.put(Task {
                in_rollout: false,
                ..task
            });
        }
    }

    /// Returns the revision to roll back to if the new rollout fails.
    ///
    /// This is the previous revision, unless its rollout did not complete or never started. That
    /// happens when an operator scales a paused service, updates after a failed manual rollback, or
    /// when two updates follow each other immediately. A manual rollback in progress counts as
    /// complete, because the operator has rejected the revision that it started from.
    fn last_good_revision(&self) -> Option<RevisionId> {
        let previous = self.service.previous?;
        let is_completed = |state| {
            matches!(
                state,
                RolloutState::Completed | RolloutState::RollbackCompleted
            )
        };
        let incomplete = self.stored_rollout.filter(|r| !is_completed(r.state));
        let is_manual_rollback =
            |r: &Rollout| r.state == RolloutState::RollbackStarted && r.message == MANUAL_ROLLBACK;
        let last_good = |r: &Rollout| {
            if is_manual_rollback(r) {
                Some(r.to)
            } else {
                r.from
            }
        };
        let incomplete_from = incomplete
            .and_then(last_good)
            .filter(|from| self.specs.contains_key(from));
        incomplete_from
            .or_else(|| self.serving_revision_other_than(previous))
            .or(Some(previous))
    }

    /// Returns the revision of the oldest serving task, if no serving task matches `revision`.
    fn serving_revision_other_than(&self, revision: RevisionId) -> Option<RevisionId> {
        let spec = self.specs.get(&revision)?;
        let serving: Vec<&Task> = self.tasks.live().filter(|t| self.is_serving(t)).collect();
        let differs = |t: &&Task| {
            self.specs
                .get(&t.revision)
                .is_none_or(|task_spec| spec.needs_replacement(task_spec))
        };
        if !serving.iter().all(differs) {
            return None;
        }
        serving
            .into_iter()
            .min_by_key(|t| (t.created, t.id))
            .map(|t| t.revision)
    }

    /// Counts each failed task of an active rollout once, and applies the failure action if the
    /// maximum failure ratio is exceeded. The steps of a canary release have their own rules.
    pub(super) fn count_failures(&mut self, soft_state: &SoftState) {
        let is_replacing = |r: &&Rollout| r.state.is_active() && r.active_canary().is_none();
        let Some(rollout) = self.rollout.as_ref().filter(is_replacing) else {
            return;
        };
        let target = self.target_revision();
        let Some(spec) = self.specs.get(&target).cloned() else {
            return;
        };
        let config = self.update_config(&spec);
        let is_counted =
            |t: &Task| !is_injected(Bug::CountsOnlyTargetFailures) || t.revision == target;
        // Include tasks of earlier revisions with the same task spec, as after scaling during an
        // update.
        let rollout_tasks = self
            .tasks
            .live()
            .filter(|t| t.in_rollout && !self.is_outdated(t) && is_counted(t));
        let mut failed: Vec<Task> = rollout_tasks
            .filter(|t| !rollout.failed.contains(&t.id))
            .cloned()
            .collect();
        failed.retain(|task| self.has_failed(task, &spec, &config, soft_state));
        let Some(failed_task) = failed.last().map(|task| task.id) else {
            return;
        };
        let Some(mut updated) = self.rollout.clone() else {
            return;
        };
        updated.failed.extend(failed.iter().map(|task| task.id));
        let ratio = updated.failed.len() as f64 / f64::from(updated.total.max(1));
        let was_rollback = updated.state.is_rollback();
        let updated = if ratio > config.max_failure_ratio {
            self.apply_failure_action(updated, failed_task, config.failure_action)
        } else {
            updated
        };
        let rollback_started = updated.state.is_rollback() && !was_rollback;
        self.rollout = Some(updated);
        if rollback_started {
            // Tasks that already run the rollback target were not created by the rollback.
            self.exclude_up_to_date_tasks();
        }
    }

    fn apply_failure_action(
        &self,
        mut rollout: Rollout,
        failed_task: TaskId,
        action: FailureAction,
    ) -> Rollout {
        // The id must come last. See `Rollout::failed_task`.
        let reason = format!("due to failure or early termination of task {failed_task}");
        let rolling_back = rollout.state.is_rollback();
        let can_roll_back = rollout
            .from
            .is_some_and(|from| self.specs.contains_key(&from));
        match action {
            FailureAction::Continue => {}
            FailureAction::Rollback if !rolling_back && can_roll_back => {
                let to = rollout.to;
                let updated_tasks = self.tasks.live().filter(|t| t.revision == to);
                rollout.total = u32::try_from(updated_tasks.count()).unwrap_or(u32::MAX);
                rollout.state = RolloutState::RollbackStarted;
                rollout.message = format!("update rolled back {reason}");
                rollout.failed.clear();
            }
            // A failed rollback is never rolled back. It stays paused.
            FailureAction::Pause | FailureAction::Rollback => {
                rollout.state = if rolling_back {
                    RolloutState::RollbackPaused
                } else {
                    RolloutState::Paused
                };
                let operation = if rolling_back { "rollback" } else { "update" };
                rollout.message = format!("{operation} paused {reason}");
            }
        }
        rollout
    }

    /// Pauses the update if its rollback target is still missing after a grace period.
    ///
    /// The record may only be delayed, but it can also be lost permanently. This happens when a
    /// node with stale state removes the service, and a concurrent update of a service with the
    /// same name wins. An operator must then intervene.
    pub(super) fn pause_if_rollback_target_missing(&mut self, soft_state: &mut SoftState) {
        let is_missing = (!self.specs.contains_key(&self.target_revision())
            || self.is_stable_spec_missing())
            && self.specs.contains_key(&self.service.current);
        if !is_missing {
            soft_state.forget_missing_rollback_target(self.service.id);
            return;
        }
        let since =
            Some(soft_state.observe_missing_rollback_target(self.service.id, self.now.mono));
        if !self.is_overdue(None, since, ROLLBACK_TARGET_GRACE) {
            return;
        }
        let Some(old) = &self.rollout else { return };
        self.rollout = Some(Rollout {
            from: None,
            state: RolloutState::Paused,
            // A later start time makes this a new rollout, because one rollout never changes
            // direction twice.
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

    /// Returns whether `task` counts as a failure of the rollout.
    fn has_failed(
        &mut self,
        task: &Task,
        spec: &ServiceSpec,
        config: &UpdateConfig,
        soft_state: &SoftState,
    ) -> bool {
        // A task that was shut down or lost with its node has not failed by itself.
        let is_shut_down = !task.desired.is_live();
        if is_shut_down || task.node.is_some_and(|n| self.is_lost(n, soft_state)) {
            return false;
        }
        let passed_monitor = soft_state.has_run_for(task.id, config.monitor, self.now.mono);
        let Some(status) = self.tasks.status(task.id) else {
            // An unplaced task counts only if it replaces a live task. A slot that was already
            // empty, or lost its node, is no evidence against the revision.
            let old = task.replaces.and_then(|id| self.tasks.get(id));
            return old.is_some_and(|old| old.desired.is_live())
                && self.placement_timed_out(task, soft_state);
        };
        if (soft_state.has_failed(status) || status.has_ended()) && !passed_monitor {
            return true;
        }
        self.is_overdue(
            Some(task.slot),
            soft_state.starting_since(task.id),
            start_timeout(spec),
        )
    }

    pub(super) fn placement_timed_out(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        self.is_overdue(
            Some(task.slot),
            soft_state.unplaced_since(task.id),
            START_TIMEOUT,
        )
    }

    /// Completes the rollout once every desired slot serves the target revision and the monitor
    /// period has passed.
    ///
    /// As in Swarm, the rollout does not wait for slots whose failure was tolerated. Those slots
    /// keep being retried. It also does not wait for tasks that have ended permanently or could not
    /// be placed in time.
    pub(super) fn finish_rollout(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        if !self.rollout.as_ref().is_some_and(|r| r.state.is_active())
            || self.canary_in_progress().is_some()
        {
            return;
        }
        for (slot, tasks) in self.slot_tasks(soft_state) {
            let progress = self.rollout_progress(spec, &tasks, soft_state);
            for mark in [
                Mark::RolloutPending,
                Mark::RolloutFailed,
                Mark::RolloutNotRunning,
            ] {
                self.index.set(mark, slot, progress == Some(mark));
            }
        }
        let Some(rollout) = self
            .rollout
            .as_mut()
            .filter(|_| self.index.count(Mark::RolloutPending) == 0)
        else {
            return;
        };
        let (failed_count, not_running_count) = (
            self.index.count(Mark::RolloutFailed),
            self.index.count(Mark::RolloutNotRunning),
        );
        let rolling_back = rollout.state.is_rollback();
        rollout.state = if rolling_back {
            RolloutState::RollbackCompleted
        } else {
            RolloutState::Completed
        };
        // The rollback of a canary release is over in a moment, so its reason stays in the message.
        if rollout.rejection_reason().is_none() {
            rollout.message = if rolling_back {
                "rollback completed"
            } else {
                "update completed"
            }
            .to_owned();
        }
        let tasks = |count: usize| {
            if count == 1 {
                "1 task".to_owned()
            } else {
                format!("{count} tasks")
            }
        };
        if failed_count > 0 {
            rollout.message += &format!("; {} failed", tasks(failed_count));
        }
        if not_running_count > 0 {
            rollout.message += &format!("; {} not running", tasks(not_running_count));
        }
        rollout.completed = Some(self.now.wall);
    }

    /// Returns the slot's mark in an active rollout, or `None` if the slot is done.
    fn rollout_progress(
        &mut self,
        spec: &ServiceSpec,
        tasks: &SlotTasks,
        soft_state: &SoftState,
    ) -> Option<Mark> {
        let Some(current) = tasks.current.map(|id| self.tasks[id].clone()) else {
            return Some(Mark::RolloutPending);
        };
        // A node that accepts no new tasks cannot be updated now. Its task is updated later.
        let is_blocked = |node| {
            self.nodes
                .get(&node)
                .is_some_and(|n| !n.is_ready() || n.has_disk_pressure)
        };
        if matches!(current.slot, Slot::Node(node) if is_blocked(node)) {
            return None;
        }
        let (config, failed) = (self.update_config(spec), &self.rollout.as_ref()?.failed);
        let slot_has_failed = self
            .tasks
            .in_slot(current.slot)
            .any(|t| failed.contains(&t.id) && !self.is_outdated(t));
        let must_move = self.placement_changed(&current, spec) && self.is_misplaced(&current, spec);
        if tasks.successor.is_none()
            && !self.is_outdated(&current)
            && self.is_serving(&current)
            && !must_move
        {
            let is_monitored = current.in_rollout
                && current.revision == self.target_revision()
                && !slot_has_failed;
            let since = soft_state
                .running_since(current.id)
                .filter(|_| is_monitored)?;
            return (!self.is_overdue(Some(current.slot), Some(since), config.monitor))
                .then_some(Mark::RolloutPending);
        }
        let latest = tasks.successor.map_or(current, |id| self.tasks[id].clone());
        let is_up_to_date = !self.is_outdated(&latest);
        // This task existed before the rollout and does not belong to it.
        let predates_rollout = !latest.in_rollout && is_up_to_date;
        if slot_has_failed
            || predates_rollout && self.has_failed(&latest, spec, &config, soft_state)
        {
            return Some(Mark::RolloutFailed);
        }
        if !is_up_to_date {
            return Some(Mark::RolloutPending);
        }
        // The task has passed the monitor period. Later failures do not affect this rollout.
        if !must_move && soft_state.has_run_for(latest.id, config.monitor, self.now.mono) {
            return None;
        }
        let has_ended = self
            .tasks
            .status(latest.id)
            .is_some_and(|s| s.will_not_restart);
        if has_ended || self.placement_timed_out(&latest, soft_state) {
            return Some(Mark::RolloutNotRunning);
        }
        // If the task's node has just gone down and the task is not replaced, it passes the monitor
        // period at this time.
        if let Some(since) = soft_state.running_since(latest.id) {
            self.wake_at(latest.slot, since + config.monitor);
        }
        Some(Mark::RolloutPending)
    }
}

/// Returns how long a task may take from start to serving, including its health check.
///
/// The worker enforces its own, shorter timeout. The leader's timeout is only a fallback.
pub(super) fn start_timeout(spec: &ServiceSpec) -> Duration {
    (START_TIMEOUT * 2).saturating_add(spec.health_timeout())
}
