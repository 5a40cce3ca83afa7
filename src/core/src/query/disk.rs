//! Queries for image cleanup and disk metrics.

use super::Query;
use crate::cluster::ClusterState;
use peer_model::disk::DiskSpace;
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use std::collections::BTreeSet;

impl Query<'_> {
    /// Returns the latest measurement of this node's engine's file system, if it succeeded.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.disk_space
    }

    /// Returns the references of the images that a cleanup must keep: the pushed images, and the
    /// image of every revision that a service can roll back to. The revisions of a removed service
    /// stay in the store for a while, but do not count.
    pub fn images_in_use(&self) -> BTreeSet<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let is_kept = |(service, revision): &(ServiceId, RevisionId)| {
            store
                .service(*service)
                .is_some_and(|service| !service.is_revision_of_predecessor(*revision))
        };
        let of_revisions = store
            .all_revisions()
            .filter(is_kept)
            .filter_map(|(_, revision)| specs.get(revision));
        let pushed = store.pushed_images().map(|image| image.current_reference());
        of_revisions
            .map(|spec| spec.task.container.image.clone())
            .chain(pushed)
            .collect()
    }
}
