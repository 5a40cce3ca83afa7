//! Applies the outcome of a backup or a check to the statuses and the schedules.

use super::{CHECK_INTERVAL, WorkEditor};
use crate::features::backup_policies::Snapshots;
use peer_model::backups::{
    Assignment, BackupFailure, BackupJob, BackupStatus, BackupSuccess, Job, Operation,
    OperationOutcome, ScheduleState,
};
use peer_model::spec::Consistency;
use peer_model::time::WallTime;
use std::time::Duration;

/// The time after which a failed check is repeated.
const CHECK_RETRY_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The waits before the retries of a scheduled backup. The last one outlasts the lock of a machine
/// that has lost power, which restic considers stale after 30 minutes.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_secs(30),
    Duration::from_secs(5 * 60),
    Duration::from_secs(30 * 60),
];
/// A backup that may have kept a task stopped for longer than this is not retried.
const MAX_REPEATED_DOWNTIME: Duration = Duration::from_secs(5 * 60);

impl WorkEditor<'_> {
    /// Updates the status of each target of a finished backup, unless it never started.
    pub(super) fn record_backup(
        &mut self,
        operation: &Operation,
        job: &BackupJob,
        outcome: &OperationOutcome,
    ) {
        let Some(Assignment { started, .. }) = operation.assignment else {
            return;
        };
        let now = self.now;
        let repository = self.work.name.clone();

        // `Stop` keeps the task stopped for the whole backup.
        let was_long_outage = job.method.consistency == Consistency::Stop
            && now.since(started) > MAX_REPEATED_DOWNTIME;
        let may_retry = !was_long_outage && !operation.is_cancelled;

        // `outcome.snapshots` is in the order of the targets.
        for (index, target) in job.targets.iter().enumerate() {
            let consistency = Snapshots::of(job, target, self.cluster).recorded_mode();
            let Some(status) = self.status(target) else {
                continue;
            };
            status.cleanup_error.clone_from(&outcome.cleanup_error);

            // A backup into another repository leaves the target's schedule alone.
            if operation.is_scheduled
                && let Some(schedule) = schedule_for(&repository, status)
            {
                // The instants during a backup are skipped, so that a slow one leaves time between
                // two.
                schedule.attempted_until = schedule.attempted_until.max(now);
                if outcome.error.is_some() {
                    record_scheduled_failure(schedule, started, may_retry, now);
                }
            }

            if let Some(reason) = outcome.error.clone() {
                // An operator who has cancelled their own backup needs no report of it.
                if operation.is_scheduled || !operation.is_cancelled {
                    status.failure = Some(BackupFailure { time: now, reason });
                }
            } else if let Some(snapshot) = outcome.snapshots.get(index) {
                let success = BackupSuccess {
                    time: started,
                    repository: repository.clone(),
                    snapshot: snapshot.clone(),
                    consistency,
                };
                record_success(status, success);
            }
        }
    }

    /// Records the result of a check, and schedules the next one. After a failed check of the data,
    /// the next check reads the data too.
    pub(super) fn record_check(&mut self, operation: &Operation, outcome: &OperationOutcome) {
        if !operation.is_cancelled {
            self.work.check_error.clone_from(&outcome.error);

            let has_read_data = matches!(
                operation.job,
                Job::Check {
                    read_data: true,
                    ..
                }
            );
            self.work.needs_data_check = has_read_data && outcome.error.is_some();
        }

        if operation.is_scheduled {
            let delay = match outcome.error {
                Some(_) => CHECK_RETRY_DELAY,
                None => CHECK_INTERVAL,
            };
            self.work.next_check = self.now + delay;
        }
    }
}

/// Returns the target's schedule, if its backups go into `repository`.
fn schedule_for<'a>(
    repository: &str,
    status: &'a mut BackupStatus,
) -> Option<&'a mut ScheduleState> {
    let schedule = status.schedule.as_mut();
    schedule.filter(|schedule| schedule.repository == repository)
}

/// Records a successful backup. Even a manual one ends the overdue state of the schedule.
fn record_success(status: &mut BackupStatus, success: BackupSuccess) {
    if let Some(schedule) = schedule_for(&success.repository, status) {
        schedule.failed_instant = None;
        schedule.retry_at = None;
    }

    status.failure = None;
    status.success = Some(success);
}

/// Marks the schedule as overdue, and sets the time of the retry if one remains.
fn record_scheduled_failure(
    schedule: &mut ScheduleState,
    started: WallTime,
    may_retry: bool,
    now: WallTime,
) {
    schedule.failed_instant = schedule.failed_instant.or(Some(started));

    let delay = RETRY_DELAYS.get(usize::from(schedule.retries));
    schedule.retry_at = match delay {
        Some(delay) if may_retry => Some(now + *delay),
        _ => None,
    };
}
