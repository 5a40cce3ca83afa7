//! Detection of nodes that have not applied a change that restricts or removes a published port.
//!
//! Such a node serves the port as before. Its kernel does so even while the agent is not running.

use crate::machinery::query::Query;
use crate::machinery::query::describe::{age, list};
use crate::machinery::routing::Restrictions;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::NodeId;
use peer_model::services::Service;
use peer_model::time::Now;
use peer_routing::Port;
use std::time::Duration;

/// How long a reachable node may take to apply a restriction and to report that, after the service
/// has changed or the node has joined.
const APPLY_GRACE: Duration = Duration::from_secs(10);

/// The nodes that have not applied the latest restriction of one service.
pub struct PendingRestriction {
    nodes: Vec<NodeId>,
    /// The ports of that restriction.
    ports: Vec<Port>,
}

impl PendingRestriction {
    /// Returns `None` if the service has no restriction, or if all nodes have applied it.
    pub fn find(query: &Query<'_>, service: &Service) -> Option<Self> {
        let restrictions = &query.routes.restrictions;
        let nodes = restrictions.pending_nodes(service.id, query.cluster);
        if nodes.is_empty() {
            return None;
        }

        let restriction = service.restriction.as_ref()?;
        Some(Self {
            nodes,
            ports: restriction.ports.clone(),
        })
    }

    /// Returns true if a node should have applied the restriction by now.
    fn is_overdue(&self, query: &Query<'_>, service: &Service) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| {
            !is_awaited(service, *node, query.cluster, query.now) && !has_just_joined(query, *node)
        })
    }

    /// Names the nodes and the ports.
    pub fn cause(&self, query: &Query<'_>) -> String {
        let nodes = list(self.nodes.iter().map(|node| query.hostname(*node)));
        let ports = list_ports(&self.ports);

        format!(
            "the latest restriction or removal of ports is not confirmed on {nodes}, so {ports} \
             may still be open there"
        )
    }
}

/// Returns a text such as "port 53/udp" or "ports 53/tcp, 53/udp". It shortens a long list.
pub fn list_ports(ports: &[Port]) -> String {
    let noun = if ports.len() == 1 { "port" } else { "ports" };
    let names = ports
        .iter()
        .map(|(protocol, number)| format!("{number}/{}", protocol.as_str()));

    format!("{noun} {}", list(names))
}

/// Adds a condition for each service with a restriction that a node should have applied by now.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    for service in query.cluster.store.services() {
        let Some(pending) = PendingRestriction::find(query, service) else {
            continue;
        };
        if !pending.is_overdue(query, service) {
            continue;
        }

        conditions.push(Condition::error(
            ConditionKind::RestrictionPending,
            Subject::service(&service.name),
            pending.cause(query),
            "start the agent there and let it reach the cluster, or block the port in a firewall \
             in front of the node; if the agent runs, read its log with `journalctl -u peer`; if \
             the machine no longer exists, run `peer node rm NODE`",
        ));
    }
}

/// Returns true if a node is expected to apply the service's latest restriction at any moment.
pub fn is_applying_restriction(
    service: &Service,
    restrictions: &Restrictions,
    cluster: &ClusterState,
    now: Now,
) -> bool {
    let mut pending = restrictions.pending_nodes(service.id, cluster).into_iter();
    pending.any(|node| is_awaited(service, node, cluster, now))
}

/// Returns true if the node is reachable, and the service has only just changed.
fn is_awaited(service: &Service, node: NodeId, cluster: &ClusterState, now: Now) -> bool {
    let age = Duration::from_millis(now.wall.0.abs_diff(service.updated.0));
    age < APPLY_GRACE && cluster.members.is_reachable(node)
}

/// Returns true if the node is new. It writes its description before it has any route table.
fn has_just_joined(query: &Query<'_>, node: NodeId) -> bool {
    let description = query.cluster.store.description(node);
    description.is_some_and(|description| age(query, description.joined) < APPLY_GRACE)
}
