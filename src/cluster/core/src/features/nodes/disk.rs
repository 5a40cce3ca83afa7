//! Queries for image cleanup and disk metrics.
//!
//! A service has the same id as its [predecessor](crate::features::services::commands).

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::images::pushed::PushedImage;
use peer_model::images::pushed::content::is_content_image;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a *content* image, which carries a project's files, is kept for a deploy that has not
/// yet written its services.
const CONTENT_GRACE: Duration = Duration::from_secs(6 * 60 * 60);

impl Query<'_> {
    /// Returns the latest measurement of this node's engine's file system, if it succeeded.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.disk_space
    }

    /// Returns true if this node is under disk pressure.
    pub fn has_disk_pressure(&self) -> bool {
        self.cluster.disk_pressure(self.cluster.me()).is_some()
    }

    /// Returns the references of the images that a cleanup must keep: the pushed images, and those
    /// that a service may need on this node. The revisions of a removed service stay in the store
    /// for a while, but do not count.
    pub fn images_in_use(&self) -> BTreeSet<String> {
        self.images_of_revisions(|service, revision, image| {
            // No registry has the earlier versions of a pushed image.
            self.keeps_image_of(service, revision) || self.pushed_version(image).is_some()
        })
    }

    /// Returns the part of [`Self::images_in_use`] that stays even if the disk is filling up. It
    /// allows a rollback by one revision.
    pub fn essential_images(&self) -> BTreeSet<String> {
        self.images_of_revisions(|service, revision, _| self.is_essential(service, revision))
    }

    /// Returns the latest pushes, and the images of the services' revisions that `is_kept` accepts.
    fn images_of_revisions(
        &self,
        is_kept: impl Fn(&Service, RevisionId, &str) -> bool,
    ) -> BTreeSet<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let mut images: BTreeSet<String> = store
            .pushed_images()
            .filter(|image| self.keeps_latest_push(image))
            .map(|image| image.current_reference())
            .collect();

        for (service, revision) in store.all_revisions() {
            let (Some(service), Some(spec)) = (store.service(service), specs.get(revision)) else {
                continue;
            };
            if service.is_revision_of_predecessor(revision) {
                continue;
            }

            for image in spec.images() {
                if is_kept(service, revision, image) {
                    images.insert(image.to_owned());
                }
            }
        }

        images
    }

    /// Returns whether the latest push of a name stays even if no service uses it. Content needs
    /// that only during its deploy, because every deploy pushes it again.
    fn keeps_latest_push(&self, image: &PushedImage) -> bool {
        !is_content_image(&image.name) || self.now.wall.since(image.current.pushed) < CONTENT_GRACE
    }

    /// Returns whether a revision runs, should run, or is the target of a plain rollback.
    fn is_essential(&self, service: &Service, revision: RevisionId) -> bool {
        let store = &self.cluster.store;
        if revision == service.current || Some(revision) == service.previous {
            return true;
        }

        let mut tasks = store.tasks_of(service.id);
        tasks.any(|task| task.desired.is_live() && task.revision == revision)
    }

    /// Returns whether this node keeps the image of a revision. A node that runs the service keeps
    /// those of all revisions, for a rollback. If only other nodes run it, this node keeps just the
    /// essential ones, so that its spare copies do not pile up.
    fn keeps_image_of(&self, service: &Service, revision: RevisionId) -> bool {
        if self.is_essential(service, revision) {
            return true;
        }

        let mut runs_elsewhere = false;
        for task in self.cluster.store.tasks_of(service.id) {
            if task.node == Some(self.cluster.me()) {
                return true;
            }
            runs_elsewhere |= task.node.is_some();
        }

        !runs_elsewhere
    }
}
