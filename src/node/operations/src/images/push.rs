//! Pushes an image: stores it on this node, copies it to a few others, and writes its record.
//!
//! The record is written last, so a failed or interrupted push changes no name. The copies that it
//! has already made are unused images, which the cleanup removes.

mod copying;

use super::kept_upload::KeptUpload;
use super::protocol::RECEIVE_TIMEOUT;
use super::traffic::ByteCounter;
use super::{ImageService, traffic};
use crate::{OperationError, Upload};
use copying::{Copying, Destination};
use futures_util::{StreamExt, TryStreamExt, stream};
use peer_api_types::{PushProgress, PushResult, Warnings};
use peer_core::io::Request as CoreRequest;
use peer_engine::DockerEngine;
use peer_engine::images::{BaseImage, ImageArchive, ImageDetails, ImageError, decompress};
use peer_io_util::clock::Clock;
use peer_model::images::pushed::ImageVersion;
use std::io;
use tokio::sync::watch;
use tokio::time::timeout;

/// The size limit for an upload after it is unpacked.
const MAX_UPLOAD_BYTES: u64 = 128 * 1024 * 1024 * 1024;

/// Where a push gets its image.
pub enum PushSource {
    /// The image in this node's engine, with the engine's own id.
    Engine(String, ImageDetails),
    /// An archive from the client, which omits the layers of the base.
    Upload(Upload, Option<BaseImage>),
}

/// An image that a push has stored on this node.
#[derive(Default)]
struct StoredImage {
    /// The digest of its config.
    id: String,
    /// The compressed bytes that the client has sent.
    uploaded_bytes: u64,
    upload: KeptUpload,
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

        let image = store_locally(engine, name, source, progress).await?;
        let reference = format!("{name}@{}", image.id);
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
            upload: &image.upload,
            progress,
            sent: ByteCounter::new(),
        };
        let destinations = copying.run().await?;
        let copied_bytes = copying.sent.get();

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
}

/// Gives the image its local tag in this node's engine.
async fn store_locally(
    engine: &DockerEngine,
    name: &str,
    source: PushSource,
    progress: &watch::Sender<PushProgress>,
) -> Result<StoredImage, ImageError> {
    let mut image = StoredImage::default();

    let (archive, base) = match source {
        PushSource::Engine(_, ImageDetails { id: Some(id), .. }) => {
            engine.tag_if_present(&format!("{name}@{id}")).await?;
            return Ok(StoredImage { id, ..image });
        }
        // In the containerd store, only the archive has the id.
        PushSource::Engine(engine_id, _) => (engine.save_image(&engine_id)?, None),
        PushSource::Upload(upload, base) => {
            // An upload without a base can be any archive, also one with further images.
            if let Some(base) = &base {
                image.upload = KeptUpload::new(base.known_layers);
            }

            let packed = upload_archive(upload).inspect_ok(|part| {
                image.uploaded_bytes += part.len() as u64;
                image.upload.append(part);
                traffic::RECEIVED.add(part.len());
            });
            (decompress(packed.boxed()), base)
        }
    };

    let archive = archive
        .inspect_ok(|part| progress.send_modify(|progress| progress.bytes += part.len() as u64));
    // `None` means that no id is expected: the archive itself determines it.
    let loaded = engine
        .load_image(name, None, archive.boxed(), MAX_UPLOAD_BYTES, base.as_ref())
        .await;

    // The omitted layers may be the cause, so the client should upload the whole image.
    if loaded.is_err() && base.is_some() {
        progress.send_modify(|progress| progress.needs_all_layers = true);
    }

    Ok(StoredImage {
        id: loaded?,
        ..image
    })
}

/// Returns the client's archive. The client's engine may take long to produce the first part.
fn upload_archive(upload: Upload) -> ImageArchive<'static> {
    let start = (upload, peer_model::limits::PULL_TIMEOUT);
    let parts = stream::try_unfold(start, |(mut upload, max_wait)| async move {
        let received = match timeout(max_wait, upload.try_next()).await {
            Ok(received) => received,
            Err(elapsed) => Err(io::Error::other(elapsed)),
        };

        let part = received
            .map_err(|error| ImageError::Transfer(format!("the upload failed: {error}")))?;
        Ok(part.map(|part| (part, (upload, RECEIVE_TIMEOUT))))
    });
    parts.boxed()
}
