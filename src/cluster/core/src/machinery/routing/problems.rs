//! The problems with forwarding traffic that operators must see: unreachable nodes, blocked ports,
//! failures of the router, and ports that two services publish.

use super::Routes;
use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::Liveness;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_routing::Port;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

impl Routes {
    /// Replaces the nodes that do not respond to the router's probes, and logs the changes.
    pub fn set_unreachable(
        &mut self,
        nodes: BTreeSet<NodeId>,
        cluster: &ClusterState,
        outbox: &mut Outbox,
    ) {
        let old = std::mem::replace(&mut self.unreachable, nodes);
        let changed = &old ^ &self.unreachable;
        for node in changed {
            self.node_changed(node, &cluster.store);

            // For a node that has failed, a warning about its network would be misleading.
            if cluster.members.liveness(node) != Liveness::Alive {
                continue;
            }

            let name = cluster.store.hostname(node);
            if old.contains(&node) {
                outbox.inform(format!(
                    "node {name} is reachable on the cluster network again"
                ));
            } else {
                let port = cluster.members.address(node).map_or(0, |addr| addr.port());
                outbox.warn(format!(
                    "node {name} is unreachable on the cluster network (UDP port {port}), so its \
                     tasks receive no traffic from this node unless a service has no others: run \
                     `peer network check`"
                ));
            }
        }
    }

    /// Replaces the ports on which other nodes do not accept direct connections, and logs the new
    /// entries.
    pub fn set_blocked_direct_ports(
        &mut self,
        blocked: BTreeMap<NodeId, BTreeSet<u16>>,
        cluster: &ClusterState,
        outbox: &mut Outbox,
    ) {
        let old = self.direct_port_problems(cluster);
        self.blocked_direct_ports = blocked;

        for problem in self.direct_port_problems(cluster) {
            if !old.contains(&problem) {
                outbox.warn(format!("{}: {}", problem.cause, problem.fix));
            }
        }
    }

    /// Returns a problem for each live node that does not accept direct connections.
    pub fn direct_port_problems(&self, cluster: &ClusterState) -> Vec<NodeProblem> {
        self.blocked_direct_ports
            .iter()
            .filter(|(node, _)| cluster.members.liveness(**node) == Liveness::Alive)
            .map(|(node, ports)| direct_port_problem(&cluster.store.hostname(*node), ports))
            .collect()
    }

    /// Records the start or the end of a failure of the router, and logs it.
    pub fn set_network_failure(&mut self, failure: Option<String>, outbox: &mut Outbox) {
        if failure == self.network_failure {
            return;
        }

        match &failure {
            Some(reason) => outbox.warn(format!(
                "cannot update the cluster network on this node: {reason}"
            )),
            None => outbox.inform("the cluster network on this node is up to date again"),
        }
        self.network_failure = failure;
    }

    /// Logs new port conflicts. A rollback by an older agent (format version 1) can restore a port
    /// that another service has taken meanwhile. The later service is then unreachable on that
    /// port.
    pub(super) fn log_port_conflicts(&mut self, store: &Store, outbox: &mut Outbox) {
        let conflicts = self.router.conflicts();
        for (&(port, later), &first) in conflicts {
            let is_logged = self.port_conflicts.get(&(port, later)) == Some(&first);
            if !is_logged {
                outbox.warn(port_conflict_message(port, first, later, store));
            }
        }

        self.port_conflicts = conflicts.clone();
    }

    /// Returns the service's ports that route to another service, each with a warning.
    pub fn port_conflicts_of(&self, service: ServiceId, store: &Store) -> BTreeMap<Port, String> {
        let mut warnings = BTreeMap::new();
        for (&(port, later), &first) in self.router.conflicts() {
            if later == service {
                warnings.insert(port, port_conflict_message(port, first, later, store));
            }
        }
        warnings
    }
}

fn direct_port_problem(hostname: &str, ports: &BTreeSet<u16>) -> NodeProblem {
    let ports: Vec<String> = ports.iter().map(|port| format!("{port}/tcp")).collect();
    let ports = ports.join(", ");
    NodeProblem::warning(
        ConditionKind::DirectPortBlocked,
        format!(
            "node {hostname} does not accept direct connections to {ports}, so its replicas are \
             reached through the cluster network"
        ),
        "allow the published ports between the nodes, or run `peer network settings \
         --direct-ports off`",
    )
}

/// Returns the warning that a port routes to the service `first`, and not to `later`.
fn port_conflict_message(
    (protocol, port): Port,
    first: ServiceId,
    later: ServiceId,
    store: &Store,
) -> String {
    let name = |id: ServiceId| match store.service(id) {
        Some(service) => service.name.clone(),
        None => id.to_string(),
    };
    let protocol = protocol.as_str();
    let first = name(first);
    let later = name(later);

    format!(
        "port {port}/{protocol} routes to service {first}, which publishes it too: {later} is \
         unreachable on that port; give it another port, or remove {first}"
    )
}
