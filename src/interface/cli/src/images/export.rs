//! Reads only the top layers of a local image, where `docker save` would read all.
//!
//! Each image store has one way to do that: `selection` is for the containerd store, and `push` for
//! the classic one. Both give the engine a temporary tag, and keep the layers in files without names,
//! so that no file outlives the process.

mod push;
mod registry;
mod selection;

use super::LocalImage;
use crate::console::Console;
use crate::error::CliError;
use crate::local_engine::{docker, output_of};
use crate::transfer::StatusLine;
use peer_engine::images::{BlobFile, ImageError, LayerFile};
use peer_model::units::format_size;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The name is constant, because an engine records each repository to which it has pushed a layer.
const REPOSITORY: &str = "peer-export";
/// The age at which the tag of an export cannot belong to a running one.
const STALE_NAME_AGE: jiff::SignedDuration = jiff::SignedDuration::from_hours(2);
/// A smaller export shows no progress.
const MIN_SHOWN_BYTES: u64 = 1024 * 1024;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Blobs by their digests.
type Blobs = BTreeMap<String, BlobFile>;

/// The config and the top layers of an image.
pub struct Export {
    pub config: Vec<u8>,
    pub layers: Vec<LayerFile>,
}

/// The reason why an engine cannot export a part of an image.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("the engine has the classic image store, and is not on this machine's network")]
    Unreachable,
    #[error("the engine has sent an incomplete or another image")]
    Incomplete,
    #[error("{}", .0.message())]
    Docker(#[from] CliError),
    #[error(transparent)]
    Archive(#[from] ImageError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A manifest, or an index with one manifest for each platform.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    manifests: Vec<Descriptor>,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

/// A reference to a blob.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Descriptor {
    media_type: String,
    digest: String,
    size: u64,
    platform: Platform,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
}

/// The parameters of one export.
struct Reader<'a> {
    image: &'a LocalImage,
    known_layers: usize,
    /// The temporary tag: the time in seconds, a hyphen, and random digits.
    tag: String,
    /// The number of bytes so far.
    bytes: Arc<AtomicU64>,
}

impl Reader<'_> {
    fn needed<'m>(&self, manifest: &'m Manifest) -> impl Iterator<Item = &'m Descriptor> + use<'m> {
        let layers = manifest.layers.iter().skip(self.known_layers);
        layers.chain([&manifest.config])
    }

    async fn read(&self) -> Result<Export, ExportError> {
        let (manifest, blobs) = match &self.image.descriptor {
            Some(top) => selection::read(top, self).await?,
            None => push::read(self).await?,
        };

        let config = content_of(&manifest.config, &blobs)?;
        let parsed: Value = serde_json::from_slice(&config).unwrap_or_default();
        let diff_ids = &self.image.root_fs.layers;
        if parsed["rootfs"]["diff_ids"] != json!(diff_ids)
            || manifest.layers.len() != diff_ids.len()
        {
            return Err(ExportError::Incomplete);
        }

        let mut layers = Vec::new();
        for layer in manifest.layers.iter().skip(self.known_layers) {
            layers.push(LayerFile {
                digest: layer.digest.clone(),
                blob: blobs
                    .get(&layer.digest)
                    .ok_or(ExportError::Incomplete)?
                    .clone(),
                is_compressed: !layer.media_type.ends_with("tar"),
            });
        }
        Ok(Export { config, layers })
    }
}

impl Export {
    /// Reads `image` without its first `known_layers`. Shows the progress on `console`, if given.
    pub async fn read(
        image: &LocalImage,
        known_layers: usize,
        console: Option<&mut Console>,
    ) -> Result<Self, ExportError> {
        let now = jiff::Timestamp::now();
        let random = ring::rand::generate::<[u8; 16]>(&ring::rand::SystemRandom::new());
        let random = random.map_err(|_| io::Error::other("no random numbers"))?;
        let reader = Reader {
            image,
            known_layers,
            tag: format!("{}-{}", now.as_second(), hex::encode(random.expose())),
            bytes: Arc::default(),
        };

        tokio::select! {
            (export, ()) = futures_util::future::join(reader.read(), remove_stale_names(now)) => export,
            never = show_progress(&reader.bytes, console) => never,
        }
    }

    /// Returns the id that the image has in the cluster.
    pub fn id(&self) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.config);
        format!("sha256:{}", hex::encode(digest))
    }

    /// Returns the config of an image that has only the first `count` layers of this one.
    pub fn config_of_first(&self, count: usize) -> Vec<u8> {
        let mut config: Value = serde_json::from_slice(&self.config).unwrap_or_default();

        if let Some(Value::Array(layers)) = config.pointer_mut("/rootfs/diff_ids") {
            layers.truncate(count);
        }
        if let Some(fields) = config.as_object_mut() {
            fields.remove("history");
        }
        config.to_string().into_bytes()
    }
}

fn content_of(blob: &Descriptor, blobs: &Blobs) -> Result<Vec<u8>, ExportError> {
    let mut file = &*blobs.get(&blob.digest).ok_or(ExportError::Incomplete)?.file;

    let mut content = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut content)?;
    Ok(content)
}

async fn show_progress(bytes: &AtomicU64, console: Option<&mut Console>) -> ! {
    let Some(console) = console else {
        std::future::pending::<!>().await
    };

    let mut status = ShownStatus {
        line: StatusLine::new(),
        console,
    };
    loop {
        sleep(PROGRESS_INTERVAL).await;
        if bytes.load(Ordering::Relaxed) < MIN_SHOWN_BYTES {
            continue;
        }

        let text = format!(
            "reading the new layers: {}",
            format_size(bytes.load(Ordering::Relaxed))
        );
        status.line.update(&text, status.console);
    }
}

/// Clears a status line when the work that it shows is dropped.
struct ShownStatus<'a> {
    line: StatusLine,
    console: &'a mut Console,
}

impl Drop for ShownStatus<'_> {
    fn drop(&mut self) {
        self.line.clear(self.console);
    }
}

/// Removes the tags that earlier exports have left, as after Ctrl-C.
async fn remove_stale_names(now: jiff::Timestamp) {
    let mut list = docker();
    list.args(["image", "ls", "--format", "{{.Repository}}:{{.Tag}}"]);
    list.arg(format!("--filter=reference=*/{REPOSITORY}"));
    let listed = output_of(list, "image").await.unwrap_or_default();

    for name in String::from_utf8_lossy(&listed).lines() {
        let tag = name.rsplit(':').next().unwrap_or_default();
        let created = tag.split('-').next().and_then(|it| it.parse().ok());

        if created.is_some_and(|created: i64| now.as_second() - created > STALE_NAME_AGE.as_secs())
        {
            let _ = run(&["rmi", "--no-prune", name]).await;
        }
    }
}

async fn run(args: &[&str]) -> Result<(), CliError> {
    let mut command = docker();
    command.args(args);
    output_of(command, args[0]).await.map(drop)
}
