//! Queries for image cleanup and disk metrics.
//!
//! A *pushed* image is stored on the cluster's nodes instead of in a registry. A service's id is
//! derived from its name, so a removed service of the same name, its *predecessor*, had the same
//! id.

use super::Query;
use crate::cluster::ClusterState;
use peer_model::disk::DiskSpace;
use std::collections::BTreeSet;

impl Query<'_> {
    /// Returns the latest measurement of this node's engine's file system, if it succeeded.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.disk_space
    }

    /// Returns true if this node is under disk pressure.
    pub fn has_disk_pressure(&self) -> bool {
        self.cluster.disk_pressure(self.cluster.me()).is_some()
    }

    /// Returns the references of the images that a cleanup must keep: the pushed images, and the
    /// image of every revision that a service can roll back to. The revisions of a removed service
    /// stay in the store for a while, but do not count.
    pub fn images_in_use(&self) -> BTreeSet<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let mut images: BTreeSet<String> = store
            .pushed_images()
            .map(|image| image.current_reference())
            .collect();

        for (service, revision) in store.all_revisions() {
            if let Some(service) = store.service(service)
                && !service.is_revision_of_predecessor(revision)
                && let Some(spec) = specs.get(revision)
            {
                images.insert(spec.task.container.image.clone());
            }
        }
        images
    }
}
