//! The archive of an image whose layers are files, as a registry has them.

use super::gzip::compress;
use super::tar_stream::{ArchiveWriter, ManifestEntry};
use super::{BlobFile, ImageArchive, ImageError};
use std::collections::BTreeSet;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

const CONFIG: &str = "config.json";
const PART_BYTES: usize = 256 * 1024;

/// A layer on this machine's disk.
#[derive(Debug, Clone)]
pub struct LayerFile {
    /// The digest of the file.
    pub digest: String,
    /// The file.
    pub blob: BlobFile,
    /// False for a plain tar archive.
    pub is_compressed: bool,
}

/// Returns the archive of the image with this `config`, whose `layers` follow `known_layers` others.
/// Engines unpack a compressed layer themselves, so it is not compressed again.
pub fn pack_files(
    config: Vec<u8>,
    known_layers: usize,
    layers: Vec<LayerFile>,
) -> ImageArchive<'static> {
    let is_compressed = layers.iter().all(|layer| layer.is_compressed);
    let archive = ArchiveWriter::stream(move |writer| write(config, known_layers, layers, writer));

    if is_compressed {
        archive
    } else {
        compress(archive)
    }
}

async fn write(
    config: Vec<u8>,
    known_layers: usize,
    layers: Vec<LayerFile>,
    mut writer: ArchiveWriter,
) -> Result<(), ImageError> {
    writer.write_file(CONFIG, config).await?;

    let mut names = vec!["omitted".to_owned(); known_layers];
    let mut written = BTreeSet::new();
    for layer in layers {
        let name = layer.digest.replace(':', "-");
        names.push(name.clone());

        // An image can repeat a layer.
        if written.insert(name.clone()) {
            writer.write_header(&name, layer.blob.size).await?;
            copy(&layer, &mut writer).await?;
            writer.write_padding(layer.blob.size).await?;
        }
    }

    let entry = ManifestEntry {
        config: CONFIG.to_owned(),
        layers: Some(names),
        repo_tags: Vec::new(),
    };
    writer.finish(entry).await
}

async fn copy(layer: &LayerFile, writer: &mut ArchiveWriter) -> Result<(), ImageError> {
    let failed = |error| ImageError::Transfer(format!("cannot read a layer: {error}"));
    let mut file = tokio::fs::File::from_std(layer.blob.file.try_clone().map_err(failed)?);
    file.rewind().await.map_err(failed)?;

    loop {
        let mut part = Vec::with_capacity(PART_BYTES);
        if file.read_buf(&mut part).await.map_err(failed)? == 0 {
            return Ok(());
        }
        writer.write(part.into()).await?;
    }
}
