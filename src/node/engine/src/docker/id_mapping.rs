//! The mapping from the user and group ids in containers to those of the node.
//!
//! With `userns-remap`, a file that the agent mounts must belong to the mapped ids. A container
//! otherwise sees the owner 65534, and even its root cannot read a private file. Like Swarm, the
//! agent adds the ids of the container's root.

use bollard::models::SystemInfo;
use std::io;
use std::path::Path;

/// The owner of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileOwner {
    pub uid: u32,
    pub gid: u32,
}

/// How an engine maps the ids of its containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum IdMapping {
    /// Containers use the node's ids.
    #[default]
    Identity,
    /// A container's root has these ids on the node.
    Shifted(FileOwner),
    /// The engine remaps the ids, but does not show how.
    Unknown,
}

impl IdMapping {
    /// Returns the mapping of the engine that reported `info`.
    pub fn of(info: &SystemInfo) -> Self {
        let mut options = info.security_options.iter().flatten();
        if !options.any(|option| option == "name=userns") {
            return Self::Identity;
        }

        let root = info.docker_root_dir.as_deref().and_then(remapped_root);
        root.map_or(Self::Unknown, Self::Shifted)
    }

    /// Returns the ids on the node that a container sees as `owner`.
    pub fn to_node(self, owner: FileOwner) -> io::Result<FileOwner> {
        let root = match self {
            Self::Identity => return Ok(owner),
            Self::Shifted(root) => root,
            Self::Unknown => {
                return Err(io::Error::other(
                    "the engine uses userns-remap, but its root directory does not end in UID.GID",
                ));
            }
        };

        let uid = root.uid.checked_add(owner.uid);
        let gid = root.gid.checked_add(owner.gid);
        match (uid, gid) {
            (Some(uid), Some(gid)) => Ok(FileOwner { uid, gid }),
            _ => Err(io::Error::other(
                "the id is too large for the engine's userns-remap",
            )),
        }
    }
}

/// Parses the ids in the engine's directory, such as `/var/lib/docker/100000.100000`.
fn remapped_root(dir: &str) -> Option<FileOwner> {
    let (uid, gid) = Path::new(dir).file_name()?.to_str()?.split_once('.')?;
    Some(FileOwner {
        uid: uid.parse().ok()?,
        gid: gid.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMAPPED_DIR: &str = "/var/lib/docker/100000.200000";
    const OWNER: FileOwner = FileOwner { uid: 0, gid: 33 };

    fn mapping(option: &str, dir: &str) -> IdMapping {
        IdMapping::of(&SystemInfo {
            security_options: Some(vec![option.to_owned()]),
            docker_root_dir: Some(dir.to_owned()),
            ..Default::default()
        })
    }

    #[test]
    fn owner_is_shifted_only_with_userns_remap() {
        let shifted = mapping("name=userns", REMAPPED_DIR).to_node(OWNER).unwrap();
        assert_eq!((shifted.uid, shifted.gid), (100_000, 200_033));

        let unchanged = mapping("name=apparmor", REMAPPED_DIR).to_node(OWNER);
        assert_eq!(unchanged.unwrap(), OWNER);
    }

    #[test]
    fn owner_that_cannot_be_mapped_is_refused() {
        let unknown = mapping("name=userns", "/var/lib/docker");
        assert!(unknown.to_node(OWNER).is_err());

        let large = FileOwner {
            uid: u32::MAX,
            gid: 0,
        };
        assert!(mapping("name=userns", REMAPPED_DIR).to_node(large).is_err());
    }
}
