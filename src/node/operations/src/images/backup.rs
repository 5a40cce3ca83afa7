//! The pushed images in the repositories that have the cluster's backup.
//!
//! Each image has a snapshot of its own, which all backups that need it share. A restored cluster
//! reads it when no node has the image.

use super::ImageService;
use super::protocol::max_archive_bytes;
use crate::backups::open_repository;
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_engine::DockerEngine;
use peer_engine::images::{ImageError, ReportProgress, verify};
use peer_model::images::pushed::ImageVersion;
use peer_restic::{Content, Restic, SnapshotLabels};

/// The reason why an image was not stored in a repository.
#[derive(Debug, thiserror::Error)]
pub enum ImageBackupError {
    /// The image cannot be read.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The repository has failed.
    #[error(transparent)]
    Restic(#[from] peer_restic::Error),
}

impl ImageService {
    /// Stores the pushed image `pinned` as a snapshot with these `labels`.
    pub(crate) async fn back_up(
        &self,
        pinned: &str,
        labels: &SnapshotLabels,
        restic: &Restic,
    ) -> Result<(), ImageBackupError> {
        let engine = self.engine.as_ref().ok_or(ImageError::NoSource)?;

        let storing = async {
            let fetched = engine.ensure_spare_image(pinned, None).await;
            fetched.map_err(ImageError::from)?;
            let found = engine.find_image(pinned).await.map_err(ImageError::from)?;
            let (engine_id, _) = found.ok_or(ImageError::NoSource)?;

            // restic compresses the archive itself, and stores only the new parts of a plain one.
            let mut upload = restic.upload(labels).await?;
            let mut archive = verify(engine.save_image(&engine_id).map_err(ImageError::from)?);
            while let Some(part) = archive.try_next().await? {
                upload.write(&part).await?;
            }

            upload.finish().await?;
            Ok(())
        };
        engine.keep_image_during(pinned, storing).await
    }

    /// Loads the pushed image `pinned` from the first repository that has it. A worker has access to
    /// none.
    pub(super) async fn restore(
        &self,
        pinned: &str,
        version: &ImageVersion,
        engine: &DockerEngine,
        progress: ReportProgress<'_>,
    ) -> Result<(), ImageError> {
        let listing = self.agent.query(|core| core.query().usable_repositories());
        let mut result = Err(ImageError::NoSource);

        for name in listing.await.unwrap_or_default() {
            progress(format!("restoring the image from repository {name}"));

            match self.restore_from(&name, pinned, version, engine).await {
                Ok(()) => return Ok(()),
                Err(ImageError::NoSource) => {}
                Err(error) => {
                    let reason = format!("no node has it, and repository {name} failed: {error}");
                    result = Err(ImageError::Transfer(reason));
                }
            }
        }
        result
    }

    async fn restore_from(
        &self,
        repository: &str,
        pinned: &str,
        version: &ImageVersion,
        engine: &DockerEngine,
    ) -> Result<(), ImageError> {
        let opening = open_repository(&self.agent, Some(repository.to_owned()), String::new());
        let access = opening.await.map_err(transfer_error)?.access;
        let restic = Restic::new(access).await.map_err(transfer_error)?;

        let content = Content::Image(version.id.clone());
        let snapshots = restic.snapshots().await.map_err(transfer_error)?;
        let snapshot = snapshots.iter().rfind(|it| it.labels.content == content);
        let download = restic.download(snapshot.ok_or(ImageError::NoSource)?);

        let parts = stream::try_unfold(download.map_err(transfer_error)?, async |mut download| {
            let part = download.next().await.map_err(transfer_error)?;
            Ok(part.map(|part| (part, download)))
        });
        let max_bytes = max_archive_bytes(version.size);
        let loading = engine.load_image(pinned, Some(&version.id), parts.boxed(), max_bytes, None);
        loading.await.map(drop)
    }
}

fn transfer_error(error: impl std::error::Error) -> ImageError {
    ImageError::Transfer(error.to_string())
}
