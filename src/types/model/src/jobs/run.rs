//! One run of a job: its cause, the tasks that may start, and its result.
//!
//! A job's runs execute one at a time. The [parent module](super) defines the terms.

use crate::ids::{NodeId, TaskId};
use crate::record::RevisionId;
use crate::spec::Overlap;
use crate::tasks::{Slot, Task};
use crate::time::WallTime;
use peer_api_types as api;
use serde::{Deserialize, Serialize};
use std::time::Duration;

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

impl Run {
    /// Returns a run that has not begun. [`super::JobRuns::push`] gives it its number.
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

    /// Returns the permission to start for the task in `slot`, or `None` if the slot has none.
    pub fn grant_of(&self, slot: Slot) -> Option<&StartGrant> {
        let index = self.grants.binary_search_by_key(&slot, |grant| grant.slot);
        self.grants.get(index.ok()?)
    }

    /// Permits a task to start. This replaces an earlier permission for the same slot.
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
        // A later step has the volumes even before it starts, because the previous step had them.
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

    pub(super) fn finish(&mut self, result: RunResult) {
        self.grants.clear();
        self.result = Some(result);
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
