//! Removal of the unused images that this agent downloaded. The [ledger](super::image_ledger) lists
//! them.
//!
//! An image is removed only if all of its names are in the ledger. The agent removes those names
//! one by one, without force, and the engine deletes the image with its last name. A tag that a
//! user adds at the same moment therefore survives, and keeps the image.
//!
//! On a node that builds, the build cache also holds the layers of a pushed image. Removing the
//! image frees nothing unless that part of the cache goes with it.

mod root;

use super::image_ledger::{DownloadedImage, is_tag_of_copy};
use super::{CALL_TIMEOUT, DockerEngine, lock, status, to_op_error};
use crate::refused;
use bollard::query_parameters::{PruneBuildOptions, RemoveImageOptionsBuilder};
use peer_io_util::clock::wall;
use peer_model::engine::OpError;
use peer_model::nodes::disk::DiskSpace;
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

pub use root::{DiskSpaceError, EngineRoot, measure_file_system};

/// An image is kept for this long after a task needed it, because its container may not exist yet.
/// It exceeds the time for which the result of a pull is cached.
const MIN_IDLE: Duration = Duration::from_secs(15);

/// A copy from another node or from a push is removed after this time without use, even if the disk
/// has enough space.
const MAX_COPY_IDLE: Duration = Duration::from_secs(24 * 60 * 60);

/// How long the agent tries to make room after an image did not fit. It covers several cleanups.
const SHORTAGE_PERIOD: Duration = Duration::from_secs(60);

/// A download that has failed for lack of space.
///
/// A large image may need more than the thresholds keep free. The engine deletes a failed download
/// and does not report its size, so each failure doubles the free space.
#[derive(Debug)]
pub(super) struct Shortage {
    failed_at: Instant,
    /// The free space that ends the shortage. The first measurement after the failure sets it.
    goal_bytes: Option<u64>,
    /// Stays true when the next download uses the space that was freed for it.
    has_ended: bool,
}

impl Shortage {
    fn new() -> Self {
        Self {
            failed_at: Instant::now(),
            goal_bytes: None,
            has_ended: false,
        }
    }

    /// Records a measurement of the free space, and returns whether more is needed.
    fn observe(&mut self, available_bytes: u64) -> bool {
        let doubled = available_bytes.saturating_mul(2);
        let goal_bytes = *self.goal_bytes.get_or_insert(doubled);

        if available_bytes >= goal_bytes || self.failed_at.elapsed() >= SHORTAGE_PERIOD {
            self.has_ended = true;
        }
        !self.has_ended
    }
}

/// Returns whether a task needed the image shortly before `started`, or since then.
fn is_recent(image: &DownloadedImage, started: WallTime) -> bool {
    // A time in the future is from before the clock was set back.
    started.since(image.last_used) < MIN_IDLE && image.last_used.since(wall()) < MIN_IDLE
}

/// Returns whether an image has only the tags of copies, and no task has needed it for long.
fn is_expired_copy(image: &DownloadedImage, now: WallTime) -> bool {
    is_copy(&image.names) && now.since(image.last_used) >= MAX_COPY_IDLE
}

/// Returns whether an image with these names came from a push or from another node.
fn is_copy(names: &BTreeSet<String>) -> bool {
    !names.is_empty() && names.iter().all(|name| is_tag_of_copy(name))
}

impl DockerEngine {
    /// Records the current `space`, and returns whether unused images should be removed.
    pub fn needs_cleanup(&self, space: DiskSpace) -> bool {
        if let Some(shortage) = lock(&self.inner.shortage).as_mut()
            && shortage.observe(space.available_bytes)
        {
            return true;
        }

        space.needs_cleanup()
    }

    /// Causes a cleanup if a pull or a load has failed for lack of space.
    pub(super) fn record_download_result(&self, result: &Result<(), OpError>) {
        if let Err(error) = result
            && error.to_string().contains("no space left on device")
        {
            *lock(&self.inner.shortage) = Some(Shortage::new());
        }
    }

    /// Saves the changes of the ledger of downloaded images, such as the times of their last use.
    pub async fn save_image_ledger(&self) -> io::Result<()> {
        self.inner.ledger.lock().await.save().await
    }

    /// Removes unused images that this agent downloaded, least recently used first, until the file
    /// system of `root` has enough space. `kept` has the references of the images that must stay.
    ///
    /// An expired copy is removed even if there is enough space. Without a `root`, only expired
    /// copies are removed.
    pub async fn remove_unused_images(
        &self,
        root: Option<&EngineRoot>,
        kept: &BTreeSet<String>,
    ) -> Result<(), OpError> {
        let started = wall();
        let downloaded = self.inner.ledger.lock().await.images.clone();
        let mut candidates = Vec::from_iter(downloaded);

        // Only the engine can resolve a tag, because it may have moved to another image.
        let (pinned, tags): (Vec<&String>, Vec<&String>) =
            kept.iter().partition(|reference| reference.contains('@'));
        candidates.retain(|(_, image)| {
            !is_recent(image, started) && !pinned.iter().any(|kept| image.matches(kept))
        });
        if root.is_none() {
            candidates.retain(|(_, image)| is_expired_copy(image, started));
        }
        if candidates.is_empty() {
            return Ok(());
        }

        let mut in_use = self.images_of_containers().await?;
        for tag in tags {
            in_use.extend(self.images_under_tag(tag).await?);
        }

        candidates.sort_by_key(|(_, image)| image.last_used);
        for (id, image) in candidates.iter().filter(|(id, _)| !in_use.contains(id)) {
            if !self.lacks_space(root).await && !is_expired_copy(image, started) {
                continue;
            }

            let is_gone = self.remove_if_unneeded(id, started).await?;
            if is_gone && is_copy(&image.names) && self.lacks_space(root).await {
                self.prune_build_cache().await;
            }
        }
        Ok(())
    }

    /// Removes this node's copy of a pinned image, unless it was needed again after `deleted`. The
    /// image stays in the engine if it has another name. Fails while a container uses it.
    pub async fn remove_copy(&self, pinned: &str, deleted: WallTime) -> Result<(), OpError> {
        let Some(tag) = super::images::tag_of_copy(pinned) else {
            return Ok(());
        };

        // Pulls wait for this lock, so none of them finds an image that is about to be removed.
        let mut ledger = self.inner.ledger.lock().await;
        let Some((id, _)) = self.image_names(&tag).await? else {
            return Ok(());
        };
        let entry = ledger.images.get(&id);
        if entry.is_some_and(|image| image.last_used > deleted) {
            return Ok(());
        }

        let names = BTreeSet::from([tag]);
        if !self.remove_by_names(&id, &names).await? {
            return Err(refused(format!("a container uses image {pinned}")));
        }
        self.inner.pulls.invalidate(pinned);

        if let Some(mut image) = ledger.images.remove(&id) {
            image.names = &image.names - &names;
            if !image.names.is_empty() {
                ledger.images.insert(id, image);
            }
            ledger.is_dirty = true;
        }
        Ok(())
    }

    /// Returns the ids of the image that has `tag`, and of its copy from another node.
    async fn images_under_tag(&self, tag: &str) -> Result<Vec<String>, OpError> {
        let copy = super::images::tag_of_copy(tag);

        let mut ids = Vec::new();
        for name in [tag].into_iter().chain(copy.as_deref()) {
            if let Some((id, _)) = self.image_names(name).await? {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    /// Measures `root`, and returns whether it needs a cleanup.
    async fn lacks_space(&self, root: Option<&EngineRoot>) -> bool {
        let Some(root) = root else {
            return false;
        };

        let space = root.measure().await;
        space.is_ok_and(|space| self.needs_cleanup(space))
    }

    /// Removes the entries of BuildKit's cache that no image and no running build uses. A failure
    /// is only logged, because not every engine has that cache.
    async fn prune_build_cache(&self) {
        let Ok(client) = self.client(CALL_TIMEOUT) else {
            return;
        };

        match client.prune_build(None::<PruneBuildOptions>).await {
            Ok(pruned) => {
                if let Some(bytes @ 1..) = pruned.space_reclaimed {
                    tracing::info!(bytes, "removed unused build cache");
                }
            }
            Err(error) => tracing::debug!(%error, "cannot remove unused build cache"),
        }
    }

    /// Returns the image ids of all containers, including stopped ones and those of users.
    async fn images_of_containers(&self) -> Result<BTreeSet<String>, OpError> {
        let containers = self.list_containers(&[]).await?;

        Ok(containers
            .into_iter()
            .filter_map(|container| container.image_id)
            .collect())
    }

    /// Removes an image, unless a task has needed it since the cleanup `started` or a user has
    /// named it. Returns true if the image is gone.
    async fn remove_if_unneeded(&self, id: &str, started: WallTime) -> Result<bool, OpError> {
        // Pulls wait for this lock, so none of them finds an image that is about to be removed.
        let mut ledger = self.inner.ledger.lock().await;
        let Some(image) = ledger.images.get(id) else {
            return Ok(false);
        };
        if is_recent(image, started) {
            return Ok(false);
        }

        if let Some((_, names)) = self.image_names(id).await? {
            let has_name_from_user = !names.is_subset(&image.names);
            if has_name_from_user {
                return Ok(false);
            }

            let was_removed = self.remove_by_names(id, &names).await?;
            if !was_removed {
                return Ok(false);
            }
        }

        ledger.images.remove(id);
        ledger.is_dirty = true;
        Ok(true)
    }

    /// Removes each name of an image, or its id if it has none. Returns false if it is in use.
    async fn remove_by_names(&self, id: &str, names: &BTreeSet<String>) -> Result<bool, OpError> {
        let targets: Vec<&str> = if names.is_empty() {
            vec![id]
        } else {
            names.iter().map(String::as_str).collect()
        };

        for target in &targets {
            // The untagged parents of a pushed build are its steps in the classic builder's cache.
            // The engine keeps those that another image shares.
            let options = RemoveImageOptionsBuilder::default()
                .force(false)
                .noprune(!is_copy(names))
                .build();
            let client = self.client(CALL_TIMEOUT)?;
            match client.remove_image(target, Some(options), None).await {
                Ok(_) => {}
                // The engine removes a repository's digest references together with its last tag.
                Err(error) if status(&error) == Some(404) => {}
                // A new container or another image uses it.
                Err(error) if status(&error) == Some(409) => return Ok(false),
                Err(error) => return Err(to_op_error(&error)),
            }
        }

        tracing::info!(image = targets.first(), "removed an unused image");
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_ends_when_free_space_has_doubled() {
        let mut shortage = Shortage::new();

        assert!(shortage.observe(100));
        assert!(shortage.observe(199));
        assert!(!shortage.observe(200));

        // The download has succeeded.
        assert!(!shortage.observe(50));
    }

    #[test]
    fn only_copies_expire() {
        let is_expired = |name: &str, last_used: WallTime| {
            let image = DownloadedImage {
                names: [name.to_owned()].into(),
                last_used,
                ..DownloadedImage::default()
            };
            is_expired_copy(&image, wall())
        };

        assert!(is_expired("peer.internal/app:ab", WallTime(0)));
        assert!(!is_expired("peer.internal/app:ab", wall()));
        assert!(!is_expired("nginx:1", WallTime(0)));
    }
}
