//! The archives of a backup.
//!
//! Either the tasks are stopped for the copy, or they keep running between a *pre-command* and a
//! post-command, which the operator has set. Volumes with a standby are read from a snapshot, which
//! is consistent without a stop.

use super::{OperationError, OperationRun, Source};
use crate::backups::command::TaskCommand;
use crate::backups::command_error::CommandError;
use crate::volumes::hold::Holds;
use crate::volumes::protocol::{
    ArchiveItem, ArchiveReceiver, MessageReader, Request, unexpected_message,
};
use peer_core::io::VolumeChange;
use peer_model::backups::BackupJob;
use peer_model::limits::POST_COMMAND_TIMEOUT;
use peer_model::record::Hlc;
use peer_model::spec::Consistency;
use peer_model::volumes::HoldPurpose;
use peer_restic::Upload;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause before a post-command is tried again, after its task could not be reached.
const POST_COMMAND_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long those attempts continue. The repository is blocked in the meantime.
const POST_COMMAND_RETRY_TIME: Duration = Duration::from_secs(2 * 60);

/// Returns true if `job` stops the tasks of `sources` for its copy.
pub(super) fn stops_tasks(job: &BackupJob, sources: &[Source<'_>]) -> bool {
    job.method.consistency == Consistency::Stop && !share_snapshots(sources)
}

/// Returns true if one snapshot has all of the `sources`.
fn share_snapshots(sources: &[Source<'_>]) -> bool {
    let Some(primary) = sources.first().and_then(|source| source.primary) else {
        return false;
    };
    sources.iter().all(|source| source.primary == Some(primary))
}

impl OperationRun<'_> {
    /// Copies the files of `sources`. Beside a dump, they are copied while the task runs.
    pub(super) async fn write_archives(
        &mut self,
        job: &BackupJob,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
    ) -> Result<(), OperationError> {
        if stops_tasks(job, sources) {
            let mut holds = Holds::new(self.context.coordinator.clone());
            let written = self.write_stopped(sources, uploads, &mut holds).await;
            holds.resume().await;
            return written;
        }

        let written = self
            .cancellable(self.write_live(job, sources, uploads))
            .await;
        match self.run_post_command(job).await {
            Ok(()) => {}
            Err(error) if error.lacks_task() => self.outcome.needs_post_command = true,
            Err(error) => self.outcome.cleanup_error = Some(error.to_string()),
        }
        written
    }

    /// Stops the tasks, and copies all volumes. Fails unless every hold has lasted until the end.
    async fn write_stopped(
        &self,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
        holds: &mut Holds,
    ) -> Result<(), OperationError> {
        for Source { name, node, .. } in sources {
            holds
                .acquire(name, Some(node.node), HoldPurpose::Backup)
                .await?;
        }
        for Source { name, node, .. } in sources {
            self.cancellable(holds.wait_stopped(name, node.node, || {}))
                .await?;
        }

        for (source, upload) in sources.iter().zip(uploads) {
            self.cancellable(self.copy_volume(source, holds.version(source.name), upload))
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

        if share_snapshots(sources) {
            return self.copy_snapshot(sources, uploads).await;
        }

        for (source, upload) in sources.iter().zip(uploads) {
            match self.copy_volume(source, None, upload).await {
                Err(OperationError::Volume(error)) => return Err(OperationError::LiveCopy(error)),
                result => result?,
            }
        }
        Ok(())
    }

    async fn copy_volume(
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
        store_archive(source, &mut connection.reader, upload).await
    }

    /// Copies all `sources` from one snapshot.
    async fn copy_snapshot(
        &self,
        sources: &[Source<'_>],
        uploads: &mut [Upload],
    ) -> Result<(), OperationError> {
        let names = sources.iter().map(|source| source.name.to_owned());
        let request = Request::ReadSnapshot(names.collect());
        let nodes = &*self.context.coordinator.nodes;
        let mut connection = sources[0].node.send(nodes, request).await?;

        for (source, upload) in sources.iter().zip(uploads) {
            store_archive(source, &mut connection.reader, upload).await?;
        }
        Ok(())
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
    pub(super) async fn repeat_post_command(&self, job: &BackupJob) -> Result<(), OperationError> {
        loop {
            let result = self.run_post_command(job).await;

            let lacks_task = result.as_ref().is_err_and(OperationError::lacks_task);
            if !lacks_task || self.started.elapsed() >= POST_COMMAND_RETRY_TIME {
                return result;
            }
            sleep(POST_COMMAND_RETRY_DELAY).await;
        }
    }
}

/// Passes the next archive of `reader` to `upload`.
async fn store_archive(
    source: &Source<'_>,
    reader: &mut MessageReader,
    upload: &mut Upload,
) -> Result<(), OperationError> {
    let mut archive = ArchiveReceiver::new(reader);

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
