//! The volumes and pushed images that belong to a stack.
//!
//! A service's revisions show its data: the volumes that its files declare, its anonymous volumes,
//! and the images that a deploy has built or packed for it. The removal of the service turns that
//! knowledge into [`Leftover`] records. A name alone shows nothing, because `shop_x_db` could belong
//! to the stack `shop` or to `shop_x`.

use super::history::History;
use super::{Deployed, project};
use crate::features::deletion::pending;
use crate::features::images::commands::SUBMISSION_GRACE;
use crate::features::volumes::deletion::{Selection, check_not_copied, mounting_services};
use crate::machinery::command::versions::require_features;
use crate::machinery::ownership::stack_of;
use crate::machinery::query::Query;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_api_types::{DeletionPlan, PlannedVolume};
use peer_model::deletion::{Data, FormerMount, Leftover};
use peer_model::ids::ServiceId;
use peer_model::images::ImageRef;
use peer_model::images::pushed::content::is_content_image;
use peer_model::images::pushed::{PushedImage, normalize_name};
use peer_model::record::Key;
use peer_model::services::Service;
use peer_model::spec::{OWNER_LABEL, ServiceSpec, Usage};
use peer_model::stacks::{BUILT_LABEL, RELEASES_SINCE};
use peer_model::time::WallTime;
use peer_model::volumes::Bindings;
use peer_model::volumes::names::{directory_of, is_anonymous_volume};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The data of some services of one stack.
#[derive(Default)]
struct Inventory {
    own: BTreeSet<Data>,
    /// The volumes that the current specs mount, but do not declare. The stack may have declared
    /// them earlier.
    external: BTreeSet<Data>,
    /// The bound host directories and volumes in which the services have stored data, other than as
    /// guests. The stack owns them all, but deletes only those in `own`.
    written: BTreeSet<Data>,
}

impl Inventory {
    fn of(stack: &str, services: &[Deployed<'_>], cluster: &ClusterState, now: WallTime) -> Self {
        let store = &cluster.store;
        let mut inventory = Self::default();
        let mut declared = BTreeSet::new();
        let mut mounted = BTreeSet::new();
        let mut built = BTreeSet::new();

        for Deployed { service, spec } in services {
            let id = service.public_id();
            declared.extend(spec.volumes_of_stack(stack, id, store));
            mounted.extend(
                spec.task
                    .container
                    .mounts
                    .iter()
                    .filter_map(|it| it.volume_name()),
            );

            let mut volumes = store.anonymous_volumes(&service.name);
            for spec in stored_specs(service, cluster) {
                volumes.extend(spec.volumes_of_stack(stack, id, store));
                built.extend(built_images(spec));
                inventory.written.extend(written_data(spec, store));
            }
            inventory.own.extend(volumes.into_iter().map(Data::Volume));
        }

        for reference in &built {
            let Some(image) = store.pushed_image(&normalize_name(reference)) else {
                continue;
            };

            // The deploy of another stack may have pushed the name, and be about to submit it.
            let is_recent = now.since(image.current.pushed) < SUBMISSION_GRACE;
            if !is_recent || reference.ends_with(&image.current.id) {
                inventory.own.insert(Data::Image(image.name.clone()));
            }
        }

        let external = mounted.difference(&declared).cloned();
        inventory.external = external.map(Data::Volume).collect();
        inventory.own = &inventory.own - &inventory.external;
        inventory
    }
}

/// Returns the bound data in which a service stores files, unless it may be a guest there.
fn written_data(spec: &ServiceSpec, store: &Store) -> Vec<Data> {
    if spec.labels.contains_key(OWNER_LABEL) {
        return Vec::new();
    }

    let claims = spec.sample_volume_claims().into_iter();
    claims
        .filter(|claim| claim.binds())
        .filter(|claim| store.is_bound(&claim.name))
        .map(|claim| Data::Volume(claim.name))
        .collect()
}

/// Iterates over the specs of a service's revisions.
fn stored_specs<'a>(
    service: &'a Service,
    cluster: &'a ClusterState,
) -> impl Iterator<Item = &'a ServiceSpec> {
    let revisions = cluster.store.revisions(service.id);
    revisions
        .filter(|revision| !service.is_revision_of_predecessor(revision.id))
        .filter_map(|revision| Some(cluster.specs.get(revision.id)?.as_ref()))
}

/// Iterates over the images that a deploy has pushed for a spec.
fn built_images(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let container = &spec.task.container;
    let is_built = spec.labels.contains_key(BUILT_LABEL);

    let images = container.images();
    images.filter(move |image| is_content_image(image) || (is_built && *image == container.image))
}

/// Returns the records of the data that the removal of one service leaves. A cluster that has not
/// used releases yet gets none, so that Docker's clients do not raise its protocol version.
pub fn leftovers_of_service(id: ServiceId, cluster: &ClusterState, now: WallTime) -> Changes {
    if cluster.store.min_protocol() < RELEASES_SINCE {
        return Changes::new();
    }

    let service = cluster.store.service(id).filter(|it| it.owner.is_none());
    let Some(deployed) = service.and_then(|service| Deployed::of(service, cluster)) else {
        return Changes::new();
    };

    match deployed.stack() {
        Some(stack) => leftovers(stack, &[deployed], cluster, now),
        None => Changes::new(),
    }
}

/// Returns the records of the data that the removal of these services leaves.
pub(super) fn leftovers(
    stack: &str,
    services: &[Deployed<'_>],
    cluster: &ClusterState,
    now: WallTime,
) -> Changes {
    let inventory = Inventory::of(stack, services, cluster, now);
    let owner_of = |data: &Data| cluster.store.leftover(data).map(|it| it.stack.as_str());
    let release = History::of(stack, &cluster.store).in_force();
    let files = release.map_or(&[][..], |release| &release.provenance.files);

    let project = project::of_stack(stack, cluster);
    let mut mounts = former_mounts(services);

    let mut changes = Changes::new();
    for data in &(&inventory.own | &inventory.written) | &inventory.external {
        if owner_of(&data).is_some_and(|owner| owner != stack) {
            continue;
        }

        let is_directory = matches!(&data, Data::Volume(name) if directory_of(name).is_some());
        let is_external = !inventory.own.contains(&data) && !is_directory;
        let is_owned = inventory.own.contains(&data) || inventory.written.contains(&data);
        let leftover = Leftover {
            data: data.clone(),
            stack: stack.to_owned(),
            files: files.to_vec(),
            since: now,
            project: project.clone(),
            mounts: mounts.remove(&data).unwrap_or_default(),
            is_external,
        };

        // An older agent must not keep the cluster from removing the services.
        let mut change = vec![leftover.into_change()];
        if is_owned && require_features(&mut change, cluster).is_ok() {
            changes.push(change.swap_remove(0));
        } else if owner_of(&data).is_some() {
            changes.push((Key::Leftover(data), None));
        }
    }
    changes
}

/// Returns the mounts of `services` by their volume. A read-only one may have stored data earlier.
fn former_mounts(services: &[Deployed<'_>]) -> BTreeMap<Data, BTreeSet<FormerMount>> {
    let mut mounts: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();

    for Deployed { spec, .. } in services {
        for data in spec.mounted_data() {
            if data.usage == Usage::Discards {
                continue;
            }

            let mount = FormerMount {
                service: spec.name.clone(),
                target: data.target,
            };
            let volume = Data::Volume(data.name);
            mounts.entry(volume).or_default().insert(mount);
        }
    }
    mounts
}

/// Returns the latest volume that a removed service of the stack has left.
pub(super) fn last_left_volume<'a>(stack: &str, store: &'a Store) -> Option<&'a Leftover> {
    let own = store.leftovers().filter(|leftover| leftover.stack == stack);
    own.filter(|leftover| matches!(leftover.data, Data::Volume(_)))
        .max_by_key(|leftover| leftover.since)
}

/// What the removal of a stack with its data deletes, and what it keeps.
pub(super) struct StackData {
    pub deleted: Selection,
    /// One line for each volume that stays, with the reason.
    pub kept: Vec<String>,
}

impl StackData {
    /// Selects the data that only `stack` has used. Fails while one of its volumes is being copied.
    pub fn select(
        stack: &str,
        cluster: &ClusterState,
        now: WallTime,
    ) -> Result<Self, RequestError> {
        let mut volumes = BTreeSet::new();
        let mut images = BTreeSet::new();
        for data in all_data(stack, cluster, now) {
            match data {
                Data::Volume(name) => volumes.insert(name),
                Data::Image(name) => images.insert(name),
            };
        }

        let mut deleted = Selection {
            stack: Some(stack.to_owned()),
            images: &images - &images_of_others(stack, cluster),
            ..Selection::default()
        };
        let mut kept = Vec::new();

        let users = mounting_services(&volumes, Some(stack), cluster);
        for volume in volumes {
            if let Some(reason) = reason_to_keep(&volume, stack, &users, cluster) {
                kept.push(format!("volume {volume} stays, because {reason}"));
            } else {
                check_not_copied(&volume, cluster)?;
                deleted.volumes.insert(volume);
            }
        }
        Ok(Self { deleted, kept })
    }
}

/// Returns the data of a stack's services, and of those that it had.
fn all_data(stack: &str, cluster: &ClusterState, now: WallTime) -> BTreeSet<Data> {
    let store = &cluster.store;
    let services = Deployed::in_stack(stack, cluster);
    let Inventory {
        mut own, external, ..
    } = Inventory::of(stack, &services, cluster, now);

    for leftover in store.leftovers().filter(|it| it.stack == stack) {
        let is_own = match &leftover.data {
            Data::Volume(name) => {
                let is_external = leftover.is_external || external.contains(&leftover.data);
                directory_of(name).is_none() && !is_external
            }
            // A later push has given the name to another image.
            Data::Image(name) => store
                .pushed_image(name)
                .is_some_and(|image| image.current.pushed <= leftover.since),
        };
        if is_own {
            own.insert(leftover.data.clone());
        }
    }
    own
}

/// Returns why a volume may have the data of something other than `stack`. `users` has the services
/// outside that stack, by the volumes that they mount.
fn reason_to_keep(
    volume: &str,
    stack: &str,
    users: &BTreeMap<String, String>,
    cluster: &ClusterState,
) -> Option<String> {
    if let Some(service) = users.get(volume) {
        return Some(format!("service {service} mounts it"));
    }

    let leftover = cluster.store.leftover(&Data::Volume(volume.to_owned()));
    if let Some(leftover) = leftover.filter(|leftover| leftover.stack != stack) {
        return Some(format!("it belongs to stack {}", leftover.stack));
    }

    // With `name:`, every environment and Docker Compose get the same volume from the files.
    if !volume.starts_with(&format!("{stack}_")) && !is_anonymous_volume(volume) {
        return Some(format!(
            "its name is not specific to the stack; to delete it: peer volume rm {volume}"
        ));
    }
    None
}

/// Returns the names of the pushed images that a service, a release or a leftover outside `stack`
/// refers to.
fn images_of_others(stack: &str, cluster: &ClusterState) -> BTreeSet<String> {
    let store = &cluster.store;

    let mut references = BTreeSet::new();
    for service in store.services() {
        let owner = service.owner.and_then(|owner| store.service(owner));
        if stack_of(owner.unwrap_or(service), cluster) != Some(stack) {
            references.extend(stored_specs(service, cluster).flat_map(ServiceSpec::images));
        }
    }
    for release in store.all_releases().filter(|it| it.stack != stack) {
        references.extend(release.images.iter().map(String::as_str));
    }
    let references = Vec::from_iter(references.into_iter().map(ImageRef::parse));

    let is_used = |image: &&PushedImage| {
        let leftover = store.leftover(&Data::Image(image.name.clone()));
        leftover.is_some_and(|leftover| leftover.stack != stack)
            || references.iter().any(|it| image.version_of(*it).is_some())
    };
    let used = store.pushed_images().filter(is_used);
    used.map(|image| image.name.clone()).collect()
}

impl Query<'_> {
    /// Returns what the removal of a stack with its data would delete, without the nodes.
    pub fn plan_stack_deletion(&self, stack: &str) -> Result<DeletionPlan, RequestError> {
        let store = &self.cluster.store;
        super::removal::check_exists(stack, true, self.cluster)?;
        let StackData { mut deleted, kept } =
            StackData::select(stack, self.cluster, self.now.wall)?;

        for earlier in pending(store).filter(|it| it.stack.as_deref() == Some(stack)) {
            deleted.volumes.extend(earlier.volumes.iter().cloned());
        }

        let volumes = deleted.volumes.into_iter().map(|name| PlannedVolume {
            name,
            hostnames: Vec::new(),
        });
        Ok(DeletionPlan {
            volumes: volumes.collect(),
            images: deleted.images.into_iter().collect(),
            has_variables: store.stack(stack).is_some_and(|it| it.variables.is_some()),
            kept,
            unreachable: Vec::new(),
        })
    }
}
