//! Streaming reader and writer for the archives of `docker save`.
//!
//! Both layouts, that of Docker 20.10 and the OCI layout of Docker 25, have a `manifest.json` that
//! names the files of the config and of the layers. It may be the last file.

use super::{ImageArchive, ImageError};
use futures_util::{StreamExt, future, stream};
use hyper::body::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tar::{EntryType, Header, PaxExtensions};
use tokio::sync::mpsc;

pub(super) const BLOCK: usize = 512;
pub(super) const MANIFEST: &str = "manifest.json";
/// An image has at most 127 layers, and its archive has up to four entries for each.
pub(super) const MAX_ENTRIES: usize = 4_096;
/// The maximum size of the manifest and of an extended header, which are read into memory.
const MAX_METADATA_BYTES: u64 = 256 * 1024;

/// One image in `manifest.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ManifestEntry {
    pub config: String,
    pub layers: Option<Vec<String>>,
    #[serde(skip_deserializing)]
    pub repo_tags: Vec<String>,
}

/// The header of a regular file.
pub(super) struct FileHeader {
    pub path: String,
    pub size: u64,
    /// The position among all entries of the archive.
    pub index: usize,
}

pub(super) fn invalid(reason: impl ToString) -> ImageError {
    ImageError::InvalidArchive(crate::truncate_message(&reason.to_string()))
}

/// Returns the error for a file that only the manifest names. The containerd store does not
/// download a layer that it has already unpacked, and later exports the image without its files.
/// See <https://github.com/moby/moby/issues/49473>.
pub(super) fn missing_file_error(path: &str) -> ImageError {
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

/// Reads an untrusted archive file by file.
pub(super) struct ArchiveReader<'a> {
    input: ImageArchive<'a>,
    /// The part of the latest chunk that has not been read.
    unread: Bytes,
    remaining_bytes: u64,
    entries: usize,
    /// The number of bytes of the current file that have not been read.
    file_bytes: u64,
    /// The padding after the current file.
    file_padding: usize,
    manifest: Option<Vec<u8>>,
    /// The targets of links. The engine stores a repeated layer as a link.
    links: BTreeMap<String, String>,
}

impl<'a> ArchiveReader<'a> {
    /// Creates a reader that reads at most `max_bytes` of `input`.
    pub fn new(input: ImageArchive<'a>, max_bytes: u64) -> Self {
        Self {
            input,
            unread: Bytes::new(),
            remaining_bytes: max_bytes,
            entries: 0,
            file_bytes: 0,
            file_padding: 0,
            manifest: None,
            links: BTreeMap::new(),
        }
    }

    /// Skips to the next regular file other than the manifest. Returns `None` at the end.
    pub async fn next_file(&mut self) -> Result<Option<FileHeader>, ImageError> {
        // Discard the unread rest of the current file.
        while self.next_part().await?.is_some() {}
        let file_padding = std::mem::take(&mut self.file_padding);
        self.read_exact(file_padding).await?;

        let mut extended_size = None;
        while self.entries < MAX_ENTRIES {
            let index = self.entries;
            self.entries += 1;

            let block = self.read_exact(BLOCK).await?;
            let is_end_marker = block.iter().all(|byte| *byte == 0);
            if is_end_marker {
                return Ok(None);
            }

            let header = Header::from_byte_slice(&block);
            let size = match extended_size.take() {
                Some(size) => size,
                None => header.entry_size().map_err(invalid)?,
            };
            let path = relative_path(&header.path_bytes());

            match header.entry_type() {
                EntryType::Regular if path == MANIFEST => {
                    self.manifest = Some(self.read_metadata(size).await?)
                }
                EntryType::Regular => {
                    self.file_bytes = size;
                    self.file_padding = padding(size);
                    return Ok(Some(FileHeader { path, size, index }));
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

    /// Returns the next part of the current file, or `None` at its end.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, ImageError> {
        if self.file_bytes == 0 {
            return Ok(None);
        }

        let max_length = usize::try_from(self.file_bytes).unwrap_or(usize::MAX);
        let part = self.read(max_length).await?;
        self.file_bytes -= part.len() as u64;
        Ok(Some(part))
    }

    /// Returns the first image of an archive that was read to its end. Follows one link per path.
    pub fn first_image(&self) -> Result<ManifestEntry, ImageError> {
        let Some(manifest) = &self.manifest else {
            return Err(invalid("it has no manifest"));
        };
        let entries: Vec<ManifestEntry> = serde_json::from_slice(manifest).map_err(invalid)?;
        let Some(mut entry) = entries.into_iter().next() else {
            return Err(invalid("it has no image"));
        };

        for path in entry.layers.iter_mut().flatten().chain([&mut entry.config]) {
            if let Some(target) = self.links.get(path.as_str()) {
                path.clone_from(target);
            }
        }
        Ok(entry)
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
}

/// Writes an archive to a channel.
pub(super) struct ArchiveWriter {
    pub output: mpsc::Sender<Bytes>,
}

impl ArchiveWriter {
    /// Returns the archive that `write` produces while the result is polled.
    pub fn stream<F>(write: impl FnOnce(Self) -> F) -> ImageArchive<'static>
    where
        F: Future<Output = Result<(), ImageError>> + Send + 'static,
    {
        let (output, mut parts) = mpsc::channel(1);
        let parts = stream::poll_fn(move |context| parts.poll_recv(context)).map(Ok);

        // The writer adds only its error to the stream.
        let writing = stream::once(write(Self { output }));
        let failure = writing.filter_map(|result| future::ready(result.err().map(Err)));
        stream::select(parts, failure).boxed()
    }

    /// Writes a whole file.
    pub async fn write_file(&mut self, name: &str, content: Vec<u8>) -> Result<(), ImageError> {
        let size = content.len() as u64;
        self.write_header(name, size).await?;
        self.write(content.into()).await?;
        self.write_padding(size).await
    }

    /// Ends the archive with a manifest that has this one image.
    pub async fn finish(mut self, entry: ManifestEntry) -> Result<(), ImageError> {
        let manifest = serde_json::to_vec(&[entry]).map_err(invalid)?;
        self.write_file(MANIFEST, manifest).await?;
        self.write_end().await
    }

    /// Ends the archive with two blocks of zeros.
    pub async fn write_end(mut self) -> Result<(), ImageError> {
        self.write(vec![0; 2 * BLOCK].into()).await
    }

    /// Ends a file of `size` bytes.
    pub async fn write_padding(&mut self, size: u64) -> Result<(), ImageError> {
        self.write(vec![0; padding(size)].into()).await
    }

    pub async fn write_header(&mut self, name: &str, size: u64) -> Result<(), ImageError> {
        let mut header = Header::new_gnu();
        header.set_path(name).map_err(invalid)?;
        header.set_entry_type(EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_cksum();

        self.write(Bytes::copy_from_slice(header.as_bytes())).await
    }

    pub async fn write(&mut self, part: Bytes) -> Result<(), ImageError> {
        if part.is_empty() {
            return Ok(());
        }

        self.output
            .send(part)
            .await
            .map_err(|_| ImageError::LoadEnded)
    }
}
