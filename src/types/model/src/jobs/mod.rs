//! The recorded runs of a job: those of a schedule, the steps of a pre-start hook, and one-off
//! commands.
//!
//! A job with such a record runs only what the record lists, one run at a time and in order. The
//! first unfinished run is the *active* one. A hook or a command has a job of its own, which its
//! service *owns* (see [`crate::services::Service::owner`]).
//!
//! An *instant* is a time at which a schedule is due. One that is skipped or missed gets an entry
//! among the runs too, although nothing runs.
//!
//! A task's record spreads by gossip, so a new leader can lack it. This record is in the command
//! log, which every leader has. A task therefore starts only after its [`StartGrant`] is committed.
//!
//! # Invariants
//!
//! - Run numbers and [`JobRuns::scheduled_until`] only increase.
//! - A run's result is final.

mod schedule_position;

pub use schedule_position::ScheduleGap;

use crate::ids::{NodeId, ServiceId, TaskId};
use crate::limits::MAX_RUN_HISTORY;
use crate::record::{Key, RevisionId, Value};
use crate::spec::Overlap;
use crate::tasks::{Slot, Task};
use crate::time::WallTime;
use peer_api_types as api;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// After this many skipped or missed instants in a row, further ones share the last entry. They
/// would otherwise displace the runs from the history.
const MAX_UNSTARTED_ENTRIES: usize = 10;

/// The unfinished and the latest finished runs of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRuns {
    /// The service that owns the job. A scheduled job is its own owner here.
    pub owner: ServiceId,
    /// The job.
    pub job: ServiceId,
    /// Every instant of the schedule up to this time has been recorded. Only those in `gaps` can be
    /// due again.
    pub scheduled_until: WallTime,
    /// The latest periods in which all instants were missed. They do not overlap.
    pub gaps: Vec<ScheduleGap>,
    /// The runs, oldest first. There are at most [`MAX_RUN_HISTORY`].
    pub runs: Vec<Run>,
}

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The number of the run within its job, starting at 1.
    pub number: u64,
    /// The revision of the job that the run uses, even if the job is updated meanwhile.
    pub revision: RevisionId,
    /// Why the job runs.
    pub cause: RunCause,
    /// The instant of the schedule, or the time of the request.
    pub scheduled: WallTime,
    /// When the run became the active one. Its timeout counts from then.
    pub activated: Option<WallTime>,
    /// When its first task was allowed to start.
    pub started: Option<WallTime>,
    /// How long the run may be active.
    pub timeout: Duration,
    /// The tasks that may start, at most one for each slot and in the order of the slots. Empty
    /// once the run has finished.
    pub grants: Vec<StartGrant>,
    /// The client of a command that is not detached.
    pub client: Option<RunClient>,
    /// True if an operator has cancelled the run after its start. It ends once its tasks have.
    pub is_cancelling: bool,
    /// How the run has ended, if it has.
    pub result: Option<RunResult>,
    /// The number of later skipped or missed instants that share this entry. It is a lower bound if
    /// more than 1,000 instants were missed at once.
    pub further_instants: u64,
}

/// The reason for a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunCause {
    /// An instant of the job's schedule.
    Schedule,
    /// An operator's request to run a scheduled job now.
    Trigger,
    /// A step of a pre-start hook. The steps of one update have consecutive run numbers.
    PreStart {
        /// The number of the step, starting at 1.
        step: u8,
        /// The number of steps.
        steps: u8,
    },
    /// A one-off command.
    Command,
}

/// The permission for one task to start. The task may have started as soon as this is committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartGrant {
    /// The task's slot.
    pub slot: Slot,
    /// The task.
    pub task: TaskId,
    /// The task's node.
    pub node: NodeId,
}

/// The state of the client that waits for a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunClient {
    /// True once the client receives the container's output. The task does not start before.
    pub is_attached: bool,
    /// Counts the client's heartbeats. The leader stops the run if it ceases to increase.
    pub signals: u64,
}

/// The end of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    /// How the run has ended.
    pub outcome: RunOutcome,
    /// When the run has ended.
    pub finished: WallTime,
    /// The exit code of the task that decided the outcome, if it has exited.
    pub exit_code: Option<i64>,
    /// Why the run has not succeeded, which nodes a global run has omitted, or an empty string.
    pub message: String,
}

/// The ways in which a run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunOutcome {
    /// Every task has exited with code 0.
    Succeeded,
    /// A task has failed, or could not be started.
    Failed,
    /// The run was stopped after its timeout.
    TimedOut,
    /// A task was lost with its node, and may have done all, some or none of its work.
    Unknown,
    /// The run was stopped or withdrawn before it had a result.
    Cancelled,
    /// The instant has no run, because the previous run had not finished.
    Skipped,
    /// The instant has no run, because no leader started one in time.
    Missed,
}

/// Names the run with which a service's pre-start hook ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreStartRun {
    /// The hook's job.
    pub job: ServiceId,
    /// The run of the last step.
    pub number: u64,
}

/// The state of the hook that a service's current revision waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreStartState {
    /// The hook has succeeded, or the revision needs none.
    Passed,
    /// A step has not finished. The text describes it, as in "step 1 of 2 of the pre-start hook".
    Running(String),
    /// A step has failed. The text is a sentence with the cause.
    Failed(String),
    /// The result of a step is unknown. The text is a sentence with the cause.
    Unknown(String),
}

impl JobRuns {
    /// Returns the record of a job without runs, whose schedule starts after `now`.
    pub fn new(owner: ServiceId, job: ServiceId, now: WallTime) -> Self {
        Self {
            owner,
            job,
            scheduled_until: now,
            gaps: Vec::new(),
            runs: Vec::new(),
        }
    }

    /// Returns the key of this record.
    pub fn key(&self) -> Key {
        Key::JobRuns(self.owner, self.job)
    }

    /// Returns the change that stores this record.
    pub fn into_change(self) -> (Key, Option<Value>) {
        (self.key(), Some(Value::JobRuns(Box::new(self))))
    }

    /// Iterates over the runs that have no result, in order.
    pub fn unfinished(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.result.is_none())
    }

    /// Returns the first unfinished run.
    pub fn active(&self) -> Option<&Run> {
        self.unfinished().next()
    }

    /// Returns the first unfinished run, for a change.
    pub fn active_mut(&mut self) -> Option<&mut Run> {
        self.runs.iter_mut().find(|run| run.result.is_none())
    }

    /// Returns the run with this number, if it is still in the history.
    pub fn get(&self, number: u64) -> Option<&Run> {
        self.runs.iter().find(|run| run.number == number)
    }

    /// Appends a run, and returns the number that it gets.
    pub fn push(&mut self, mut run: Run, now: WallTime) -> u64 {
        let number = self.runs.last().map_or(1, |last| last.number + 1);
        run.number = number;
        self.runs.push(run);

        // A full history drops its oldest finished run.
        if self.runs.len() > MAX_RUN_HISTORY
            && let Some(oldest) = self.runs.iter().position(|run| run.result.is_some())
        {
            self.runs.remove(oldest);
        }

        self.activate_next(now);
        number
    }

    /// Records an instant for which nothing runs. `run` must have its result.
    pub fn push_unstarted(&mut self, run: Run, now: WallTime) {
        let newest_first = self.runs.iter().rev();
        let with_same_outcome = newest_first.take_while(|other| other.outcome() == run.outcome());

        if with_same_outcome.count() >= MAX_UNSTARTED_ENTRIES
            && let Some(last) = self.runs.last_mut()
        {
            last.further_instants += 1;
            last.result = run.result;
            return;
        }

        self.push(run, now);
    }

    /// Ends the active run. If it is a step that has not succeeded, also cancels the later steps.
    pub fn finish_active(&mut self, result: RunResult) {
        let now = result.finished;
        let Some(run) = self.active_mut() else { return };

        // The remaining steps of a hook have the next run numbers.
        let mut last_cancelled = run.number;
        if result.outcome != RunOutcome::Succeeded
            && let RunCause::PreStart { step, steps } = run.cause
        {
            last_cancelled += u64::from(steps.saturating_sub(step));
        }
        run.finish(result);

        for run in &mut self.runs {
            if run.result.is_none() && run.number <= last_cancelled {
                let reason = "an earlier step did not succeed";
                run.finish(RunResult::new(RunOutcome::Cancelled, reason, now));
            }
        }

        self.activate_next(now);
    }

    /// Cancels the runs that have not started. One that has started continues, because stopping a
    /// migration halfway can damage the data.
    pub fn cancel_unstarted(&mut self, reason: &str, now: WallTime) {
        for run in &mut self.runs {
            if run.result.is_none() && run.started.is_none() {
                run.finish(RunResult::new(RunOutcome::Cancelled, reason, now));
            }
        }
    }

    fn activate_next(&mut self, now: WallTime) {
        if let Some(run) = self.active_mut() {
            run.activated.get_or_insert(now);
        }
    }
}

impl Run {
    /// Returns a run that has not begun. [`JobRuns::push`] gives it its number.
    pub fn new(
        revision: RevisionId,
        cause: RunCause,
        scheduled: WallTime,
        timeout: Duration,
    ) -> Self {
        Self {
            number: 0,
            revision,
            cause,
            scheduled,
            activated: None,
            started: None,
            timeout,
            grants: Vec::new(),
            client: None,
            is_cancelling: false,
            result: None,
            further_instants: 0,
        }
    }

    /// Returns how the run has ended, if it has.
    pub fn outcome(&self) -> Option<RunOutcome> {
        self.result.as_ref().map(|result| result.outcome)
    }

    /// Returns true if the task was created for this run. The number alone could be that of an
    /// earlier job with the same name.
    pub fn includes(&self, task: &Task) -> bool {
        task.run == Some(self.number) && task.revision == self.revision
    }

    /// Returns the grant of a slot.
    pub fn grant_of(&self, slot: Slot) -> Option<&StartGrant> {
        let index = self.grants.binary_search_by_key(&slot, |grant| grant.slot);
        self.grants.get(index.ok()?)
    }

    /// Adds a grant, which replaces an earlier one of its slot.
    pub fn add_grant(&mut self, grant: StartGrant) {
        match self
            .grants
            .binary_search_by_key(&grant.slot, |other| other.slot)
        {
            Ok(index) => self.grants[index] = grant,
            Err(index) => self.grants.insert(index, grant),
        }
    }

    /// Returns true if the task may start.
    pub fn is_granted(&self, task: &Task) -> bool {
        self.grant_of(task.slot)
            .is_some_and(|grant| grant.task == task.id && Some(grant.node) == task.node)
    }

    /// Returns true if a new run ends this active one. A run that is being cancelled must end by
    /// itself, because its result reports whether its tasks have stopped.
    pub fn is_replaceable(&self, overlap: Overlap) -> bool {
        overlap == Overlap::Replace && !self.is_cancelling
    }

    /// Returns true if the owner's tasks must leave their volumes to this run, once it is active.
    /// They do not return between two steps of a hook.
    pub fn takes_volumes(&self) -> bool {
        self.started.is_some() || matches!(self.cause, RunCause::PreStart { step: 2.., .. })
    }

    /// Returns the run's state in the API's type.
    pub fn state(&self) -> &'static api::RunState {
        match self.outcome() {
            None if self.started.is_none() => &api::RunState::Pending,
            None => &api::RunState::Running,
            Some(RunOutcome::Succeeded) => &api::RunState::Succeeded,
            Some(RunOutcome::Failed) => &api::RunState::Failed,
            Some(RunOutcome::TimedOut) => &api::RunState::TimedOut,
            Some(RunOutcome::Unknown) => &api::RunState::Unknown,
            Some(RunOutcome::Cancelled) => &api::RunState::Cancelled,
            Some(RunOutcome::Skipped) => &api::RunState::Skipped,
            Some(RunOutcome::Missed) => &api::RunState::Missed,
        }
    }

    fn finish(&mut self, result: RunResult) {
        self.grants.clear();
        self.result = Some(result);
    }

    /// Names this step of a hook.
    fn step_title(&self) -> String {
        match self.cause {
            RunCause::PreStart { step, steps } if steps > 1 => {
                format!("step {step} of {steps} of the pre-start hook")
            }
            _ => "the pre-start hook".to_owned(),
        }
    }
}

impl RunResult {
    /// Returns the result of a run that an operator has cancelled.
    pub fn cancelled(finished: WallTime) -> Self {
        Self::new(RunOutcome::Cancelled, "cancelled by an operator", finished)
    }

    /// Returns a result without an exit code.
    pub fn new(outcome: RunOutcome, message: impl Into<String>, finished: WallTime) -> Self {
        Self {
            outcome,
            finished,
            exit_code: None,
            message: message.into(),
        }
    }
}

impl PreStartRun {
    /// Returns the state of the hook. `runs` is the record of its job, which a backup lacks.
    pub fn state(self, runs: Option<&JobRuns>) -> PreStartState {
        let Some(step) = runs.and_then(|runs| self.deciding_step(runs)) else {
            return unknown_state("the pre-start hook", "the cluster has no record of it");
        };

        let title = step.step_title();
        let Some(result) = &step.result else {
            return PreStartState::Running(title);
        };

        match result.outcome {
            RunOutcome::Succeeded => PreStartState::Passed,
            RunOutcome::Unknown => unknown_state(&title, &result.message),
            _ => PreStartState::Failed(format!("{title} failed: {}", result.message)),
        }
    }

    /// Returns the first step that has not succeeded, or else the last one.
    pub fn deciding_step(self, runs: &JobRuns) -> Option<&Run> {
        let last = runs.get(self.number)?;
        let RunCause::PreStart { steps, .. } = last.cause else {
            return None;
        };

        let before_first = self.number.saturating_sub(steps.into());
        let mut earlier = (before_first + 1..self.number).filter_map(|number| runs.get(number));
        let unsuccessful = earlier.find(|run| run.outcome() != Some(RunOutcome::Succeeded));

        Some(unsuccessful.unwrap_or(last))
    }
}

/// Returns what an operator must do about a hook of `service` whose outcome is unknown.
pub fn unknown_hook_remedy(service: &str) -> String {
    format!("check what it has done, and run it again with `peer service update --force {service}`")
}

fn unknown_state(title: &str, cause: &str) -> PreStartState {
    PreStartState::Unknown(format!("outcome unknown for {title}: {cause}"))
}

#[cfg(test)]
mod tests;
