//! Conditions of backups and repositories.

mod coverage;

use crate::features::backup_policies as policies;
use crate::features::backup_policies::ScheduledBackup;
use crate::features::backup_policies::labels::{competing_policies, misconfiguration};
use crate::features::backups::planner::due_at;
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::backups::{BackupStatus, RepositoryWork, Target};
use peer_model::spec::Consistency;
use std::time::Duration;

/// How late a scheduled backup may start while its repository is idle.
const START_GRACE: Duration = Duration::from_secs(10 * 60);
/// How long the problems of a manual backup are reported. No later backup may ever clear them.
const MANUAL_REPORT_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Adds the conditions of all policies, backups and repositories. Those of the nodes and the
/// volumes must already be in the list.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let store = &query.cluster.store;

    for condition in conditions.iter_mut() {
        complete_restore_advice(query, condition);
    }

    for (service, spec) in policies::services(query.cluster) {
        conditions.extend(misconfiguration(query, service, spec));
    }
    competing_policies(query, conditions);
    coverage::missing_backups(query.cluster, conditions);

    for backup in policies::scheduled_backups(query.cluster) {
        late_start(query, &backup, conditions);
    }
    for status in store.backup_statuses() {
        conditions.extend(overdue(status).or_else(|| manual_failure(query, status)));
        conditions.extend(failed_cleanup(status));
    }
    for repository in store.repositories() {
        let work = store.repository_work(&repository.name);
        conditions.extend(work.and_then(failed_check));
    }
}

/// Extends the advice for a lost volume whose backup is a dump: if the service lacks the labels
/// that load a dump, the operator must set them first.
fn complete_restore_advice(query: &Query<'_>, condition: &mut Condition) {
    let is_loss = matches!(
        condition.kind,
        ConditionKind::VolumeUnavailable | ConditionKind::VolumeMissing
    );
    if !is_loss || !condition.fix.contains("peer volume restore") {
        return;
    }

    let volume = &condition.subject.name;
    // `None` if the volume's service has no dump.
    let Some(scope) = policies::dump_scope(volume, query.cluster) else {
        return;
    };
    if scope.policy.method.consistency != Consistency::Dump || scope.excludes(volume) {
        return;
    }

    if let Some(command) = scope.missing_labels_command() {
        condition.fix = format!(
            "its backup is a dump, so first set how to load it with `{command}`; then {}",
            condition.fix
        );
    }
}

fn subject(target: &Target) -> Subject {
    match target {
        Target::Volume(name) => Subject::volume(name),
        Target::Cluster(_) => Subject::cluster(),
    }
}

/// Returns the advice for a target whose backup has failed.
fn repeat_advice(target: &Target) -> String {
    let command = match target {
        Target::Volume(name) => format!("peer volume backup {name}"),
        Target::Cluster(repository) => format!("peer cluster backup --repo {repository}"),
    };
    format!("remove the cause, and run `{command}`")
}

/// Reports a target whose scheduled backup has failed, until a backup succeeds.
fn overdue(status: &BackupStatus) -> Option<Condition> {
    let instant = status.schedule.as_ref()?.failed_instant?;

    let mut cause = format!(
        "the scheduled backup is overdue since {}",
        instant.rfc3339_seconds()
    );
    if let Some(failure) = &status.failure {
        cause = format!("{cause}: {}", failure.reason);
    }
    Some(Condition::error(
        ConditionKind::BackupOverdue,
        subject(&status.target),
        cause,
        repeat_advice(&status.target),
    ))
}

/// Reports a scheduled backup that no leader has started.
fn late_start(query: &Query<'_>, backup: &ScheduledBackup<'_>, conditions: &mut Vec<Condition>) {
    let store = &query.cluster.store;
    let Some(due) = due_at(backup, store) else {
        return;
    };
    if query.now.wall.since(due) < START_GRACE {
        return;
    }

    // A repository runs one operation at a time, so waiting for another one is no fault.
    let work = store.repository_work(backup.repository);
    if let Some((operation, assignment)) = work.and_then(RepositoryWork::running)
        && age(query, assignment.started) < operation.job.timeout()
    {
        return;
    }

    for target in &backup.job.targets {
        conditions.push(Condition::error(
            ConditionKind::BackupOverdue,
            subject(target),
            format!(
                "the backup that was due at {} has not started",
                due.rfc3339_seconds()
            ),
            "check the leader with `peer status`, and the repository with `peer volume repo ls`",
        ));
    }
}

/// Reports a failed backup for `MANUAL_REPORT_TIME`. The caller tries `overdue` first, which covers
/// the failures of scheduled backups.
fn manual_failure(query: &Query<'_>, status: &BackupStatus) -> Option<Condition> {
    let failure = status.failure.as_ref()?;
    if age(query, failure.time) >= MANUAL_REPORT_TIME {
        return None;
    }

    Some(Condition::warning(
        ConditionKind::BackupFailed,
        subject(&status.target),
        format!("the last backup failed: {}", failure.reason),
        repeat_advice(&status.target),
    ))
}

fn failed_cleanup(status: &BackupStatus) -> Option<Condition> {
    Some(Condition::warning(
        ConditionKind::BackupCleanupFailed,
        subject(&status.target),
        format!("after the last backup, {}", status.cleanup_error.as_ref()?),
        repeat_advice(&status.target),
    ))
}

fn failed_check(work: &RepositoryWork) -> Option<Condition> {
    Some(Condition::error(
        ConditionKind::RepositoryFailed,
        Subject::repository(&work.name),
        format!("its last check failed: {}", work.check_error.as_ref()?),
        format!(
            "run `restic check` for the details and the repair, and then `peer volume repo check {}`",
            work.name
        ),
    ))
}
