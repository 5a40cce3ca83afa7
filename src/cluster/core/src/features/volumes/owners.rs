//! The stack that owns a volume or a host directory, and the refusal of other writers.
//!
//! A stack owns the data that its services store, or have stored in a revision that is still kept.
//! After the removal of such a service, a [`Leftover`] record names the owner. A service with
//! [`OWNER_LABEL`] is a guest on the data of those stacks, and does not become an owner.
//!
//! [`Leftover`]: peer_model::deletion::Leftover

use super::spec_changes::MOUNTS_FIELD;
use crate::state::cluster::SpecCache;
use crate::state::io::RequestError;
use peer_model::deletion::Data;
use peer_model::ids::NodeId;
use peer_model::spec::{Location, Mount, MountKind, MountedData, OWNER_LABEL, ServiceSpec, Usage};
use peer_scheduler::{NodeInfo, are_kept_apart};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The records that show who owns data.
#[derive(Clone, Copy)]
pub struct Owners<'a> {
    pub store: &'a Store,
    pub specs: &'a SpecCache,
    pub nodes: &'a BTreeMap<NodeId, NodeInfo>,
}

impl<'a> Owners<'a> {
    /// Fails if the change from `old` to `new` makes a service write to the data of another stack
    /// without naming that stack.
    pub fn check(&self, new: &ServiceSpec, old: Option<&ServiceSpec>) -> Result<(), RequestError> {
        let old_data = old.map(ServiceSpec::written_data).unwrap_or_default();

        for data in new.written_data() {
            let is_known = old_data.iter().any(|it| it.location == data.location);
            let old = old.filter(|_| is_known);
            if old.is_some_and(|old| has_same_rights(old, new)) {
                continue;
            }

            let Some(owner) = self.foreign_owner(new, &data) else {
                continue;
            };
            if old.is_some_and(|old| self.foreign_owner(old, &data).is_some()) {
                continue;
            }

            let reason = format!(
                "{data} has the data of stack {owner}: mount a volume or a directory that no other \
                 stack uses, make the mount read-only, or set the service label \
                 {OWNER_LABEL}={owner} if this service should write to that data"
            );
            return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
        }
        Ok(())
    }

    /// Returns a stack that owns `data`, unless `spec` may write to it.
    fn foreign_owner(&self, spec: &ServiceSpec, data: &MountedData) -> Option<&'a str> {
        // A stack may own one of two nested directories, and another stack the other one. The
        // writer therefore needs the consent for each location.
        let mut by_location: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for (name, stack) in self.claims_on(spec, data) {
            by_location.entry(name).or_default().insert(stack);
        }

        let is_allowed = |stack: &&str| spec.stack() == Some(*stack) || spec.names_owner(stack);
        let mut owners = by_location.into_values();
        owners
            .find(|stacks| !stacks.iter().any(is_allowed))?
            .pop_first()
    }

    /// Returns the volumes that overlap with `data` for a service with `spec`, each with a stack that
    /// has stored something in it.
    fn claims_on(&self, spec: &ServiceSpec, data: &MountedData) -> Vec<(String, &'a str)> {
        let mut claims = self.left_claims_on(spec, data);
        let mut writers = Vec::new();

        for other in self.stored_specs().filter(|it| may_share_data(spec, it)) {
            let Some(stack) = other.stack() else { continue };

            for stored in other.written_data() {
                if stored.usage != Usage::Stores || !stored.overlaps(data) {
                    continue;
                }
                // Two machines can use the same path for different data.
                if stored.location.is_on_host() && are_kept_apart(spec, other, self.nodes) {
                    continue;
                }

                writers.push((other, stored.name, stack));
            }
        }

        // A service that names another stack on this data as its owner is only a guest.
        let mut stacks = BTreeSet::from_iter(claims.iter().map(|(_, stack)| *stack));
        stacks.extend(writers.iter().map(|(_, _, stack)| *stack));
        for (other, name, stack) in writers {
            if !stacks
                .iter()
                .any(|it| *it != stack && other.names_owner(it))
            {
                claims.push((name, stack));
            }
        }
        claims
    }

    /// Like [`Self::claims_on`], for the data of removed services.
    fn left_claims_on(&self, spec: &ServiceSpec, data: &MountedData) -> Vec<(String, &'a str)> {
        let mut claims = Vec::new();

        for leftover in self.store.leftovers() {
            let Data::Volume(name) = &leftover.data else {
                continue;
            };
            let location = Location::of_volume(name);
            if *name != data.name && !location.overlaps(&data.location) {
                continue;
            }

            // Without a binding, the data was released or has never existed.
            let Some(binding) = self.store.volume(name) else {
                continue;
            };
            let node = self.nodes.get(&binding.node);
            if location.is_on_host() && node.is_some_and(|node| !node.satisfies_all(spec)) {
                continue;
            }

            claims.push((name.clone(), leftover.stack.as_str()));
        }
        claims
    }

    /// Iterates over the kept revisions that mount something, except those of hooks and commands.
    fn stored_specs(&self) -> impl Iterator<Item = &'a ServiceSpec> + use<'a> {
        let Self { store, specs, .. } = *self;

        let revisions = store.listed_services().flat_map(move |service| {
            let revisions = store.revisions(service.id);
            revisions.filter(move |revision| !service.is_revision_of_predecessor(revision.id))
        });
        revisions
            .filter_map(move |revision| Some(specs.get(revision.id)?.as_ref()))
            .filter(|spec| !spec.task.container.mounts.is_empty())
    }
}

/// Returns false if the services certainly mount no common data. Each written service is compared
/// with all others, so this spares a large stack nearly all of the exact comparisons.
pub fn may_share_data(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let others = &second.task.container.mounts;

    let mut mounts = first.task.container.mounts.iter();
    mounts.any(|own| {
        others.iter().any(|other| {
            own.source == other.source || !is_only_its_name(own) || !is_only_its_name(other)
        })
    })
}

/// Returns true for a volume whose data no other source can name.
fn is_only_its_name(mount: &Mount) -> bool {
    let options = mount.options.get("VolumeOptions");
    let has_driver = options.is_some_and(|options| options.get("DriverConfig").is_some());

    let name = mount.source.as_deref().filter(|name| !name.contains("{{"));
    mount.kind == MountKind::Volume && name.is_some() && !has_driver
}

/// Returns true if the specs agree in all that decides whether they may write to some data.
fn has_same_rights(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    first.stack() == second.stack()
        && first.labels.get(OWNER_LABEL) == second.labels.get(OWNER_LABEL)
        && first.task.placement.constraints == second.task.placement.constraints
}

/// Returns data to which the services of two stacks write, although neither names the other's stack
/// as its owner.
pub fn undeclared_sharing(first: &ServiceSpec, second: &ServiceSpec) -> Option<MountedData> {
    let (first_stack, second_stack) = first.stack().zip(second.stack())?;
    if first_stack == second_stack || is_guest_of(first, second) || is_guest_of(second, first) {
        return None;
    }

    first.common_data(second)
}

/// Returns true if `guest` may write to the data of `owner`, or if both name the same owners.
pub fn is_guest_of(guest: &ServiceSpec, owner: &ServiceSpec) -> bool {
    let label = guest.labels.get(OWNER_LABEL);
    let has_same_owners = label.is_some() && label == owner.labels.get(OWNER_LABEL);

    let is_foreign = !guest.is_in_stack_of(owner);
    is_foreign && (has_same_owners || owner.stack().is_some_and(|it| guest.names_owner(it)))
}
