//! Pushes an image: stores it on this node, copies it to a few others, and writes its record.
//!
//! The record is written last, so a failed or interrupted push changes no name. The copies that it
//! has already made are unused images, which the cleanup removes.

mod copying;
mod destination;
mod upload;

pub use upload::{ImageUpload, UploadContent};

use super::ImageService;
use super::traffic::ByteCounter;
use crate::OperationError;
use copying::Copying;
use destination::Destination;
use futures_util::{StreamExt, TryStreamExt};
use peer_api_types::{PushProgress, PushResult, Warnings};
use peer_core::io::Request as CoreRequest;
use peer_engine::DockerEngine;
use peer_engine::images::{ImageDetails, ImageError};
use peer_io_util::clock::Clock;
use peer_model::images::ImageRef;
use peer_model::images::pushed::ImageVersion;
use tokio::sync::watch;
use upload::MAX_UPLOAD_BYTES;

/// Where a push gets its image.
pub enum PushSource {
    /// The image in this node's engine, with the engine's own id.
    Engine(String, ImageDetails),
    /// The result of an earlier push, with its digest.
    Pushed(String),
    /// An archive from the client.
    Upload(ImageUpload),
}

/// An image that a push has stored on this node.
#[derive(Default)]
struct StoredImage {
    /// The digest of its config.
    id: String,
    /// The compressed bytes that the client has sent.
    uploaded_bytes: u64,
    /// How many of them this node has passed on, to all nodes together.
    relayed_bytes: u64,
}

impl ImageService {
    /// Returns this node's engine. Fails if that is the built-in one, which has no images.
    pub fn engine_for_push(&self) -> Result<&DockerEngine, OperationError> {
        let Some(engine) = &self.engine else {
            return Err(OperationError::Unsupported(
                "cannot push an image: this node has no Docker Engine".to_owned(),
            ));
        };

        Ok(engine)
    }

    /// Pushes an image under a normalized name. Dropping the future cancels the push.
    pub async fn push(
        &self,
        name: &str,
        source: PushSource,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<PushResult, OperationError> {
        let engine = self.engine_for_push()?;

        let node = self.node;
        let host = self
            .agent
            .query(move |core| Some(core.query().node(node)?.description?.hostname))
            .await?;
        let host = host.unwrap_or_else(|| node.to_string());
        progress.send_modify(|progress| progress.nodes = vec![host.clone()]);

        let is_partial = matches!(
            &source,
            PushSource::Upload(ImageUpload {
                content: UploadContent::FirstLayers(_),
                ..
            })
        );
        let image = self.store_locally(engine, name, source, progress).await?;
        let reference = format!("{name}@{}", image.id);
        if is_partial {
            return Ok(PushResult {
                reference,
                uploaded_bytes: image.uploaded_bytes,
                copied_bytes: image.relayed_bytes,
                ..PushResult::default()
            });
        }

        let completing = self.copy_and_record(engine, name, image, host, progress);
        engine.keep_image_during(&reference, completing).await
    }

    /// Completes a push whose image is stored on this node, which has the hostname `host`.
    async fn copy_and_record(
        &self,
        engine: &DockerEngine,
        name: &str,
        image: StoredImage,
        host: String,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<PushResult, OperationError> {
        let reference = format!("{name}@{}", image.id);
        let found = engine
            .find_image(&reference)
            .await
            .map_err(ImageError::from)?;
        let Some((engine_id, details)) = found else {
            let reason = format!("the image was removed from {host} during the push");
            return Err(ImageError::Transfer(reason).into());
        };

        // The streams stay open until the record is written, so that the nodes keep their copies.
        let copying = Copying {
            service: self,
            engine,
            reference: &reference,
            engine_id: &engine_id,
            size: details.size,
            progress,
            sent: ByteCounter::new(),
        };
        let destinations = copying.run().await?;
        let copied_bytes = image.relayed_bytes + copying.sent.get();

        let mut nodes = vec![self.node];
        let mut hosts = vec![host];
        let mut failed_copies = Vec::new();
        for Destination { peer, state, .. } in &destinations {
            match state {
                Ok(_) => {
                    nodes.push(peer.node);
                    hosts.push(peer.host.clone());
                }
                Err(error) => failed_copies.push(format!("{}: {error}", peer.host)),
            }
        }

        if nodes.len() == 1 && !failed_copies.is_empty() {
            return Err(OperationError::Unavailable(format!(
                "no other node got a copy ({})",
                failed_copies.join("; ")
            )));
        }
        hosts.sort_unstable();

        let ImageDetails { size, os, arch, .. } = details;
        let version = ImageVersion {
            id: image.id,
            size,
            os,
            arch,
            pushed: Clock::new().now().wall,
            nodes: nodes.into_iter().collect(),
        };

        let receipt = self
            .agent
            .request(CoreRequest::PushImage {
                name: name.to_owned(),
                version,
            })
            .await
            .map_err(OperationError::Step)?;

        Ok(PushResult {
            reference,
            nodes: hosts,
            failed_copies,
            uploaded_bytes: image.uploaded_bytes,
            copied_bytes,
            warnings: Warnings::never_null(receipt.warnings),
        })
    }

    /// Gives the image its local tag in this node's engine.
    async fn store_locally(
        &self,
        engine: &DockerEngine,
        name: &str,
        source: PushSource,
        progress: &watch::Sender<PushProgress>,
    ) -> Result<StoredImage, OperationError> {
        let id = match source {
            PushSource::Upload(upload) => return upload.store(name, self, engine, progress).await,
            PushSource::Engine(engine_id, details) => {
                name_own_image(engine, &engine_id, details, name, progress).await?
            }
            PushSource::Pushed(pinned) => name_pushed_image(engine, &pinned, name).await?,
        };

        Ok(StoredImage {
            id,
            ..StoredImage::default()
        })
    }
}

/// Gives an image of the engine the local tag for `name`, and returns the image's id.
async fn name_own_image(
    engine: &DockerEngine,
    engine_id: &str,
    details: ImageDetails,
    name: &str,
    progress: &watch::Sender<PushProgress>,
) -> Result<String, ImageError> {
    if let Some(id) = details.id {
        engine.tag_if_present(&format!("{name}@{id}")).await?;
        return Ok(id);
    }

    // In the containerd store, only the archive has the id.
    let archive = engine
        .save_image(engine_id)?
        .inspect_ok(|part| progress.send_modify(|progress| progress.bytes += part.len() as u64));
    let loading = engine.load_image(name, None, archive.boxed(), MAX_UPLOAD_BYTES, None);
    loading.await
}

/// Like [`name_own_image`], for the pushed image `pinned`, which this node may have to fetch.
async fn name_pushed_image(
    engine: &DockerEngine,
    pinned: &str,
    name: &str,
) -> Result<String, ImageError> {
    let id = ImageRef::parse(pinned).version();

    engine.ensure_spare_image(pinned, None).await?;
    engine.tag_as(pinned, &format!("{name}@{id}")).await?;
    Ok(id.to_owned())
}
