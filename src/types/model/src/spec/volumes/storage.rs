//! Classification of one mount by the place where its content is kept.

use super::STATELESS_LABEL;
use crate::spec::{Mount, MountKind};
use crate::volumes::is_valid_volume_name;
use crate::volumes::names::{belongs_to_machine, clean_path, directory_volume, is_socket};
use serde_json::Value;

/// File system types of the local driver whose data every node can reach.
const SHARED_FILE_SYSTEMS: [&str; 8] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "lustre",
    "9p",
];

/// Template fields whose value differs between the successive tasks of a slot.
const PER_TASK_FIELDS: [&str; 3] = [".Node", ".Task.ID", ".Task.Name"];

/// Where the content of a mount is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    /// The content need not outlive the container, or there is none, as in a socket.
    Disposable,
    /// A device, or one of the machine's own files.
    Machine,
    /// A volume without a name.
    Anonymous,
    /// A named volume or a host directory, whose data is only on one node.
    Local,
    /// A volume whose data every node can reach.
    Remote,
}

impl Mount {
    pub(super) fn storage(&self) -> Storage {
        match (self.kind, &self.source) {
            (MountKind::Tmpfs, _) | (MountKind::Bind, None) => Storage::Disposable,
            (MountKind::Bind, Some(path)) if is_socket(path) => Storage::Disposable,
            (MountKind::Bind, Some(path)) if belongs_to_machine(path) => Storage::Machine,
            (MountKind::Bind, Some(_)) => Storage::Local,
            (MountKind::Volume, _) if self.is_disposable_volume() => Storage::Disposable,
            (MountKind::Volume, None) => Storage::Anonymous,
            (MountKind::Volume, Some(_)) if self.is_remote_volume() => Storage::Remote,
            (MountKind::Volume, Some(_)) => Storage::Local,
        }
    }

    fn is_disposable_volume(&self) -> bool {
        self.stateless_label() == Some("true") || self.file_system() == "tmpfs"
    }

    /// Returns true if the volume uses a plugin or a network file system.
    fn is_remote_volume(&self) -> bool {
        let driver = self.volume_option("/DriverConfig/Name");
        let uses_plugin = driver.is_some_and(|name| !["", "local"].contains(&name));

        let mount_options = self.volume_option("/DriverConfig/Options/o");
        let names_server = mount_options.is_some_and(|options| options.contains("addr="));

        uses_plugin || names_server || SHARED_FILE_SYSTEMS.contains(&self.file_system())
    }

    pub(super) fn writes_to(&self, storage: Storage) -> bool {
        !self.read_only && self.storage() == storage
    }

    /// Returns true if the source has a template with this field.
    pub(super) fn source_uses(&self, field: &str) -> bool {
        let source = self.source.as_deref().unwrap_or_default();
        source.contains("{{") && source.contains(field)
    }

    /// Returns true if the source differs for every task or node, so it identifies no lasting data.
    pub(super) fn is_per_task(&self) -> bool {
        PER_TASK_FIELDS.iter().any(|field| self.source_uses(field))
    }

    /// Returns true if each *slot*, a replica's position, has its own source. Unlike with
    /// `is_per_task`, the next task in that slot gets the same data.
    pub(super) fn is_per_slot(&self) -> bool {
        self.source_uses(".Task.Slot")
    }

    /// Returns the volume name of a named volume or a host directory. Templates must be expanded.
    pub fn volume_name(&self) -> Option<String> {
        self.volume_name_for(self.source.as_deref()?)
    }

    pub(super) fn volume_name_for(&self, source: &str) -> Option<String> {
        match self.kind {
            MountKind::Volume => is_valid_volume_name(source).then(|| source.to_owned()),
            MountKind::Bind => directory_volume(source),
            MountKind::Tmpfs => None,
        }
    }

    /// Returns true if the task writes to a named volume or a host directory, on any storage.
    pub(in crate::spec) fn writes_lasting_data(&self) -> bool {
        self.writes_to(Storage::Local) || self.writes_to(Storage::Remote)
    }

    /// Returns true if the mount is an anonymous volume with data that could matter.
    pub fn is_anonymous_data(&self) -> bool {
        self.writes_to(Storage::Anonymous)
    }

    /// Returns true if the mount's target is `path`.
    pub fn is_at(&self, path: &str) -> bool {
        clean_path(&self.target) == clean_path(path)
    }

    /// Returns the string at a JSON pointer within `VolumeOptions`.
    pub(in crate::spec) fn volume_option(&self, pointer: &str) -> Option<&str> {
        self.options
            .get("VolumeOptions")?
            .pointer(pointer)
            .and_then(Value::as_str)
    }

    /// Returns the value of the volume's own [`STATELESS_LABEL`].
    fn stateless_label(&self) -> Option<&str> {
        self.volume_option(&format!("/Labels/{STATELESS_LABEL}"))
    }

    /// Returns the file system type in the options of the volume's driver, or an empty string.
    pub(super) fn file_system(&self) -> &str {
        self.volume_option("/DriverConfig/Options/type")
            .unwrap_or_default()
    }
}
