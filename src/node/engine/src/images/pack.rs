//! The sender's side of a transfer: an archive without the layers that the receiver has.
//!
//! An engine exports only whole images, and the name of a layer's file need not be its diff id.
//! Only the manifest at the end of the export identifies the files. The sender therefore reads one
//! export to its end and keeps the small files in memory. If the receiver needs another file, the
//! sender reads a second export. It needs no disk space for either.

use super::gzip::compress;
use super::tar_stream::{ArchiveReader, ArchiveWriter, missing_file_error};
use super::{ImageArchive, ImageError};
use std::collections::{BTreeMap, BTreeSet};

/// The size of the largest file that is kept in memory.
const MAX_KEPT_FILE_BYTES: u64 = 4 * 1024 * 1024;
/// The total size of the files that are kept in memory.
const MAX_KEPT_BYTES: u64 = 16 * 1024 * 1024;

/// Returns the compressed archive of an image without its first `known_layers`. `export` starts a
/// `docker save` of the image, and is called at most twice.
pub fn pack<F>(export: F, known_layers: usize) -> Result<ImageArchive<'static>, ImageError>
where
    F: Fn() -> Result<ImageArchive<'static>, ImageError> + Send + Sync + 'static,
{
    if known_layers == 0 {
        return Ok(compress(export()?));
    }

    let writing = |writer| write_missing_files(export, known_layers, writer);
    Ok(compress(ArchiveWriter::stream(writing)))
}

async fn write_missing_files<F>(
    export: F,
    known_layers: usize,
    mut writer: ArchiveWriter,
) -> Result<(), ImageError>
where
    F: Fn() -> Result<ImageArchive<'static>, ImageError>,
{
    let mut reader = ArchiveReader::new(export()?, u64::MAX);
    let mut kept = read_small_files(&mut reader).await?;
    let image = reader.first_image()?;
    drop(reader);

    let layers = image.layers.as_deref().unwrap_or_default();
    let mut needed: BTreeSet<String> = layers.iter().skip(known_layers).cloned().collect();
    needed.insert(image.config.clone());
    kept.retain(|path, _| needed.contains(path));
    needed.retain(|path| !kept.contains_key(path));

    if !needed.is_empty() {
        let reader = ArchiveReader::new(export()?, u64::MAX);
        copy_files(reader, needed, &mut writer).await?;
    }
    for (path, content) in kept {
        writer.write_file(&path, content).await?;
    }

    writer.finish(image).await
}

/// Reads an archive to its end, and returns the files that fit into memory.
async fn read_small_files(
    reader: &mut ArchiveReader<'static>,
) -> Result<BTreeMap<String, Vec<u8>>, ImageError> {
    let mut files = BTreeMap::new();
    let mut free_bytes = MAX_KEPT_BYTES;

    while let Some(file) = reader.next_file().await? {
        if file.size > free_bytes.min(MAX_KEPT_FILE_BYTES) {
            continue;
        }
        free_bytes -= file.size;

        let mut content = Vec::with_capacity(file.size as usize);
        while let Some(part) = reader.next_part().await? {
            content.extend_from_slice(&part);
        }
        files.insert(file.path, content);
    }

    Ok(files)
}

/// Copies the files with the `needed` paths, and stops after the last one.
async fn copy_files(
    mut reader: ArchiveReader<'static>,
    mut needed: BTreeSet<String>,
    writer: &mut ArchiveWriter,
) -> Result<(), ImageError> {
    while let Some(first) = needed.first().cloned() {
        let Some(file) = reader.next_file().await? else {
            return Err(missing_file_error(&first));
        };
        if !needed.remove(&file.path) {
            continue;
        }

        writer.write_header(&file.path, file.size).await?;
        while let Some(part) = reader.next_part().await? {
            writer.write(part).await?;
        }
        writer.write_padding(file.size).await?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::decompress;
    use futures_util::{StreamExt, stream};
    use hyper::body::Bytes;
    use tar::{EntryType, Header};

    /// Returns an export with four layers. The third is large, and the last repeats the first.
    fn export() -> Result<ImageArchive<'static>, ImageError> {
        let manifest = br#"[{"Config": "config", "Layers": ["a", "b", "large", "link"]}]"#;
        let large = vec![1; MAX_KEPT_FILE_BYTES as usize + 1];
        let files: [(&str, &[u8]); 6] = [
            ("large", &large),
            ("b", b"b"),
            ("a", b"a"),
            ("config", b"{}"),
            ("index.json", b"{}"),
            ("manifest.json", manifest),
        ];

        let mut builder = tar::Builder::new(Vec::new());
        for (path, content) in files {
            let mut header = Header::new_gnu();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, path, content).unwrap();
        }

        let mut link = Header::new_gnu();
        link.set_entry_type(EntryType::Symlink);
        link.set_size(0);
        builder.append_link(&mut link, "link", "../a").unwrap();

        let archive = Bytes::from(builder.into_inner().unwrap());
        Ok(stream::iter([Ok(archive)]).boxed())
    }

    async fn packed_files(known_layers: usize) -> Vec<String> {
        let archive = decompress(pack(export, known_layers).unwrap());
        let mut reader = ArchiveReader::new(archive, u64::MAX);

        let mut paths = Vec::new();
        while let Some(file) = reader.next_file().await.unwrap() {
            paths.push(file.path);
        }

        assert_eq!(reader.first_image().unwrap().layers.unwrap().len(), 4);
        paths
    }

    #[tokio::test]
    async fn known_layers_are_omitted_unless_a_later_layer_repeats_them() {
        assert_eq!(packed_files(2).await, ["large", "a", "config"]);
        assert_eq!(packed_files(3).await, ["a", "config"]);
        assert_eq!(packed_files(4).await, ["config"]);
    }
}
