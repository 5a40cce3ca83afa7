//! An image in the local engine.
//!
//! The containerd store keeps several platforms under one id. Unless a command selects one, the
//! engine describes and exports the platform that suits its own machine.

use super::export::Descriptor;
use crate::client::UPLOAD_PART_BYTES;
use crate::error::CliError;
use crate::local_engine::docker;
use futures_util::{StreamExt, stream};
use hyper::body::Bytes;
use peer_api_types::ImageLayers;
use peer_engine::images::{ImageArchive, ImageError, image_id};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use tokio::io::AsyncReadExt;

/// One platform of a local image, from the output of `docker image inspect`.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LocalImage {
    pub id: String,
    pub os: String,
    pub architecture: String,
    #[serde(rename = "RootFS")]
    pub root_fs: ImageLayers,
    pub config: Option<ImageConfig>,
    /// Its manifest or its index. Only the containerd store of Docker 28 or later reports it.
    pub descriptor: Option<Descriptor>,
    /// The size in bytes. The containerd store reports that of the compressed layers.
    pub size: u64,
    /// The names with a digest under which registries have it.
    pub repo_digests: Option<Vec<String>>,
    /// The value of `--platform` that selects it, unless it is the one that the engine prefers.
    #[serde(skip)]
    pub selector: Option<String>,
}

/// The settings that an image gives its containers.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

impl LocalImage {
    /// Returns the paths that the image declares as volumes.
    pub fn volumes(&self) -> BTreeSet<String> {
        let volumes = self.config.iter().flat_map(|config| &config.volumes);
        volumes.flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Reads the image `source`, which is a name or an id, for one of the `platforms`. If it has none
    /// of them, returns the platform that the engine prefers.
    pub async fn find(source: &str, platforms: &[String]) -> Result<Self, CliError> {
        let preferred = inspect(source, None).await?;
        if platforms.iter().any(|platform| preferred.is_for(platform)) {
            return Ok(preferred);
        }

        // This fails for a missing platform, and on an engine that is older than the flag. The
        // output has the id of one manifest, which the engine does not accept as an image.
        for platform in platforms {
            if let Ok(image) = inspect(&preferred.id, Some(platform)).await
                && image.is_for(platform)
            {
                return Ok(Self {
                    id: preferred.id,
                    selector: Some(platform.clone()),
                    ..image
                });
            }
        }

        Ok(preferred)
    }

    /// Returns true if the image runs on `platform`. A variant, such as the v7 of linux/arm/v7, is
    /// not compared.
    pub fn is_for(&self, platform: &str) -> bool {
        let own = [self.os.as_str(), self.architecture.as_str()];
        platform.split('/').take(2).eq(own)
    }

    /// Fails unless the image, which has this `name`, runs on `platform`.
    pub fn check_platform(&self, name: &str, platform: &str) -> Result<(), CliError> {
        if self.is_for(platform) {
            return Ok(());
        }

        let own = format!("{}/{}", self.os, self.architecture);
        let message = format!("the local image {name} is for {own}, but must be for {platform}");
        Err(CliError::new(message).hint(format!(
            "build it with BuildKit and --platform {platform}; to select one of several platforms, \
             Docker must have version 28.1 or later"
        )))
    }

    /// Returns the id that the image gets in the cluster. With the containerd store, it differs from
    /// the engine's own id, and only the image's archive has it.
    pub async fn id_in_cluster(&self) -> Result<String, ImageError> {
        image_id(self.save()?).await
    }

    /// Returns the whole image.
    pub fn save(&self) -> Result<ImageArchive<'static>, ImageError> {
        save(&self.id, self.selector.as_deref())
    }
}

/// Returns the output of `docker image save`. If that fails, docker prints the reason.
pub(super) fn save(
    image: &str,
    platform: Option<&str>,
) -> Result<ImageArchive<'static>, ImageError> {
    let child = docker()
        .args(["image", "save"])
        .args(platform_flag(platform))
        .arg(image)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(save_error)?;

    let parts = stream::try_unfold(child, |mut child| async move {
        let mut part = Vec::with_capacity(UPLOAD_PART_BYTES);
        if let Some(output) = &mut child.stdout {
            output.read_buf(&mut part).await.map_err(save_error)?;
        }

        if part.is_empty() {
            return Ok::<_, ImageError>(None);
        }
        Ok(Some((Bytes::from(part), child)))
    });
    Ok(parts.boxed())
}

fn platform_flag(platform: Option<&str>) -> Option<String> {
    platform.map(|platform| format!("--platform={platform}"))
}

async fn inspect(image: &str, platform: Option<&str>) -> Result<LocalImage, CliError> {
    let output = docker()
        .args(["image", "inspect"])
        .args(platform_flag(platform))
        .arg(image)
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(|error| docker_error(&error))?;

    let found = serde_json::from_slice::<Vec<LocalImage>>(&output.stdout)
        .ok()
        .and_then(|mut images| images.pop());
    found.ok_or_else(|| {
        let reason = String::from_utf8_lossy(&output.stderr);
        CliError::new(format!(
            "cannot read the local image {image}: {}",
            reason.trim()
        ))
        .hint("list the local images with: docker image ls")
    })
}

fn docker_error(error: &std::io::Error) -> CliError {
    CliError::new(format!(
        "cannot run docker, which reads the local image: {error}"
    ))
    .hint("run this command on the machine where the image was built, with docker in PATH")
}

fn save_error(error: std::io::Error) -> ImageError {
    ImageError::Transfer(format!("cannot run docker image save: {error}"))
}
