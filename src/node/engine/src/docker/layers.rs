//! Finds the layers that a transfer of an image can omit.
//!
//! An engine identifies a layer together with all layers below it. Only a common prefix of two
//! images' diff ids can therefore be reused.

use super::{CALL_TIMEOUT, DockerEngine, lock, to_op_error};
use crate::images::archive::read_manifest;
use crate::images::oci::Blob;
use crate::images::{BaseImage, ImageArchive, ImageError, pack};
use bollard::query_parameters::{InspectImageOptions, ListImagesOptions};
use parking_lot::Mutex;
use peer_model::engine::OpError;
use peer_model::images::ImageRef;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

/// The number of local images that are compared. Each costs one request to the engine.
const MAX_CANDIDATES: usize = 32;
/// How long the search for a base may take. The sender waits 10 s for the response.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of images in the [`LayerBlobCache`].
const MAX_CACHED_IMAGES: usize = 64;

/// The layers of recently used images in the containerd store. The engine reports their digests only
/// in an export. An image's id is a digest of that list, so an entry is never outdated.
#[derive(Default)]
pub(super) struct LayerBlobCache {
    /// The engine's id and the layers of each image, newest first.
    images: Mutex<VecDeque<(String, Vec<Blob>)>>,
}

impl LayerBlobCache {
    pub fn insert(&self, engine_id: String, layers: Vec<Blob>) {
        let mut images = lock(&self.images);
        images.push_front((engine_id, layers));
        images.truncate(MAX_CACHED_IMAGES);
    }

    fn get(&self, engine_id: &str) -> Option<Vec<Blob>> {
        let images = lock(&self.images);
        let (_, layers) = images.iter().find(|(id, _)| id == engine_id)?;
        Some(layers.clone())
    }
}

fn common_prefix(first: &[String], second: &[String]) -> usize {
    let pairs = first.iter().zip(second);
    pairs.take_while(|(first, second)| first == second).count()
}

/// Returns whether one of `tags` has the repository of `image`, on any registry.
fn has_repository_of(tags: &[String], image: &str) -> bool {
    let image = ImageRef::parse(image).familiar();
    tags.iter()
        .any(|tag| ImageRef::parse(tag).familiar().repository() == image.repository())
}

impl DockerEngine {
    /// Returns the diff ids of an image's layers, lowest first.
    pub async fn image_layers(&self, engine_id: &str) -> Result<Vec<String>, OpError> {
        let image = self
            .client(CALL_TIMEOUT)?
            .inspect_image(engine_id, None::<InspectImageOptions>)
            .await
            .map_err(|error| to_op_error(&error))?;

        Ok(image
            .root_fs
            .and_then(|root| root.layers)
            .unwrap_or_default())
    }

    /// Returns the layers of an image in the containerd store. Exports it unless they are cached.
    pub(super) async fn layer_blobs(&self, engine_id: &str) -> Result<Vec<Blob>, ImageError> {
        let cache = &self.inner.layer_blobs;
        if let Some(layers) = cache.get(engine_id) {
            // The store deletes the blobs with their last image.
            self.image_layers(engine_id).await?;
            return Ok(layers);
        }

        let layers = read_manifest(self.save_image(engine_id)?).await?.layers;
        cache.insert(engine_id.to_owned(), layers.clone());
        Ok(layers)
    }

    /// Returns the local image that has the longest prefix of `layers`, which are the diff ids of
    /// `image`. A failed or slow search only makes the transfer larger, so it is no error.
    pub async fn find_base(&self, image: &str, layers: &[String]) -> Option<BaseImage> {
        if layers.is_empty() {
            return None;
        }

        let mut best = None;
        let searching = self.search_base(image, layers, &mut best);
        if let Ok(Err(error)) = tokio::time::timeout(SEARCH_TIMEOUT, searching).await {
            tracing::debug!(image, %error, "cannot search for the known layers of an image");
        }
        best
    }

    /// Returns true if the image `engine_id` is a version of `image`.
    pub async fn is_version_of(&self, engine_id: &str, image: &str) -> bool {
        let Ok(client) = self.client(CALL_TIMEOUT) else {
            return false;
        };

        let inspected = client
            .inspect_image(engine_id, None::<InspectImageOptions>)
            .await;
        inspected.is_ok_and(|found| has_repository_of(&found.repo_tags.unwrap_or_default(), image))
    }

    async fn search_base(
        &self,
        image: &str,
        layers: &[String],
        best: &mut Option<BaseImage>,
    ) -> Result<(), OpError> {
        let mut candidates = self
            .client(CALL_TIMEOUT)?
            .list_images(None::<ListImagesOptions>)
            .await
            .map_err(|error| to_op_error(&error))?;

        // The latest version of the same image is the most likely base. One whose blobs are known
        // spares the containerd store an export.
        candidates.sort_by_cached_key(|candidate| {
            Reverse((
                has_repository_of(&candidate.repo_tags, image),
                self.inner.layer_blobs.get(&candidate.id).is_some(),
                candidate.created,
            ))
        });
        candidates.truncate(MAX_CANDIDATES);

        let mut most_layers = 0;
        for candidate in candidates {
            // The image may have been removed since the list.
            let Ok(own_layers) = self.image_layers(&candidate.id).await else {
                continue;
            };

            let known_layers = common_prefix(&own_layers, layers);
            if known_layers > most_layers {
                most_layers = known_layers;
                *best = Some(BaseImage {
                    engine_id: candidate.id,
                    known_layers,
                });
            }
            if most_layers == layers.len() {
                break;
            }
        }

        Ok(())
    }

    /// Returns the compressed archive of an image, without its first `known_layers`.
    pub fn pack_image(
        &self,
        engine_id: &str,
        known_layers: usize,
    ) -> Result<ImageArchive<'static>, ImageError> {
        let engine = self.clone();
        let engine_id = engine_id.to_owned();
        pack(move || Ok(engine.save_image(&engine_id)?), known_layers)
    }
}
