//! The calls of a transfer with a pre-copy. The module `pre_copy` explains its two passes.
//!
//! Both passes form one tar archive.

use super::pre_copy::{PreCopy, PreCopyRole};
use super::{Activity, Volumes, flush, on_disk, pre_copy, tree};
use crate::docker::DockerEngine;
use crate::{AnyEngine, refused};
use hyper::body::Bytes;
use peer_model::engine::OpError;
use tokio::sync::mpsc;

impl Volumes {
    /// Returns why this node cannot have this `role` in a pre-copy, if it cannot.
    pub async fn pre_copy_obstacle(&self, role: PreCopyRole) -> Result<Option<String>, OpError> {
        let AnyEngine::Docker(engine) = &self.engine else {
            return Ok(Some("the built-in engine has no files".to_owned()));
        };

        let obstacle = engine.file_access_obstacle().await?;
        if obstacle.is_some() || role == PreCopyRole::Destination {
            return Ok(obstacle);
        }

        let directory = engine.directory_of_volumes().await?;
        let checking = on_disk("examining the volumes", move || {
            Ok(pre_copy::has_known_file_system(&directory))
        });
        if !checking.await? {
            return Ok(Some("the volumes are not on ext4, XFS or Btrfs".to_owned()));
        }

        Ok(None)
    }

    /// Sends the start of an archive, with most large files of a volume that may be in use. The
    /// receiver needs the same `id` for [`Self::remove_pre_copy`].
    pub async fn read_pre_copy(
        &self,
        name: &str,
        id: u64,
        out: mpsc::Sender<Bytes>,
    ) -> Result<PreCopy, OpError> {
        let root = self.docker()?.volume_directory(name).await?;

        let directory = root.clone();
        let change_times = on_disk("flushing the volume to disk", move || {
            pre_copy::prepare(&directory)
        })
        .await?;

        tree::run(out, move |writer| {
            PreCopy::write(root, id, change_times, writer)
        })
        .await
    }

    /// Sends the rest of the archive that began with `pre_copy`. No container may use the volume.
    pub async fn read_changes(
        &self,
        name: &str,
        pre_copy: PreCopy,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), OpError> {
        // The mounts may have changed during the pre-copy.
        let engine = self.docker()?;
        let has_access = engine.file_access_obstacle().await?.is_none();
        if has_access && engine.sees_same_directory(name).await? {
            return tree::run(out, |writer| pre_copy.finish(writer)).await;
        }

        tracing::warn!(
            volume = name,
            "cannot find the pre-copied files of a volume; copying all of them again"
        );
        tree::run(out.clone(), |writer| pre_copy.discard(writer)).await?;

        self.read(name, Activity::Stopped, out).await
    }

    /// Flushes a received pre-copy, so that [`Self::complete_copy`] has little left to flush.
    pub async fn flush_pre_copy(&self) -> Result<(), OpError> {
        let directory = self.docker()?.directory_of_volumes().await?;
        on_disk("flushing the volume to disk", move || flush(&directory)).await
    }

    /// Deletes the temporary files of the pre-copy `id` after [`Self::write`].
    pub async fn remove_pre_copy(&self, name: &str, id: u64) -> Result<(), OpError> {
        let root = self.docker()?.volume_directory(name).await?;
        on_disk("deleting the temporary files of the copy", move || {
            pre_copy::remove_directory(&root, id)
        })
        .await
    }

    pub(super) fn docker(&self) -> Result<&DockerEngine, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => Ok(engine),
            AnyEngine::Demo(_) => Err(refused("the demo engine supports no pre-copy")),
        }
    }
}
