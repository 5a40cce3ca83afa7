//! Queries for HTTP routes and the settings of the edge.
//!
//! A route's *destination* ([`RouteTarget`]) is the [target](crate::machinery::routing) port of its
//! service. After the target has changed, a task can still serve the previous one.

use crate::features::ports::published::tcp_publishers;
use crate::machinery::query::Query;
use crate::machinery::query::view::{
    BlockedNode, LocalRouteTarget, RouteConflict, RouteView, RuleFault,
};
use crate::state::cluster::ClusterState;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::ids::ServiceId;
use peer_model::nodes::Liveness;
use peer_model::problem::{ConditionKind, MAX_PROBLEMS, printable};
use peer_model::services::Service;
use peer_model::spec::{AuthService, Route, TlsMode};
use peer_routing::{BackendAddress, Backends, RouteTarget};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The tasks behind the destination of a route.
#[derive(Clone, Copy, Default)]
pub(crate) struct TargetTasks {
    /// The number of tasks to which this node can forward the route's requests.
    pub ready: usize,
    /// Those of the `ready` tasks that receive the requests on the route's own target.
    on_target: usize,
    /// The port on which one of the other `ready` tasks receives them.
    other_port: Option<u16>,
    /// The number of started tasks that have accepted no connection on the target so far.
    pub closed: usize,
}

impl TargetTasks {
    /// Returns the port to which the requests still go, if the target has changed and no task
    /// accepts connections on it.
    pub fn previous_target(&self) -> Option<u16> {
        // A target that has not been probed yet is no problem.
        if self.on_target > 0 || self.closed == 0 {
            return None;
        }

        self.other_port
    }
}

impl Query<'_> {
    /// Returns the settings of the edge.
    pub fn edge_settings(&self) -> EdgeSettings {
        self.cluster.store.edge_settings()
    }

    /// Returns every host that has a route, with the strongest mode among its routes.
    pub fn route_hosts(&self) -> BTreeMap<HostName, TlsMode> {
        self.cluster.route_hosts()
    }

    /// Returns the routes of all services, ordered by host and path.
    pub fn routes(&self) -> Vec<RouteView> {
        let ClusterState { store, specs, .. } = self.cluster;
        let blocked_nodes: Arc<[BlockedNode]> = self.blocked_edge_nodes().into();
        let port_conflict = self.edge_port_conflict();
        let maintenance = BTreeMap::from_iter(store.maintenances().map(|it| (&it.host, it)));

        // Many routes can have one destination.
        let mut counted = BTreeMap::new();
        let mut views = Vec::new();
        for (service, route) in specs.all_routes(store) {
            let tasks = match RouteTarget::of(service.id, route) {
                Some(target) => *counted
                    .entry(target)
                    .or_insert_with(|| self.target_tasks(target)),
                // A redirect has no destination.
                None => TargetTasks::default(),
            };
            let address_conflict = self.address_conflict(service, route);

            views.push(RouteView {
                service_id: service.public_id(),
                service_name: service.name.clone(),
                route: route.clone(),
                ready_backends: tasks.ready,
                closed_tasks: tasks.closed,
                previous_target: tasks.previous_target(),
                rule_fault: self.rule_fault(route),
                maintenance: maintenance.get(&route.host).copied().cloned(),
                conflict: address_conflict.or_else(|| port_conflict.clone()),
                blocked_nodes: blocked_nodes.clone(),
            });
        }

        views.sort_by_cached_key(|view| view.route.address());
        views
    }

    /// Returns why the `forward-auth` of a route refuses every request, if it does.
    pub(crate) fn rule_fault(&self, route: &Route) -> Option<RuleFault> {
        let auth = route.rules.forward_auth.as_ref()?;
        let AuthService { service, port, .. } = auth;
        let id = ServiceId::from_name(self.cluster.id, service);

        if self.cluster.store.service(id).is_none() {
            return Some(RuleFault {
                cause: format!("the service {service} of its forward-auth does not exist"),
                fix: "deploy that service, or write its name as `peer service ls` shows it"
                    .to_owned(),
            });
        }
        if self.target_tasks(RouteTarget::for_auth(id, *port)).ready > 0 {
            return None;
        }

        Some(RuleFault {
            cause: format!("no task of its forward-auth accepts connections on port {port}"),
            fix: format!("see `peer service ps {service}`, or correct the port"),
        })
    }

    /// Returns one ready task on this node for each destination of the routes that are in effect.
    pub fn local_route_targets(&self) -> Vec<LocalRouteTarget> {
        let table = self.routes.router_table();

        let mut visited = BTreeSet::new();
        let mut targets = Vec::new();
        for served in table.hosts.iter() {
            let Some(destination) = RouteTarget::of(served.service, &served.route) else {
                continue;
            };
            if !visited.insert(destination) {
                continue;
            }

            if let Some(address) = table.backends(destination).and_then(local_address) {
                targets.push(LocalRouteTarget {
                    service_name: served.service_name.clone(),
                    route: served.route.address(),
                    protocol: destination.options.protocol,
                    address,
                });
            }
        }

        targets
    }

    /// Counts the live tasks of the destination's service that serve it, and those that refuse it.
    pub(crate) fn target_tasks(&self, target: RouteTarget) -> TargetTasks {
        let store = &self.cluster.store;
        let backends = self.routes.router_table().backends(target);

        let mut tasks = TargetTasks::default();
        for task in store.tasks_of(target.service) {
            let Some(status) = store.status_of(task) else {
                continue;
            };
            if !task.desired.is_live() || status.has_ended() {
                continue;
            }

            if status.closed_ports.contains(&target.target) {
                tasks.closed += 1;
            }

            let Some(backend) = backends.and_then(|backends| backends.get(task.id)) else {
                continue;
            };

            // A task with a health check is a backend even while its port is closed.
            if status.closed_ports.contains(&backend.target) {
                continue;
            }

            tasks.ready += 1;
            if backend.target == target.target {
                tasks.on_target += 1;
            } else {
                tasks.other_port = Some(backend.target);
            }
        }
        tasks
    }

    /// Returns the conflict if another service has the host and the path of `route`.
    pub(crate) fn address_conflict(
        &self,
        service: &Service,
        route: &Route,
    ) -> Option<RouteConflict> {
        let owner = self.routes.router_table().hosts.owner_of(route)?;
        if owner.service == service.id {
            return None;
        }

        Some(RouteConflict::Address {
            service: owner.service_name.clone(),
        })
    }

    /// Returns the conflict if the cluster has routes, and a service publishes a port of the edge.
    pub(crate) fn edge_port_conflict(&self) -> Option<RouteConflict> {
        let store = &self.cluster.store;
        if self.routes.router_table().hosts.is_empty() {
            return None;
        }

        store.edge_settings().ports().into_iter().find_map(|port| {
            let publisher = tcp_publishers(port, store).next()?;
            Some(RouteConflict::Port {
                port,
                service: publisher.name.clone(),
            })
        })
    }

    /// Returns an entry for each port of the edge that a node cannot open.
    fn blocked_edge_nodes(&self) -> Vec<BlockedNode> {
        let ClusterState { store, members, .. } = self.cluster;

        let mut blocked = Vec::new();
        for node in store.nodes() {
            // The reports of a node that is down are outdated.
            if members.is_removed(node) || members.liveness(node) == Liveness::Down {
                continue;
            }
            let Some(description) = store.description(node) else {
                continue;
            };

            for problem in description.problems.iter().take(MAX_PROBLEMS) {
                if problem.kind == ConditionKind::EdgePortBlocked {
                    blocked.push(BlockedNode {
                        hostname: description.hostname.clone(),
                        cause: printable(&problem.cause),
                    });
                }
            }
        }
        blocked
    }
}

/// Returns the address and the port of the first backend that runs on this node.
fn local_address(backends: &Backends) -> Option<SocketAddr> {
    backends.iter().find_map(|backend| match backend.address {
        BackendAddress::Local(ip) => Some(SocketAddr::new(ip, backend.target)),
        BackendAddress::Remote { .. } => None,
    })
}
