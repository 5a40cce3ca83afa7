//! The archive of a directory tree, which the agent writes from the files themselves.
//!
//! Unlike the engine's archive, it has the files' ACLs, extended attributes and holes.

#[cfg(all(test, target_os = "linux"))]
pub(super) mod tests;
mod walk;
mod writer;

pub(super) use walk::{Entry, Walk};
pub(super) use writer::ArchiveWriter;

use super::{Activity, STALL_TIMEOUT, cancelled};
use crate::refused;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use tar::EntryType;
use tokio::sync::mpsc;
use tokio::time::timeout;
use walk::error_at;

/// The number of entries after which a walk shows that it is not stalled.
const FLUSH_ENTRIES: usize = 100;

/// Identifies a file, regardless of its names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId {
    pub device: u64,
    pub inode: u64,
}

impl FileId {
    pub fn of(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        }
    }
}

/// Writes the directory `root`, and the end of the archive. `earlier_name` returns the name of a
/// file that the archive already has, for which a hard link is enough.
pub(super) fn write_directory(
    root: &Path,
    activity: Activity,
    earlier_name: impl Fn(FileId) -> Option<String>,
    writer: &mut ArchiveWriter,
) -> io::Result<()> {
    let (top, walk) = Walk::start(root)?;
    writer.append_special(b"./", &top)?;

    let mut first_names = BTreeMap::new();
    for (index, entry) in walk.enumerate() {
        show_progress(index, writer)?;

        let entry = match entry {
            // A task has deleted the file since the walk has read its name.
            Err(error) if error.kind() == ErrorKind::NotFound && activity == Activity::InUse => {
                continue;
            }
            entry => entry?,
        };

        let name = entry.path.as_os_str().as_bytes();
        let written = match earlier_name(FileId::of(&entry.metadata)) {
            Some(target) => writer.append_hard_link(name, &entry, target.as_bytes()),
            None => append(name, &entry, &mut first_names, writer),
        };
        written.map_err(error_at(&entry.path))?;
    }

    writer.append_end();
    Ok(())
}

/// Writes the archive of a directory whose only entry is the file at `path`, as `name`.
pub(super) fn write_file(path: &Path, name: &str, writer: &mut ArchiveWriter) -> io::Result<()> {
    writer.append_empty("./", EntryType::Directory)?;
    append(
        name.as_bytes(),
        &Entry::top(path)?,
        &mut BTreeMap::new(),
        writer,
    )?;

    writer.append_end();
    Ok(())
}

/// Writes one entry as `name`. `first_names` has the earlier files with several names.
fn append(
    name: &[u8],
    entry: &Entry,
    first_names: &mut BTreeMap<FileId, Vec<u8>>,
    writer: &mut ArchiveWriter,
) -> io::Result<()> {
    let metadata = &entry.metadata;
    if metadata.file_type().is_socket() {
        return Ok(());
    }

    if !metadata.is_dir() && metadata.nlink() > 1 {
        let id = FileId::of(metadata);
        if let Some(first_name) = first_names.get(&id) {
            return writer.append_hard_link(name, entry, first_name);
        }
        first_names.insert(id, name.to_vec());
    }

    if metadata.is_file() {
        writer.append_file(name, entry, &File::open(entry.pinned_path())?)
    } else {
        writer.append_special(name, entry)
    }
}

/// Flushes `writer` at regular numbers of `entries`, so that a long walk is not taken for a stall.
pub(super) fn show_progress(entries: usize, writer: &mut ArchiveWriter) -> io::Result<()> {
    if entries.is_multiple_of(FLUSH_ENTRIES) {
        writer.flush()?;
    }
    Ok(())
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
