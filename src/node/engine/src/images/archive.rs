//! Filter for image archives from untrusted sources.
//!
//! The archive of `docker save` names the images and the tags that `docker load` creates. The
//! engine therefore never receives the source's archive. The filter copies the content of its
//! regular files into a new archive under generated names, and appends its own manifest.
//!
//! Invariant: the new archive has a manifest only if the config has the expected digest. The engine
//! verifies every layer against that config. Without a manifest, the engine loads nothing.

use super::oci::{Blob, Manifest};
use super::tar_stream::{ArchiveReader, ArchiveWriter, ManifestEntry, invalid, missing_file_error};
use super::{ImageArchive, ImageError};
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::body::Bytes;
use ring::digest;
use std::collections::BTreeMap;
use std::future::ready;
use std::hash::{BuildHasher, RandomState};
use tokio::sync::mpsc;

/// The size limit for an image's config, which the engine reads into memory.
const MAX_CONFIG_BYTES: u64 = 8 * 1024 * 1024;

/// A file that was copied to the new archive.
#[derive(Clone)]
struct CopiedFile {
    name: String,
    blob: Blob,
}

/// The state of one copy.
pub(crate) struct ArchiveFilter {
    writer: ArchiveWriter,
    /// A random number in the name of each new file. The containerd store locks a file's name while
    /// it reads the file, so concurrent loads with equal names would block each other.
    load_id: u64,
}

/// The copied files of an image.
pub(crate) struct ImageFiles {
    config: CopiedFile,
    /// The number of layers at the start that have no file.
    omitted_layers: usize,
    /// The layers after those.
    layers: Vec<CopiedFile>,
}

impl ImageFiles {
    /// Returns the digest of the config.
    pub fn id(&self) -> &str {
        &self.config.blob.digest
    }

    /// Returns the image's manifest. The omitted layers come from the start of `base_layers`.
    pub fn manifest(&self, base_layers: &[Blob]) -> Manifest {
        let omitted = base_layers.iter().take(self.omitted_layers);
        let copied = self.layers.iter().map(|file| &file.blob);

        Manifest {
            config: self.config.blob.clone(),
            layers: omitted.chain(copied).cloned().collect(),
        }
    }
}

/// The copied files, by their names in the source's archive.
type CopiedFiles = BTreeMap<String, CopiedFile>;

fn find_file(files: &CopiedFiles, path: &str) -> Result<CopiedFile, ImageError> {
    let file = files.get(path).cloned();
    file.ok_or_else(|| missing_file_error(path))
}

/// Returns the id of the first image in an archive, which is the digest of its config.
pub async fn image_id(archive: ImageArchive<'_>) -> Result<String, ImageError> {
    Ok(read_manifest(archive).await?.config.digest)
}

/// Passes `archive` on unchanged, with an error if it lacks a file of its first image. A containerd
/// store can export such an archive, and report success.
pub fn verify(mut archive: ImageArchive<'_>) -> ImageArchive<'_> {
    let (sender, mut copies) = mpsc::channel(1);
    let copies = stream::poll_fn(move |context| copies.poll_recv(context));

    let checking = async move {
        let mut copying = archive
            .by_ref()
            .and_then(|part| {
                let sender = sender.clone();
                async move {
                    // This fails only once the whole stream is dropped.
                    let _ = sender.send(part.clone()).await;
                    Ok(part)
                }
            })
            .boxed();
        read_manifest(copying.by_ref().boxed()).await?;

        while copying.try_next().await?.is_some() {}
        Ok::<_, ImageError>(())
    };
    let failure = stream::once(checking).filter_map(|result| ready(result.err().map(Err)));
    stream::select(copies.map(Ok), failure).boxed()
}

/// Returns the blobs of the first image in a complete archive.
pub(crate) async fn read_manifest(archive: ImageArchive<'_>) -> Result<Manifest, ImageError> {
    let (output, mut parts) = mpsc::channel(1);
    let discarding = async { while parts.recv().await.is_some() {} };
    let reading = async move {
        let mut filter = ArchiveFilter::new(output);
        filter.copy_image(archive, u64::MAX, None, 0).await
    };

    let (files, ()) = tokio::join!(reading, discarding);
    Ok(files?.manifest(&[]))
}

impl ArchiveFilter {
    /// Creates a filter that writes the new archive to `output`.
    pub fn new(output: mpsc::Sender<Bytes>) -> Self {
        Self {
            writer: ArchiveWriter { output },
            load_id: RandomState::new().hash_one(0_u8),
        }
    }

    /// Copies all files of `input`, and returns those of its first image. Fails if `expected_id` is
    /// set and the image has another one. The first `known_layers` need not be in `input`.
    pub async fn copy_image(
        &mut self,
        input: ImageArchive<'_>,
        max_bytes: u64,
        expected_id: Option<&str>,
        known_layers: usize,
    ) -> Result<ImageFiles, ImageError> {
        let mut reader = ArchiveReader::new(input, max_bytes);
        let files = self.copy_files(&mut reader).await?;
        let entry = reader.first_image()?;

        let config = find_file(&files, &entry.config)?;
        if config.blob.size > MAX_CONFIG_BYTES {
            return Err(invalid("the image's config is too large"));
        }

        let id = &config.blob.digest;
        if let Some(expected) = expected_id
            && expected != id
        {
            return Err(invalid(format!(
                "it contains the image {id} instead of {expected}"
            )));
        }

        let paths = entry.layers.unwrap_or_default();
        let mut layers = Vec::new();
        for path in paths.iter().skip(known_layers) {
            layers.push(find_file(&files, path)?);
        }

        Ok(ImageFiles {
            config,
            omitted_layers: paths.len() - layers.len(),
            layers,
        })
    }

    /// Ends the new archive with a manifest that gives the image this one tag.
    pub async fn finish(self, files: ImageFiles, tag: String) -> Result<(), ImageError> {
        // The classic store does not open the file of a layer that it has.
        let omitted = (0..files.omitted_layers).map(|index| format!("{index}.omitted"));
        let copied = files.layers.into_iter().map(|file| file.name);

        let entry = ManifestEntry {
            config: files.config.name,
            layers: Some(omitted.chain(copied).collect()),
            repo_tags: vec![tag],
        };
        self.writer.finish(entry).await
    }

    /// Like [`Self::finish`], in the [layout](super::oci) in which the containerd store accepts an
    /// archive that omits layers.
    pub async fn finish_as_oci(self, manifest: &Manifest, tag: &str) -> Result<(), ImageError> {
        manifest.finish_archive(self.writer, tag).await
    }

    /// Copies each file to the new archive, under a generated name.
    async fn copy_files(
        &mut self,
        reader: &mut ArchiveReader<'_>,
    ) -> Result<CopiedFiles, ImageError> {
        let mut files = CopiedFiles::new();

        while let Some(file) = reader.next_file().await? {
            let name = format!("{:x}-{}.blob", self.load_id, file.index);
            self.writer.write_header(&name, file.size).await?;

            let mut hasher = digest::Context::new(&digest::SHA256);
            while let Some(part) = reader.next_part().await? {
                hasher.update(&part);
                self.writer.write(part).await?;
            }
            self.writer.write_padding(file.size).await?;

            let blob = Blob::new(hasher.finish(), file.size);
            files.insert(file.path, CopiedFile { name, blob });
        }

        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::tar_stream::{BLOCK, MANIFEST, MAX_ENTRIES};
    use std::io::Read;
    use tar::{EntryType, Header};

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
            let mut filter = ArchiveFilter::new(sender);
            filter.load_id = 0xa;
            let files = filter
                .copy_image(chunks, max_bytes, Some(&config_id()), 0)
                .await?;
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
    async fn verified_archive_is_unchanged_and_has_all_layers() {
        let pass = async |input: &[u8]| {
            let parts = input.chunks(100).map(|it| Ok(Bytes::copy_from_slice(it)));
            let parts = verify(stream::iter(Vec::from_iter(parts)).boxed());
            Ok::<_, ImageError>(parts.try_collect::<Vec<_>>().await?.concat())
        };
        let mut input = archive(CONFIG);
        assert_eq!(pass(&input).await.unwrap(), input);

        let layer = input.windows(13).position(|it| it == b"\"b/layer.tar\"");
        input[layer.unwrap() + 1] = b'c';
        assert!(pass(&input).await.is_err());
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

    #[tokio::test]
    async fn only_known_layers_are_taken_from_the_base() {
        let input = || stream::iter([Ok(Bytes::from(archive(CONFIG)))]).boxed();
        let (sender, _receiver) = mpsc::channel(10_000);
        let mut filter = ArchiveFilter::new(sender);
        let image = filter.copy_image(input(), u64::MAX, None, 1).await.unwrap();

        let blob = |text: &str| Blob::new(digest::digest(&digest::SHA256, text.as_bytes()), 5);
        let manifest = image.manifest(&[blob("lower"), blob("upper")]);
        assert_eq!(manifest.layers, [blob("lower"), blob("layer")]);
        assert_eq!(manifest.config.digest, config_id());
    }

    #[test]
    fn each_load_has_its_own_file_names() {
        let load_id = || {
            let (sender, _receiver) = mpsc::channel(1);
            ArchiveFilter::new(sender).load_id
        };

        assert_ne!(load_id(), load_id());
    }
}
