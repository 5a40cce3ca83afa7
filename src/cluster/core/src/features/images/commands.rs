//! Validation of the requests that change pushed images. Such an image is stored on the cluster's
//! nodes instead of in a registry, and its record maps its name to its versions.

use crate::machinery::command::definition::Definition;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use peer_model::images::ImageRef;
use peer_model::images::pushed::{ImageVersion, PushedImage};
use peer_model::record::{Key, RevisionId, Value};
use peer_model::services::Service;
use peer_model::time::WallTime;
use peer_model::trust::access::ClientRole;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a replaced version is kept although nothing names it. Another deploy may push the same
/// name before the first one has submitted its release.
pub const SUBMISSION_GRACE: Duration = Duration::from_secs(10 * 60);
/// The number of versions that are kept for that reason.
const MAX_UNUSED_VERSIONS: usize = 4;

/// Returns the ids of the pushed versions that services run or are about to run, by their names.
pub fn images_in_use(cluster: &ClusterState) -> BTreeMap<&str, BTreeSet<&str>> {
    let store = &cluster.store;

    // After a failed update, a service still runs an earlier revision.
    let live = store.tasks().filter(|task| task.desired.is_live());
    let live = live.filter(|task| !task.is_finished(store.status_of(task)));
    let mut revisions = BTreeSet::from_iter(live.map(|task| task.revision));
    revisions.extend(store.listed_services().map(|service| service.current));

    let specs = revisions.into_iter().filter_map(|it| cluster.specs.get(it));
    let references = BTreeSet::from_iter(specs.flat_map(|spec| spec.images()));

    let mut in_use: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for reference in references.into_iter().map(ImageRef::parse) {
        let mut images = store.pushed_images();
        let found = images.find_map(|image| Some((image, image.version_of(reference)?)));
        if let Some((image, version)) = found {
            in_use.entry(&image.name).or_default().insert(&version.id);
        }
    }
    in_use
}

/// Defines the push of an image.
pub fn define_push<'a>(name: &'a str, version: &'a ImageVersion) -> Definition<'a> {
    Definition::new("image.push", move |context| {
        let now = context.now.wall;
        Ok(push(name.to_owned(), version.clone(), context.cluster, now))
    })
    .open_to(ClientRole::Deploy, [Subject::Image(name)])
}

/// Makes `current` the latest version of a name. Keeps the earlier versions that a rollback may
/// need.
fn push(
    name: String,
    current: ImageVersion,
    cluster: &ClusterState,
    now: WallTime,
) -> ValidatedWrite {
    let previous = match cluster.store.pushed_image(&name) {
        Some(old) => versions_to_keep(old, &current, cluster, now),
        None => Vec::new(),
    };

    let key = Key::PushedImage(name.clone());
    let image = PushedImage {
        name: name.clone(),
        current,
        previous,
    };
    ValidatedWrite::put(name, key, Value::PushedImage(image))
}

/// Returns the versions of `old`, other than `new`, that a stored revision or release names by their
/// digest, and those that a deploy may be about to submit.
fn versions_to_keep(
    old: &PushedImage,
    new: &ImageVersion,
    cluster: &ClusterState,
    now: WallTime,
) -> Vec<ImageVersion> {
    let of_revisions = cluster.specs.all().values().flat_map(|spec| spec.images());
    let of_releases = cluster.store.all_releases().flat_map(|it| &it.images);
    let pinned: BTreeSet<&str> = of_revisions
        .chain(of_releases.map(String::as_str))
        .filter_map(|image| ImageRef::parse(image).digest)
        .collect();

    let versions = Vec::from_iter(old.previous.iter().chain([&old.current]));
    let first_recent = versions.len().saturating_sub(MAX_UNUSED_VERSIONS);

    let mut kept = Vec::new();
    for (position, version) in versions.into_iter().enumerate() {
        let is_recent = position >= first_recent && now.since(version.pushed) < SUBMISSION_GRACE;
        if version.id != new.id && (is_recent || pinned.contains(version.id.as_str())) {
            kept.push(version.clone());
        }
    }
    kept
}

/// Defines the removal of a pushed image.
pub fn define_remove(name: &str) -> Definition<'_> {
    Definition::new("image.remove", move |context| {
        remove(name.to_owned(), context.cluster)
    })
    .open_to(ClientRole::Deploy, [Subject::Image(name)])
}

/// Removes a name, unless a service needs it.
fn remove(name: String, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let image = cluster
        .store
        .pushed_image(&name)
        .ok_or_else(|| RequestError::not_found(ResourceKind::Image, &name))?;
    let services = services_using(image, cluster);
    if !services.is_empty() {
        return Err(RequestError::ImageInUse { name, services });
    }

    Ok(ValidatedWrite::delete(
        &name,
        Key::PushedImage(name.clone()),
    ))
}

/// Returns the sorted names of the services that should run a version of `image`.
pub fn services_using(image: &PushedImage, cluster: &ClusterState) -> Vec<String> {
    let mut names: Vec<String> = cluster
        .store
        .services()
        .filter(|service| uses_image(service, image, cluster))
        .map(|service| service.name.clone())
        .collect();
    names.sort_unstable();
    names
}

fn uses_image(service: &Service, image: &PushedImage, cluster: &ClusterState) -> bool {
    let runs = cluster.store.job_runs(service).into_iter();
    let mut unfinished = runs.flat_map(|runs| runs.unfinished());
    if unfinished.any(|run| revision_uses_image(run.revision, image, cluster)) {
        return true;
    }

    // An owned job never runs a revision again.
    service.owner.is_none() && revision_uses_image(service.current, image, cluster)
}

fn revision_uses_image(revision: RevisionId, image: &PushedImage, cluster: &ClusterState) -> bool {
    let Some(spec) = cluster.specs.get(revision) else {
        return false;
    };

    spec.images()
        .into_iter()
        .any(|used| depends_on_name(ImageRef::parse(used), image))
}

/// Returns whether the reference `used` needs the record of `image`.
fn depends_on_name(used: ImageRef<'_>, image: &PushedImage) -> bool {
    if image.version_of(used).is_none() {
        return false;
    }

    // Another tag of the same image does not depend on this name.
    used.tag
        .is_none_or(|tag| ImageRef::parse(&image.name).version() == tag)
}
