//! The router, which keeps the route table up to date as services and tasks change.
//!
//! [`Router`] only computes the table. It is unrelated to the network namespace that the cluster
//! network calls a router.
//!
//! A service's *layout* is the set of its frontends. The *edge* is the proxy that serves HTTP
//! routes. A port is *private* if it has the option `listen` or `allow`.
//!
//! The [crate's documentation](crate#terms) defines *frontend*, *endpoint*, *backend*, *local
//! target*, *range*, *ingress network*, *liveness*, *split* and *preview port*.

use crate::hosts::HostClaims;
use crate::{
    Backend, BackendAddress, Backends, CanaryTraffic, Endpoint, Frontend, Port, PortConflicts,
    PortOwner, RouteTable, RouteTarget, ServicePorts, Split, Subnets, is_routed,
};
use peer_model::https::edge::EdgeSettings;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::nodes::Liveness;
use peer_model::spec::{
    PortAccess, PortOptions, Protocol, PublishedPort, group_ports, probed_ports,
};
use peer_model::time::WallTime;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Maintains a node's [`RouteTable`] incrementally.
///
/// An update recomputes only the routes of one task or one service. The resulting table does not
/// depend on the order of the updates.
#[derive(Debug)]
pub struct Router {
    me: NodeId,
    service_routes: BTreeMap<ServiceId, ServiceRoutes>,
    /// The services that publish each port, oldest first. A rollback of format version 1 can
    /// restore a port that another service has taken since. The oldest service gets the port.
    publishers: BTreeMap<Port, BTreeSet<Publisher>>,
    /// The last port of each range in `publishers`.
    ranges: BTreeMap<(Port, Publisher), u16>,
    conflicts: PortConflicts,
    host_claims: HostClaims,
    ingress_claims: IngressClaims,
    table: Arc<RouteTable>,
}

/// A service that publishes a port. The lowest value, which is the oldest service, gets the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Publisher {
    created: WallTime,
    service: ServiceId,
}

impl ServicePorts<'_> {
    fn options_of(&self, port: &PublishedPort) -> PortOptions {
        let options = self.options.get(&(port.protocol, port.published));
        options.copied().unwrap_or_default()
    }

    fn is_private(&self, port: &PublishedPort) -> bool {
        self.access.contains_key(&(port.protocol, port.published))
    }
}

/// A local replica's address on the ingress network, with its target port.
type IngressTarget = (Protocol, SocketAddrV4);

/// The local containers behind each ingress target. There can be several, because a stopping task
/// can have the same ingress address as another task.
#[derive(Debug, Default)]
struct IngressClaims {
    claims: BTreeMap<ClaimKey, Claim>,
}

/// Identifies a claim: one published port of one task that uses an ingress target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimKey {
    target: IngressTarget,
    task: TaskId,
    published_port: u16,
}

/// The place to which a claim routes its ingress target.
#[derive(Debug, Clone, Copy)]
struct Claim {
    /// The container's local address.
    address: SocketAddr,
    /// The last port, if the claim is for a range.
    last: Option<u16>,
}

impl IngressClaims {
    /// Adds a claim, and updates its target in `table`.
    fn insert(&mut self, key: ClaimKey, claim: Claim, table: &mut RouteTable) {
        self.claims.insert(key, claim);
        self.route(key.target, table);
    }

    /// Removes a claim, and updates its target in `table`.
    fn remove(&mut self, key: ClaimKey, table: &mut RouteTable) {
        self.claims.remove(&key);
        self.route(key.target, table);
    }

    /// Routes `target` to the address of its last claim in key order, or removes it if it has none.
    fn route(&self, target: IngressTarget, table: &mut RouteTable) {
        table.ingress_targets.remove(&target);
        table.ingress_ranges.remove(&target);

        let first = ClaimKey {
            target,
            task: TaskId::from_u128(0),
            published_port: 0,
        };
        let following = self.claims.range(first..);

        // Each claim overwrites the entries of the claim before it.
        let mut previous_task = None;
        for (key, claim) in following.take_while(|(key, _)| key.target == target) {
            // One task can have several claims, but it must not inherit another task's range.
            if previous_task != Some(key.task) {
                table.ingress_ranges.remove(&target);
            }
            previous_task = Some(key.task);

            table.ingress_targets.insert(target, claim.address);
            if let Some(last) = claim.last {
                table.ingress_ranges.insert(target, last);
            }
        }
    }
}

/// The part of the route table that one service contributes.
#[derive(Debug, Default)]
struct ServiceRoutes {
    layout: PortLayout,
    /// The endpoints that can be a backend or a local target.
    endpoints: BTreeMap<TaskId, Box<Endpoint>>,
    /// The ready backends of each frontend, by group and by the liveness of their nodes. No entry
    /// is empty.
    backends: BTreeMap<PoolKey, Backends>,
    canary: Option<CanaryTraffic>,
}

/// Identifies a pool: the backends of one frontend that are in the same group, and whose nodes have
/// the same liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    frontend: Frontend,
    group: Group,
    liveness: Liveness,
}

/// The backends of one pool, and the liveness of their nodes.
#[derive(Clone, Copy)]
struct Pool<'a> {
    liveness: Liveness,
    backends: &'a Backends,
}

/// The pools that receive a frontend's traffic.
struct UsedPools<'a> {
    stable: Option<Pool<'a>>,
    canary: Option<Pool<'a>>,
}

/// The addresses of one port of a local container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LocalTarget {
    protocol: Protocol,
    address: SocketAddr,
    /// The last port, if this is a range.
    last: Option<u16>,
    /// The claim for the ingress address that leads to `address`.
    ingress: Option<ClaimKey>,
}

impl LocalTarget {
    /// Returns the container's port.
    fn port(&self) -> Port {
        (self.protocol, self.address.port())
    }
}

/// The side of a [`Split`] that a task is on. Without a release, all tasks are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Stable,
    Canary,
}

/// The frontends of one service.
#[derive(Debug, Default, PartialEq, Eq)]
struct PortLayout {
    created: WallTime,
    ports: BTreeMap<Port, RoutedPort>,
    route_targets: BTreeSet<RouteTarget>,
    access: BTreeMap<Port, PortAccess>,
}

/// A single published port, a range, or the destination of routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RoutedPort {
    /// The container's port.
    target: u16,
    /// The last port, if this is a range.
    last: Option<u16>,
    /// True if a probe of the target port decides whether a task without a health check is ready.
    is_probed: bool,
    is_private: bool,
    handover: Option<PortOwner>,
    options: PortOptions,
}

impl From<RouteTarget> for RoutedPort {
    fn from(route: RouteTarget) -> Self {
        Self {
            target: route.target,
            last: None,
            is_probed: true,
            is_private: false,
            handover: None,
            options: route.options,
        }
    }
}

impl PortLayout {
    fn new(service: ServiceId, published: &ServicePorts<'_>) -> Self {
        let probed = probed_ports(published.ports);
        let has_options = |port: &PublishedPort| {
            published.options_of(port) != PortOptions::default() || published.is_private(port)
        };

        let mut ports = BTreeMap::new();
        for group in group_ports(published.ports, has_options) {
            let port = group.first;
            if !is_routed(port) {
                continue;
            }

            let routed = RoutedPort {
                target: port.target,
                last: group.last,
                is_probed: port.protocol == Protocol::Tcp && probed.contains(&port.target),
                is_private: published.is_private(port),
                handover: published.handover,
                options: published.options_of(port),
            };
            ports.insert((port.protocol, port.published), routed);
        }

        let routes = published.routes.iter();
        let layout = Self {
            created: published.created,
            ports,
            access: published.access.clone(),
            route_targets: routes
                .filter_map(|route| RouteTarget::of(service, route))
                .collect(),
        };

        if layout.is_empty() {
            return Self::default();
        }
        layout
    }

    fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.route_targets.is_empty()
    }

    /// Iterates over the ports, and then over the destinations of the routes.
    fn frontends(&self) -> impl Iterator<Item = (Frontend, RoutedPort)> {
        let ports = self.ports.iter();
        let targets = self.route_targets.iter();

        ports
            .map(|(port, routed)| (Frontend::Port(*port), *routed))
            .chain(targets.map(|target| (Frontend::Route(*target), RoutedPort::from(*target))))
    }

    /// Returns the target of each frontend, if the container of `endpoint` runs on the node `me`.
    fn local_targets(&self, endpoint: Option<&Endpoint>, me: NodeId) -> Vec<LocalTarget> {
        let Some(endpoint) = endpoint else {
            return Vec::new();
        };

        self.frontends()
            .filter_map(|(frontend, routed)| endpoint.local_target(frontend, &routed, me))
            .collect()
    }

    fn is_preview(&self, frontend: Frontend) -> bool {
        match frontend {
            Frontend::Port(port) => self
                .ports
                .get(&port)
                .is_some_and(|routed| routed.options.preview),
            Frontend::Route(target) => target.options.preview,
        }
    }

    /// Iterates over the first and the last port of each range.
    fn ranges(&self) -> impl Iterator<Item = (Port, u16)> {
        self.ports
            .iter()
            .filter_map(|(port, routed)| Some((*port, routed.last?)))
    }

    fn publisher(&self, service: ServiceId) -> Publisher {
        Publisher {
            created: self.created,
            service,
        }
    }
}

impl ServiceRoutes {
    /// Returns the pool of `group` whose nodes have the best liveness.
    fn best_pool(&self, frontend: Frontend, group: Group) -> Option<Pool<'_>> {
        let key = |liveness| PoolKey {
            frontend,
            group,
            liveness,
        };

        let mut pools = self
            .backends
            .range(key(Liveness::Alive)..=key(Liveness::Down));
        let (key, backends) = pools.next()?;
        Some(Pool {
            liveness: key.liveness,
            backends,
        })
    }

    /// Selects the pools that receive the traffic of `frontend`. `is_preview` is true for a preview
    /// port or route.
    fn used_pools(&self, frontend: Frontend, is_preview: bool) -> UsedPools<'_> {
        let stable = self.best_pool(frontend, Group::Stable);
        let canary = self.best_pool(frontend, Group::Canary);
        let only_stable = UsedPools {
            stable,
            canary: None,
        };

        let Some(traffic) = self.canary else {
            return only_stable;
        };
        if traffic.is_aborted {
            return only_stable;
        }
        if is_preview {
            return UsedPools {
                stable: None,
                canary,
            };
        }
        if traffic.percent == 0 {
            return only_stable;
        }

        // The canary group is not used while its nodes are less healthy than the stable group's.
        if let (Some(stable), Some(canary)) = (stable, canary)
            && canary.liveness > stable.liveness
        {
            return only_stable;
        }

        UsedPools { stable, canary }
    }

    /// Writes the backends and the split of `frontend` to `table`.
    fn route(&self, frontend: Frontend, table: &mut RouteTable) {
        let is_preview = self.layout.is_preview(frontend);
        let used = self.used_pools(frontend, is_preview);

        let stable = used
            .stable
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        let canary = used
            .canary
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        let all = stable.union(&canary);

        let traffic = self.canary.filter(|_| !is_preview);
        let split = traffic.map(|traffic| Split {
            percent: traffic.percent,
            stable,
            canary,
        });
        table.set_backends(frontend, all, split);

        let uses_away_node = [used.stable, used.canary]
            .iter()
            .flatten()
            .any(|pool| pool.liveness == Liveness::Away);
        if uses_away_node {
            table.no_keep_alive.insert(frontend);
        } else {
            table.no_keep_alive.remove(&frontend);
        }
    }

    /// Replaces the backends of an endpoint that has changed from `old` to `new`. Returns the
    /// frontends whose backends have changed.
    fn update_backends(
        &mut self,
        old: Option<&Endpoint>,
        new: Option<&Endpoint>,
        me: NodeId,
    ) -> Vec<Frontend> {
        let mut changed = Vec::new();
        for (frontend, routed) in self.layout.frontends() {
            let before = old.and_then(|endpoint| endpoint.backend(frontend, &routed, me));
            let after = new.and_then(|endpoint| endpoint.backend(frontend, &routed, me));
            if before == after {
                continue;
            }

            if let Some((key, backend)) = before
                && let Entry::Occupied(mut pool) = self.backends.entry(key)
            {
                pool.get_mut().remove(backend.task);
                if pool.get().is_empty() {
                    pool.remove();
                }
            }
            if let Some((key, backend)) = after {
                self.backends.entry(key).or_default().insert(backend);
            }
            changed.push(frontend);
        }
        changed
    }
}

impl Endpoint {
    /// Returns true if the endpoint can be neither a backend nor a local target.
    fn is_unused(&self) -> bool {
        let has_open_port = self
            .open_ports
            .as_ref()
            .is_some_and(|open| !open.is_empty());
        !self.routable && !has_open_port && self.local_ip.is_none()
    }

    /// Returns true if the task may receive new connections on `port`.
    fn is_ready(&self, port: &RoutedPort) -> bool {
        match &self.open_ports {
            Some(open) if port.is_probed => open.contains(&port.target),
            _ => self.routable,
        }
    }

    /// Returns `routed` with the port on which this task receives the traffic of `frontend`.
    fn own_port(&self, frontend: Frontend, routed: &RoutedPort) -> RoutedPort {
        let previous = match frontend {
            Frontend::Route(_) => self.previous_targets.get(&routed.target).copied(),
            Frontend::Port(_) => None,
        };

        RoutedPort {
            target: previous.unwrap_or(routed.target),
            ..*routed
        }
    }

    /// Returns the task as a backend of `frontend`, with its pool, if it is ready.
    fn backend(
        &self,
        frontend: Frontend,
        routed: &RoutedPort,
        me: NodeId,
    ) -> Option<(PoolKey, Backend)> {
        let routed = self.own_port(frontend, routed);
        if !self.is_ready(&routed) {
            return None;
        }

        let address = if self.node == me {
            // A local container without an address has just stopped and is unreachable.
            BackendAddress::Local(self.local_ip?)
        } else {
            BackendAddress::Remote {
                agent: self.node_addr,
                ingress_ip: self.ingress_ip,
            }
        };
        let backend = Backend {
            task: self.task,
            node: self.node,
            target: routed.target,
            address,
        };

        let group = if self.is_canary {
            Group::Canary
        } else {
            Group::Stable
        };
        let key = PoolKey {
            frontend,
            group,
            liveness: self.liveness,
        };
        Some((key, backend))
    }

    /// Returns the addresses behind `frontend`, if the task's container runs on this node.
    fn local_target(
        &self,
        frontend: Frontend,
        routed: &RoutedPort,
        me: NodeId,
    ) -> Option<LocalTarget> {
        if self.node != me {
            return None;
        }

        let routed = self.own_port(frontend, routed);
        let ingress = match frontend {
            // Containers can connect to ingress addresses, which would bypass `listen` and `allow`.
            Frontend::Port(_) if routed.is_private => None,
            Frontend::Port((protocol, published_port)) => self.ingress_ip.map(|ip| ClaimKey {
                target: (protocol, SocketAddrV4::new(ip, routed.target)),
                task: self.task,
                published_port,
            }),
            // The edge reaches other nodes through tunnels, and not over the ingress network.
            Frontend::Route(_) => None,
        };

        Some(LocalTarget {
            protocol: frontend.protocol(),
            address: SocketAddr::new(self.local_ip?, routed.target),
            last: routed.last,
            ingress,
        })
    }
}

impl Router {
    /// Creates a router with an empty table for the local node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            service_routes: BTreeMap::new(),
            publishers: BTreeMap::new(),
            ranges: BTreeMap::new(),
            conflicts: BTreeMap::new(),
            host_claims: HostClaims::default(),
            ingress_claims: IngressClaims::default(),
            table: Arc::default(),
        }
    }

    /// Returns the current table.
    pub fn table(&self) -> &Arc<RouteTable> {
        &self.table
    }

    /// Returns the current port conflicts.
    pub fn conflicts(&self) -> &PortConflicts {
        &self.conflicts
    }

    /// Returns true if `service` has a frontend. The tasks of other services need no updates.
    pub fn has_frontends(&self, service: ServiceId) -> bool {
        self.service_routes.contains_key(&service)
    }

    /// Returns true if no state of any service remains.
    #[cfg(test)]
    pub(crate) fn has_no_services(&self) -> bool {
        self.service_routes.is_empty() && self.publishers.is_empty() && self.host_claims.is_empty()
    }

    /// Returns true if the routes of `service` were computed with canary slots.
    pub fn has_canary(&self, service: ServiceId) -> bool {
        self.service_routes
            .get(&service)
            .is_some_and(|routes| routes.canary.is_some())
    }

    /// Replaces the ports, routes and endpoints of `service`. Returns true if the table may have
    /// changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let layout = PortLayout::new(service, published);
        let old = self.service_routes.get(&service);
        let layout_changed = match old {
            Some(old) => old.layout != layout,
            None => !layout.is_empty(),
        };
        let mut obsolete: BTreeSet<TaskId> = match old {
            Some(old) => old.endpoints.keys().copied().collect(),
            None => BTreeSet::new(),
        };

        // The routes of an endpoint depend on the layout, so remove them under the old one.
        if layout_changed {
            for task in std::mem::take(&mut obsolete) {
                self.update_task(service, task, None);
            }
            self.replace_layout(service, layout);
        }

        let canary_changed = self.set_canary(service, published.canary);
        let hosts_changed = self.host_claims.update(service, published, &mut self.table);
        let mut changed = layout_changed || canary_changed || hosts_changed;

        for endpoint in endpoints {
            obsolete.remove(&endpoint.task);
            changed |= self.update_task(service, endpoint.task, Some(endpoint));
        }
        for task in obsolete {
            changed |= self.update_task(service, task, None);
        }
        changed
    }

    /// Sets the traffic for the canary slots of `service`. Returns true if the table may have
    /// changed.
    fn set_canary(&mut self, service: ServiceId, canary: Option<CanaryTraffic>) -> bool {
        let Some(routes) = self.service_routes.get_mut(&service) else {
            return false;
        };
        if routes.canary == canary {
            return false;
        }
        routes.canary = canary;

        for (frontend, _) in routes.layout.frontends() {
            if !is_lost(frontend, service, &self.conflicts) {
                routes.route(frontend, Arc::make_mut(&mut self.table));
            }
        }
        true
    }

    /// Replaces or removes one endpoint of `service`. Returns true if the table may have changed.
    pub fn update_task(
        &mut self,
        service: ServiceId,
        task: TaskId,
        endpoint: Option<Endpoint>,
    ) -> bool {
        let Some(routes) = self.service_routes.get_mut(&service) else {
            return false;
        };

        let new = endpoint.filter(|endpoint| !endpoint.is_unused());
        let old = match &new {
            Some(new) => routes.endpoints.insert(task, Box::new(new.clone())),
            None => routes.endpoints.remove(&task),
        };

        let mut backends_changed = false;
        for frontend in routes.update_backends(old.as_deref(), new.as_ref(), self.me) {
            if !is_lost(frontend, service, &self.conflicts) {
                routes.route(frontend, Arc::make_mut(&mut self.table));
                backends_changed = true;
            }
        }

        let targets_changed =
            self.update_local_targets(service, task, old.as_deref(), new.as_ref());
        backends_changed || targets_changed
    }

    /// Replaces the local targets of an endpoint that has changed from `old` to `new`. Returns true
    /// if any has changed.
    fn update_local_targets(
        &mut self,
        service: ServiceId,
        task: TaskId,
        old: Option<&Endpoint>,
        new: Option<&Endpoint>,
    ) -> bool {
        let Some(routes) = self.service_routes.get(&service) else {
            return false;
        };

        let before = routes.layout.local_targets(old, self.me);
        let after = routes.layout.local_targets(new, self.me);
        if before == after {
            return false;
        }

        // Several frontends can share a target, so all removals precede the first insertion. An old
        // target drains until `prune_draining_targets` removes it.
        let table = Arc::make_mut(&mut self.table);
        for target in before {
            let key = (task, target.port());
            table.local_targets.remove(&key);
            table.draining_targets.insert(key, target.address);

            if let Some(claim_key) = target.ingress {
                self.ingress_claims.remove(claim_key, table);
            }
        }

        for target in after {
            let key = (task, target.port());
            table.draining_targets.remove(&key);
            table.local_targets.insert(key, target.address);

            if let Some(claim_key) = target.ingress {
                let claim = Claim {
                    address: target.address,
                    last: target.last,
                };
                self.ingress_claims.insert(claim_key, claim, table);
            }
        }

        true
    }

    /// Replaces the frontends of a service that has no endpoints.
    fn replace_layout(&mut self, service: ServiceId, new: PortLayout) {
        let old_routes = self.service_routes.remove(&service).unwrap_or_default();
        let old = old_routes.layout;

        let old_publisher = old.publisher(service);
        for &port in old.ports.keys() {
            self.ranges.remove(&(port, old_publisher));
            if let Some(publishers) = self.publishers.get_mut(&port) {
                publishers.remove(&old_publisher);
            }
        }

        let new_publisher = new.publisher(service);
        for &port in new.ports.keys() {
            self.publishers
                .entry(port)
                .or_default()
                .insert(new_publisher);
        }
        for (port, last) in new.ranges() {
            self.ranges.insert((port, new_publisher), last);
        }

        let affected_ports = self.affected_ports(&old, &new);
        self.replace_route_targets(&old, &new);
        if !new.is_empty() {
            let routes = ServiceRoutes {
                layout: new,
                ..ServiceRoutes::default()
            };
            self.service_routes.insert(service, routes);
        }
        for port in affected_ports {
            self.assign_port(port);
        }
    }

    /// Replaces the destinations of a service's routes in the table. They have no backends yet.
    fn replace_route_targets(&mut self, old: &PortLayout, new: &PortLayout) {
        let table = Arc::make_mut(&mut self.table);

        for target in &old.route_targets {
            table.route_backends.remove(target);
            table.route_splits.remove(target);
            table.no_keep_alive.remove(&Frontend::Route(*target));
        }
        for target in &new.route_targets {
            table.route_backends.insert(*target, Backends::default());
        }
    }

    /// Returns the ports whose owner may change when a service's layout changes.
    fn affected_ports(&self, old: &PortLayout, new: &PortLayout) -> BTreeSet<Port> {
        let mut ports: BTreeSet<Port> = old.ports.keys().chain(new.ports.keys()).copied().collect();

        // The range of any other service may contain one of these ports.
        ports.extend(self.ranges.keys().map(|(first, _)| *first));

        // This service's ranges may contain the ports of others.
        for (first, last) in old.ranges().chain(new.ranges()) {
            let inside = self.publishers.range(port_range(first, last));
            ports.extend(inside.map(|(port, _)| *port));
        }

        ports
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others. A range is not routed at all if an older service publishes one of its ports.
    fn assign_port(&mut self, port: Port) {
        self.unassign_port(port);

        let mut publishers = self.publishers.get(&port).into_iter().flatten();
        let Some(owner) = publishers.next().map(|oldest| oldest.service) else {
            self.publishers.remove(&port);
            return;
        };
        for younger in publishers {
            self.conflicts.insert((port, younger.service), owner);
        }

        let Some(routes) = self.service_routes.get(&owner) else {
            return;
        };
        let Some(routed) = routes.layout.ports.get(&port) else {
            return;
        };

        // `publishers` lists a range only under its first port, so look for other overlaps.
        let (_, number) = port;
        if let Some(oldest) = self.oldest_publisher(port, routed.last.unwrap_or(number))
            && oldest != owner
        {
            self.conflicts.insert((port, owner), oldest);
            return;
        }

        let table = Arc::make_mut(&mut self.table);
        if let Some(last) = routed.last {
            table.ranges.insert(port, last);
        }
        if routed.options != PortOptions::default() {
            table.options.insert(port, routed.options);
        }
        if let Some(access) = routes.layout.access.get(&port) {
            table.access.insert(port, access.clone());
        }
        if let Some(handover) = routed.handover {
            table.handovers.insert(port, handover);
        }
        routes.route(Frontend::Port(port), table);
    }

    /// Removes the routes and the conflicts of `port`.
    fn unassign_port(&mut self, port: Port) {
        let table = Arc::make_mut(&mut self.table);
        table.ports.remove(&port);
        table.splits.remove(&port);
        table.ranges.remove(&port);
        table.options.remove(&port);
        table.access.remove(&port);
        table.handovers.remove(&port);
        table.no_keep_alive.remove(&Frontend::Port(port));

        self.conflicts.retain(|(other, _), _| *other != port);
    }

    /// Returns the oldest service that publishes any port from `first` to `last`.
    fn oldest_publisher(&self, first: Port, last: u16) -> Option<ServiceId> {
        let starting_inside = self
            .publishers
            .range(port_range(first, last))
            .filter_map(|(_, publishers)| publishers.first());
        let covering_first = self
            .ranges
            .iter()
            .filter(|((start, _), end)| port_range(*start, **end).contains(&first))
            .map(|((_, publisher), _)| publisher);

        let oldest = starting_inside.chain(covering_first).min()?;
        Some(oldest.service)
    }

    /// Removes a task's draining targets, except for those at `address`, where its container now
    /// runs. Returns true if the table changed.
    pub fn prune_draining_targets(&mut self, task: TaskId, address: Option<IpAddr>) -> bool {
        let first_key = (task, (Protocol::Tcp, 0));
        let stale: Vec<_> = self
            .table
            .draining_targets
            .range(first_key..)
            .take_while(|((other, _), _)| *other == task)
            .filter(|(_, target)| Some(target.ip()) != address)
            .map(|(key, _)| *key)
            .collect();

        for key in &stale {
            Arc::make_mut(&mut self.table).draining_targets.remove(key);
        }
        !stale.is_empty()
    }

    /// Sets [`RouteTable::edge`]. Returns true if the table changed.
    pub fn set_edge_settings(&mut self, settings: EdgeSettings) -> bool {
        let changed = *self.table.edge != settings;
        Arc::make_mut(&mut self.table).edge = Arc::new(settings);
        changed
    }

    /// Sets [`RouteTable::subnets`]. Returns true if the table changed.
    pub fn set_subnets(&mut self, subnets: Subnets) -> bool {
        let changed = self.table.subnets != subnets;
        Arc::make_mut(&mut self.table).subnets = subnets;
        changed
    }

    /// Sets [`RouteTable::down_nodes`]. Returns true if the table changed.
    pub fn set_down_nodes(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let changed = *self.table.down_nodes != nodes;
        Arc::make_mut(&mut self.table).down_nodes = Arc::new(nodes);
        changed
    }

    /// Sets [`RouteTable::direct_peers`]. Returns true if the table changed.
    pub fn set_direct_peers(&mut self, peers: BTreeSet<Ipv4Addr>) -> bool {
        let changed = *self.table.direct_peers != peers;
        Arc::make_mut(&mut self.table).direct_peers = Arc::new(peers);
        changed
    }

    /// Sets [`RouteTable::host_mode_ports`]. Returns true if the table has changed.
    pub fn set_host_mode_ports(&mut self, ports: BTreeSet<Port>) -> bool {
        if *self.table.host_mode_ports == ports {
            return false;
        }

        Arc::make_mut(&mut self.table).host_mode_ports = Arc::new(ports);
        true
    }
}

/// Returns true if `frontend` is a port that `service` has lost to another service. The destination
/// of a route belongs to one service, so it has no conflicts.
fn is_lost(frontend: Frontend, service: ServiceId, conflicts: &PortConflicts) -> bool {
    matches!(frontend, Frontend::Port(port) if conflicts.contains_key(&(port, service)))
}

/// Returns the ports from `first` to the number `last`, with the protocol of `first`.
fn port_range(first: Port, last: u16) -> RangeInclusive<Port> {
    let (protocol, _) = first;
    first..=(protocol, last)
}
