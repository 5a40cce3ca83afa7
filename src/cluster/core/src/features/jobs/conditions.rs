//! Conditions of scheduled jobs, pre-start hooks and one-off commands.
//!
//! The job of a hook or a command is internal, so its conditions have the service that
//! [owns](crate::features::services::owned_jobs) it as their subject.

use crate::features::jobs::summary::{last_attempt, last_success, was_not_carried_out};
use crate::features::tasks::health::{LiveTask, TaskHealth};
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::jobs::{JobRuns, PreStartState, RunOutcome, unknown_hook_remedy};
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::services::Service;
use peer_model::spec::{ONE_OFF_SLOT, Schedule};
use peer_model::time::WallTime;

/// Adds the conditions of all schedules, hooks and runs.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let ClusterState { store, specs, .. } = query.cluster;

    for service in store.listed_services() {
        conditions.extend(failed_hook(query, service));

        let mut owned = store.runs_owned_by(service.id);
        conditions.extend(owned.find_map(|runs| unplaced_task(query, service, runs)));

        let spec = specs.get(service.current);
        if let Some(schedule) = spec.and_then(|spec| spec.schedule.as_ref())
            && let Some(runs) = store.job_runs(service)
        {
            conditions.extend(failed_run(&service.name, runs));

            if !schedule.is_suspended {
                let now = query.now.wall;
                conditions.extend(missed_runs(&service.name, runs));
                conditions.extend(schedule_ahead(&service.name, schedule, runs, now));
            }
        }
    }
}

/// Returns the name of a hook's or a command's job that is using one of the service's volumes
/// exclusively, so that the service's own tasks must wait.
pub fn volume_borrower<'a>(query: &Query<'a>, service: &Service) -> Option<&'a str> {
    let ClusterState { store, specs, .. } = query.cluster;

    for runs in store.runs_owned_by(service.id) {
        let Some(run) = runs.active().filter(|run| run.takes_volumes()) else {
            continue;
        };
        let Some(spec) = specs.get(run.revision) else {
            continue;
        };

        // The volumes that only one task may use. Such a job gets those of the first replica.
        let volumes = spec.exclusive_volumes(service.public_id(), ONE_OFF_SLOT, store);
        // A scheduled job is listed as the owner of its own runs, which do not count.
        if runs.job != service.id && !volumes.is_empty() {
            return store.service(runs.job).map(|job| job.name.as_str());
        }
    }

    None
}

fn failed_hook(query: &Query<'_>, service: &Service) -> Option<Condition> {
    let name = &service.name;
    let subject = Subject::service(name);

    match query.cluster.store.pre_start_state(service) {
        PreStartState::Passed | PreStartState::Running(_) => None,
        PreStartState::Failed(cause) => Some(Condition::error(
            ConditionKind::PreStartFailed,
            subject,
            cause,
            format!(
                "read its output with `peer service logs {name}.pre-start`, and then deploy a fix, \
                 or run it again with `peer service update --force {name}`"
            ),
        )),
        PreStartState::Unknown(cause) => Some(Condition::error(
            ConditionKind::PreStartUnknown,
            subject,
            cause,
            unknown_hook_remedy(name),
        )),
    }
}

/// Reports the first task of a job's active run for which the leader finds no node.
fn unplaced_task(query: &Query<'_>, owner: &Service, runs: &JobRuns) -> Option<Condition> {
    let ClusterState { store, specs, .. } = query.cluster;
    let run = runs.active()?;
    let job = store.service(runs.job)?;

    let task = store
        .tasks_of(job.id)
        .find(|task| run.includes(task) && task.desired.is_live() && task.node.is_none())?;
    // `LiveTask` takes all tasks of the replica's slot. Only this one matters here.
    let slot = [task];
    let live = LiveTask {
        query: *query,
        service_name: &job.name,
        task,
        spec: specs.get(run.revision)?.as_ref(),
        slot: &slot,
    };
    let TaskHealth::Blocked(obstacle) = live.health() else {
        return None;
    };

    Some(Condition {
        severity: obstacle.severity,
        kind: ConditionKind::RunBlocked,
        subject: Subject::service(&owner.name),
        cause: format!("a run cannot start: {}", obstacle.cause),
        fix: obstacle.fix,
    })
}

fn failed_run(name: &str, runs: &JobRuns) -> Option<Condition> {
    let run = last_attempt(runs)?;
    let result = run.result.as_ref()?;
    let verb = match result.outcome {
        RunOutcome::Succeeded => return None,
        RunOutcome::Unknown => "has an unknown outcome",
        _ => "failed",
    };

    Some(Condition::error(
        ConditionKind::RunFailed,
        Subject::service(name),
        format!("run {} {verb}: {}", run.number, result.message),
        format!(
            "see `peer service runs {name}` and `peer service logs {name}`, and run it again with \
             `peer service trigger {name}`"
        ),
    ))
}

/// Reports the runs that were not carried out since the last successful one ended.
fn missed_runs(name: &str, runs: &JobRuns) -> Option<Condition> {
    let success = last_success(runs);
    let mut count: u64 = 0;
    let mut latest_reason = None;

    for run in &runs.runs {
        // A success restarts the count. The comparison of times below is not enough, because an
        // earlier run has a later time if a clock was ahead.
        if run.outcome() == Some(RunOutcome::Succeeded) {
            count = 0;
            latest_reason = None;
        }

        if let Some(result) = &run.result
            && was_not_carried_out(result.outcome)
            && success.is_none_or(|success| result.finished > success)
        {
            // One entry can stand for several instants.
            count = count.saturating_add(run.further_instants).saturating_add(1);
            latest_reason = Some(&result.message);
        }
    }

    let reason = latest_reason?;
    let summary = match count {
        1 => "a run was missed, skipped or cancelled".to_owned(),
        _ => format!("{count} runs were missed, skipped or cancelled"),
    };

    Some(Condition::warning(
        ConditionKind::RunsMissed,
        Subject::service(name),
        format!("{summary}, and none has succeeded since: {reason}"),
        format!("see them with `peer service runs {name}`"),
    ))
}

/// Reports future instants that count as recorded, because a leader's clock was ahead.
fn schedule_ahead(
    name: &str,
    schedule: &Schedule,
    runs: &JobRuns,
    now: WallTime,
) -> Option<Condition> {
    let soon = now + SCHEDULE_CLOCK_TOLERANCE;
    let next = runs.next_instant(schedule, soon)?;
    // `next` skips the instants that count as recorded. If the schedule alone gives the same one,
    // none is skipped.
    if schedule.next_after(soon) == Some(next) {
        return None;
    }

    Some(Condition::error(
        ConditionKind::ScheduleAhead,
        Subject::service(name),
        format!(
            "its schedule omits runs before {}, because a leader's clock has already passed their \
             times",
            next.rfc3339_seconds()
        ),
        format!(
            "check the clocks of the nodes; to run the job sooner, use `peer service trigger \
             {name}`, or remove it and create it again"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, ServiceId};
    use peer_model::jobs::RunOutcome::{Failed, Missed, Skipped, Succeeded, TimedOut, Unknown};
    use peer_model::jobs::{Run, RunCause, RunResult};
    use peer_model::record::{Hlc, RevisionId};
    use std::time::Duration;

    /// Returns a record with one run for each outcome and time of its end.
    fn history(results: &[(RunOutcome, u64)]) -> JobRuns {
        let job = ServiceId::from_u128(1);
        let revision = RevisionId {
            hlc: Hlc(1),
            author: NodeId::from_u128(1),
        };

        let mut runs = JobRuns::new(job, job, WallTime(0));
        for &(outcome, finished) in results {
            let mut run = Run::new(revision, RunCause::Schedule, WallTime(0), Duration::ZERO);
            run.result = Some(RunResult::new(outcome, "reason", WallTime(finished)));
            runs.push(run, WallTime(finished));
        }

        runs
    }

    #[test]
    fn failed_run_is_reported_until_a_run_succeeds() {
        for outcome in [Failed, TimedOut, Unknown] {
            let skipped = history(&[(Succeeded, 1), (outcome, 2), (Skipped, 3)]);
            let cause = failed_run("job", &skipped).unwrap().cause;
            assert!(cause.starts_with("run 2 "), "{cause}");

            let recovered = history(&[(outcome, 1), (Succeeded, 2)]);
            assert_eq!(failed_run("job", &recovered), None);
        }
    }

    #[test]
    fn missed_runs_count_from_the_end_of_the_last_success() {
        // The second instant was skipped while the first run was still working.
        let slow = history(&[(Succeeded, 5), (Skipped, 2)]);
        assert_eq!(missed_runs("job", &slow), None);

        let corrected_clock = history(&[(Missed, 900), (Succeeded, 5)]);
        assert_eq!(missed_runs("job", &corrected_clock), None);

        let late = history(&[(Succeeded, 5), (Skipped, 2), (Missed, 6), (Missed, 7)]);
        let cause = missed_runs("job", &late).unwrap().cause;
        assert!(cause.starts_with("2 runs "), "{cause}");
    }
}
