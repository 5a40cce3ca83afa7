//! The btrfs file system of one copy, in an image file below the engine's data directory.
//!
//! The image is preallocated, because btrfs turns read-only if a write to its device fails. It grows
//! in steps while it is mounted. Its loop device detaches itself with the last mount.
//!
//! That device uses the page cache, and passes flushes on. With direct I/O, `btrfs send` would read
//! each changed page from the disk, which slows down both the tasks and a handover.

use super::namespace::{EngineNamespace, run};
use super::snapshots::SnapshotId;
use crate::docker::measure_file_system;
use crate::refused;
use crate::volumes::{flush, on_disk};
use peer_model::engine::OpError;
use peer_model::units::format_size;
use peer_model::volumes::standby::CopyId;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The subvolume that tasks write to. It has a directory for each volume.
pub const LIVE: &str = "live";
/// The directory of the snapshots that are sent or received.
pub const SNAPSHOTS: &str = "snapshots";
/// The directory of the snapshots that backups read.
pub const BACKUPS: &str = "backups";
/// The directory of all images and their mount points, in the engine's data directory.
pub const COPIES_DIRECTORY: &str = "peer-standby";

const MIB: u64 = 1024 * 1024;
/// The bounds of the free space that a growth leaves. It must last until the next measurement.
const MIN_SPARE_BYTES: u64 = 1024 * MIB;
const MAX_SPARE_BYTES: u64 = 8 * 1024 * MIB;
/// The free space below which a file system is about to refuse writes.
const EXHAUSTED_BYTES: u64 = 256 * MIB;
/// The unit of a growth, and the space that is always left on the engine's disk.
const STEP_BYTES: u64 = 64 * MIB;

/// The free space of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FreeSpace {
    /// It has the intended reserve.
    Enough,
    /// It has less, and cannot grow.
    Low,
    /// It is nearly full, and cannot grow.
    Exhausted,
}

/// How much of the engine's disk a growth may take.
#[derive(Clone, Copy)]
pub enum Growth {
    /// The copy must not keep the node from running tasks.
    UntilDiskPressure,
    /// A task writes to the copy, and a plain volume could fill the disk too.
    UntilDiskIsFull,
}

/// The file system of a copy. Paths in its methods are relative to its top.
pub struct FileSystem {
    pub namespace: EngineNamespace,
    pub id: CopyId,
}

impl FileSystem {
    pub fn new(namespace: EngineNamespace, id: CopyId) -> Self {
        Self { namespace, id }
    }

    fn directory(&self) -> PathBuf {
        self.namespace.root.join(COPIES_DIRECTORY)
    }

    fn image(&self) -> PathBuf {
        self.directory().join(format!("{}.img", self.id))
    }

    fn mount_point(&self) -> PathBuf {
        self.directory().join(self.id.to_string())
    }

    /// Returns the engine's path of a file.
    pub fn engine_path(&self, path: &str) -> PathBuf {
        self.mount_point().join(path)
    }

    /// Returns the agent's path of a file.
    pub fn agent_path(&self, path: &str) -> PathBuf {
        self.namespace.reach(&self.engine_path(path))
    }

    /// Returns true if the image exists.
    pub async fn exists(&self) -> Result<bool, OpError> {
        let root = self.namespace.reach(&self.namespace.root);
        let image = self.namespace.reach(&self.image());

        on_disk("examining a copy", move || {
            let exists = image.try_exists()?;
            // Every path is missing once the engine's process has ended.
            root.metadata()?;
            Ok(exists)
        })
        .await
    }

    /// Returns true if `path` is a directory. A received link to one does not count.
    pub async fn contains(&self, path: &str) -> Result<bool, OpError> {
        let path = self.agent_path(path);
        on_disk("examining a copy", move || match path.symlink_metadata() {
            Ok(metadata) => Ok(metadata.is_dir()),
            // Every path is missing once the file system is unmounted, or the engine has stopped.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                path.with_file_name("").metadata().map(|_| false)
            }
            Err(error) => Err(error),
        })
        .await
    }

    pub async fn is_mounted(&self) -> Result<bool, OpError> {
        let parent = self.namespace.reach(&self.directory());
        let top = self.namespace.reach(&self.mount_point());

        on_disk("examining a copy", move || match top.metadata() {
            Ok(top) => Ok(top.dev() != parent.metadata()?.dev()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        })
        .await
    }

    /// Creates and mounts an empty file system with room for `bytes` of data.
    pub async fn create(&self, bytes: u64) -> Result<(), OpError> {
        let size = (bytes + spare_bytes(bytes)).next_multiple_of(STEP_BYTES);
        let usable = self.host_budget(Growth::UntilDiskPressure).await?;
        if size > usable {
            return Err(no_space(size, usable));
        }

        let directory = self.namespace.reach(&self.directory());
        let image = self.namespace.reach(&self.image());
        on_disk("creating the image", move || {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory)?;
            allocate(&image, size)?;
            File::open(&directory)?.sync_all()
        })
        .await?;

        // A discard would undo the preallocation. A second copy of the metadata on the same image
        // protects little, and it slows down every `fsync`, as large tree nodes do.
        let mut mkfs = self.namespace.command("mkfs.btrfs");
        mkfs.args(["--quiet", "--nodiscard", "-m", "single", "-d", "single"]);
        if cfg!(target_arch = "x86_64") {
            mkfs.args(["--nodesize", "4096"]);
        }
        run("creating the file system", mkfs.arg(self.image())).await?;

        self.mount().await?;
        self.create_directory(SNAPSHOTS).await?;
        self.create_directory(BACKUPS).await
    }

    /// Mounts the file system, unless it is mounted.
    pub async fn mount(&self) -> Result<(), OpError> {
        if self.is_mounted().await? {
            return Ok(());
        }
        if !self.exists().await? {
            let image = self.image();
            return Err(refused(format!("{} is missing", image.display())));
        }

        let top = self.namespace.reach(&self.mount_point());
        on_disk("creating the mount point", move || fs::create_dir_all(top)).await?;

        // A container may still have the file system mounted. `loop` then reuses its device, as it
        // must, because two devices on one image would corrupt it.
        let mut mount = self.namespace.command("mount");
        mount.args(["-t", "btrfs", "-o", "loop,noatime,nodiscard"]);
        mount.arg(self.image()).arg(self.mount_point());
        run("mounting the copy", &mut mount).await?;
        Ok(())
    }

    /// Makes the loop device as large as the image.
    async fn resize_device(&self) -> Result<(), OpError> {
        let mut list = self.namespace.command("losetup");
        list.args(["--noheadings", "--output", "NAME", "--associated"]);
        let device = run("finding the loop device", list.arg(self.image())).await?;

        let mut losetup = self.namespace.command("losetup");
        run(
            "growing the loop device",
            losetup.args(["--set-capacity", &device]),
        )
        .await?;
        Ok(())
    }

    /// Unmounts the file system, if it is mounted.
    pub async fn unmount(&self) -> Result<(), OpError> {
        if self.is_mounted().await? {
            let mut umount = self.namespace.command("umount");
            run("unmounting the copy", umount.arg(self.mount_point())).await?;
        }
        Ok(())
    }

    /// Returns true if btrfs has made the file system read-only after an error.
    pub async fn is_read_only(&self) -> Result<bool, OpError> {
        let top = self.agent_path("");
        on_disk("examining a copy", move || {
            let flags = rustix::fs::statvfs(&top)?.f_flag;
            Ok(flags.contains(rustix::fs::StatVfsMountFlags::RDONLY))
        })
        .await
    }

    /// Unmounts and deletes the image.
    pub async fn delete(&self) -> Result<(), OpError> {
        self.unmount().await?;

        let image = self.namespace.reach(&self.image());
        let top = self.namespace.reach(&self.mount_point());
        on_disk("deleting the copy", move || {
            ignore_missing(fs::remove_dir(top))?;
            ignore_missing(fs::remove_file(image))
        })
        .await
    }

    /// Returns the size of the file system's content, and its free space.
    pub async fn measure(&self) -> Result<Usage, OpError> {
        let top = self.agent_path("");
        on_disk("measuring the copy", move || {
            let stats = rustix::fs::statvfs(&top)?;
            Ok(Usage {
                used_bytes: stats.f_blocks.saturating_sub(stats.f_bfree) * stats.f_frsize,
                free_bytes: stats.f_bavail * stats.f_frsize,
            })
        })
        .await
    }

    /// Grows the file system if less than half of its reserve would be left after `bytes` more.
    pub async fn grow(&self, bytes: u64, growth: Growth) -> Result<FreeSpace, OpError> {
        let usage = self.measure().await?;
        let spare = spare_bytes(usage.used_bytes + bytes);
        if usage.free_bytes >= bytes + spare / 2 {
            return Ok(FreeSpace::Enough);
        }

        let wanted = (bytes + spare - usage.free_bytes).next_multiple_of(STEP_BYTES);
        let budget = self.host_budget(growth).await?;
        let added = wanted.min(budget / STEP_BYTES * STEP_BYTES);

        if added > 0 {
            let image = self.namespace.reach(&self.image());
            on_disk("growing the image", move || {
                allocate(&image, image.metadata()?.len() + added)
            })
            .await?;
        }

        // This also completes a growth that a crash has interrupted.
        self.resize_device().await?;
        let mut resize = self.namespace.command("btrfs");
        resize.args(["filesystem", "resize", "max"]);
        run("growing the file system", resize.arg(self.mount_point())).await?;

        let free = self.measure().await?.free_bytes.saturating_sub(bytes);
        Ok(match free {
            ..EXHAUSTED_BYTES => FreeSpace::Exhausted,
            _ if free < spare / 2 => FreeSpace::Low,
            _ => FreeSpace::Enough,
        })
    }

    /// Returns how much of the engine's disk an image may take.
    pub async fn host_budget(&self, growth: Growth) -> Result<u64, OpError> {
        let root = self.namespace.reach(&self.namespace.root);
        let space = on_disk("measuring the disk", move || measure_file_system(&root)).await?;

        Ok(match growth {
            Growth::UntilDiskPressure => space.usable_bytes(),
            Growth::UntilDiskIsFull => space.available_bytes.saturating_sub(STEP_BYTES),
        })
    }

    /// Creates a directory with the mode of a new volume.
    pub async fn create_directory(&self, path: &str) -> Result<(), OpError> {
        let path = self.agent_path(path);
        on_disk("creating a directory in the copy", move || {
            fs::create_dir(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o755))
        })
        .await
    }

    pub async fn remove_directory(&self, path: &str) -> Result<(), OpError> {
        let path = self.agent_path(path);
        on_disk("deleting a volume from the copy", move || {
            ignore_missing(fs::remove_dir_all(path))
        })
        .await
    }

    /// Makes all changes durable.
    pub async fn sync(&self) -> Result<(), OpError> {
        let top = self.agent_path("");
        on_disk("flushing the copy to disk", move || flush(&top)).await
    }

    pub async fn create_subvolume(&self, path: &str) -> Result<(), OpError> {
        self.subvolume(&["create"], &[path]).await
    }

    /// Takes a read-only snapshot. It is durable when this returns.
    pub async fn snapshot(&self, source: &str, path: &str) -> Result<(), OpError> {
        self.subvolume(&["snapshot", "-r"], &[source, path]).await
    }

    /// Takes a writable snapshot. It is durable when this returns.
    pub async fn clone_writable(&self, source: &str, path: &str) -> Result<(), OpError> {
        self.subvolume(&["snapshot"], &[source, path]).await
    }

    /// Deletes a subvolume, if it exists.
    pub async fn delete_subvolume(&self, path: &str) -> Result<(), OpError> {
        if !self.contains(path).await? {
            return Ok(());
        }
        self.subvolume(&["delete"], &[path]).await
    }

    /// Deletes the snapshots that were sent or received, apart from `keep`.
    pub async fn delete_snapshots(&self, keep: Option<SnapshotId>) -> Result<(), OpError> {
        let keep = keep.map(SnapshotId::path);
        for name in self.list(SNAPSHOTS).await? {
            let path = format!("{SNAPSHOTS}/{name}");
            if Some(&path) != keep.as_ref() {
                self.delete_subvolume(&path).await?;
            }
        }
        Ok(())
    }

    /// Returns the names of the entries of a directory.
    pub async fn list(&self, directory: &str) -> Result<Vec<String>, OpError> {
        let path = self.agent_path(directory);
        on_disk("listing a directory of the copy", move || list(&path)).await
    }

    async fn subvolume(&self, arguments: &[&str], paths: &[&str]) -> Result<(), OpError> {
        let mut btrfs = self.namespace.command("btrfs");
        btrfs.arg("subvolume").args(arguments);
        btrfs.args(paths.iter().map(|path| self.engine_path(path)));

        run(&format!("btrfs subvolume {}", arguments[0]), &mut btrfs).await?;
        Ok(())
    }
}

/// Returns the copies whose image is in the engine's data directory.
pub async fn list_images(namespace: &EngineNamespace) -> Result<Vec<CopyId>, OpError> {
    let directory = namespace.reach(&namespace.root.join(COPIES_DIRECTORY));
    let listing = move || {
        if !directory.exists() {
            return Ok(Vec::new());
        }
        list(&directory)
    };

    let names = on_disk("listing the copies", listing).await?;
    let ids = names.iter().filter_map(|name| name.strip_suffix(".img"));
    let ids = ids.filter_map(|id| u64::from_str_radix(id, 16).ok());
    Ok(ids.map(CopyId).collect())
}

fn list(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name().display().to_string());
    }
    Ok(names)
}

/// A measurement of a copy's file system.
pub struct Usage {
    pub used_bytes: u64,
    pub free_bytes: u64,
}

/// Returns the free space that a file system with this much data gets at a growth.
pub fn spare_bytes(used_bytes: u64) -> u64 {
    (used_bytes / 4).clamp(MIN_SPARE_BYTES, MAX_SPARE_BYTES)
}

/// Returns the error for a copy that needs `needed` bytes of a disk that has only `usable`.
pub fn no_space(needed: u64, usable: u64) -> OpError {
    refused(format!(
        "the copy needs {} of disk space, but the node can spare only {}",
        format_size(needed),
        format_size(usable)
    ))
}

/// Extends the file at `path` to `size` with allocated blocks, and makes that durable.
fn allocate(path: &Path, size: u64) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;

    let old_size = file.metadata()?.len();
    let flags = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&file, flags, old_size, size - old_size)?;
    file.sync_all()
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
