//! The leader's timers for each task, which measure how long the task has been in its current
//! states.
//!
//! A task is *stable* once it has run long enough for a rollout to stop monitoring it. The timers
//! are only in memory, so they start again in each term.

use super::SoftState;
use crate::{Records, TaskFilter};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::services::progress::RolloutVerdict;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use std::time::Duration;

/// The time at which a task entered each of its current states. `None` if it is not in that state.
#[derive(Debug, Default, Clone)]
pub(super) struct TaskTimers {
    /// The task's service and slot, which are needed after its record is deleted.
    slot: Option<(ServiceId, Slot)>,
    /// The first attempt whose failure counts against a rollout. An earlier leader, or an earlier
    /// rollout, has evaluated the attempts before it.
    initial_attempt: u32,
    running: Option<MonoTime>,
    /// True if an earlier leader found the task stable, and it has been running ever since.
    was_stable: bool,
    /// The longest uninterrupted time that the task ran before its latest failure or stop.
    longest_run: Option<Duration>,
    /// The container is created and should run, but the task is not serving yet.
    starting: Option<MonoTime>,
    /// The container runs, and some of its probed ports are closed.
    ports_closed: Option<MonoTime>,
    /// The desired state is shutdown or remove, but the node has not reported the exit yet.
    stopping: Option<MonoTime>,
    /// The current attempt has ended.
    ended: Option<MonoTime>,
    /// The task is live, but has no node.
    unplaced: Option<MonoTime>,
}

impl TaskTimers {
    fn observe(&mut self, task: &Task, status: Option<&TaskStatus>, now: MonoTime) {
        let phase = status.map_or(TaskPhase::Pending, |status| status.phase);
        let is_running = phase == TaskPhase::Running;
        if !is_running {
            let last_run = self.running.map(|since| now.since(since));
            self.longest_run = self.longest_run.max(last_run);
            self.was_stable = false;
        }

        let is_live = task.desired.is_live();
        // The phases from `Complete` on are `Complete`, `Shutdown`, `Failed` and `Rejected`.
        let has_ended = phase >= TaskPhase::Complete;
        let has_exited = status.is_some_and(TaskStatus::has_exited);
        let is_created = matches!(phase, TaskPhase::Ready | TaskPhase::Starting);
        let is_starting = is_created && task.desired == DesiredState::Running;
        let has_closed_port = status.is_some_and(|status| !status.closed_ports.is_empty());

        update_timer(&mut self.running, is_running, now);
        update_timer(&mut self.ports_closed, has_closed_port && !has_ended, now);
        update_timer(&mut self.starting, is_starting, now);
        update_timer(&mut self.stopping, !is_live && !has_exited, now);
        update_timer(&mut self.ended, has_ended, now);
        update_timer(&mut self.unplaced, is_live && task.node.is_none(), now);
    }
}

/// Starts a timer when its state is entered, and clears it when the state is left.
fn update_timer(since: &mut Option<MonoTime>, is_in_state: bool, now: MonoTime) {
    if !is_in_state {
        *since = None;
    } else if since.is_none() {
        *since = Some(now);
    }
}

impl SoftState {
    /// Updates the timers of all tasks, and drops those of deleted tasks.
    pub(crate) fn observe_all_tasks(&mut self, records: &dyn Records, now: MonoTime) {
        self.tasks.retain(|id, _| records.task(*id).is_some());
        self.run_timers
            .retain(|job, _| records.service(*job).is_some());
        self.step_timers.retain(|service, _| {
            let rollout = records.rollout(*service);
            rollout.is_some_and(|rollout| rollout.active_canary().is_some())
        });

        for task in records.tasks(TaskFilter::All) {
            // In its first pass, a new leader marks the tasks of converged services as stable, so
            // that it does not monitor them again.
            if !self.has_observed_tasks {
                let verdict = records
                    .progress(task.service)
                    .map(|progress| &progress.tasks);
                let timers = self.tasks.entry(task.id).or_default();
                timers.was_stable = verdict == Some(&RolloutVerdict::Converged);
            }

            self.observe_task(task, records.status(task), now);
        }
        self.has_observed_tasks = true;
    }

    /// Updates the timers of one task.
    pub(crate) fn observe_task(&mut self, task: &Task, status: Option<&TaskStatus>, now: MonoTime) {
        let timers = self.tasks.entry(task.id).or_default();
        timers.slot = Some((task.service, task.slot));
        if !self.has_observed_tasks {
            // This is a new leader's first pass. An earlier leader has judged the past attempts.
            timers.initial_attempt = status.map_or(0, |status| status.attempt);
        }

        timers.observe(task, status, now);
    }

    /// Drops the timers of a deleted task, and returns its service and slot so that the caller can
    /// reconcile that slot.
    pub(crate) fn forget_task(&mut self, task: TaskId) -> Option<(ServiceId, Slot)> {
        self.tasks.remove(&task)?.slot
    }

    /// Returns whether the task has run for `duration` without interruption, either now or before a
    /// failure.
    pub(crate) fn has_run_for(&self, task: TaskId, duration: Duration, now: MonoTime) -> bool {
        let Some(timers) = self.tasks.get(&task) else {
            return false;
        };

        let current_run = timers.running.map(|since| now.since(since));
        let longest_run = current_run.max(timers.longest_run);
        longest_run.is_some_and(|run| run >= duration)
    }

    /// Returns whether an attempt that counts against a rollout has ended by itself. A reboot does
    /// not count.
    pub(crate) fn has_failed(&self, status: &TaskStatus) -> bool {
        let initial_attempt = self
            .tasks
            .get(&status.task)
            .map_or(0, |timers| timers.initial_attempt);
        status.has_ended_by_itself_since(initial_attempt)
    }

    /// Lets only the task's future failures count against a rollout.
    pub(crate) fn forget_failures(&mut self, status: &TaskStatus) {
        if let Some(timers) = self.tasks.get_mut(&status.task) {
            timers.initial_attempt = if status.has_ended() {
                status.attempt.saturating_add(1)
            } else {
                status.attempt
            };
        }
    }

    /// Returns whether an earlier leader found the task stable, and it has been running ever since.
    pub(crate) fn was_stable_before_term(&self, task: TaskId) -> bool {
        self.tasks
            .get(&task)
            .is_some_and(|timers| timers.was_stable)
    }

    pub(crate) fn running_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.running
    }

    pub(crate) fn starting_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.starting
    }

    pub(crate) fn ports_closed_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.ports_closed
    }

    pub(crate) fn stopping_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.stopping
    }

    pub(crate) fn ended_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.ended
    }

    pub(crate) fn unplaced_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.unplaced
    }
}
