//! The run of one backup or check.
//!
//! A backup stores [dumps and archives](super). An upload is *confirmed* once restic has stored it
//! as a snapshot.
//!
//! # Invariants
//!
//! - No task is stopped, and no command runs, before restic has locked the repository.
//! - No archive is confirmed before the data of all targets is complete. A dump is confirmed at
//!   once, so that it survives a failed copy of the task's other volumes.
//! - A failure, a timeout or a cancellation skips neither the end of the holds nor the post-command.
//!
//! A *target* is what a backup stores: a volume, or the cluster's state. The *post-command* is the
//! service's command that runs in its task after a backup.

mod archives;
mod cluster;
mod dumps;

use super::command_error::CommandError;
use super::{open_repository, try_unlock};
use crate::SnapshotScope;
use crate::backups::BackupContext;
use crate::volumes::transfer::{check_not_lost, find_source};
use crate::volumes::{Endpoint, VolumeError};
use peer_core::io::RequestError;
use peer_core::view::{AssignedOperation, Snapshots};
use peer_model::backups::{BackupJob, Job, OperationOutcome, Retention, Stored, Target};
use peer_model::spec::Consistency;
use peer_model::units::format_duration;
use peer_model::volumes::standby::CopyId;
use peer_restic::{Content, Restic, SnapshotLabels, Upload};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// The reason why an operation failed.
#[derive(Debug, thiserror::Error)]
enum OperationError {
    #[error("it was cancelled")]
    Cancelled,
    #[error("it did not end within its timeout of {}", format_duration(.0.as_nanos() as u64))]
    TimedOut(Duration),
    #[error("the dump command printed nothing")]
    EmptyDump,
    #[error("the node of volume {0} is down or was removed")]
    SourceLost(String),
    #[error("{0}; a live copy also fails if a file shrinks while it is read")]
    LiveCopy(VolumeError),
    #[error("the {0} failed: {1}")]
    Command(&'static str, CommandError),
    #[error("the state is stored, but not the image {0}: {1}")]
    Image(String, crate::images::ImageBackupError),
    #[error(transparent)]
    Restic(#[from] peer_restic::Error),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Encoding(#[from] peer_cluster_backup::BackupError),
}

impl OperationError {
    /// Returns true if a command has failed only because its task was not there.
    fn lacks_task(&self) -> bool {
        matches!(
            self,
            Self::Command(_, CommandError::NoTask | CommandError::Unreachable(_))
        )
    }
}

/// A volume and the node that has its data.
struct Source<'a> {
    name: &'a str,
    node: Endpoint,
    /// The copy that has the volume, if it has a standby, and with it snapshots.
    primary: Option<CopyId>,
}

/// The snapshots of a backup that are made in one way, in the order of their targets.
#[derive(Default)]
struct Batch {
    labels: Vec<SnapshotLabels>,
    uploads: Vec<Upload>,
}

#[derive(Default)]
struct Batches {
    archives: Batch,
    dumps: Batch,
}

/// A snapshot that restic has confirmed.
struct Confirmed {
    labels: SnapshotLabels,
    stored: Stored,
}

/// The state of one operation.
pub struct OperationRun<'a> {
    context: &'a Arc<BackupContext>,
    assigned: &'a AssignedOperation,
    cancel: CancellationToken,
    started: Instant,
    outcome: OperationOutcome,
}

impl<'a> OperationRun<'a> {
    pub fn new(
        context: &'a Arc<BackupContext>,
        assigned: &'a AssignedOperation,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            context,
            assigned,
            cancel,
            started: Instant::now(),
            outcome: OperationOutcome::default(),
        }
    }

    /// Runs the operation to its end. The future must not be dropped while the agent runs.
    pub async fn run(mut self) -> OperationOutcome {
        let result = match &self.assigned.operation.job {
            Job::PostCommand(job) => self.cancellable(self.repeat_post_command(job)).await,
            Job::Backup(job) if matches!(job.targets[..], [Target::Cluster(_)]) => {
                self.back_up_cluster(job).await
            }
            Job::Backup(job) => self.back_up(job).await,
            Job::Check { prune, read_data } => {
                self.cancellable(self.check(*prune, *read_data)).await
            }
        };

        // A killed restic leaves its lock, and other machines would have to wait for it to expire.
        if let Err(OperationError::Restic(peer_restic::Error::Killed(_))) = result
            && let Ok(restic) = self.restic().await
        {
            try_unlock(&restic).await;
        }

        OperationOutcome {
            error: result.err().map(|error| error.to_string()),
            ..self.outcome
        }
    }

    /// Runs a step that is safe to cancel, until the operation is cancelled or times out.
    async fn cancellable<T, E: Into<OperationError>>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, OperationError> {
        let max_time = self.assigned.operation.job.timeout();

        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(OperationError::Cancelled),
            () = sleep_until(self.started + max_time) => Err(OperationError::TimedOut(max_time)),
            result = step => result.map_err(Into::into),
        }
    }

    async fn restic(&self) -> Result<Restic, OperationError> {
        let name = Some(self.assigned.repository.clone());
        // The empty argument is the volume, which only selects a repository if none is named.
        let repository = open_repository(&self.context.agent, name, String::new()).await?;
        Ok(Restic::new(repository.access).await?)
    }

    /// Checks the repository. A damaged one is not pruned, because that could lose more data.
    async fn check(&self, prune: bool, read_data: bool) -> Result<(), OperationError> {
        let restic = self.restic().await?;
        restic.check(read_data).await?;

        if prune {
            restic.prune().await?;
        }
        Ok(())
    }

    async fn back_up(&mut self, job: &BackupJob) -> Result<(), OperationError> {
        let restic = self.restic().await?;
        let mut sources = self.cancellable(self.find_sources(job)).await?;

        // Start all uploads first, so that restic locks the repository before any task is affected.
        let Batches {
            mut dumps,
            mut archives,
        } = self.start_uploads(job, &restic).await?;

        // A volume that has only a dump is not read.
        sources.retain(|source| {
            let content = Content::Volume(source.name.to_owned());
            archives.labels.iter().any(|other| other.content == content)
        });

        // The dump comes first, so that every file that it refers to is in the later copies.
        if !dumps.uploads.is_empty() {
            self.cancellable(self.write_dump(job, &mut dumps.uploads))
                .await?;
        }
        let mut confirmed = self.confirm(dumps).await?;

        self.write_archives(job, &sources, &mut archives.uploads)
            .await?;
        confirmed.extend(self.confirm(archives).await?);

        self.record_snapshots(job, &confirmed);
        self.clean_up(job, &restic, &confirmed).await;
        Ok(())
    }

    /// Starts an upload for each snapshot of the backup.
    async fn start_uploads(
        &self,
        job: &BackupJob,
        restic: &Restic,
    ) -> Result<Batches, OperationError> {
        let mut batches = Batches::default();
        for labels in self.labels(job).await? {
            let batch = match labels.consistency {
                Consistency::Dump => &mut batches.dumps,
                Consistency::Stop | Consistency::Live => &mut batches.archives,
            };
            batch
                .uploads
                .push(self.cancellable(restic.upload(&labels)).await?);
            batch.labels.push(labels);
        }
        Ok(batches)
    }

    /// Adds one snapshot of each target to the outcome. If a target has both a dump and an archive,
    /// this takes the dump, because `confirmed` lists the dumps first.
    fn record_snapshots(&mut self, job: &BackupJob, confirmed: &[Confirmed]) {
        for target in &job.targets {
            let mut snapshots = confirmed.iter();
            let first = snapshots.find(|snapshot| snapshot.labels.content == content_of(target));
            let stored = first.map(|snapshot| snapshot.stored.clone());
            self.outcome.snapshots.extend(stored);
        }
    }

    async fn confirm(&self, batch: Batch) -> Result<Vec<Confirmed>, OperationError> {
        let mut confirmed = Vec::new();
        for (labels, upload) in batch.labels.into_iter().zip(batch.uploads) {
            let stored = self.cancellable(upload.finish()).await?;
            confirmed.push(Confirmed { labels, stored });
        }
        Ok(confirmed)
    }

    /// Applies the retention. A failure does not affect the new snapshots.
    async fn clean_up(&mut self, job: &BackupJob, restic: &Restic, confirmed: &[Confirmed]) {
        match self
            .cancellable(self.apply_retention(job, restic, confirmed))
            .await
        {
            Ok(()) => {}
            // Another client is using the repository. An alert would only cause another backup, and
            // with it another stop of the task. The weekly check reports a lock that stays.
            Err(OperationError::Restic(peer_restic::Error::Locked(_))) => {
                tracing::info!(
                    "the repository is locked, so the next backup removes old snapshots"
                );
            }
            Err(error) => {
                let message = format!(
                    "old snapshots were not removed (append-only storage needs keep=all): {error}"
                );
                self.outcome.cleanup_error.get_or_insert(message);
                try_unlock(restic).await;
            }
        }
    }

    /// Checks that the volumes among the targets have their data, without stopping anything.
    async fn find_sources<'j>(
        &self,
        job: &'j BackupJob,
    ) -> Result<Vec<Source<'j>>, OperationError> {
        let snapshot = self.context.agent.snapshot(SnapshotScope::VOLUMES).await?;
        let mut sources = Vec::new();

        for name in job.targets.iter().filter_map(Target::volume) {
            let node = Endpoint::of_volume(&snapshot, name)
                .map_err(|_| OperationError::SourceLost(name.to_owned()))?;
            let replication = snapshot
                .volume(name)
                .and_then(|view| view.binding.replication);
            let primary = replication.map(|replication| replication.primary);
            sources.push(Source {
                name,
                node,
                primary,
            });
        }

        // Both calls fail if the data is lost. `find_source` also requires that the volume is
        // readable, and that only tasks run on it, because a hold stops nothing else.
        let stops_tasks = archives::stops_tasks(job, &sources);
        for Source { name, node, .. } in &sources {
            if stops_tasks {
                find_source(&self.context.coordinator, node, name).await?;
            } else {
                check_not_lost(&self.context.coordinator, node, name).await?;
            }
        }

        Ok(sources)
    }

    /// Returns the labels of each snapshot, in the order of the targets.
    async fn labels(&self, job: &BackupJob) -> Result<Vec<SnapshotLabels>, RequestError> {
        let snapshot = self.context.agent.snapshot(SnapshotScope::CLUSTER).await?;
        let AssignedOperation {
            operation,
            started,
            series,
            snapshots,
            ..
        } = self.assigned;

        let mut labels = Vec::new();
        for (target, snapshots) in job.targets.iter().zip(snapshots) {
            let modes = match *snapshots {
                Snapshots::One(mode) => vec![mode],
                Snapshots::DumpAndCopy => vec![Consistency::Dump, Consistency::Live],
            };

            let volume = target.volume().map(str::to_owned);
            let finding = self
                .context
                .agent
                .query(move |core| core.query().stack_of_volume(&volume?));
            let stack = finding.await?;

            labels.extend(modes.into_iter().map(|consistency| SnapshotLabels {
                content: content_of(target),
                consistency,
                cluster: snapshot.cluster.id.to_string(),
                // Retention applies within one series, which a time identifies. New data starts a
                // new series, so its backups never displace those of the old data.
                series: *series.get(target).unwrap_or(started),
                is_scheduled: operation.is_scheduled,
                started: *started,
                stack: stack.clone(),
            }));
        }
        Ok(labels)
    }

    async fn apply_retention(
        &self,
        job: &BackupJob,
        restic: &Restic,
        confirmed: &[Confirmed],
    ) -> Result<(), peer_restic::Error> {
        let keep = if self.assigned.operation.is_scheduled {
            job.keep
        } else {
            job.keep.for_manual_backups()
        };

        for Confirmed { labels, stored } in confirmed {
            restic.forget(labels, keep, &stored.id).await?;

            if matches!(labels.content, Content::Cluster(_)) && keep != Retention::ALL {
                cluster::remove_unused_images(labels, restic).await?;
            }
        }
        Ok(())
    }
}

fn content_of(target: &Target) -> Content {
    match target {
        Target::Volume(name) => Content::Volume(name.clone()),
        Target::Cluster(_) => Content::Cluster(BTreeSet::new()),
    }
}
