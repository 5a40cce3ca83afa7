//! The run of one backup or check.
//!
//! A backup stores *dumps* and *archives*. A dump is the output of a command or the cluster's
//! state, and an archive has the files of a volume. An upload is *confirmed* once restic has stored
//! it as a snapshot. A *hold* keeps the tasks of a volume stopped.
//!
//! # Invariants
//!
//! - No task is stopped, and no command runs, before restic has locked the repository.
//! - No archive is confirmed before the data of all targets is complete. A dump is confirmed at
//!   once, so that it survives a failed copy of the task's other volumes.
//! - A failure, a timeout or a cancellation skips neither the end of the holds nor the post-command.

use super::command::TaskCommand;
use super::command_error::CommandError;
use super::container::TaskContainer;
use super::{open_repository, try_unlock};
use crate::SnapshotScope;
use crate::backups::BackupContext;
use crate::volumes::hold::Holds;
use crate::volumes::protocol::{ArchiveItem, ArchiveReceiver, Request, unexpected_message};
use crate::volumes::transfer::{check_not_lost, find_source};
use crate::volumes::{Endpoint, VolumeError};
use futures_util::future::select_all;
use peer_core::io::{RequestError, VolumeChange};
use peer_core::view::{AssignedOperation, Snapshots};
use peer_model::backups::{BackupJob, Job, OperationOutcome, Stored, Target};
use peer_model::limits::{MAX_BACKUP_BYTES, POST_COMMAND_TIMEOUT};
use peer_model::record::Hlc;
use peer_model::spec::Consistency;
use peer_model::units::format_duration;
use peer_model::volumes::HoldPurpose;
use peer_restic::{Content, Restic, SnapshotLabels, Upload};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// The pause before a post-command is tried again, after its task could not be reached.
const POST_COMMAND_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long those attempts continue. The repository is blocked in the meantime.
const POST_COMMAND_RETRY_TIME: Duration = Duration::from_secs(2 * 60);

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
}

/// The snapshots of a backup that are made in one way, in the order of their targets.
#[derive(Default)]
struct Batch {
    labels: Vec<SnapshotLabels>,
    uploads: Vec<Upload>,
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
            Job::PostCommand(job) => self.limit(self.repeat_post_command(job)).await,
            Job::Backup(job) => self.back_up(job).await,
            Job::Check { prune, read_data } => self.limit(self.check(*prune, *read_data)).await,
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
    async fn limit<T, E: Into<OperationError>>(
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
        let mut sources = self.limit(self.find_sources(job)).await?;

        // Start all uploads first, so that restic locks the repository before any task is affected.
        let mut dumps = Batch::default();
        let mut archives = Batch::default();
        for labels in self.labels(job).await? {
            let batch = match labels.consistency {
                Consistency::Dump => &mut dumps,
                Consistency::Stop | Consistency::Live => &mut archives,
            };
            batch
                .uploads
                .push(self.limit(restic.upload(&labels)).await?);
            batch.labels.push(labels);
        }

        // A volume that has only a dump is not read.
        sources.retain(|source| {
            let content = Content::Volume(source.name.to_owned());
            archives.labels.iter().any(|other| other.content == content)
        });

        // The dump comes first, so that every file that it refers to is in the later copies.
        if matches!(job.targets[..], [Target::Cluster(_)]) {
            self.limit(self.write_cluster(&mut dumps.uploads)).await?;
        } else if !dumps.uploads.is_empty() {
            self.limit(self.write_dump(job, &mut dumps.uploads)).await?;
        }
        let mut confirmed = self.confirm(dumps).await?;

        self.write_archives(job, &sources, &mut archives.uploads)
            .await?;
        confirmed.extend(self.confirm(archives).await?);

        // A target with both snapshots is recorded with its dump.
        for target in &job.targets {
            let mut snapshots = confirmed.iter();
            let first = snapshots.find(|snapshot| snapshot.labels.content == content_of(target));
            let stored = first.map(|snapshot| snapshot.stored.clone());
            self.outcome.snapshots.extend(stored);
        }

        self.clean_up(job, &restic, &confirmed).await;
        Ok(())
    }

    async fn confirm(&self, batch: Batch) -> Result<Vec<Confirmed>, OperationError> {
        let mut confirmed = Vec::new();
        for (labels, upload) in batch.labels.into_iter().zip(batch.uploads) {
            let stored = self.limit(upload.finish()).await?;
            confirmed.push(Confirmed { labels, stored });
        }
        Ok(confirmed)
    }

    /// Copies the files of `sources`. Beside a dump, they are copied while the task runs.
    async fn write_archives(
        &mut self,
        job: &BackupJob,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
    ) -> Result<(), OperationError> {
        if job.method.consistency == Consistency::Stop {
            let mut holds = Holds::new(self.context.coordinator.clone());
            let written = self.write_stopped(sources, uploads, &mut holds).await;
            holds.resume().await;
            return written;
        }

        let written = self.limit(self.write_live(job, sources, uploads)).await;
        match self.run_post_command(job).await {
            Ok(()) => {}
            Err(error) if error.lacks_task() => self.outcome.needs_post_command = true,
            Err(error) => self.outcome.cleanup_error = Some(error.to_string()),
        }
        written
    }

    /// Applies the retention. A failure does not affect the new snapshots.
    async fn clean_up(&mut self, job: &BackupJob, restic: &Restic, confirmed: &[Confirmed]) {
        match self
            .limit(self.apply_retention(job, restic, confirmed))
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
            if job.method.consistency == Consistency::Stop {
                find_source(&self.context.coordinator, &node, name).await?;
            } else {
                check_not_lost(&self.context.coordinator, &node, name).await?;
            }
            sources.push(Source { name, node });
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

            labels.extend(modes.into_iter().map(|consistency| SnapshotLabels {
                content: content_of(target),
                consistency,
                cluster: snapshot.cluster.id.to_string(),
                series: *series.get(target).unwrap_or(started),
                is_scheduled: operation.is_scheduled,
                started: *started,
            }));
        }
        Ok(labels)
    }

    async fn write_cluster(&self, uploads: &mut [Upload]) -> Result<(), OperationError> {
        let plaintext = peer_cluster_backup::encode(
            &self
                .context
                .agent
                .query(|core| core.query().backup())
                .await??,
        )?;
        if plaintext.len() > MAX_BACKUP_BYTES {
            return Err(peer_cluster_backup::BackupError::TooLarge.into());
        }

        for upload in uploads {
            upload.write(&plaintext).await?;
        }
        Ok(())
    }

    /// Runs the dump command once, and stores its output for each volume that it stands for.
    async fn write_dump(
        &self,
        job: &BackupJob,
        uploads: &mut [Upload],
    ) -> Result<(), OperationError> {
        let failed = |error| OperationError::Command("dump command", error);
        let script = job.method.dump_command.as_deref().unwrap_or_default();
        let container = TaskContainer::of_job(job, self.context)
            .await
            .map_err(failed)?;
        let mut command = TaskCommand::start(&container, script)
            .await
            .map_err(failed)?;

        let mut is_blank = true;
        loop {
            let failures = uploads.iter_mut().map(|upload| Box::pin(upload.failure()));
            let part = tokio::select! {
                part = command.next_output() => part.map_err(failed)?,
                (error, ..) = select_all(failures) => return Err(error.into()),
            };
            let Some(part) = part else { break };
            is_blank &= part.trim_ascii().is_empty();

            for upload in uploads.iter_mut() {
                upload.write(&part).await?;
            }
        }

        if is_blank {
            return Err(OperationError::EmptyDump);
        }
        Ok(())
    }

    /// Stops the tasks, and copies all volumes. Fails unless every hold has lasted until the end.
    async fn write_stopped(
        &self,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
        holds: &mut Holds,
    ) -> Result<(), OperationError> {
        for Source { name, node } in sources {
            holds
                .acquire(name, Some(node.node), HoldPurpose::Backup)
                .await?;
        }
        for Source { name, node } in sources {
            self.limit(holds.wait_stopped(name, node.node, || {}))
                .await?;
        }

        for (source, upload) in sources.iter().zip(uploads) {
            self.limit(self.write_archive(source, holds.version(source.name), upload))
                .await?;
        }

        for source in sources {
            holds.end(source.name, VolumeChange::Resume).await?;
        }
        Ok(())
    }

    async fn write_live(
        &self,
        job: &BackupJob,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
    ) -> Result<(), OperationError> {
        if let Some(script) = &job.method.pre_command {
            let result = TaskCommand::run(job, script, self.context).await;
            result.map_err(|error| OperationError::Command("pre-command", error))?;
        }

        for (source, upload) in sources.iter().zip(uploads) {
            match self.write_archive(source, None, upload).await {
                Err(OperationError::Volume(error)) => return Err(OperationError::LiveCopy(error)),
                result => result?,
            }
        }
        Ok(())
    }

    async fn write_archive(
        &self,
        source: &Source<'_>,
        hold: Option<Hlc>,
        upload: &mut Upload,
    ) -> Result<(), OperationError> {
        let request = Request::Read {
            name: source.name.to_owned(),
            hold,
        };
        let mut connection = source
            .node
            .send(&*self.context.coordinator.nodes, request)
            .await?;
        let mut archive = ArchiveReceiver::new(&mut connection.reader);

        loop {
            match archive
                .next()
                .await
                .map_err(|error| error.on_node(&source.node.host))?
            {
                ArchiveItem::Part(part) => upload.write(&part).await?,
                ArchiveItem::PreCopied(_) => return Err(unexpected_message().into()),
                ArchiveItem::End(_) => return Ok(()),
            }
        }
    }

    /// Runs the post-command, if there is one.
    async fn run_post_command(&self, job: &BackupJob) -> Result<(), OperationError> {
        let Some(script) = &job.method.post_command else {
            return Ok(());
        };

        let running = timeout(
            POST_COMMAND_TIMEOUT,
            TaskCommand::run(job, script, self.context),
        );
        let result = running
            .await
            .unwrap_or(Err(CommandError::TimedOut(POST_COMMAND_TIMEOUT)));
        result.map_err(|error| OperationError::Command("post-command", error))
    }

    /// Runs the post-command of an earlier backup. The leader has seen a running task, but that
    /// task may be about to be replaced.
    async fn repeat_post_command(&self, job: &BackupJob) -> Result<(), OperationError> {
        loop {
            let result = self.run_post_command(job).await;

            let lacks_task = result.as_ref().is_err_and(OperationError::lacks_task);
            if !lacks_task || self.started.elapsed() >= POST_COMMAND_RETRY_TIME {
                return result;
            }
            sleep(POST_COMMAND_RETRY_DELAY).await;
        }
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
        }
        Ok(())
    }
}

fn content_of(target: &Target) -> Content {
    match target {
        Target::Volume(name) => Content::Volume(name.clone()),
        Target::Cluster(_) => Content::Cluster,
    }
}
