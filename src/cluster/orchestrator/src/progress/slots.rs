//! The verdict on one slot of a service, and the error that explains a failed one.
//!
//! A task that a successor replaces is that successor's *predecessor*. A new task must run for the
//! [monitor period](crate::rollout_status) before its slot is stable.

use super::{SlotVerdict, shorten_error};
use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::soft_state::SoftState;
use peer_model::nodes::EngineState;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task, TaskPhase};
use std::time::Duration;

/// The exit code of a process that SIGKILL has ended.
const KILLED_EXIT_CODE: i64 = 128 + 9;

/// How long a verdict waits for the exit code of a stopped task. A removed container has none.
const EXIT_CODE_WAIT: Duration = Duration::from_secs(2);

impl ServiceReconciler<'_> {
    /// Records the verdicts on the loaded slots of a service that is not a job.
    pub(super) fn judge_long_running_slots(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        for slot in self.tasks.slots() {
            let verdict = self.slot_verdict(slot, spec, soft_state);
            self.set_slot_verdict(slot, verdict);

            let was_killed = self.was_predecessor_killed(slot);
            self.index.set(Mark::PredecessorKilled, slot, was_killed);
        }

        // A slot that had ended before a restore from a backup has no task, so the loop misses it.
        if self.has_all_slots {
            self.judge_restored_slots();
        }
    }

    /// Records the verdict on a loaded slot in the index.
    pub(crate) fn set_slot_verdict(&mut self, slot: Slot, verdict: SlotVerdict) {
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
    ///
    /// The checks follow a replacement from start to end: the newest task must serve or complete,
    /// the other tasks must stop, and the monitor period must pass.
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
        // The task exited with code 0 within the monitor period, but its predecessor had kept
        // running.
        if self.has_exited_in_place_of_server(&newest, monitor, soft_state) {
            return SlotVerdict::ExitedEarly;
        }
        if has_completed {
            return SlotVerdict::Completed;
        }

        // The task serves the old data, so the change has not happened.
        if let Some(error) = self.failed_conversion(&newest, spec) {
            return SlotVerdict::Failed(shorten_error(&error));
        }

        // A port to which a route forwards can decide the verdict while it is closed.
        if let Some(verdict) = self.route_target_verdict(&newest, soft_state) {
            return verdict;
        }

        // An earlier leader has seen the task pass its monitor period, so that does not start
        // again.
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
    /// first, and the exit code after it has next listed its containers.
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
    pub(crate) fn is_skipped(&self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.is_slot_of_unusable_node(task.slot) {
            return false;
        }
        // An evicted task was stopped because it had to leave its node, but it keeps its slot.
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
    pub(crate) fn task_error(&self, task: &Task) -> String {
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
}
