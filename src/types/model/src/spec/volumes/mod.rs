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
//! `storage` classifies one mount, `claims` derives a task's claims, and `writers` refuses several
//! writers of the same data. `data` compares the mounts of different specs, and `earlier` those of
//! successive containers.

mod claims;
mod data;
mod earlier;
mod mounted;
mod standby;
mod storage;
mod writers;

pub use claims::{VolumeAccess, VolumeClaim};
pub use data::{Location, MountedData, Usage};
pub use earlier::EarlierVolumes;
pub use standby::{STANDBY_LABEL, StandbyMode};
pub(super) use writers::check_storage;

use super::{Mode, Mount, MountKind, ServiceSpec};
use crate::ids::PublicId;
use crate::tasks::Slot;
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_volume, is_temporary_path};
use std::collections::BTreeSet;
use storage::Storage;

/// With `true`, several tasks or services may write to the service's volumes.
pub const SHARED_LABEL: &str = "peer.volume.shared";
/// The stacks, separated by commas, that own volumes or host directories to which the service
/// writes. Without it, only a stack's own services can write to its data.
pub const OWNER_LABEL: &str = "peer.volume.owner";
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

impl ServiceSpec {
    /// Returns the name of the stack that the service belongs to.
    pub fn stack(&self) -> Option<&str> {
        self.labels.get(STACK_LABEL).map(String::as_str)
    }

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

    /// Returns true if the operator allows the service to write to the data of `stack`.
    pub fn names_owner(&self, stack: &str) -> bool {
        let owners = self.labels.get(OWNER_LABEL);
        owners.is_some_and(|owners| owners.split(',').any(|owner| owner.trim() == stack))
    }

    /// Returns true if both services belong to one stack.
    pub fn is_in_stack_of(&self, other: &ServiceSpec) -> bool {
        self.stack().is_some() && self.stack() == other.stack()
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
    /// So are those of a job that mounts none itself. Such a job often uses the image of a database
    /// for its client alone.
    pub fn keeps_anonymous_volumes(&self) -> bool {
        if self.is_labelled_stateless() {
            return false;
        }
        if self.flag_label(ANONYMOUS_VOLUMES_LABEL) == Some(true) {
            return true;
        }

        if self.mode.is_job() {
            return self.has_one_slot() && self.anonymous_mounts().next().is_some();
        }
        matches!(self.mode, Mode::Replicated(0 | 1)) && self.canary.is_none()
    }

    /// Iterates over the anonymous volumes that the spec itself mounts, and whose data could matter.
    pub fn anonymous_mounts(&self) -> impl Iterator<Item = &Mount> {
        let mounts = self.task.container.mounts.iter();
        mounts.filter(|mount| mount.is_anonymous_data())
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

#[cfg(test)]
mod tests;
