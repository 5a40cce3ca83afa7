//! Summaries of schedules, pre-start hooks and recent runs, for the dashboard and the metrics.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::ids::PublicId;
use peer_model::jobs::{JobRuns, PreStartState, Run, RunOutcome};
use peer_model::services::Service;
use peer_model::spec::Schedule;
use peer_model::time::WallTime;
use std::cmp::Reverse;

/// The maximum length of [`RunSummary::recent`].
const MAX_RECENT_RUNS: usize = 10;

/// The schedule, the hook and the latest runs of one service.
#[derive(Debug, Clone)]
pub struct RunSummary {
    /// The service's id.
    pub id: PublicId,
    /// The service's name.
    pub name: String,
    /// The schedule, if the service is a scheduled job.
    pub schedule: Option<Schedule>,
    /// When the schedule starts the next run, unless it is suspended.
    pub next: Option<WallTime>,
    /// When the latest successful run in a scheduled job's history ended.
    pub last_success: Option<WallTime>,
    /// The latest run of a scheduled job that has succeeded, failed, timed out or been lost.
    pub last_attempt: Option<Run>,
    /// The state of the hook, if the service's current revision has needed one.
    pub pre_start: Option<PreStartState>,
    /// The latest runs of the service and of the jobs that it owns, newest first.
    pub recent: Vec<RecentRun>,
}

/// A run with the name of its job.
#[derive(Debug, Clone)]
pub struct RecentRun {
    /// The name of the job.
    pub job: String,
    /// The run.
    pub run: Run,
}

impl Query<'_> {
    /// Returns a summary for each service that has a schedule, a hook or recorded runs.
    pub fn run_summaries(&self) -> Vec<RunSummary> {
        let services = self.cluster.store.listed_services();
        services
            .filter_map(|service| self.run_summary(service))
            .collect()
    }

    fn run_summary(&self, service: &Service) -> Option<RunSummary> {
        let ClusterState { store, specs, .. } = self.cluster;
        let schedule = specs.get(service.current)?.schedule.as_ref();
        let recent = self.summarize_recent_runs(service);
        let hook = service.requested_hook();
        if schedule.is_none() && hook.is_none() && recent.is_empty() {
            return None;
        }

        let runs = store.job_runs(service);
        Some(RunSummary {
            id: service.public_id(),
            name: service.name.clone(),
            schedule: schedule.cloned(),
            next: self.next_instant(service),
            last_success: runs.and_then(last_success),
            last_attempt: runs.and_then(last_attempt).cloned(),
            pre_start: hook.map(|_| store.requested_hook_state(service)),
            recent,
        })
    }

    fn summarize_recent_runs(&self, service: &Service) -> Vec<RecentRun> {
        let store = &self.cluster.store;
        let mut recent = Vec::new();

        for runs in store.runs_owned_by(service.id) {
            let Some(job) = store.service(runs.job) else {
                continue;
            };

            for run in runs.runs.iter().rev().take(MAX_RECENT_RUNS) {
                recent.push(RecentRun {
                    job: job.name.clone(),
                    run: run.clone(),
                });
            }
        }

        // The sort is stable, so the steps of one hook keep their order.
        recent.sort_by_key(|entry| Reverse(entry.run.scheduled));
        recent.truncate(MAX_RECENT_RUNS);
        recent
    }
}

/// Returns when the latest successful run ended.
pub(crate) fn last_success(runs: &JobRuns) -> Option<WallTime> {
    let mut results = runs.runs.iter().filter_map(|run| run.result.as_ref());
    let success = results.rfind(|result| result.outcome == RunOutcome::Succeeded)?;

    Some(success.finished)
}

/// Returns the latest finished run that was not cancelled, skipped or missed. Those outcomes do not
/// show whether the job works.
pub(crate) fn last_attempt(runs: &JobRuns) -> Option<&Run> {
    runs.runs.iter().rfind(|run| {
        run.outcome()
            .is_some_and(|outcome| !was_not_carried_out(outcome))
    })
}

/// Returns true if the run was cancelled, skipped or missed.
pub(crate) fn was_not_carried_out(outcome: RunOutcome) -> bool {
    matches!(
        outcome,
        RunOutcome::Cancelled | RunOutcome::Skipped | RunOutcome::Missed
    )
}
