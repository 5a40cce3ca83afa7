//! Validation of the requests about restic repositories and their operations.
//!
//! An *operation* is one queued piece of work in a repository, such as a backup or a check. A
//! repository's *cluster policy* schedules the backup of the cluster's own records. A *dump* is the
//! output of a service's dump command, which is backed up instead of the volume's files.

use crate::backups::editor::{WorkEditor, status_change};
use crate::backups::policies;
use crate::cluster::{Changes, ClusterState};
use crate::command::definition::{Action, Definition};
use crate::command::write::ValidatedWrite;
use crate::io::{RepositoryError, RequestError, ResourceKind, Warning, WarningCode};
use crate::list_names;
use crate::services::commands::ServiceValidator;
use peer_model::backups::{
    BackupJob, BackupStatus, ClusterPolicy, Job, Repository, RepositoryAccess, RepositoryRequest,
    Retention, Target,
};
use peer_model::limits::{MAX_OPERATIONS, MAX_REPOSITORIES};
use peer_model::record::{Key, Value};
use peer_model::spec::{BackupMethod, Consistency, DumpLoad, Schedule, check_setting_name};
use peer_model::time::{Now, WallTime};
use peer_model::wire::codec;

/// When the first repository stores the cluster's own backup. Without it, the data in the volumes
/// may be useless, because the secrets that open it are lost.
const FIRST_CLUSTER_SCHEDULE: &str = "@hourly";
const DAMAGE_WARNING: &str = "the last check of the repository has failed, so this backup may not \
    be readable: see `peer status`";

/// Defines a command about a repository or its operations.
pub fn define(request: &RepositoryRequest) -> Definition<'_> {
    let action = match request {
        RepositoryRequest::Add { .. } => "repo.add".into(),
        RepositoryRequest::Remove(_) => "repo.remove".into(),
        RepositoryRequest::Check { .. } => "repo.check".into(),
        RepositoryRequest::BackUpVolume { .. } => "volume.backup".into(),
        RepositoryRequest::BackUpCluster(_) => "cluster.backup".into(),
        RepositoryRequest::ScheduleCluster { .. } => "cluster.schedule-backup".into(),
        RepositoryRequest::Cancel(_) => "repo.cancel".into(),
        RepositoryRequest::StartLoad(_) => "volume.load-dump".into(),
        RepositoryRequest::Finish { .. } => Action::Unaudited,
    };
    Definition::new(action, move |context| {
        validate(request.clone(), context.cluster, context.now)
    })
}

/// Returns the write that carries out a request.
fn validate(
    request: RepositoryRequest,
    cluster: &mut ClusterState,
    time: Now,
) -> Result<ValidatedWrite, RequestError> {
    let now = time.wall;

    match request {
        RepositoryRequest::StartLoad(volume) => start_load(&volume, cluster, time),
        RepositoryRequest::Add {
            name,
            access,
            replace,
        } => add(name, &access, replace, cluster),
        RepositoryRequest::Remove(name) => remove(&name, cluster),
        RepositoryRequest::ScheduleCluster { repository, policy } => {
            schedule_cluster(&repository, policy, cluster)
        }
        RepositoryRequest::Check {
            repository,
            read_data,
        } => {
            let job = Job::Check {
                prune: false,
                read_data,
            };
            enqueue(&repository, job, cluster, now)
        }
        RepositoryRequest::BackUpCluster(repository) => {
            let job = policies::cluster_job(find(&repository, cluster)?);
            enqueue(&repository, Job::Backup(Box::new(job)), cluster, now)
        }
        RepositoryRequest::BackUpVolume {
            repository,
            volume,
            consistency,
        } => {
            let job = volume_job(&volume, &repository, consistency, cluster)?;
            let write = enqueue(&repository, Job::Backup(Box::new(job)), cluster, now)?;

            // The audit entry names the volume.
            Ok(ValidatedWrite {
                key: Key::Volume(volume),
                ..write
            })
        }
        RepositoryRequest::Cancel(id) => {
            let mut editor = edit_operation(id, cluster, now)?;
            editor.cancel(id);
            Ok(into_write(id, editor))
        }
        RepositoryRequest::Finish { id, outcome } => {
            let mut editor = edit_operation(id, cluster, now)?;
            editor.finish(id, outcome);
            Ok(into_write(id, editor))
        }
    }
}

fn find<'a>(name: &str, cluster: &'a ClusterState) -> Result<&'a Repository, RequestError> {
    let found = cluster.store.repository(name);
    found.ok_or_else(|| RequestError::not_found(ResourceKind::Repository, name))
}

fn put(repository: Repository) -> ValidatedWrite {
    let name = repository.name.clone();
    let key = Key::Repository(name.clone());
    ValidatedWrite::put(name, key, Value::Repository(Box::new(repository)))
}

/// Validates a new repository. With `replace`, it may instead get a new URL and new credentials.
fn add(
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
    let context = Repository::seal_context(&name);
    let mut write = put(Repository {
        location: access.location(),
        cluster_policy,
        access: cluster.keys.seal(&context, &codec::encode_nested(access))?,
        name,
    });

    // The earlier snapshots may not exist at the new location.
    if has_moved {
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

fn remove(name: &str, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let repository = find(name, cluster)?;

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

/// Returns the write of the job in which a dump of `volume` is loaded.
fn start_load(
    volume: &str,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let Some(scope) = policies::dump_scope(volume, cluster) else {
        return Err(RepositoryError::NoDumpCommand(volume.to_owned()).into());
    };

    let dumped = scope.dumped.into_iter().flatten();
    let load = DumpLoad {
        paths: dumped.filter_map(|volume| volume.path).collect(),
    };
    ServiceValidator::new(cluster).start_load(scope.service, &load, now)
}

fn schedule_cluster(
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
        ..find(name, cluster)?.clone()
    }))
}

/// Returns the manual backup of `volume` and of the other volumes of its slot.
fn volume_job(
    volume: &str,
    repository: &str,
    consistency: Option<Consistency>,
    cluster: &ClusterState,
) -> Result<BackupJob, RequestError> {
    if cluster.store.volume(volume).is_none() {
        return Err(RequestError::not_found(ResourceKind::Volume, volume));
    }

    let mut job = match policies::group_of(volume, cluster) {
        Some(group) => group.job(repository),
        None => BackupJob {
            targets: vec![Target::Volume(volume.to_owned())],
            service: None,
            method: BackupMethod::default(),
            keep: Retention::ALL,
        },
    };

    let method = &mut job.method;
    method.consistency = consistency.unwrap_or(method.consistency);
    if method.consistency == Consistency::Dump && method.dump_command.is_none() {
        return Err(RepositoryError::NoDumpCommand(volume.to_owned()).into());
    }
    if method.consistency != Consistency::Live {
        method.pre_command = None;
        method.post_command = None;
    }

    Ok(job)
}

fn enqueue(
    repository: &str,
    job: Job,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    find(repository, cluster)?;

    let mut editor = WorkEditor::new(repository, cluster, now);
    if editor.work.unfinished().count() >= MAX_OPERATIONS {
        return Err(RepositoryError::QueueFull.into());
    }

    let mut warnings = Vec::new();
    if matches!(job, Job::Backup(_)) && editor.work.check_error.is_some() {
        warnings.push(Warning::new(WarningCode::General, DAMAGE_WARNING));
    }

    let is_scheduled = false;
    let id = editor.add(job, is_scheduled);
    Ok(into_write(id, editor).warn(warnings))
}

/// Returns the editor of the repository that has the operation `id`.
fn edit_operation(
    id: u64,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<WorkEditor<'_>, RequestError> {
    let store = &cluster.store;
    let work = store
        .repositories()
        .filter_map(|repository| store.repository_work(&repository.name))
        .find(|work| work.operations.iter().any(|operation| operation.id == id))
        .ok_or_else(|| RequestError::not_found("operation", id))?;

    Ok(WorkEditor::new(&work.name, cluster, now))
}

fn into_write(id: u64, editor: WorkEditor<'_>) -> ValidatedWrite {
    let key = Key::RepositoryWork(editor.work.name.clone());
    ValidatedWrite::new(id, key, editor.into_changes())
}
