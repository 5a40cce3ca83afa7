//! The volumes that a task [claims](super), and how it uses each.
//!
//! With service labels, an operator can declare that a service *shares* its volumes with other
//! writers, or is stateless: its data does not matter.
//!
//! A mount's source can have a template. It is then *per slot* if each slot gets its own name, or
//! *per task* if the name differs for every task or node, and so identifies no lasting data.

use super::UNBOUND_LABEL;
use super::storage::Storage;
use crate::ids::{NodeId, PublicId, TaskId};
use crate::spec::template::{self, TemplateContext};
use crate::spec::{Mount, Order, ServiceSpec};
use crate::tasks::Slot;
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_volume, is_inside};
use std::collections::BTreeSet;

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

impl ServiceSpec {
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
    pub(in crate::spec) fn claim_of(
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

        // Several slots write to this mount. It is claimed only if they are meant to share it: the
        // service shares its volumes, or is an ordinary job. `UNBOUND_LABEL` marks an owned job
        // whose owner has several slots. Like that owner, it has the claim only if it shares its
        // volumes.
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
    pub(in crate::spec) fn expand_for_slot(
        &self,
        text: &str,
        service_id: PublicId,
        slot: Slot,
    ) -> Option<String> {
        if !text.contains("{{") {
            return Some(text.to_owned());
        }

        // The node and the task are unknown here, so their fields are placeholders.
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
        // The service's id is a placeholder, as in `sample_volume_claims`.
        let claims = self.claims_of_slot(PublicId::from_u128(0), Slot::Replica(1), bindings);
        claims.iter().any(|claim| bindings.is_bound(&claim.name))
    }
}

/// Returns true if `claim` is a host directory below one that another of the `claims` binds.
fn is_inside_any(claim: &VolumeClaim, claims: &[VolumeClaim]) -> bool {
    claims
        .iter()
        .any(|other| other.binds() && is_inside(&claim.name, &other.name))
}
