//! Validation of the changes that would split a service's data, or hide it.
//!
//! Each rule refuses only a change that introduces the fault, so a service keeps a spec that it
//! already had.
//!
//! A service *binds* the volumes that need a binding before its tasks start.

use super::commands::unbind;
use super::hidden::SpecChange;
use crate::state::cluster::{Changes, SpecCache};
use crate::state::io::RequestError;
use peer_model::services::Service;
use peer_model::spec::{ServiceSpec, canary_refusal};
use peer_model::tasks::Slot;
use peer_store::Store;
use std::collections::BTreeSet;

pub(crate) const MOUNTS_FIELD: &str = "TaskTemplate.ContainerSpec.Mounts";

/// Checks the spec `new` of an existing `service`, or of a new one.
pub fn check_data(
    new: &ServiceSpec,
    service: Option<&Service>,
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    let old = service.and_then(|service| specs.current(service.id, store));
    let old = old.map(AsRef::as_ref);

    crate::features::deletion::check_mounts(new, service, store)?;
    new.check_replicas(&earlier_specs(service, store, specs))?;
    check_canary(new, old)?;

    Ok(SpecChange::new(service, new, store, specs).check()?)
}

/// Returns the stored specs of a service.
pub(super) fn earlier_specs<'a>(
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
    let obstacle_of = |spec: &ServiceSpec| spec.canary.as_ref().and(spec.canary_obstacle_in_data());
    let Some(obstacle) = obstacle_of(new) else {
        return Ok(());
    };

    // The service already had such a policy.
    if old.and_then(obstacle_of).is_some() {
        return Ok(());
    }

    Err(canary_refusal(obstacle).into())
}

/// Returns the unbinding of the volumes that only `service` binds, if `new` declares that its data
/// does not matter. The data stays on its node.
pub fn release_disowned(
    new: &ServiceSpec,
    service: &Service,
    store: &Store,
    specs: &SpecCache,
) -> Changes {
    let old = specs.current(service.id, store);
    if !new.is_labelled_stateless() || old.is_none_or(|old| old.is_labelled_stateless()) {
        return Changes::new();
    }

    // A volume that another service writes to stays bound.
    let mut names = written_volumes(service, store, specs);
    for other in store
        .listed_services()
        .filter(|other| other.id != service.id)
    {
        names = &names - &written_volumes(other, store, specs);
    }

    // A held volume stays bound, because the copy in progress relies on its binding.
    names.retain(|name| {
        store
            .volume(name)
            .is_some_and(|binding| binding.hold.is_none())
    });
    names.iter().flat_map(|name| unbind(name, store)).collect()
}

/// Returns the volumes that the slots of a service bind.
fn written_volumes(service: &Service, store: &Store, specs: &SpecCache) -> BTreeSet<String> {
    let Some(spec) = specs.current(service.id, store) else {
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
