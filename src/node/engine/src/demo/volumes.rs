//! Volumes of the demo engine. The content of a volume is a tar archive in memory.

use super::DemoEngine;
use crate::refused;
use crate::volumes::{ArchiveStream, CopyState, Identity, LocalVolume, Survey, VolumeSettings};
use futures_util::{StreamExt, stream};
use hyper::body::Bytes;
use parking_lot::{Mutex, MutexGuard};
use peer_model::engine::{ContainerOwner, ContainerPlan, OpError};
use peer_model::nodes::disk::DiskSpace;
use peer_model::spec::MountKind;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use tokio::sync::{mpsc, watch};

/// Maximum size of one volume.
const MAX_VOLUME_BYTES: usize = 64 * 1024 * 1024;
const EMPTY_ARCHIVE: Bytes = Bytes::from_static(&[0; 1024]);

/// The number of volumes that this process has created.
static CREATED_VOLUMES: AtomicI64 = AtomicI64::new(0);

/// All volumes of a demo engine, shared by its clones.
#[derive(Default)]
pub(super) struct VolumeStore {
    /// The volumes of each host, by name.
    hosts: Mutex<BTreeMap<String, BTreeMap<String, Volume>>>,
    reads_paused: watch::Sender<bool>,
    /// The size of the disk of each host that has a limit.
    disk_bytes: Mutex<BTreeMap<String, u64>>,
}

struct Volume {
    settings: VolumeSettings,
    copy: Option<CopyState>,
    archive: Bytes,
    /// The space that the volume takes on its host's disk.
    used_bytes: u64,
    /// Stands for the time of the creation. No two volumes have the same number.
    number: i64,
}

impl DemoEngine {
    /// Returns the content of a volume on this host.
    pub fn volume(&self, name: &str) -> Option<Vec<u8>> {
        self.with_volumes(|volumes| Some(volumes.get(name)?.archive.to_vec()))
    }

    /// Replaces the content of a volume on this host, as a container could. Creates a missing
    /// volume.
    pub fn set_volume(&self, name: &str, archive: &[u8]) {
        self.with_volumes(|volumes| {
            let volume = volumes
                .entry(name.to_owned())
                .or_insert_with(|| Volume::new(VolumeSettings::default(), None));
            volume.archive = Bytes::copy_from_slice(archive);
            volume.used_bytes = archive.len() as u64;
        });
    }

    /// Deletes a volume on this host, together with its state.
    pub fn delete_volume(&self, name: &str) {
        self.with_volumes(|volumes| volumes.remove(name));
    }

    /// Removes the state of every copy on this host, as `docker container prune` does.
    pub fn prune_copy_states(&self) {
        self.with_volumes(|volumes| {
            for volume in volumes.values_mut() {
                volume.copy = None;
            }
        });
    }

    /// Gives the volumes of this host a disk of `total_bytes`.
    pub fn set_volume_disk(&self, total_bytes: u64) {
        self.disk_bytes()
            .insert(self.host.name.clone(), total_bytes);
    }

    fn disk_bytes(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        let disks = &self.volumes.disk_bytes;
        disks.lock()
    }

    pub(crate) fn volume_space(&self) -> Option<DiskSpace> {
        let total_bytes = *self.disk_bytes().get(&self.host.name)?;
        let used_bytes: u64 =
            self.with_volumes(|volumes| volumes.values().map(|volume| volume.used_bytes).sum());

        Some(DiskSpace {
            available_bytes: total_bytes.saturating_sub(used_bytes),
            total_bytes,
        })
    }

    pub(crate) fn leftover_writer(&self, owner: ContainerOwner, volume: &str) -> Option<String> {
        self.store.leftover_writer(owner, &self.host, volume)
    }

    pub(crate) fn survey_volume(&self, name: &str) -> Survey {
        let bytes = self.with_volumes(|volumes| Some(volumes.get(name)?.used_bytes));
        Survey {
            bytes: bytes.unwrap_or(0),
            ..Survey::default()
        }
    }

    pub(crate) async fn identify_volume(&self, name: &str) -> Result<Option<Identity>, OpError> {
        self.store.check_reachable().await?;

        Ok(self.with_volumes(|volumes| {
            let volume = volumes.get(name)?;
            Some(Identity::new(&volume.settings, Some(volume.number)))
        }))
    }

    /// Makes every read of a volume wait after half of the content, or lets the reads continue.
    pub fn set_volume_reads_paused(&self, paused: bool) {
        self.volumes.reads_paused.send_replace(paused);
    }

    fn with_volumes<T>(&self, f: impl FnOnce(&mut BTreeMap<String, Volume>) -> T) -> T {
        let mut hosts = self.volumes.hosts.lock();
        f(hosts.entry(self.host.name.clone()).or_default())
    }

    /// Checks the volumes that `plan` mounts, creates the missing ones, and marks copies as used.
    pub(super) fn prepare_volumes(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        let host = &plan.context.node_hostname;
        self.with_volumes(|volumes| {
            // A host directory is a volume like any other here.
            for mount in &plan.spec.container.mounts {
                // A directory that is only read holds no data of the task, so it needs no volume.
                let is_read_directory = mount.kind == MountKind::Bind && mount.read_only;
                let Some(name) = &mount.volume_name().filter(|_| !is_read_directory) else {
                    continue;
                };

                let volume = volumes.entry(name.to_owned()).or_insert_with(|| {
                    let settings = VolumeSettings::requested_by(mount).unwrap_or_default();
                    Volume::new(settings, None)
                });
                volume.describe(name).check_mount(mount, host)?;
                volume.copy = None;
            }
            Ok(())
        })
    }

    pub(crate) async fn list_volumes(&self) -> Result<Vec<LocalVolume>, OpError> {
        self.store.check_reachable().await?;

        let mut listed: Vec<LocalVolume> = self.with_volumes(|volumes| {
            volumes
                .iter()
                .map(|(name, volume)| volume.describe(name))
                .collect()
        });

        for volume in &mut listed {
            volume.users = self.store.volume_users(&self.host, &volume.name);
        }
        Ok(listed)
    }

    /// Returns the content in two parts, so that a test can pause the read between them.
    pub(crate) async fn open_volume(&self, name: &str) -> Result<ArchiveStream, OpError> {
        self.store.check_reachable().await?;

        let archive = self.with_volumes(|volumes| Some(volumes.get(name)?.archive.clone()));
        let mut first_half = archive.ok_or_else(|| refused(format!("no such volume: {name}")))?;
        let second_half = first_half.split_off(first_half.len() / 2);

        let mut paused = self.volumes.reads_paused.subscribe();
        let store = self.store.clone();
        let rest = async move {
            // Fails only if the engine was dropped.
            let _ = paused.wait_for(|paused| !paused).await;
            store.check_reachable().await.map(|()| second_half)
        };

        Ok(stream::iter([Ok(first_half)])
            .chain(stream::once(rest))
            .boxed())
    }

    pub(crate) async fn create_copy(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<(), OpError> {
        self.store.check_reachable().await?;

        let volume = Volume::new(settings.clone(), Some(CopyState::Incomplete));
        self.with_volumes(|volumes| volumes.insert(name.to_owned(), volume));
        Ok(())
    }

    pub(crate) async fn write_volume(
        &self,
        name: &str,
        settings: &VolumeSettings,
        mut parts: mpsc::Receiver<Bytes>,
    ) -> Result<(), OpError> {
        self.create_copy(name, settings).await?;

        let mut archive = Vec::new();
        while let Some(part) = parts.recv().await {
            if archive.len() + part.len() > MAX_VOLUME_BYTES {
                return Err(refused(format!(
                    "a volume of the demo engine holds at most {MAX_VOLUME_BYTES} bytes"
                )));
            }
            archive.extend_from_slice(&part);

            self.with_volumes(|volumes| {
                if let Some(volume) = volumes.get_mut(name) {
                    volume.used_bytes = archive.len() as u64;
                }
            });
        }

        self.set_volume(name, &archive);
        Ok(())
    }

    pub(crate) async fn change_copy_state(
        &self,
        name: &str,
        from: CopyState,
        to: Option<CopyState>,
    ) -> Result<(), OpError> {
        self.store.check_reachable().await?;

        self.with_volumes(|volumes| {
            if let Some(volume) = volumes.get_mut(name)
                && volume.copy == Some(from)
            {
                volume.copy = to;
            }
        });
        Ok(())
    }

    pub(crate) async fn remove_volume(
        &self,
        owner: ContainerOwner,
        volume: &LocalVolume,
    ) -> Result<(), OpError> {
        for user in &volume.users {
            self.store.remove(owner, &user.container).await?;
        }
        self.delete_volume(&volume.name);
        Ok(())
    }
}

impl Volume {
    fn new(settings: VolumeSettings, copy: Option<CopyState>) -> Self {
        Self {
            settings,
            copy,
            archive: EMPTY_ARCHIVE,
            used_bytes: 0,
            number: CREATED_VOLUMES.fetch_add(1, Ordering::Relaxed),
        }
    }

    fn describe(&self, name: &str) -> LocalVolume {
        LocalVolume {
            name: name.to_owned(),
            settings: self.settings.clone(),
            copy: self.copy,
            users: Vec::new(),
        }
    }
}
