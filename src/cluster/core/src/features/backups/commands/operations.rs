//! Validation of the requests that queue or change an [operation](crate::features::backups) in a
//! restic repository.

use super::find_repository;
use crate::features::backup_policies as policies;
use crate::features::backups::editor::WorkEditor;
use crate::features::services::commands::ServiceValidator;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RepositoryError, RequestError, ResourceKind, Warning, WarningCode};
use peer_model::backups::{BackupJob, Job, Retention, Target};
use peer_model::limits::MAX_OPERATIONS;
use peer_model::record::Key;
use peer_model::spec::{BackupMethod, Consistency, DumpLoad};
use peer_model::time::{Now, WallTime};

const DAMAGE_WARNING: &str = "the last check of the repository has failed, so this backup may not \
    be readable: see `peer status`";

/// Returns the write that adds a manual operation to the repository's queue.
pub(super) fn enqueue(
    repository: &str,
    job: Job,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    find_repository(repository, cluster)?;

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
pub(super) fn edit_operation(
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

/// Returns the write of the editor's changes. Its reply names the operation `id`.
pub(super) fn into_write(id: u64, editor: WorkEditor<'_>) -> ValidatedWrite {
    let key = Key::RepositoryWork(editor.work.name.clone());
    ValidatedWrite::new(id, key, editor.into_changes())
}

/// Returns the manual backup of `volume` and of the other volumes of its slot.
pub(super) fn volume_job(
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
        // No service uses the volume, so it is backed up alone, and no snapshot expires.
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
    // The service's commands before and after a backup apply only to a `Live` one, which reads the
    // files while the task runs.
    if method.consistency != Consistency::Live {
        method.pre_command = None;
        method.post_command = None;
    }

    Ok(job)
}

/// Returns the write of the job in which a dump of `volume` is loaded.
pub(super) fn start_load(
    volume: &str,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let Some(scope) = policies::dump_scope(volume, cluster) else {
        return Err(RepositoryError::NoDumpCommand(volume.to_owned()).into());
    };

    let dumped = scope.dumped.into_iter().flatten();
    let load = DumpLoad {
        paths: dumped.map(|volume| volume.path).collect(),
    };
    ServiceValidator::new(cluster).start_load(scope.service, &load, now)
}
