//! The verdict on a service: in progress, converged, or failed with a cause.
//!
//! Each slot has a verdict of its own, which the slot index keeps between reconciliations. The
//! service's verdict follows from those and from the state of its rollout. It changes no task.
//!
//! A task that keeps restarting is a failure only if a rollout has given up on it. A new service
//! stays in progress instead, because its tasks may crash until another service has started.
//!
//! The *requested* revision is the one that an operator selected last, even if it was then rolled
//! back automatically. An *outcome* is the verdict that the history keeps for one revision.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *revision*, *serving*, *outdated* and
//! *completed*, and a slot's *current* task and its *successor*.

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::nodes::EngineState;
use peer_model::services::progress::{Outcome, Progress, RolloutVerdict};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use std::time::Duration;

/// The maximum length of a task's error in a cause.
const MAX_ERROR_CHARS: usize = 200;
/// The exit code of a process that SIGKILL has ended.
const KILLED_EXIT_CODE: i64 = 128 + 9;
/// How long a verdict waits for the exit code of a stopped task. A removed container has none.
const EXIT_CODE_WAIT: Duration = Duration::from_secs(2);
/// The maximum number of nodes that a warning names.
const MAX_NAMED_NODES: usize = 3;

/// The verdict on one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SlotVerdict {
    /// The service must wait for the slot.
    Pending,
    /// The slot's task is up to date, and has run for the monitor period.
    Stable,
    /// The slot's task is up to date, and has completed.
    Completed,
    /// Like `Completed`, but see [`ServiceReconciler::has_exited_in_place_of_server`].
    ExitedEarly,
    /// The slot belongs to a node that cannot run the new task now.
    Skipped,
    /// The slot has failed with this error.
    Failed(String),
    /// The service does not need the slot, and its tasks have stopped.
    Unused,
}

/// Shortens a task's error for use in a cause or in a rollout's message.
pub(super) fn shorten_error(error: &str) -> String {
    let error = error.trim_start_matches("task: ");
    error.chars().take(MAX_ERROR_CHARS).collect()
}

impl<'a> ServiceReconciler<'a> {
    /// Returns the service's record of verdicts, if it differs from the stored one. `spec` is that
    /// of the target revision.
    pub(super) fn judge(&mut self, spec: &ServiceSpec, soft_state: &SoftState) -> Option<Progress> {
        if self.has_recorded_runs {
            return self.judge_recorded_job();
        }

        if spec.mode.is_job() {
            self.judge_job_slots(soft_state);
        } else {
            for slot in self.tasks.slots() {
                let verdict = self.slot_verdict(slot, spec, soft_state);
                self.set_slot_verdict(slot, verdict);

                let was_killed = self.was_predecessor_killed(slot);
                self.index.set(Mark::PredecessorKilled, slot, was_killed);
            }
            if self.has_all_slots {
                self.judge_restored_slots();
            }
        }

        let slots = self.awaited_slots(spec);
        let tasks = self
            .verdict_of_owned_jobs()
            .unwrap_or_else(|| self.tasks_verdict(spec, slots));
        let rollout = self.rollout_verdict(&tasks);
        let has_converged = tasks == RolloutVerdict::Converged;

        let progress = Progress {
            service: self.service.id,
            revision: self.service.requested(),
            updated: self.service.updated,
            outcomes: self.outcomes(&rollout),
            rollout,
            tasks,
            slots: u32::try_from(slots).unwrap_or(u32::MAX),
            is_complete: has_converged && self.index.count(Mark::Completed) == slots,
            warning: self.warning(spec, slots),
            rollback_cause: self.rollback_cause(),
        };
        self.unless_stored(progress)
    }

    /// Like [`Self::judge`], for a job with recorded runs. A change of such a job starts nothing,
    /// so it has converged at once. Each run has its own result.
    fn judge_recorded_job(&self) -> Option<Progress> {
        self.unless_stored(Progress {
            service: self.service.id,
            revision: self.service.current,
            updated: self.service.updated,
            outcomes: self.outcomes(&RolloutVerdict::Converged),
            rollout: RolloutVerdict::Converged,
            tasks: RolloutVerdict::Converged,
            slots: 0,
            is_complete: false,
            warning: String::new(),
            rollback_cause: None,
        })
    }

    fn unless_stored(&self, progress: Progress) -> Option<Progress> {
        let stored = self.input.records.progress(self.service.id);
        (stored != Some(&progress)).then_some(progress)
    }

    /// Returns the stored record, if it is about the service's requested revision.
    fn stored_progress(&self) -> Option<&'a Progress> {
        let stored = self.input.records.progress(self.service.id)?;
        (stored.revision == self.service.requested()).then_some(stored)
    }

    // ---- Slots

    /// Records the verdict on a loaded slot in the index.
    pub(super) fn set_slot_verdict(&mut self, slot: Slot, verdict: SlotVerdict) {
        let has_exited_early = verdict == SlotVerdict::ExitedEarly;
        let has_completed = has_exited_early || verdict == SlotVerdict::Completed;

        let index = &mut *self.index;
        index.set(Mark::Pending, slot, verdict == SlotVerdict::Pending);
        index.set(Mark::Completed, slot, has_completed);
        index.set(Mark::ExitedEarly, slot, has_exited_early);
        index.set(Mark::Skipped, slot, verdict == SlotVerdict::Skipped);

        if let SlotVerdict::Failed(error) = verdict {
            index.errors.insert(slot, error);
        } else {
            index.errors.remove(&slot);
        }
    }

    /// Returns the verdict on a slot of a long-running service.
    fn slot_verdict(
        &mut self,
        slot: Slot,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> SlotVerdict {
        let have_old_tasks_stopped = self.have_old_tasks_stopped(slot, soft_state);
        if !self.is_desired(slot) && have_old_tasks_stopped {
            return SlotVerdict::Unused;
        }

        let tasks = self.assign_roles(slot, soft_state);
        let Some(newest) = tasks.successor.or(tasks.current) else {
            return SlotVerdict::Pending;
        };
        let newest = self.tasks[newest].clone();

        // The slot had completed the revision that the rollback restores.
        if self.is_kept_after_rollback(&newest) && self.is_finished(&newest) {
            return SlotVerdict::Completed;
        }

        let is_up_to_date = self.has_expected_revision(&newest);
        let has_completed = is_up_to_date && self.has_completed(&newest);

        if !has_completed && self.is_skipped(&newest, soft_state) {
            return SlotVerdict::Skipped;
        }

        // Without its engine, a node cannot report that the container has ended.
        let is_serving = is_up_to_date && self.is_serving(&newest) && !self.lacks_engine(&newest);
        if !is_serving && !has_completed {
            return match self.slot_error(&newest, spec, soft_state) {
                Some(error) => SlotVerdict::Failed(error),
                None => SlotVerdict::Pending,
            };
        }

        let has_other_tasks = tasks.successor.is_some() || !tasks.surplus.is_empty();
        if has_other_tasks || !have_old_tasks_stopped {
            return SlotVerdict::Pending;
        }

        let monitor = self.update_config(spec).monitor;
        if self.has_exited_in_place_of_server(&newest, monitor, soft_state) {
            return SlotVerdict::ExitedEarly;
        }
        if has_completed {
            return SlotVerdict::Completed;
        }

        if let Some(verdict) = self.route_target_verdict(&newest, soft_state) {
            return verdict;
        }

        if soft_state.was_stable_before_term(newest.id) {
            return SlotVerdict::Stable;
        }
        if self.awaits_exit_code_of_predecessor(&newest, soft_state) {
            return SlotVerdict::Pending;
        }

        let since = soft_state.running_since(newest.id);
        if self.is_overdue(Some(slot), since, monitor) {
            SlotVerdict::Stable
        } else {
            SlotVerdict::Pending
        }
    }

    /// Returns whether it is too early for [`Self::was_predecessor_killed`]. A node reports a stop
    /// first, and the exit code after its next listing.
    fn awaits_exit_code_of_predecessor(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        let Some(id) = task.replaces.filter(|_| task.in_rollout) else {
            return false;
        };
        let Some(old) = self.tasks.status(id) else {
            return false;
        };

        let was_stopped = old.phase == TaskPhase::Shutdown && old.container_id.is_some();
        if !was_stopped || old.exit_code.is_some() {
            return false;
        }

        let ended = soft_state.ended_since(id);
        ended.is_some() && !self.is_overdue(Some(task.slot), ended, EXIT_CODE_WAIT)
    }

    /// Returns whether the requested revision has replaced a task that outlasted its grace period.
    fn was_predecessor_killed(&self, slot: Slot) -> bool {
        self.tasks
            .live_in_slot(slot)
            .filter(|task| task.in_rollout && task.revision == self.service.requested())
            .filter_map(|task| self.tasks.status(task.replaces?))
            .any(|old| old.phase == TaskPhase::Shutdown && old.exit_code == Some(KILLED_EXIT_CODE))
    }

    /// Returns whether the task is up to date. While a rollout is paused, every revision is.
    fn has_expected_revision(&self, task: &Task) -> bool {
        self.is_rollout_paused() || !self.is_outdated(task)
    }

    /// Returns whether the task's node cannot reach its engine.
    fn lacks_engine(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.nodes.get(&node));
        node.is_some_and(|node| matches!(node.description.engine, EngineState::Unreachable(_)))
    }

    /// Returns whether the slot's tasks that should stop have done so. See [`Self::has_stopped`].
    fn have_old_tasks_stopped(&mut self, slot: Slot, soft_state: &SoftState) -> bool {
        let old_tasks: Vec<_> = self
            .tasks
            .in_slot(slot)
            .filter(|task| !task.desired.is_live())
            .map(|task| task.id)
            .collect();

        for id in old_tasks {
            // The timer that this sets causes another visit, which then checks the other tasks.
            if !self.has_stopped(id, soft_state) {
                return false;
            }
        }
        true
    }

    /// Returns whether the task belongs to one node, on which it cannot run as it should now.
    pub(super) fn is_skipped(&self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.is_slot_of_unusable_node(task.slot) {
            return false;
        }
        if task.is_evicted {
            return true;
        }

        // A paused node, for example, still runs a task that it already has.
        task.node.is_none() || self.is_outdated(task) || self.is_on_lost_node(task, soft_state)
    }

    /// Returns the error of a slot that does not serve its revision, if waiting for it is futile.
    fn slot_error(
        &mut self,
        newest: &Task,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<String> {
        let is_outdated = !self.has_expected_revision(newest);
        if !is_outdated && self.will_not_restart(newest.id) {
            return Some(self.task_error(newest));
        }

        if self.is_on_lost_node(newest, soft_state) && self.must_not_run_again(newest) {
            return Some(self.task_error(newest));
        }

        // Only a rollout gives up on a task that may still recover. Without one, there is no error.
        self.rollout.as_ref()?;

        // The slot is between two attempts to replace its task.
        if is_outdated {
            let failed_successor = self
                .failed_successors(newest)
                .filter(|task| !self.is_outdated(task))
                .last()?;
            return Some(self.task_error(failed_successor));
        }

        let config = self.update_config(spec);
        let has_failed = self.has_failed(newest, spec, &config, soft_state)
            || self.placement_timed_out(newest, soft_state);
        has_failed.then(|| self.task_error(newest))
    }

    /// Describes why a task is not running.
    pub(super) fn task_error(&self, task: &Task) -> String {
        if let Some(node) = task.node
            && !self.is_finished(task)
        {
            let hostname = self.hostname(node);
            if self.is_down(node) {
                return format!("lost with node {hostname}");
            }
            if self.lacks_engine(task) {
                return format!("the engine of node {hostname} is unreachable");
            }
        }

        if let Some(error) = self.route_target_error(task) {
            return error;
        }
        if let Some(error) = self.lost_port_error(task) {
            return error;
        }

        let error = match self.input.records.status(task) {
            None => task.message.as_str(),
            Some(status) => match status.latest_error() {
                Some(error) => error,
                None if status.phase == TaskPhase::Complete || status.attempt > 0 => {
                    "exited with code 0"
                }
                None => "did not start in time",
            },
        };

        shorten_error(error)
    }

    // ---- The service

    /// Returns the number of slots that the verdict waits for.
    fn awaited_slots(&self, spec: &ServiceSpec) -> usize {
        let index = &*self.index;
        match spec.mode {
            Mode::Replicated(_) => index.count(Mark::Desired) + self.restored_slot_count(),
            Mode::Global => index.count(Mark::Desired) - index.count(Mark::Skipped),
            Mode::ReplicatedJob { total, .. } => total as usize,
            Mode::GlobalJob => {
                index.count(Mark::Pending) + index.count(Mark::Completed) + index.errors.len()
            }
        }
    }

    /// Combines the verdicts on all slots.
    fn tasks_verdict(&self, spec: &ServiceSpec, slots: usize) -> RolloutVerdict {
        let index = &*self.index;
        let is_job = spec.mode.is_job();
        let is_pending = index.count(Mark::Pending) + index.count(Mark::JobOpen) > 0;

        // The other tasks of a job finish first, so that the result is complete.
        if is_job && is_pending {
            return RolloutVerdict::InProgress;
        }

        if let Some(error) = index.errors.values().next() {
            let count = index.errors.len();
            let failed = if is_job {
                "failed permanently"
            } else {
                "failed"
            };
            return RolloutVerdict::Failed(format!(
                "{count} out of {slots} tasks {failed}: {error}"
            ));
        }
        if is_pending {
            return RolloutVerdict::InProgress;
        }

        if slots == 0 && index.count(Mark::Skipped) > 0 {
            let nodes = self.skipped_nodes();
            return RolloutVerdict::Failed(format!("no eligible node accepts new tasks: {nodes}"));
        }
        RolloutVerdict::Converged
    }

    /// Returns the verdict on the service's requested revision.
    fn rollout_verdict(&self, tasks: &RolloutVerdict) -> RolloutVerdict {
        let Some(rollout) = &self.rollout else {
            return tasks.clone();
        };

        // The first cause stays, because the task that it describes is deleted in time.
        let stored = self.stored_progress().map(|stored| &stored.rollout);
        match (rollout.state, stored) {
            (RolloutState::Updating | RolloutState::RollbackStarted, _) => {
                RolloutVerdict::InProgress
            }
            (RolloutState::Paused, Some(verdict @ RolloutVerdict::Paused(_)))
            | (RolloutState::RollbackPaused, Some(verdict @ RolloutVerdict::RollbackPaused(_))) => {
                verdict.clone()
            }
            (RolloutState::Paused, _) => RolloutVerdict::Paused(self.failure_cause(rollout)),
            (RolloutState::RollbackPaused, _) => {
                RolloutVerdict::RollbackPaused(self.failure_cause(rollout))
            }
            (RolloutState::Completed | RolloutState::RollbackCompleted, _) => {
                match self.rollback_cause() {
                    Some(cause) => RolloutVerdict::RolledBack(cause),
                    None => tasks.clone(),
                }
            }
        }
    }

    /// Returns why the requested revision was rolled back automatically, if it was.
    fn rollback_cause(&self) -> Option<String> {
        Some(self.service.rejection.as_ref()?.cause.clone())
    }

    /// Returns the message of a failed rollout, with the error of the task that it names.
    pub(super) fn failure_cause(&self, rollout: &Rollout) -> String {
        let message = &rollout.message;
        let failed_task = rollout
            .failed_task()
            .and_then(|id| self.input.records.task(id));

        // The message already has the error of a canary task, or of a task without a node.
        match failed_task {
            Some(task) if task.node.is_some() && rollout.rejection_reason().is_none() => {
                format!("{message} ({})", self.task_error(task))
            }
            _ => message.clone(),
        }
    }

    /// Returns what the operator must know in addition to a verdict, or an empty string.
    fn warning(&self, spec: &ServiceSpec, slots: usize) -> String {
        let mut warnings = Vec::new();

        if self.index.count(Mark::Skipped) > 0 {
            warnings.push(format!(
                "nodes that are down, paused, drained or short of disk space were skipped, and get \
                 the task when they accept it: {}",
                self.skipped_nodes()
            ));
        } else if slots == 0
            && !self.awaits_pre_start()
            && matches!(spec.mode, Mode::Global | Mode::GlobalJob)
        {
            let warning = "it has no tasks, because no available node meets its placement rules";
            warnings.push(warning.to_owned());
        }

        let exited_early = self.index.count(Mark::ExitedEarly);
        if exited_early > 0 {
            warnings.push(format!(
                "{exited_early} out of {slots} tasks exited with code 0 soon after the start, \
                 although the tasks that they replaced had kept running"
            ));
        }

        let killed = self.index.count(Mark::PredecessorKilled);
        let stop_signal = spec.task.container.stop_signal.as_deref();
        if killed > 0 && !matches!(stop_signal, Some("KILL" | "SIGKILL" | "9")) {
            warnings.push(format!(
                "{killed} old tasks were killed after their grace period, which ends their open \
                 requests: handle the stop signal, or raise stop_grace_period"
            ));
        }

        warnings.join("; ")
    }

    /// Lists the first few nodes whose slots are skipped.
    fn skipped_nodes(&self) -> String {
        let slots = self.index.slots(Mark::Skipped);
        let mut names = Vec::new();
        for slot in slots.iter().take(MAX_NAMED_NODES) {
            if let Slot::Node(node) = slot {
                names.push(self.hostname(*node));
            }
        }

        if slots.len() > MAX_NAMED_NODES {
            names.push(format!("and {} more", slots.len() - MAX_NAMED_NODES));
        }
        names.join(", ")
    }

    // ---- History

    /// Returns the outcomes of the service's revisions, given the `verdict` on its requested one.
    fn outcomes(&self, verdict: &RolloutVerdict) -> Vec<Outcome> {
        let revision = self.service.requested();
        let mut outcomes = match self.input.records.progress(self.service.id) {
            Some(stored) if stored.revision == revision => stored.outcomes.clone(),
            Some(stored) => self.outcomes_after_change(stored),
            None => Vec::new(),
        };

        let existing = outcomes
            .iter_mut()
            .find(|outcome| outcome.revision == revision);
        match existing {
            // An outcome is final, except that tasks whose failure the rollout has tolerated can
            // recover.
            Some(outcome) => {
                let had_failed = matches!(outcome.verdict, RolloutVerdict::Failed(_));
                if had_failed && *verdict == RolloutVerdict::Converged {
                    outcome.verdict = RolloutVerdict::Converged;
                }
            }
            // The revision has no outcome yet.
            None if *verdict == RolloutVerdict::InProgress => {}
            None => outcomes.push(Outcome {
                revision,
                verdict: verdict.clone(),
                was_reverted: false,
            }),
        }

        outcomes
    }

    /// Returns the outcomes to keep from `stored`, after an operator has selected another revision.
    fn outcomes_after_change(&self, stored: &Progress) -> Vec<Outcome> {
        let mut outcomes: Vec<Outcome> = stored
            .outcomes
            .iter()
            .filter(|outcome| outcome.revision != stored.revision)
            .cloned()
            .collect();

        // A revision that was in progress gets no outcome, because a later one may continue its
        // rollout. A rollback rules that out.
        let verdict = match (stored.outcome(stored.revision), &stored.rollback_cause) {
            (Some(outcome), _) => Some(outcome.verdict.clone()),
            (None, Some(cause)) => Some(RolloutVerdict::RolledBack(cause.clone())),
            (None, None) => self
                .service
                .is_manual_rollback()
                .then_some(RolloutVerdict::Superseded),
        };
        if let Some(verdict) = verdict {
            outcomes.push(Outcome {
                revision: stored.revision,
                verdict,
                was_reverted: self.service.is_manual_rollback(),
            });
        }

        // A rollback selects an earlier revision again, which then needs a new outcome.
        outcomes
            .into_iter()
            .filter(|outcome| outcome.revision != self.service.requested())
            .filter(|outcome| self.specs.contains_key(&outcome.revision))
            .filter(|outcome| !self.service.is_revision_of_predecessor(outcome.revision))
            .collect()
    }
}
