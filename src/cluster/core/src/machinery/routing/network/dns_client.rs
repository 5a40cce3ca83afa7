//! The DNS rules of a local task: where it resolves names, and where its other queries go.
//!
//! The router is this node's gateway to the [overlays](crate::features::networks), and runs their
//! DNS server.

use super::{NetworkRoutes, peer_group, stack_of};
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use peer_model::ids::ObjectId;
use peer_model::networks::{NetworkSpec, manages_own_network, outside_dns_servers};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Task, TaskPhase};
use peer_network::table::DnsClient;
use std::net::IpAddr;

impl NetworkRoutes {
    /// Returns on which networks and in which scopes a local task resolves names, and whether its
    /// other queries are forwarded to the machine's DNS servers.
    pub(super) fn dns_client(
        &self,
        task: &Task,
        spec: &ServiceSpec,
        cluster: &ClusterState,
    ) -> DnsClient {
        let resolver = Resolver::new(cluster.id, &cluster.store);
        let container = &spec.task.container;
        let networks = resolver.overlay_ids(spec);

        // A task whose networks are all internal must not reach the outside, not even through DNS.
        let has_external_overlay = networks
            .iter()
            .filter_map(|id| self.table().networks.get(id))
            .any(|subnet| !subnet.internal);
        let reaches_outside =
            has_external_overlay || has_external_node_local_network(spec, resolver);

        // Only a container without a health check has its ports probed, so it alone has
        // `open_ports`.
        let status = cluster.store.status_of(task);
        let has_health_check = status.is_none_or(|status| status.open_ports.is_none());

        let has_own_servers = !container.dns.servers.is_empty();
        let servers = self.forwardable_servers(spec, &networks, cluster);
        DnsClient {
            networks,
            // The queries of a task with its own servers are forwarded only if this node can query
            // those servers in its place.
            forwards: reaches_outside && (!has_own_servers || servers.is_some()),
            servers: servers.unwrap_or_default(),
            has_own_servers,
            stack: stack_of(spec).map(str::to_owned),
            service: Some(task.service),
            is_ready: status.is_some_and(|status| status.phase == TaskPhase::Running),
            // Services of one stack with the same image form a peer group. Their tasks may need to
            // reach each other to pass their health checks.
            peer_group: has_health_check.then(|| peer_group(spec)),
        }
    }

    /// Returns a task's own DNS servers, if the node reaches them as the task would. The engine
    /// driver redirects a task's queries to the router under the same conditions.
    fn forwardable_servers(
        &self,
        spec: &ServiceSpec,
        overlays: &[ObjectId],
        cluster: &ClusterState,
    ) -> Option<Vec<IpAddr>> {
        let container = &spec.task.container;
        let is_privileged = container.hardware.privileged;
        // Such a container may be a router or a VPN client, with other routes than the node.
        if manages_own_network(is_privileged, &container.cap_add, container.sysctls.keys()) {
            return None;
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut references = container.networks.iter();
        if references.any(|reference| resolver.node_local_network(reference).is_some()) {
            return None;
        }

        // The router's own address is left out. `outside_dns_servers` returns `None` if another
        // server is inside the container or on one of its subnets.
        let mut servers = container.dns.servers.clone();
        let mut prefixes = Vec::new();
        for id in overlays {
            if let Some(subnet) = self.table().networks.get(id) {
                servers.retain(|server| *server != subnet.router.to_string());
                prefixes.push(subnet.prefix);
            }
        }
        outside_dns_servers(&servers, &prefixes)
    }
}

/// Returns true if the spec uses a node-local network that is not known to be internal.
fn has_external_node_local_network(spec: &ServiceSpec, resolver: Resolver) -> bool {
    let references = spec.task.container.networks.iter();
    references
        .filter_map(|reference| resolver.node_local_network(reference))
        .any(|network| !NetworkSpec::parse(&network.spec_json).is_ok_and(|spec| spec.internal))
}
