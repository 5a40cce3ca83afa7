//! A task as a possible backend: whether it receives traffic, and how it ranks among the replicas.
//!
//! The rank is a [`Liveness`]: a replica with a worse one is used only if the service has no better
//! replica. It starts as the liveness of the task's node, and three rules can lower it:
//! [`liveness_of`], [`task_liveness`] and [`routing_rank`].
//!
//! From best to worst, the order is `Alive`, `Suspect`, `Away` and `Down`, so `max` selects the
//! worse of two values.

use super::{Routes, canary_of, previous_targets};
use crate::state::cluster::ClusterState;
use peer_executor::Executor;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::{EngineState, Liveness, NodeDescription};
use peer_model::tasks::{Task, TaskStatus};
use peer_routing::Endpoint;
use peer_store::Store;
use std::collections::BTreeSet;

impl Routes {
    /// Returns a task as a possible backend, or `None` if it has no node with a known address.
    pub(super) fn endpoint(
        &self,
        task: &Task,
        cluster: &ClusterState,
        executor: &Executor,
    ) -> Option<Endpoint> {
        let node = task.node?;
        let node_addr = cluster.members.address(node)?;
        let status = status_for_routing(task, &cluster.store);
        let liveness = liveness_of(node, cluster, &self.unreachable);
        let liveness = task_liveness(liveness, task, &cluster.store);
        let canary = canary_of(task.service, &cluster.store);
        let is_in_canary_slot = canary.is_some_and(|canary| canary.has_slot(task.slot));

        Some(Endpoint {
            task: task.id,
            node,
            node_addr,
            routable: peer_routing::is_routable(task, status, liveness),
            open_ports: peer_routing::open_ports(task, status, liveness),
            previous_targets: previous_targets(task, &cluster.store, &cluster.specs),
            liveness: routing_rank(liveness, status, cluster.store.description(node)),
            local_ip: executor.address(task.id),
            ingress_ip: self
                .network
                .as_ref()
                .and_then(|network| network.ingress_ip(task)),
            is_canary: is_in_canary_slot && !is_injected(Bug::RoutesIgnoreCanaryShare),
        })
    }
}

/// Returns the status that decides whether a task receives traffic. `None` means no traffic: the
/// task has no status, its process has exited, or it is a *stray* canary task, which a deposed
/// leader created and which the service's rollout does not account for.
pub(super) fn status_for_routing<'a>(task: &Task, store: &'a Store) -> Option<&'a TaskStatus> {
    if task.is_stray_canary(store.rollout(task.service)) {
        return None;
    }

    store
        .status_of(task)
        .filter(|status| !status.has_lost_process)
}

/// Returns a node's liveness for routing. A member counts as suspect if connections from this node
/// would fail: only other nodes can reach its agent, the tunnel to it is broken, or it reports a
/// traffic problem. Its replicas are then used only if a service has no others, so a false alarm
/// never leaves a service without backends.
pub(super) fn liveness_of(
    node: NodeId,
    cluster: &ClusterState,
    unreachable: &BTreeSet<NodeId>,
) -> Liveness {
    let members = &cluster.members;
    let liveness = members.liveness(node);
    if node == members.me() {
        return liveness;
    }

    let is_cut_off = members.detector.is_unresponsive(node)
        || unreachable.contains(&node)
        || has_traffic_problem(node, &cluster.store);
    if is_cut_off {
        liveness.max(Liveness::Suspect)
    } else {
        liveness
    }
}

/// Returns the liveness by which a task is routed, given that of its node. A task that may stop at
/// any moment counts as suspect, so the replicas on nodes that are alive are preferred.
pub(super) fn task_liveness(node: Liveness, task: &Task, store: &Store) -> Liveness {
    if task.node.is_some_and(|id| may_lose_containers(id, store)) {
        node.max(Liveness::Suspect)
    } else {
        node
    }
}

/// Returns the liveness that ranks a routable task among the replicas of its service.
///
/// A paused task serves nothing, and the tasks of a machine that shuts down are certain to stop.
/// They rank last, also behind replicas whose node is suspect or away, as all other nodes are when
/// this agent starts. They stay routable for a service without other replicas, because withdrawing
/// them would only refuse connections that they may still serve.
pub fn routing_rank(
    liveness: Liveness,
    status: Option<&TaskStatus>,
    node: Option<&NodeDescription>,
) -> Liveness {
    let is_paused = status.is_some_and(|status| status.is_paused);
    let is_shutting_down = node.is_some_and(|node| node.is_shutting_down);

    if is_paused || is_shutting_down {
        Liveness::Down
    } else {
        liveness
    }
}

/// Returns true if the node reports that traffic does not reach its containers.
pub(super) fn has_traffic_problem(node: NodeId, store: &Store) -> bool {
    let description = store.description(node);
    description.is_some_and(|description| description.traffic_problem().is_some())
}

/// Returns true if the node's containers may stop at any moment, because its machine shuts down or
/// its engine does not respond.
pub(super) fn may_lose_containers(node: NodeId, store: &Store) -> bool {
    store.description(node).is_some_and(|description| {
        description.is_shutting_down || matches!(description.engine, EngineState::Unreachable(_))
    })
}
