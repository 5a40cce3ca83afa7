//! Packs a file or a folder as an image of [content](peer_model::images::pushed::content), without
//! an engine.
//!
//! Invariant: the image's id depends only on the arguments and on the names, modes and data of the
//! files. Two checkouts of one commit therefore give the same image.

use super::gzip::compress;
use super::oci::Blob;
use super::tar_stream::{MANIFEST, ManifestEntry};
use super::{ImageArchive, ImageError};
use futures_util::{StreamExt, stream};
use hyper::body::Bytes;
use peer_model::images::pushed::content::{CONTENT_DIR, FILE_NAME};
use ring::digest::{SHA256, digest};
use serde_json::json;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tar::{Builder, EntryType, Header};

/// The size of the parts in which an archive is compressed.
const PART_BYTES: usize = 256 * 1024;
/// An engine takes a file whose name starts like this for the deletion of another file.
const WHITEOUT_PREFIX: &[u8] = b".wh.";

/// The local files of one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContentFiles {
    /// A single file. The path must not be a symbolic link.
    File(PathBuf),
    /// A folder.
    Folder {
        /// The folder's path, which must not be a symbolic link.
        root: PathBuf,
        /// The files, directories and symbolic links to pack, relative to `root`, and sorted.
        entries: Vec<PathBuf>,
    },
}

/// A file could not be packed.
#[derive(Debug, thiserror::Error)]
#[error("cannot send {path:?}: {error}")]
pub struct PackError {
    path: PathBuf,
    error: io::Error,
}

/// An image of content, in memory.
pub struct ContentImage {
    /// The digest of the config.
    pub id: String,
    config: String,
    layer: Vec<u8>,
}

impl ContentImage {
    /// Reads `files`, and gives all of them the time `modified`, in seconds since the Unix epoch.
    /// `arch` only labels the image, because nothing in it runs. This call blocks.
    pub fn new(files: &ContentFiles, modified: u64, arch: &str) -> Result<Self, PackError> {
        let layer = pack_layer(files, modified)?;

        let config = json!({
            "architecture": arch,
            "config": {},
            "os": "linux",
            "rootfs": {"diff_ids": [sha256(&layer)], "type": "layers"},
        })
        .to_string();

        Ok(Self {
            id: sha256(config.as_bytes()),
            config,
            layer,
        })
    }

    /// Returns the compressed archive, in the format of `docker save`.
    pub fn into_archive(self) -> Result<ImageArchive<'static>, ImageError> {
        let archive = self
            .save()
            .map_err(|error| ImageError::InvalidArchive(error.to_string()))?;

        let archive = Bytes::from(archive);
        let parts = archive.chunks(PART_BYTES);
        let parts = Vec::from_iter(parts.map(|part| Ok(archive.slice_ref(part))));
        Ok(compress(stream::iter(parts).boxed()))
    }

    fn save(self) -> io::Result<Vec<u8>> {
        let manifest = serde_json::to_vec(&[ManifestEntry {
            config: "config".to_owned(),
            layers: Some(vec!["layer".to_owned()]),
            repo_tags: Vec::new(),
        }])?;

        let mut builder = Builder::new(Vec::new());
        for (name, data) in [
            ("config", self.config.into_bytes()),
            ("layer", self.layer),
            (MANIFEST, manifest),
        ] {
            let mut header = new_header(EntryType::Regular, 0o644, 0);
            header.set_size(data.len() as u64);
            builder.append_data(&mut header, name, data.as_slice())?;
        }
        builder.into_inner()
    }
}

fn sha256(data: &[u8]) -> String {
    Blob::new(digest(&SHA256, data), data.len() as u64).digest
}

fn pack_layer(files: &ContentFiles, modified: u64) -> Result<Vec<u8>, PackError> {
    let mut builder = Builder::new(Vec::new());
    let top = Path::new(CONTENT_DIR);
    let (ContentFiles::File(root) | ContentFiles::Folder { root, .. }) = files;
    let error_at = |path: &Path, error| PackError {
        path: path.to_owned(),
        error,
    };

    // Each local path, with its name in the layer.
    let mut names = Vec::new();
    match files {
        ContentFiles::File(path) => {
            let mut header = new_header(EntryType::Directory, 0o755, modified);
            builder
                .append_data(&mut header, top, io::empty())
                .map_err(|error| error_at(path, error))?;
            names.push((path.clone(), top.join(FILE_NAME)));
        }
        ContentFiles::Folder { root, entries } => {
            names.push((root.clone(), top.to_owned()));
            for entry in entries {
                names.push((root.join(entry), top.join(entry)));
            }
        }
    }

    for (path, name) in names {
        append(&mut builder, &path, &name, modified).map_err(|error| error_at(&path, error))?;
    }
    builder.into_inner().map_err(|error| error_at(root, error))
}

/// Appends the local `path` under `name`.
fn append(
    builder: &mut Builder<Vec<u8>>,
    path: &Path,
    name: &Path,
    modified: u64,
) -> io::Result<()> {
    let file_name = name.file_name().unwrap_or_default();
    if file_name.as_encoded_bytes().starts_with(WHITEOUT_PREFIX) {
        return Err(io::Error::other(
            "Docker reserves names that start with .wh., so rename the file",
        ));
    }

    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_symlink() {
        let mut header = new_header(EntryType::Symlink, 0o777, modified);
        return builder.append_link(&mut header, name, fs::read_link(path)?);
    }
    if metadata.is_dir() {
        let mut header = header_of(&metadata, EntryType::Directory, modified);
        return builder.append_data(&mut header, name, io::empty());
    }

    let data = fs::read(path)?;
    let mut header = header_of(&metadata, EntryType::Regular, modified);
    header.set_size(data.len() as u64);
    builder.append_data(&mut header, name, data.as_slice())
}

/// Returns a header that gives a container the same access to a file as a read-only bind mount.
fn header_of(metadata: &Metadata, kind: EntryType, modified: u64) -> Header {
    // Write access for others has no effect in this mount, and depends on the checkout's umask.
    let mode = metadata.mode() & 0o755;
    let mut header = new_header(kind, mode, modified);

    // The owner differs between machines, so it is kept only where it decides who can read.
    let is_world_readable = mode & 0o004 != 0;
    if !is_world_readable {
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
    }
    header
}

/// Returns the header of an empty entry that belongs to root.
pub(crate) fn new_header(kind: EntryType, mode: u32, modified: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_mtime(modified);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header
}

/// Returns true if the start of a tar archive has a file for which `is_skipped` returns false. It
/// receives the path and the size.
pub fn has_files(archive: &[u8], is_skipped: fn(&Path, u64) -> bool) -> bool {
    let mut archive = tar::Archive::new(archive);
    let Ok(entries) = archive.entries() else {
        return false;
    };

    entries.map_while(Result::ok).any(|entry| {
        !entry.header().entry_type().is_dir()
            && entry
                .path()
                .is_ok_and(|path| !is_skipped(&path, entry.size()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::{decompress, image_id};
    use std::os::unix::fs::PermissionsExt;

    /// Packs a new folder with one file.
    fn pack(name: &str, text: &str, mode: u32) -> Result<ContentImage, PackError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();

        let files = ContentFiles::Folder {
            root: dir.path().to_owned(),
            entries: vec![name.into()],
        };
        ContentImage::new(&files, 1, "amd64")
    }

    #[test]
    fn id_depends_on_names_data_and_modes_but_not_on_umask() {
        let id = |name, text, mode| pack(name, text, mode).unwrap().id;
        let first = id("a", "1", 0o644);

        assert_eq!(first, id("a", "1", 0o664));
        assert_ne!(first, id("b", "1", 0o644));
        assert_ne!(first, id("a", "2", 0o644));
        assert_ne!(first, id("a", "1", 0o755));
        assert_ne!(first, id("a", "1", 0o600));
    }

    #[tokio::test]
    async fn receiver_computes_the_same_id() {
        let image = pack(&"long name ".repeat(20), "", 0o644).unwrap();
        let id = image.id.clone();

        let archive = decompress(image.into_archive().unwrap());

        assert_eq!(image_id(archive).await.unwrap(), id);
    }

    #[test]
    fn name_that_an_engine_would_drop_is_refused() {
        let error = pack(".wh.a", "", 0o644).err().unwrap();

        assert!(error.to_string().ends_with("rename the file"), "{error}");
    }
}
