//! Mounts of [content](peer_model::images::pushed::content): the files of a project, which
//! `peer deploy` has pushed as an image.
//!
//! Docker before version 28 cannot mount an image. Each mount therefore gets a volume of its own,
//! which the engine fills when it creates a [helper container](super::volumes) of the image. The
//! helper never runs. A mount that [protects the image's files](spec::Mount::protects_image_files)
//! is filled in the same way, from the task's own image.
//!
//! Invariant: a volume is filled just before its container is created, and is removed with that
//! container. No container can therefore find a volume that is only partly filled.

mod mount_points;

use super::files::label_for_containers;
use super::images::tag_of_copy;
use super::{CALL_TIMEOUT, DockerEngine, ignore_already_done, status, to_op_error};
use crate::refused;
use bollard::models::{
    ContainerCreateBody, HostConfig, Mount, MountType, MountVolumeOptions, Volume,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, CreateContainerOptionsBuilder, ListVolumesOptionsBuilder,
    RemoveContainerOptionsBuilder, RemoveVolumeOptions,
};
use peer_model::engine::{ContainerOwner, ContainerPlan, ObservedContainer, OpError};
use peer_model::images::pushed::content::{CONTENT_DIR, FILE_NAME};
use peer_model::limits::CREATE_TIMEOUT;
use peer_model::spec::{self, MountKind};
use ring::digest::{SHA256, digest};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Volume label with the id of the node whose agent has filled the volume.
const LABEL_NODE: &str = "peer.content.node";
/// Volume label with the name of the container that mounts the volume.
const LABEL_CONTAINER: &str = "peer.content.container";
/// Go's `fs.ModeType`: the bits of a file's mode of which a regular file has none.
const GO_FILE_TYPE_BITS: u32 = 0x8f28_0000;
/// The time limit for removing orphans, which delays the agent's first list of containers.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the cleanup of this node's volumes of content.
#[derive(Default)]
pub(super) struct ContentVolumes {
    /// Set once [`DockerEngine::remove_orphaned_content`] has run.
    orphans_removed: AtomicBool,
    /// While this is false, the removal of a container needs no search for its volumes.
    may_exist: AtomicBool,
}

/// Whether the node had any volume of content before a removal.
enum VolumeSearch {
    /// It had none.
    NoneFound,
    /// It had at least one, which may have been removed or kept.
    Found,
}

/// Returns the name of a mount's volume. It has the form of an anonymous volume's name, so lists of
/// the cluster's volumes omit it.
fn volume_name(container: &str, target: &str) -> String {
    hex::encode(digest(&SHA256, format!("{container}:{target}").as_bytes()))
}

/// The files with which a helper container fills a volume.
struct Origin {
    /// The image's name on the engine.
    image: Option<String>,
    /// The directory in the image, at which the helper mounts the volume.
    dir: String,
}

/// Returns true if the agent fills a volume for `mount`.
fn needs_volume(mount: &spec::Mount) -> bool {
    mount.content().is_some() || mount.protects_image_files()
}

fn helper_name(volume: &str) -> String {
    format!("peer-content.{volume}")
}

impl DockerEngine {
    /// Fills a volume for each mount of content in `plan`, and replaces the mount with one of that
    /// volume. [`Self::release_content`] must follow, also after a failure.
    pub(super) async fn prepare_content(
        &self,
        owner: ContainerOwner,
        plan: &mut ContainerPlan,
    ) -> Result<(), OpError> {
        let original = plan.spec.clone();
        let mounts = &original.container.mounts;
        if !mounts.iter().any(needs_volume) {
            return Ok(());
        }

        self.inner.content.may_exist.store(true, Ordering::Relaxed);

        // An interrupted attempt to create this container may have left partly filled volumes.
        self.remove_content(owner, &plan.name).await;

        let mount_points = self.mount_points(plan).await?;

        for (index, mount) in mounts.iter().enumerate() {
            if !needs_volume(mount) {
                continue;
            }

            let origin = match mount.content() {
                Some(content) => self.pull_content(content.image).await?,
                None => Origin {
                    image: Some(self.name_on_engine(&original.container.image).await?),
                    dir: mount.target.clone(),
                },
            };

            // The name is deterministic, so `release_content` finds the volume's helper again.
            let volume = volume_name(&plan.name, &mount.target);
            self.fill_volume(owner, &plan.name, &volume, &origin)
                .await?;

            let mut local = spec::Mount {
                read_only: true,
                options: BTreeMap::new(),
                ..mount.clone()
            };
            if mount.content().is_some_and(|content| content.is_file) {
                let file = self.volume_directory(&volume).await?.join(FILE_NAME);
                self.check_regular_file(&volume).await?;
                // A single file is bind-mounted from the volume. It has the helper's private
                // SELinux label, and the engine relabels only volumes.
                label_for_containers(&file);
                local.kind = MountKind::Bind;
                local.source = Some(file.display().to_string());
            } else {
                self.add_mount_points(&volume, &origin.dir, &mount.target, &mount_points)
                    .await?;

                // The engine would fill an empty folder from the container's image.
                let no_copy = serde_json::json!({"NoCopy": true});
                local.options.insert("VolumeOptions".to_owned(), no_copy);
                local.source = Some(volume);
            }
            Arc::make_mut(&mut plan.spec).container.mounts[index] = local;
        }

        Ok(())
    }

    /// Fails unless the single file in `volume` is a regular one. The engine resolves the source of
    /// a bind mount on the node, so a link would mount any file of the node.
    async fn check_regular_file(&self, volume: &str) -> Result<(), OpError> {
        let options = ContainerArchiveInfoOptionsBuilder::default()
            .path(&format!("/{CONTENT_DIR}/{FILE_NAME}"))
            .build();
        let client = self.client(CALL_TIMEOUT)?;
        let stat = client
            .get_container_archive_info(&helper_name(volume), Some(options))
            .await;

        let stat = stat.map_err(|error| to_op_error(&error))?;
        if stat.file_mode & GO_FILE_TYPE_BITS != 0 {
            return Err(refused("the project's file is not a regular file"));
        }
        Ok(())
    }

    /// Gets the `image` of a content.
    async fn pull_content(&self, image: &str) -> Result<Origin, OpError> {
        let pulled = self.pull(image, None).await;
        self.record_download_result(&pulled);
        pulled.map_err(|error| match error {
            OpError::Refused(reason) => refused(format!(
                "cannot get the project's files, which `peer deploy` sends again: {reason}"
            )),
            other => other,
        })?;

        Ok(Origin {
            image: tag_of_copy(image),
            dir: format!("/{CONTENT_DIR}"),
        })
    }

    /// Returns the name under which the engine has a spec's image. An image that came from another
    /// node has only its local tag.
    async fn name_on_engine(&self, spec_image: &str) -> Result<String, OpError> {
        let image = self.resolve_image(spec_image).await;

        for name in std::iter::once(image.clone()).chain(tag_of_copy(&image)) {
            if self.has_image(&name).await? {
                return Ok(name);
            }
        }

        // The image was removed after its pull. The next task pulls it again.
        self.inner.pulls.invalidate(&image);
        Err(refused(format!("No such image: {image}")))
    }

    /// Creates the helper container that copies the files of `origin` into `volume`.
    async fn fill_volume(
        &self,
        owner: ContainerOwner,
        container: &str,
        volume: &str,
        origin: &Origin,
    ) -> Result<(), OpError> {
        let labels = HashMap::from([
            (LABEL_NODE.to_owned(), owner.node.to_string()),
            (LABEL_CONTAINER.to_owned(), container.to_owned()),
        ]);
        let mount = Mount {
            typ: Some(MountType::VOLUME),
            source: Some(volume.to_owned()),
            target: Some(origin.dir.clone()),
            volume_options: Some(MountVolumeOptions {
                labels: Some(labels),
                ..Default::default()
            }),
            ..Default::default()
        };
        let body = ContainerCreateBody {
            image: origin.image.clone(),
            cmd: Some(vec!["/never-started".to_owned()]),
            host_config: Some(HostConfig {
                mounts: Some(vec![mount]),
                network_mode: Some("none".to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        };

        let options = CreateContainerOptionsBuilder::default()
            .name(&helper_name(volume))
            .build();
        let client = self.client(CREATE_TIMEOUT)?;
        let created = client.create_container(Some(options), body).await;
        created.map(drop).map_err(|error| to_op_error(&error))
    }

    /// Removes the helper containers of `plan`, which keep `docker volume prune` from removing the
    /// volumes until the container exists. Also removes the volumes if the container is missing.
    pub(super) async fn release_content(&self, owner: ContainerOwner, plan: &ContainerPlan) {
        let mut mounts = Vec::from_iter(&plan.spec.container.mounts);
        mounts.retain(|mount| needs_volume(mount));
        if mounts.is_empty() {
            return;
        }

        let is_container_missing = matches!(self.inspect(&plan.name).await, Ok(None));
        if is_container_missing {
            return self.remove_content(owner, &plan.name).await;
        }

        for mount in mounts {
            // After a failure, the helper is removed together with its volume.
            let volume = volume_name(&plan.name, &mount.target);
            let _ = self.remove_content_helper(&volume).await;
        }
    }

    /// Removes the volumes of a container that no longer exists. Failures are only logged.
    pub(super) async fn remove_content(&self, owner: ContainerOwner, container: &str) {
        if !self.inner.content.may_exist.load(Ordering::Relaxed) {
            return;
        }

        let is_unused = |user: &str| user == container;
        if let Err(error) = self.remove_content_volumes(owner, is_unused).await {
            tracing::warn!(container, %error, "cannot remove a container's copy of project files");
        }
    }

    /// Removes the volumes of containers that were deleted while the agent was down. Runs once, on
    /// the first list, before the agent creates any container.
    pub(super) async fn remove_orphaned_content(
        &self,
        owner: ContainerOwner,
        containers: &[ObservedContainer],
    ) {
        let state = &self.inner.content;
        let has_run = state.orphans_removed.swap(true, Ordering::Relaxed);
        if has_run {
            return;
        }

        state.may_exist.store(true, Ordering::Relaxed);
        let is_unused = |user: &str| containers.iter().all(|container| container.name != user);
        let removing = self.remove_content_volumes(owner, is_unused);

        // After a timeout or an error, volumes may still exist.
        let result = tokio::time::timeout(ORPHAN_TIMEOUT, removing).await;
        if let Ok(Ok(VolumeSearch::NoneFound)) = result {
            state.may_exist.store(false, Ordering::Relaxed);
        }
    }

    /// Removes each volume for whose container's name `is_unused` returns true.
    async fn remove_content_volumes(
        &self,
        owner: ContainerOwner,
        is_unused: impl Fn(&str) -> bool,
    ) -> Result<VolumeSearch, OpError> {
        let volumes = self.content_volumes(owner).await?;
        if volumes.is_empty() {
            return Ok(VolumeSearch::NoneFound);
        }

        for volume in &volumes {
            let user = volume.labels.get(LABEL_CONTAINER);
            if !user.is_some_and(|user| is_unused(user)) {
                continue;
            }

            self.remove_content_helper(&volume.name).await?;
            let client = self.client(CALL_TIMEOUT)?;
            match client
                .remove_volume(&volume.name, None::<RemoveVolumeOptions>)
                .await
            {
                // An earlier request to create the container has succeeded after all.
                Err(error) if status(&error) == Some(409) => {}
                other => ignore_already_done(other)?,
            }
        }

        Ok(VolumeSearch::Found)
    }

    async fn content_volumes(&self, owner: ContainerOwner) -> Result<Vec<Volume>, OpError> {
        let label = format!("{LABEL_NODE}={}", owner.node);
        let options = ListVolumesOptionsBuilder::default()
            .filters(&HashMap::from([("label", vec![label])]))
            .build();

        let listed = self.client(CALL_TIMEOUT)?.list_volumes(Some(options)).await;
        let listed = listed.map_err(|error| to_op_error(&error))?;
        Ok(listed.volumes.unwrap_or_default())
    }

    async fn remove_content_helper(&self, volume: &str) -> Result<(), OpError> {
        // This removes the volumes that the image declares. The filled one has a name, and stays.
        let options = RemoveContainerOptionsBuilder::default().v(true).build();

        let client = self.client(CALL_TIMEOUT)?;
        let removed = client
            .remove_container(&helper_name(volume), Some(options))
            .await;
        ignore_already_done(removed)
    }
}
