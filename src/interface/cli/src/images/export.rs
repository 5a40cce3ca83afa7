//! Reads only the top layers of a local image.
//!
//! `docker save` reads all layers. A push is the only call that can skip some, so the engine pushes
//! the image to a `registry` that exists for this purpose. A push names a layer by the digest of its
//! compressed form, and only the manifest at its end shows which layer that is. The registry
//! therefore first claims to have all layers. If some are needed, a second push gets those.
//!
//! The classic image store knows that digest only for a layer that it has pulled or pushed. It sends
//! any other layer in the first push.

mod registry;

use super::LocalImage;
use crate::console::Console;
use crate::error::CliError;
use crate::local_engine::{self, docker, output_of};
use crate::transfer::StatusLine;
use peer_engine::images::LayerFile;
use peer_model::units::format_size;
use registry::{Blob, Claim, REPOSITORY, Registry};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read, Seek};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

/// How long an engine may take to contact the registry. One in a virtual machine has another
/// loopback interface, and may wait much longer for a response there.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// The age at which the tag of an export cannot belong to a running one.
const STALE_NAME_AGE: jiff::SignedDuration = jiff::SignedDuration::from_hours(2);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The config and the top layers of an image. Dropping it deletes the files.
pub struct Export {
    pub config: Vec<u8>,
    pub layers: Vec<LayerFile>,
}

/// The reason why an engine cannot export an image in this way.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("the engine does not reach this machine's loopback interface")]
    Unreachable,
    #[error("the engine has pushed an incomplete or another image")]
    Incomplete,
    #[error("{}", .0.message())]
    Docker(#[from] CliError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// A manifest, or an index with one manifest for each platform.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    manifests: Vec<Descriptor>,
    config: Descriptor,
    layers: Vec<Descriptor>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
    platform: Platform,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
}

impl Export {
    /// Reads `image` without its first `known_layers`. Shows the progress on `console`, if given.
    pub async fn read(
        image: &LocalImage,
        known_layers: usize,
        console: Option<&mut Console>,
    ) -> Result<Self, ExportError> {
        let now = jiff::Timestamp::now();
        let registry = Registry::start(now).await?;
        let _tunnel = open_tunnel(registry.port).await?;

        let name = registry.image_name();
        run(&["tag", &image.id, &name]).await?;
        let pushed = tokio::select! {
            pushed = push_layers(image, known_layers, &registry) => pushed,
            never = show_progress(&registry, console) => never,
        };
        tokio::join!(remove_name(&name), remove_stale_names(now));

        let manifest = pushed?;
        let blob = |it: &Descriptor| registry.blob(&it.digest).ok_or(ExportError::Incomplete);

        let mut config = Vec::new();
        let mut file = blob(&manifest.config)?.file;
        file.rewind()?;
        file.read_to_end(&mut config)?;

        let parsed: Value = serde_json::from_slice(&config).unwrap_or_default();
        let is_same_image = parsed["rootfs"]["diff_ids"] == serde_json::json!(image.root_fs.layers);
        if !is_same_image || manifest.layers.len() != image.root_fs.layers.len() {
            return Err(ExportError::Incomplete);
        }

        let mut layers = Vec::new();
        for layer in manifest.layers.iter().skip(known_layers) {
            let Blob { file, size } = blob(layer)?;
            layers.push(LayerFile {
                digest: layer.digest.clone(),
                file,
                size,
                is_compressed: !layer.media_type.ends_with("tar"),
            });
        }

        Ok(Self { config, layers })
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

/// Pushes `image` until the registry has its config and the layers after `known_layers`. Returns
/// its manifest.
async fn push_layers(
    image: &LocalImage,
    known_layers: usize,
    registry: &Registry,
) -> Result<Manifest, ExportError> {
    // In the classic store, the id is the digest of the config.
    if known_layers > 0 {
        registry.claim(Claim::AllExcept(image.id.clone()));
    }
    let manifest = push(image, registry).await?;

    let has = |blob: &Descriptor| registry.blob(&blob.digest).is_some();
    if has(&manifest.config) && manifest.layers.iter().skip(known_layers).all(has) {
        return Ok(manifest);
    }

    // An image can repeat a known layer further up.
    let digests = || manifest.layers.iter().map(|layer| layer.digest.clone());
    let known = BTreeSet::from_iter(digests().take(known_layers));
    let needed = BTreeSet::from_iter(digests().skip(known_layers));
    registry.claim(Claim::Only(&known - &needed));
    push(image, registry).await
}

/// Runs one push, and returns the manifest for the platform of `image`.
async fn push(image: &LocalImage, registry: &Registry) -> Result<Manifest, ExportError> {
    let mut command = docker();
    command.arg("push").env_remove("DOCKER_CONTENT_TRUST");
    command
        .args(image.platform_flag())
        .arg(registry.image_name());
    command.stdin(Stdio::null()).kill_on_drop(true);

    // A request that has already arrived comes first.
    let mut pushing = std::pin::pin!(command.output());
    tokio::select! {
        biased;
        contact = timeout(CONTACT_TIMEOUT, registry.contacted()) => {
            contact.map_err(|_| ExportError::Unreachable)?;
        }
        ended = &mut pushing => return Err(ended.map_or_else(Into::into, |_| ExportError::Unreachable)),
    }

    let output = pushing.await?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(CliError::new(format!("docker push failed: {}", reason.trim())).into());
    }
    manifest_of(image, registry).ok_or(ExportError::Incomplete)
}

fn manifest_of(image: &LocalImage, registry: &Registry) -> Option<Manifest> {
    let read = |digest| serde_json::from_slice::<Manifest>(&registry.manifest(digest)?).ok();

    let top = read(None)?;
    if top.manifests.is_empty() {
        return Some(top);
    }

    let own = top.manifests.iter().find(|manifest| {
        manifest.platform.os == image.os && manifest.platform.architecture == image.architecture
    });
    read(Some(&own?.digest))
}

async fn show_progress(registry: &Registry, console: Option<&mut Console>) -> ! {
    let Some(console) = console else {
        std::future::pending::<!>().await
    };

    let mut status = ShownStatus {
        line: StatusLine::new(),
        console,
    };
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let text = format!(
            "reading the new layers: {}",
            format_size(registry.received_bytes())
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

/// Removes a tag, unless the engine would delete its image with it. Another build can have taken the
/// image's own name meanwhile.
async fn remove_name(name: &str) {
    let inspect = ["image", "inspect", "--format", "{{json .RepoTags}}", name];
    let tags: Vec<String> = local_engine::query(&inspect).await.unwrap_or_default();

    if tags.len() > 1 {
        let _ = run(&["rmi", "--no-prune", name]).await;
    }
}

/// Removes the tags that earlier exports have left, as after Ctrl-C.
async fn remove_stale_names(now: jiff::Timestamp) {
    let mut list = docker();
    list.args(["image", "ls", "--format", "{{.Repository}}:{{.Tag}}"]);
    list.arg(format!("--filter=reference=127.0.0.1:*/{REPOSITORY}"));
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

/// Forwards `port` of a remote builder's loopback interface to this machine, until the result is
/// dropped. Returns `None` without such a builder.
async fn open_tunnel(port: u16) -> Result<Option<Child>, ExportError> {
    let Some(builder) = local_engine::remote_builder() else {
        return Ok(None);
    };

    // A shared connection would keep the port open afterwards.
    let mut ssh = Command::new("ssh");
    ssh.args(["-T", "-a", "-x", "-S", "none", "-o", "BatchMode=yes"]);
    ssh.args(["-o", "ExitOnForwardFailure=yes", "-R"]);
    ssh.arg(format!("127.0.0.1:{port}:127.0.0.1:{port}"));
    ssh.args(builder.destination.ssh_args()).arg("echo; cat");
    ssh.stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = ssh.kill_on_drop(true).spawn()?;

    // The command starts after the port is open.
    let output = child.stdout.as_mut().ok_or(ExportError::Unreachable)?;
    match timeout(CONTACT_TIMEOUT, output.read_u8()).await {
        Ok(Ok(_)) => Ok(Some(child)),
        _ => Err(ExportError::Unreachable),
    }
}
