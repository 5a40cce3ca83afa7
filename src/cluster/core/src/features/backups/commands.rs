//! Dispatch of the requests about restic repositories and about their operations, such as backups.

mod operations;
mod repositories;

use crate::features::backup_policies as policies;
use crate::machinery::command::definition::{Action, Definition};
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use operations::{edit_operation, enqueue, into_write, start_load, volume_job};
use peer_model::backups::{Job, Repository, RepositoryRequest};
use peer_model::record::Key;
use peer_model::time::Now;
use peer_model::trust::access::ClientRole;
use repositories::{add, remove, schedule_cluster};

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
    let definition = Definition::new(action, move |context| {
        validate(request.clone(), context.cluster, context.now)
    });

    let subject = match request {
        RepositoryRequest::BackUpVolume { volume, .. } | RepositoryRequest::StartLoad(volume) => {
            Subject::Volume(volume)
        }
        RepositoryRequest::Cancel(id) => Subject::Operation(*id),
        _ => return definition,
    };
    definition.open_to(ClientRole::Deploy, [subject])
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
            let job = policies::cluster_job(find_repository(&repository, cluster)?);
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

fn find_repository<'a>(
    name: &str,
    cluster: &'a ClusterState,
) -> Result<&'a Repository, RequestError> {
    let found = cluster.store.repository(name);
    found.ok_or_else(|| RequestError::not_found(ResourceKind::Repository, name))
}
