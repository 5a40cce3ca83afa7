//! Snapshots of a primary: the streams that update a standby, and the source of a backup.
//!
//! Both sides keep the snapshot that they have in common, the *parent*, and the one in transit.
//!
//! Invariant: a standby's snapshot counts only once the file [`LATEST`] names it. That file is
//! written after `btrfs receive` has succeeded and the file system is on disk.

use super::file_system::{BACKUPS, FileSystem, FreeSpace, Growth, LIVE, SNAPSHOTS, spare_bytes};
use super::namespace::check_exit;
use super::records::{CopyRole, LocalCopy};
use super::{CopyLocks, random_number};
use crate::docker::replace_file;
use crate::refused;
use crate::volumes::{Activity, Volumes, cancelled, on_disk, tree};
use hyper::body::Bytes;
use peer_model::engine::OpError;
use peer_model::time::WallTime;
use peer_model::volumes::standby::CopyId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::sync::{OwnedMutexGuard, mpsc};

/// The file of a standby that has its [`ReceivedSnapshot`].
const LATEST: &str = "latest.json";
/// The most data in one part of a stream.
const PART_BYTES: usize = 256 * 1024;

/// Identifies a snapshot on both nodes. It is random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotId(pub u64);

impl SnapshotId {
    pub(super) fn path(self) -> String {
        format!("{SNAPSHOTS}/{:016x}", self.0)
    }

    fn backup_path(self) -> String {
        format!("{BACKUPS}/{:016x}", self.0)
    }
}

/// Describes the stream of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The snapshot.
    pub id: SnapshotId,
    /// Its volumes, each with the time of its binding.
    pub volumes: BTreeMap<String, WallTime>,
    /// The size of the whole snapshot, if the stream has all of it. 0 for a stream of changes.
    pub full_bytes: u64,
}

/// The latest complete snapshot of a standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedSnapshot {
    /// The primary that has sent it.
    pub source: CopyId,
    /// The snapshot.
    pub id: SnapshotId,
    /// Its volumes, each with the time of its binding.
    pub volumes: BTreeMap<String, WallTime>,
    /// When this node requested it. It has all writes that had ended by then.
    pub requested: WallTime,
}

/// A snapshot that is ready to be sent. No other one is taken of its primary meanwhile.
pub struct OutgoingSnapshot {
    /// Describes the stream.
    pub header: SnapshotHeader,
    parent: Option<SnapshotId>,
    file_system: FileSystem,
    _copy: OwnedMutexGuard<()>,
}

/// A standby that is ready for a stream. It is neither promoted nor deleted meanwhile.
pub struct IncomingSnapshot<'a> {
    /// The snapshot that the standby has.
    pub latest: Option<ReceivedSnapshot>,
    volumes: &'a Volumes,
    file_system: FileSystem,
    _copy: OwnedMutexGuard<()>,
}

/// A snapshot that a backup reads. It is deleted soon after this is dropped.
pub struct HeldSnapshot {
    copy: CopyId,
    id: SnapshotId,
    locks: Arc<CopyLocks>,
}

impl Drop for HeldSnapshot {
    fn drop(&mut self) {
        self.locks.held.lock().remove(&self.id);
    }
}

impl Volumes {
    /// Takes a snapshot of the primary `id`, which must have all of the `volumes`, for a standby
    /// that has the snapshot `parent`.
    pub async fn take_snapshot(
        &self,
        id: CopyId,
        volumes: BTreeMap<String, WallTime>,
        parent: Option<SnapshotId>,
    ) -> Result<OutgoingSnapshot, OpError> {
        let copy_guard = self.lock_copy(id).await;
        for name in volumes.keys() {
            if self.primary_of(name).await != Some(id) {
                return Err(refused(format!("volume {name} is not in the primary")));
            }
        }

        let file_system = self.mounted(id).await?;
        file_system.delete_snapshots(parent).await?;
        let parent = match parent {
            Some(parent) if file_system.contains(&parent.path()).await? => Some(parent),
            Some(_) | None => None,
        };

        // A primary that has given up its snapshots resumes only once it has its reserve again.
        let usage = file_system.measure().await?;
        if parent.is_none() && usage.free_bytes < spare_bytes(usage.used_bytes) / 2 {
            let space = self.grow(id, 0, Growth::UntilDiskIsFull).await?;
            if space != FreeSpace::Enough {
                return Err(refused("the primary has no disk space for a snapshot"));
            }
        }

        let snapshot = SnapshotId(random_number()?);
        file_system.snapshot(LIVE, &snapshot.path()).await?;

        Ok(OutgoingSnapshot {
            header: SnapshotHeader {
                id: snapshot,
                volumes,
                full_bytes: if parent.is_some() {
                    0
                } else {
                    usage.used_bytes
                },
            },
            parent,
            file_system,
            _copy: copy_guard,
        })
    }

    /// Returns the standby of `source`, if this node has one.
    pub async fn standby_of(&self, source: CopyId) -> Option<CopyId> {
        let mut copies = self.copies().await.into_iter();
        let (id, _) = copies.find(|(_, copy)| copy.role == CopyRole::Standby { source })?;
        Some(id)
    }

    /// Creates an empty standby of `source`. Returns `None` if the disk has no space for it.
    pub async fn create_standby(&self, source: CopyId) -> Result<Option<CopyId>, OpError> {
        let any_copy = self.file_system(source).await?;
        if any_copy.host_budget(Growth::UntilDiskPressure).await? < spare_bytes(0) {
            return Ok(None);
        }

        let copy = LocalCopy {
            role: CopyRole::Standby { source },
            volumes: BTreeMap::new(),
        };
        self.create_copy_for(copy, 0).await.map(Some)
    }

    /// Returns the latest complete snapshot of a standby, if it has one.
    pub async fn latest_snapshot(&self, id: CopyId) -> Result<Option<ReceivedSnapshot>, OpError> {
        if !self.has_image(id).await? {
            return Ok(None);
        }
        read_latest(&self.mounted(id).await?).await
    }

    /// Prepares the standby `id` for a stream, and deletes what earlier ones have left.
    pub async fn expect_snapshot(&self, id: CopyId) -> Result<IncomingSnapshot<'_>, OpError> {
        let copy_guard = self.lock_copy(id).await;
        if self.copy(id).await?.role == CopyRole::Writable {
            return Err(refused("the standby was promoted"));
        }

        // Mounting again repairs a file system that has run out of space during a commit.
        let file_system = self.mounted(id).await?;
        if file_system.is_read_only().await? {
            let _images = self.copy_locks.images.lock().await;
            file_system.unmount().await?;
            file_system.mount().await?;
        }

        let latest = read_latest(&file_system).await?;
        let parent = latest.as_ref().map(|latest| latest.id);
        file_system.delete_snapshots(parent).await?;

        Ok(IncomingSnapshot {
            latest,
            volumes: self,
            file_system,
            _copy: copy_guard,
        })
    }

    /// Takes a snapshot of the primary `id` for a backup.
    pub async fn hold_snapshot(&self, id: CopyId) -> Result<HeldSnapshot, OpError> {
        let held = HeldSnapshot {
            copy: id,
            id: SnapshotId(random_number()?),
            locks: self.copy_locks.clone(),
        };
        self.copy_locks.held.lock().insert(held.id);

        let file_system = self.mounted(id).await?;
        file_system.snapshot(LIVE, &held.id.backup_path()).await?;
        Ok(held)
    }

    /// Sends the volume `name` of a snapshot to `out`, as a tar archive.
    pub async fn read_snapshot(
        &self,
        snapshot: &HeldSnapshot,
        name: &str,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), OpError> {
        let file_system = self.mounted(snapshot.copy).await?;
        let root = file_system.agent_path(&format!("{}/{name}", snapshot.id.backup_path()));

        tree::run(out, move |writer| {
            tree::write_directory(&root, Activity::Stopped, |_| None, writer)
        })
        .await
    }

    /// Deletes the snapshots that a writable copy has kept for a standby.
    pub async fn delete_sent_snapshots(&self, id: CopyId) -> Result<(), OpError> {
        let _copy = self.lock_copy(id).await;
        self.mounted(id).await?.delete_snapshots(None).await
    }

    /// Deletes the snapshots of a writable copy that no backup reads any more.
    pub async fn delete_released_snapshots(&self, id: CopyId) -> Result<(), OpError> {
        let file_system = self.mounted(id).await?;

        for name in file_system.list(BACKUPS).await? {
            let path = format!("{BACKUPS}/{name}");
            let held = self.copy_locks.held.lock().clone();
            if held.iter().all(|snapshot| snapshot.backup_path() != path) {
                file_system.delete_subvolume(&path).await?;
            }
        }
        Ok(())
    }
}

impl OutgoingSnapshot {
    /// Sends the stream to `out`. Fails if `out` is closed before the end.
    pub async fn send(&self, out: mpsc::Sender<Bytes>) -> Result<(), OpError> {
        let file_system = &self.file_system;

        let mut btrfs = file_system.namespace.command("btrfs");
        btrfs.args(["send", "--quiet"]);
        if let Some(parent) = self.parent {
            btrfs.arg("-p").arg(file_system.engine_path(&parent.path()));
        }
        btrfs.arg(file_system.engine_path(&self.header.id.path()));

        let mut child = btrfs.spawn().map_err(refused)?;
        let mut stream = child.stdout.take().ok_or_else(cancelled)?;
        loop {
            let mut part = Vec::with_capacity(PART_BYTES);
            let length = tokio::select! {
                read = stream.read_buf(&mut part) => read.map_err(refused)?,
                () = out.closed() => return Err(cancelled()),
            };
            if length == 0 {
                return wait_for("btrfs send", child).await;
            }

            out.send(part.into()).await.map_err(|_| cancelled())?;
        }
    }
}

impl IncomingSnapshot<'_> {
    /// Grows the standby for a stream with `bytes` of new data. Returns false if they do not fit.
    pub async fn make_room(&self, bytes: u64) -> Result<bool, OpError> {
        let usage = self.file_system.measure().await?;
        let budget = self.file_system.host_budget(Growth::UntilDiskPressure);

        // A growth that cannot suffice would only take the space from the node's tasks.
        if bytes > usage.free_bytes + budget.await? {
            return Ok(false);
        }

        let id = self.file_system.id;
        let space = self.volumes.grow(id, bytes, Growth::UntilDiskPressure);
        Ok(space.await? != FreeSpace::Exhausted)
    }

    /// Applies the stream in `parts`. The snapshot counts only after [`Self::commit`].
    pub async fn receive(&self, mut parts: mpsc::Receiver<Bytes>) -> Result<(), OpError> {
        // The stream comes from another machine, so it must not reach any other file.
        let mut btrfs = self.file_system.namespace.command("btrfs");
        btrfs.args(["--quiet", "receive", "--chroot"]);
        btrfs.arg(self.file_system.engine_path(SNAPSHOTS));

        let mut child = btrfs.stdin(Stdio::piped()).spawn().map_err(refused)?;
        let mut input = child.stdin.take().ok_or_else(cancelled)?;

        let writing = async move {
            while let Some(part) = parts.recv().await {
                input.write_all(&part).await?;
            }
            io::Result::Ok(())
        };
        let (written, exited) = tokio::join!(writing, wait_for("btrfs receive", child));

        // The program's own error is the reason for a broken pipe.
        exited?;
        written.map_err(refused)
    }

    /// Makes a completely received snapshot durable, and the standby's latest.
    pub async fn commit(&self, snapshot: &ReceivedSnapshot) -> Result<(), OpError> {
        if !self.file_system.contains(&snapshot.id.path()).await? {
            return Err(refused("the stream did not contain the announced snapshot"));
        }
        self.file_system.sync().await?;
        write_latest(&self.file_system, snapshot).await
    }
}

async fn wait_for(activity: &str, child: Child) -> Result<(), OpError> {
    check_exit(activity, child.wait_with_output().await).map(drop)
}

pub(super) async fn read_latest(
    file_system: &FileSystem,
) -> Result<Option<ReceivedSnapshot>, OpError> {
    let path = file_system.agent_path(LATEST);
    let snapshots = file_system.agent_path(SNAPSHOTS);

    on_disk("reading the standby", move || match std::fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        // The file is also missing if the file system was unmounted, or the engine has stopped.
        Err(error) if error.kind() == io::ErrorKind::NotFound => snapshots.metadata().map(|_| None),
        Err(error) => Err(error),
    })
    .await
}

pub(super) async fn write_latest(
    file_system: &FileSystem,
    snapshot: &ReceivedSnapshot,
) -> Result<(), OpError> {
    let path = file_system.agent_path(LATEST);
    let bytes = serde_json::to_vec(snapshot).map_err(refused)?;
    on_disk("recording the snapshot", move || {
        replace_file(&path, &bytes)
    })
    .await
}
