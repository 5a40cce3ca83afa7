//! The lines of a deploy about the consequences of its services' data.

use super::Deployed;
use super::order::Transition;
use super::writer::may_upgrade_data;
use crate::state::cluster::ClusterState;
use peer_api_types::ManifestService;
use peer_model::spec::{STATELESS_LABEL, ServiceSpec, VolumeClaim};
use peer_model::stacks::Release;
use peer_model::volumes::names::{anonymous_volume, directory_of, is_anonymous_volume};
use peer_store::Store;
use std::collections::BTreeSet;

/// Returns the plan's lines for the services that data ties to a node, and for those that a rollback
/// would leave.
pub fn about_data(
    release: &Release,
    services: &[ManifestService],
    transitions: &[Transition<'_>],
    cluster: &ClusterState,
) -> Vec<String> {
    let mut notes = Vec::new();

    for (service, Transition { old, new, .. }) in services.iter().zip(transitions) {
        let volumes = tying_volumes(new, &service.image_volumes, &cluster.store);
        if volumes.is_empty() {
            continue;
        }
        notes.push(describe(new, &volumes));

        let is_upgrade = old.is_some_and(|old| may_upgrade_data(old, new));
        if release.options.rolls_back && is_upgrade {
            notes.push(format!(
                "once service {} runs its new image, a rollback leaves it, because that image may \
                 upgrade the data",
                new.name
            ));
        }
    }
    notes
}

/// Returns a line for each service whose image has turned out to have a volume during `release`. The
/// plan lacks that line if the client could not read the image.
pub fn about_new_volumes(release: &Release, cluster: &ClusterState) -> Vec<String> {
    let store = &cluster.store;
    let mut notes = Vec::new();

    for step in release
        .steps
        .iter()
        .filter(|it| it.state.is_lasting_change())
    {
        let Some(Deployed { spec, .. }) = Deployed::find(&step.name, cluster) else {
            continue;
        };

        let names = spec.bound_anonymous_volumes(store);
        let mut bindings = names.iter().filter_map(|name| store.volume(name));
        if bindings.any(|binding| binding.since >= release.submitted) {
            notes.push(describe(
                spec,
                &tying_volumes(spec, &BTreeSet::new(), store),
            ));
        }
    }
    notes
}

/// Returns the volumes that tie the tasks of `spec` to a node, or will do so after their start.
fn tying_volumes(
    spec: &ServiceSpec,
    image_volumes: &BTreeSet<String>,
    store: &Store,
) -> BTreeSet<String> {
    let is_tying = |claim: &VolumeClaim| claim.binds() || store.volume(&claim.name).is_some();
    let claims = spec.sample_volume_claims().into_iter().filter(is_tying);
    let mut volumes = BTreeSet::from_iter(claims.map(|claim| claim.name));

    if spec.keeps_anonymous_volumes() {
        let mounted = spec.anonymous_mounts().map(|mount| &mount.target);
        let paths = mounted.chain(image_volumes);
        let paths = paths.filter(|path| spec.has_anonymous_data_at(path));

        volumes.extend(paths.map(|path| anonymous_volume(&spec.name, path)));
        volumes.extend(spec.bound_anonymous_volumes(store));
    }
    volumes
}

fn describe(spec: &ServiceSpec, volumes: &BTreeSet<String>) -> String {
    let names = volumes.iter();
    let names = Vec::from_iter(names.map(|it| directory_of(it).unwrap_or_else(|| it.clone())));
    let mut note = format!(
        "service {} is tied to one node by its data in {}",
        spec.name,
        names.join(", ")
    );

    // The user may not know of a volume that only the image declares.
    if volumes.iter().all(|name| is_anonymous_volume(name)) {
        note += &format!("; if that data does not matter, set the label {STATELESS_LABEL}=true");
    }
    note
}
