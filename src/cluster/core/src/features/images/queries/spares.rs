//! Selection of the nodes that keep *spare* copies of images.
//!
//! A *holder* is a node that keeps an image without running it, so that the image survives the loss
//! of another node.

use crate::machinery::planning::node_infos;
use crate::machinery::query::Query;
use crate::machinery::query::view::SpareImage;
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::images::ImageRef;
use peer_model::images::pushed::ImageVersion;
use peer_model::nodes::{Availability, EngineState};
use peer_model::record::RevisionId;
use peer_model::spec::{Mode, ServiceSpec};
use peer_scheduler::{NodeInfo, rendezvous_hash};
use std::collections::{BTreeMap, BTreeSet};

/// The number of nodes that have each image in use.
const MIN_COPIES: usize = 2;

/// The tasks that run one image.
struct ImageUsers<'a> {
    /// The spec of one of the tasks.
    spec: &'a ServiceSpec,
    /// One of the revisions that have registry credentials.
    authorized: Option<(ServiceId, RevisionId)>,
    /// The nodes of the tasks. Empty if only later tasks need the image.
    nodes: BTreeSet<NodeId>,
}

/// A node's rank as the holder of a spare copy. The lowest value is selected, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HolderRank {
    needs_download: bool,
    has_disk_pressure: bool,
    is_drained: bool,
    /// The service's constraints exclude the node, so it could only pass the image on.
    is_excluded: bool,
    hash: u64,
}

impl Query<'_> {
    /// Returns the images of which this node must hold a spare copy.
    ///
    /// Every image in use must be on `MIN_COPIES` nodes. One of them must not be a worker, because
    /// workers are not trusted as sources. All nodes select the same holders from the same records.
    pub fn spare_images(&self) -> Vec<SpareImage> {
        let me = self.cluster.me();
        if self.cluster.is_worker(me) {
            return Vec::new();
        }

        let mut spares = Vec::new();
        let nodes = node_infos(self.cluster);
        for (image, users) in self.image_users() {
            if self.spare_holders(image, &users, &nodes).contains(&me) {
                spares.push(SpareImage {
                    image: image.to_owned(),
                    service: users.spec.name.clone(),
                    auth: users
                        .authorized
                        .and_then(|(service, revision)| self.registry_auth(service, revision)),
                    has_disk_pressure: self.has_disk_pressure(),
                });
            }
        }
        spares
    }

    /// Selects the nodes that hold `image` in addition to the `users`, which run it.
    fn spare_holders(
        &self,
        image: &str,
        users: &ImageUsers<'_>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
    ) -> Vec<NodeId> {
        let cluster = self.cluster;

        // If only workers run the image, one copy is missing however many they are.
        let lacks_full_node = users.nodes.iter().all(|node| cluster.is_worker(*node));
        let missing = MIN_COPIES
            .saturating_sub(users.nodes.len())
            .max(usize::from(lacks_full_node));
        if missing == 0 {
            return Vec::new();
        }

        let pushed = self.find_pushed_version(ImageRef::parse(image));
        let platforms = self.platforms_of(users, pushed);
        let mut candidates: Vec<&NodeInfo> = nodes
            .values()
            .filter(|node| !users.nodes.contains(&node.id))
            .filter(|node| self.is_working_full_node(node) && node.supports_platform(&platforms))
            .collect();

        // The nodes to which the image was pushed probably still have it, so they rank first.
        let key = ServiceId::from_name(cluster.id, image);
        candidates.sort_by_cached_key(|node| HolderRank {
            needs_download: pushed.is_none_or(|version| !version.nodes.contains(&node.id)),
            has_disk_pressure: node.has_disk_pressure,
            is_drained: node.spec.availability == Availability::Drain,
            is_excluded: !node.satisfies_all(users.spec),
            // This breaks ties equally on every node. `key` only turns the image's name into an id.
            hash: rendezvous_hash(key, node.id),
        });

        candidates
            .iter()
            .take(missing)
            .map(|node| node.id)
            .collect()
    }

    /// Returns the images of [`Self::nodes_by_revision`], each with its users.
    fn image_users(&self) -> BTreeMap<&str, ImageUsers<'_>> {
        let ClusterState { store, specs, .. } = self.cluster;

        let mut by_image = BTreeMap::new();
        for ((service, revision), nodes) in self.nodes_by_revision() {
            let Some(spec) = specs.get(revision) else {
                continue;
            };

            let record = store.revision(service, revision);
            let has_auth = record.is_some_and(|record| record.registry_auth.is_some());

            for image in spec.task.container.images() {
                if nodes.is_empty() && !self.needs_image_later(spec, image) {
                    continue;
                }

                let users = by_image.entry(image).or_insert_with(|| ImageUsers {
                    spec: spec.as_ref(),
                    authorized: None,
                    nodes: BTreeSet::new(),
                });
                users.nodes.extend(&nodes);

                // The credentials are for the registry of the container's own image.
                if has_auth && image == spec.task.container.image {
                    users.authorized = Some((service, revision));
                }
            }
        }
        by_image
    }

    /// Returns the revisions whose images are in use, each with the nodes that have pulled them for
    /// an unfinished task and are not down. An idle service that will need an image has no nodes.
    fn nodes_by_revision(&self) -> BTreeMap<(ServiceId, RevisionId), BTreeSet<NodeId>> {
        let ClusterState {
            store,
            specs,
            members,
            ..
        } = self.cluster;

        let mut by_revision: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
        for task in store.tasks() {
            if !task.desired.is_live() || task.is_finished(store.status_of(task)) {
                continue;
            }
            if let Some(node) = task.node
                && members.is_present(node)
                && self.has_pulled(task)
            {
                by_revision
                    .entry((task.service, task.revision))
                    .or_default()
                    .insert(node);
            }
        }

        for service in store.listed_services() {
            let revision = service.current;
            let Some(spec) = specs.get(revision) else {
                continue;
            };

            let mut images = spec.task.container.images();
            if images.any(|image| self.needs_image_later(spec, image)) {
                by_revision.entry((service.id, revision)).or_default();
            }
        }

        by_revision
    }

    /// Returns whether a service's image needs copies while no task runs it.
    fn needs_image_later(&self, spec: &ServiceSpec, image: &str) -> bool {
        // No operator is present when a scheduled run finds that its image is gone.
        if spec.schedule.is_some() {
            return true;
        }

        let Some(pushed) = self.find_pushed_version(ImageRef::parse(image)) else {
            return false;
        };

        // A service that is scaled to zero could not pull a pushed image later, because no registry
        // has it. A restored image is in a repository, which only a full node can read.
        spec.mode == Mode::Replicated(0) || pushed.is_restored()
    }

    /// Returns the pairs of operating system and architecture on which an image is used. The list
    /// is empty if they are unknown.
    fn platforms_of(
        &self,
        users: &ImageUsers<'_>,
        pushed: Option<&ImageVersion>,
    ) -> Vec<(String, String)> {
        if users.nodes.is_empty() {
            return match pushed {
                Some(version) => vec![(version.os.clone(), version.arch.clone())],
                None => users.spec.task.placement.platforms.clone(),
            };
        }

        users
            .nodes
            .iter()
            .filter_map(|node| self.cluster.store.description(*node))
            .map(|node| (node.os.clone(), node.arch.clone()))
            .collect()
    }

    fn is_working_full_node(&self, node: &NodeInfo) -> bool {
        let members = &self.cluster.members;
        if self.cluster.is_worker(node.id) || members.is_removed(node.id) {
            return false;
        }

        members.is_present(node.id) && node.description.engine == EngineState::Ready
    }
}
