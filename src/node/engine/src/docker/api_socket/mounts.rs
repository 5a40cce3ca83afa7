//! Searches for the bind mounts that give a container access to a socket.

use crate::docker::refused;
use bollard::models::{Mount, MountType};
use peer_model::engine::OpError;
use peer_model::spec::DOCKER_SOCKET_LABEL;
use std::fs;
use std::path::Path;

/// Fails if a bind mount is a directory that contains one of `sockets`. Such a mount cannot be
/// redirected, so it would give a read-only task full access.
pub(super) async fn check_no_mount_contains(
    mounts: &[Mount],
    sockets: &[&Path],
) -> Result<(), OpError> {
    for mount in mounts {
        if mount.typ == Some(MountType::BIND)
            && let Some(source) = &mount.source
            && contains_one_of(Path::new(source), sockets).await
        {
            return Err(refused(format!(
                "the mount of {source} contains a socket with full access, but \
                 {DOCKER_SOCKET_LABEL} is read-only: mount only the socket, or remove the label"
            )));
        }
    }
    Ok(())
}

/// Returns true if `mounts` reach one of `sockets`, and do so only with `ro`. The kernel ignores that
/// option for a socket. A mount of the socket itself takes precedence over one of its directory.
pub(super) async fn is_reached_read_only(mounts: &[Mount], sockets: &[&Path]) -> bool {
    let mut direct = Vec::new();
    let mut directories = Vec::new();
    for mount in mounts {
        let (Some(MountType::BIND), Some(source)) = (mount.typ, &mount.source) else {
            continue;
        };

        if is_one_of(Path::new(source), sockets).await {
            direct.push(mount);
        } else if contains_one_of(Path::new(source), sockets).await {
            directories.push(mount);
        }
    }

    let deciding = if direct.is_empty() {
        directories
    } else {
        direct
    };
    !deciding.is_empty() && deciding.iter().all(|mount| mount.read_only == Some(true))
}

/// Returns the sources of the bind mounts that name one of `sockets`.
pub(super) async fn sources_naming<'a>(
    mounts: &'a mut [Mount],
    sockets: &[&Path],
) -> Vec<&'a mut String> {
    let mut sources = Vec::new();
    for mount in mounts {
        if mount.typ == Some(MountType::BIND)
            && let Some(source) = &mut mount.source
            && is_one_of(Path::new(source), sockets).await
        {
            sources.push(source);
        }
    }
    sources
}

/// Returns true if `source` names one of `paths`, literally or through symbolic links.
pub(super) async fn is_one_of(source: &Path, paths: &[&Path]) -> bool {
    // Paths are compared by component, which ignores redundant slashes.
    if paths.contains(&source) {
        return true;
    }

    let Ok(source) = tokio::fs::canonicalize(source).await else {
        return false;
    };
    paths
        .iter()
        .any(|path| fs::canonicalize(path).is_ok_and(|path| path == source))
}

/// Returns true if the directory `source` contains one of `paths`, at any depth.
pub(super) async fn contains_one_of(source: &Path, paths: &[&Path]) -> bool {
    let Ok(source) = tokio::fs::canonicalize(source).await else {
        return false;
    };
    paths.iter().any(|path| {
        fs::canonicalize(path).is_ok_and(|path| path != source && path.starts_with(&source))
    })
}
