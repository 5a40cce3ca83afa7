//! Finds and saves the engine's images, and fetches images from other nodes.
//! `load` stores a received one. See also [`crate::images`].
//!
//! - A *pinned* reference has a digest.
//! - A *copy* is an image that came from a push or from another node. The engine has it under a
//!   *local tag*, which is derived from its digest.
//! - Nodes exchange an image that has only a tag under a *tag alias*: a reference whose digest is
//!   derived from the name and the tag.

mod load;

use super::pull::local_name;
use super::{CALL_TIMEOUT, DockerEngine, lock, status, to_op_error};
use crate::images::{ImageArchive, ImageDetails, ImageError, PeerImages};
use crate::refused;
use bollard::models::{ImageInspect, SystemInfo};
use bollard::query_parameters::{ExportImageOptions, InspectImageOptions, TagImageOptionsBuilder};
use futures_util::{StreamExt, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use peer_model::engine::OpError;
use peer_model::images::ImageRef;
use peer_model::limits::PULL_TIMEOUT;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How often a kept image is marked as used. It is much shorter than the cleanup's idle time.
const KEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The link to the other nodes, and the fetches in progress.
#[derive(Default)]
pub(super) struct PeerFetches {
    /// The reference is weak, because the implementation owns a handle of this engine.
    peers: Mutex<Option<Weak<dyn PeerImages>>>,
    /// The latest report of each fetch, by the reference in the spec.
    progress: Mutex<BTreeMap<String, String>>,
}

impl PeerFetches {
    fn peers(&self) -> Option<Arc<dyn PeerImages>> {
        lock(&self.peers).as_ref()?.upgrade()
    }

    pub fn progress(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        lock(&self.progress)
    }
}

/// Removes the progress of a fetch when it ends or is cancelled.
struct ProgressGuard<'a> {
    fetches: &'a PeerFetches,
    image: &'a str,
}

impl Drop for ProgressGuard<'_> {
    fn drop(&mut self) {
        self.fetches.progress().remove(self.image);
    }
}

/// Returns the local tag for a pinned reference. Unlike `tag_of_copy`, it fails for a bare tag.
fn local_tag(pinned: &str) -> Result<String, OpError> {
    ImageRef::parse(pinned)
        .local_tag()
        .ok_or_else(|| refused(format!("image {pinned} has no SHA-256 digest")))
}

/// Returns the tag under which the engine has `image` if it came from another node.
pub(super) fn tag_of_copy(image: &str) -> Option<String> {
    let reference = ImageRef::parse(image);
    if reference.digest.is_some() {
        return reference.local_tag();
    }

    ImageRef::parse(&reference.tag_alias()).local_tag()
}

/// Returns whether the engine uses the containerd image store instead of the classic one.
pub(super) fn uses_containerd_store(info: &SystemInfo) -> bool {
    info.driver_status
        .iter()
        .flatten()
        .flatten()
        .any(|text| text.contains("snapshotter"))
}

impl DockerEngine {
    /// Lets pulls use the images of other nodes for as long as `peers` exists.
    pub fn use_peer_images(&self, peers: Weak<dyn PeerImages>) {
        *lock(&self.inner.fetches.peers) = Some(peers);
    }

    /// Returns the engine's operating system and architecture, in the spelling of images.
    pub async fn image_platform(&self) -> Result<(String, String), OpError> {
        let version = self
            .client(CALL_TIMEOUT)?
            .version()
            .await
            .map_err(|error| to_op_error(&error))?;
        Ok((
            version.os.unwrap_or_default(),
            version.arch.unwrap_or_default(),
        ))
    }

    /// Returns the engine's own id of a pinned image with its details, if the engine has the image.
    pub async fn find_image(
        &self,
        pinned: &str,
    ) -> Result<Option<(String, ImageDetails)>, OpError> {
        let Some(image) = self.inspect_pinned(pinned).await? else {
            return Ok(None);
        };

        let info = self.system_info().await?;
        let uses_containerd = uses_containerd_store(&info);

        let details = ImageDetails {
            // Other nodes verify an archive against this id, which must be the digest of the
            // image's config. The containerd store uses another digest as the id.
            id: image.id.clone().filter(|_| !uses_containerd),
            size: u64::try_from(image.size.unwrap_or(0)).unwrap_or(0),
            os: image.os.unwrap_or_default(),
            arch: image.architecture.unwrap_or_default(),
        };
        Ok(image.id.map(|engine_id| (engine_id, details)))
    }

    /// Looks for an image that was pulled, copied or built, in this order.
    async fn inspect_pinned(&self, pinned: &str) -> Result<Option<ImageInspect>, OpError> {
        let image = ImageRef::parse(pinned);
        let names = if image.is_tag_alias() {
            // A copy may be outdated, so only the original counts.
            vec![
                ImageRef {
                    digest: None,
                    ..image
                }
                .to_string(),
            ]
        } else {
            vec![
                local_name(image),
                local_tag(pinned)?,
                // The bare digest, which is the id of an image that was built here.
                image.version().to_owned(),
            ]
        };

        for name in names {
            match self
                .client(CALL_TIMEOUT)?
                .inspect_image(&name, None::<InspectImageOptions>)
                .await
            {
                Ok(image) => return Ok(Some(image)),
                Err(error) if matches!(status(&error), Some(400 | 404)) => {}
                Err(error) => return Err(to_op_error(&error)),
            }
        }
        Ok(None)
    }

    /// Gives a pinned image its local tag. Returns false if the engine does not have the image.
    pub async fn tag_if_present(&self, pinned: &str) -> Result<bool, OpError> {
        self.tag_as(pinned, pinned).await
    }

    /// Gives the pinned image `source` the local tag of `pinned`, which has the same digest. Returns
    /// false if the engine does not have `source`.
    pub async fn tag_as(&self, source: &str, pinned: &str) -> Result<bool, OpError> {
        let Some(ImageInspect {
            id: Some(id),
            repo_tags,
            ..
        }) = self.inspect_pinned(source).await?
        else {
            return Ok(false);
        };

        let tag = local_tag(pinned)?;
        self.mark_image_used(pinned).await;
        if repo_tags.is_some_and(|tags| tags.contains(&tag)) {
            return Ok(true);
        }

        // The ledger records the new tag like a download.
        let download = self.begin_download().await;
        let parts = ImageRef::parse(&tag);
        let options = TagImageOptionsBuilder::default()
            .repo(parts.name)
            .tag(parts.version())
            .build();
        self.client(CALL_TIMEOUT)?
            .tag_image(&id, Some(options))
            .await
            .map_err(|error| to_op_error(&error))?;
        self.finish_download(download, &tag, pinned).await;
        Ok(true)
    }

    /// Keeps the cleanup from removing a pinned image while `work` runs, and shortly afterwards.
    pub async fn keep_image_during<T>(&self, pinned: &str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            self.mark_image_used(pinned).await;
            if let Ok(output) = tokio::time::timeout(KEEP_INTERVAL, &mut work).await {
                return output;
            }
        }
    }

    /// Returns the archive of an image. `engine_id` is from [`Self::find_image`]. The engine may
    /// copy the whole image to its disk before it sends the first part.
    pub fn save_image(&self, engine_id: &str) -> Result<ImageArchive<'static>, OpError> {
        let parts = self
            .client(PULL_TIMEOUT)?
            .export_image(engine_id, None::<ExportImageOptions>);
        Ok(parts.map_err(|error| to_op_error(&error).into()).boxed())
    }

    /// Returns `image` with a digest, if it refers to an image that was pushed to the cluster.
    pub(super) async fn pin_pushed(&self, image: &str) -> Option<String> {
        self.inner.fetches.peers()?.pin_pushed(image).await
    }

    /// Returns the reference to use for a spec's image. A pushed name means its latest push.
    pub(super) async fn resolve_image(&self, image: &str) -> String {
        if ImageRef::parse(image).digest.is_some() {
            return image.to_owned();
        }

        let pinned = self.pin_pushed(image).await;
        pinned.unwrap_or_else(|| image.to_owned())
    }

    /// Gets a copy of an image that has only a tag. The sources are, in this order:
    ///
    /// 1. A node that has the tag itself, because the image may have been rebuilt there.
    /// 2. An earlier copy on this node.
    /// 3. A copy on another node.
    pub(super) async fn fetch_tag_from_peers(&self, image: &str) -> Result<(), ImageError> {
        let alias = ImageRef::parse(image).tag_alias();
        self.mark_image_used(&alias).await;

        match self.fetch_from_peers(image, &alias).await {
            Err(ImageError::NoSource) => {}
            result => return result,
        }
        if self.has_image(&local_tag(&alias)?).await? {
            return Ok(());
        }

        // No node has the tag itself, so request a copy. An alias has the form `NAME:TAG@DIGEST`,
        // and a node responds to it only with the original. It responds to `NAME@DIGEST` with its
        // copy.
        let copy = ImageRef::parse(&alias).without_tag().to_string();
        self.fetch_from_peers(image, &copy).await
    }

    /// Returns true if the engine has a spec's image, or a copy of it.
    pub async fn has_image_or_copy(&self, image: &str) -> Result<bool, OpError> {
        let resolved = self.resolve_image(image).await;
        if let Some(copy) = tag_of_copy(&resolved)
            && self.has_image(&copy).await?
        {
            return Ok(true);
        }

        self.has_image(&local_name(ImageRef::parse(&resolved)))
            .await
    }

    /// Ensures that the engine has a spec's image, although no local task needs it. Unlike a task's
    /// pull, this never moves a tag. `auth` is the `X-Registry-Auth` header.
    pub async fn ensure_spare_image(
        &self,
        image: &str,
        auth: Option<String>,
    ) -> Result<(), OpError> {
        let resolved = self.resolve_image(image).await;
        let reference = ImageRef::parse(&resolved);

        if reference.digest.is_none() {
            if self.has_image(&local_name(reference)).await? {
                return Ok(());
            }
            if self.fetch_tag_from_peers(image).await.is_ok() {
                return Ok(());
            }
        }

        self.pull(image, auth).await
    }

    /// Loads `pinned` from another node. `image` is the reference in the spec.
    pub(super) async fn fetch_from_peers(
        &self,
        image: &str,
        pinned: &str,
    ) -> Result<(), ImageError> {
        let fetches = &self.inner.fetches;
        let peers = fetches.peers().ok_or(ImageError::NoSource)?;

        let _guard = ProgressGuard { fetches, image };
        let report = |text| {
            fetches.progress().insert(image.to_owned(), text);
        };
        peers.fetch(pinned, &report).await
    }
}
