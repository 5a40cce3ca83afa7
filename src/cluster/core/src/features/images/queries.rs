//! Queries for pushed images, and for the nodes that exchange images.
//!
//! A pushed image's record maps its name to its versions.

mod spares;

use crate::features::images::commands;
use crate::features::trust::sealing;
use crate::machinery::query::Query;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::images::ImageRef;
use peer_model::images::pushed::{ImageVersion, PushedImage};
use peer_model::record::RevisionId;
use peer_model::tasks::{Task, TaskPhase};
use std::collections::BTreeSet;

impl Query<'_> {
    /// Returns the pushed images, sorted by name.
    pub fn pushed_images(&self) -> Vec<PushedImage> {
        self.cluster.store.pushed_images().cloned().collect()
    }

    /// Returns the pushed images that services run or are about to run, each with its digest.
    pub fn pushed_images_in_use(&self) -> Vec<String> {
        let mut references = Vec::new();
        for (name, ids) in commands::images_in_use(self.cluster) {
            references.extend(ids.into_iter().map(|id| format!("{name}@{id}")));
        }
        references
    }

    /// Returns the pushed version that an image reference refers to.
    pub fn pushed_version(&self, image: &str) -> Option<ImageVersion> {
        self.find_pushed_version(ImageRef::parse(image)).cloned()
    }

    fn find_pushed_version(&self, image: ImageRef) -> Option<&ImageVersion> {
        let mut pushed_images = self.cluster.store.pushed_images();
        pushed_images.find_map(|pushed| pushed.version_of(image))
    }

    /// Returns the sorted names of the services that should run a version of `image`.
    pub fn services_using_image(&self, image: &PushedImage) -> Vec<String> {
        commands::services_using(image, self.cluster)
    }

    /// Returns whether a live task on `node` needs `image`, which is a reference with a digest.
    pub fn node_needs_image(&self, node: NodeId, image: &str) -> bool {
        let mut tasks = self.cluster.store.tasks_on(node);
        tasks.any(|task| task.desired.is_live() && self.task_uses_image(task, image))
    }

    /// Returns the nodes on which a task has finished pulling `image`, which is a reference with a
    /// digest.
    pub fn nodes_that_ran_image(&self, image: &str) -> BTreeSet<NodeId> {
        self.cluster
            .store
            .tasks()
            .filter(|task| self.task_uses_image(task, image) && self.has_pulled(task))
            .filter_map(|task| task.node)
            .collect()
    }

    /// Returns the registry credentials of a revision, as the value of `X-Registry-Auth`.
    pub fn registry_auth(&self, service: ServiceId, revision: RevisionId) -> Option<String> {
        let revision = self.cluster.store.revision(service, revision)?;
        let sealed = revision.registry_auth.as_ref()?;

        let context = sealing::auth_context(service);
        let plaintext = self.cluster.keys.keyring().open(&context, &sealed.0).ok()?;
        sealing::into_text(plaintext).ok()
    }

    /// Returns true if the task's node has finished pulling its image.
    fn has_pulled(&self, task: &Task) -> bool {
        let Some(status) = self.cluster.store.status_of(task) else {
            return false;
        };

        status.phase > TaskPhase::Preparing && status.phase != TaskPhase::Rejected
    }

    /// Returns true if one of the task's images has the name and the digest of `image`.
    fn task_uses_image(&self, task: &Task, image: &str) -> bool {
        let Some(spec) = self.cluster.specs.get(task.revision) else {
            return false;
        };

        let mut images = spec.task.container.images();
        images.any(|used| self.is_same_image(ImageRef::parse(used), ImageRef::parse(image)))
    }

    /// Returns true if the reference `used` in a spec has the name and the digest of `pinned`.
    fn is_same_image(&self, used: ImageRef<'_>, pinned: ImageRef<'_>) -> bool {
        // Nodes exchange an image that has only a tag under an alias with a derived digest.
        if used.digest.is_none() {
            let alias = used.tag_alias();
            if ImageRef::parse(&alias).without_tag() == pinned.without_tag() {
                return true;
            }
        }
        if used.name != pinned.name {
            return false;
        }

        // A spec without a digest can still name a pushed image, whose id serves as the digest.
        let digest = used
            .digest
            .or_else(|| Some(self.find_pushed_version(used)?.id.as_str()));
        digest.is_some() && digest == pinned.digest
    }
}
