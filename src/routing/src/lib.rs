//! The route table that each node's data plane applies, computed as a pure function of the records.
//!
//! Invariants (see ARCHITECTURE.md):
//!
//! - A task receives new connections only while it should run and is ready. Without a health check,
//!   each probed port is ready once it has accepted a connection. Every other port is ready when the
//!   task is observed running.
//! - A task that must stop leaves the table before it is stopped.
//! - A replica on a suspected node is used only if no replica on a healthier node exists. Suspicion
//!   alone never leaves a port without backends.
//! - During a canary release, that preference applies within the stable and the canary group. The
//!   canary group is not used while its nodes are less healthy than the stable group's. The reverse
//!   does not hold, so suspicion never increases a canary's share.
//! - At a share of 0 %, a canary task is a backend only of preview ports.
//!
//! This crate does not open sockets, apply tables or track which nodes have applied them.

mod backends;
mod split;
#[cfg(test)]
mod tests;

pub use backends::Backends;
pub use split::{CanaryTraffic, Split, SplitCursor};

use imbl::{OrdMap, OrdSet};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::network::Ipv4Net;
use peer_model::node::Liveness;
use peer_model::spec::{
    PortOptions, Protocol, PublishMode, PublishedPort, group_ports, probed_ports,
};
use peer_model::task::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::traffic::TrafficCounts;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

/// A transport protocol and a port number.
pub type Port = (Protocol, u16);

/// The routing state of one node: the backends of each published port, and the local targets.
///
/// The parts that grow with the number of tasks or services are persistent maps. A clone shares
/// them, so publishing a table after a small change copies only that change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouteTable {
    /// The backends of every published port, in a deterministic order. A port with no routable
    /// replica has an empty list: it stays open, and clients wait.
    pub ports: OrdMap<Port, Backends>,
    /// The ports of the services that have canary slots, except preview ports. The two groups
    /// together are the port's entry in `ports`.
    pub splits: OrdMap<Port, Split>,
    /// The last port of each key of `ports` that starts a range. All other fields represent a range
    /// by its first port. See [`peer_model::spec::PortGroup`].
    pub ranges: BTreeMap<Port, u16>,
    /// The published target ports of all local replicas, including deregistered replicas whose
    /// connections are draining. The agent connects tunnels from other nodes only to these
    /// addresses.
    pub local_targets: OrdMap<(TaskId, Port), SocketAddr>,
    /// Local targets that are no longer published but whose containers still run. Existing
    /// connections to them may continue.
    pub draining_targets: OrdMap<(TaskId, Port), SocketAddr>,
    /// Ports that have to use backends on nodes that are restarting their agent ([`Liveness::Away`]).
    /// Connections to those backends are closed after each request.
    pub no_keep_alive: OrdSet<Port>,
    /// Options of the ports that do not use the defaults.
    pub options: OrdMap<Port, PortOptions>,
    /// The ingress addresses and target ports of the local replicas. Each forwards to one address in
    /// `local_targets`.
    pub ingress_targets: OrdMap<(Protocol, SocketAddrV4), SocketAddr>,
    /// The last port of each key of `ingress_targets` that starts a range.
    pub ingress_ranges: OrdMap<(Protocol, SocketAddrV4), u16>,
    /// The other members that are considered down.
    pub down_nodes: Arc<BTreeSet<NodeId>>,
    /// The addresses of the other nodes with which this node exchanges connections to published ports
    /// directly, and not over the ingress network. Empty unless the cluster uses direct ports.
    pub direct_peers: Arc<BTreeSet<Ipv4Addr>>,
    /// The cluster networks on this node that need rules of their own.
    pub subnets: Subnets,
}

/// The subnets of the cluster network that the kernel data plane treats specially.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Subnets {
    /// The ingress network, if this node is connected to it.
    pub ingress: Option<Ipv4Net>,
    /// The internal networks. Their containers can reply only to addresses in the same subnet.
    pub internal: BTreeSet<Ipv4Net>,
}

/// A report from the data plane of the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MeshEvent {
    /// The data plane has applied a route table.
    Applied {
        /// The table's version. The data plane may already use a later one.
        version: u64,
    },
    /// All connections through this node to a task have closed.
    Drained {
        /// The drained task.
        task: TaskId,
    },
    /// The published ports that cannot be opened on this node, each with the reason. Replaces the
    /// previous report.
    PortsBlocked(BTreeMap<u16, String>),
    /// The published TCP ports on which other nodes do not accept this node's direct connections.
    /// Replaces the previous report.
    DirectPortsBlocked(BTreeMap<NodeId, BTreeSet<u16>>),
    /// The traffic of each task since the previous report, on ports that have a [`Split`]. A task
    /// appears at most once.
    Traffic(Vec<(TaskId, TrafficCounts)>),
}

impl RouteTable {
    /// Returns the options of `port`, or the defaults if it has none.
    pub fn options(&self, port: Port) -> PortOptions {
        self.options.get(&port).copied().unwrap_or_default()
    }

    /// Returns true if a connection to this backend of `port` may stay open between requests.
    pub fn allows_keep_alive(&self, port: Port, task: TaskId, target: u16) -> bool {
        let has_backend = |backends: &Backends| {
            backends
                .get(task)
                .is_some_and(|backend| backend.target == target)
        };
        self.ports.get(&port).is_some_and(has_backend) && !self.no_keep_alive.contains(&port)
    }
}

/// A replica that can receive the traffic of a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The replica's task.
    pub task: TaskId,
    /// The node that runs the task.
    pub node: NodeId,
    /// The container's port.
    pub target: u16,
    /// How to connect to the replica.
    pub address: BackendAddress,
}

/// How the local node connects to a backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendAddress {
    /// The container is on this node and has this IP address.
    Local(IpAddr),
    /// The container is on another node.
    Remote {
        /// Address of that node's agent, for connecting through a tunnel.
        agent: SocketAddr,
        /// The replica's address on the ingress network, if this node can reach it there.
        ingress_ip: Option<Ipv4Addr>,
    },
}

/// Input to the [`Router`]: one task of a service that publishes ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The task.
    pub task: TaskId,
    /// The node that runs the task.
    pub node: NodeId,
    /// Address of the agent on `node`.
    pub node_addr: SocketAddr,
    /// The local view of `node`. Replicas on [`Liveness::Alive`] nodes are preferred.
    pub liveness: Liveness,
    /// The result of [`is_routable`].
    pub routable: bool,
    /// The result of [`open_ports`].
    pub open_ports: Option<BTreeSet<u16>>,
    /// The container's IP address, if the task is local and its container is running.
    pub local_ip: Option<IpAddr>,
    /// The task's address on the ingress network, if both its node and the local node can use it.
    pub ingress_ip: Option<Ipv4Addr>,
    /// True if the task is in a canary slot. See [`ServicePorts::canary`].
    pub is_canary: bool,
}

/// Returns true if the task may receive new connections. Tasks on `Suspect` and `Away` nodes count
/// as routable, but the [`Router`] uses them only if there is no better replica.
pub fn is_routable(task: &Task, status: Option<&TaskStatus>, node: Liveness) -> bool {
    let is_running = |s: &TaskStatus| {
        s.task == task.id && task.node == Some(s.node) && s.phase == TaskPhase::Running
    };
    task.desired.is_live() && status.is_some_and(is_running) && node != Liveness::Down
}

/// Returns the probed ports on which the task may receive new connections, which it can do while it
/// is still starting. Returns `None` if [`is_routable`] decides for all ports.
pub fn open_ports(
    task: &Task,
    status: Option<&TaskStatus>,
    node: Liveness,
) -> Option<BTreeSet<u16>> {
    let status =
        status.filter(|s| s.task == task.id && task.node == Some(s.node) && !s.has_ended())?;
    status
        .open_ports
        .clone()
        .filter(|_| task.desired.is_live() && node != Liveness::Down)
}

/// Maintains a node's [`RouteTable`] incrementally.
///
/// An update recomputes only the routes of one task or one service. The resulting table does not
/// depend on the order of the updates.
#[derive(Debug)]
pub struct Router {
    me: NodeId,
    service_routes: BTreeMap<ServiceId, ServiceRoutes>,
    /// The services that publish each port, oldest first. Two nodes can concurrently assign one
    /// port to two services. The service that was created first gets the port.
    publishers: BTreeMap<Port, BTreeSet<(WallTime, ServiceId)>>,
    /// The last port of each range in `publishers`.
    ranges: BTreeMap<(Port, (WallTime, ServiceId)), u16>,
    conflicts: PortConflicts,
    /// The local address behind each ingress target, and the end of its range, by task and
    /// published port. A stopping task can have the same ingress address as another task.
    ingress_claims: BTreeMap<(IngressTarget, TaskId, u16), (SocketAddr, Option<u16>)>,
    table: Arc<RouteTable>,
}

/// Maps a port and a service that lost it to the service that has the port.
pub type PortConflicts = BTreeMap<(Port, ServiceId), ServiceId>;

/// The ports that a service publishes. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct ServicePorts<'a> {
    /// When the service was created. The oldest service wins a port conflict.
    pub created: WallTime,
    /// The ports, with their numbers assigned. They are opened before the first replica runs.
    pub ports: &'a [PublishedPort],
    /// Options of the ports. A port without an entry uses the defaults.
    pub options: BTreeMap<Port, PortOptions>,
    /// The traffic for the canary slots, if the service has any.
    pub canary: Option<CanaryTraffic>,
}

type IngressTarget = (Protocol, SocketAddrV4);

/// The part of the route table that one service contributes.
#[derive(Debug, Default)]
struct ServiceRoutes {
    layout: PortLayout,
    /// The endpoints that can be a backend or a local target.
    endpoints: BTreeMap<TaskId, Box<Endpoint>>,
    /// The ready backends of each port, by group and by the liveness of their nodes. No entry is
    /// empty.
    backends: BTreeMap<(Port, Group, Liveness), Backends>,
    canary: Option<CanaryTraffic>,
}

/// The side of a [`Split`] that a task is on. Without a release, all tasks are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Stable,
    Canary,
}

/// The routed ports of one service.
#[derive(Debug, Default, PartialEq, Eq)]
struct PortLayout {
    created: WallTime,
    ports: BTreeMap<Port, RoutedPort>,
}

/// A single published port, or a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RoutedPort {
    target: u16,
    /// The last port, if this is a range.
    last: Option<u16>,
    is_probed: bool,
    options: PortOptions,
}

impl PortLayout {
    fn new(published: &ServicePorts<'_>) -> Self {
        let options = |port: &PublishedPort| {
            published
                .options
                .get(&(port.protocol, port.published))
                .copied()
                .unwrap_or_default()
        };
        let probed = probed_ports(published.ports);
        let mut ports = BTreeMap::new();
        for group in group_ports(published.ports, |port| {
            options(port) != PortOptions::default()
        }) {
            let (port, last) = (group.first, group.last);
            if is_routed(port) {
                let is_probed = port.protocol == Protocol::Tcp && probed.contains(&port.target);
                let routed = RoutedPort {
                    target: port.target,
                    last,
                    is_probed,
                    options: options(port),
                };
                ports.insert((port.protocol, port.published), routed);
            }
        }
        if ports.is_empty() {
            Self::default()
        } else {
            Self {
                created: published.created,
                ports,
            }
        }
    }

    /// Iterates over the first and the last port of each range.
    fn ranges(&self) -> impl Iterator<Item = (Port, u16)> {
        self.ports
            .iter()
            .filter_map(|(port, routed)| Some((*port, routed.last?)))
    }
}

impl ServiceRoutes {
    /// Returns the backends of `group` on the nodes with the best liveness.
    fn best_backends(&self, port: Port, group: Group) -> Option<(Liveness, &Backends)> {
        let mut by_liveness = self
            .backends
            .range((port, group, Liveness::Alive)..=(port, group, Liveness::Down));
        by_liveness
            .next()
            .map(|((.., liveness), backends)| (*liveness, backends))
    }

    /// Writes the backends and the split of `port` to `table`.
    fn route_port(&self, port: Port, table: &mut RouteTable) {
        let is_preview = self
            .layout
            .ports
            .get(&port)
            .is_some_and(|routed| routed.options.preview);
        let [stable, canary] =
            [Group::Stable, Group::Canary].map(|group| self.best_backends(port, group));
        let used = match self.canary {
            Some(CanaryTraffic {
                is_aborted: false, ..
            }) if is_preview => [None, canary],
            Some(CanaryTraffic {
                is_aborted: false,
                percent: 1..,
            }) => [
                stable,
                canary.filter(|(liveness, _)| stable.is_none_or(|(other, _)| *liveness <= other)),
            ],
            _ => [stable, None],
        };
        let [stable, canary] = used.map(|group| {
            group
                .map(|(_, backends)| backends.clone())
                .unwrap_or_default()
        });
        table.ports.insert(port, stable.union(&canary));
        match self.canary.filter(|_| !is_preview) {
            Some(CanaryTraffic { percent, .. }) => table.splits.insert(
                port,
                Split {
                    percent,
                    stable,
                    canary,
                },
            ),
            None => table.splits.remove(&port),
        };
        if used
            .iter()
            .flatten()
            .any(|(liveness, _)| *liveness == Liveness::Away)
        {
            table.no_keep_alive.insert(port);
        } else {
            table.no_keep_alive.remove(&port);
        }
    }
}

impl Endpoint {
    fn is_unused(&self) -> bool {
        !self.routable
            && self.local_ip.is_none()
            && self.open_ports.as_ref().is_none_or(BTreeSet::is_empty)
    }

    fn backend(&self, port: &RoutedPort, me: NodeId) -> Option<(Group, Liveness, Backend)> {
        let open_ports = self.open_ports.as_ref().filter(|_| port.is_probed);
        let is_ready = open_ports.map_or(self.routable, |open| open.contains(&port.target));
        let address = match self.node == me {
            // A local container without an address has just stopped and is unreachable.
            true => BackendAddress::Local(self.local_ip?),
            false => BackendAddress::Remote {
                agent: self.node_addr,
                ingress_ip: self.ingress_ip,
            },
        };
        let group = if self.is_canary {
            Group::Canary
        } else {
            Group::Stable
        };
        let backend = Backend {
            task: self.task,
            node: self.node,
            target: port.target,
            address,
        };
        is_ready.then_some((group, self.liveness, backend))
    }

    /// Returns a local container's address, and the ingress address that leads to it.
    fn local_target(
        &self,
        port: &RoutedPort,
        me: NodeId,
    ) -> Option<(SocketAddr, Option<SocketAddrV4>)> {
        let ip = self.local_ip.filter(|_| self.node == me)?;
        Some((
            SocketAddr::new(ip, port.target),
            self.ingress_ip.map(|ip| SocketAddrV4::new(ip, port.target)),
        ))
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
            ingress_claims: BTreeMap::new(),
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

    /// Returns true if `service` has a routed port. The tasks of other services need no updates.
    pub fn has_ports(&self, service: ServiceId) -> bool {
        self.service_routes.contains_key(&service)
    }

    /// Returns true if the routes of `service` were computed with canary slots.
    pub fn has_canary(&self, service: ServiceId) -> bool {
        self.service_routes
            .get(&service)
            .is_some_and(|routes| routes.canary.is_some())
    }

    /// Replaces the ports and endpoints of `service`. Returns true if the table may have changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let (layout, old) = (
            PortLayout::new(published),
            self.service_routes.get(&service),
        );
        let layout_changed = old.map_or(!layout.ports.is_empty(), |old| old.layout != layout);
        let mut removed: BTreeSet<TaskId> = old
            .iter()
            .flat_map(|old| old.endpoints.keys())
            .copied()
            .collect();
        if layout_changed {
            for task in std::mem::take(&mut removed) {
                self.update_task(service, task, None);
            }
            self.replace_layout(service, layout);
        }
        let mut changed = layout_changed | self.set_canary(service, published.canary);
        for endpoint in endpoints {
            removed.remove(&endpoint.task);
            changed |= self.update_task(service, endpoint.task, Some(endpoint));
        }
        for task in removed {
            changed |= self.update_task(service, task, None);
        }
        changed
    }

    /// Sets the traffic for the canary slots of `service`. Returns true if the table may have changed.
    fn set_canary(&mut self, service: ServiceId, canary: Option<CanaryTraffic>) -> bool {
        let routes = self
            .service_routes
            .get_mut(&service)
            .filter(|routes| routes.canary != canary);
        let Some(routes) = routes else { return false };
        routes.canary = canary;
        for port in routes
            .layout
            .ports
            .keys()
            .filter(|port| !self.conflicts.contains_key(&(**port, service)))
        {
            routes.route_port(*port, Arc::make_mut(&mut self.table));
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
        let (both, mut changed) = ([old.as_deref(), new.as_ref()], false);
        for (port, routed) in &routes.layout.ports {
            let [before, after] = both.map(|endpoint| endpoint?.backend(routed, self.me));
            if before != after {
                if let Some((group, liveness, _)) = before
                    && let Entry::Occupied(mut backends) =
                        routes.backends.entry((*port, group, liveness))
                {
                    backends.get_mut().remove(task);
                    if backends.get().is_empty() {
                        backends.remove();
                    }
                }
                if let Some((group, liveness, backend)) = after {
                    routes
                        .backends
                        .entry((*port, group, liveness))
                        .or_default()
                        .insert(backend);
                }
                if !self.conflicts.contains_key(&(*port, service)) {
                    routes.route_port(*port, Arc::make_mut(&mut self.table));
                    changed = true;
                }
            }
            let [before, after] = both.map(|endpoint| endpoint?.local_target(routed, self.me));
            if before == after {
                continue;
            }
            changed = true;
            let (table, key) = (
                Arc::make_mut(&mut self.table),
                (task, (port.0, routed.target)),
            );
            if let Some((addr, ingress)) = before {
                table.local_targets.remove(&key);
                table.draining_targets.insert(key, addr);
                ingress.into_iter().for_each(|from| {
                    _ = self.ingress_claims.remove(&((port.0, from), task, port.1))
                });
            }
            if let Some((addr, ingress)) = after {
                table.draining_targets.remove(&key);
                table.local_targets.insert(key, addr);
                self.ingress_claims.extend(
                    ingress.map(|from| (((port.0, from), task, port.1), (addr, routed.last))),
                );
            }
            for target in [before, after]
                .into_iter()
                .filter_map(|local| Some((port.0, local?.1?)))
            {
                table.ingress_targets.remove(&target);
                table.ingress_ranges.remove(&target);
                let claims = self
                    .ingress_claims
                    .range((target, TaskId::from_u128(0), 0)..);
                for (_, (addr, last)) in claims.take_while(|((other, ..), _)| *other == target) {
                    table.ingress_targets.insert(target, *addr);
                    table.ingress_ranges.extend(last.map(|last| (target, last)));
                }
            }
        }
        changed
    }

    /// Replaces the ports of a service that has no endpoints.
    fn replace_layout(&mut self, service: ServiceId, new: PortLayout) {
        let old = self
            .service_routes
            .remove(&service)
            .unwrap_or_default()
            .layout;
        for port in old.ports.keys() {
            self.ranges.remove(&(*port, (old.created, service)));
            if let Some(publishers) = self.publishers.get_mut(port) {
                publishers.remove(&(old.created, service));
            }
        }
        self.ranges.extend(
            new.ranges()
                .map(|(port, last)| ((port, (new.created, service)), last)),
        );
        for port in new.ports.keys() {
            self.publishers
                .entry(*port)
                .or_default()
                .insert((new.created, service));
        }
        let mut ports: BTreeSet<Port> = old.ports.keys().chain(new.ports.keys()).copied().collect();
        // Conflicts with ranges involve other keys than this service's own.
        ports.extend(self.ranges.keys().map(|(port, _)| *port));
        for (first, last) in old.ranges().chain(new.ranges()) {
            ports.extend(
                self.publishers
                    .range(first..=(first.0, last))
                    .map(|(port, _)| *port),
            );
        }
        if !new.ports.is_empty() {
            self.service_routes.insert(
                service,
                ServiceRoutes {
                    layout: new,
                    ..ServiceRoutes::default()
                },
            );
        }
        ports.into_iter().for_each(|port| self.assign_port(port));
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others. A range is not routed at all if an older service publishes one of its ports.
    fn assign_port(&mut self, port: Port) {
        let table = Arc::make_mut(&mut self.table);
        table.ports.remove(&port);
        table.splits.remove(&port);
        table.ranges.remove(&port);
        table.options.remove(&port);
        table.no_keep_alive.remove(&port);
        self.conflicts
            .retain(|(conflict_port, _), _| *conflict_port != port);
        let mut publishers = self
            .publishers
            .get(&port)
            .into_iter()
            .flatten()
            .map(|(_, service)| *service);
        let Some(owner) = publishers.next() else {
            self.publishers.remove(&port);
            return;
        };
        self.conflicts
            .extend(publishers.map(|other| ((port, other), owner)));
        let Some(routes) = self.service_routes.get(&owner) else {
            return;
        };
        let Some(&RoutedPort { last, options, .. }) = routes.layout.ports.get(&port) else {
            return;
        };
        let oldest = self.oldest_publisher(port, last.unwrap_or(port.1));
        if let Some(oldest) = oldest.filter(|oldest| *oldest != owner) {
            self.conflicts.insert((port, owner), oldest);
            return;
        }
        let table = Arc::make_mut(&mut self.table);
        table.ranges.extend(last.map(|last| (port, last)));
        table
            .options
            .extend((options != PortOptions::default()).then_some((port, options)));
        routes.route_port(port, table);
    }

    /// Returns the oldest service that publishes any port from `first` to `last`.
    fn oldest_publisher(&self, first: Port, last: u16) -> Option<ServiceId> {
        let inside = self
            .publishers
            .range(first..=(first.0, last))
            .filter_map(|(_, services)| services.first());
        let covering = self
            .ranges
            .iter()
            .filter(|((start, _), end)| (*start..=(start.0, **end)).contains(&first));
        inside
            .chain(covering.map(|((_, publisher), _)| publisher))
            .min()
            .map(|(_, service)| *service)
    }

    /// Removes a task's draining targets, except for those at `address`, where its container now
    /// runs. Returns true if the table changed.
    pub fn prune_draining_targets(&mut self, task: TaskId, address: Option<IpAddr>) -> bool {
        let targets = self
            .table
            .draining_targets
            .range((task, (Protocol::Tcp, 0))..);
        let targets = targets.take_while(|((other, _), _)| *other == task);
        let stale: Vec<_> = targets
            .filter(|(_, addr)| Some(addr.ip()) != address)
            .map(|(key, _)| *key)
            .collect();
        for key in &stale {
            Arc::make_mut(&mut self.table).draining_targets.remove(key);
        }
        !stale.is_empty()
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
}

/// Returns true if the mesh routes this port. Host-mode ports belong to the container, the data
/// plane does not support SCTP, and port 0 has no number yet.
pub fn is_routed(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.protocol != Protocol::Sctp && port.published != 0
}
