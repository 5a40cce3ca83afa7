//! The dumps of a backup, which are the output of a dump command.

use super::{OperationError, OperationRun};
use crate::backups::command::TaskCommand;
use crate::backups::container::TaskContainer;
use futures_util::future::select_all;
use peer_model::backups::BackupJob;
use peer_restic::Upload;

impl OperationRun<'_> {
    /// Runs the dump command once, and stores its output for each volume that it stands for.
    pub(super) async fn write_dump(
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
}
