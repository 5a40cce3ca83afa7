//! The ledger of the images that this agent has downloaded. Only those may be removed by a cleanup.
//!
//! Invariant: an image is listed only if the engine did not have it before the agent's download. A
//! *name* (a tag or a digest reference) is listed only if that download created it.
//!
//! There is one exception. The agent adds its own tag to a [copy](super::images). If the user
//! already had that image, it is listed too, because the agent's tag would otherwise keep every old
//! build from being pruned.
//!
//! An entry is written after the download. An agent that is killed in between therefore keeps one
//! image too many. An entry written in advance could make the cleanup remove an image that a user
//! pulls later.

use super::{CALL_TIMEOUT, DockerEngine, status, to_op_error};
use bollard::query_parameters::{InspectImageOptions, ListImagesOptionsBuilder};
use peer_io_util::clock::wall;
use peer_model::engine::OpError;
use peer_model::images::{ImageRef, LOCAL_REGISTRY};
use peer_model::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The tags and digest references of each image in the engine, by image id.
pub(super) type ImageNames = BTreeMap<String, BTreeSet<String>>;

/// The downloaded images, and the file that stores them.
#[derive(Default)]
pub(super) struct ImageLedger {
    /// Without a file, no download is recorded.
    path: Option<PathBuf>,
    /// The entries by image id.
    pub images: BTreeMap<String, DownloadedImage>,
    /// Whether `images` differs from the file.
    pub is_dirty: bool,
}

/// An entry of the ledger. Later releases may add fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DownloadedImage {
    /// The tags and digest references that the downloads created, as the engine spells them.
    pub names: BTreeSet<String>,
    /// The digests with which specs have referred to the image.
    pub digests: BTreeSet<String>,
    /// When a task last needed the image.
    pub last_used: WallTime,
}

/// The state of the engine before a download.
pub(super) struct Download {
    started: WallTime,
    /// `None` if the download must not be recorded.
    before: Option<ImageNames>,
}

impl DownloadedImage {
    /// Returns whether `reference` has one of the image's digests, or else one of its tags.
    pub fn matches(&self, reference: &str) -> bool {
        let Some(digest) = ImageRef::parse(reference).digest else {
            return self
                .names
                .iter()
                .any(|name| is_tag_created_by(name, reference));
        };

        let has_digest_name = self
            .names
            .iter()
            .any(|name| ImageRef::parse(name).digest == Some(digest));
        has_digest_name || self.digests.contains(digest)
    }
}

/// Returns whether a download of `reference` creates `name`. A pull by tag also creates a digest
/// reference, but a pull by digest creates no tag.
fn is_created_by(name: &str, reference: &str) -> bool {
    let name = ImageRef::parse(name).familiar();
    let reference = ImageRef::parse(reference).familiar();
    name.name == reference.name && (name.digest.is_some() || name.version() == reference.version())
}

/// Returns whether `name` is a tag, and a download of `reference` creates it.
fn is_tag_created_by(name: &str, reference: &str) -> bool {
    !name.contains('@') && is_created_by(name, reference)
}

/// Returns whether `name` is a tag that only an agent creates.
pub(super) fn is_tag_of_copy(name: &str) -> bool {
    name.split('/').next() == Some(LOCAL_REGISTRY)
}

impl ImageLedger {
    /// Returns whether the tag `name` belongs to a user: one of the `present` images has that tag,
    /// but the ledger does not list the tag for that image.
    fn is_foreign_tag(&self, name: &str, present: &ImageNames) -> bool {
        present.iter().any(|(id, tags)| {
            tags.iter()
                .any(|tag| is_tag_created_by(tag, name) && !self.has_name(id, tag))
        })
    }

    fn has_name(&self, id: &str, name: &str) -> bool {
        self.images
            .get(id)
            .is_some_and(|image| image.names.contains(name))
    }

    /// Records a download of the spec's `image`, which the engine has stored under `local_name`.
    /// `id` and `names` describe the stored image afterwards. Images and tags that a user had
    /// before the download are not recorded, except for the tag of a copy.
    fn record(
        &mut self,
        download: &Download,
        id: &str,
        names: &BTreeSet<String>,
        local_name: &str,
        image: &str,
    ) {
        let Some(before) = &download.before else {
            return;
        };

        // Drop the entries of the images that the engine lacked before this download. A user has
        // removed them, and would own them after pulling them again. An entry that was used since
        // the download began stays, because a concurrent download may have added it.
        self.images
            .retain(|id, image| before.contains_key(id) || image.last_used >= download.started);
        self.is_dirty = true;

        // A user's tag stays the user's when a pull moves it to a newer image.
        if self.is_foreign_tag(local_name, before) {
            return;
        }
        let is_users_image = before.contains_key(id) && !self.images.contains_key(id);
        if is_users_image && !is_tag_of_copy(local_name) {
            return;
        }

        let entry = self.images.entry(id.to_owned()).or_default();
        for name in names {
            let existed = before.get(id).is_some_and(|old| old.contains(name));
            if !existed && is_created_by(name, local_name) {
                entry.names.insert(name.clone());
            }
        }
        if let Some(digest) = ImageRef::parse(image).digest {
            entry.digests.insert(digest.to_owned());
        }
        entry.last_used = wall();
    }

    /// Writes the entries durably if they have changed. After a failure, the next call tries again.
    pub async fn save(&mut self) -> io::Result<()> {
        if !self.is_dirty {
            return Ok(());
        }
        let Some(path) = self.path.clone() else {
            return Ok(());
        };

        let bytes = serde_json::to_vec(&self.images)?;
        tokio::task::spawn_blocking(move || replace_file(&path, &bytes)).await??;
        self.is_dirty = false;
        Ok(())
    }
}

/// Replaces the file at `path` atomically and durably.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("json.new");
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;

    file.write_all(bytes)?;
    file.sync_all()?;

    fs::rename(&temporary, path)?;
    if let Some(dir) = path.parent() {
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

/// Returns an image's tags and digest references, without the placeholders of older engines.
fn real_names(tags: Vec<String>, digests: Vec<String>) -> BTreeSet<String> {
    tags.into_iter()
        .chain(digests)
        .filter(|name| !name.starts_with("<none>"))
        .collect()
}

impl DockerEngine {
    /// Loads the ledger of downloaded images from `path`, and records later downloads there. If the
    /// file cannot be read, a new ledger replaces it, and the earlier images are never removed.
    pub async fn open_image_ledger(&self, path: PathBuf) {
        let images = match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(images) => images,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "cannot read the list of downloaded images; they will not be removed"
                );
                BTreeMap::new()
            }
        };

        *self.inner.ledger.lock().await = ImageLedger {
            path: Some(path),
            images,
            is_dirty: false,
        };
    }

    /// Records that a task needs `image`. If a cleanup is removing an image, this waits for it.
    pub(super) async fn mark_image_used(&self, image: &str) {
        let ledger = &mut *self.inner.ledger.lock().await;
        for entry in ledger.images.values_mut() {
            if entry.matches(image) {
                entry.last_used = wall();
                ledger.is_dirty = true;
            }
        }
    }

    /// Notes which images the engine has. Call this before a pull or a load.
    pub(super) async fn begin_download(&self) -> Download {
        let started = wall();
        let is_recording = self.inner.ledger.lock().await.path.is_some();
        if !is_recording {
            return Download {
                started,
                before: None,
            };
        }

        let before = match self.list_image_names().await {
            Ok(names) => Some(names),
            Err(error) => {
                tracing::warn!(%error, "cannot list the images; a cleanup will keep the next one");
                None
            }
        };
        Download { started, before }
    }

    /// Records a successful download. The engine now has the spec's `image` under `local_name`.
    pub(super) async fn finish_download(&self, download: Download, local_name: &str, image: &str) {
        if download.before.is_none() {
            return;
        }
        let Ok(Some((id, names))) = self.image_names(local_name).await else {
            return;
        };

        let mut ledger = self.inner.ledger.lock().await;
        ledger.record(&download, &id, &names, local_name, image);
        if let Err(error) = ledger.save().await {
            tracing::warn!(
                image,
                %error,
                "cannot save the list of downloaded images; retrying later"
            );
        }
    }

    async fn list_image_names(&self) -> Result<ImageNames, OpError> {
        let options = ListImagesOptionsBuilder::default()
            .all(true)
            .digests(true)
            .build();
        let images = self
            .client(CALL_TIMEOUT)?
            .list_images(Some(options))
            .await
            .map_err(|e| to_op_error(&e))?;

        Ok(images
            .into_iter()
            .map(|image| (image.id, real_names(image.repo_tags, image.repo_digests)))
            .collect())
    }

    /// Returns the id and the names of an image, or `None` if the engine does not have it.
    pub(super) async fn image_names(
        &self,
        image: &str,
    ) -> Result<Option<(String, BTreeSet<String>)>, OpError> {
        match self
            .client(CALL_TIMEOUT)?
            .inspect_image(image, None::<InspectImageOptions>)
            .await
        {
            Ok(image) => {
                let names = real_names(
                    image.repo_tags.unwrap_or_default(),
                    image.repo_digests.unwrap_or_default(),
                );
                Ok(image.id.map(|id| (id, names)))
            }
            Err(error) if matches!(status(&error), Some(400 | 404)) => Ok(None),
            Err(error) => Err(to_op_error(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn download(
        ledger: &mut ImageLedger,
        before: &[(&str, &[&str])],
        reference: &str,
        id: &str,
        names: &[&str],
    ) {
        let before = Some(
            before
                .iter()
                .map(|(id, names)| ((*id).to_owned(), set(names)))
                .collect(),
        );
        ledger.record(
            &Download {
                started: WallTime(u64::MAX),
                before,
            },
            id,
            &set(names),
            reference,
            reference,
        );
    }

    #[test]
    fn image_or_tag_that_existed_before_is_not_recorded() {
        let mut ledger = ImageLedger::default();
        download(
            &mut ledger,
            &[("1", &[])],
            "app@sha256:a",
            "1",
            &["app@sha256:a"],
        );
        download(
            &mut ledger,
            &[("1", &["app:latest"])],
            "app:latest",
            "2",
            &["app:latest", "app@sha256:b"],
        );
        assert_eq!(ledger.images, BTreeMap::new());
    }

    #[test]
    fn local_build_is_recorded_with_only_the_tag_of_its_push() {
        let mut ledger = ImageLedger::default();
        let tag = "peer.internal/app:1";
        download(
            &mut ledger,
            &[("1", &["app:latest"])],
            tag,
            "1",
            &["app:latest", tag],
        );

        assert_eq!(ledger.images["1"].names, set(&[tag]));
    }

    #[test]
    fn download_claims_only_the_names_that_it_creates() {
        let mut ledger = ImageLedger::default();
        download(
            &mut ledger,
            &[],
            "docker.io/library/app@sha256:a",
            "1",
            &["app:v1", "app@sha256:a", "my@sha256:a"],
        );
        assert_eq!(ledger.images["1"].names, set(&["app@sha256:a"]));
        download(
            &mut ledger,
            &[("1", &["app:v1", "app@sha256:a"])],
            "app:v1",
            "1",
            &["app:v1", "app@sha256:a"],
        );
        assert_eq!(ledger.images["1"].names, set(&["app@sha256:a"]));
        assert!(
            ledger.images["1"].matches("app:v1@sha256:a") && !ledger.images["1"].matches("app:v1")
        );
    }

    #[test]
    fn own_tag_follows_a_newer_image_and_removed_image_is_forgotten() {
        let mut ledger = ImageLedger::default();
        download(&mut ledger, &[], "app:v1", "1", &["app:v1", "app@sha256:a"]);
        download(
            &mut ledger,
            &[("1", &["app:v1", "app@sha256:a"])],
            "app:v1",
            "2",
            &["app:v1", "app@sha256:b"],
        );
        assert_eq!(ledger.images["2"].names, set(&["app:v1", "app@sha256:b"]));
        download(&mut ledger, &[("2", &["app:v1"])], "db:v1", "3", &["db:v1"]);
        assert_eq!(ledger.images.keys().collect::<Vec<_>>(), ["2", "3"]);
    }

    #[tokio::test]
    async fn ledger_survives_a_restart_and_a_corrupt_file_claims_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let engine = DockerEngine::new(dir.path().join("s"));
        let path = dir.path().join("images.json");
        let mut ledger = ImageLedger {
            path: Some(path.clone()),
            ..ImageLedger::default()
        };
        download(&mut ledger, &[], "app:v1", "1", &["app:v1"]);
        ledger.save().await.unwrap();
        engine.open_image_ledger(path.clone()).await;
        assert_eq!(engine.inner.ledger.lock().await.images, ledger.images);
        fs::write(&path, "{").unwrap();
        engine.open_image_ledger(path).await;
        assert!(engine.inner.ledger.lock().await.images.is_empty());
    }
}
