//! The *group* of a volume: the volumes that must be on the same node, and so move together.
//!
//! A slot [claims](crate::volumes::existing) the volumes that its task mounts, under the names that
//! result from expanding their templates.

use crate::Snapshot;
use peer_core::view::{ServiceView, VolumeView};
use peer_model::ids::ServiceId;
use peer_model::tasks::Slot;
use peer_model::volumes::names::are_nested;
use std::collections::BTreeSet;

/// Returns `volume` and the bound volumes that must be on the same node, because a task mounts
/// both, because one directory is inside the other, or because they share a standby.
pub fn group<'a>(snapshot: &'a Snapshot, volume: &'a VolumeView) -> Vec<&'a VolumeView> {
    let mount_sets = volumes_by_slot(snapshot);

    // A breadth-first search, in which `group` is also the queue.
    let mut group = vec![volume];
    let mut next = 0;
    while let Some(member) = group.get(next).copied() {
        next += 1;

        let mounted_together = mount_sets
            .iter()
            .filter(|names| names.contains(&member.binding.name))
            .flatten();
        let nested = nested_directories(snapshot, member);
        let copied_together = same_set(snapshot, member).into_iter();
        let copied_together = copied_together.map(|view| &view.binding.name);
        for name in mounted_together.chain(nested).chain(copied_together) {
            let is_new = group.iter().all(|known| known.binding.name != *name);
            if is_new && let Some(other) = snapshot.volume(name) {
                group.push(other);
            }
        }
    }

    group
}

/// Returns the volumes that have the same primary as `volume`, or none if it has no standby.
pub fn same_set<'a>(snapshot: &'a Snapshot, volume: &VolumeView) -> Vec<&'a VolumeView> {
    let Some(replication) = volume.binding.replication else {
        return Vec::new();
    };

    let has_same_primary = |view: &&VolumeView| {
        let other = view.binding.replication;
        other.is_some_and(|other| other.primary == replication.primary)
    };
    snapshot.volumes.iter().filter(has_same_primary).collect()
}

/// Returns the names of the bound directories on the node of `volume` that are inside it or that
/// contain it.
fn nested_directories<'a>(snapshot: &'a Snapshot, volume: &VolumeView) -> Vec<&'a String> {
    let binding = &volume.binding;
    snapshot
        .volumes
        .iter()
        .map(|view| &view.binding)
        .filter(|other| other.node == binding.node && are_nested(&other.name, &binding.name))
        .map(|other| &other.name)
        .collect()
}

/// Returns, for each slot, the names of the volumes that it claims. Skips the services that cannot
/// have more than one volume.
fn volumes_by_slot(snapshot: &Snapshot) -> Vec<Vec<String>> {
    let mut mount_sets = Vec::new();
    let views = snapshot.volumes.iter();
    let bound: BTreeSet<String> = views.map(|view| view.binding.name.clone()).collect();

    for ServiceView { service, spec, .. } in snapshot.listed_services() {
        let max_volumes =
            spec.task.container.mounts.len() + spec.bound_anonymous_volumes(&bound).len();
        if max_volumes <= 1 {
            continue;
        }

        let tasks = snapshot
            .tasks
            .iter()
            .filter(|view| view.task.service == service.id);
        let mut slots: BTreeSet<Slot> = tasks.map(|view| view.task.slot).collect();
        // The first slot stands for a service that is scaled to zero.
        slots.insert(Slot::Replica(1));

        for slot in slots {
            let mut claims = spec.claims_of_slot(service.public_id(), slot, &bound);

            claims.retain(|claim| !is_separate_data(snapshot, &claim.name, service.id));
            mount_sets.push(claims.iter().map(|claim| claim.name.clone()).collect());
        }
    }

    mount_sets
}

/// Returns true if the volume `name` is bound, but `service` has other data under that name. Such
/// a mount does not tie the bound volume to the service's other volumes.
fn is_separate_data(snapshot: &Snapshot, name: &str, service: ServiceId) -> bool {
    let view = snapshot.volume(name);
    view.is_some_and(|view| !view.binding.applies_to(service))
}
