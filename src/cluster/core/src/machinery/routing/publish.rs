//! Recomputes the dirty entries of this node's [two tables](crate::machinery::routing), and
//! *publishes* the results: it sends them to the data plane.
//!
//! `self.router` computes the route table. Both tables share one version counter.

use super::network::NetworkUpdate;
use super::previous_targets::last_converged_revision;
use super::{Routes, canary_traffic};
use crate::state::cluster::ClusterState;
use crate::state::io::Effect;
use crate::state::outbox::Outbox;
use peer_executor::Executor;
use peer_model::ids::ServiceId;
use peer_model::nodes::Liveness;
use peer_model::services::Service;
use peer_model::spec::{PortAccess, PortOptions, PublishedPort, ServiceSpec};
use peer_network::{Change, NetworkTable};
use peer_routing::{Endpoint, Port, PortOwner, ServicePorts, Subnets};
use std::collections::BTreeMap;

impl Routes {
    /// Recomputes the outdated entries and publishes the tables that changed. Returns true if it
    /// published any.
    ///
    /// The store must have reported all its changes. Otherwise, a table would combine entries from
    /// before and after one write, and could leave a port without its backends.
    pub fn publish(
        &mut self,
        cluster: &ClusterState,
        executor: &Executor,
        outbox: &mut Outbox,
    ) -> bool {
        debug_assert!(
            !cluster.store.has_outputs(),
            "the routes are published before the store has reported its changes"
        );

        let version_before = self.version;

        // The route table depends on the network table, so that one is updated first.
        let mut routes_changed = self.publish_network_table(cluster, outbox);
        routes_changed |= self.update_route_table(cluster, executor, outbox);
        if routes_changed {
            self.version += 1;
            self.mesh_progress.sent = self.version;
            self.restrictions.record_table(self.version, &cluster.store);
            outbox.push_now(Effect::UpdateRoutes {
                version: self.version,
                table: self.router.table().clone(),
            });
        }

        self.version != version_before
    }

    /// Updates and publishes the network table, and marks the routes that depend on it. Returns
    /// true if that has already changed the route table.
    fn publish_network_table(&mut self, cluster: &ClusterState, outbox: &mut Outbox) -> bool {
        let Some(network) = &mut self.network else {
            return false;
        };
        let old_ingress = network.table().ingress;
        let NetworkUpdate {
            changes,
            ingress_changed,
            direct_peers,
        } = network.update(cluster, &self.unreachable);
        let table = network.table();

        // A route contains its backend's address on the ingress network, if that is reachable.
        if table.ingress != old_ingress {
            self.dirty_services
                .extend(cluster.store.services().map(|service| service.id));
        }
        for node in ingress_changed {
            for task in cluster.store.tasks_on(node) {
                self.dirty_tasks.insert((task.service, task.id));
            }
        }

        let mut routes_changed = false;
        if let Some(peers) = direct_peers {
            routes_changed |= self.router.set_direct_peers(peers);
        }
        let changes_subnets =
            |change: &Change| matches!(change, Change::Ingress(_) | Change::Network(..));
        if changes.iter().any(changes_subnets) {
            routes_changed |= self.router.set_subnets(subnets_of(table));
        }

        if !changes.is_empty() {
            self.version += 1;
            self.network_progress.sent = self.version;
            outbox.push_now(Effect::UpdateNetwork {
                version: self.version,
                changes,
            });
        }
        routes_changed
    }

    /// Recomputes the dirty parts of the route table. Returns true if the table has changed.
    fn update_route_table(
        &mut self,
        cluster: &ClusterState,
        executor: &Executor,
        outbox: &mut Outbox,
    ) -> bool {
        let mut changed = false;

        if !self.dirty_services.is_empty() {
            for service in std::mem::take(&mut self.dirty_services) {
                changed |= self.update_service(service, cluster, executor);

                // This node must confirm each change that closes or restricts a port. That takes a
                // new table version, even if the table's content is the same.
                changed |= self.restrictions.update_service(service, cluster);
            }
            self.log_port_conflicts(&cluster.store, outbox);
        }

        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .filter(|task| task.service == service);
            let endpoint = task.and_then(|task| self.endpoint(task, cluster, executor));
            changed |= self.router.update_task(service, id, endpoint);
        }

        for task in std::mem::take(&mut self.changed_addresses) {
            // A draining target is finishing its open connections. It stays only while the task's
            // container still runs at that address.
            let address = executor.address(task);
            changed |= self.router.prune_draining_targets(task, address);
        }

        if let Some(ports) = self.host_mode_ports.update(cluster) {
            changed |= self.router.set_host_mode_ports(ports);
        }

        if std::mem::take(&mut self.edge_dirty) {
            changed |= self.router.set_edge_settings(cluster.store.edge_settings());
            changed |= self.router.set_maintenance(cluster.store.maintenances());
        }
        if let Some(files) = self.new_files.take() {
            changed |= self.router.set_files(files);
        }

        // The data plane needs the down nodes only if it forwards anything.
        if self.members_dirty && self.router.table().frontends().next().is_some() {
            self.members_dirty = false;
            let down = cluster
                .members
                .others()
                .filter(|member| member.liveness == Liveness::Down)
                .map(|member| member.node);
            changed |= self.router.set_down_nodes(down.collect());
        }

        changed
    }

    /// Recomputes the ports, routes and backends of a service. Returns true if the table has
    /// changed.
    fn update_service(
        &mut self,
        id: ServiceId,
        cluster: &ClusterState,
        executor: &Executor,
    ) -> bool {
        let store = &cluster.store;
        self.converged_revisions.remove(&id);

        let Some(service) = store.service(id) else {
            return self.remove_routes(id);
        };
        let ports = &service.ports;

        // Only the spec shows which ports are private and which paths are guarded, so nothing may
        // change without it.
        let Some(spec) = cluster.specs.get(service.current) else {
            return false;
        };
        let routes = &spec.routes;
        let auth_ports = cluster.specs.auth_ports(id);

        let has_ports = ports.iter().any(peer_routing::is_routed);
        if routes.is_empty() && auth_ports.is_empty() && !has_ports {
            return self.remove_routes(id);
        }

        if !routes.is_empty() {
            let converged = last_converged_revision(id, store);
            self.converged_revisions.insert(id, converged);
        }

        let endpoints: Vec<Endpoint> = store
            .tasks_of(id)
            .filter_map(|task| self.endpoint(task, cluster, executor))
            .collect();
        let auth_names = routes
            .iter()
            .flat_map(|route| &route.rules.forward_auth)
            .map(|auth| auth.service.as_str());
        let published = ServicePorts {
            auth_services: auth_names
                .map(|name| (name, ServiceId::from_name(cluster.id, name)))
                .collect(),
            auth_ports,
            name: &service.name,
            created: service.created,
            ports,
            options: port_options(service, ports, cluster),
            routes,
            access: port_access(spec, ports),
            canary: canary_traffic(id, store),
            // `peer migrate` sets this label.
            handover: PortOwner::from_labels(&spec.labels),
        };
        self.router.update(id, &published, endpoints.into_iter())
    }

    /// Removes all routes of a service, by an update without ports and backends. Returns true if
    /// the table has changed.
    fn remove_routes(&mut self, service: ServiceId) -> bool {
        self.router
            .update(service, &ServicePorts::default(), std::iter::empty())
    }
}

/// Returns the subnets of the network table that the routing mesh needs.
fn subnets_of(table: &NetworkTable) -> Subnets {
    let internal = table.networks.values().filter(|subnet| subnet.internal);
    Subnets {
        ingress: table.ingress.map(|ingress| ingress.subnet),
        internal: internal.map(|subnet| subnet.prefix).collect(),
    }
}

/// Returns the options of the ports that do not use the defaults, from the current spec.
fn port_options(
    service: &Service,
    ports: &[PublishedPort],
    cluster: &ClusterState,
) -> BTreeMap<Port, PortOptions> {
    let Some(spec) = cluster.specs.get(service.current) else {
        return BTreeMap::new();
    };

    ports
        .iter()
        .map(|port| ((port.protocol, port.published), spec.port_options(port)))
        .filter(|(_, options)| *options != PortOptions::default())
        .collect()
}

/// Returns the access rules of those of `ports` that are private.
fn port_access(spec: &ServiceSpec, ports: &[PublishedPort]) -> BTreeMap<Port, PortAccess> {
    ports
        .iter()
        .filter(|port| peer_routing::is_routed(port))
        .map(|port| ((port.protocol, port.published), spec.port_access(port)))
        .filter(|(_, access)| access.is_private())
        .collect()
}
