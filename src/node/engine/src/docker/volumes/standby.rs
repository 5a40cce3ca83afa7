//! The engine's part in the copies of standby volumes.

use crate::docker::{CALL_TIMEOUT, DockerEngine, lock, to_op_error};
use crate::refused;
use crate::volumes::{COPIES_DIRECTORY, EngineNamespace, VolumeSettings};
use bollard::models::{Volume, VolumeCreateRequest};
use peer_model::engine::OpError;
use peer_model::volumes::standby::CopyId;
use std::path::Path;

/// The driver option with the directory that a volume binds.
const DEVICE_OPTION: &str = "device";

/// The driver option with the flags of the mount.
const FLAGS_OPTION: &str = "o";

/// What containers may do in a directory that a volume binds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BindAccess {
    ReadWrite,
    ReadOnly,
}

impl BindAccess {
    fn flags(self) -> &'static str {
        match self {
            Self::ReadWrite => "bind",
            Self::ReadOnly => "bind,ro",
        }
    }

    /// Returns the access of a volume that binds a directory of a copy, or `None` for any other.
    pub fn of(settings: &VolumeSettings) -> Option<Self> {
        let device = settings.options.get(DEVICE_OPTION)?;
        let flags = settings.options.get(FLAGS_OPTION)?;

        let mut all = [Self::ReadWrite, Self::ReadOnly].into_iter();
        all.find(|access| access.flags() == flags && device.contains(COPIES_DIRECTORY))
    }
}

/// Returns the settings of a volume that binds `directory`. Mounting it fails if that is missing,
/// and a prune skips it.
pub(crate) fn bind_settings(directory: &Path, access: BindAccess) -> VolumeSettings {
    let device = directory.to_string_lossy();
    let options = [
        ("type", "none"),
        (FLAGS_OPTION, access.flags()),
        (DEVICE_OPTION, &device),
    ];

    VolumeSettings {
        options: options
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        ..VolumeSettings::default()
    }
}

/// Returns the engine's path of a volume's files: the directory that it binds, or else its own.
pub(super) fn location_of(volume: &Volume) -> &str {
    let flags = volume.options.get(FLAGS_OPTION).map_or("", String::as_str);
    let is_bind = flags
        .split(',')
        .any(|flag| matches!(flag, "bind" | "rbind"));

    match volume.options.get(DEVICE_OPTION) {
        Some(directory) if is_bind => directory,
        _ => &volume.mountpoint,
    }
}

impl DockerEngine {
    /// Returns the process that listens on the engine's socket. With socket activation, that is
    /// systemd, whose mounts the engine normally shares.
    pub(super) async fn pid(&self) -> Result<Option<i32>, OpError> {
        let connection = peer_io_util::engine_socket::connect(&self.inner.socket).await;
        let connection = connection.map_err(|error| OpError::Unreachable(error.to_string()))?;
        Ok(connection.peer_cred().map_err(refused)?.pid())
    }

    /// Returns the mount namespace of the running engine.
    pub(crate) async fn namespace(&self) -> Result<EngineNamespace, OpError> {
        let pid = self.pid().await?.unwrap_or(0);
        if let Some(known) = &*lock(&self.inner.namespace)
            && known.pid == pid
        {
            return Ok(known.clone());
        }

        let info = self.system_info().await?;
        let namespace = EngineNamespace {
            pid,
            has_user_namespace: super::file_access::has_user_namespace(&info),
            root: super::file_access::data_directory(&info)?,
        };
        *lock(&self.inner.namespace) = Some(namespace.clone());
        Ok(namespace)
    }

    /// Creates the volume with the engine's name `name`, which binds `directory`. Returns false if
    /// that volume exists, and binds nothing or something else.
    pub(crate) async fn bind_volume(
        &self,
        name: &str,
        directory: &Path,
        access: BindAccess,
    ) -> Result<bool, OpError> {
        let settings = bind_settings(directory, access);
        let client = self.client(CALL_TIMEOUT)?;

        let volume = match client.inspect_volume(name).await {
            Ok(volume) => volume,
            Err(_) => {
                let request = VolumeCreateRequest {
                    name: Some(name.to_owned()),
                    driver_opts: Some(settings.options.clone().into_iter().collect()),
                    ..Default::default()
                };
                let created = client.create_volume(request).await;
                created.map_err(|error| to_op_error(&error))?
            }
        };
        Ok(volume.options.get(DEVICE_OPTION) == settings.options.get(DEVICE_OPTION))
    }

    /// Makes a volume in a copy look like one that the engine stores in that directory, so that it
    /// is measured, read and replaced like any other.
    pub(super) async fn resolve_copy(&self, mut volume: Volume) -> Result<Volume, OpError> {
        if CopyId::parse_engine_name(&volume.name).is_some()
            && let Some(directory) = volume.options.get(DEVICE_OPTION)
        {
            let directory = self.namespace().await?.reach(Path::new(directory));
            volume.mountpoint = directory.to_string_lossy().into_owned();
            volume.options.clear();
        }
        Ok(volume)
    }
}
