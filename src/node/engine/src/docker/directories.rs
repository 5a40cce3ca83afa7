//! Host directories as volumes.
//!
//! The agent may be unable to see or to write a host path, so every transfer goes through a helper
//! container that mounts it. See [`super::volumes`].
//!
//! A mounted path can also be a single file. Its archive is that of a directory with the one entry
//! [`FILE_ENTRY`], so that no other code distinguishes the two.

mod replace;

use super::volumes::{MOUNT_DIR, container_name, describe_user, is_helper};
use super::{CALL_TIMEOUT, DockerEngine, status, to_op_error};
use crate::refused;
use crate::volumes::{
    ArchiveScanner, CopyState, FoundVolume, Identity, LocalVolume, VolumeSettings, VolumeUser,
    on_disk,
};
use bollard::errors::Error;
use bollard::models::{ContainerSummary, HostConfig, Mount, MountType};
use bollard::query_parameters::ContainerArchiveInfoOptionsBuilder;
use futures_util::StreamExt;
use peer_model::engine::{ContainerOwner, OpError};
use std::io::ErrorKind;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The name of a mounted file in its archive.
const FILE_ENTRY: &str = "peer-mounted-file";
/// The bit of Go's `FileMode` that marks a directory.
const MODE_DIRECTORY: u32 = 1 << 31;
/// The bit that marks a symbolic link.
const MODE_SYMLINK: u32 = 1 << 27;
/// The helper container that examines a path.
const PROBE: &str = "peer-volume-probe";

/// What the engine finds at a host path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathState {
    Missing,
    EmptyDirectory,
    FilledDirectory,
    File,
}

/// Mounts the existing `path` at `target`.
fn mount_at(path: &str, target: String) -> HostConfig {
    let mount = Mount {
        typ: Some(MountType::BIND),
        source: Some(path.to_owned()),
        target: Some(target),
        ..Default::default()
    };
    HostConfig {
        mounts: Some(vec![mount]),
        ..Default::default()
    }
}

fn mount_existing(path: &str) -> HostConfig {
    mount_at(path, format!("/{MOUNT_DIR}"))
}

/// Mounts the directory `path`, which the engine creates at the first access if it is missing.
/// Docker 20.10 does that only for this older syntax.
///
/// If SELinux confines containers, the option `z` labels the directory for them. They could not use
/// it otherwise.
pub(super) fn mount_or_create(path: &str) -> Result<HostConfig, OpError> {
    if path.contains(':') {
        return Err(refused(format!(
            "Docker cannot create {path}, because it has a colon: use another path"
        )));
    }

    Ok(HostConfig {
        binds: Some(vec![format!("{path}:/{MOUNT_DIR}:z")]),
        ..Default::default()
    })
}

impl DockerEngine {
    /// Returns the host directory at `path` as the volume `name`, if it exists.
    pub(super) async fn find_directory(
        &self,
        owner: ContainerOwner,
        name: &str,
        path: &str,
    ) -> Result<Option<LocalVolume>, OpError> {
        // An empty directory has no data that a copy could overwrite.
        let copy = match self.examine(path).await? {
            PathState::Missing => return Ok(None),
            PathState::EmptyDirectory => Some(CopyState::Unused),
            PathState::FilledDirectory | PathState::File => None,
        };

        let containers = self.list_containers(&[]).await?;
        Ok(Some(LocalVolume {
            name: name.to_owned(),
            settings: VolumeSettings::default(),
            copy,
            users: writers(owner, path, &containers),
        }))
    }

    /// Returns those of the host directories in which the agent sees data. Each has its volume
    /// name and its path. This creates no helper container, so it is fast enough for a list.
    pub(crate) async fn list_directories(
        &self,
        owner: ContainerOwner,
        mut directories: Vec<(String, String)>,
    ) -> Result<Vec<LocalVolume>, OpError> {
        let directories = on_disk("examining the host directories", move || {
            directories.retain(|(_, path)| has_data(Path::new(path)));
            Ok(directories)
        })
        .await?;
        if directories.is_empty() {
            return Ok(Vec::new());
        }

        let containers = self.list_containers(&[]).await?;
        let volumes = directories.into_iter().map(|(name, path)| LocalVolume {
            name,
            settings: VolumeSettings::default(),
            copy: None,
            users: writers(owner, &path, &containers),
        });
        Ok(volumes.collect())
    }

    /// Finds out what is at a host path, through a temporary helper container.
    async fn examine(&self, path: &str) -> Result<PathState, OpError> {
        let _guard = self.inner.path_probe.lock().await;

        let created = self.replace_helper(PROBE, mount_existing(path)).await?;
        match created {
            Err(Error::DockerResponseServerError { message, .. })
                if message.contains("does not exist") =>
            {
                return Ok(PathState::Missing);
            }
            other => other.map_err(|error| to_op_error(&error))?,
        }

        let state = self.examine_mount_of(PROBE).await;
        self.remove_helper_named(PROBE).await?;
        state
    }

    async fn examine_mount_of(&self, helper: &str) -> Result<PathState, OpError> {
        let mode = self.file_mode(helper, &format!("/{MOUNT_DIR}")).await?;
        if mode.is_some_and(|mode| mode & MODE_DIRECTORY == 0) {
            return Ok(PathState::File);
        }

        // The engine cannot list a directory. Dropping the archive cancels its download.
        let mut archive = self.download(helper, &format!("/{MOUNT_DIR}/."))?;
        let mut scanner = ArchiveScanner::default();
        while let Some(part) = archive.next().await {
            scanner.scan(&part?).map_err(refused)?;
            if scanner.entries > 0 {
                return Ok(PathState::FilledDirectory);
            }
        }

        scanner.finish().map_err(refused)?;
        Ok(PathState::EmptyDirectory)
    }

    /// Returns the mode of a path in a helper container, if that path exists.
    async fn file_mode(&self, helper: &str, path: &str) -> Result<Option<u32>, OpError> {
        let options = ContainerArchiveInfoOptionsBuilder::default()
            .path(path)
            .build();
        let client = self.client(CALL_TIMEOUT)?;

        match client
            .get_container_archive_info(helper, Some(options))
            .await
        {
            Ok(info) => Ok(Some(info.file_mode)),
            Err(error) if status(&error) == Some(404) => Ok(None),
            Err(error) => Err(to_op_error(&error)),
        }
    }

    /// Returns the mount through which a helper container reads `path`. For a file, it also returns
    /// the name that the file has in [`MOUNT_DIR`].
    pub(super) async fn mount_for_reading(
        &self,
        path: &str,
    ) -> Result<(HostConfig, Option<&'static str>), OpError> {
        if self.examine(path).await? != PathState::File {
            return Ok((mount_existing(path), None));
        }

        let mount = mount_at(path, format!("/{MOUNT_DIR}/{FILE_ENTRY}"));
        Ok((mount, Some(FILE_ENTRY)))
    }

    /// Creates the directory `path` and its parents, unless the path exists.
    pub(super) async fn create_directory(&self, path: &str) -> Result<(), OpError> {
        if self.examine(path).await? != PathState::Missing {
            return Ok(());
        }

        let _guard = self.inner.path_probe.lock().await;
        self.create_helper_named(PROBE, mount_or_create(path)?)
            .await?;
        let accessed = self.file_mode(PROBE, &format!("/{MOUNT_DIR}")).await;
        self.remove_helper_named(PROBE).await?;
        accessed.map(drop)
    }
}

/// Returns the containers that can write to `path` or to a directory in it.
///
/// Readers and the mounts of a parent do not count. Monitoring agents have such mounts, and never
/// stop for a transfer.
fn writers(owner: ContainerOwner, path: &str, containers: &[ContainerSummary]) -> Vec<VolumeUser> {
    containers
        .iter()
        .filter(|container| !is_helper(container) && writes_to_directory(container, path))
        .map(|container| describe_user(owner, container_name(container), container))
        .collect()
}

pub(super) fn writes_to_directory(container: &ContainerSummary, path: &str) -> bool {
    let mounts = container.mounts.iter().flatten();
    mounts
        .filter(|mount| mount.rw == Some(true))
        .filter_map(|mount| mount.source.as_deref())
        .any(|source| Path::new(source).starts_with(path))
}

/// Returns true if the agent sees a file, or a directory that is not known to be empty. Blocks.
fn has_data(path: &Path) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound && path.exists(),
    }
}

/// Returns what the agent sees at `path`. Blocks.
pub(super) fn identify_directory(path: &Path) -> FoundVolume {
    let created = path.metadata().and_then(|metadata| metadata.created());
    let created = created
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());

    FoundVolume {
        identity: Identity::Created(created.and_then(|time| time.as_nanos().try_into().ok())),
        has_directory: path.try_exists().ok(),
        is_filled_host_directory: has_data(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_directory_is_labeled_for_selinux() {
        let config = mount_or_create("/srv/a").unwrap();

        assert_eq!(config.binds.unwrap(), ["/srv/a:/volume:z"]);
    }
}
