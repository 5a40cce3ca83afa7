//! The lock that keeps a second agent out of the data directory.

use super::LOCK;
use super::error::DataDirError;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The directory lock. It is released explicitly on drop, because a child process shares the file
/// descriptor between fork and exec, and would keep it locked.
#[derive(Debug)]
pub(super) struct Lock(pub(super) File);

impl Drop for Lock {
    fn drop(&mut self) {
        // If this fails, the kernel releases the lock when the file is closed.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Locks the directory without waiting, and records this process's id in the lock file.
pub(super) fn take_lock(dir: &Path) -> Result<Lock, DataDirError> {
    let path = dir.join(LOCK);
    let io_error = |error| DataDirError::Io {
        path: path.clone(),
        error,
    };

    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(io_error)?;

    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(Errno::WOULDBLOCK) => {
            return Err(DataDirError::InUse {
                dir: dir.to_owned(),
                pid: read_pid(&file),
            });
        }
        Err(error) => return Err(io_error(error.into())),
    }

    // The pid is used only in error messages. The lock itself is the `flock`.
    if let Err(error) = write_pid(&mut file) {
        tracing::warn!(%error, "cannot write the pid to {}", path.display());
    }

    Ok(Lock(file))
}

fn read_pid(lock_file: &File) -> Option<u32> {
    let mut text = String::new();
    lock_file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

fn write_pid(lock_file: &mut File) -> io::Result<()> {
    lock_file.set_len(0)?;
    writeln!(lock_file, "{}", std::process::id())
}
