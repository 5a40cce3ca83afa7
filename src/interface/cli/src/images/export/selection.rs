//! The export from the containerd image store, which saves any [selection](selection_archive) of
//! blobs. It needs only the engine's API, so it also works with an engine in a virtual machine.

use super::{Blobs, Descriptor, ExportError, Manifest, REPOSITORY, Reader, content_of, run};
use crate::error::CliError;
use crate::images::local::save;
use crate::local_engine::docker;
use futures_util::{StreamExt, TryStreamExt};
use peer_engine::images::{Blob, selection_archive, unpack_blobs};
use std::process::Stdio;
use std::sync::atomic::Ordering;
use tokio::io::AsyncWriteExt;

/// Returns the image's manifest, and the blobs that `reader` needs. `top` is the image's descriptor.
pub(super) async fn read(
    top: &Descriptor,
    reader: &Reader<'_>,
) -> Result<(Manifest, Blobs), ExportError> {
    let mut manifest = read_manifest(top, reader).await?;

    let image = reader.image;
    let mut platforms = manifest.manifests.iter();
    let own = platforms
        .find(|it| it.platform.os == image.os && it.platform.architecture == image.architecture);
    if let Some(own) = own {
        manifest = read_manifest(own, reader).await?;
    }

    let blobs = read_blobs(Vec::from_iter(reader.needed(&manifest)), reader).await?;
    Ok((manifest, blobs))
}

async fn read_manifest(blob: &Descriptor, reader: &Reader<'_>) -> Result<Manifest, ExportError> {
    let blobs = read_blobs(vec![blob], reader).await?;
    serde_json::from_slice(&content_of(blob, &blobs)?).map_err(|_| ExportError::Incomplete)
}

async fn read_blobs(wanted: Vec<&Descriptor>, reader: &Reader<'_>) -> Result<Blobs, ExportError> {
    let name = format!("localhost/{REPOSITORY}:{}", reader.tag);
    load_selection(&wanted, &name).await?;

    let reading = async {
        let export = save(&name, None)?.inspect_ok(|part| {
            reader.bytes.fetch_add(part.len() as u64, Ordering::Relaxed);
        });
        unpack_blobs(export.boxed(), tempfile::tempfile).await
    };
    let blobs = reading.await;

    // Its blobs stay, because the real image has them too.
    let _ = run(&["rmi", &name]).await;
    Ok(blobs?)
}

async fn load_selection(wanted: &[&Descriptor], name: &str) -> Result<(), ExportError> {
    let blobs = wanted.iter().map(|it| Blob {
        digest: it.digest.clone(),
        size: it.size,
    });
    let mut archive = selection_archive(blobs.collect(), name.to_owned());

    let mut load = docker();
    load.arg("load").kill_on_drop(true);
    load.stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = load.spawn()?;

    if let Some(mut input) = child.stdin.take() {
        while let Some(part) = archive.try_next().await? {
            input.write_all(&part).await?;
        }
    }

    let output = child.wait_with_output().await?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(CliError::new(format!("docker load failed: {}", reason.trim())).into());
    }
    Ok(())
}
