//! Anonymous volumes that mask a part of a mount of sources, such as `/app/node_modules`.
//!
//! In development, such a volume lets the image's files show through the mount. After a deploy, the
//! image has all of these sources. The volume would outlive the task, and hide the files of every
//! later image. Without it, the folder is read-only like the sources around it.

use super::files::is_placeholder_of_size;
use super::paths::{DeployedMounts, Sources, escape};
use crate::error::CliError;
use crate::local_engine::docker;
use crate::stack::build::{ImageSource, ProvidedImage, ProvidedImages};
use peer_api_types::{Mount, MountType};
use peer_compose::Stack;
use peer_engine::images::has_files;
use std::path::Path;
use std::process::Stdio;
use tokio::io::AsyncReadExt;

/// How much of a directory's archive is searched for a file.
const MAX_ARCHIVE_BYTES: u64 = 1024 * 1024;

/// Removes the masks from `stack`, and returns a line of the plan for each.
pub async fn remove_masks(
    stack: &mut Stack,
    all_sources: &[Sources],
    images: &mut ProvidedImages,
    deployed: &DeployedMounts,
) -> Result<Vec<String>, CliError> {
    let mut lines = Vec::new();

    for sources in all_sources {
        let Some(image) = images.by_name.get_mut(&sources.image) else {
            continue;
        };
        let service = &mut stack.services[sources.service];
        let old_mounts = deployed.get(&service.name).map_or(&[][..], Vec::as_slice);
        let mounts = service.spec.container_mut().mounts.get_or_insert_default();

        let mut kept = Vec::new();
        for mount in std::mem::take(mounts) {
            let target = mount.target.as_deref().unwrap_or_default();

            // A volume that is deployed may have data by now. One on a directory without files masks
            // nothing, so it is there for data.
            let mut old = old_mounts.iter();
            let is_deployed = old.any(|old| old.target == mount.target && is_anonymous_data(old));
            let is_inside = Path::new(target).starts_with(&sources.target);
            let may_be_mask = is_anonymous_data(&mount) && is_inside && !is_deployed;

            if may_be_mask && image_has_files(image, target).await? {
                lines.push(format!(
                    "{} of {}: volume left out, the image has these files",
                    escape(target),
                    service.short_name
                ));
            } else {
                kept.push(mount);
            }
        }
        *mounts = kept;
    }

    Ok(lines)
}

/// Returns true for a writable anonymous volume.
fn is_anonymous_data(mount: &Mount) -> bool {
    let is_anonymous = mount.kind == Some(MountType::Volume) && mount.source.is_none();
    is_anonymous && mount.read_only != Some(true)
}

/// Returns true if the image has a file below `path`. Its record keeps the result for a promotion.
async fn image_has_files(image: &mut ProvidedImage, path: &str) -> Result<bool, CliError> {
    if let Some(has_files) = image.record.has_files.get(path) {
        return Ok(*has_files);
    }

    let ImageSource::Local(local) = &image.source else {
        let message = format!(
            "cannot promote the image: the volume at {} may hide its files, and the other stack's \
             deploy has not examined that path",
            escape(path)
        );
        return Err(CliError::new(message)
            .hint("name or remove that volume, or deploy without --images-from"));
    };

    let has_files = local_image_has_files(&local.id, path).await?;
    image.record.has_files.insert(path.to_owned(), has_files);
    Ok(has_files)
}

async fn local_image_has_files(image: &str, path: &str) -> Result<bool, CliError> {
    let failure =
        |reason: &str| CliError::new(format!("cannot read {path} in the built image: {reason}"));

    // `docker cp` needs a container. It is never started, so its command need not exist.
    let mut create = docker();
    create.args(["create", "--network=none", image, "/never-started"]);
    let created = create.output().await;
    let created = created.map_err(|error| failure(&error.to_string()))?;
    if !created.status.success() {
        return Err(failure(String::from_utf8_lossy(&created.stderr).trim()));
    }
    let container = String::from_utf8_lossy(&created.stdout).trim().to_owned();

    let archive = read_archive(&container, path).await;
    let _ = docker().args(["rm", "-v", &container]).output().await;

    let archive = archive.map_err(|error| failure(&error.to_string()))?;
    Ok(has_files(&archive, is_placeholder_of_size))
}

/// Returns the start of the archive of `path`. It is empty if the container has no such path.
async fn read_archive(container: &str, path: &str) -> std::io::Result<Vec<u8>> {
    let mut child = docker()
        .args(["cp", "--follow-link", &format!("{container}:{path}"), "-"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    let mut archive = Vec::new();
    if let Some(output) = child.stdout.take() {
        let mut start = output.take(MAX_ARCHIVE_BYTES);
        start.read_to_end(&mut archive).await?;
    }
    Ok(archive)
}
