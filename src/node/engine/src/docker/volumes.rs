//! Access to the content of volumes through the engine's archive endpoints.
//!
//! The agent may have no access to the engine's files, and it may be unable to pull an image. It
//! therefore mounts a volume in a *helper container* of an empty image, which is never started.
//! With that access, it reads the files itself, because the engine's archives lack attributes.
//!
//! The labels of a volume cannot change, so the name of the helper container records the
//! [`CopyState`] of a [copy](crate::volumes). The container also keeps `docker volume prune` from
//! removing the copy.
//!
//! A volume's name can stand for a [host directory](super::directories), or for an [anonymous
//! volume](super::anonymous_volumes) that has a random name in the engine.
//!
//! This file finds, examines and removes volumes. `transfer` reads and writes them, `helpers`
//! manages the helper containers, `file_access` checks direct access to the files, and `standby` has
//! the volumes that bind a directory of a standby's copy.

mod file_access;
mod helpers;
mod standby;
mod transfer;

pub(crate) use standby::{BindAccess, bind_settings};

use super::cleanup::measure_file_system;
use super::directories::{identify_directory, writes_to_directory};
use super::{CALL_TIMEOUT, DockerEngine, ignore_already_done, status, to_op_error};
use crate::volumes::{
    CopyState, DISK_TIMEOUT, FoundVolume, Identity, LocalVolume, SERVICE_NAME_LABEL, Survey,
    VolumeSettings, VolumeUser, named_mounts, on_disk,
};
use crate::{owned_task, refused};
use bollard::errors::Error;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, Volume};
use bollard::query_parameters::{ListVolumesOptions, RemoveVolumeOptions};
use peer_model::engine::{ContainerOwner, ContainerPlan, LABEL_TASK, OpError};
use peer_model::nodes::disk::DiskSpace;
use peer_model::volumes::names::directory_of;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

const HELPER_IMAGE: &str = "peer-volume-helper";
/// The directory at which a helper container mounts the volume.
pub(super) const MOUNT_DIR: &str = "volume";
/// The states that a helper container can record. A reader's container records none.
const HELPER_STATES: [Option<CopyState>; 3] =
    [None, Some(CopyState::Unused), Some(CopyState::Incomplete)];

fn helper_name(volume: &str, state: Option<CopyState>) -> String {
    let role = match state {
        None => "reader",
        Some(CopyState::Incomplete) => "incomplete",
        Some(CopyState::Unused) => "unused",
    };
    format!("peer-volume-{role}.{volume}")
}

/// Returns the name of a volume's *reader*: the helper container that records no state.
fn reader_name(volume: &str) -> String {
    helper_name(volume, None)
}

/// Returns whether `container` is a helper container.
pub(super) fn is_helper(container: &ContainerSummary) -> bool {
    container.image.as_deref() == Some(HELPER_IMAGE)
}

impl DockerEngine {
    /// Checks the existing volumes that `plan` mounts, and marks copies among them as used. Creates
    /// the missing host directories whose mount requests that.
    pub(super) async fn prepare_volumes(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        for mount in &plan.spec.container.mounts {
            let options = mount.options.get("BindOptions");
            let may_create = options.is_some_and(|options| options["CreateMountpoint"] == true);
            if may_create && let Some(path) = &mount.source {
                self.create_directory(path).await?;
            }
        }

        for (name, mount) in named_mounts(plan) {
            let volume = match self.inspect_volume(name).await? {
                Ok(volume) => describe(owner, name, volume, &self.containers_mounting(name).await?),
                // The client cannot parse the status that some plugins add. If the volume is
                // missing or its plugin fails, creating the container has the right outcome.
                Err(Error::JsonDataError { .. } | Error::DockerResponseServerError { .. }) => {
                    continue;
                }
                Err(error) => return Err(to_op_error(&error)),
            };

            volume.check_mount(mount, &plan.context.node_hostname)?;
            if volume.copy.is_some() {
                self.commit_copy(name).await?;
            }
        }
        Ok(())
    }

    /// The inner result is the engine's response.
    async fn inspect_volume(&self, name: &str) -> Result<Result<Volume, Error>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        match client.inspect_volume(&self.engine_name(name)).await {
            Ok(volume) => Ok(Ok(self.resolve_copy(volume).await?)),
            Err(error) => Ok(Err(error)),
        }
    }

    pub(crate) async fn list_volumes(
        &self,
        owner: ContainerOwner,
    ) -> Result<Vec<LocalVolume>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        let listed = client
            .list_volumes(None::<ListVolumesOptions>)
            .await
            .map_err(|error| to_op_error(&error))?;
        let containers = self.list_containers(&[]).await?;

        let volumes = listed.volumes.unwrap_or_default();
        Ok(volumes
            .into_iter()
            .filter_map(|volume| {
                // This is the cluster's name for the volume. An anonymous volume without one is
                // omitted.
                let name = self.lasting_name(&volume.name)?;
                Some(describe(owner, &name, volume, &containers))
            })
            .collect())
    }

    pub(crate) async fn find_volume(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<LocalVolume>, OpError> {
        if let Some(path) = directory_of(name) {
            return self.find_directory(owner, name, &path).await;
        }

        let volume = match self.inspect_volume(name).await? {
            Ok(volume) => volume,
            Err(error) if status(&error) == Some(404) => return Ok(None),
            Err(error) => return Err(to_op_error(&error)),
        };

        let containers = self.containers_mounting(name).await?;
        Ok(Some(describe(owner, name, volume, &containers)))
    }

    /// Returns the identity of a volume, or `None` if it does not exist.
    pub(crate) async fn identify_volume(&self, name: &str) -> Result<Option<FoundVolume>, OpError> {
        if let Some(path) = directory_of(name) {
            let reading = on_disk("examining the host directory", move || {
                Ok(identify_directory(Path::new(&path)))
            });
            return reading.await.map(Some);
        }

        let volume = match self.inspect_volume(name).await? {
            Ok(volume) => volume,
            Err(error) if status(&error) == Some(404) => return Ok(None),
            // The client cannot parse the status that some plugins add.
            Err(Error::JsonDataError { .. }) => return Ok(Some(Identity::External.into())),
            Err(error) => return Err(to_op_error(&error)),
        };

        let settings = settings_of(&volume);
        if !settings.is_stored_by_engine() {
            return Ok(Some(Identity::External.into()));
        }

        let reading = tokio::task::spawn_blocking(move || FoundVolume {
            identity: Identity::new(&settings, creation_time(&volume.mountpoint)),
            has_directory: has_directory(&volume.mountpoint),
            is_filled_host_directory: false,
        });
        reading.await.map(Some).map_err(refused)
    }

    /// Returns the name of a running container of another node's task that writes to a volume.
    pub(crate) async fn leftover_writer(
        &self,
        owner: ContainerOwner,
        volume: &str,
    ) -> Result<Option<String>, OpError> {
        let directory = directory_of(volume);
        let engine_name = self.engine_name(volume);

        for container in self.containers_mounting(volume).await? {
            let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
            let is_other_nodes_task =
                label(LABEL_TASK).is_some() && owned_task(owner, label).is_none();
            if !is_other_nodes_task {
                continue;
            }

            let mut mounts = container.mounts.iter().flatten();
            let is_writer = match &directory {
                Some(path) => writes_to_directory(&container, path),
                None => mounts.any(|mount| {
                    mount.name.as_ref() == Some(&engine_name) && mount.rw == Some(true)
                }),
            };
            let user = describe_user(owner, container_name(&container), &container);
            if is_writer && user.is_running {
                return Ok(Some(user.container));
            }
        }

        Ok(None)
    }

    /// Measures the file system that has the volume, or would have it.
    pub(crate) async fn volume_space(&self, name: &str) -> Option<DiskSpace> {
        if let Some(path) = directory_of(name) {
            let measuring = on_disk("measuring the host directory", move || {
                let mut ancestors = Path::new(&path).ancestors();
                Ok(ancestors.find_map(|ancestor| measure_file_system(ancestor).ok()))
            });
            return measuring.await.ok()?;
        }

        let root = self.root().await.ok()?;
        root.volumes().measure().await.ok()
    }

    /// Returns the engine's path of a volume's files.
    pub(crate) async fn volume_directory(&self, name: &str) -> Result<PathBuf, OpError> {
        if let Some(path) = directory_of(name) {
            return Ok(path.into());
        }

        let volume = self.inspect_volume(name).await?;
        Ok(volume
            .map_err(|error| to_op_error(&error))?
            .mountpoint
            .into())
    }

    /// Walks through a volume's files for at most `max_time`, to count and measure them.
    pub(crate) async fn survey_volume(
        &self,
        name: &str,
        max_time: Duration,
    ) -> Result<Survey, OpError> {
        let directory = match directory_of(name) {
            Some(path) => path,
            None => match self.inspect_volume(name).await? {
                Ok(volume) => volume.mountpoint,
                Err(error) if status(&error) == Some(404) => return Ok(Survey::default()),
                Err(error) => return Err(to_op_error(&error)),
            },
        };

        let walk = move || Survey::of(Path::new(&directory), max_time);
        let survey = timeout(max_time + CALL_TIMEOUT, tokio::task::spawn_blocking(walk))
            .await
            .map_err(|_| OpError::TimedOut(format!("examining the files of volume {name}")))?
            .map_err(refused)?;

        match self.namespace_for_files().await? {
            Some(_) => Ok(survey),
            None => Ok(survey.through_engine()),
        }
    }

    /// Returns at least the containers that mount a volume. The engine cannot select by host path.
    async fn containers_mounting(&self, volume: &str) -> Result<Vec<ContainerSummary>, OpError> {
        match directory_of(volume) {
            Some(_) => self.list_containers(&[]).await,
            None => {
                self.list_containers(&[("volume", &self.engine_name(volume))])
                    .await
            }
        }
    }

    pub(crate) async fn remove_volume(
        &self,
        owner: ContainerOwner,
        volume: &LocalVolume,
    ) -> Result<(), OpError> {
        for state in HELPER_STATES {
            self.remove_helper(&volume.name, state).await?;
        }

        if let Some(path) = directory_of(&volume.name) {
            let helper = reader_name(&volume.name);
            return self.clear_directory(&helper, &path).await;
        }

        self.remove_users(owner, volume).await?;

        let client = self.client(DISK_TIMEOUT)?;
        let removed = client
            .remove_volume(&self.engine_name(&volume.name), None::<RemoveVolumeOptions>)
            .await;
        ignore_already_done(removed)
    }

    /// Removes the containers that mount a volume.
    pub(crate) async fn remove_users(
        &self,
        owner: ContainerOwner,
        volume: &LocalVolume,
    ) -> Result<(), OpError> {
        for user in &volume.users {
            self.remove(owner, &user.container).await?;
        }
        Ok(())
    }
}

/// Returns when the volume at `mountpoint` was created, if the agent can access it.
///
/// The engine's own `CreatedAt` is unusable: in Docker 20.10 it changes with the volume's content.
/// The modification time of the parent directory does not, and it survives a copy of the engine's
/// data to another disk.
fn creation_time(mountpoint: &str) -> Option<i64> {
    let metadata = std::fs::metadata(Path::new(mountpoint).parent()?).ok()?;
    Some(metadata.mtime())
}

/// Returns whether `mountpoint` exists, if the agent can access the directory of all volumes.
fn has_directory(mountpoint: &str) -> Option<bool> {
    let mountpoint = Path::new(mountpoint);
    let all_volumes = mountpoint.parent()?.parent()?;
    if !all_volumes.exists() {
        return None;
    }

    mountpoint.try_exists().ok()
}

fn settings_of(volume: &Volume) -> VolumeSettings {
    VolumeSettings {
        driver: volume.driver.clone(),
        options: volume.options.clone().into_iter().collect(),
        labels: volume.labels.clone().into_iter().collect(),
    }
}

/// Combines the volume that the cluster knows as `name` with those of `containers` that mount it.
fn describe(
    owner: ContainerOwner,
    name: &str,
    volume: Volume,
    containers: &[ContainerSummary],
) -> LocalVolume {
    let mut copy = None;
    let mut users = Vec::new();
    for container in containers {
        let mut mounts = container.mounts.iter().flatten();
        if !mounts.any(|mount| mount.name.as_ref() == Some(&volume.name)) {
            continue;
        }

        let user = container_name(container);

        // A helper container is not a user. Its name records the state of the copy.
        // The result is `None` for a user, and `Some(None)` for a reader.
        let helper_state = HELPER_STATES
            .into_iter()
            .find(|state| helper_name(name, *state) == user);
        match helper_state {
            Some(state) => copy = copy.or(state),
            None => users.push(describe_user(owner, user, container)),
        }
    }

    let settings = settings_of(&volume);
    LocalVolume {
        name: name.to_owned(),
        settings,
        copy,
        users,
    }
}

pub(super) fn container_name(container: &ContainerSummary) -> &str {
    let first_name = container.names.iter().flatten().next();
    first_name.map_or("", |name| name.trim_start_matches('/'))
}

pub(super) fn has_process(container: &ContainerSummary) -> bool {
    use ContainerSummaryStateEnum::{PAUSED, RESTARTING, RUNNING};

    matches!(container.state, Some(RUNNING | PAUSED | RESTARTING))
}

/// Describes a container that mounts a volume. Only a task of this node gets a `service`.
pub(super) fn describe_user(
    owner: ContainerOwner,
    name: &str,
    container: &ContainerSummary,
) -> VolumeUser {
    let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
    let is_own_task = owned_task(owner, label).is_some();
    let service = if is_own_task {
        label(SERVICE_NAME_LABEL)
    } else {
        None
    };

    VolumeUser {
        container: name.to_owned(),
        is_running: has_process(container),
        service: service.map(str::to_owned),
    }
}
