//! Validation of the requests that change pushed images.

use super::versions;
use super::write::ValidatedWrite;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{RequestError, ResourceKind};
use peer_model::image::ImageRef;
use peer_model::pushed_image::{FEATURE, ImageVersion, PushedImage};
use peer_model::record::{Key, Value};
use peer_model::service::Service;
use std::collections::BTreeSet;

/// Checks that every member supports pushed images.
pub fn check_supported(cluster: &ClusterState) -> Result<(), RequestError> {
    versions::require(FEATURE, cluster)
}

/// Makes `current` the latest version of a name. Keeps the earlier versions that a rollback may
/// need.
pub fn push(name: String, current: ImageVersion, cluster: &ClusterState) -> ValidatedWrite {
    let images = cluster
        .specs
        .all()
        .values()
        .map(|spec| ImageRef::parse(&spec.task.container.image));
    let pinned: BTreeSet<&str> = images.filter_map(|image| image.digest).collect();
    let old = cluster.store.pushed_image(&name).into_iter();
    let versions = old.flat_map(|old| old.previous.iter().chain([&old.current]));
    let previous = versions
        .filter(|old| old.id != current.id && pinned.contains(old.id.as_str()))
        .cloned()
        .collect();
    let key = Key::PushedImage(name.clone());
    let value = Value::PushedImage(PushedImage {
        name: name.clone(),
        current,
        previous,
    });
    ValidatedWrite::new(name, key.clone(), vec![(key, Some(value))])
}

/// Removes a name, unless a service needs it.
pub fn remove(name: String, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let image = cluster
        .store
        .pushed_image(&name)
        .ok_or_else(|| RequestError::not_found(ResourceKind::Image, &name))?;
    let services = services_using(image, cluster);
    if !services.is_empty() {
        return Err(RequestError::ImageInUse { name, services });
    }
    let key = Key::PushedImage(name.clone());
    Ok(ValidatedWrite::new(name, key.clone(), vec![(key, None)]))
}

/// Returns the sorted names of the services that should run a version of `image`.
pub fn services_using(image: &PushedImage, cluster: &ClusterState) -> Vec<String> {
    let uses_image = |service: &&Service| {
        let Some(spec) = cluster.specs.get(cluster.store.effective_revision(service)) else {
            return false;
        };
        let used = ImageRef::parse(&spec.task.container.image);
        // Another tag of the same image does not depend on this name.
        image.version_of(used).is_some()
            && used
                .tag
                .is_none_or(|tag| ImageRef::parse(&image.name).version() == tag)
    };
    let mut names: Vec<String> = cluster
        .store
        .services()
        .filter(uses_image)
        .map(|s| s.name.clone())
        .collect();
    names.sort_unstable();
    names
}
