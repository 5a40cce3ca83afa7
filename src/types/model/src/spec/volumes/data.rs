//! The data that a service mounts, by the place where it is kept.
//!
//! Two mounts can reach the same files under different names: nested host directories, or volumes
//! whose options name one directory or one export. The rules about owners, second writers and
//! replaced mounts therefore compare [`MountedData`], and not the sources of mounts.

use super::storage::Storage;
use crate::ids::PublicId;
use crate::spec::{Mode, Mount, MountKind, ServiceSpec};
use crate::tasks::Slot;
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_volume, clean_path, directory_of};
use std::fmt;
use std::path::{Path, PathBuf};

/// The directory in which Docker keeps its local volumes by default.
const ENGINE_VOLUMES: &str = "/var/lib/docker/volumes";

/// The data of one mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedData {
    /// The name of the volume. A host directory and an anonymous volume have a derived one.
    pub name: String,
    /// The path in the container.
    pub target: String,
    /// Where the files are.
    pub location: Location,
    /// What the service does with them.
    pub usage: Usage,
    /// True if every node can reach the files.
    pub is_remote: bool,
}

/// What a service does with mounted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// The mount is read-only.
    Reads,
    /// The service writes, but it or the volume is labelled as stateless.
    Discards,
    /// The service writes, and its next task must find the files.
    Stores,
}

/// A directory or a file, independent of the name under which a service mounts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    root: Root,
    /// An absolute path within `root`.
    path: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Root {
    /// The file system of the task's node.
    Host,
    /// The volume with this name.
    Volume(String),
    /// The file server with this address.
    Server(String),
}

impl Location {
    /// Returns the location of the volume or host directory with this name.
    pub fn of_volume(name: &str) -> Self {
        match directory_of(name) {
            Some(path) => Self::on_host(&path),
            None => Self::new(Root::Volume(name.to_owned()), "/"),
        }
    }

    fn new(root: Root, path: &str) -> Self {
        let path = clean_path(path).into();
        Self { root, path }
    }

    fn on_host(path: &str) -> Self {
        let path = clean_path(path);
        let in_volumes = path.strip_prefix(ENGINE_VOLUMES);

        match in_volumes.and_then(|rest| rest.strip_prefix('/')?.split_once("/_data")) {
            Some((volume, rest)) => Self::new(Root::Volume(volume.to_owned()), rest),
            None => Self::new(Root::Host, &path),
        }
    }

    /// Returns true for a path of a node. The same path on another node has unrelated files.
    pub fn is_on_host(&self) -> bool {
        self.root == Root::Host
    }

    /// Returns true if the locations are equal, or if one contains the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.root == other.root
            && (self.path.starts_with(&other.path) || other.path.starts_with(&self.path))
    }
}

impl MountedData {
    /// Returns true if a write through one of the mounts can change the files of the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.name == other.name || self.location.overlaps(&other.location)
    }
}

/// Names the data as the user's file does: `volume shop_db`, or `/srv/pg`.
impl fmt::Display for MountedData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match directory_of(&self.name) {
            Some(path) => f.write_str(&path),
            None => write!(f, "volume {}", self.name),
        }
    }
}

impl Mount {
    /// Returns the location of this mount's files. `name` is that of its volume.
    fn location(&self, name: &str) -> Location {
        let device = self.volume_option("/DriverConfig/Options/device");
        let is_remote = self.storage() == Storage::Remote;

        let mut location = match device.filter(|device| device.contains('/')) {
            Some(device) if is_remote => self.location_on_server(device),
            Some(device) => Location::on_host(device),
            None => Location::of_volume(name),
        };
        if let Some(subpath) = self.volume_option("/Subpath") {
            location
                .path
                .push(clean_path(subpath).trim_start_matches('/'));
        }
        location
    }

    /// `device` is `:/export` or `SERVER:/export` for NFS, and `//SERVER/share` for CIFS.
    fn location_on_server(&self, device: &str) -> Location {
        let (server, path) = device.rsplit_once(':').unwrap_or(("", device));

        let options = self.volume_option("/DriverConfig/Options/o");
        let mut options = options.unwrap_or_default().split(',');
        let address = options.find_map(|option| option.strip_prefix("addr="));

        Location::new(Root::Server(address.unwrap_or(server).to_owned()), path)
    }
}

impl ServiceSpec {
    /// Iterates over the volumes and host directories of the first replica.
    pub fn mounted_data(&self) -> impl Iterator<Item = MountedData> {
        let mounts = self.task.container.mounts.iter();
        mounts.filter_map(|mount| self.data_of(mount))
    }

    /// Returns the volumes and host directories to which the first replica can write.
    pub fn written_data(&self) -> Vec<MountedData> {
        let data = self.mounted_data();
        data.filter(|data| data.usage != Usage::Reads).collect()
    }

    /// Returns data of this service to which `other` can write too, if it matters to one of them.
    pub fn common_data(&self, other: &Self) -> Option<MountedData> {
        let other_data = other.written_data();

        self.written_data().into_iter().find(|own| {
            let mut common = other_data.iter().filter(|other| own.overlaps(other));
            common.any(|other| [own.usage, other.usage].contains(&Usage::Stores))
        })
    }

    /// Returns data to which this service and `other` keep writing at the same time, unless one of
    /// them has [`super::SHARED_LABEL`]. A service that ends by itself does not count.
    pub fn second_writer(&self, other: &Self) -> Option<MountedData> {
        let is_lone_server = |spec: &Self| {
            let is_server =
                matches!(spec.mode, Mode::Replicated(_)) && !spec.task.restart.never_restarts();
            is_server && !spec.shares_volumes()
        };
        if !is_lone_server(self) || !is_lone_server(other) {
            return None;
        }

        self.common_data(other)
    }

    /// Returns the data that the first replica finds at `path`. The result's location is that of
    /// `path`, and its target is that of the mount which contains it.
    pub fn data_at(&self, path: &str, bindings: &dyn Bindings) -> Option<MountedData> {
        let path = PathBuf::from(clean_path(path));

        for target in path.ancestors().filter_map(Path::to_str) {
            let mut mounts = self.task.container.mounts.iter();
            let mut data = match mounts.find(|mount| mount.is_at(target)) {
                Some(mount) => self.data_of(mount)?,
                None if self.has_bound_volume_at(target, bindings) => self.anonymous_data(target),
                None => continue,
            };

            data.location.path.extend(path.strip_prefix(target).ok()?);
            return Some(data);
        }
        None
    }

    fn has_bound_volume_at(&self, target: &str, bindings: &dyn Bindings) -> bool {
        self.keeps_anonymous_volumes() && bindings.is_bound(&anonymous_volume(&self.name, target))
    }

    /// Returns the data of the anonymous volume at `target`.
    pub fn anonymous_data(&self, target: &str) -> MountedData {
        let name = anonymous_volume(&self.name, target);
        let usage = if self.keeps_anonymous_volumes() {
            Usage::Stores
        } else {
            Usage::Discards
        };

        MountedData {
            location: Location::of_volume(&name),
            name,
            target: clean_path(target),
            usage,
            is_remote: false,
        }
    }

    /// Returns `None` for a mount without lasting files, such as a tmpfs, a socket or sent content.
    fn data_of(&self, mount: &Mount) -> Option<MountedData> {
        if mount.is_anonymous_data() {
            return Some(self.anonymous_data(&mount.target));
        }

        let is_tmpfs_volume = mount.kind == MountKind::Volume && mount.file_system() == "tmpfs";
        if is_tmpfs_volume || mount.content().is_some() {
            return None;
        }
        // No other service or task can name these.
        if mount.is_per_task() || mount.source_uses(".Service.ID") {
            return None;
        }

        let source = mount.source.as_deref()?;
        let source = self.expand_for_slot(source, PublicId::from_u128(0), Slot::Replica(1))?;
        let name = mount.volume_name_for(&source)?;

        let usage = if mount.read_only {
            Usage::Reads
        } else if self.is_labelled_stateless() || mount.storage() == Storage::Disposable {
            Usage::Discards
        } else {
            Usage::Stores
        };
        Some(MountedData {
            location: mount.location(&name),
            name,
            target: clean_path(&mount.target),
            usage,
            is_remote: mount.storage() == Storage::Remote,
        })
    }
}
