//! Adapters between the records and the orchestrator. The leader uses them for its plans, and any
//! node uses them for provisional replicas and to plan a rebalancing.

pub mod addresses;
mod provisional;

pub use provisional::ProvisionalReplicas;

use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::limits::REBALANCE_DELAY;
use peer_model::node::Liveness;
use peer_model::object::FileRef;
use peer_orchestrator::{Orphan, ReconcileInput, ServiceState};
use peer_scheduler::NodeInfo;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the scheduler's view of every node that has a description.
pub fn node_infos(cluster: &ClusterState) -> BTreeMap<NodeId, NodeInfo> {
    let liveness_by_node = cluster.members.liveness();
    let info = |id: NodeId| {
        let description = cluster.store.description(id)?.clone();
        let liveness = liveness_by_node.get(&id).copied().unwrap_or(Liveness::Down);
        Some((id, NodeInfo { id, description, spec: cluster.store.node_spec(id), liveness }))
    };
    cluster.store.nodes().into_iter().filter_map(info).collect()
}

/// Returns the orchestrator's input, without the parts that only a leader knows.
pub fn reconcile_input<'a>(cluster: &'a ClusterState, nodes: &'a BTreeMap<NodeId, NodeInfo>) -> ReconcileInput<'a> {
    let mut services: BTreeMap<ServiceId, ServiceState<'a>> = BTreeMap::new();
    for service in cluster.store.services() {
        let rollout = cluster.store.rollout(service.id);
        let moves = cluster.store.moves(service.id).cloned().unwrap_or_default();
        services
            .insert(service.id, ServiceState { service, specs: BTreeMap::new(), rollout, tasks: Vec::new(), moves });
    }
    let mut orphans = Vec::new();
    for task in cluster.store.tasks() {
        let status = cluster.store.status_of(task);
        match services.get_mut(&task.service) {
            Some(state) => state.tasks.push((task, status)),
            None => {
                let spec = cluster.specs.get(task.revision).cloned();
                orphans.push(Orphan { task, status, spec });
            }
        }
    }
    for state in services.values_mut() {
        let referenced = [Some(state.service.current), state.service.previous, state.rollout.map(|r| r.to)];
        let referenced = referenced.into_iter().chain([state.rollout.and_then(|r| r.from)]).flatten();
        for id in referenced.chain(state.tasks.iter().map(|(t, _)| t.revision)) {
            if let Entry::Vacant(entry) = state.specs.entry(id)
                && let Some(spec) = cluster.specs.get(id)
            {
                entry.insert(spec.clone());
            }
        }
    }
    ReconcileInput {
        services,
        nodes,
        orphans,
        inherited: BTreeSet::new(),
        history_limit: cluster.store.task_history(),
        is_template: Box::new(|file: &FileRef| Resolver::new(cluster.id, &cluster.store).is_template(file)),
        address_shortage: Box::new(|_| None),
        volumes: Vec::new(),
        rebalance_policy: cluster.store.rebalance_policy(),
        rebalance_delay: REBALANCE_DELAY,
    }
}
