//! Warnings about tasks that move away from data that no binding protects.
//!
//! Such a task moves as it does on Swarm, because a bind mount may be on shared storage. A change
//! that allows or causes a move has a warning. The condition `data-left-behind` reports it later.

use crate::cluster::{ClusterState, SpecCache, StoreExt};
use crate::io::{Warning, WarningCode};
use crate::planning::node_infos;
use peer_model::ids::NodeId;
use peer_model::node::{Availability, NodeSpec};
use peer_model::spec::{Mode, STATELESS_LABEL, ServiceSpec};
use peer_model::task::Task;
use peer_scheduler::NodeInfo;
use peer_store::Store;
use std::collections::BTreeMap;

/// The maximum number of services that the reply to a node's change warns about.
const MAX_WARNINGS: usize = 16;

type Nodes = BTreeMap<NodeId, NodeInfo>;

/// Returns a warning if the tasks of `new` can move without their data, unlike those of `old`.
pub fn check_spec(new: &ServiceSpec, old: Option<&ServiceSpec>, nodes: &Nodes) -> Option<Warning> {
    let source = data_at_risk(new, nodes)?;
    if old.and_then(|old| data_at_risk(old, nodes)) == Some(source) {
        return None;
    }

    let reason = format!(
        "a task can start on another node without its data in {source}: pin the service with the \
         constraint node.hostname==NODE, or set the service label {STATELESS_LABEL}=true if it \
         does not need that data"
    );
    let field = "TaskTemplate.ContainerSpec.Mounts";
    Some(Warning::for_field(WarningCode::General, field, &reason))
}

/// Returns the unbound data of a service that has replicas, and a choice of nodes.
fn data_at_risk<'a>(spec: &'a ServiceSpec, nodes: &Nodes) -> Option<&'a str> {
    let source = spec.unbound_data()?;
    if spec.mode == Mode::Replicated(0) {
        return None;
    }

    let eligible = nodes.values().filter(|node| node.satisfies_all(spec));
    (eligible.count() > 1).then_some(source)
}

/// Returns a warning if the constraints of `new` move one of `tasks` away from its data.
pub fn check_constraints<'a>(
    new: &ServiceSpec,
    tasks: impl Iterator<Item = &'a Task>,
    store: &Store,
    specs: &SpecCache,
    nodes: &Nodes,
) -> Option<Warning> {
    if !new.has_local_data() {
        return None;
    }

    for task in tasks {
        let Some(node) = task.node.and_then(|node| nodes.get(&node)) else {
            continue;
        };

        if !node.satisfies_all(new)
            && let Some(source) = unbound_source(task, store, specs)
        {
            return Some(move_warning(new, &source, node));
        }
    }

    None
}

/// Returns a warning for the first few services that leave data behind on the node `id`, once it
/// has the settings `changed`.
pub fn check_node(id: NodeId, changed: &NodeSpec, cluster: &ClusterState) -> Vec<Warning> {
    let ClusterState { store, specs, .. } = cluster;
    let nodes = node_infos(cluster);
    let Some(before) = nodes.get(&id) else {
        return Vec::new();
    };
    let after = NodeInfo {
        spec: changed.clone(),
        ..before.clone()
    };

    let mut warnings = BTreeMap::new();
    for task in store.tasks_on(id) {
        let Some(source) = unbound_source(task, store, specs) else {
            continue;
        };
        let Some(spec) = specs.get(task.revision) else {
            continue;
        };

        // A drained node's task waits if no other node can run it.
        let can_move = nodes
            .values()
            .any(|node| node.id != id && node.satisfies_all(spec));
        let is_moved_by_drain = is_drained(&after) && !is_drained(before) && can_move;
        let is_excluded = before.satisfies_all(spec) && !after.satisfies_all(spec);
        if is_moved_by_drain || is_excluded {
            warnings.insert(&spec.name, move_warning(spec, &source, before));
        }
    }

    warnings.into_values().take(MAX_WARNINGS).collect()
}

fn is_drained(node: &NodeInfo) -> bool {
    node.spec.availability == Availability::Drain
}

/// Returns a volume's name or a host path where an unfinished task has data without a binding.
fn unbound_source(task: &Task, store: &Store, specs: &SpecCache) -> Option<String> {
    if !task.desired.is_live() || task.is_finished(store.status_of(task)) {
        return None;
    }

    let service = store.service(task.service)?;
    if let Some(source) = specs.get(store.effective_revision(service))?.unbound_data() {
        return Some(source.to_owned());
    }

    // The binding of that name may be another service's.
    let claims = specs.claims(task, store);
    let mut volumes = specs.slot_volumes(task, store).into_iter();
    let separate = volumes.find(|volume| volume.is_writable && !claims.contains(volume))?;
    Some(separate.name)
}

fn move_warning(spec: &ServiceSpec, source: &str, node: &NodeInfo) -> Warning {
    let hostname = &node.description.hostname;
    let message = format!(
        "service {} moves without its data in {source}, which stays on {hostname}: if it needs \
         that data, copy it, or keep the service on that node",
        spec.name
    );
    Warning::new(WarningCode::General, message)
}
