//! The runs of a job's schedule. An *instant* is a time at which the schedule requires a run.
//!
//! An instant is *missed* if no leader could start it in time, and *skipped* if an earlier run was
//! in the way.

use crate::ServiceReconciler;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::jobs::{JobRuns, Run, RunCause, RunOutcome, RunResult};
use peer_model::spec::Schedule;
use peer_model::time::WallTime;
use std::time::Duration;

impl ServiceReconciler<'_> {
    /// Records the instants that have passed, and sets a timer for the next one. Only the latest of
    /// them can run.
    pub(super) fn follow_schedule(&mut self, schedule: &Schedule, runs: &mut JobRuns) {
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
