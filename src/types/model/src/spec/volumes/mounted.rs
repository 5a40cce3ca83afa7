//! The names of the volumes that a service mounts, whether or not they get a binding.

use super::STACK_LABEL;
use crate::ids::PublicId;
use crate::spec::{Mode, Mount, MountKind, ServiceSpec};
use crate::tasks::Slot;
use crate::volumes::Bindings;
use std::collections::BTreeSet;

impl ServiceSpec {
    /// Returns those of the named or anonymous `volumes` that a task of this spec mounts.
    pub fn mounted_among(&self, service: PublicId, volumes: &BTreeSet<String>) -> BTreeSet<String> {
        let no_bindings = BTreeSet::new();
        let named = self.named_volumes(service, &no_bindings).into_iter();

        let mut mounted = self.bound_anonymous_volumes(volumes);
        mounted.extend(named.filter(|name| volumes.contains(name)));
        mounted
    }

    /// Returns the named volumes that the tasks mount.
    pub fn named_volumes(&self, service: PublicId, bindings: &dyn Bindings) -> BTreeSet<String> {
        let mounts = self.task.container.mounts.iter();
        mounts
            .flat_map(|mount| self.volumes_of(mount, service, bindings))
            .collect()
    }

    /// Returns the named volumes that the files of `stack` declare. Only their mounts have the
    /// stack's label, which the mount of an external volume lacks.
    pub fn volumes_of_stack(
        &self,
        stack: &str,
        service: PublicId,
        bindings: &dyn Bindings,
    ) -> BTreeSet<String> {
        let label = format!("/Labels/{STACK_LABEL}");

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.volume_option(&label) == Some(stack))
            .flat_map(|mount| self.volumes_of(mount, service, bindings))
            .collect()
    }

    /// Returns the named volumes that a mount stands for. If each slot has its own, they include the
    /// bound ones of the slots that a scale-down has removed.
    fn volumes_of(&self, mount: &Mount, service: PublicId, bindings: &dyn Bindings) -> Vec<String> {
        if mount.kind != MountKind::Volume || mount.content().is_some() || mount.is_per_task() {
            return Vec::new();
        }

        let name_in = |slot: u32| {
            let source = mount.source.as_deref()?;
            mount.volume_name_for(&self.expand_for_slot(source, service, Slot::Replica(slot))?)
        };
        let slots = match self.mode {
            Mode::Replicated(slots) | Mode::ReplicatedJob { total: slots, .. } => slots,
            Mode::Global | Mode::GlobalJob => 1,
        };

        let mut names = Vec::from_iter(name_in(1));
        if !mount.is_per_slot() {
            return names;
        }

        for slot in 2.. {
            let Some(name) = name_in(slot) else {
                break;
            };

            // A template can give several slots the same name.
            if slot > slots && (!bindings.is_bound(&name) || names.contains(&name)) {
                break;
            }
            names.push(name);
        }
        names
    }
}
