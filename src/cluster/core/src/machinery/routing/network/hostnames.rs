//! The hostnames of containers. A spec sets one as fixed text or as a template.

use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use peer_model::engine::ContainerPlan;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::spec::ServiceSpec;
use peer_model::spec::template::{self, TemplateContext};
use peer_model::tasks::Task;
use peer_store::Store;
use std::collections::BTreeSet;

/// The maximum number of the [`hostnames_on_networks`].
const MAX_HIDDEN_HOSTNAMES: usize = 256;

/// Returns the hostnames that the local containers on the overlays of `plan` have, or may get.
/// All names of a standalone container count as hostnames.
///
/// The result becomes the plan's `hidden_hostnames`. The engine's resolver must leave those names
/// to the router, because it would answer with a local container of any stack.
pub fn hostnames_on_networks(plan: &ContainerPlan, cluster: &ClusterState) -> BTreeSet<String> {
    let overlays: BTreeSet<ObjectId> = plan
        .networks
        .iter()
        .filter(|network| network.overlay.is_some())
        .map(|network| network.id)
        .collect();
    if overlays.is_empty() {
        return BTreeSet::new();
    }

    let mut hostnames = task_hostnames(&overlays, cluster);
    hostnames.extend(standalone_names(&overlays, cluster));
    hostnames.into_iter().take(MAX_HIDDEN_HOSTNAMES).collect()
}

/// Returns the hostnames that the services on `overlays` set for their tasks on this node.
fn task_hostnames(overlays: &BTreeSet<ObjectId>, cluster: &ClusterState) -> BTreeSet<String> {
    let store = &cluster.store;
    let me = cluster.me();
    let resolver = Resolver::new(cluster.id, store);

    let mut hostnames = BTreeSet::new();
    for service in store.services() {
        let Some(spec) = cluster.specs.get(service.current) else {
            continue;
        };
        let Some(text) = &spec.task.container.hostname else {
            continue;
        };
        let networks = resolver.overlay_ids(spec);
        if !networks.iter().any(|id| overlays.contains(id)) {
            continue;
        }

        // A fixed hostname counts even without a local task. A template needs a task to expand.
        if !text.contains("{{") {
            hostnames.insert(text.clone());
            continue;
        }
        for task in store.tasks_of(service.id) {
            if task.node == Some(me) && task.desired.is_live() {
                hostnames.extend(hostname(task, me, spec, store));
            }
        }
    }
    hostnames
}

/// Returns the names and aliases of this node's standalone containers on `overlays`.
fn standalone_names(overlays: &BTreeSet<ObjectId>, cluster: &ClusterState) -> BTreeSet<String> {
    let attachments = cluster.store.attachments(cluster.me());

    let mut names = BTreeSet::new();
    for container in attachments.iter().flat_map(|record| &record.containers) {
        for (network, (_, aliases)) in &container.networks {
            if overlays.contains(network) {
                names.insert(container.name.clone());
                names.extend(aliases.iter().cloned());
            }
        }
    }
    names
}

/// Returns the hostname that a task's spec sets, with its templates expanded.
pub(super) fn hostname(
    task: &Task,
    node: NodeId,
    spec: &ServiceSpec,
    store: &Store,
) -> Option<String> {
    let text = spec.task.container.hostname.as_ref()?;
    if !text.contains("{{") {
        return Some(text.clone());
    }

    let description = store.description(node)?;
    let context = TemplateContext {
        service_id: store.public_service_id(task),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        node_id: node,
        node_hostname: description.hostname.clone(),
        node_os: description.os.clone(),
        node_arch: description.arch.clone(),
        task_id: task.id,
        task_name: task.name(&spec.name),
        slot: task.slot,
    };
    template::expand(text, &context).ok()
}
