//! Errors of the data directory.

use super::{IDENTITY, VERSION};
use peer_crypto::UnlockError;
use std::io;
use std::path::PathBuf;

/// An error from accessing the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O operation failed.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// Another agent holds the lock.
    #[error(
        "{} is in use by another agent{}",
        dir.display(),
        pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The other agent's process id, if the lock file records it.
        pid: Option<u32>,
    },
    /// A file has invalid contents. It was not modified.
    #[error("{}: {reason}; it was not modified", path.display())]
    Corrupt {
        /// The invalid file.
        path: PathBuf,
        /// The problem that was detected.
        reason: String,
    },
    /// The identity file was written by a newer build.
    #[error(
        "{} has version {found}, but this build reads only version {VERSION}: \
         upgrade peer on this node",
        path.display()
    )]
    NewerVersion {
        /// The identity file.
        path: PathBuf,
        /// The file's format version.
        found: u64,
    },
    /// The identity file has an old format that this build no longer reads.
    #[error(
        "{} has version {found}, which is older than this build reads ({VERSION}): \
         use the peer version that wrote it, or start with an empty directory",
        path.display()
    )]
    OlderVersion {
        /// The identity file.
        path: PathBuf,
        /// The file's format version.
        found: u64,
    },
    /// The identity file exists, but the keys are missing.
    #[error(
        "{} is missing, but {IDENTITY} exists: restore it, or start with an empty directory",
        path.display()
    )]
    Missing {
        /// The missing file.
        path: PathBuf,
    },
    /// The keys are encrypted, and no unlock key was given.
    #[error("{} is encrypted, and needs the unlock key", path.display())]
    Locked {
        /// The key file.
        path: PathBuf,
    },
    /// The unlock key does not decrypt the keys.
    #[error(transparent)]
    Unlock(#[from] UnlockError),
    /// The node has left its cluster, and the operator has not allowed a new membership.
    #[error(
        "this node has left its cluster or was removed, and its keys and state were erased: \
         to create or join a cluster, delete {} and start the agent again",
        marker.display()
    )]
    Left {
        /// The file that records this.
        marker: PathBuf,
    },
    /// The state file exists, but the identity file is missing.
    #[error(
        "{} holds a node's state, but {IDENTITY} is missing: restore it, \
         or start with an empty directory",
        dir.display()
    )]
    LostIdentity {
        /// The data directory.
        dir: PathBuf,
    },
}
