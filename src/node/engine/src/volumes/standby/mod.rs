//! The copies of standby volumes on this node. [`peer_model::volumes::standby`] defines the terms.
//!
//! A copy is a btrfs file system in an image file. Each volume is a directory of one subvolume, so a
//! snapshot has all volumes at one instant. Containers mount a volume of the engine that binds such
//! a directory, and the cluster's name for the volume stands for that one.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `namespace` | Paths and commands in the engine's mount namespace, and the check for btrfs |
//! | `file_system` | Creates, mounts, grows and deletes an image |
//! | `records` | The ledger's entry for each copy |
//! | `snapshots` | Sends and receives snapshots, and reads one for a backup |
//! | `convert` | Converts volumes |
//! | `view` | Shows a primary to other containers, under the volume's own name |
//! | `recovery` | Finds the copies that the ledger has lost |
//!
//! This file promotes and retires copies.
//!
//! # Invariants
//!
//! - The directory of a volume exists only while its file system is mounted. A container therefore
//!   cannot start on an empty directory in its place.
//! - The ledger changes only after the data that it describes is on disk, and before that data is
//!   deleted or used.

mod convert;
mod file_system;
mod namespace;
mod records;
mod recovery;
mod snapshots;
mod view;

pub use convert::ConversionTarget;
pub(crate) use file_system::COPIES_DIRECTORY;
pub use file_system::FreeSpace;
pub(crate) use namespace::EngineNamespace;
pub use records::{CopyRole, LocalCopy, VolumeUse};
pub use snapshots::{
    HeldSnapshot, IncomingSnapshot, OutgoingSnapshot, ReceivedSnapshot, SnapshotHeader, SnapshotId,
};
pub use view::OwnName;

use super::Volumes;
use super::random_number;
use crate::docker::BindAccess;
use crate::refused;
use file_system::{FileSystem, Growth, LIVE};
use peer_model::engine::OpError;
use peer_model::volumes::standby::{CopyId, StandbySupport};
use peer_model::volumes::{DataLoss, VolumeBinding};
use records::plain_alias;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The state of the copies that is not in the ledger.
#[derive(Default)]
pub(super) struct CopyLocks {
    /// Serializes the work on the snapshots of each copy, and its promotion and deletion.
    snapshots: parking_lot::Mutex<BTreeMap<CopyId, Arc<Mutex<()>>>>,
    /// Serializes the changes of mounts and of the sizes of images. They are brief.
    images: Mutex<()>,
    /// The snapshots that backups are reading.
    held: parking_lot::Mutex<BTreeSet<SnapshotId>>,
}

impl Volumes {
    /// Checks whether this node can have copies. Fails if the engine does not respond.
    pub async fn standby_support(&self) -> Result<StandbySupport, OpError> {
        let Ok(engine) = self.docker() else {
            let reason = "its built-in engine has no files: use Docker";
            return Ok(StandbySupport::Unavailable(reason.to_owned()));
        };

        Ok(match engine.namespace().await?.obstacle().await {
            Some(reason) => StandbySupport::Unavailable(reason),
            None => StandbySupport::Available,
        })
    }

    /// Returns all copies on this node.
    pub async fn copies(&self) -> BTreeMap<CopyId, LocalCopy> {
        self.ledger.lock().await.entries.copies.clone()
    }

    /// Returns the copy in which tasks use the volume `name`, if there is one.
    pub async fn primary_of(&self, name: &str) -> Option<CopyId> {
        self.ledger.lock().await.entries.primary_of(name)
    }

    async fn copy(&self, id: CopyId) -> Result<LocalCopy, OpError> {
        let copy = self.ledger.lock().await.entries.copies.get(&id).cloned();
        copy.ok_or_else(|| refused(format!("the copy {id} does not exist")))
    }

    async fn lock_copy(&self, id: CopyId) -> OwnedMutexGuard<()> {
        let lock = self
            .copy_locks
            .snapshots
            .lock()
            .entry(id)
            .or_default()
            .clone();
        lock.lock_owned().await
    }

    /// Returns the file system of a copy, which may not exist or not be mounted.
    async fn file_system(&self, id: CopyId) -> Result<FileSystem, OpError> {
        Ok(FileSystem::new(self.docker()?.namespace().await?, id))
    }

    /// Returns the file system of a copy, after mounting it if necessary.
    async fn mounted(&self, id: CopyId) -> Result<FileSystem, OpError> {
        let file_system = self.file_system(id).await?;
        if !file_system.is_mounted().await? {
            let _images = self.copy_locks.images.lock().await;
            file_system.mount().await?;
        }
        Ok(file_system)
    }

    /// Returns true if the image of a copy exists. A disk that is not mounted also lacks it.
    pub async fn has_image(&self, id: CopyId) -> Result<bool, OpError> {
        self.file_system(id).await?.exists().await
    }

    /// Creates an empty copy with room for `bytes` of data.
    async fn create_copy_for(&self, copy: LocalCopy, bytes: u64) -> Result<CopyId, OpError> {
        let id = CopyId(random_number()?);
        let _copy = self.lock_copy(id).await;

        // After a crash, this entry leads to the deletion of the image.
        let empty = LocalCopy {
            role: CopyRole::Writable,
            volumes: BTreeMap::new(),
        };
        self.change_ledger(|entries| {
            entries.copies.insert(id, empty);
        })
        .await?;

        let created = {
            let _images = self.copy_locks.images.lock().await;
            self.file_system(id).await?.create(bytes).await
        };
        if let Err(error) = created {
            self.delete_locked_copy(id).await?;
            return Err(error);
        }

        self.change_ledger(|entries| {
            entries.copies.insert(id, copy);
        })
        .await?;
        Ok(id)
    }

    /// Grows a copy whose free space is low, and returns the state of that space. A primary that
    /// cannot grow gives up the snapshots for its standby, which pin overwritten data.
    pub async fn keep_space_free(&self, id: CopyId) -> Result<FreeSpace, OpError> {
        let copy = self.copy(id).await?;
        let is_primary = copy.volumes_in_use().next().is_some();
        let growth = if is_primary {
            Growth::UntilDiskIsFull
        } else {
            Growth::UntilDiskPressure
        };

        let space = self.grow(id, 0, growth).await?;
        if is_primary && space == FreeSpace::Exhausted {
            self.file_system(id).await?.delete_snapshots(None).await?;
        }
        Ok(space)
    }

    async fn grow(&self, id: CopyId, bytes: u64, growth: Growth) -> Result<FreeSpace, OpError> {
        let _images = self.copy_locks.images.lock().await;

        let file_system = self.file_system(id).await?;
        file_system.mount().await?;
        file_system.grow(bytes, growth).await
    }

    /// Makes the copy that `binding` names ready for a task, and returns why that is impossible, if
    /// it is. `primary` is that copy, or else the one in which the volume is in use.
    pub(super) async fn prepare_primary(
        &self,
        binding: &VolumeBinding,
        primary: CopyId,
    ) -> Result<Option<DataLoss>, OpError> {
        let name = &binding.name;
        self.recover_copy(primary).await?;

        let Ok(copy) = self.copy(primary).await else {
            return Ok(Some(DataLoss::Missing));
        };
        if !self.has_image(primary).await? {
            return Ok(Some(DataLoss::DirectoryDeleted));
        }

        if matches!(copy.role, CopyRole::Standby { .. }) {
            self.make_writable(primary, VolumeUse::Promoted).await?;
        }

        // Only the volumes whose binding names the copy become its users.
        match self.copy(primary).await?.volumes.get(name) {
            Some(VolumeUse::Promoted) => self.start_using(primary, name).await?,
            Some(state) if state.is_in_use() => {}
            _ => return Ok(Some(DataLoss::Missing)),
        }

        let file_system = self.mounted(primary).await?;
        if !file_system.contains(&format!("{LIVE}/{name}")).await? {
            return Ok(Some(DataLoss::DirectoryDeleted));
        }

        let is_bound_to_copy = self.provide_engine_volume(&file_system, name).await?;
        Ok((!is_bound_to_copy).then_some(DataLoss::Replaced))
    }

    /// Lets the name of a volume stand for its directory in the copy `id`, and for no other.
    async fn start_using(&self, id: CopyId, name: &str) -> Result<(), OpError> {
        self.change_ledger(|entries| {
            if let Some(previous) = entries.primary_of(name) {
                entries.set_use(previous, name, VolumeUse::Kept);
            }
            entries.set_use(id, name, VolumeUse::InUse);
            entries.forget_data(name);
        })
        .await
    }

    /// Creates the engine's volume for a directory of a copy. Returns false if a volume of that
    /// name exists, and has other data.
    async fn provide_engine_volume(
        &self,
        file_system: &FileSystem,
        name: &str,
    ) -> Result<bool, OpError> {
        let directory = file_system.engine_path(&format!("{LIVE}/{name}"));
        let engine_name = file_system.id.engine_name(name);
        self.docker()?
            .bind_volume(&engine_name, &directory, BindAccess::ReadWrite)
            .await
    }

    /// Turns a standby into a writable copy, whose volumes get this `state`.
    pub async fn make_writable(&self, id: CopyId, state: VolumeUse) -> Result<(), OpError> {
        let _copy = self.lock_copy(id).await;
        if self.copy(id).await?.role == CopyRole::Writable {
            return Ok(());
        }

        let file_system = self.mounted(id).await?;
        let latest = snapshots::read_latest(&file_system).await?;
        let latest = latest.ok_or_else(|| refused(format!("the standby {id} has no snapshot")))?;

        // The received snapshot stays read-only. Its clone has no identity of a received one, which
        // would corrupt the incremental streams that are later made from it.
        file_system.delete_subvolume(LIVE).await?;
        file_system.clone_writable(&latest.id.path(), LIVE).await?;
        for name in latest.volumes.keys() {
            self.provide_engine_volume(&file_system, name).await?;
        }

        let volumes = latest.volumes.into_keys().map(|name| (name, state));
        let copy = LocalCopy {
            role: CopyRole::Writable,
            volumes: volumes.collect(),
        };
        self.change_ledger(|entries| {
            entries.copies.insert(id, copy);
        })
        .await
    }

    async fn set_use(&self, id: CopyId, name: &str, state: VolumeUse) -> Result<(), OpError> {
        self.change_ledger(|entries| entries.set_use(id, name, state))
            .await
    }

    /// Ends the use of a volume in the copy `id`, which has been replaced by another primary.
    pub async fn retire(&self, id: CopyId, name: &str, state: VolumeUse) -> Result<(), OpError> {
        // A view that a container still uses must not keep the copy in use.
        if self.primary_of(name).await == Some(id)
            && let Err(error) = self.remove_view(name).await
        {
            tracing::warn!(volume = name, %error, "cannot remove the view of a former primary");
        }
        self.set_use(id, name, state).await
    }

    /// Returns true if an operator has removed the engine's volume for a kept copy.
    pub async fn is_given_up(&self, id: CopyId, name: &str) -> Result<bool, OpError> {
        // Mounting lets the operator read the copy, and proves that the engine's disk is there.
        self.mounted(id).await?;
        Ok(self.find_in_engine(&id.engine_name(name)).await?.is_none())
    }

    /// Deletes a volume's data from a writable copy, and the copy with its last volume. Fails if a
    /// container other than a stopped task mounts it.
    pub async fn delete_from_copy(&self, id: CopyId, name: &str) -> Result<(), OpError> {
        let engine_name = id.engine_name(name);
        self.find_removable(&engine_name).await?;
        if self.primary_of(name).await == Some(id) {
            self.remove_view(name).await?;
        }

        // From here on, nothing creates the engine's volume again, and a crash ends in the deletion.
        self.set_use(id, name, VolumeUse::Abandoned).await?;
        self.remove_plain(&engine_name).await?;

        let _copy = self.lock_copy(id).await;
        let Ok(copy) = self.copy(id).await else {
            return Ok(());
        };
        if copy.volumes.keys().all(|other| other == name) {
            return self.delete_locked_copy(id).await;
        }

        if self.has_image(id).await? {
            let file_system = self.mounted(id).await?;
            file_system
                .remove_directory(&format!("{LIVE}/{name}"))
                .await?;
        }
        self.change_ledger(|entries| {
            if let Some(copy) = entries.copies.get_mut(&id) {
                copy.volumes.remove(name);
            }
        })
        .await
    }

    /// Deletes a copy that no volume of the engine refers to: a standby, or one without volumes.
    /// Does nothing if it no longer has this `role`.
    pub async fn delete_unused_copy(&self, id: CopyId, role: CopyRole) -> Result<(), OpError> {
        let _copy = self.lock_copy(id).await;

        match self.copy(id).await {
            Ok(copy) if copy.role == role && copy.volumes.is_empty() => {
                self.delete_locked_copy(id).await
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn delete_locked_copy(&self, id: CopyId) -> Result<(), OpError> {
        let _images = self.copy_locks.images.lock().await;
        self.file_system(id).await?.delete().await?;

        self.copy_locks.snapshots.lock().remove(&id);
        self.change_ledger(|entries| {
            entries.copies.remove(&id);
        })
        .await
    }

    /// Deletes the volume `name` from all copies, for the deletion of that volume.
    pub async fn delete_from_all_copies(&self, name: &str) -> Result<(), OpError> {
        for id in self.copies().await.into_keys() {
            self.delete_from_standby(id, name).await?;

            // A standby may have become writable in the meantime.
            let copy = self.copy(id).await;
            if copy.is_ok_and(|copy| copy.volumes.contains_key(name)) {
                self.delete_from_copy(id, name).await?;
            }
        }
        Ok(())
    }

    /// Removes a volume from the copy `id` if that is a standby, and the copy with its last volume.
    /// The files go with the current snapshot.
    async fn delete_from_standby(&self, id: CopyId, name: &str) -> Result<(), OpError> {
        let is_standby = async || {
            let copy = self.copy(id).await;
            copy.is_ok_and(|copy| copy.role != CopyRole::Writable)
        };
        if !is_standby().await {
            return Ok(());
        }

        // The lock of an unrelated standby may be taken for the whole of a long transfer.
        let latest = self.latest_snapshot(id).await?;
        if !latest.is_some_and(|latest| latest.volumes.contains_key(name)) {
            return Ok(());
        }

        let _copy = self.lock_copy(id).await;
        if !is_standby().await {
            return Ok(());
        }
        let Some(mut latest) = self.latest_snapshot(id).await? else {
            return Ok(());
        };

        latest.volumes.remove(name);
        if latest.volumes.is_empty() {
            return self.delete_locked_copy(id).await;
        }
        snapshots::write_latest(&self.mounted(id).await?, &latest).await
    }

    /// Deletes the volume `name` from its primary, if it has one, and with it a plain volume that
    /// the primary has hidden. The name then stands for no data.
    pub(super) async fn leave_primary(&self, name: &str) -> Result<(), OpError> {
        let Some(id) = self.primary_of(name).await else {
            return Ok(());
        };

        self.remove_plain(&plain_alias(name)).await?;
        self.delete_from_copy(id, name).await
    }
}
