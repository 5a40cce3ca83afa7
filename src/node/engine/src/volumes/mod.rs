//! Volumes and host directories: listing them, and copying their content as tar archives.
//!
//! A volume that is written from an archive is a *copy*, with a [`CopyState`], until a task uses
//! it. A task never starts on an incomplete copy, and a copy that no task has used can be replaced
//! without losing data.
//!
//! The engine stores that state, but a prune can remove it. The `ledger`, a file of the agent,
//! therefore also records which copies are incomplete, and which volume has the data that the
//! cluster expects on this node.
//!
//! - A *replacement* removes a volume, and then writes a copy under its name.
//! - A *pre-copy* sends a volume's large files while its tasks still run.
//!
//! This file finds and removes volumes. `transfer` and `two_passes` copy them, and `bindings`
//! detects lost data. `lineage` recognizes outdated copies. `standby` has the volumes with
//! snapshots. `tree` writes the archive of a directory, with its `attributes` and `sparse` files.

mod adoption;
mod archive;
pub(crate) mod attributes;
mod bindings;
mod ledger;
mod lineage;
mod pre_copy;
mod settings;
pub(crate) mod sparse;
mod standby;
mod survey;
mod transfer;
mod tree;
mod two_passes;

pub use archive::{ArchiveError, check_archive_start};
pub(crate) use archive::{ArchiveScanner, BLOCK_BYTES, Entry, Item};
pub(crate) use ledger::{FoundVolume, Identity};
pub use lineage::Lineage;
pub use pre_copy::{PreCopy, PreCopyRole};
pub use settings::VolumeSettings;
pub(crate) use standby::{COPIES_DIRECTORY, EngineNamespace};
pub use standby::{
    ConversionTarget, CopyRole, FreeSpace, HeldSnapshot, IncomingSnapshot, LocalCopy,
    OutgoingSnapshot, OwnName, ReceivedSnapshot, SnapshotHeader, SnapshotId, VolumeUse,
};
pub use survey::Survey;

use crate::{AnyEngine, refused};
use futures_util::stream::BoxStream;
use hyper::body::Bytes;
use ledger::{Entries, IncompleteCopy, Ledger};
use peer_model::engine::{ContainerOwner, ContainerPlan, OpError};
use peer_model::ids::TaskId;
use peer_model::nodes::disk::DiskSpace;
use peer_model::spec::{Mount, MountKind};
use peer_model::volumes::names::directory_of;
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long an engine may neither accept nor produce any part of an archive.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for removing a volume and for flushing one to disk. Both depend on its size.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The container label that holds the name of a task's service.
pub(crate) const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// The volume label with the random id of a copy.
const COPY_LABEL: &str = "peer.volume.copy";

/// The parts of a tar archive, as a driver reads them.
pub(crate) type ArchiveStream = BoxStream<'static, Result<Bytes, OpError>>;

/// The way in which the agent can read a volume.
pub(crate) enum VolumeContent {
    /// The agent has access to the files in this directory.
    Directory(PathBuf),
    /// The volume is one file of the host, whose name in an archive is `entry`.
    File { path: PathBuf, entry: &'static str },
    /// Only the engine has access. Its archive has no holes, ACLs or extended attributes.
    Archive(ArchiveStream),
}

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

/// The state of a volume that was written from an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyState {
    /// The copy is in progress, or it was interrupted.
    Incomplete,
    /// The copy is complete and on disk, but no task has used it.
    Unused,
}

/// Whether the files of a volume can change while they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// No container uses the volume.
    Stopped,
    /// A container may add and delete files.
    InUse,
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
            return Err(incomplete_error(name, host));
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

/// Returns the error for a container on `host` that mounts an incomplete copy.
fn incomplete_error(volume: &str, host: &str) -> OpError {
    refused(format!(
        "volume {volume} on {host} is an incomplete copy: repeat the `peer volume move` or `peer \
         volume import`, or remove the volume from that node"
    ))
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
    ledger: Arc<Mutex<Ledger>>,
    /// The tasks whose anonymous volumes are already *adopted*: the cluster's name for each is
    /// mapped to the engine's random one.
    examined_tasks: Arc<Mutex<BTreeSet<TaskId>>>,
    copy_locks: Arc<standby::CopyLocks>,
}

impl Volumes {
    /// Creates the handle for the node in `owner`, and reads the ledger in its data directory.
    pub fn new(engine: AnyEngine, owner: ContainerOwner, data_dir: &Path) -> Self {
        let ledger = Ledger::open(data_dir);
        if let AnyEngine::Docker(engine) = &engine {
            engine.set_adopted_volumes(ledger.entries.engine_names());
        }

        Self {
            engine,
            owner,
            ledger: Arc::new(Mutex::new(ledger)),
            examined_tasks: Arc::default(),
            copy_locks: Arc::default(),
        }
    }

    /// Returns all named volumes, and those host directories among `known` that have data.
    pub async fn list(&self, known: &[String]) -> Result<Vec<LocalVolume>, OpError> {
        let volumes = match &self.engine {
            AnyEngine::Docker(engine) => {
                let directories = known
                    .iter()
                    .filter_map(|name| Some((name.clone(), directory_of(name)?)))
                    .collect();

                let mut volumes = engine.list_volumes(self.owner).await?;
                volumes.extend(engine.list_directories(self.owner, directories).await?);
                volumes
            }
            AnyEngine::Demo(engine) => engine.list_volumes().await?,
        };

        let mut volumes = self.mark_incomplete(volumes).await;
        let ledger = self.ledger.lock().await;
        volumes.retain(|volume| ledger.entries.is_listed(&volume.name));
        Ok(volumes)
    }

    /// Returns a volume, if it exists.
    pub async fn find(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        let found = Vec::from_iter(self.find_in_engine(name).await?);

        let volumes = self.mark_incomplete(found).await;
        Ok(volumes.into_iter().find(|volume| volume.name == name))
    }

    /// Applies the ledger to the engine's `volumes`, and adds those that are being replaced.
    async fn mark_incomplete(&self, mut volumes: Vec<LocalVolume>) -> Vec<LocalVolume> {
        let ledger = self.ledger.lock().await;

        for (name, copy) in &ledger.entries.incomplete {
            if let Some(volume) = volumes.iter_mut().find(|volume| volume.name == *name) {
                // The name may now belong to another volume, so the ledger compares the id of the
                // copy.
                let identity = Identity::new(&volume.settings, None);
                if ledger.entries.is_incomplete(name, Some(&identity)) {
                    volume.copy = Some(CopyState::Incomplete);
                }
            } else if let Some(settings) = &copy.replaced {
                // A replacement has removed the volume, and has not created its copy yet.
                volumes.push(LocalVolume {
                    name: name.clone(),
                    settings: settings.clone(),
                    copy: Some(CopyState::Incomplete),
                    users: Vec::new(),
                });
            }
        }

        volumes
    }

    /// Returns the names of the copies whose writing has begun, but was not completed. It reads
    /// only the ledger, so a name may by now belong to another volume.
    pub async fn begun_copies(&self) -> Vec<String> {
        let ledger = self.ledger.lock().await;
        ledger.entries.incomplete.keys().cloned().collect()
    }

    /// Fails if `plan` mounts an incomplete copy.
    pub async fn check_mounts(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        let begun = self.begun_copies().await;

        let mounts = plan.spec.container.mounts.iter();
        for name in mounts.filter_map(Mount::volume_name) {
            if !begun.contains(&name) {
                continue;
            }

            let name = name.as_str();
            let found = self.identify(name).await?.map(|found| found.identity);
            let ledger = self.ledger.lock().await;
            if ledger.entries.is_incomplete(name, found.as_ref()) {
                return Err(incomplete_error(name, &plan.context.node_hostname));
            }
        }
        Ok(())
    }

    /// Fails if a running task of another node writes to the volume `name`. A machine that has lost
    /// its data directory is a new node, and the containers of the old one keep running.
    pub async fn check_no_leftover_writer(&self, name: &str) -> Result<(), OpError> {
        let writer = match &self.engine {
            AnyEngine::Docker(engine) => engine.leftover_writer(self.owner, name).await?,
            AnyEngine::Demo(engine) => engine.leftover_writer(self.owner, name),
        };

        match writer {
            Some(container) => Err(refused(format!(
                "a container of an earlier node still writes to volume {name}: run `docker stop \
                 {container}` on this task's node"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the identity of a volume, or `None` if it does not exist.
    async fn identify(&self, name: &str) -> Result<Option<FoundVolume>, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.identify_volume(name).await,
            AnyEngine::Demo(engine) => {
                Ok(engine.identify_volume(name).await?.map(FoundVolume::from))
            }
        }
    }

    /// Measures the file system that has the volume `name`, or would have it. Returns `None` if the
    /// agent cannot access it.
    pub async fn space(&self, name: &str) -> Option<DiskSpace> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.volume_space(name).await,
            AnyEngine::Demo(engine) => engine.volume_space(),
        }
    }

    /// Examines the files of a volume for at most `max_time`. A missing volume has none.
    pub async fn survey(&self, name: &str, max_time: Duration) -> Result<Survey, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.survey_volume(name, max_time).await,
            AnyEngine::Demo(engine) => Ok(engine.survey_volume(name)),
        }
    }

    /// Returns a volume as the engine reports it, regardless of the ledger.
    async fn find_in_engine(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.find_volume(self.owner, name).await,
            AnyEngine::Demo(engine) => {
                let volumes = engine.list_volumes().await?;
                Ok(volumes.into_iter().find(|volume| volume.name == name))
            }
        }
    }

    /// Applies `change` to the ledger and saves it. Changes nothing if that fails.
    async fn change_ledger(&self, change: impl FnOnce(&mut Entries)) -> Result<(), OpError> {
        let mut ledger = self.ledger.lock().await;
        let before = ledger.entries.clone();
        change(&mut ledger.entries);

        if let Err(error) = ledger.save().await {
            ledger.entries = before;
            return Err(refused(format!(
                "cannot write to the agent's data directory: {error}"
            )));
        }

        if let AnyEngine::Docker(engine) = &self.engine {
            engine.set_adopted_volumes(ledger.entries.engine_names());
        }
        Ok(())
    }

    /// Removes a volume, and the stopped containers of this node's tasks that mount it. Fails if
    /// any other container mounts it. A missing volume is not an error. This creates nothing in the
    /// engine, so it works on a full disk.
    pub async fn remove(&self, name: &str) -> Result<(), OpError> {
        self.leave_primary(name).await?;
        self.remove_plain(name).await
    }

    /// Like [`Self::remove`], but leaves the data of a volume that is in a primary.
    async fn remove_plain(&self, name: &str) -> Result<(), OpError> {
        if let Some(volume) = self.find_removable(name).await? {
            self.remove_from_engine(&volume).await?;
        }

        // An ordinary incomplete copy is gone now, so its entry in the ledger goes too. If the copy
        // was replacing a volume, the entry stays, so that no task starts without the data.
        let mut ledger = self.ledger.lock().await;
        let copy = ledger.entries.incomplete.get(name);
        if copy.is_some_and(|copy| copy.replaced.is_none()) {
            ledger.entries.incomplete.remove(name);
            ledger.try_save().await;
        }
        Ok(())
    }

    /// Removes a volume like [`Self::remove`], but keeps tasks from starting without it. It counts
    /// as incomplete until [`Self::complete_copy`], even after a crash.
    pub async fn remove_for_replacement(&self, name: &str) -> Result<(), OpError> {
        let Some(volume) = self.find_removable(name).await? else {
            return self.leave_primary(name).await;
        };

        let copy = IncompleteCopy {
            id: None,
            replaced: Some(volume.settings.clone()),
        };
        self.change_ledger(|entries| {
            entries.incomplete.insert(name.to_owned(), copy);
        })
        .await?;

        self.remove(name).await
    }

    /// Returns a volume, if it exists. Fails unless all its users are stopped containers of tasks.
    async fn find_removable(&self, name: &str) -> Result<Option<LocalVolume>, OpError> {
        let Some(volume) = self.find_in_engine(name).await? else {
            return Ok(None);
        };

        for user in &volume.users {
            // A container without a service belongs to no task of this node.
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
}

/// Runs `work`, which blocks, in another thread. `activity` describes it for errors.
pub(crate) async fn on_disk<T: Send + 'static>(
    activity: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, OpError> {
    timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(work))
        .await
        .map_err(|_| OpError::TimedOut(activity.to_owned()))?
        .map_err(refused)?
        .map_err(|error| refused(format!("{activity} failed: {error}")))
}

/// Flushes the file system of `directory`, because the engine does not. Flushes all file systems if
/// the agent cannot open that directory.
pub(crate) fn flush(directory: &Path) -> io::Result<()> {
    match std::fs::File::open(directory) {
        #[cfg(target_os = "linux")]
        Ok(directory) => rustix::fs::syncfs(directory)?,
        _ => rustix::fs::sync(),
    }
    Ok(())
}

/// Deletes the directory `name` from the extracted archive in `root`, which keeps its time.
pub(crate) fn remove_temporary_directory(root: &Path, name: &str) -> io::Result<()> {
    let top = std::fs::File::open(root)?;
    let modified = top.metadata()?.modified()?;

    std::fs::remove_dir_all(root.join(name))?;
    top.set_modified(modified)
}

pub(crate) fn random_number() -> Result<u64, OpError> {
    let random = ring::rand::generate::<[u8; 8]>(&SystemRandom::new()).map_err(refused)?;
    Ok(u64::from_le_bytes(random.expose()))
}

fn cancelled() -> OpError {
    refused("the transfer was cancelled")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use std::collections::BTreeMap;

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
