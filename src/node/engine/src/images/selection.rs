//! Reads single blobs from the containerd image store, through an engine's `load` and `save`.
//!
//! That store accepts an image whose blobs it already has, and does not unpack one of another
//! platform. A *selection* is such an image with any blobs as its layers. Its export has only those.

use super::oci::{Blob, Manifest};
use super::tar_stream::{ArchiveReader, ArchiveWriter};
use super::{ImageArchive, ImageError};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

const CONFIG: &str = r#"{"os":"unknown","architecture":"unknown","rootfs":{"type":"layers"}}"#;

/// A blob in a temporary file.
#[derive(Debug, Clone)]
pub struct BlobFile {
    /// The open file. Its clones share their position, so only one may read at a time.
    pub file: Arc<File>,
    /// Its size in bytes.
    pub size: u64,
}

/// Returns the archive that creates the selection of `blobs` under the name `tag`.
pub fn selection_archive(blobs: Vec<Blob>, tag: String) -> ImageArchive<'static> {
    let manifest = Manifest {
        config: Blob::new(digest(&SHA256, CONFIG.as_bytes()), CONFIG.len() as u64),
        layers: blobs,
    };

    ArchiveWriter::stream(async move |mut writer| {
        writer.write_file("config.json", CONFIG.into()).await?;
        manifest.finish_archive(writer, &tag).await
    })
}

/// Writes each blob of an export to a file from `create`, and returns them by their digests.
pub async fn unpack_blobs(
    export: ImageArchive<'_>,
    create: impl Fn() -> io::Result<File>,
) -> Result<BTreeMap<String, BlobFile>, ImageError> {
    let failed = |error| ImageError::Transfer(format!("cannot write a temporary file: {error}"));
    let mut reader = ArchiveReader::new(export, u64::MAX);
    let mut blobs = BTreeMap::new();

    while let Some(header) = reader.next_file().await? {
        let Some(name) = header.path.strip_prefix("blobs/") else {
            continue;
        };

        let mut file = tokio::fs::File::from_std(create().map_err(failed)?);
        while let Some(part) = reader.next_part().await? {
            file.write_all(&part).await.map_err(failed)?;
        }
        file.flush().await.map_err(failed)?;

        let blob = BlobFile {
            file: Arc::new(file.into_std().await),
            size: header.size,
        };
        blobs.insert(name.replace('/', ":"), blob);
    }
    Ok(blobs)
}
