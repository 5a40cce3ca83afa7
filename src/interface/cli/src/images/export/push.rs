//! The export from the classic image store, in which only a push can skip layers.
//!
//! The engine pushes the image to a `registry` that exists for this purpose. A push names a layer by
//! the digest of its compressed form, and only the manifest at its end shows which layer that is. The
//! registry therefore first claims to have all layers. If some are needed, a second push gets those.
//!
//! The store knows that digest only for a layer that it has pulled or pushed. It sends any other
//! layer in the first push.

use super::registry::{Claim, Registry};
use super::{Blobs, ExportError, Manifest, Reader, run};
use crate::error::CliError;
use crate::local_engine::{self, docker};
use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// How long an engine may take to contact the registry. One in a virtual machine has another
/// loopback interface, and may wait much longer for a response there.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the image's manifest, and at least the blobs that `reader` needs.
pub(super) async fn read(reader: &Reader<'_>) -> Result<(Manifest, Blobs), ExportError> {
    let registry = Registry::start(reader.tag.clone(), reader.bytes.clone()).await?;
    let _tunnel = open_tunnel(registry.port).await?;

    let name = registry.image_name();
    run(&["tag", &reader.image.id, &name]).await?;
    let pushed = push_layers(reader, &registry).await;
    remove_name(&name).await;

    Ok((pushed?, registry.blobs()))
}

async fn push_layers(reader: &Reader<'_>, registry: &Registry) -> Result<Manifest, ExportError> {
    // The id is the digest of the config.
    if reader.known_layers > 0 {
        registry.claim(Claim::AllExcept(reader.image.id.clone()));
    }
    let manifest = push(registry).await?;

    let needed = BTreeSet::from_iter(reader.needed(&manifest).map(|blob| blob.digest.clone()));
    let blobs = registry.blobs();
    if needed.iter().all(|digest| blobs.contains_key(digest)) {
        return Ok(manifest);
    }

    let all = BTreeSet::from_iter(manifest.layers.iter().map(|layer| layer.digest.clone()));
    registry.claim(Claim::Only(&all - &needed));
    push(registry).await
}

/// Runs one push, and returns its manifest.
async fn push(registry: &Registry) -> Result<Manifest, ExportError> {
    let mut command = docker();
    command.arg("push").arg(registry.image_name());
    command.env_remove("DOCKER_CONTENT_TRUST");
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

    let manifest = registry.manifest().unwrap_or_default();
    serde_json::from_slice(&manifest).map_err(|_| ExportError::Incomplete)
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
