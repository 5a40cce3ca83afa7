//! Validation of the changes that would split a service's data, or hide it.
//!
//! Each rule refuses only a change that introduces the fault, so a service keeps a spec that it
//! already had.

use super::placement::release;
use crate::cluster::SpecCache;
use crate::entries::Changes;
use crate::io::RequestError;
use peer_model::service::Service;
use peer_model::spec::{STATELESS_LABEL, ServiceSpec, canary_refusal};
use peer_model::task::Slot;
use peer_model::volume::Bindings;
use peer_model::volume_names::anonymous_volume;
use peer_store::Store;
use std::collections::BTreeSet;

pub(super) const MOUNTS_FIELD: &str = "TaskTemplate.ContainerSpec.Mounts";

/// Checks the spec `new` of an existing `service`, or of a new one.
pub fn check_data(
    new: &ServiceSpec,
    service: Option<&Service>,
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    let old = service.and_then(|service| specs.effective(service.id, store));
    let old = old.map(AsRef::as_ref);

    new.check_replicas(&earlier_specs(service, store, specs))?;
    check_canary(new, old)?;
    if let Some(old) = old {
        check_anonymous_volumes(new, old, store)?;
    }
    Ok(())
}

/// Returns the stored specs of a service.
fn earlier_specs<'a>(
    service: Option<&Service>,
    store: &Store,
    specs: &'a SpecCache,
) -> Vec<&'a ServiceSpec> {
    let Some(service) = service else {
        return Vec::new();
    };

    store
        .revisions(service.id)
        .filter(|revision| !service.is_revision_of_predecessor(revision.id))
        .filter_map(|revision| specs.get(revision.id))
        .map(AsRef::as_ref)
        .collect()
}

/// Refuses a canary policy for the only writer of a volume.
fn check_canary(new: &ServiceSpec, old: Option<&ServiceSpec>) -> Result<(), RequestError> {
    let obstacle = |spec: &ServiceSpec| spec.canary.as_ref().and(spec.canary_obstacle_in_data());

    match obstacle(new) {
        Some(obstacle_of_new) if old.and_then(obstacle).is_none() => {
            Err(canary_refusal(obstacle_of_new).into())
        }
        _ => Ok(()),
    }
}

/// Refuses a change after which the tasks would find an empty directory in the place of a bound
/// anonymous volume.
fn check_anonymous_volumes(
    new: &ServiceSpec,
    old: &ServiceSpec,
    store: &Store,
) -> Result<(), RequestError> {
    if !old.keeps_anonymous_volumes() || new.is_labelled_stateless() {
        return Ok(());
    }
    let bound = old.bound_anonymous_volumes(store);

    for mount in &new.task.container.mounts {
        let name = anonymous_volume(&new.name, &mount.target);
        let Some(other) = mount.volume_name().filter(|other| *other != name) else {
            continue;
        };

        // The operator has already filled the other volume, or another service has.
        if !bound.contains(&name) || store.is_bound(&other) {
            continue;
        }

        let reason = format!(
            "the data at {} is in volume {name}, and this mount would hide it: first copy it with \
             `peer volume export {name} | peer volume import {other} -`, or give it up with \
             the service label {STATELESS_LABEL}=true for one deploy",
            mount.target
        );
        return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
    }

    let still_used = &bound & &new.bound_anonymous_volumes(store);
    if let Some(name) = still_used.first()
        && !new.keeps_anonymous_volumes()
    {
        let reason = format!(
            "the task keeps its data in volume {name}, and a second task would start without it: \
             keep one replica and no canary release, or set the service label \
             {STATELESS_LABEL}=true if the data does not matter"
        );
        return Err(RequestError::invalid_field("Mode", reason));
    }

    Ok(())
}

/// Returns the release of the volumes that only `service` binds, if `new` declares that its data
/// does not matter. The data stays on its node.
pub fn release_disowned(
    new: &ServiceSpec,
    service: &Service,
    store: &Store,
    specs: &SpecCache,
) -> Changes {
    let old = specs.effective(service.id, store);
    if !new.is_labelled_stateless() || old.is_none_or(|old| old.is_labelled_stateless()) {
        return Changes::new();
    }

    let mut names = written_volumes(service, store, specs);
    for other in store
        .listed_services()
        .filter(|other| other.id != service.id)
    {
        names = &names - &written_volumes(other, store, specs);
    }

    // The coordinator of a hold relies on the binding.
    names.retain(|name| {
        store
            .volume(name)
            .is_some_and(|binding| binding.hold.is_none())
    });
    names.iter().flat_map(|name| release(name, store)).collect()
}

/// Returns the volumes that the slots of a service bind.
fn written_volumes(service: &Service, store: &Store, specs: &SpecCache) -> BTreeSet<String> {
    let Some(spec) = specs.effective(service.id, store) else {
        return BTreeSet::new();
    };

    // The first slot stands for a service that is scaled to zero.
    let mut slots: BTreeSet<Slot> = store.tasks_of(service.id).map(|task| task.slot).collect();
    slots.insert(Slot::Replica(1));

    slots
        .into_iter()
        .flat_map(|slot| spec.claims_of_slot(service.public_id(), slot, store))
        .filter(|claim| claim.binds())
        .map(|claim| claim.name)
        .collect()
}
