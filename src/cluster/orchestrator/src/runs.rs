//! The recorded runs of a job: scheduled runs, the steps of a pre-start hook, and one-off commands.
//!
//! The job's [`JobRuns`] record lists its runs, and changes through the command log. This module
//! plans the next version of that record, and acts only on the committed one. A run has these
//! steps:
//!
//! 1. A request or the schedule (module `schedule`) adds it to the record.
//! 2. [`crate::job`] creates a task in each slot. Its node prepares the container, but does not
//!    start it.
//! 3. Each prepared task gets a grant (`grants`). Once that is committed, the task starts.
//! 4. The result is committed (`results`), and the tasks become history.
//!
//! The grant comes after the preparation, so that the task's node certainly has the task's record.
//! A new leader that lacks the record receives it from that node, or finds that the node is down.
//!
//! # Invariants
//!
//! - Under the restart condition `none`, a slot gets one grant, so it runs at most once.
//! - Each [instant](crate::runs::schedule) of a schedule is recorded: as a run, as skipped, or as
//!   missed. Only a missed one can be due again, after the clock has gone back.

mod grants;
mod results;
mod schedule;

use super::ServiceReconciler;
use super::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::jobs::{JobRuns, Run, RunOutcome};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::Task;

/// What a committed grant means for its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrantState {
    /// This leader has the task's record, and the task is not being stopped.
    Live,
    /// A previous leader wrote the task's record, which has not arrived yet.
    AwaitsRecord,
    /// The task is gone, and the restart policy allows another one.
    Replaceable,
    /// The task is gone, and the slot must not run again.
    Spent,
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
        // A hook or a command belongs to another service, its owner. A scheduled job owns its runs
        // itself.
        let owner = self.service.owner.unwrap_or(self.service.id);
        let mut runs = match stored {
            Some(stored) => stored.clone(),
            None => JobRuns::new(owner, self.service.id, self.now.wall),
        };

        match self.active_run {
            Some(run) if run.is_cancelling => {
                self.stop_tasks_of_cancelled_run(run);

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

    fn stop_tasks_of_cancelled_run(&mut self, run: &Run) {
        self.end_previous_runs();

        for id in self
            .tasks
            .live_ids_where(|task| !awaits_placement_record(task, run))
        {
            self.shut_down(id, "its run was cancelled");
        }
    }
}

/// Returns whether a previous leader has placed and granted the task, and that version of its record
/// has yet to arrive. A change of the older version would replace it.
fn awaits_placement_record(task: &Task, run: &Run) -> bool {
    task.node.is_none()
        && run
            .grant_of(task.slot)
            .is_some_and(|grant| grant.task == task.id)
}
