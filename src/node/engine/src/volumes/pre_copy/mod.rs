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

use super::tree::{self, ArchiveWriter, Entry, FileId, Walk, show_progress};
use super::{Activity, remove_temporary_directory};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tar::EntryType;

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

        let pre_copied = |id| self.files.contains_key(&id).then(|| self.name_of(id));
        tree::write_directory(&self.root, Activity::Stopped, pre_copied, writer)
    }

    /// Empties all copies, so that a whole archive can follow instead of the final pass.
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

fn directory_name(id: u64) -> String {
    format!(".peer-pre-copy-{id}")
}

/// Deletes the temporary directory of the pre-copy `id` from the extracted archive in `root`.
pub(super) fn remove_directory(root: &Path, id: u64) -> io::Result<()> {
    remove_temporary_directory(root, &directory_name(id))
}
