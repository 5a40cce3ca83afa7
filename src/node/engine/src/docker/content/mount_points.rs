//! Mount points inside a volume of [content](super).
//!
//! A container can mount other things below such a volume. The volume is read-only, so the agent
//! creates their targets in it beforehand.

use super::helper_name;
use crate::docker::images::tag_of_copy;
use crate::docker::{CALL_TIMEOUT, DockerEngine, to_op_error};
use crate::images::content::new_header;
use crate::refused;
use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, InspectImageOptions, UploadToContainerOptionsBuilder,
};
use peer_model::engine::{ContainerPlan, OpError};
use peer_model::spec::{self, MountKind};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tar::EntryType;

impl DockerEngine {
    /// Returns the targets of everything that the container of `plan` mounts.
    pub(super) async fn mount_points(
        &self,
        plan: &ContainerPlan,
    ) -> Result<BTreeMap<PathBuf, EntryType>, OpError> {
        let container = &plan.spec.container;
        let mut points = BTreeMap::new();

        for path in self.volumes_declared_by(&container.image).await? {
            points.insert(path, EntryType::Directory);
        }
        for mount in &container.mounts {
            points.insert(PathBuf::from(&mount.target), mount_point_type(mount));
        }
        // These are the task's secrets and configs.
        for resolved in &plan.files {
            points.insert(PathBuf::from(&resolved.file.target), EntryType::Regular);
        }
        Ok(points)
    }

    /// Returns the paths that a spec's image declares with `VOLUME`. The list is empty if the image
    /// cannot be inspected.
    async fn volumes_declared_by(&self, spec_image: &str) -> Result<Vec<PathBuf>, OpError> {
        // An image that came from another node has only its local tag.
        let image = self.resolve_image(spec_image).await;
        let local_tag = tag_of_copy(&image);

        for name in std::iter::once(image).chain(local_tag) {
            let inspected = self
                .client(CALL_TIMEOUT)?
                .inspect_image(&name, None::<InspectImageOptions>)
                .await;

            if let Ok(found) = inspected {
                let paths = found.config.and_then(|config| config.volumes);
                return Ok(paths.into_iter().flatten().map(PathBuf::from).collect());
            }
        }
        Ok(Vec::new())
    }

    /// Adds the mount points below `target` that `volume` lacks. The engine cannot create them in a
    /// read-only mount. The volume's helper mounts it at `top`.
    pub(super) async fn add_mount_points(
        &self,
        volume: &str,
        top: &str,
        target: &str,
        points: &BTreeMap<PathBuf, EntryType>,
    ) -> Result<(), OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        // The engine's API reaches a volume's files only through a container. The helper is the one
        // that filled the volume. It never runs, and mounts the volume writable at `top`.
        let helper = helper_name(volume);
        let top = Path::new(top);

        // The points are sorted, so those inside a nested mount directly follow that mount.
        let mut nested_mount: Option<&Path> = None;
        for (point, kind) in points {
            let Ok(relative) = point.strip_prefix(target) else {
                continue;
            };
            let is_target_itself = relative == Path::new("");
            let is_in_nested_mount = nested_mount.is_some_and(|mount| point.starts_with(mount));
            if is_target_itself || is_in_nested_mount {
                continue;
            }
            nested_mount = Some(point);

            let options = ContainerArchiveInfoOptionsBuilder::default()
                .path(&top.join(relative).to_string_lossy())
                .build();
            // This request is the API's `stat`: it succeeds if the content already has the path.
            let existing = client.get_container_archive_info(&helper, Some(options));
            if existing.await.is_ok() {
                continue;
            }

            // The API creates files only from a tar archive, so upload one with a single empty
            // entry.
            let mut builder = tar::Builder::new(Vec::new());
            builder
                .append_data(&mut new_header(*kind, 0o755, 0), relative, std::io::empty())
                .map_err(refused)?;
            let body = bollard::body_full(builder.into_inner().map_err(refused)?.into());

            let options = UploadToContainerOptionsBuilder::default()
                .path(&top.to_string_lossy())
                .build();
            let uploaded = client.upload_to_container(&helper, Some(options), body);
            uploaded.await.map_err(|error| to_op_error(&error))?;
        }

        Ok(())
    }
}

/// Returns the type of the file that the engine needs at the target of `mount`.
fn mount_point_type(mount: &spec::Mount) -> EntryType {
    let is_file = match (mount.content(), &mount.source) {
        (Some(content), _) => content.is_file,
        (None, Some(source)) if mount.kind == MountKind::Bind => {
            std::fs::metadata(source).is_ok_and(|metadata| !metadata.is_dir())
        }
        (None, _) => false,
    };

    if is_file {
        EntryType::Regular
    } else {
        EntryType::Directory
    }
}
