//! Replacement of a bind-mounted file inside running containers.
//!
//! A bind mount refers to an inode, so a container keeps the old file after the node has replaced
//! it. The kernel lists such a mount under its old path, followed by `//deleted`. This module finds
//! those mounts in every mount namespace. It does not use the engine's process ids, which can
//! belong to another pid namespace, and can be reused.
//!
//! Only a namespace that had the old file receives the new one. Mount points are resolved inside
//! that namespace, so a container's symbolic links cannot lead to the node's files.

#[cfg(target_os = "linux")]
mod linux;

use std::io;
use std::path::PathBuf;

/// Mounts each of `files` wherever an earlier file with the same path is mounted, and returns a
/// result for each. It needs root and Linux 5.2.
#[cfg(target_os = "linux")]
pub(super) fn replace_mounts(files: &[PathBuf]) -> Vec<io::Result<()>> {
    let stale_mounts = linux::find_stale_mounts();
    files
        .iter()
        .map(|file| linux::replace(file, &stale_mounts))
        .collect()
}

/// Fails for each of `files`, because other systems have no mount namespaces.
#[cfg(not(target_os = "linux"))]
pub(super) fn replace_mounts(files: &[PathBuf]) -> Vec<io::Result<()>> {
    files
        .iter()
        .map(|_| Err(io::ErrorKind::Unsupported.into()))
        .collect()
}

/// Returns the mount points that a process sees. `process` is its name in `/proc`.
#[cfg(target_os = "linux")]
pub(super) fn mount_points(process: &str) -> io::Result<Vec<PathBuf>> {
    linux::mount_points(process)
}

/// Fails, because other systems have no mount namespaces.
#[cfg(not(target_os = "linux"))]
pub(super) fn mount_points(_process: &str) -> io::Result<Vec<PathBuf>> {
    Err(io::ErrorKind::Unsupported.into())
}
