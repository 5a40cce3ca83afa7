//! Checks of whether the agent can use the files of volumes directly.
//!
//! An *obstacle* is the reason why it cannot, as a text for the operator.

use super::standby::location_of;
use super::{MOUNT_DIR, reader_name};
use crate::docker::remount::mount_points;
use crate::docker::{CALL_TIMEOUT, DockerEngine, to_op_error};
use crate::refused;
use crate::volumes::{EngineNamespace, on_disk};
use bollard::models::SystemInfo;
use bollard::query_parameters::ContainerArchiveInfoOptionsBuilder;
use jiff::Timestamp;
use peer_model::engine::OpError;
use peer_model::volumes::names::directory_of;
use peer_model::volumes::standby::CopyId;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

impl DockerEngine {
    /// Returns why the agent cannot change the files of volumes as a container does, if it cannot.
    pub(crate) async fn file_access_obstacle(&self) -> Result<Option<String>, OpError> {
        if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
            return Ok(Some("the agent does not run as root on Linux".to_owned()));
        }

        // In a user namespace, the files have other owners.
        let info = self.system_info().await?;
        if has_user_namespace(&info) {
            return Ok(Some(
                "the engine is rootless or uses userns-remap".to_owned(),
            ));
        }

        let engine_pid = self.pid().await?;
        let directory = volumes_path(&info)?;
        on_disk("examining the volumes", move || {
            Ok(directory_obstacle(&directory).or_else(|| mount_obstacle(&directory, engine_pid)))
        })
        .await
    }

    /// Returns whether the agent finds the files of an unused volume at the engine's path.
    pub(crate) async fn sees_same_directory(&self, name: &str) -> Result<bool, OpError> {
        let directory = self.volume_directory(name).await?;

        self.create_reader(name).await?;
        let is_same = self
            .is_mounted_file(&reader_name(name), "", &directory)
            .await;
        self.close_volume(name).await?;
        is_same
    }

    /// Returns the engine's mount namespace if the agent can use the files in it, with the owners
    /// that a container sees. Unlike the agent's own, it has all mounts, and they are writable.
    pub(super) async fn namespace_for_files(&self) -> Result<Option<EngineNamespace>, OpError> {
        if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
            return Ok(None);
        }

        let namespace = self.namespace().await?;
        Ok((namespace.pid != 0 && !namespace.has_user_namespace).then_some(namespace))
    }

    /// Returns the agent's path of the volume `name`, if the agent has access to its files. `helper`
    /// must mount the volume at `entry` in [`MOUNT_DIR`], which is empty for that directory itself.
    pub(in crate::docker) async fn reach_volume(
        &self,
        name: &str,
        helper: &str,
        entry: &str,
    ) -> Result<Option<PathBuf>, OpError> {
        let location = match directory_of(name) {
            Some(path) => path,
            None => {
                let client = self.client(CALL_TIMEOUT)?;
                let volume = client.inspect_volume(&self.engine_name(name)).await;
                location_of(&volume.map_err(|error| to_op_error(&error))?).to_owned()
            }
        };
        self.reach_path(&location, helper, entry).await
    }

    /// Like [`Self::reach_volume`], for the engine's path `location`.
    pub(in crate::docker) async fn reach_path(
        &self,
        location: &str,
        helper: &str,
        entry: &str,
    ) -> Result<Option<PathBuf>, OpError> {
        let Some(namespace) = self.namespace_for_files().await? else {
            return Ok(None);
        };

        let path = namespace.reach(Path::new(location));
        let is_same = self.is_mounted_file(helper, entry, &path).await?;
        Ok(is_same.then_some(path))
    }

    /// Returns whether `path` is the file that `helper` has at `entry` in [`MOUNT_DIR`].
    ///
    /// The agent and the engine may have different mounts. The modification time in nanoseconds
    /// reveals that.
    async fn is_mounted_file(
        &self,
        helper: &str,
        entry: &str,
        path: &Path,
    ) -> Result<bool, OpError> {
        let in_helper = format!("/{MOUNT_DIR}/{entry}");
        let options = ContainerArchiveInfoOptionsBuilder::default()
            .path(in_helper.trim_end_matches('/'))
            .build();
        let client = self.client(CALL_TIMEOUT)?;

        // The engine creates a missing host directory only during its call, so `before` can fail.
        let before = modification_time(path).await;
        let info = client
            .get_container_archive_info(helper, Some(options))
            .await;
        let Some(after) = modification_time(path).await else {
            return Ok(false);
        };

        let text = info.map_err(|error| to_op_error(&error))?.modification_time;
        let engine_time = text.and_then(|text| text.parse::<Timestamp>().ok());

        // A running task may have changed the file between the measurements.
        let own_times = before.unwrap_or(after).min(after)..=after;
        Ok(engine_time.is_some_and(|time| own_times.contains(&time)))
    }

    /// Returns the engine's path of all volumes.
    pub(crate) async fn directory_of_volumes(&self) -> Result<PathBuf, OpError> {
        volumes_path(&self.system_info().await?)
    }
}

/// Returns when the file at `path` was modified, if the agent can find it.
async fn modification_time(path: &Path) -> Option<Timestamp> {
    let path = path.to_owned();
    let reading = on_disk("examining the volume", move || path.metadata()?.modified());
    reading.await.ok()?.try_into().ok()
}

/// Returns the path of all volumes of the engine that has reported `info`.
fn volumes_path(info: &SystemInfo) -> Result<PathBuf, OpError> {
    Ok(data_directory(info)?.join("volumes"))
}

pub(super) fn has_user_namespace(info: &SystemInfo) -> bool {
    let mut features = info.security_options.iter().flatten();
    features.any(|feature| matches!(feature.as_str(), "name=userns" | "name=rootless"))
}

pub(super) fn data_directory(info: &SystemInfo) -> Result<PathBuf, OpError> {
    let root = info.docker_root_dir.as_deref();
    let root = root.ok_or_else(|| refused("the engine does not report its data directory"))?;
    Ok(root.into())
}

/// Returns why the agent cannot work in this directory of volumes, if it cannot.
fn directory_obstacle(volumes: &Path) -> Option<String> {
    let path = volumes.display();
    match rustix::fs::access(volumes, rustix::fs::Access::WRITE_OK) {
        Ok(()) => {}
        Err(rustix::io::Errno::ROFS) => {
            return Some(format!(
                "the volumes are read-only for the agent (add `ReadWritePaths={path}` to its \
                 systemd unit, and restart it)"
            ));
        }
        Err(error) => return Some(format!("the agent cannot write to {path}: {error}")),
    }

    // The agent may not see a disk that was mounted there after its start. It then finds an old
    // directory, whose database no running engine keeps locked.
    let database = File::open(volumes.join("metadata.db"));
    let is_in_use =
        database.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
    if !is_in_use {
        return Some(format!(
            "the agent and the engine see different files in {path}"
        ));
    }

    None
}

/// Returns why the agent may miss files that are mounted inside a volume, if it may.
fn mount_obstacle(volumes: &Path, engine_pid: Option<i32>) -> Option<String> {
    let engine_mounts = engine_pid.and_then(|pid| mount_points(&pid.to_string()).ok());
    let Some(engine_mounts) = engine_mounts else {
        return Some("the agent cannot see the engine's process".to_owned());
    };
    let own_mounts = mount_points("self").unwrap_or_default();

    let hidden = engine_mounts
        .iter()
        .filter(|path| is_in_stored_volume(path, volumes))
        .find(|path| !own_mounts.contains(path))?;
    Some(format!(
        "only the engine sees the mount at {}",
        hidden.display()
    ))
}

/// Returns true if `path` is inside a volume whose files are in the directory `volumes`. The engine
/// mounts those of a standby's copy there, but the agent reads them in that copy.
fn is_in_stored_volume(path: &Path, volumes: &Path) -> bool {
    let below = path.strip_prefix(volumes).ok();
    let Some(name) = below.and_then(|below| below.iter().next()) else {
        return false;
    };
    CopyId::parse_engine_name(&name.to_string_lossy()).is_none()
}
