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
//! A new leader must know which tasks may have started. It can lack a task's record, which spreads
//! by gossip, but it always has the record of the runs, which is in the command log. A task
//! therefore starts only after its permission, a [`StartGrant`], is committed to that record.
//!
//! # Invariants
//!
//! - Run numbers and [`JobRuns::scheduled_until`] only increase.
//! - A run's result is final.

mod pre_start;
mod run;
mod schedule_position;

pub use pre_start::{PreStartRun, PreStartState, unknown_hook_remedy};
pub use run::{Run, RunCause, RunClient, RunOutcome, RunResult, StartGrant};
pub use schedule_position::ScheduleGap;

use crate::ids::ServiceId;
use crate::limits::MAX_RUN_HISTORY;
use crate::record::{Key, Value};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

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

#[cfg(test)]
mod tests;
