//! Validation of the requests that start or change the [runs](peer_model::jobs) of jobs.
//!
//! A hook or a one-off command runs in an internal job, which its service
//! [owns](crate::features::services::owned_jobs).

use crate::machinery::command::definition::{Action, Definition};
use crate::machinery::command::pins::PinTarget;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, ResourceKind, RunError, RunSignal};
use peer_model::ids::ServiceId;
use peer_model::jobs::{JobRuns, Run, RunCause, RunOutcome, RunResult};
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::probes;
use peer_model::services::Service;
use peer_model::spec::{SCHEDULE_LABEL, SCHEDULE_SUSPEND_LABEL, ServiceSpec, SpecError};
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;
use peer_store::Store;

/// Defines an additional run of a scheduled job.
pub fn define_trigger(id: ServiceId) -> Definition<'static> {
    Definition::new("service.trigger", move |context| {
        trigger(id, context.cluster, context.now.wall)
    })
    .open_to(ClientRole::Deploy, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// Validates an additional run of a scheduled job, which may be suspended.
fn trigger(
    id: ServiceId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let job = find(id, &cluster.store)?;
    check_unowned(job, &cluster.store)?;

    let spec = cluster.specs.get(job.current);
    let Some(schedule) = spec.and_then(|spec| spec.schedule.as_ref()) else {
        return Err(RunError::NotScheduled(job.name.clone()).into());
    };

    let mut runs = stored_or_new(job, &cluster.store, now);
    if let Some(active) = runs.active()
        && !active.is_replaceable(schedule.overlap)
    {
        return Err(RunError::StillRunning(job.name.clone()).into());
    }

    let reason = "replaced by a triggered run";
    runs.finish_active(RunResult::new(RunOutcome::Cancelled, reason, now));

    let run = Run::new(job.current, RunCause::Trigger, now, schedule.timeout);
    let number = runs.push(run, now);

    Ok(ValidatedWrite::new(
        number,
        runs.key(),
        vec![runs.into_change()],
    ))
}

/// Defines a signal with which a one-off command's client reports that it has attached, or is still
/// there. It is not audited, because the command itself was.
pub fn define_signal(id: ServiceId, run_signal: RunSignal) -> Definition<'static> {
    Definition::new(Action::Unaudited, move |context| {
        signal(id, run_signal, &context.cluster.store)
    })
    .open_to(ClientRole::Debug, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// Validates a signal from the client of a command.
fn signal(id: ServiceId, signal: RunSignal, store: &Store) -> Result<ValidatedWrite, RequestError> {
    let job = find(id, store)?;
    let Some(runs) = store.job_runs(job).filter(|runs| is_command(runs)) else {
        return Err(RunError::NotCommand(job.name.clone()).into());
    };

    let mut runs = runs.clone();
    // Each signal changes the count, which shows the leader that the client is still there.
    if let Some(client) = runs.active_mut().and_then(|run| run.client.as_mut()) {
        client.signals += 1;
        client.is_attached |= signal == RunSignal::Start;
    }

    Ok(write_runs(job, runs))
}

/// Defines the cancellation of a run.
pub fn define_cancel(id: ServiceId, number: u64) -> Definition<'static> {
    Definition::new("service.cancel", move |context| {
        let store = &context.cluster.store;
        check_may_cancel(id, context.grant, store)?;
        cancel(id, number, store, context.now.wall)
    })
    .open_to(ClientRole::Debug, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// Fails if a client that may only debug would stop anything but a one-off command.
fn check_may_cancel(
    id: ServiceId,
    grant: Option<&Grant>,
    store: &Store,
) -> Result<(), RequestError> {
    let may_deploy = grant.is_none_or(|grant| grant.role.includes(ClientRole::Deploy));
    if may_deploy || store.job_runs(find(id, store)?).is_some_and(is_command) {
        return Ok(());
    }

    let reason = "the role debug may cancel only one-off commands";
    Err(RequestError::forbidden(reason.to_owned()))
}

/// Validates the cancellation of a job's active run. The leader then stops its tasks.
fn cancel(
    id: ServiceId,
    number: u64,
    store: &Store,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let job = find(id, store)?;
    let mut runs = stored_or_new(job, store, now);
    let Some(run) = runs.active_mut().filter(|run| run.number == number) else {
        let job = job.name.clone();
        return Err(RunError::NotActive { job, number }.into());
    };

    // A task that has started may be on a lost node, so the result is not known yet.
    if run.started.is_some() {
        run.is_cancelling = true;
    } else {
        runs.finish_active(RunResult::cancelled(now));
    }

    Ok(write_runs(job, runs))
}

fn write_runs(job: &Service, runs: JobRuns) -> ValidatedWrite {
    ValidatedWrite::new(job.public_id(), runs.key(), vec![runs.into_change()])
}

/// Fails for the job of a hook or a command.
pub fn check_unowned(service: &Service, store: &Store) -> Result<(), RequestError> {
    let Some(owner) = service.owner else {
        return Ok(());
    };

    let error = RunError::Owned {
        job: service.name.clone(),
        owner: find(owner, store)?.name.clone(),
    };
    Err(error.into())
}

/// Returns true for the runs of a one-off command's job.
pub fn is_command(runs: &JobRuns) -> bool {
    runs.runs.iter().any(|run| run.cause == RunCause::Command)
}

/// Returns the change of a job's runs when its spec changes from `old` to `new`.
///
/// A schedule that is new, different or resumed starts now, so that no earlier time counts as a
/// missed run.
pub fn schedule_changes(
    job: &Service,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
    store: &Store,
    now: WallTime,
) -> Changes {
    let old = old.and_then(|old| old.schedule.as_ref());

    match (old, &new.schedule) {
        (_, None) if store.job_runs(job).is_some() => vec![(job.runs_key(), None)],
        (_, None) => Vec::new(),
        (None, Some(_)) => vec![first_runs(job, store, now).into_change()],
        (Some(old), Some(new)) if old.has_same_instants(new) => Vec::new(),
        (Some(_), Some(_)) => {
            let mut runs = stored_or_new(job, store, now);
            runs.advance_to(now);
            vec![runs.into_change()]
        }
    }
}

/// Returns the runs of a job that had no schedule until `now`.
///
/// A removed job of the same name may have run for instants that this leader's clock has not
/// reached. The new job does not repeat them, unless they are so far ahead that a clock was wrong.
fn first_runs(job: &Service, store: &Store, now: WallTime) -> JobRuns {
    let mut runs = JobRuns::new(job.id, job.id, now);

    if let Some(earlier) = store.job_runs(job)
        && earlier.scheduled_until > now
        && earlier.scheduled_until <= now + SCHEDULE_CLOCK_TOLERANCE
    {
        probes::hit("a new job omitted the instants of a removed one");
        runs.advance_to(earlier.scheduled_until);
    }
    runs
}

/// Fails if an update removes a job's schedule, because a job without one runs at once.
pub fn check_schedule_kept(old: Option<&ServiceSpec>, new: &ServiceSpec) -> Result<(), SpecError> {
    let had_schedule = old.is_some_and(|old| old.schedule.is_some());
    if !had_schedule || new.schedule.is_some() {
        return Ok(());
    }

    let name = &new.name;
    let reason = format!(
        "without it, job {name} would run now: to turn the job off, keep this label and add \
         `{SCHEDULE_SUSPEND_LABEL}: \"true\"`, or use `peer service update --schedule-suspend \
         {name}`; to run it without a schedule, first use `peer service rm {name}`"
    );
    Err(SpecError::new(format!("Labels.{SCHEDULE_LABEL}"), reason))
}

fn stored_or_new(job: &Service, store: &Store, now: WallTime) -> JobRuns {
    match store.job_runs(job) {
        Some(runs) => runs.clone(),
        // The first id is the owner. A scheduled job owns its own runs.
        None => JobRuns::new(job.id, job.id, now),
    }
}

fn find(id: ServiceId, store: &Store) -> Result<&Service, RequestError> {
    store
        .service(id)
        .ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))
}
