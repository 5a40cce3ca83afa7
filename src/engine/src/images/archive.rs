//! Filter for image archives from untrusted sources.
//!
//! The archive of `docker save` names the images and the tags that `docker load` creates. The
//! engine therefore never receives the source's archive. The filter copies the content of its
//! regular files into a new archive under generated names, and appends its own manifest.
//!
//! Invariant: the new archive has a manifest only if the config has the expected digest. The engine
//! verifies every layer against that config. Without a manifest, the engine loads nothing.

use super::{ImageArchive, ImageError};
use futures_util::StreamExt;
use hyper::body::Bytes;
use ring::digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use tar::{EntryType, Header, PaxExtensions};
use tokio::sync::mpsc;

const BLOCK: usize = 512;
const MANIFEST: &str = "manifest.json";
/// An image has at most 127 layers, and its archive has up to four entries for each.
const MAX_ENTRIES: usize = 4_096;
/// The maximum size of the manifest and of an extended header, which are read into memory.
const MAX_METADATA_BYTES: u64 = 256 * 1024;
/// Larger files are not hashed, so they cannot be the config.
const MAX_CONFIG_BYTES: u64 = 8 * 1024 * 1024;

/// One image in `manifest.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManifestEntry {
    config: String,
    layers: Option<Vec<String>>,
    #[serde(skip_deserializing)]
    repo_tags: Vec<String>,
}

/// A file that was copied to the new archive.
#[derive(Clone)]
struct CopiedFile {
    name: String,
    /// `None` if the file is too large to be a config.
    digest: Option<String>,
}

/// The state of one copy.
pub(crate) struct ArchiveFilter<'a> {
    input: ImageArchive<'a>,
    /// The part of the latest chunk that has not been read.
    unread: Bytes,
    remaining_bytes: u64,
    output: mpsc::Sender<Bytes>,
    /// A random number in the name of each new file. The containerd store locks a file's name while
    /// it reads the file, so concurrent loads with equal names would block each other.
    load_id: u64,
    /// The copied files, by their names in the source's archive.
    files: BTreeMap<String, CopiedFile>,
    /// The targets of links. The engine stores a repeated layer as a link.
    links: BTreeMap<String, String>,
}

/// The files of the image in a complete archive, by their new names.
pub(crate) struct ImageFiles {
    /// The digest of the config.
    pub id: String,
    config: String,
    layers: Vec<String>,
}

fn invalid(reason: impl ToString) -> ImageError {
    ImageError::InvalidArchive(crate::truncate_message(&reason.to_string()))
}

/// Returns the error for a file that only the manifest names. The containerd store does not
/// download a layer that it has already unpacked, and later exports the image without its files.
/// See <https://github.com/moby/moby/issues/49473>.
fn missing_file_error(path: &str) -> ImageError {
    invalid(format!(
        "it lacks the file {path:?}; an engine with the containerd image store cannot export \
         some images that share layers with another image: push the image from another machine, \
         or use a registry"
    ))
}

/// Returns a path relative to the archive's root. The target of a link starts with `../`.
fn relative_path(path: &[u8]) -> String {
    String::from_utf8_lossy(path)
        .trim_start_matches("../")
        .trim_start_matches("./")
        .to_owned()
}

/// Returns the number of bytes between the end of a file and the next block.
fn padding(size: u64) -> usize {
    (size.wrapping_neg() % BLOCK as u64) as usize
}

/// Returns the size in the records of an extended header, if they contain one.
fn pax_size(records: &[u8]) -> Option<u64> {
    let record = PaxExtensions::new(records)
        .map_while(Result::ok)
        .find(|record| record.key() == Ok("size"))?;
    record.value().ok()?.parse().ok()
}

impl<'a> ArchiveFilter<'a> {
    /// Creates a filter that reads at most `max_bytes` of `input`.
    pub fn new(input: ImageArchive<'a>, max_bytes: u64, output: mpsc::Sender<Bytes>) -> Self {
        Self {
            input,
            unread: Bytes::new(),
            remaining_bytes: max_bytes,
            output,
            load_id: RandomState::new().hash_one(0_u8),
            files: BTreeMap::new(),
            links: BTreeMap::new(),
        }
    }

    /// Copies all files, and returns those of the archive's first image. Fails if `expected_id` is
    /// set and the image has another one.
    pub async fn copy_files(
        &mut self,
        expected_id: Option<&str>,
    ) -> Result<ImageFiles, ImageError> {
        let mut manifest: Option<Vec<u8>> = None;
        let mut extended_size = None;

        for index in 0..MAX_ENTRIES {
            let block = self.read_exact(BLOCK).await?;
            let is_end_marker = block.iter().all(|byte| *byte == 0);
            if is_end_marker {
                let manifest = manifest.ok_or_else(|| invalid("it has no manifest"))?;
                return self.select_image(&manifest, expected_id);
            }

            let header = Header::from_byte_slice(&block);
            let size = match extended_size.take() {
                Some(size) => size,
                None => header.entry_size().map_err(invalid)?,
            };
            let path = relative_path(&header.path_bytes());

            match header.entry_type() {
                EntryType::Regular if path == MANIFEST => {
                    manifest = Some(self.read_metadata(size).await?)
                }
                EntryType::Regular => {
                    let name = format!("{:x}-{index}.blob", self.load_id);
                    let file = self.copy_file(name, size).await?;
                    self.files.insert(path, file);
                }
                // The size of a layer over 8 GiB is in an extended header.
                EntryType::XHeader => {
                    let records = self.read_metadata(size).await?;
                    extended_size = pax_size(&records);
                }
                EntryType::Symlink | EntryType::Link if size == 0 => {
                    let target = header.link_name_bytes().unwrap_or_default();
                    self.links.insert(path, relative_path(&target));
                }
                EntryType::Directory if size == 0 => {}
                other => {
                    return Err(invalid(format!(
                        "it has an unexpected entry of the type {other:?}"
                    )));
                }
            }
        }

        Err(invalid(format!("it has more than {MAX_ENTRIES} entries")))
    }

    /// Ends the new archive with a manifest that gives the image this one tag.
    pub async fn finish(mut self, files: ImageFiles, tag: String) -> Result<(), ImageError> {
        let entry = ManifestEntry {
            config: files.config,
            layers: Some(files.layers),
            repo_tags: vec![tag],
        };
        let mut manifest = serde_json::to_vec(&[entry]).map_err(invalid)?;
        let size = manifest.len() as u64;
        self.write_header(MANIFEST, size).await?;

        // Two blocks of zeros end the archive.
        manifest.resize(manifest.len() + padding(size) + 2 * BLOCK, 0);
        self.write(manifest.into()).await
    }

    /// Finds the files of the first image in the source's `manifest`, and checks its id.
    fn select_image(
        &self,
        manifest: &[u8],
        expected_id: Option<&str>,
    ) -> Result<ImageFiles, ImageError> {
        let entries: Vec<ManifestEntry> = serde_json::from_slice(manifest).map_err(invalid)?;
        let entry = entries
            .into_iter()
            .next()
            .ok_or_else(|| invalid("it has no image"))?;

        let config = self.find_file(&entry.config)?;
        let id = config
            .digest
            .ok_or_else(|| invalid("the image's config is too large"))?;
        if let Some(expected) = expected_id
            && expected != id
        {
            return Err(invalid(format!(
                "it contains the image {id} instead of {expected}"
            )));
        }

        let mut layers = Vec::new();
        for path in entry.layers.unwrap_or_default() {
            layers.push(self.find_file(&path)?.name);
        }

        Ok(ImageFiles {
            id,
            config: config.name,
            layers,
        })
    }

    /// Returns the copy of the file at `path` in the source's archive. Follows one link.
    fn find_file(&self, path: &str) -> Result<CopiedFile, ImageError> {
        let target = self.links.get(path).map_or(path, String::as_str);
        self.files
            .get(target)
            .cloned()
            .ok_or_else(|| missing_file_error(path))
    }

    /// Copies the next `size` bytes to a file with this name in the new archive.
    async fn copy_file(&mut self, name: String, size: u64) -> Result<CopiedFile, ImageError> {
        self.write_header(&name, size).await?;

        let mut hasher = (size <= MAX_CONFIG_BYTES).then(|| digest::Context::new(&digest::SHA256));
        let mut remaining = size;
        while remaining > 0 {
            let part = self
                .read(usize::try_from(remaining).unwrap_or(usize::MAX))
                .await?;
            remaining -= part.len() as u64;
            if let Some(hasher) = &mut hasher {
                hasher.update(&part);
            }
            self.write(part).await?;
        }

        self.read_exact(padding(size)).await?;
        self.write(vec![0; padding(size)].into()).await?;

        Ok(CopiedFile {
            name,
            digest: hasher.map(|hasher| format!("sha256:{}", hex::encode(hasher.finish()))),
        })
    }

    async fn read_metadata(&mut self, size: u64) -> Result<Vec<u8>, ImageError> {
        if size > MAX_METADATA_BYTES {
            return Err(invalid(format!(
                "it has {size} bytes of metadata, more than {MAX_METADATA_BYTES}"
            )));
        }

        let data = self.read_exact(size as usize).await?;
        self.read_exact(padding(size)).await?;
        Ok(data)
    }

    async fn read_exact(&mut self, length: usize) -> Result<Vec<u8>, ImageError> {
        let mut data = Vec::with_capacity(length);
        while data.len() < length {
            let part = self.read(length - data.len()).await?;
            data.extend_from_slice(&part);
        }
        Ok(data)
    }

    /// Returns between 1 and `max_length` bytes.
    async fn read(&mut self, max_length: usize) -> Result<Bytes, ImageError> {
        while self.unread.is_empty() {
            let Some(chunk) = self.input.next().await else {
                return Err(invalid("it is incomplete"));
            };
            self.unread = chunk?;

            let remaining = self.remaining_bytes.checked_sub(self.unread.len() as u64);
            self.remaining_bytes =
                remaining.ok_or_else(|| invalid("it is much larger than the image"))?;
        }

        Ok(self.unread.split_to(max_length.min(self.unread.len())))
    }

    async fn write_header(&mut self, name: &str, size: u64) -> Result<(), ImageError> {
        let mut header = Header::new_gnu();
        header.set_path(name).map_err(invalid)?;
        header.set_entry_type(EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_cksum();

        self.write(Bytes::copy_from_slice(header.as_bytes())).await
    }

    async fn write(&mut self, part: Bytes) -> Result<(), ImageError> {
        if part.is_empty() {
            return Ok(());
        }

        self.output
            .send(part)
            .await
            .map_err(|_| ImageError::LoadEnded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;
    use std::io::Read;

    const CONFIG: &str = r#"{"os":"linux"}"#;
    const HOSTILE_MANIFEST: &str = r#"[
        {"Config": "config.json", "Layers": ["a/layer.tar", "b/layer.tar"], "RepoTags": ["nginx:latest"]},
        {"Config": "other.json", "Layers": [], "RepoTags": ["postgres:17"]}
    ]"#;

    fn config_id() -> String {
        format!(
            "sha256:{}",
            hex::encode(digest::digest(&digest::SHA256, CONFIG.as_bytes()))
        )
    }

    fn archive(config: &str) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        let mut link = Header::new_gnu();
        link.set_entry_type(EntryType::Symlink);
        link.set_size(0);
        builder
            .append_link(&mut link, "b/layer.tar", "../a/layer.tar")
            .unwrap();
        // The header of the first file has the size 0, as it would for a very large layer.
        builder
            .append_pax_extensions([("size", b"5".as_slice())])
            .unwrap();
        for (path, content) in [
            ("a/layer.tar", "layer"),
            ("config.json", config),
            ("other.json", "{}"),
            (MANIFEST, HOSTILE_MANIFEST),
            ("index.json", "{}"),
            ("repositories", "{}"),
        ] {
            let mut header = Header::new_gnu();
            header.set_size(if content == "layer" {
                0
            } else {
                content.len() as u64
            });
            builder
                .append_data(&mut header, path, content.as_bytes())
                .unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// Returns the result and the new archive.
    async fn filter(input: &[u8], max_bytes: u64) -> (Result<(), ImageError>, Vec<u8>) {
        let (sender, mut receiver) = mpsc::channel(10_000);
        let chunks = stream::iter(
            input
                .chunks(100)
                .map(|chunk| Ok(Bytes::copy_from_slice(chunk))),
        )
        .boxed();
        let result = async {
            let mut filter = ArchiveFilter::new(chunks, max_bytes, sender);
            filter.load_id = 0xa;
            let files = filter.copy_files(Some(&config_id())).await?;
            filter.finish(files, "own:tag".to_owned()).await
        };
        let result = result.await;
        (
            result,
            std::iter::from_fn(|| receiver.try_recv().ok())
                .flatten()
                .collect(),
        )
    }

    async fn assert_rejected(input: &[u8], max_bytes: u64, reason: &str) {
        let (result, output) = filter(input, max_bytes).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(!String::from_utf8_lossy(&output).contains(MANIFEST));
    }

    #[tokio::test]
    async fn source_controls_no_tag_file_name_or_second_image() {
        let (result, output) = filter(&archive(CONFIG), u64::MAX).await;
        result.unwrap();
        let mut files = Vec::new();
        for entry in tar::Archive::new(output.as_slice()).entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut content = String::new();
            entry.read_to_string(&mut content).unwrap();
            files.push(format!("{} {content}", entry.path().unwrap().display()));
        }
        let manifest = r#"manifest.json [{"Config":"a-3.blob","Layers":["a-2.blob","a-2.blob"],"RepoTags":["own:tag"]}]"#;
        let config = format!("a-3.blob {CONFIG}");
        assert_eq!(
            files,
            [
                "a-2.blob layer",
                &config,
                "a-4.blob {}",
                "a-6.blob {}",
                "a-7.blob {}",
                manifest
            ]
        );
    }

    #[tokio::test]
    async fn other_image_gets_no_manifest() {
        assert_rejected(
            &archive(r#"{"os":"other"}"#),
            u64::MAX,
            &format!("instead of {}", config_id()),
        )
        .await;
    }

    #[tokio::test]
    async fn truncated_or_oversized_archive_gets_no_manifest() {
        let complete = archive(CONFIG);
        for length in (0..complete.len() - BLOCK).step_by(97) {
            assert_rejected(&complete[..length], u64::MAX, "it is incomplete").await;
        }
        assert_rejected(&complete, 2_000, "much larger").await;
    }

    #[tokio::test]
    async fn endless_entries_are_rejected() {
        let link = &archive(CONFIG)[..BLOCK];
        assert_rejected(
            &link.repeat(MAX_ENTRIES + 1),
            u64::MAX,
            "more than 4096 entries",
        )
        .await;
    }

    #[tokio::test]
    async fn archive_with_only_a_manifest_names_the_containerd_store() {
        let mut header = Header::new_gnu();
        header.set_size(HOSTILE_MANIFEST.len() as u64);
        let mut builder = tar::Builder::new(Vec::new());
        builder
            .append_data(&mut header, MANIFEST, HOSTILE_MANIFEST.as_bytes())
            .unwrap();
        let input = builder.into_inner().unwrap();

        assert_rejected(&input, u64::MAX, "containerd image store").await;
    }

    #[test]
    fn each_load_has_its_own_file_names() {
        let load_id = || {
            let (sender, _receiver) = mpsc::channel(1);
            ArchiveFilter::new(stream::empty().boxed(), 0, sender).load_id
        };

        assert_ne!(load_id(), load_id());
    }
}
