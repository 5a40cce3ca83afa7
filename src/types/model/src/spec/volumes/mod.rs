//! Classification of a service's mounts: which data binds a task to a node, and whether the service
//! is stateless.
//!
//! A task *claims* the data that it mounts from its node: named volumes, host directories and
//! anonymous volumes. [`crate::volumes::names`] gives each a volume name. A claimed volume is
//! *bound* once a record names the node with its data, and its tasks then run only there. The
//! cluster may move or duplicate the replicas of a *stateless* service by itself.
//!
//! An image can add anonymous volumes, so the spec does not show all of them. A task's node reports
//! them before the task starts. See [`ServiceSpec::all_claims`].
//!
//! An *owned job* runs a pre-start hook or a one-off command for a service, which is its *owner*.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *revision* and *at-most-once*.

pub(crate) mod hidden;
pub(crate) mod second_writer;

use super::json_cursor::quoted;
use super::template::{self, TemplateContext};
use super::{Mode, Mount, MountKind, Order, ServiceSpec, SpecError};
use crate::ids::{NodeId, PublicId, TaskId};
use crate::tasks::Slot;
use crate::volumes::names::{
    anonymous_volume, belongs_to_machine, clean_path, directory_volume, is_inside, is_socket,
    is_temporary_path,
};
use crate::volumes::{Bindings, is_valid_volume_name};
use peer_api_types::{Warning, WarningCode};
use serde_json::Value;
use std::collections::BTreeSet;

/// With `true`, several tasks or services may write to the service's volumes.
pub const SHARED_LABEL: &str = "peer.volume.shared";
/// With `true`, the data of the service does not matter, so its volumes are not bound to a node.
/// `true` or `false` also decides whether the service gets provisional replicas and is rebalanced.
/// It can be a label of one volume too.
///
/// On a service, it overrides [`ServiceSpec::is_stateless`].
pub const STATELESS_LABEL: &str = "peer.stateless";
/// Label of an owned job whose owner has several slots. The job's single task then binds only the
/// volumes that its owner binds.
pub(super) const UNBOUND_LABEL: &str = "com.peer.owner-has-several-slots";
/// Label of an owned job that uses the anonymous volumes of its owner.
pub(super) const ANONYMOUS_VOLUMES_LABEL: &str = "com.peer.has-anonymous-volumes-of-owner";

/// Service label with the name of the service's stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Service label that `peer deploy` gives the services that share volumes. Its value is one of them.
pub const VOLUME_GROUP_LABEL: &str = "com.peer.stack.volume-group";

/// A container label with a bind mount's SELinux option, `z` or `Z`. The rest of the key is the
/// mount's target. A deploy sets it for such a mount.
pub const RELABEL_PREFIX: &str = "peer.relabel:";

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

/// A volume whose binding determines a task's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClaim {
    /// The volume's name, after template expansion.
    pub name: String,
    /// How the task uses the volume.
    pub access: VolumeAccess,
    /// True if the mount names a device or a host path. The engine can then create the volume
    /// again without a loss of data.
    pub has_device: bool,
}

/// The way in which a task uses a claimed volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeAccess {
    /// The task writes to the volume, and no other task of its service may do so at the same time.
    Exclusive,
    /// The task writes to the volume beside other tasks of its service.
    Shared,
    /// The task only reads, or its writes do not matter. It follows a binding, but creates none.
    Follower,
}

impl VolumeClaim {
    /// Returns true if the task must not start before the volume is bound.
    pub fn binds(&self) -> bool {
        self.access != VolumeAccess::Follower
    }

    /// Returns true for [`VolumeAccess::Exclusive`].
    pub fn is_exclusive(&self) -> bool {
        self.access == VolumeAccess::Exclusive
    }
}

/// Where the content of a mount is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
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
    /// Returns the string at a JSON pointer within `VolumeOptions`.
    fn volume_option(&self, pointer: &str) -> Option<&str> {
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
    fn file_system(&self) -> &str {
        self.volume_option("/DriverConfig/Options/type")
            .unwrap_or_default()
    }

    fn storage(&self) -> Storage {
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

    fn writes_to(&self, storage: Storage) -> bool {
        !self.read_only && self.storage() == storage
    }

    /// Returns true if the source has a template with this field.
    fn source_uses(&self, field: &str) -> bool {
        let source = self.source.as_deref().unwrap_or_default();
        source.contains("{{") && source.contains(field)
    }

    /// Returns true if the source differs for every task or node, so it identifies no lasting data.
    fn is_per_task(&self) -> bool {
        PER_TASK_FIELDS.iter().any(|field| self.source_uses(field))
    }

    fn is_per_slot(&self) -> bool {
        self.source_uses(".Task.Slot")
    }

    /// Returns the volume name of a named volume or a host directory. Templates must be expanded.
    pub fn volume_name(&self) -> Option<String> {
        self.volume_name_for(self.source.as_deref()?)
    }

    fn volume_name_for(&self, source: &str) -> Option<String> {
        match self.kind {
            MountKind::Volume => is_valid_volume_name(source).then(|| source.to_owned()),
            MountKind::Bind => directory_volume(source),
            MountKind::Tmpfs => None,
        }
    }

    /// Returns true if the mount is an anonymous volume with data that could matter.
    pub fn is_anonymous_data(&self) -> bool {
        self.writes_to(Storage::Anonymous) && !is_temporary_path(&self.target)
    }

    /// Returns true if the mount's target is `path`.
    pub fn is_at(&self, path: &str) -> bool {
        clean_path(&self.target) == clean_path(path)
    }
}

impl ServiceSpec {
    fn flag_label(&self, key: &str) -> Option<bool> {
        self.labels.get(key)?.parse().ok()
    }

    /// Returns true if the operator has declared that the service's data does not matter.
    pub fn is_labelled_stateless(&self) -> bool {
        self.flag_label(STATELESS_LABEL) == Some(true)
    }

    /// Returns true if the operator allows other writers on the service's volumes.
    pub fn shares_volumes(&self) -> bool {
        self.flag_label(SHARED_LABEL) == Some(true)
    }

    /// Returns the claims of the named volumes and the host directories of the task in `slot`.
    ///
    /// `self` is the spec of the task's revision. `current` is the spec that the service should run
    /// now, whose mode and labels can change without replacing the task.
    pub fn volume_claims(
        &self,
        current: &ServiceSpec,
        service: PublicId,
        slot: Slot,
    ) -> Vec<VolumeClaim> {
        let mounts = self.task.container.mounts.iter();
        let claims: Vec<VolumeClaim> = mounts
            .filter_map(|mount| self.claim_of(mount, current, service, slot))
            .collect();

        // A directory is copied with the directories in it.
        let outermost = claims.iter().filter(|claim| !is_inside_any(claim, &claims));
        outermost.cloned().collect()
    }

    /// Returns the [`Self::volume_claims`] and the claims of the anonymous volumes: those that are
    /// bound, and those at the `reported_paths` of the task's status.
    pub fn all_claims(
        &self,
        current: &ServiceSpec,
        service: PublicId,
        slot: Slot,
        bindings: &dyn Bindings,
        reported_paths: &[String],
    ) -> Vec<VolumeClaim> {
        let mut claims = self.volume_claims(current, service, slot);
        if !current.keeps_anonymous_volumes() {
            return claims;
        }

        let mut names = self.bound_anonymous_volumes(bindings);
        for path in reported_paths {
            names.insert(anonymous_volume(&self.name, path));
        }

        for name in names {
            if claims.iter().all(|claim| claim.name != name) {
                claims.push(VolumeClaim {
                    name,
                    access: current.access_of_one_slot(),
                    has_device: false,
                });
            }
        }
        claims
    }

    /// Returns the claims of a new task in `slot`, if this is the spec that the service should run.
    pub fn claims_of_slot(
        &self,
        service: PublicId,
        slot: Slot,
        bindings: &dyn Bindings,
    ) -> Vec<VolumeClaim> {
        self.all_claims(self, service, slot, bindings, &[])
    }

    /// Returns the claim for one of this spec's mounts. See [`Self::volume_claims`].
    pub(super) fn claim_of(
        &self,
        mount: &Mount,
        current: &ServiceSpec,
        service: PublicId,
        slot: Slot,
    ) -> Option<VolumeClaim> {
        let access = current.access_to(mount)?;
        let source = self.expand_for_slot(mount.source.as_deref()?, service, slot)?;

        Some(VolumeClaim {
            name: mount.volume_name_for(&source)?,
            access,
            has_device: mount
                .volume_option("/DriverConfig/Options/device")
                .is_some(),
        })
    }

    /// Returns how the tasks use the data of `mount`, or `None` if no binding applies to it.
    fn access_to(&self, mount: &Mount) -> Option<VolumeAccess> {
        // The data of a global service belongs to each node.
        if self.is_global() || mount.storage() != Storage::Local || mount.is_per_task() {
            return None;
        }

        if mount.read_only || self.is_labelled_stateless() {
            return Some(VolumeAccess::Follower);
        }
        if self.has_one_slot() || mount.is_per_slot() {
            return Some(self.access_of_one_slot());
        }

        // Several slots write to this mount. The tasks of a job do so by design. An owned job has
        // `UNBOUND_LABEL` here, and follows the rule of its owner.
        let is_ordinary_job = self.mode.is_job() && self.flag_label(UNBOUND_LABEL).is_none();
        (self.shares_volumes() || is_ordinary_job).then_some(VolumeAccess::Shared)
    }

    /// Returns how a task writes to a volume that no other slot has. With start-first, the old and
    /// the new task overlap, which is allowed only if the service shares its volumes.
    fn access_of_one_slot(&self) -> VolumeAccess {
        let orders = [self.update.order, self.rollback.order];
        if self.shares_volumes() && orders.contains(&Some(Order::StartFirst)) {
            VolumeAccess::Shared
        } else {
            VolumeAccess::Exclusive
        }
    }

    /// Returns true if the tasks of the service run on every eligible node.
    pub fn is_global(&self) -> bool {
        matches!(self.mode, Mode::Global | Mode::GlobalJob)
    }

    /// Returns true if no other slot uses the volumes of the first one.
    pub(super) fn has_one_slot(&self) -> bool {
        if self.flag_label(UNBOUND_LABEL) == Some(true) {
            return false;
        }

        match self.mode {
            Mode::Replicated(tasks) | Mode::ReplicatedJob { total: tasks, .. } => tasks <= 1,
            Mode::Global | Mode::GlobalJob => false,
        }
    }

    /// Returns true if the anonymous volumes are bound, and pass from each task to the next.
    ///
    /// Tasks that run side by side are interchangeable, so theirs are deleted with their container.
    pub fn keeps_anonymous_volumes(&self) -> bool {
        if self.is_labelled_stateless() {
            return false;
        }
        if self.flag_label(ANONYMOUS_VOLUMES_LABEL) == Some(true) {
            return true;
        }

        matches!(self.mode, Mode::Replicated(0 | 1)) && self.canary.is_none()
    }

    /// Returns true if an anonymous volume at `path` in the container has data that could matter.
    pub fn has_anonymous_data_at(&self, path: &str) -> bool {
        let mut mounts = self.task.container.mounts.iter();
        match mounts.find(|mount| mount.is_at(path)) {
            Some(mount) => mount.is_anonymous_data(),
            None => !is_temporary_path(path),
        }
    }

    /// Returns the service's bound anonymous volumes, except those that a mount has replaced.
    pub fn bound_anonymous_volumes(&self, bindings: &dyn Bindings) -> BTreeSet<String> {
        let mut names = bindings.anonymous_volumes(&self.name);
        if names.is_empty() {
            return names;
        }

        for mount in &self.task.container.mounts {
            if !mount.is_anonymous_data() {
                names.remove(&anonymous_volume(&self.name, &mount.target));
            }
        }
        names
    }

    /// Returns the volumes to which only the task in `slot` may write. A one-off task of the
    /// service cannot run beside it.
    pub fn exclusive_volumes(
        &self,
        service: PublicId,
        slot: Slot,
        bindings: &dyn Bindings,
    ) -> BTreeSet<String> {
        if self.shares_volumes() {
            return BTreeSet::new();
        }

        let claims = self.claims_of_slot(service, slot, bindings).into_iter();
        claims
            .filter(VolumeClaim::is_exclusive)
            .map(|claim| claim.name)
            .collect()
    }

    /// Returns the claims of slot 1 under a placeholder for the service's id. They show whether the
    /// spec claims volumes, but not necessarily their real names.
    pub fn sample_volume_claims(&self) -> Vec<VolumeClaim> {
        self.volume_claims(self, PublicId::from_u128(0), Slot::Replica(1))
    }

    /// Returns the claims whose name has no template, and whose data is in the volume itself. A
    /// node may have that data from before the service.
    pub fn plain_claims(&self) -> Vec<VolumeClaim> {
        let mounts = self.task.container.mounts.iter();
        let names: BTreeSet<String> = mounts
            .filter(|mount| !mount.source_uses("{{"))
            .filter_map(Mount::volume_name)
            .collect();

        let mut claims = self.sample_volume_claims();
        claims.retain(|claim| !claim.has_device && names.contains(&claim.name));
        claims
    }

    /// Expands templates that use only the service and the slot.
    pub(super) fn expand_for_slot(
        &self,
        text: &str,
        service_id: PublicId,
        slot: Slot,
    ) -> Option<String> {
        if !text.contains("{{") {
            return Some(text.to_owned());
        }

        let context = TemplateContext {
            service_id,
            service_name: self.name.clone(),
            service_labels: self.labels.clone(),
            node_id: NodeId::from_u128(0),
            node_hostname: String::new(),
            node_os: String::new(),
            node_arch: String::new(),
            task_id: TaskId::from_u128(0),
            task_name: String::new(),
            slot,
        };
        template::expand(text, &context).ok()
    }

    /// Returns true if the tasks write to a named volume or a host directory that is bound to their
    /// node.
    pub fn binds_volumes(&self) -> bool {
        self.sample_volume_claims().iter().any(VolumeClaim::binds)
    }

    /// Returns true if the first replica claims a volume that has a binding.
    pub fn follows_binding(&self, bindings: &dyn Bindings) -> bool {
        let claims = self.claims_of_slot(PublicId::from_u128(0), Slot::Replica(1), bindings);
        claims.iter().any(|claim| bindings.is_bound(&claim.name))
    }

    /// Returns true if a task would leave data behind on its node, in a named volume or a host
    /// directory.
    pub fn has_local_data(&self) -> bool {
        let mut mounts = self.task.container.mounts.iter();
        !self.is_labelled_stateless() && mounts.any(|mount| mount.writes_to(Storage::Local))
    }

    /// Returns a volume's name or a host path where a replica keeps data that no binding can
    /// protect, because each node has its own data under that name.
    pub fn unbound_data(&self) -> Option<&str> {
        if !matches!(self.mode, Mode::Replicated(_)) || self.is_labelled_stateless() {
            return None;
        }

        let is_claimed = |mount: &Mount| {
            let claim = self.claim_of(mount, self, PublicId::from_u128(0), Slot::Replica(1));
            claim.is_some()
        };
        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.writes_to(Storage::Local) && !mount.is_per_task())
            .find(|mount| !is_claimed(mount))
            .and_then(|mount| mount.source.as_deref())
    }

    /// Returns the volume names and host paths to which all slots write, unless the operator has
    /// allowed several writers. Each needs a service with one replica.
    fn single_writer_sources(&self) -> BTreeSet<&str> {
        if self.shares_volumes() || self.is_labelled_stateless() {
            return BTreeSet::new();
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.writes_to(Storage::Local) || mount.writes_to(Storage::Remote))
            .filter(|mount| !mount.is_per_task() && !mount.is_per_slot())
            .filter_map(|mount| mount.source.as_deref())
            .collect()
    }

    /// Refuses several replicas that write to one name. They would either corrupt a database, or each
    /// see other data. A service may keep what one of its `earlier` specs had.
    pub fn check_replicas(&self, earlier: &[&ServiceSpec]) -> Result<(), SpecError> {
        let Mode::Replicated(replicas @ 2..) = self.mode else {
            return Ok(());
        };

        for source in self.single_writer_sources() {
            let had_as_many = earlier.iter().any(|old| {
                matches!(old.mode, Mode::Replicated(count) if count >= replicas)
                    && old.single_writer_sources().contains(source)
            });
            if had_as_many {
                continue;
            }

            let reason = format!(
                "{replicas} replicas would write to {source}, which corrupts a database: keep one \
                 replica, or set the service label {SHARED_LABEL}=true if they can share the files, \
                 or {STATELESS_LABEL}=true if the data does not matter"
            );
            return Err(SpecError::new("Mode.Replicated.Replicas", reason));
        }

        Ok(())
    }

    /// Returns the named volumes that a global service writes to. Each node has its own.
    pub fn per_node_volumes(&self) -> BTreeSet<&str> {
        if !self.is_global() || self.is_labelled_stateless() {
            return BTreeSet::new();
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.kind == MountKind::Volume && mount.writes_to(Storage::Local))
            .filter_map(|mount| mount.source.as_deref())
            .collect()
    }

    /// Returns true if each replica is the only writer of a volume that every node can reach. No
    /// binding keeps a second task away from such a volume.
    pub fn is_sole_writer_of_remote_volume(&self) -> bool {
        let Mode::Replicated(replicas) = self.mode else {
            return false;
        };
        if self.shares_volumes() || self.is_labelled_stateless() {
            return false;
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.writes_to(Storage::Remote) && !mount.is_per_task())
            .any(|mount| replicas <= 1 || mount.is_per_slot())
    }

    /// Returns true if the cluster may start an extra replica, or move one, without being asked.
    ///
    /// By default, this requires at least two replicas, no writable mount with data, and no
    /// per-task identity. [`STATELESS_LABEL`] overrides these conditions. It does not apply to a
    /// service that is at-most-once or follows a bound volume.
    pub fn is_stateless(&self, bindings: &dyn Bindings) -> bool {
        let Mode::Replicated(replicas @ 1..) = self.mode else {
            return false;
        };

        if self.task.container.stop_after_disconnect.is_some() || self.follows_binding(bindings) {
            return false;
        }

        let mut mounts = self.task.container.mounts.iter();
        let writes = mounts.any(|mount| !mount.read_only && mount.storage() != Storage::Disposable);
        match self.flag_label(STATELESS_LABEL) {
            Some(label) => label,
            None => replicas >= 2 && !writes && !self.has_task_identity(),
        }
    }
}

/// Returns true if `claim` is a host directory below one that another of the `claims` binds.
fn is_inside_any(claim: &VolumeClaim, claims: &[VolumeClaim]) -> bool {
    claims
        .iter()
        .any(|other| other.binds() && is_inside(&claim.name, &other.name))
}

/// Validates the labels of this module, and warns about settings that the data overrides.
pub(super) fn check_storage(
    spec: &ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<(), SpecError> {
    for key in [SHARED_LABEL, STATELESS_LABEL] {
        check_flag(
            format!("Labels.{key}"),
            spec.labels.get(key).map(String::as_str),
        )?;
    }

    let claims = spec.sample_volume_claims();
    let has_one_writer =
        claims.iter().any(VolumeClaim::is_exclusive) || spec.is_sole_writer_of_remote_volume();
    for (field, config) in [
        ("UpdateConfig.Order", &spec.update),
        ("RollbackConfig.Order", &spec.rollback),
    ] {
        if config.order == Some(Order::StartFirst) && has_one_writer && !spec.mode.is_job() {
            let reason = format!(
                "stop-first is used instead, because two tasks would write to the same data: if \
                 that is safe, set the service label {SHARED_LABEL}=true"
            );
            warnings.push(Warning::for_field(WarningCode::NoEffect, field, &reason));
        }
    }

    Ok(())
}

/// Checks that the label at the JSON path `field` is absent, `true` or `false`.
fn check_flag(field: String, value: Option<&str>) -> Result<(), SpecError> {
    match value {
        None | Some("true" | "false") => Ok(()),
        Some(other) => Err(SpecError::new(
            field,
            format!("{}: expected true or false", quoted(other)),
        )),
    }
}

#[cfg(test)]
mod tests;
