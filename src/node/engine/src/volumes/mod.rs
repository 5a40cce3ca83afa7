//! Volumes and host directories: listing them, and copying their content as tar archives.
//!
//! A volume that is written from an archive is a *copy*, with a [`CopyState`], until a task uses
//! it. A task never starts on an incomplete copy, and a copy that no task has used can be replaced
//! without losing data.
//!
//! The engine stores that state, but a prune can remove it. The `ledger` therefore also records
//! which copies are incomplete, and which volume has the data of each binding.
//!
//! - A *binding* is the cluster's record of the node that has a volume's data.
//! - A *replacement* removes a volume, and then writes a copy under its name.
//! - A *pre-copy* sends a volume's large files while its tasks still run.

mod adoption;
mod archive;
mod ledger;
mod pre_copy;
mod survey;

pub use archive::{ArchiveError, check_archive_start};
pub(crate) use archive::{ArchiveScanner, BLOCK_BYTES, Entry, Item};
pub(crate) use ledger::{FoundVolume, Identity};
pub use pre_copy::{PreCopy, PreCopyRole};
pub use survey::Survey;

use crate::docker::DockerEngine;
use crate::{AnyEngine, refused};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use hyper::body::Bytes;
use ledger::{Entries, IncompleteCopy, Ledger};
use peer_model::engine::{ContainerOwner, ContainerPlan, OpError};
use peer_model::ids::TaskId;
use peer_model::nodes::disk::DiskSpace;
use peer_model::spec::{Mount, MountKind};
use peer_model::volumes::names::directory_of;
use peer_model::volumes::{DataLoss, VolumeBinding};
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

/// The driver that stores a volume on the node.
const LOCAL_DRIVER: &str = "local";
/// How long an engine may neither accept nor produce any part of an archive.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for removing a volume and for flushing one to disk. Both depend on its size.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The container label that holds the name of a task's service.
pub(crate) const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// The volume label with the random id of a copy.
const COPY_LABEL: &str = "peer.volume.copy";
/// How long the files of a volume are compared with its archive.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(120);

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
    /// The tasks whose anonymous volumes need no further adoption.
    examined_tasks: Arc<Mutex<BTreeSet<TaskId>>>,
}

impl Volumes {
    /// Creates the handle for the node in `owner`, and reads the ledger in its data directory.
    pub fn new(engine: AnyEngine, owner: ContainerOwner, data_dir: &Path) -> Self {
        let ledger = Ledger::open(data_dir);
        if let AnyEngine::Docker(engine) = &engine {
            engine.set_adopted_volumes(ledger.entries.adopted.clone());
        }

        Self {
            engine,
            owner,
            ledger: Arc::new(Mutex::new(ledger)),
            examined_tasks: Arc::default(),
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
        Ok(self.mark_incomplete(volumes).await)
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
                let identity = Identity::new(&volume.settings, None);
                if ledger.entries.is_incomplete(name, Some(&identity)) {
                    volume.copy = Some(CopyState::Incomplete);
                }
            } else if let Some(settings) = &copy.replaced {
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

    /// Returns the names of the copies whose writing has begun, but was not completed.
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

    /// Returns why this node does not have the data of `binding`, if there is a reason. The first
    /// volume that is found under a binding counts as its data from then on.
    pub async fn check_data(&self, binding: &VolumeBinding) -> Result<Option<DataLoss>, OpError> {
        let found = self.identify(&binding.name).await?;

        let mut ledger = self.ledger.lock().await;
        let loss = ledger.entries.check(binding, found);
        ledger.try_save().await;
        Ok(loss)
    }

    /// Returns whether [`Self::check_data`] has found the data of `binding` before.
    pub async fn knows_data(&self, binding: &VolumeBinding) -> bool {
        self.ledger.lock().await.entries.knows(binding)
    }

    /// Returns whether the data of `binding` is outside the engine, and so outlives its volume.
    pub async fn has_external_data(&self, binding: &VolumeBinding) -> bool {
        self.ledger.lock().await.entries.is_external(binding)
    }

    /// Forgets the data of all volumes except those of `bindings`.
    pub async fn forget_other_data(&self, bindings: &[VolumeBinding]) {
        let mut ledger = self.ledger.lock().await;
        ledger.entries.keep_only(bindings);
        ledger.try_save().await;
    }

    /// Returns the volumes whose replacement was interrupted, and whose binding is no longer among
    /// `bindings`.
    pub async fn released_replacements(&self, bindings: &[VolumeBinding]) -> Vec<String> {
        self.ledger
            .lock()
            .await
            .entries
            .released_replacements(bindings)
    }

    /// Removes what an interrupted replacement has left, so that a task can start on a new volume.
    pub async fn abandon_replacement(&self, name: &str) -> Result<(), OpError> {
        self.remove(name).await?;

        self.change_ledger(|entries| {
            entries.incomplete.remove(name);
        })
        .await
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

    /// Fails if the engine has omitted files from the archive that it has just produced. `entries`
    /// is the result of [`Self::read`], or `None` if the files may have changed since then.
    pub async fn check_archive(&self, name: &str, entries: Option<u64>) -> Result<(), OpError> {
        let survey = self.survey(name, COMPARE_TIMEOUT).await?;
        if !survey.unreadable.is_empty() {
            return Err(refused(format!(
                "volume {name} has files that cannot be read, so its archive is incomplete: {}",
                survey.unreadable.join(", ")
            )));
        }

        if let Some(file) = survey.ambiguous_link {
            return Err(refused(format!(
                "the engine's archive of volume {name} confuses hard links in different subvolumes \
                 or mounts; replace the link {file:?} with a copy"
            )));
        }

        match entries {
            Some(entries) if entries < survey.entries => Err(refused(format!(
                "the engine omitted {} files of volume {name}; its log names them: journalctl -u \
                 docker",
                survey.entries - entries
            ))),
            _ => Ok(()),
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

    /// Sends the content of an existing volume to `out` as a tar archive. Fails if `out` is closed
    /// before the end. Returns the number of entries below the top directory.
    pub async fn read(&self, name: &str, out: mpsc::Sender<Bytes>) -> Result<u64, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => {
                let sent =
                    async { forward_archive(engine.open_volume(name).await?, out).await }.await;

                // The volume is closed after a failure too.
                let closed = engine.close_volume(name).await;
                let entries = sent?;
                closed.map(|()| entries)
            }
            AnyEngine::Demo(engine) => forward_archive(engine.open_volume(name).await?, out).await,
        }
    }

    /// Returns why this node cannot have this `role` in a pre-copy, if it cannot.
    pub async fn pre_copy_obstacle(&self, role: PreCopyRole) -> Result<Option<String>, OpError> {
        let AnyEngine::Docker(engine) = &self.engine else {
            return Ok(Some("the built-in engine has no files".to_owned()));
        };

        let obstacle = engine.file_access_obstacle().await?;
        if obstacle.is_some() || role == PreCopyRole::Destination {
            return Ok(obstacle);
        }

        let directory = engine.directory_of_volumes().await?;
        let checking = on_disk("examining the volumes", move || {
            Ok(pre_copy::has_known_file_system(&directory))
        });
        if !checking.await? {
            return Ok(Some("the volumes are not on ext4, XFS or Btrfs".to_owned()));
        }

        Ok(None)
    }

    fn docker(&self) -> Result<&DockerEngine, OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => Ok(engine),
            AnyEngine::Demo(_) => Err(refused("the demo engine supports no pre-copy")),
        }
    }

    /// Sends the start of an archive, with most large files of a volume that may be in use. The
    /// receiver needs the same `id` for [`Self::remove_pre_copy`].
    pub async fn read_pre_copy(
        &self,
        name: &str,
        id: u64,
        out: mpsc::Sender<Bytes>,
    ) -> Result<PreCopy, OpError> {
        let root = self.docker()?.volume_directory(name).await?;

        let directory = root.clone();
        let change_times = on_disk("flushing the volume to disk", move || {
            pre_copy::prepare(&directory)
        })
        .await?;

        pre_copy::run(out, move |writer| {
            PreCopy::write(root, id, change_times, writer)
        })
        .await
    }

    /// Sends the rest of the archive that began with `pre_copy`. No container may use the volume.
    pub async fn read_changes(
        &self,
        name: &str,
        pre_copy: PreCopy,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), OpError> {
        // The mounts may have changed during the pre-copy.
        let engine = self.docker()?;
        let has_access = engine.file_access_obstacle().await?.is_none();
        if has_access && engine.sees_same_directory(name).await? {
            return pre_copy::run(out, |writer| pre_copy.finish(writer)).await;
        }

        tracing::warn!(
            volume = name,
            "cannot find the files of a volume; copying all of them through the engine"
        );
        pre_copy::run(out.clone(), |writer| pre_copy.discard(writer)).await?;

        let entries = self.read(name, out).await?;
        self.check_archive(name, Some(entries)).await
    }

    /// Flushes a received pre-copy, so that [`Self::complete_copy`] has little left to flush.
    pub async fn flush_pre_copy(&self) -> Result<(), OpError> {
        let directory = self.docker()?.directory_of_volumes().await?;
        on_disk("flushing the volume to disk", move || flush(&directory)).await
    }

    /// Deletes the temporary files of the pre-copy `id` after [`Self::write`].
    pub async fn remove_pre_copy(&self, name: &str, id: u64) -> Result<(), OpError> {
        let root = self.docker()?.volume_directory(name).await?;
        on_disk("deleting the temporary files of the copy", move || {
            pre_copy::remove_directory(&root, id)
        })
        .await
    }

    /// Creates a volume from the tar archive in `input`. The volume must not exist. Its state is
    /// [`CopyState::Incomplete`] afterwards, even if the call fails.
    pub async fn write(
        &self,
        name: &str,
        settings: &VolumeSettings,
        input: mpsc::Receiver<Bytes>,
    ) -> Result<(), OpError> {
        let settings = &self.begin_copy(name, settings).await?;

        let (checked, parts) = mpsc::channel(1);
        let scanning = scan_archive(input, checked);

        match &self.engine {
            AnyEngine::Docker(engine) => {
                engine.create_copy(name, settings).await?;
                extract_while_scanning(engine.extract(name, parts), scanning).await?;
            }
            AnyEngine::Demo(engine) => {
                extract_while_scanning(engine.write_volume(name, settings, parts), scanning)
                    .await?;
            }
        }
        Ok(())
    }

    /// Records a new copy as incomplete. Returns `settings` with the label that identifies it.
    async fn begin_copy(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeSettings, OpError> {
        let random = ring::rand::generate::<[u8; 16]>(&SystemRandom::new()).map_err(refused)?;
        let id = hex::encode(random.expose());

        let mut settings = settings.clone();
        settings.labels.insert(COPY_LABEL.to_owned(), id.clone());

        // A host directory has no labels.
        self.change_ledger(|entries| {
            let copy = entries.incomplete.entry(name.to_owned()).or_default();
            copy.id = directory_of(name).is_none().then_some(id);
        })
        .await?;
        Ok(settings)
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

        self.change_ledger(|entries| {
            entries.incomplete.remove(name);
        })
        .await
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
    /// any other container mounts it. A missing volume is not an error. This creates nothing in the
    /// engine, so it works on a full disk.
    pub async fn remove(&self, name: &str) -> Result<(), OpError> {
        if let Some(volume) = self.find_removable(name).await? {
            self.remove_from_engine(&volume).await?;
        }

        // The entry of a replacement stays, so that no task starts without the data.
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
            return Ok(());
        };

        let copy = IncompleteCopy {
            id: None,
            replaced: Some(volume.settings.clone()),
        };
        self.change_ledger(|entries| {
            entries.incomplete.insert(name.to_owned(), copy);
        })
        .await?;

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

fn cancelled() -> OpError {
    refused("the transfer was cancelled")
}

fn stalled() -> OpError {
    OpError::TimedOut(format!(
        "the engine made no progress for {} s",
        STALL_TIMEOUT.as_secs()
    ))
}

/// Sends an archive to `out`, and checks that it is complete. Returns the number of its entries.
async fn forward_archive(
    mut archive: ArchiveStream,
    out: mpsc::Sender<Bytes>,
) -> Result<u64, OpError> {
    let mut scanner = ArchiveScanner::default();
    loop {
        let part = tokio::select! {
            part = timeout(STALL_TIMEOUT, archive.next()) => part.map_err(|_| stalled())?,
            () = out.closed() => return Err(cancelled()),
        };

        let Some(part) = part.transpose()? else {
            scanner.finish().map_err(refused)?;
            return Ok(scanner.entries);
        };

        scanner.scan(&part).map_err(refused)?;
        out.send(part).await.map_err(|_| cancelled())?;
    }
}

/// Passes `input` to `out` up to the end of the archive, and checks that only padding follows.
async fn scan_archive(
    mut input: mpsc::Receiver<Bytes>,
    out: mpsc::Sender<Bytes>,
) -> Result<(), OpError> {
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
async fn extract_while_scanning(
    extracting: impl Future<Output = Result<(), OpError>>,
    scanning: impl Future<Output = Result<(), OpError>>,
) -> Result<(), OpError> {
    let mut extracting = pin!(extracting);
    let mut scanning = pin!(scanning);

    tokio::select! {
        // The scanner's error is more precise than the engine's.
        biased;
        scanned = &mut scanning => {
            scanned?;
            timeout(STALL_TIMEOUT, extracting).await.map_err(|_| stalled())?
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
