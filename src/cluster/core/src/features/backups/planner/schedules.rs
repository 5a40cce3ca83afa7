//! Each backup target's position in its schedule.

use crate::features::backup_policies::ScheduledBackup;
use crate::features::backup_policies::status_change;
use crate::state::cluster::Changes;
use peer_model::backups::{BackupStatus, ScheduleState, Target};
use peer_model::limits::SCHEDULE_CLOCK_TOLERANCE;
use peer_model::record::Key;
use peer_model::time::WallTime;
use peer_store::Store;
use std::collections::BTreeSet;

/// The maximum number of changed schedules in one plan, so that it fits into an entry.
const MAX_SCHEDULE_CHANGES: usize = 256;

/// Gives each target a position in its current schedule, and deletes the state of lost targets.
pub(super) fn track_schedules(
    backups: &[ScheduledBackup<'_>],
    store: &Store,
    now: WallTime,
) -> Changes {
    let mut changes = Changes::new();
    let mut scheduled = BTreeSet::new();

    for backup in backups {
        for target in &backup.job.targets {
            scheduled.insert(target);

            let stored = store.backup_status(target);
            let old = stored.and_then(|status| status.schedule.as_ref());
            if old.is_some_and(|old| is_current(old, backup, now)) {
                continue;
            }

            let mut status = stored
                .cloned()
                .unwrap_or_else(|| BackupStatus::new(target.clone(), now));
            status.schedule = Some(ScheduleState {
                expression: backup.schedule.expression.clone(),
                repository: backup.repository.to_owned(),
                // Only the instants after this time start a backup.
                attempted_until: now,
                // Only a success ends an overdue backup.
                failed_instant: old.and_then(|old| old.failed_instant),
                retries: 0,
                retry_at: None,
            });
            changes.push(status_change(status));
        }
    }

    for status in store.backup_statuses() {
        let exists = match &status.target {
            Target::Volume(name) => store.volume(name).is_some(),
            Target::Cluster(repository) => store.repository(repository).is_some(),
        };

        if !exists {
            changes.push((Key::BackupStatus(status.target.clone()), None));
        } else if status.schedule.is_some() && !scheduled.contains(&status.target) {
            changes.push(status_change(BackupStatus {
                schedule: None,
                ..status.clone()
            }));
        }
    }

    changes.truncate(MAX_SCHEDULE_CHANGES);
    changes
}

/// Returns true if `state` belongs to this schedule, and is not from a clock that was ahead.
fn is_current(state: &ScheduleState, backup: &ScheduledBackup<'_>, now: WallTime) -> bool {
    if state.attempted_until.since(now) > SCHEDULE_CLOCK_TOLERANCE {
        return false;
    }

    state.expression == backup.schedule.expression && state.repository == backup.repository
}

/// Returns when a scheduled backup should start next, for an instant or as a retry.
pub fn due_at(backup: &ScheduledBackup<'_>, store: &Store) -> Option<WallTime> {
    let mut times = Vec::new();
    for target in &backup.job.targets {
        let state = store.backup_status(target)?.schedule.as_ref()?;
        times.extend(backup.schedule.next_after(state.attempted_until));
        times.extend(state.retry_at);
    }
    times.into_iter().min()
}
