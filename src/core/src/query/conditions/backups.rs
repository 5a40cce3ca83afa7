//! Conditions of backups and repositories.

use super::age;
use crate::query::Query;
use crate::repositories::planner::due_at;
use crate::repositories::policies::{self, ScheduledBackup};
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::repository::{BackupStatus, RepositoryWork, Target};
use peer_model::spec::ServiceSpec;
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// How late a scheduled backup may start while its repository is idle.
const START_GRACE: Duration = Duration::from_secs(10 * 60);
/// How long the problems of a manual backup are reported. No later backup may ever clear them.
const MANUAL_REPORT_TIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Adds the conditions of all policies, backups and repositories.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let store = &query.cluster.store;

    for (_, spec) in policies::services(query.cluster) {
        conditions.extend(ineffective_backup_labels(spec, store));
    }
    competing_policies(query, conditions);

    for backup in policies::scheduled_backups(query.cluster) {
        late_start(query, &backup, conditions);
    }
    for status in store.backup_statuses() {
        conditions.extend(overdue(status).or_else(|| manual_failure(query, status)));
        conditions.extend(failed_cleanup(status));
    }
    for repository in store.repositories() {
        conditions.extend(
            store
                .repository_work(&repository.name)
                .and_then(failed_check),
        );
    }
}

/// Reports a policy that names no existing repository, or that covers no volume.
pub fn ineffective_backup_labels(spec: &ServiceSpec, store: &Store) -> Option<Condition> {
    let policy = spec.backup.as_ref()?;
    let kind = ConditionKind::BackupMisconfigured;
    let subject = Subject::service(&spec.name);

    if !spec.binds_volumes() && !spec.follows_binding(store) {
        return Some(Condition::error(
            kind,
            subject,
            "nothing is backed up, because backups cover only bound volumes, and the service has \
             none",
            "use a named volume with one replica, or with `{{.Task.Slot}}` in its name, or remove \
             the peer.backup labels",
        ));
    }

    let name = policy.repository.as_ref()?;
    if store.repository(name).is_some() {
        return None;
    }
    Some(Condition::error(
        kind,
        subject,
        format!("nothing is backed up, because the repository {name} does not exist"),
        format!("add it with `peer volume repo add {name}`, or correct the label peer.backup.repo"),
    ))
}

/// Reports the services whose volume follows the different policy of another service.
fn competing_policies(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let cluster = query.cluster;
    let effective = policies::groups_with_policy(cluster);

    let mut by_volume = BTreeMap::new();
    for group in &effective {
        by_volume.extend(group.volumes.iter().map(|volume| (volume, group)));
    }

    for (service, spec) in policies::services(cluster).filter(|(_, spec)| spec.backup.is_some()) {
        let groups = policies::groups_of(service, spec, cluster);
        for volume in groups.iter().flat_map(|group| &group.volumes) {
            let Some(other) = by_volume
                .get(volume)
                .filter(|other| other.policy != spec.backup.as_ref())
            else {
                continue;
            };

            conditions.push(Condition::warning(
                ConditionKind::BackupMisconfigured,
                Subject::service(&service.name),
                format!("volume {volume} follows the backup labels of {} instead", other.service.name),
                "remove the peer.backup labels of one service with `peer service update --label-rm`",
            ));
            break;
        }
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
    let Some(due) = due_at(backup, store).filter(|due| query.now.wall.since(*due) >= START_GRACE)
    else {
        return;
    };

    // The backup waits for its turn.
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
