//! Validation of the requests that add, change or remove a restic repository.
//!
//! A repository's *cluster policy* schedules the backup of the cluster's own records.

use super::find_repository;
use crate::features::backup_policies as policies;
use crate::features::backup_policies::status_change;
use crate::machinery::query::list_names;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RepositoryError, RequestError, ResourceKind};
use peer_model::backups::{BackupStatus, ClusterPolicy, Repository, RepositoryAccess, Retention};
use peer_model::limits::MAX_REPOSITORIES;
use peer_model::record::{Key, Value};
use peer_model::spec::{Schedule, check_setting_name};
use peer_model::wire::codec;

/// When the first repository stores the cluster's own backup. Without it, the data in the volumes
/// may be useless, because the secrets that open it are lost.
const FIRST_CLUSTER_SCHEDULE: &str = "@hourly";

/// Validates a new repository. With `replace`, it may instead get a new URL and new credentials.
pub(super) fn add(
    name: String,
    access: &RepositoryAccess,
    replace: bool,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    check_setting_name("Name", &name)?;
    if let Err(error) = access.validate() {
        return Err(RequestError::invalid_field("URL", error.to_string()));
    }

    let old = cluster.store.repository(&name);
    if old.is_some() && !replace {
        return Err(RequestError::already_exists(
            ResourceKind::Repository,
            &name,
        ));
    }
    if old.is_none() && cluster.store.repositories().count() >= MAX_REPOSITORIES {
        let reason = format!("a cluster has at most {MAX_REPOSITORIES} repositories: remove one");
        return Err(RequestError::invalid_field("Name", reason));
    }

    // Only the cluster's first repository gets a schedule by itself.
    let cluster_policy = match old {
        Some(old) => old.cluster_policy.clone(),
        None if cluster.store.repositories().next().is_some() => None,
        None => Some(ClusterPolicy {
            schedule: FIRST_CLUSTER_SCHEDULE.to_owned(),
            keep: Retention::default(),
        }),
    };

    let has_moved = old.is_some_and(|old| old.location != access.location());
    // The URL and the credentials are *sealed*: encrypted with the cluster key. `context` ties them
    // to this name.
    let context = Repository::seal_context(&name);
    let mut write = put(Repository {
        location: access.location(),
        cluster_policy,
        access: cluster.keys.seal(&context, &codec::encode_nested(access))?,
        name,
    });

    // The earlier snapshots may not exist at the new location.
    if has_moved {
        // `write.object` is the repository's name.
        let changes = forget_successes(&write.object, cluster);
        write.changes.extend(changes);
    }

    Ok(write)
}

/// Returns the changes that forget each latest successful backup that is in `repository`.
fn forget_successes(repository: &str, cluster: &ClusterState) -> Changes {
    let mut changes = Changes::new();
    for status in cluster.store.backup_statuses() {
        let success = status.success.as_ref();
        if success.is_some_and(|success| success.repository == repository) {
            changes.push(status_change(BackupStatus {
                success: None,
                ..status.clone()
            }));
        }
    }
    changes
}

pub(super) fn remove(name: &str, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let repository = find_repository(name, cluster)?;

    let mut users = Vec::new();
    for (service, spec) in policies::services(cluster) {
        let policy = spec.backup.as_ref();
        if policy.is_some_and(|policy| policy.repository.as_deref() == Some(name)) {
            users.push(service.name.clone());
        }
    }
    if !users.is_empty() {
        return Err(RepositoryError::InUse(list_names(users)).into());
    }

    let mut write = ValidatedWrite::delete(name, Key::Repository(name.to_owned()));
    if let Some(work) = cluster.store.repository_work(name) {
        if let Some(operation) = work.unfinished().next() {
            return Err(RepositoryError::Busy(operation.job.describe()).into());
        }
        write
            .changes
            .push((Key::RepositoryWork(name.to_owned()), None));
    }

    check_keeps_cluster_schedule(repository, cluster)?;
    Ok(write)
}

/// Fails if the volumes could still be backed up without `removed`, but the cluster would not be.
fn check_keeps_cluster_schedule(
    removed: &Repository,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    let repositories = cluster.store.repositories();
    let others = Vec::from_iter(repositories.filter(|other| other.name != removed.name));

    let (Some(policy), Some(next)) = (&removed.cluster_policy, others.first()) else {
        return Ok(());
    };
    if others.iter().any(|other| other.cluster_policy.is_some()) {
        return Ok(());
    }

    let reason = format!(
        "only this repository has a schedule for the cluster's own backup: first run `peer cluster \
         backup --repo {} --schedule '{}'`",
        next.name, policy.schedule
    );
    Err(RequestError::invalid_field("Name", reason))
}

/// Sets the repository's cluster policy, or removes it if `policy` is `None`.
pub(super) fn schedule_cluster(
    name: &str,
    policy: Option<ClusterPolicy>,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if let Some(policy) = &policy
        && let Err(error) = Schedule::in_utc("Schedule", &policy.schedule)
    {
        return Err(RequestError::invalid_field("Schedule", error.reason));
    }

    Ok(put(Repository {
        cluster_policy: policy,
        ..find_repository(name, cluster)?.clone()
    }))
}

fn put(repository: Repository) -> ValidatedWrite {
    let name = repository.name.clone();
    let key = Key::Repository(name.clone());
    ValidatedWrite::put(name, key, Value::Repository(Box::new(repository)))
}
