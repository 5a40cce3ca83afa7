//! Detection of nodes that have not applied the restriction of a private port.
//!
//! A node lists a port in its description once its data plane has made that port private. Until
//! then, it serves the port as before. Its kernel does so even while the agent is not running.

use super::{age, list};
use crate::cluster::{ClusterState, StoreExt};
use crate::query::Query;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::NodeId;
use peer_model::service::Service;
use peer_routing::Port;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a reachable node may take to apply a restriction and to report that, after the service
/// has changed or the node has joined.
const APPLY_GRACE: Duration = Duration::from_secs(10);

/// The private ports of one service that some nodes have not applied.
pub struct PendingRestriction {
    ports: BTreeSet<Port>,
    nodes: BTreeSet<NodeId>,
}

impl PendingRestriction {
    /// Returns `None` if all nodes have applied all private ports of the service.
    pub fn find(query: &Query<'_>, service: &Service) -> Option<Self> {
        let ClusterState { store, members, .. } = query.cluster;
        let private = private_ports(query, service)?;

        let mut pending = Self {
            ports: BTreeSet::new(),
            nodes: BTreeSet::new(),
        };
        for node in members.ids() {
            // A node without a description has never run, and so has no rules.
            let Some(description) = store.description(node) else {
                continue;
            };

            for port in private.difference(&description.private_ports) {
                pending.ports.insert(*port);
                pending.nodes.insert(node);
            }
        }

        (!pending.nodes.is_empty()).then_some(pending)
    }

    /// Returns true if a node is expected to apply the service's latest change at any moment.
    pub fn awaits_node(&self, query: &Query<'_>, service: &Service) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| is_awaited(query, service, *node))
    }

    /// Returns true if a node should have applied the restriction by now.
    fn is_overdue(&self, query: &Query<'_>, service: &Service) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|node| !is_awaited(query, service, *node) && !has_just_joined(query, *node))
    }

    /// Names the ports and the nodes.
    pub fn cause(&self, query: &Query<'_>) -> String {
        let ports = self.ports.iter();
        let ports = list(ports.map(|(protocol, number)| format!("{number}/{}", protocol.as_str())));
        let nodes = list(self.nodes.iter().map(|node| query.hostname(*node)));

        format!(
            "port {ports} is not private yet on {nodes}, and stays open there if it was open before"
        )
    }
}

/// Adds a condition for each service with a private port that a node should have applied by now.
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

/// Returns true if the node is reachable, and the service has only just changed.
fn is_awaited(query: &Query<'_>, service: &Service, node: NodeId) -> bool {
    age(query, service.updated) < APPLY_GRACE && query.cluster.members.is_reachable(node)
}

/// Returns true if the node is new. It writes its description before it has any route table.
fn has_just_joined(query: &Query<'_>, node: NodeId) -> bool {
    let description = query.cluster.store.description(node);
    description.is_some_and(|description| age(query, description.joined) < APPLY_GRACE)
}

/// Returns the service's ports that are private in this node's route table, if there are any.
fn private_ports(query: &Query<'_>, service: &Service) -> Option<BTreeSet<Port>> {
    let ClusterState { store, specs, .. } = query.cluster;
    let access = &query.routes.router_table().access;
    let spec = specs.get(store.effective_revision(service))?;

    let mut private = BTreeSet::new();
    for port in specs.effective_ports(service, store).iter() {
        // In a conflict, the table's entry can belong to another service.
        let key = (port.protocol, port.published);
        if access.contains_key(&key) && spec.port_access(port).is_private() {
            private.insert(key);
        }
    }

    (!private.is_empty()).then_some(private)
}
