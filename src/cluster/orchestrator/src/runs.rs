//! The recorded runs of a job: scheduled runs, the steps of a pre-start hook, and one-off commands.
//!
//! [`crate::job`] fills the slots of the active run. This module plans the next version of the
//! job's [`JobRuns`], and acts only on the committed one. A run passes through these steps:
//!
//! 1. A request or the schedule adds it to the record.
//! 2. Its tasks are created and prepared, but do not start.
//! 3. Each prepared task gets a *grant*. Once that is committed, the task starts.
//! 4. The result is committed, and the tasks become history.
//!
//! A grant follows the preparation, because the task's node then has the task's record. A leader
//! that lacks the record receives it from that node, or finds that the node is lost.
//!
//! # Invariants
//!
//! - Under the restart condition `none`, a slot gets one grant, so it runs at most once.
//! - Each instant of a schedule is recorded: as a run, as skipped, or as missed. Only a missed one
//!   can be due again, after the clock has gone back.

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::jobs::{JobRuns, Run, RunCause, RunOutcome, RunResult, StartGrant};
use peer_model::limits::RUN_CLIENT_TIMEOUT;
use peer_model::spec::{Mode, Schedule, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase, TaskStatus, is_outage};
use peer_model::time::WallTime;
use peer_model::units::format_duration;
use std::time::Duration;

/// How long a run waits for the lost node of a task that may have started. The result is final, and
/// stops the task if its node returns, so a short partition must not cause it.
const LOST_NODE_GRACE: Duration = Duration::from_secs(15);

/// The most nodes that the result of a run names.
const MAX_NAMED_NODES: usize = 3;

/// What a committed grant means for its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrantState {
    /// The task's record is here, and the task is live.
    Live,
    /// A previous leader wrote the task's record, which has not arrived yet.
    AwaitsRecord,
    /// The task is gone, and the restart policy allows another one.
    Replaceable,
    /// The task is gone, and the slot must not run again.
    Spent,
}

/// Returns whether a task ended with its engine or its machine. A process that failed by itself
/// while only the agent was away has an exit code that no signal produces.
fn was_interrupted(status: &TaskStatus) -> bool {
    is_outage(&status.error) && !matches!(status.exit_code, Some(1..=128))
}

/// Returns whether a previous leader has placed and granted the task, and that version of its record
/// has yet to arrive. A change of the older version would replace it.
fn awaits_placement_record(task: &Task, run: &Run) -> bool {
    task.node.is_none()
        && run
            .grant_of(task.slot)
            .is_some_and(|grant| grant.task == task.id)
}

impl ServiceReconciler<'_> {
    /// Reconciles a job with recorded runs. `spec` is that of the active run, if there is one.
    pub(super) fn reconcile_runs(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        // A backup has no runs. The schedule then starts now, so that it repeats no instant.
        let stored = self.input.job_runs(self.service);
        let owner = self.service.owner.unwrap_or(self.service.id);
        let mut runs = match stored {
            Some(stored) => stored.clone(),
            None => JobRuns::new(owner, self.service.id, self.now.wall),
        };

        match self.active_run {
            Some(run) if run.is_cancelling => {
                self.stop_tasks_of(run);

                if let Some(result) = self.result_of_cancellation(run, soft_state) {
                    runs.finish_active(result);
                }
            }
            Some(run) => self.advance_run(run, spec, &mut runs, soft_state, new_id),
            None => self.end_previous_runs(),
        }

        let current = self.specs.get(&self.service.current);
        if let Some(schedule) = current.and_then(|spec| spec.schedule.as_ref()) {
            self.follow_schedule(schedule, &mut runs);
        }

        if stored != Some(&runs) {
            self.changed_runs = Some(runs);
        }
    }

    /// Reconciles the tasks of the active `run`, and adds its new grants or its result to `runs`.
    fn advance_run(
        &mut self,
        run: &Run,
        spec: &ServiceSpec,
        runs: &mut JobRuns,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        self.stop_tasks_that_get_no_grant(run, soft_state);
        self.stop_unplaced_tasks_of_absent_nodes(run, spec);
        self.reconcile_job(spec, soft_state, new_id);

        let Some(mut result) = self.result_of(run, soft_state) else {
            self.grant_prepared_tasks(run, runs, soft_state);
            return;
        };

        if spec.mode == Mode::GlobalJob && result.outcome == RunOutcome::Succeeded {
            result.message = self.describe_omitted_nodes(run, spec);
        }
        runs.finish_active(result);
    }

    // ---- Grants

    /// Returns whether the task has a committed grant.
    pub(super) fn is_granted(&self, task: &Task) -> bool {
        self.active_run.is_some_and(|run| run.is_granted(task))
    }

    /// Returns whether the task must not start, because it has no committed grant.
    pub(super) fn needs_grant(&self, task: &Task) -> bool {
        if is_injected(Bug::StartsBeforeGrantCommitted) {
            return false;
        }

        task.run.is_some() && !self.is_granted(task)
    }

    /// Returns the task of a grant, if its record has arrived.
    fn granted_task(&self, grant: &StartGrant) -> Option<&Task> {
        let task = self.tasks.get(grant.task);
        task.filter(|task| task.node == Some(grant.node))
    }

    /// Returns what a committed grant means for its slot.
    pub(super) fn grant_state(&self, grant: &StartGrant, soft_state: &SoftState) -> GrantState {
        match self.granted_task(grant) {
            Some(task) if task.desired.is_live() => GrantState::Live,
            None if !self.is_lost(grant.node, soft_state) => GrantState::AwaitsRecord,
            // The task was stopped, or its record was lost together with its node.
            _ if self.never_restarts(self.target_revision()) => GrantState::Spent,
            _ => GrantState::Replaceable,
        }
    }

    /// Stops the tasks of the run that could never start, so that they do not keep it waiting.
    fn stop_tasks_that_get_no_grant(&mut self, run: &Run, soft_state: &SoftState) {
        for grant in &run.grants {
            self.tasks.load(grant.slot);
        }

        for id in self.tasks.live_ids_where(|task| run.includes(task)) {
            let task = &self.tasks[id];

            if let Some(reason) = self.reason_for_no_start(task, run, soft_state) {
                self.shut_down(id, reason);
            }
        }
    }

    /// Stops each task of a global run that waits for room on a node which no longer takes part.
    fn stop_unplaced_tasks_of_absent_nodes(&mut self, run: &Run, spec: &ServiceSpec) {
        if spec.mode != Mode::GlobalJob {
            return;
        }

        let unplaced = self.tasks.live_ids_where(|task| task.node.is_none());
        if unplaced.is_empty() {
            return;
        }

        let ready = self.slots_of_ready_nodes(spec);
        for id in unplaced {
            let slot = self.tasks[id].slot;
            if !awaits_placement_record(&self.tasks[id], run) && !ready.contains(&slot) {
                self.shut_down(id, "its node is no longer available");
            }
        }
    }

    /// Returns why a live task of the run can never start, or `None` if it may.
    fn reason_for_no_start(
        &self,
        task: &Task,
        run: &Run,
        soft_state: &SoftState,
    ) -> Option<&'static str> {
        if let Some(grant) = run.grant_of(task.slot) {
            let is_replaceable = self.grant_state(grant, soft_state) == GrantState::Replaceable;

            // A live task is replaceable if the record of its placement was lost with its node.
            if grant.task == task.id {
                return is_replaceable.then_some("its node is down");
            }
            if !is_replaceable {
                return Some("another task has its slot");
            }
        }

        // A global job runs on the nodes that are there.
        let is_global = matches!(task.slot, Slot::Node(_));
        (is_global && self.is_on_lost_node(task, soft_state)).then_some("its node is down")
    }

    /// Adds a grant to `runs` for each task of the active `run` that is ready to start.
    fn grant_prepared_tasks(&mut self, run: &Run, runs: &mut JobRuns, soft_state: &SoftState) {
        if !self.have_earlier_runs_stopped(run, soft_state) {
            return;
        }
        let Some(next) = runs.active_mut() else {
            return;
        };

        for task in self.tasks.live() {
            let Some(node) = task.node else { continue };
            if run.is_granted(task) || !self.is_ready_for_grant(task, run, soft_state) {
                continue;
            }

            next.add_grant(StartGrant {
                slot: task.slot,
                task: task.id,
                node,
            });
            next.started.get_or_insert(self.now.wall);
        }
    }

    fn is_ready_for_grant(&self, task: &Task, run: &Run, soft_state: &SoftState) -> bool {
        if self.phase(task.id) < TaskPhase::Ready || self.is_on_lost_node(task, soft_state) {
            return false;
        }

        // If the preparation has failed, there is no container to attach to. The task's node
        // applies the restart policy only once the task should run.
        self.is_terminal(task.id) || run.client.is_none_or(|client| client.is_attached)
    }

    /// Returns whether the tasks of all other runs have stopped. See [`Self::has_stopped`].
    fn have_earlier_runs_stopped(&mut self, run: &Run, soft_state: &SoftState) -> bool {
        for id in self.tasks.ids_where(|task| !run.includes(task)) {
            if let Some(until) = self.may_run_until(&self.tasks[id], soft_state) {
                self.wake_at(None, until);
                return false;
            }
            if !self.has_stopped(id, soft_state) {
                return false;
            }
        }

        true
    }

    // ---- Results

    /// Returns the result of the active run, if it has ended or must be stopped. Otherwise sets the
    /// timers after which that can change.
    fn result_of(&mut self, run: &Run, soft_state: &mut SoftState) -> Option<RunResult> {
        let timers = soft_state.observe_run(self.service.id, run, self.now);

        let is_working = self.index.count(Mark::JobOpen) + self.index.count(Mark::JobBusy) > 0;
        if !is_working && let Some(result) = self.result_of_tasks(run, soft_state) {
            return Some(result);
        }

        self.wake_at(None, timers.deadline);
        if timers.deadline <= self.now.mono {
            return Some(self.timeout_result(run, soft_state));
        }

        let last_signal = run.client.map(|_| timers.last_signal);
        if self.is_overdue(None, last_signal, RUN_CLIENT_TIMEOUT) {
            return Some(self.result(RunOutcome::Cancelled, "its client is gone"));
        }

        None
    }

    /// Combines the results of a run's slots, none of which has a task that is still working.
    /// Returns `None` while a lost node may still return.
    fn result_of_tasks(&mut self, run: &Run, soft_state: &SoftState) -> Option<RunResult> {
        // A task that was rejected at once has ended without a grant.
        for task in self.tasks.live() {
            if !run.is_granted(task) && self.is_failing(task.id) {
                return Some(self.result(RunOutcome::Failed, self.task_error(task)));
            }
        }

        if run.grants.is_empty() {
            let has_tasks = self.tasks.live().next().is_some();
            let reason = "no available node meets the job's placement rules";
            return (!has_tasks).then(|| self.result(RunOutcome::Failed, reason));
        }

        // The run has the result of its first slot that did not succeed, if there is one.
        let mut combined = RunResult {
            exit_code: Some(0),
            ..self.result(RunOutcome::Succeeded, "")
        };
        for grant in &run.grants {
            let result = self.result_of_grant(grant, soft_state)?;
            if combined.outcome == RunOutcome::Succeeded {
                combined = result;
            }
        }

        Some(combined)
    }

    /// Returns the result of one granted task. If the task has reported no end, its outcome is
    /// unknown. Returns `None` instead while its node is lost, but may still return.
    fn result_of_grant(&mut self, grant: &StartGrant, soft_state: &SoftState) -> Option<RunResult> {
        if let Some(task) = self.granted_task(grant)
            && let Some(status) = self.tasks.status(task.id)
            && status.has_ended()
        {
            let result = match status.phase {
                TaskPhase::Complete => self.result(RunOutcome::Succeeded, ""),
                TaskPhase::Shutdown => {
                    self.result(RunOutcome::Failed, format!("stopped: {}", task.message))
                }
                _ if was_interrupted(status) => {
                    self.result(RunOutcome::Unknown, self.task_error(task))
                }
                _ => self.result(RunOutcome::Failed, self.task_error(task)),
            };

            return Some(RunResult {
                exit_code: status.exit_code,
                ..result
            });
        }

        let lost_since = soft_state.lost_since(grant.node);
        if lost_since.is_some() && !self.is_overdue(None, lost_since, LOST_NODE_GRACE) {
            return None;
        }

        Some(self.lost_result(grant.node))
    }

    /// Names the nodes that meet the placement rules of a global run, but had no part in it. Returns
    /// an empty string if there are none.
    fn describe_omitted_nodes(&self, run: &Run, spec: &ServiceSpec) -> String {
        let omitted: Vec<&str> = self
            .nodes
            .values()
            .filter(|node| !node.spec.removed && node.meets_placement(spec))
            .filter(|node| run.grant_of(Slot::Node(node.id)).is_none())
            .map(|node| node.description.hostname.as_str())
            .collect();
        if omitted.is_empty() {
            return String::new();
        }

        let (named, others) = omitted.split_at(omitted.len().min(MAX_NAMED_NODES));
        let mut message = format!("omitted unavailable nodes: {}", named.join(", "));
        if !others.is_empty() {
            message.push_str(&format!(" and {} more", others.len()));
        }
        message
    }

    /// Returns the result of a run whose deadline has passed. A lost task makes it unknown.
    fn timeout_result(&self, run: &Run, soft_state: &SoftState) -> RunResult {
        for grant in &run.grants {
            if !self.is_terminal(grant.task) && self.is_lost(grant.node, soft_state) {
                return self.lost_result(grant.node);
            }
        }

        let nanos = u64::try_from(run.timeout.as_nanos()).unwrap_or(u64::MAX);
        let mut message = format!("timed out after {}", format_duration(nanos));

        // A task without a node leaves no history, so the result must have its reason.
        if let Some(unplaced) = self.tasks.live().find(|task| task.node.is_none()) {
            message.push_str(&format!(": {}", self.task_error(unplaced)));
        }

        self.result(RunOutcome::TimedOut, message)
    }

    fn lost_result(&self, node: NodeId) -> RunResult {
        let hostname = self.hostname(node);
        let message = format!("node {hostname} stopped reporting on the task");
        self.result(RunOutcome::Unknown, message)
    }

    fn result(&self, outcome: RunOutcome, message: impl Into<String>) -> RunResult {
        RunResult::new(outcome, message, self.now.wall)
    }

    // ---- Cancellation

    fn stop_tasks_of(&mut self, run: &Run) {
        self.end_previous_runs();

        for id in self
            .tasks
            .live_ids_where(|task| !awaits_placement_record(task, run))
        {
            self.shut_down(id, "its run was cancelled");
        }
    }

    /// Returns the result of a cancelled run, once each granted task has exited or is lost.
    fn result_of_cancellation(
        &mut self,
        run: &Run,
        soft_state: &mut SoftState,
    ) -> Option<RunResult> {
        let timers = soft_state.observe_run(self.service.id, run, self.now);
        self.wake_at(None, timers.deadline);
        if timers.deadline <= self.now.mono {
            return Some(self.timeout_result(run, soft_state));
        }

        let mut combined = RunResult::cancelled(self.now.wall);
        let mut completed = 0;
        for grant in &run.grants {
            let has_exited = self
                .tasks
                .status(grant.task)
                .is_some_and(TaskStatus::has_exited);
            if !has_exited && !self.is_lost(grant.node, soft_state) {
                return None;
            }

            let result = self.result_of_grant(grant, soft_state)?;
            match result.outcome {
                RunOutcome::Unknown => combined = result,
                RunOutcome::Succeeded => completed += 1,
                _ => {}
            }
        }

        // The run stays cancelled, because a hook that succeeds would let its update continue.
        if completed > 0 {
            let started = run.grants.len();
            let note = format!("; {completed} of {started} started tasks had already succeeded");
            combined.message.push_str(&note);
        }

        Some(combined)
    }

    // ---- Schedule

    /// Records the instants that have passed, and sets a timer for the next one. Only the latest of
    /// them can run.
    fn follow_schedule(&mut self, schedule: &Schedule, runs: &mut JobRuns) {
        if schedule.is_suspended {
            return;
        }

        let now = self.now.wall;
        let mut instants = schedule.instants_between(runs.due_after(now), now);

        if let Some(latest) = instants.pop() {
            for instant in instants {
                let reason = "a later run was due before this one could start";
                self.record_unstarted(runs, instant, self.result(RunOutcome::Missed, reason));
            }

            self.record_due_instant(schedule, runs, latest);
        }

        if is_injected(Bug::RepeatsScheduledInstant) {
            runs.scheduled_until = runs.scheduled_until.min(now);
        }

        if let Some(next) = runs.next_instant(schedule, now) {
            self.wake_at(None, self.now.mono + next.since(now));
        }
    }

    /// Records the latest instant that is due, and moves the schedule past it.
    fn record_due_instant(&self, schedule: &Schedule, runs: &mut JobRuns, instant: WallTime) {
        if self.now.wall.since(instant) > schedule.deadline {
            let reason = "no leader could start it before its deadline";
            self.record_unstarted(runs, instant, self.result(RunOutcome::Missed, reason));
            runs.skip_to(schedule, self.now.wall);
            return;
        }

        runs.skip_to(schedule, instant);

        if let Some(active) = runs.active() {
            if !active.is_replaceable(schedule.overlap) {
                let reason = format!("run {} had not finished", active.number);
                self.record_unstarted(runs, instant, self.result(RunOutcome::Skipped, reason));
                return;
            }

            runs.finish_active(self.result(RunOutcome::Cancelled, "replaced by the next run"));
        }

        let revision = self.service.current;
        let run = Run::new(revision, RunCause::Schedule, instant, schedule.timeout);
        runs.push(run, self.now.wall);
    }

    fn record_unstarted(&self, runs: &mut JobRuns, instant: WallTime, result: RunResult) {
        let revision = self.service.current;
        let run = Run {
            result: Some(result),
            ..Run::new(revision, RunCause::Schedule, instant, Duration::ZERO)
        };

        runs.push_unstarted(run, self.now.wall);
    }
}
