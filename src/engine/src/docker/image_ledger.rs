//! The ledger of the images that this agent has downloaded. Only those may be removed by a cleanup.
//!
//! Invariant: an image is listed only if the engine did not have it before the agent's download, and
//! a name is listed only if that download created it.
//!
//! An entry is written after the download. An agent that is killed in between therefore keeps one
//! image too many. An entry written in advance could claim an image that a user pulls later.

use super::{CALL_TIMEOUT, DockerEngine, status, to_op_error};
use bollard::query_parameters::ListImagesOptionsBuilder;
use peer_io_util::clock::wall;
use peer_model::engine::OpError;
use peer_model::image::ImageRef;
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
        match ImageRef::parse(reference).digest {
            Some(digest) => {
                self.digests.contains(digest)
                    || self
                        .names
                        .iter()
                        .any(|n| ImageRef::parse(n).digest == Some(digest))
            }
            None => self
                .names
                .iter()
                .any(|name| !name.contains('@') && is_created_by(name, reference)),
        }
    }
}

/// Returns whether a download of `reference` creates `name`. A pull by tag also creates a digest
/// reference, but a pull by digest creates no tag.
fn is_created_by(name: &str, reference: &str) -> bool {
    let (name, reference) = (
        ImageRef::parse(name).familiar(),
        ImageRef::parse(reference).familiar(),
    );
    name.name == reference.name && (name.digest.is_some() || name.version() == reference.version())
}

impl ImageLedger {
    /// Returns whether `name` is a tag of an image that this agent did not download under that tag.
    fn is_foreign_tag(&self, name: &str, present: &ImageNames) -> bool {
        let is_own = |id: &String, tag: &String| {
            self.images
                .get(id)
                .is_some_and(|image| image.names.contains(tag))
        };
        let is_same = |tag: &String| !tag.contains('@') && is_created_by(tag, name);
        present
            .iter()
            .any(|(id, names)| names.iter().any(|tag| is_same(tag) && !is_own(id, tag)))
    }

    /// Records that a download of `local_name` has left the image `id` with `names`.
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
        // A user has removed these images, and may download them again.
        self.images
            .retain(|id, image| before.contains_key(id) || image.last_used >= download.started);
        self.is_dirty = true;
        // A user's tag stays the user's when a pull moves it to a newer image.
        if self.is_foreign_tag(local_name, before)
            || before.contains_key(id) && !self.images.contains_key(id)
        {
            return;
        }
        let is_new = |name: &&String| before.get(id).is_none_or(|old| !old.contains(*name));
        let entry = self.images.entry(id.to_owned()).or_default();
        entry.names.extend(
            names
                .iter()
                .filter(is_new)
                .filter(|name| is_created_by(name, local_name))
                .cloned(),
        );
        entry
            .digests
            .extend(ImageRef::parse(image).digest.map(str::to_owned));
        entry.last_used = wall();
    }

    /// Writes the entries durably if they have changed. After a failure, the next call tries again.
    pub async fn save(&mut self) -> io::Result<()> {
        let Some(path) = self.path.clone().filter(|_| self.is_dirty) else {
            return Ok(());
        };
        let bytes = serde_json::to_vec(&self.images)?;
        tokio::task::spawn_blocking(move || replace_file(&path, &bytes)).await??;
        self.is_dirty = false;
        Ok(())
    }
}

fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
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
    path.parent()
        .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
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
                let path = path.display();
                tracing::warn!(%path, %error, "cannot read the list of downloaded images; they will not be removed");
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
        let ImageLedger {
            images, is_dirty, ..
        } = &mut *self.inner.ledger.lock().await;
        for entry in images.values_mut().filter(|entry| entry.matches(image)) {
            (entry.last_used, *is_dirty) = (wall(), true);
        }
    }

    /// Notes which images the engine has. Call this before a pull or a load.
    pub(super) async fn begin_download(&self) -> Download {
        let (started, is_recording) = (wall(), self.inner.ledger.lock().await.path.is_some());
        let before = if is_recording {
            self.list_image_names().await.map(Some)
        } else {
            Ok(None)
        };
        let warn = |error: &OpError| tracing::warn!(%error, "cannot list the images; a cleanup will keep the next one");
        Download {
            started,
            before: before.inspect_err(warn).ok().flatten(),
        }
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
            tracing::warn!(image, %error, "cannot save the list of downloaded images; retrying later");
        }
    }

    pub(super) async fn list_image_names(&self) -> Result<ImageNames, OpError> {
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
        match self.client(CALL_TIMEOUT)?.inspect_image(image).await {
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
        let (engine, path) = (
            DockerEngine::new(dir.path().join("s")),
            dir.path().join("images.json"),
        );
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
