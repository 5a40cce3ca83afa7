//! Queries for the [recorded runs](peer_model::jobs) of scheduled jobs, hooks and commands.
//!
//! A hook or a one-off command runs in an internal job, which its service
//! [owns](crate::features::services::owned_jobs). A hook has one run for each step.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_api_types::{self as api, RunList, RunStatus};
use peer_model::ids::ServiceId;
use peer_model::jobs::{JobRuns, PreStartState, Run, RunCause, RunOutcome};
use peer_model::services::Service;
use peer_model::tasks::{Task, TaskPhase};
use peer_model::time::WallTime;

impl<'a> Query<'a> {
    /// Returns the runs of a service and of the jobs that it owns, or `None` if it does not exist.
    pub fn runs(&self, id: ServiceId) -> Option<RunList> {
        let store = &self.cluster.store;
        let service = store.service(id)?;

        // A service with an owner is itself the job of a hook or a command, and has only its own
        // runs.
        let records: Vec<&JobRuns> = match service.owner {
            Some(_) => store.job_runs(service).into_iter().collect(),
            None => store.runs_owned_by(id).collect(),
        };

        let mut runs = Vec::new();
        for record in &records {
            if let Some(job) = store.service(record.job) {
                runs.extend(record.runs.iter().map(|run| (job, run)));
            }
        }

        // The runs of one job are already in order, even if a clock has gone backwards.
        if records.len() > 1 {
            runs.sort_by_key(|(_, run)| run.scheduled);
        }

        Some(RunList {
            next: self.next_instant(service).map(|instant| instant.rfc3339()),
            pre_start: self.unsuccessful_step(service),
            runs: runs
                .into_iter()
                .map(|(job, run)| self.run_status(job, run))
                .collect(),
        })
    }

    /// Returns the run that Docker's objects describe: the active one, or else the last one that
    /// was not skipped or missed.
    pub(crate) fn latest_executed_run(&self, job: &Service) -> Option<&'a Run> {
        let record = self.cluster.store.job_runs(job)?;
        let was_executed = |run: &&Run| {
            !matches!(
                run.outcome(),
                Some(RunOutcome::Skipped | RunOutcome::Missed)
            )
        };

        record
            .active()
            .or_else(|| record.runs.iter().rfind(was_executed))
    }

    /// Returns when a scheduled job runs next.
    pub(crate) fn next_instant(&self, job: &Service) -> Option<WallTime> {
        let ClusterState { store, specs, .. } = self.cluster;
        let schedule = specs.get(job.current)?.schedule.as_ref()?;
        store.job_runs(job)?.next_instant(schedule, self.now.wall)
    }

    /// Returns the step of the hook that the requested revision waits for, or that has failed.
    fn unsuccessful_step(&self, service: &Service) -> Option<RunStatus> {
        let store = &self.cluster.store;
        let hook = service.requested_hook()?;
        let message = match store.requested_hook_state(service) {
            PreStartState::Passed => return None,
            PreStartState::Running(text)
            | PreStartState::Failed(text)
            | PreStartState::Unknown(text) => text,
        };

        if let Some(job) = store.service(hook.job)
            && let Some(record) = store.job_runs(job)
            && let Some(step) = hook.deciding_step(record)
        {
            return Some(self.run_status(job, step));
        }

        // A cluster that was restored from a backup has no record of the step.
        Some(RunStatus {
            number: hook.number,
            cause: api::RunCause::PreStart,
            state: api::RunState::Unknown,
            message,
            ..RunStatus::default()
        })
    }

    fn run_status(&self, job: &Service, run: &Run) -> RunStatus {
        let all_tasks = self.cluster.store.tasks_of(job.id);
        let mut tasks: Vec<&Task> = all_tasks.filter(|task| run.includes(task)).collect();
        // The failed tasks come first.
        tasks.sort_by_key(|task| (!self.has_task_failed(task), task.slot, task.created));

        let result = run.result.as_ref();
        let message = match result {
            Some(result) => Some(result.message.clone()),
            None if run.is_cancelling => Some("cancelling".to_owned()),
            // The run is still queued behind the job's active one.
            None if run.activated.is_none() => self.queue_wait_reason(job),
            None => tasks.iter().find_map(|task| self.start_wait_reason(task)),
        };

        RunStatus {
            job: job.name.clone(),
            number: run.number,
            cause: cause_to_api(run.cause),
            scheduled: run.scheduled.rfc3339(),
            started: run.started.map(|at| at.rfc3339()).unwrap_or_default(),
            finished: result
                .map(|result| result.finished.rfc3339())
                .unwrap_or_default(),
            state: run.state().clone(),
            exit_code: result.and_then(|result| result.exit_code),
            message: message.unwrap_or_default(),
            further_instants: run.further_instants,
            tasks: tasks.iter().map(|task| task.id.to_string()).collect(),
        }
    }

    /// Returns why the runs after the active one of `job` do not start.
    fn queue_wait_reason(&self, job: &Service) -> Option<String> {
        let active = self.cluster.store.job_runs(job)?.active()?;
        Some(format!(
            "waits for run {}, which `peer service cancel {}` stops",
            active.number, job.name
        ))
    }

    fn has_task_failed(&self, task: &Task) -> bool {
        let status = self.cluster.store.status_of(task);
        status.is_some_and(|status| matches!(status.phase, TaskPhase::Failed | TaskPhase::Rejected))
    }

    /// Returns what a live task waits for before it starts, if that is known.
    fn start_wait_reason(&self, task: &Task) -> Option<String> {
        if !task.desired.is_live() {
            return None;
        }
        if let Some(reason) = self.data_wait_reason(task) {
            return Some(reason);
        }

        let reason = match self.cluster.store.status_of(task) {
            Some(status) if status.phase < TaskPhase::Running => &status.message,
            None if task.node.is_none() => &task.message,
            _ => return None,
        };
        (!reason.is_empty()).then(|| reason.clone())
    }
}

fn cause_to_api(cause: RunCause) -> api::RunCause {
    match cause {
        RunCause::Schedule => api::RunCause::Schedule,
        RunCause::Trigger => api::RunCause::Trigger,
        RunCause::PreStart { .. } => api::RunCause::PreStart,
        RunCause::Command => api::RunCause::Command,
    }
}
