//! An archive of a volume in two passes, of which only the second needs its tasks to be stopped.
//!
//! The *pre-copy* writes large files into a temporary directory of the archive. The *final pass*
//! writes the whole tree, with a hard link into that directory for each file that has not changed.
//! The receiver extracts the archive like any other, and then deletes the directory. Renamed and
//! deleted files thus need no handling, and a missing pre-copy makes the extraction fail.
//!
//! A file is unchanged if its inode number, size and change time are. No program can set the change
//! time, but the kernel does not update it for every byte:
//!
//! - A write sets the time when it begins, and the clock is coarse. The pre-copy therefore omits
//!   files that have changed within [`QUIET_TIME`].
//! - A store to a memory mapping sets the time only if its page was clean. The file system must
//!   therefore be flushed first, and must be one that is known to behave in this way.
//! - XFS's `swapext` call does not set it at all. Its user, `xfs_fsr`, swaps only equal content.

#[cfg(all(test, target_os = "linux"))]
mod tests;
mod walk;
mod writer;

use super::{STALL_TIMEOUT, cancelled};
use crate::refused;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tar::EntryType;
use tokio::sync::mpsc;
use tokio::time::timeout;
use walk::{Entry, Walk, error_at};
use writer::ArchiveWriter;

/// How long a file must have been unchanged before the pre-copy.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// The link to a smaller file would cost about as much as the file.
const MIN_FILE_BYTES: u64 = 16 * 1024;
/// The number of files in a pre-copy. It limits the memory to about 40 MB.
const MAX_FILES: usize = 500_000;
/// The setuid and setgid bits. A hard link loses them if the destination runs an earlier release.
const SET_ID_BITS: u32 = 0o6000;
/// ext4's limit for the names of one file. The temporary name is one more.
const MAX_LINKS: u64 = 65_000;
/// The number of entries after which a walk shows that it is not stalled.
const FLUSH_ENTRIES: usize = 100;
/// The magic numbers of ext4, XFS and Btrfs.
const KNOWN_FILE_SYSTEMS: [i128; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// The part that a node has in a pre-copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreCopyRole {
    /// The node reads the volume.
    Source,
    /// The node writes the copy.
    Destination,
}

/// Identifies a file, regardless of its names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        }
    }
}

/// Reveals a change of a file's content or attributes.
#[derive(PartialEq, Eq)]
struct FileVersion {
    change_seconds: i64,
    change_nanoseconds: i64,
    bytes: u64,
}

impl FileVersion {
    fn of(metadata: &Metadata) -> Self {
        Self {
            change_seconds: metadata.ctime(),
            change_nanoseconds: metadata.ctime_nsec(),
            bytes: metadata.len(),
        }
    }
}

/// Whether the change times of a file system reveal a file's next change.
#[derive(Debug, Clone, Copy)]
pub(super) enum ChangeTimes {
    /// They do for each file whose last change was before this time.
    ReliableBefore(SystemTime),
    /// The file system is unknown, so the pre-copy omits every file.
    Unreliable,
}

impl ChangeTimes {
    fn reveal_next_change(self, metadata: &Metadata) -> bool {
        let Self::ReliableBefore(quiet_since) = self else {
            return false;
        };

        let changed = Duration::from_secs(metadata.ctime().unsigned_abs());
        changed < quiet_since.duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

/// The files that the first pass through a volume has sent.
pub struct PreCopy {
    root: PathBuf,
    /// The name of the temporary directory in the archive.
    directory: String,
    files: BTreeMap<FileId, FileVersion>,
}

impl PreCopy {
    /// Writes the first pass through `root`. `change_times` is the result of [`prepare`], and `id`
    /// makes the name of the temporary directory unique.
    ///
    /// Files that cannot be read are left to the final pass, which reports the error if it remains.
    pub(super) fn write(
        root: PathBuf,
        id: u64,
        change_times: ChangeTimes,
        writer: &mut ArchiveWriter,
    ) -> io::Result<Self> {
        let mut pre_copy = Self {
            root,
            directory: directory_name(id),
            files: BTreeMap::new(),
        };
        writer.append_empty(&pre_copy.directory, EntryType::Directory)?;

        let Ok((top, walk)) = Walk::start(&pre_copy.root) else {
            return Ok(pre_copy);
        };
        for (index, entry) in walk.enumerate() {
            show_progress(index, writer)?;

            if let Ok(entry) = entry
                && entry.metadata.dev() == top.metadata.dev()
                && is_worth_copying(&entry.metadata, change_times)
            {
                pre_copy.add(&entry, writer)?;
            }
            if pre_copy.files.len() == MAX_FILES {
                break;
            }
        }

        Ok(pre_copy)
    }

    /// Writes a file to the temporary directory, unless it is already there or cannot be opened.
    fn add(&mut self, entry: &Entry, writer: &mut ArchiveWriter) -> io::Result<()> {
        let id = FileId::of(&entry.metadata);
        if self.files.contains_key(&id) {
            return Ok(());
        }
        let Ok(content) = File::open(entry.pinned_path()) else {
            return Ok(());
        };

        let name = self.name_of(id);
        let appended = writer.append_file(name.as_bytes(), entry, &content);
        if appended.is_err() {
            // An empty entry replaces the damaged one. The final pass writes the file again.
            return writer.append_empty(&name, EntryType::Regular);
        }

        // This version is from before the read, so it also reveals a change during the read.
        self.files.insert(id, FileVersion::of(&entry.metadata));
        Ok(())
    }

    fn name_of(&self, id: FileId) -> String {
        format!("{}/{}-{}", self.directory, id.device, id.inode)
    }

    /// Writes the final pass and the end of the archive. No container may use the volume.
    pub(super) fn finish(mut self, writer: &mut ArchiveWriter) -> io::Result<()> {
        self.discard_changed_files(writer)?;

        let (top, walk) = Walk::start(&self.root)?;
        writer.append_special(b"./", &top)?;

        let mut first_names = BTreeMap::new();
        for (index, entry) in walk.enumerate() {
            show_progress(index, writer)?;

            let entry = entry?;
            let written = self.append_final(&entry, &mut first_names, writer);
            written.map_err(error_at(&entry.path))?;
        }

        writer.append_end();
        Ok(())
    }

    /// Empties all copies, so that the engine's archive can follow instead of the final pass.
    pub(super) fn discard(self, writer: &mut ArchiveWriter) -> io::Result<()> {
        for id in self.files.keys() {
            writer.append_empty(&self.name_of(*id), EntryType::Regular)?;
        }
        Ok(())
    }

    /// Empties the outdated copies, so that the receiver needs no space for two versions of a file.
    fn discard_changed_files(&mut self, writer: &mut ArchiveWriter) -> io::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }

        // Each copy counts as outdated until the walk finds its file unchanged.
        let mut outdated = std::mem::take(&mut self.files);
        let (_, walk) = Walk::start(&self.root)?;
        for (index, entry) in walk.enumerate() {
            show_progress(index, writer)?;

            let metadata = entry?.metadata;
            let id = FileId::of(&metadata);
            let version = FileVersion::of(&metadata);
            if outdated.get(&id) == Some(&version) {
                outdated.remove(&id);
                self.files.insert(id, version);
            }
        }

        for id in outdated.into_keys() {
            writer.append_empty(&self.name_of(id), EntryType::Regular)?;
        }
        Ok(())
    }

    /// Writes one entry of the final pass. `first_names` has the earlier files with several names.
    fn append_final(
        &self,
        entry: &Entry,
        first_names: &mut BTreeMap<FileId, Vec<u8>>,
        writer: &mut ArchiveWriter,
    ) -> io::Result<()> {
        let metadata = &entry.metadata;
        let name = entry.path.as_os_str().as_bytes();
        let id = FileId::of(metadata);

        if metadata.file_type().is_socket() {
            return Ok(());
        }
        if self.files.contains_key(&id) {
            return writer.append_hard_link(name, entry, self.name_of(id).as_bytes());
        }
        if let Some(first_name) = first_names.get(&id) {
            return writer.append_hard_link(name, entry, first_name);
        }

        if !metadata.is_dir() && metadata.nlink() > 1 {
            first_names.insert(id, name.to_vec());
        }

        if metadata.is_file() {
            writer.append_file(name, entry, &File::open(entry.pinned_path())?)
        } else {
            writer.append_special(name, entry)
        }
    }
}

/// Returns whether the change times in `directory` are known to reveal every change.
pub(super) fn has_known_file_system(directory: &Path) -> bool {
    rustix::fs::statfs(directory)
        .is_ok_and(|found| KNOWN_FILE_SYSTEMS.contains(&found.f_type.into()))
}

/// Flushes the file system of `root`, and returns for which files the change time can be trusted.
pub(super) fn prepare(root: &Path) -> io::Result<ChangeTimes> {
    if !has_known_file_system(root) {
        return Ok(ChangeTimes::Unreliable);
    }

    let quiet_since = SystemTime::now() - QUIET_TIME;
    super::flush(root)?;
    Ok(ChangeTimes::ReliableBefore(quiet_since))
}

/// Returns whether the pre-copy of a file is safe and saves time.
fn is_worth_copying(metadata: &Metadata, change_times: ChangeTimes) -> bool {
    if !metadata.is_file() || metadata.len() < MIN_FILE_BYTES {
        return false;
    }

    // These files cannot arrive as hard links.
    if metadata.mode() & SET_ID_BITS != 0 || metadata.nlink() >= MAX_LINKS {
        return false;
    }

    change_times.reveal_next_change(metadata)
}

/// Flushes `writer` at regular numbers of `entries`, so that a long walk is not taken for a stall.
fn show_progress(entries: usize, writer: &mut ArchiveWriter) -> io::Result<()> {
    if entries.is_multiple_of(FLUSH_ENTRIES) {
        writer.flush()?;
    }
    Ok(())
}

fn directory_name(id: u64) -> String {
    format!(".peer-pre-copy-{id}")
}

/// Deletes the temporary directory of the pre-copy `id` from the extracted archive in `root`.
pub(super) fn remove_directory(root: &Path, id: u64) -> io::Result<()> {
    let top = File::open(root)?;
    let modified = top.metadata()?.modified()?;

    fs::remove_dir_all(root.join(directory_name(id)))?;
    top.set_modified(modified)
}

/// Runs `pass` in another thread, and sends what it writes to `out`. Fails if the disk stalls.
pub(super) async fn run<T: Send + 'static>(
    out: mpsc::Sender<Bytes>,
    pass: impl FnOnce(&mut ArchiveWriter) -> io::Result<T> + Send + 'static,
) -> Result<T, OpError> {
    let (sender, mut parts) = mpsc::channel(1);
    let writing = tokio::task::spawn_blocking(move || {
        let mut writer = ArchiveWriter::new(sender);
        let result = pass(&mut writer)?;
        writer.flush().map(|()| result)
    });

    let stalled = |_| OpError::TimedOut("reading the files of the volume".to_owned());
    while let Some(part) = timeout(STALL_TIMEOUT, parts.recv())
        .await
        .map_err(stalled)?
    {
        out.send(part).await.map_err(|_| cancelled())?;
    }

    let written = writing.await.map_err(refused)?;
    written.map_err(|error| refused(format!("cannot read the volume: {error}")))
}
