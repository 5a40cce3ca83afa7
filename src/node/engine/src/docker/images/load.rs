//! Loading of an image from an untrusted archive.
//!
//! The `ArchiveFilter` checks the archive's files while it passes them to the engine. It then ends
//! the archive with a manifest of its own, without which the engine stores nothing.
//!
//! The image is stored under its [local tag](super). A *base* is a local image with the same first
//! layers, which the archive may therefore omit.

use super::{local_tag, uses_containerd_store};
use crate::docker::{CALL_TIMEOUT, DockerEngine, to_op_error};
use crate::images::archive::ArchiveFilter;
use crate::images::{BaseImage, ImageArchive, ImageError};
use crate::refused;
use bollard::query_parameters::{ImportImageOptions, RemoveImageOptions};
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_model::engine::OpError;
use peer_model::images::ImageRef;
use peer_model::limits::PULL_TIMEOUT;
use tokio::sync::mpsc;

/// The number of an archive's parts that wait for the engine. This bounds the memory of a load.
const QUEUE_CAPACITY: usize = 4;
impl DockerEngine {
    /// Loads one image from an untrusted archive of at most `max_bytes`, and returns its id.
    ///
    /// The image gets only the local tag of `image`. If `image` has no digest, the id is its
    /// digest. Nothing is loaded if `expected_id` is set and differs. The archive may omit
    /// the layers of `base`. Cancel-safe.
    pub async fn load_image(
        &self,
        image: &str,
        expected_id: Option<&str>,
        archive: ImageArchive<'_>,
        max_bytes: u64,
        base: Option<&BaseImage>,
    ) -> Result<String, ImageError> {
        let known_layers = base.map_or(0, |base| base.known_layers);
        let uses_containerd = uses_containerd_store(&self.system_info().await?);

        // The archive flows through the filter into the engine, while `loading` is polled.
        let download = self.begin_download().await;
        let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
        let mut filter = ArchiveFilter::new(sender);
        let mut loading = std::pin::pin!(async {
            let result = self.load_archive(parts).await;
            self.record_download_result(&result);
            result
        });

        // The engine receives the files while they are checked, but loads nothing without the
        // manifest.
        let copying = async {
            let files = filter
                .copy_image(archive, max_bytes, expected_id, known_layers)
                .await?;

            // The containerd store needs a manifest that names the blobs of the omitted layers too.
            let manifest = match base {
                _ if !uses_containerd => None,
                Some(base) => Some(files.manifest(&self.layer_blobs(&base.engine_id).await?)),
                None => Some(files.manifest(&[])),
            };
            Ok::<_, ImageError>((files, manifest))
        };
        let copied = tokio::select! {
            files = copying => files,
            result = &mut loading => return Err(early_end_error(result)),
        };
        let (files, manifest) = match copied {
            // The engine's response has the reason.
            Err(ImageError::LoadEnded) => return Err(early_end_error(loading.await)),
            copied => copied?,
        };

        let id = files.id().to_owned();
        let pinned = pin_to_id(image, &id);
        let tag = local_tag(&pinned)?;

        // End the archive with the manifest, which makes the engine store the image.
        let was_present = self.has_image(&tag).await?;
        let finishing = async {
            match &manifest {
                Some(manifest) => filter.finish_as_oci(manifest, &tag).await,
                None => filter.finish(files, tag.clone()).await,
            }
        };
        let (finished, loaded) = tokio::join!(finishing, loading);
        if loaded.is_err() && !was_present {
            // The containerd store keeps an image whose layers it has rejected. With other stores,
            // there is no such tag to remove.
            let _ = self
                .client(CALL_TIMEOUT)?
                .remove_image(&tag, None::<RemoveImageOptions>, None)
                .await;
        }

        loaded?;
        finished?;
        if !self.has_image(&tag).await? {
            return Err(
                refused("the engine reported no error, but has not stored the image").into(),
            );
        }

        // This image is the likely base of the next one.
        if let Some(manifest) = manifest {
            self.inner
                .layer_blobs
                .insert(manifest.blob().digest, manifest.layers);
        }

        self.finish_download(download, &tag, &pinned).await;
        Ok(id)
    }

    async fn load_archive(
        &self,
        mut parts: mpsc::Receiver<hyper::body::Bytes>,
    ) -> Result<(), OpError> {
        let body = stream::poll_fn(move |context| parts.poll_recv(context)).map(Ok::<_, !>);

        let mut lines = self
            .client(PULL_TIMEOUT)?
            .import_image_stream(ImportImageOptions::default(), body, None)
            .boxed();

        while let Some(line) = lines
            .try_next()
            .await
            .map_err(|error| to_op_error(&error))?
        {
            // The containerd store reports a corrupt layer as ordinary output.
            if let Some(text) = line.stream
                && text.starts_with("Error unpacking")
            {
                return Err(refused(text));
            }
        }
        Ok(())
    }
}

/// Returns `image` with `id` as its digest, unless it already has one.
fn pin_to_id(image: &str, id: &str) -> String {
    let reference = ImageRef::parse(image);
    let pinned = ImageRef {
        digest: reference.digest.or(Some(id)),
        ..reference
    };
    pinned.to_string()
}

/// Returns the error for a load that the engine ended before it had the whole archive.
fn early_end_error(load_result: Result<(), OpError>) -> ImageError {
    match load_result {
        Ok(()) => ImageError::LoadEnded,
        Err(error) => error.into(),
    }
}
