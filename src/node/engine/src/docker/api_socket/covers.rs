//! Mounts that cover the sockets with full access in a directory that is mounted with `ro`.
//!
//! The kernel removes a mount when its mount point is deleted. An agent creates its socket again at
//! each start, and an engine with `live-restore` can do so while its containers run. The directory of
//! such a *renewed* socket is therefore covered whole, by a tmpfs that has only the read-only socket.

use bollard::models::{Mount, MountTmpfsOptions, MountType};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The size of the tmpfs over a directory. It holds only mount points.
const TMPFS_BYTES: i64 = 4096;

/// The paths in a container that need a cover.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Covers {
    /// Each gets the read-only socket.
    sockets: BTreeSet<PathBuf>,
    /// Each gets a tmpfs.
    directories: BTreeSet<PathBuf>,
}

impl Covers {
    /// Returns the covers for those `sockets` that a read-only directory among `mounts` shows.
    /// `renewed` are some of the `sockets`.
    pub(super) fn find(mounts: &[Mount], sockets: &[&Path], renewed: &[&Path]) -> Self {
        let renewed = BTreeSet::from_iter(renewed.iter().flat_map(fs::canonicalize));

        let mut covers = Self::default();
        for socket in sockets.iter().flat_map(fs::canonicalize) {
            for mount in mounts {
                let Some(path) = path_in_container(&socket, mount) else {
                    continue;
                };
                if is_hidden(&path, mount, mounts) {
                    continue;
                }

                if renewed.contains(&socket) {
                    covers.directories.extend(path.parent().map(Path::to_owned));
                }
                covers.sockets.insert(path);
            }
        }
        covers
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    /// Adds the covers to `mounts`. `socket` is the container's read-only socket on the node.
    pub(super) fn add_to(self, mounts: &mut Vec<Mount>, socket: &Path) {
        for directory in self.directories {
            // The task may mount exactly that directory.
            mounts.retain(|mount| target_of(mount) != directory);
            mounts.push(Mount {
                typ: Some(MountType::TMPFS),
                target: Some(directory.display().to_string()),
                tmpfs_options: Some(MountTmpfsOptions {
                    size_bytes: Some(TMPFS_BYTES),
                    ..Default::default()
                }),
                ..Default::default()
            });
        }

        for path in self.sockets {
            mounts.push(Mount {
                typ: Some(MountType::BIND),
                source: Some(socket.display().to_string()),
                target: Some(path.display().to_string()),
                read_only: Some(true),
                ..Default::default()
            });
        }
    }
}

fn target_of(mount: &Mount) -> &Path {
    Path::new(mount.target.as_deref().unwrap_or_default())
}

/// Returns where `mount` shows the canonical path `socket`, if it is a read-only directory with it.
fn path_in_container(socket: &Path, mount: &Mount) -> Option<PathBuf> {
    if mount.typ != Some(MountType::BIND) || mount.read_only != Some(true) {
        return None;
    }

    let source = fs::canonicalize(mount.source.as_ref()?).ok()?;
    let below = socket.strip_prefix(&source).ok()?;
    if socket == source {
        return None;
    }

    // Such a mount lacks the other file systems below its source.
    let options = mount.bind_options.as_ref();
    let is_flat = options.is_some_and(|options| options.non_recursive == Some(true));
    if is_flat && fs::metadata(&source).ok()?.dev() != fs::metadata(socket).ok()?.dev() {
        return None;
    }

    Some(target_of(mount).join(below))
}

/// Returns true if another of `mounts` lies over the `path` that `mount` provides.
fn is_hidden(path: &Path, mount: &Mount, mounts: &[Mount]) -> bool {
    let outer = target_of(mount);
    mounts
        .iter()
        .map(target_of)
        .any(|other| other != outer && other.starts_with(outer) && path.starts_with(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(source: &Path, target: &str, read_only: bool) -> Mount {
        Mount {
            typ: Some(MountType::BIND),
            source: Some(source.display().to_string()),
            target: Some(target.to_owned()),
            read_only: Some(read_only),
            ..Default::default()
        }
    }

    #[test]
    fn sockets_in_a_read_only_directory_are_covered() {
        let root = tempfile::tempdir().unwrap();
        let run = root.path().canonicalize().unwrap();
        let agent_directory = run.join("peer");
        let engine = run.join("docker.sock");
        let agent = agent_directory.join("peer.sock");
        fs::create_dir(&agent_directory).unwrap();
        fs::write(&engine, "").unwrap();
        fs::write(&agent, "").unwrap();

        let targets = |mut mounts: Vec<Mount>| {
            let covers = Covers::find(&mounts, &[&engine, &agent], &[&agent]);
            covers.add_to(&mut mounts, Path::new("/socket"));
            let targets = mounts.into_iter().filter_map(|mount| mount.target);
            Vec::from_iter(targets).join(" ")
        };

        assert_eq!(
            targets(vec![bind(&run, "/r", true)]),
            "/r /r/peer /r/docker.sock /r/peer/peer.sock"
        );
        assert_eq!(
            targets(vec![bind(&agent_directory, "/p/", true)]),
            "/p /p/peer.sock"
        );
        assert_eq!(targets(vec![bind(&run, "/r", false)]), "/r");

        // The second mount is redirected, and two mounts cannot have one target.
        let socket = bind(&engine, "/r/docker.sock", true);
        assert_eq!(
            targets(vec![bind(&run, "/r", true), socket]),
            "/r /r/docker.sock /r/peer /r/peer/peer.sock"
        );
    }
}
