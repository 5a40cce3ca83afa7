//! Named volumes: listing them, and copying their content as tar archives.
//!
//! A volume that is written from an archive has a [`CopyState`] until a task uses it. The engine
//! stores that state, so it survives a crash of the agent. A task never starts on an incomplete
//! copy, and a copy that no task has used can be replaced without losing data.
//!
//! The state is lost when the volume is removed. A *marker* covers that time: while the empty,
//! incomplete volume `peer-replace.NAME` exists, `NAME` counts as incomplete, even if it is
//! missing.

mod archive;

pub(crate) use archive::RootDirectory;
pub use archive::{ArchiveError, check_archive_start};

use crate::{AnyEngine, refused};
use archive::ArchiveScanner;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use hyper::body::Bytes;
use peer_model::engine::{ContainerOwner, ContainerPlan, OpError};
use peer_model::spec::{Mount, MountKind};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The driver that stores a volume on the node.
pub const LOCAL_DRIVER: &str = "local";
/// How long an engine may neither accept nor produce any part of an archive.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The container label that holds the name of a task's service.
pub(crate) const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// The start of a marker's name. The name of the marked volume follows.
const MARKER_PREFIX: &str = "peer-replace.";

/// The parts of a tar archive, as a driver reads them.
pub(crate) type ArchiveStream = BoxStream<'static, Result<Bytes, OpError>>;

/// A named volume on one engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVolume {
    /// The volume's name.
    pub name: String,
    /// The settings that it was created with.
    pub settings: VolumeSettings,
    /// Set if it was written from an archive and has not been used since.
    pub copy: Option<CopyState>,
    /// The containers that mount it, including stopped ones.
    pub users: Vec<VolumeUser>,
}

/// The settings of a volume. They cannot change after its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    /// The name of the driver.
    pub driver: String,
    /// The driver's options. They may contain credentials and must not be logged.
    pub options: BTreeMap<String, String>,
    /// The labels.
    pub labels: BTreeMap<String, String>,
}

impl Default for VolumeSettings {
    fn default() -> Self {
        Self {
            driver: LOCAL_DRIVER.to_owned(),
            options: BTreeMap::new(),
            labels: BTreeMap::new(),
        }
    }
}

impl VolumeSettings {
    /// Returns whether the data is in the engine's own directory. Otherwise the volume only refers
    /// to a host path, a device or a server, and removing it does not remove the data.
    pub fn is_stored_by_engine(&self) -> bool {
        self.driver == LOCAL_DRIVER && !self.options.contains_key("device")
    }

    /// Returns the settings that `mount` requests, or `None` if it accepts any existing volume.
    pub(crate) fn requested_by(mount: &Mount) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct VolumeOptions {
            driver_config: DriverConfig,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct DriverConfig {
            name: Option<String>,
            options: Option<BTreeMap<String, String>>,
        }

        let volume_options =
            VolumeOptions::deserialize(mount.options.get("VolumeOptions")?).ok()?;
        let config = volume_options.driver_config;
        let driver = config.name.filter(|name| !name.is_empty());
        let options = config.options.unwrap_or_default();
        if driver.is_none() && options.is_empty() {
            return None;
        }

        Some(Self {
            driver: driver.unwrap_or_else(|| LOCAL_DRIVER.to_owned()),
            options,
            labels: BTreeMap::new(),
        })
    }

    /// Describes how `requested` differs from these settings. Omits the values of options.
    fn difference(&self, requested: &Self) -> Option<String> {
        if self.driver.trim_end_matches(":latest") != requested.driver.trim_end_matches(":latest") {
            return Some(format!(
                "the driver {} instead of {}",
                self.driver, requested.driver
            ));
        }

        if requested.options.is_empty() {
            return None;
        }
        // An engine does not know the options of a plugin's volume that another node created.
        if self.driver != LOCAL_DRIVER && self.options.is_empty() {
            return None;
        }

        let keys: BTreeSet<&str> = self
            .options
            .keys()
            .chain(requested.options.keys())
            .map(String::as_str)
            .collect();
        let changed: Vec<&str> = keys
            .into_iter()
            .filter(|key| self.options.get(*key) != requested.options.get(*key))
            .collect();
        (!changed.is_empty()).then(|| format!("other options ({})", changed.join(", ")))
    }
}

/// The state of a volume that was written from an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The copy is in progress, or it was interrupted.
    Incomplete,
    /// The copy is complete and on disk, but no task has used it.
    Unused,
}

/// A container that mounts a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUser {
    /// The container's name.
    pub container: String,
    /// True if the container has a process, even a paused one.
    pub is_running: bool,
    /// The name of the service, if the container belongs to one of this node's tasks.
    pub service: Option<String>,
}

impl LocalVolume {
    /// Checks that a container on `host` can use this volume for `mount`. The engine itself would
    /// silently ignore the mount's options.
    pub(crate) fn check_mount(&self, mount: &Mount, host: &str) -> Result<(), OpError> {
        let name = &self.name;
        if self.copy == Some(CopyState::Incomplete) {
            return Err(refused(format!(
                "volume {name} on {host} is an incomplete copy: repeat the `peer volume move` or \
                 `peer volume import`, or remove the volume from that node"
            )));
        }

        if let Some(requested) = VolumeSettings::requested_by(mount)
            && let Some(difference) = self.settings.difference(&requested)
        {
            return Err(refused(format!(
                "volume {name} already exists on {host} with {difference}, and a volume cannot be \
                 changed: use a new volume name, or remove the volume from that node"
            )));
        }
        Ok(())
    }
}

/// Returns the name of the marker for `volume`.
pub(crate) fn marker_name(volume: &str) -> String {
    format!("{MARKER_PREFIX}{volume}")
}

/// Returns the error for a container on `host` that mounts a volume with a marker.
pub(crate) fn marked_error(volume: &str, host: &str) -> OpError {
    refused(format!(
        "volume {volume} on {host} is being replaced, or that was interrupted: repeat the `peer \
         volume import` or `peer volume move`"
    ))
}

/// Replaces each marker in `volumes` with the incomplete volume that it stands for.
fn apply_markers(volumes: Vec<LocalVolume>) -> Vec<LocalVolume> {
    let (markers, mut volumes): (Vec<_>, Vec<_>) = volumes
        .into_iter()
        .partition(|volume| volume.name.starts_with(MARKER_PREFIX) && volume.copy.is_some());

    for mut marker in markers {
        marker.name = marker.name.split_off(MARKER_PREFIX.len());
        match volumes.iter_mut().find(|volume| volume.name == marker.name) {
            Some(volume) => volume.copy = Some(CopyState::Incomplete),
            None => volumes.push(marker),
        }
    }
    volumes
}

/// Returns the mounts of named volumes in `plan`, each with the volume's name.
pub(crate) fn named_mounts(plan: &ContainerPlan) -> impl Iterator<Item = (&str, &Mount)> {
    let mounts = &plan.spec.container.mounts;
    mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Volume)
        .filter_map(|mount| Some((mount.source.as_deref()?, mount)))
}

/// The volumes of one node's engine. Cheap to clone.
///
/// Every call has a timeout. The caller must not run two calls that read or change the same volume
/// at the same time.
#[derive(Clone)]
pub struct Volumes {
    engine: AnyEngine,
    owner: ContainerOwner,
}

impl Volumes {
    /// Creates the handle for the node in `owner`.
    pub fn new(engine: AnyEngine, owner: ContainerOwner) -> Self {
        Self { engine, owner }
    }

    /// Returns all named volumes.
    pub async fn list(&self) -> Result<Vec<LocalVolume>, OpError> {
        let volumes = match &self.engine {
            AnyEngine::Docker(engine) => engine.list_volumes(self.owner).await?,
            AnyEngine::Demo(engine) => engine.list_volumes().await?,
        };
        Ok(apply_markers(volumes))
    }

    /// Returns a volume, if it exists.
    pub async fn find(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        let volume = self.find_in_engine(name).await?;
        let marker = self.find_in_engine(&marker_name(name)).await?;

        let volumes = apply_markers(volume.into_iter().chain(marker).collect());
        Ok(volumes.into_iter().find(|volume| volume.name == name))
    }

    /// Returns a volume as the engine reports it, regardless of a marker.
    async fn find_in_engine(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.find_volume(self.owner, name).await,
            AnyEngine::Demo(engine) => {
                let volumes = engine.list_volumes().await?;
                Ok(volumes.into_iter().find(|volume| volume.name == name))
            }
        }
    }

    /// Sends the content of an existing volume to `out` as a tar archive. Fails if `out` is closed
    /// before the end.
    pub async fn read(&self, name: &str, out: mpsc::Sender<Bytes>) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => {
                let sent =
                    async { forward_archive(engine.open_volume(name).await?, out).await }.await;

                // The volume is closed after a failure too.
                let closed = engine.close_volume(name).await;
                sent.and(closed)
            }
            AnyEngine::Demo(engine) => forward_archive(engine.open_volume(name).await?, out).await,
        }
    }

    /// Creates a volume from the tar archive in `input`. The volume must not exist. Its state is
    /// [`CopyState::Incomplete`] afterwards, even if the call fails.
    pub async fn write(
        &self,
        name: &str,
        settings: &VolumeSettings,
        input: mpsc::Receiver<Bytes>,
    ) -> Result<(), OpError> {
        let (checked, parts) = mpsc::channel(1);
        let scanning = scan_archive(input, checked);

        match &self.engine {
            AnyEngine::Docker(engine) => {
                engine.create_copy(name, settings).await?;
                let root = extract_while_scanning(engine.extract(name, parts), scanning).await?;

                // Docker ignores the archive's entry for the top directory.
                if let Some(root) = root {
                    engine.set_root_directory(name, root).await?;
                }
            }
            AnyEngine::Demo(engine) => {
                extract_while_scanning(engine.write_volume(name, settings, parts), scanning)
                    .await?;
            }
        }
        Ok(())
    }

    /// Flushes a written volume to disk and changes its state to [`CopyState::Unused`].
    pub async fn complete_copy(&self, name: &str) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.complete_copy(name).await?,
            AnyEngine::Demo(engine) => {
                engine
                    .change_copy_state(name, CopyState::Incomplete, Some(CopyState::Unused))
                    .await?;
            }
        }

        self.remove_marker(name).await
    }

    /// Turns a [`CopyState::Unused`] copy into an ordinary volume. Has no effect on other volumes.
    pub async fn commit_copy(&self, name: &str) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.commit_copy(name).await,
            AnyEngine::Demo(engine) => {
                engine
                    .change_copy_state(name, CopyState::Unused, None)
                    .await
            }
        }
    }

    /// Removes a volume, and the stopped containers of this node's tasks that mount it. Fails if
    /// any other container mounts it. A missing volume is not an error.
    pub async fn remove(&self, name: &str) -> Result<(), OpError> {
        let Some(volume) = self.find_removable(name).await? else {
            return Ok(());
        };

        // The engine removes the state before the data. Without a marker, an incomplete copy would
        // look like an ordinary volume in between.
        let has_new_marker = match volume.copy {
            Some(CopyState::Incomplete) => self.create_marker(&volume).await?,
            _ => false,
        };

        self.remove_from_engine(&volume).await?;
        if has_new_marker {
            self.remove_marker(name).await?;
        }
        Ok(())
    }

    /// Removes a volume like [`Self::remove`], but keeps tasks from starting without it. It counts
    /// as incomplete until [`Self::complete_copy`], even after a crash.
    pub async fn remove_for_replacement(&self, name: &str) -> Result<(), OpError> {
        let Some(volume) = self.find_removable(name).await? else {
            return Ok(());
        };

        self.create_marker(&volume).await?;
        self.remove_from_engine(&volume).await
    }

    /// Returns a volume, if it exists. Fails unless all its users are stopped containers of tasks.
    async fn find_removable(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        let Some(volume) = self.find_in_engine(name).await? else {
            return Ok(None);
        };

        for user in &volume.users {
            if user.is_running || user.service.is_none() {
                return Err(refused(format!(
                    "container {} mounts volume {name}",
                    user.container
                )));
            }
        }
        Ok(Some(volume))
    }

    async fn remove_from_engine(&self, volume: &LocalVolume) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.remove_volume(self.owner, volume).await,
            AnyEngine::Demo(engine) => engine.remove_volume(self.owner, volume).await,
        }
    }

    /// Creates the marker for `volume`, with the same settings. Returns false if it already exists.
    async fn create_marker(&self, volume: &LocalVolume) -> Result<bool, OpError> {
        let name = marker_name(&volume.name);
        let existing = self.find_in_engine(&name).await?;
        if existing.is_some_and(|marker| marker.copy.is_some()) {
            return Ok(false);
        }

        match &self.engine {
            AnyEngine::Docker(engine) => engine.create_copy(&name, &volume.settings).await?,
            AnyEngine::Demo(engine) => engine.create_copy(&name, &volume.settings).await?,
        }
        Ok(true)
    }

    async fn remove_marker(&self, volume: &str) -> Result<(), OpError> {
        let Some(marker) = self.find_removable(&marker_name(volume)).await? else {
            return Ok(());
        };
        self.remove_from_engine(&marker).await
    }
}

fn stalled() -> OpError {
    OpError::TimedOut(format!(
        "the engine made no progress for {} s",
        STALL_TIMEOUT.as_secs()
    ))
}

/// Sends an archive to `out`, and checks that it is complete.
async fn forward_archive(
    mut archive: ArchiveStream,
    out: mpsc::Sender<Bytes>,
) -> Result<(), OpError> {
    let cancelled = || refused("the transfer was cancelled");
    let mut scanner = ArchiveScanner::default();
    loop {
        let part = tokio::select! {
            part = timeout(STALL_TIMEOUT, archive.next()) => part.map_err(|_| stalled())?,
            () = out.closed() => return Err(cancelled()),
        };

        let Some(part) = part.transpose()? else {
            return scanner.finish().map(drop).map_err(refused);
        };

        scanner.scan(&part).map_err(refused)?;
        out.send(part).await.map_err(|_| cancelled())?;
    }
}

/// Passes `input` to `out` up to the end of the archive, and checks that only padding follows.
async fn scan_archive(
    mut input: mpsc::Receiver<Bytes>,
    out: mpsc::Sender<Bytes>,
) -> Result<Option<RootDirectory>, OpError> {
    let mut scanner = ArchiveScanner::default();

    while !scanner.has_ended()
        && let Some(part) = input.recv().await
    {
        scanner.scan(&part).map_err(refused)?;
        // If the extraction has ended, its own result reports the reason.
        let _ = timeout(STALL_TIMEOUT, out.send(part))
            .await
            .map_err(|_| stalled())?;
    }

    drop(out);
    while let Some(part) = input.recv().await {
        scanner.scan(&part).map_err(refused)?;
    }
    scanner.finish().map_err(refused)
}

/// Runs both futures, and stops at the first error.
async fn extract_while_scanning<T>(
    extracting: impl Future<Output = Result<(), OpError>>,
    scanning: impl Future<Output = Result<T, OpError>>,
) -> Result<T, OpError> {
    let mut extracting = pin!(extracting);
    let mut scanning = pin!(scanning);

    tokio::select! {
        // The scanner's error is more precise than the engine's.
        biased;
        scanned = &mut scanning => {
            let scanned = scanned?;
            timeout(STALL_TIMEOUT, extracting).await.map_err(|_| stalled())??;
            Ok(scanned)
        }
        extracted = &mut extracting => {
            extracted?;
            scanning.await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn check(driver: &str, options: Value, requested: Value) -> Result<(), String> {
        let options = serde_json::from_value(options).unwrap();
        let settings = VolumeSettings {
            driver: driver.to_owned(),
            options,
            ..VolumeSettings::default()
        };
        let volume = LocalVolume {
            name: "data".to_owned(),
            settings,
            copy: None,
            users: Vec::new(),
        };
        let mount = Mount {
            kind: MountKind::Volume,
            source: Some("data".to_owned()),
            target: "/data".to_owned(),
            read_only: false,
            options: BTreeMap::from([(
                "VolumeOptions".to_owned(),
                json!({ "DriverConfig": requested }),
            )]),
        };
        volume
            .check_mount(&mount, "node3")
            .map_err(|error| error.to_string())
    }

    #[test]
    fn changed_options_are_refused_without_their_values() {
        let old = json!({ "type": "cifs", "o": "password=old" });
        let error = check(
            "local",
            old,
            json!({ "Options": { "type": "cifs", "o": "password=new" } }),
        )
        .unwrap_err();
        assert!(
            error.starts_with("volume data already exists on node3 with other options (o)"),
            "{error}"
        );
        assert!(!error.contains("password"), "{error}");
        assert!(
            check(
                "local",
                json!({}),
                json!({ "Options": { "device": "/srv" } })
            )
            .is_err()
        );
        let error = check("local", json!({}), json!({ "Name": "ceph" })).unwrap_err();
        assert!(
            error.contains("the driver local instead of ceph"),
            "{error}"
        );
    }

    #[test]
    fn equal_or_unknown_options_are_accepted() {
        let options = json!({ "device": "/srv" });
        assert_eq!(
            check(
                "local",
                options.clone(),
                json!({ "Name": "", "Options": options })
            ),
            Ok(())
        );
        assert_eq!(
            check("local", options.clone(), json!({ "Name": "local" })),
            Ok(())
        );
        assert_eq!(check("ceph", options.clone(), Value::Null), Ok(()));
        assert_eq!(
            check(
                "ceph:latest",
                json!({}),
                json!({ "Name": "ceph", "Options": options })
            ),
            Ok(())
        );
    }
}
