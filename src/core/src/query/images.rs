//! Queries for pushed images, and for the nodes that exchange images.

use super::Query;
use crate::io::RequestError;
use crate::requests::images;
use peer_model::ids::NodeId;
use peer_model::image::ImageRef;
use peer_model::pushed_image::{ImageVersion, PushedImage};
use peer_model::task::{Task, TaskPhase};
use std::collections::BTreeSet;

impl Query<'_> {
    /// Returns the pushed images, sorted by name.
    pub fn pushed_images(&self) -> Vec<PushedImage> {
        self.cluster.store.pushed_images().cloned().collect()
    }

    /// Returns the pushed version that an image reference refers to.
    pub fn pushed_version(&self, image: &str) -> Option<ImageVersion> {
        let image = ImageRef::parse(image);
        self.cluster
            .store
            .pushed_images()
            .find_map(|pushed| pushed.version_of(image))
            .cloned()
    }

    /// Returns the sorted names of the services that should run a version of `image`.
    pub fn services_using_image(&self, image: &PushedImage) -> Vec<String> {
        images::services_using(image, self.cluster)
    }

    /// Checks that every member supports pushed images.
    pub fn check_image_push(&self) -> Result<(), RequestError> {
        images::check_supported(self.cluster)
    }

    /// Returns whether a live task on `node` needs the pinned image.
    pub fn node_needs_image(&self, node: NodeId, image: &str) -> bool {
        let mut tasks = self.cluster.store.tasks_on(node);
        tasks.any(|task| task.desired.is_live() && self.task_uses_image(task, image))
    }

    /// Returns the nodes on which a task with the pinned image has got past its pull.
    pub fn nodes_that_ran_image(&self, image: &str) -> BTreeSet<NodeId> {
        let store = &self.cluster.store;
        let has_pulled = |task: &&Task| {
            store
                .status_of(task)
                .is_some_and(|s| s.phase > TaskPhase::Preparing && s.phase != TaskPhase::Rejected)
        };
        let tasks = store
            .tasks()
            .filter(|task| self.task_uses_image(task, image));
        tasks
            .filter(has_pulled)
            .filter_map(|task| task.node)
            .collect()
    }

    fn task_uses_image(&self, task: &Task, image: &str) -> bool {
        let Some(spec) = self.cluster.specs.get(task.revision) else {
            return false;
        };
        let (used, pinned) = (
            ImageRef::parse(&spec.task.container.image),
            ImageRef::parse(image),
        );
        let pushed_id = || {
            Some(
                self.cluster
                    .store
                    .pushed_images()
                    .find_map(|p| p.version_of(used))?
                    .id
                    .as_str(),
            )
        };
        used.name == pinned.name
            && used
                .digest
                .or_else(pushed_id)
                .is_some_and(|digest| Some(digest) == pinned.digest)
    }
}
