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
//!
//! This crate does not open sockets, apply tables or track which nodes have applied them.

mod backends;

pub use backends::Backends;

use imbl::{OrdMap, OrdSet};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::network::Ipv4Net;
use peer_model::node::Liveness;
use peer_model::spec::{PortOptions, Protocol, PublishMode, PublishedPort, group_ports, probed_ports};
use peer_model::task::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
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
    /// Ports whose backends are all on nodes that are restarting their agent ([`Liveness::Away`]).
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
}

impl RouteTable {
    /// Returns the options of `port`, or the defaults if it has none.
    pub fn options(&self, port: Port) -> PortOptions {
        self.options.get(&port).copied().unwrap_or_default()
    }

    /// Returns true if a connection to this backend of `port` may stay open between requests.
    pub fn allows_keep_alive(&self, port: Port, task: TaskId, target: u16) -> bool {
        let has_backend = |backends: &Backends| backends.get(task).is_some_and(|backend| backend.target == target);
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
}

/// Returns true if the task may receive new connections. Tasks on `Suspect` and `Away` nodes count
/// as routable, but the [`Router`] uses them only if there is no better replica.
pub fn is_routable(task: &Task, status: Option<&TaskStatus>, node: Liveness) -> bool {
    let is_running = |s: &TaskStatus| s.task == task.id && task.node == Some(s.node) && s.phase == TaskPhase::Running;
    task.desired.is_live() && status.is_some_and(is_running) && node != Liveness::Down
}

/// Returns the probed ports on which the task may receive new connections, which it can do while it
/// is still starting. Returns `None` if [`is_routable`] decides for all ports.
pub fn open_ports(task: &Task, status: Option<&TaskStatus>, node: Liveness) -> Option<BTreeSet<u16>> {
    let status = status.filter(|s| s.task == task.id && task.node == Some(s.node) && !s.has_ended())?;
    status.open_ports.clone().filter(|_| task.desired.is_live() && node != Liveness::Down)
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
    /// The local address behind each ingress target, and the end of its range, by task and published
    /// port. A stopping task can have the same ingress address as another task.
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
}

type IngressTarget = (Protocol, SocketAddrV4);

/// The part of the route table that one service contributes.
#[derive(Debug, Default)]
struct ServiceRoutes {
    layout: PortLayout,
    /// The endpoints that can be a backend or a local target.
    endpoints: BTreeMap<TaskId, Box<Endpoint>>,
    /// The ready backends of each port, by the liveness of their nodes. No entry is empty.
    backends: BTreeMap<(Port, Liveness), Backends>,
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
        let options =
            |port: &PublishedPort| published.options.get(&(port.protocol, port.published)).copied().unwrap_or_default();
        let probed = probed_ports(published.ports);
        let mut ports = BTreeMap::new();
        for group in group_ports(published.ports, |port| options(port) != PortOptions::default()) {
            let (port, last) = (group.first, group.last);
            if is_routed(port) {
                let is_probed = port.protocol == Protocol::Tcp && probed.contains(&port.target);
                let routed = RoutedPort { target: port.target, last, is_probed, options: options(port) };
                ports.insert((port.protocol, port.published), routed);
            }
        }
        if ports.is_empty() { Self::default() } else { Self { created: published.created, ports } }
    }

    /// Iterates over the first and the last port of each range.
    fn ranges(&self) -> impl Iterator<Item = (Port, u16)> {
        self.ports.iter().filter_map(|(port, routed)| Some((*port, routed.last?)))
    }
}

impl ServiceRoutes {
    /// Routes `port` to the backends on the nodes with the best liveness.
    fn route_port(&self, port: Port, table: &mut RouteTable) {
        let best = self.backends.range((port, Liveness::Alive)..=(port, Liveness::Down)).next();
        table.ports.insert(port, best.map(|(_, backends)| backends.clone()).unwrap_or_default());
        if best.is_some_and(|((_, liveness), _)| *liveness == Liveness::Away) {
            table.no_keep_alive.insert(port);
        } else {
            table.no_keep_alive.remove(&port);
        }
    }
}

impl Endpoint {
    fn is_unused(&self) -> bool {
        !self.routable && self.local_ip.is_none() && self.open_ports.as_ref().is_none_or(BTreeSet::is_empty)
    }

    fn backend(&self, port: &RoutedPort, me: NodeId) -> Option<(Liveness, Backend)> {
        let open_ports = self.open_ports.as_ref().filter(|_| port.is_probed);
        let is_ready = open_ports.map_or(self.routable, |open| open.contains(&port.target));
        let address = match self.node == me {
            // A local container without an address has just stopped and is unreachable.
            true => BackendAddress::Local(self.local_ip?),
            false => BackendAddress::Remote { agent: self.node_addr, ingress_ip: self.ingress_ip },
        };
        is_ready.then_some((self.liveness, Backend { task: self.task, node: self.node, target: port.target, address }))
    }

    /// Returns the container's address and the ingress address that leads to it, if the task is local.
    fn local_target(&self, port: &RoutedPort, me: NodeId) -> Option<(SocketAddr, Option<SocketAddrV4>)> {
        let ip = self.local_ip.filter(|_| self.node == me)?;
        Some((SocketAddr::new(ip, port.target), self.ingress_ip.map(|ip| SocketAddrV4::new(ip, port.target))))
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

    /// Replaces the ports and endpoints of `service`. Returns true if the table may have changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let (layout, old) = (PortLayout::new(published), self.service_routes.get(&service));
        let layout_changed = old.map_or(!layout.ports.is_empty(), |old| old.layout != layout);
        let mut removed: BTreeSet<TaskId> = old.iter().flat_map(|old| old.endpoints.keys()).copied().collect();
        if layout_changed {
            for task in std::mem::take(&mut removed) {
                self.update_task(service, task, None);
            }
            self.replace_layout(service, layout);
        }
        let mut changed = layout_changed;
        for endpoint in endpoints {
            removed.remove(&endpoint.task);
            changed |= self.update_task(service, endpoint.task, Some(endpoint));
        }
        for task in removed {
            changed |= self.update_task(service, task, None);
        }
        changed
    }

    /// Replaces or removes one endpoint of `service`. Returns true if the table may have changed.
    pub fn update_task(&mut self, service: ServiceId, task: TaskId, endpoint: Option<Endpoint>) -> bool {
        let Some(routes) = self.service_routes.get_mut(&service) else { return false };
        let new = endpoint.filter(|endpoint| !endpoint.is_unused());
        let old = match &new {
            Some(new) => routes.endpoints.insert(task, Box::new(new.clone())),
            None => routes.endpoints.remove(&task),
        };
        let (both, mut changed) = ([old.as_deref(), new.as_ref()], false);
        for (port, routed) in &routes.layout.ports {
            let [before, after] = both.map(|endpoint| endpoint?.backend(routed, self.me));
            if before != after {
                if let Some((liveness, _)) = before
                    && let Entry::Occupied(mut backends) = routes.backends.entry((*port, liveness))
                {
                    backends.get_mut().remove(task);
                    if backends.get().is_empty() {
                        backends.remove();
                    }
                }
                if let Some((liveness, backend)) = after {
                    routes.backends.entry((*port, liveness)).or_default().insert(backend);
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
            let (table, key) = (Arc::make_mut(&mut self.table), (task, (port.0, routed.target)));
            if let Some((addr, ingress)) = before {
                table.local_targets.remove(&key);
                table.draining_targets.insert(key, addr);
                ingress.into_iter().for_each(|from| _ = self.ingress_claims.remove(&((port.0, from), task, port.1)));
            }
            if let Some((addr, ingress)) = after {
                table.draining_targets.remove(&key);
                table.local_targets.insert(key, addr);
                self.ingress_claims.extend(ingress.map(|from| (((port.0, from), task, port.1), (addr, routed.last))));
            }
            for target in [before, after].into_iter().filter_map(|local| Some((port.0, local?.1?))) {
                table.ingress_targets.remove(&target);
                table.ingress_ranges.remove(&target);
                let claims = self.ingress_claims.range((target, TaskId::from_u128(0), 0)..);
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
        let old = self.service_routes.remove(&service).unwrap_or_default().layout;
        for port in old.ports.keys() {
            self.ranges.remove(&(*port, (old.created, service)));
            if let Some(publishers) = self.publishers.get_mut(port) {
                publishers.remove(&(old.created, service));
            }
        }
        self.ranges.extend(new.ranges().map(|(port, last)| ((port, (new.created, service)), last)));
        for port in new.ports.keys() {
            self.publishers.entry(*port).or_default().insert((new.created, service));
        }
        let mut ports: BTreeSet<Port> = old.ports.keys().chain(new.ports.keys()).copied().collect();
        // Conflicts with ranges involve other keys than this service's own.
        ports.extend(self.ranges.keys().map(|(port, _)| *port));
        for (first, last) in old.ranges().chain(new.ranges()) {
            ports.extend(self.publishers.range(first..=(first.0, last)).map(|(port, _)| *port));
        }
        if !new.ports.is_empty() {
            self.service_routes.insert(service, ServiceRoutes { layout: new, ..ServiceRoutes::default() });
        }
        ports.into_iter().for_each(|port| self.assign_port(port));
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others. A range is not routed at all if an older service publishes one of its ports.
    fn assign_port(&mut self, port: Port) {
        let table = Arc::make_mut(&mut self.table);
        table.ports.remove(&port);
        table.ranges.remove(&port);
        table.options.remove(&port);
        table.no_keep_alive.remove(&port);
        self.conflicts.retain(|(conflict_port, _), _| *conflict_port != port);
        let mut publishers = self.publishers.get(&port).into_iter().flatten().map(|(_, service)| *service);
        let Some(owner) = publishers.next() else {
            self.publishers.remove(&port);
            return;
        };
        self.conflicts.extend(publishers.map(|other| ((port, other), owner)));
        let Some(routes) = self.service_routes.get(&owner) else { return };
        let Some(&RoutedPort { last, options, .. }) = routes.layout.ports.get(&port) else { return };
        let oldest = self.oldest_publisher(port, last.unwrap_or(port.1));
        if let Some(oldest) = oldest.filter(|oldest| *oldest != owner) {
            self.conflicts.insert((port, owner), oldest);
            return;
        }
        let table = Arc::make_mut(&mut self.table);
        table.ranges.extend(last.map(|last| (port, last)));
        table.options.extend((options != PortOptions::default()).then_some((port, options)));
        routes.route_port(port, table);
    }

    /// Returns the oldest service that publishes any port from `first` to `last`.
    fn oldest_publisher(&self, first: Port, last: u16) -> Option<ServiceId> {
        let inside = self.publishers.range(first..=(first.0, last)).filter_map(|(_, services)| services.first());
        let covering = self.ranges.iter().filter(|((start, _), end)| (*start..=(start.0, **end)).contains(&first));
        inside.chain(covering.map(|((_, publisher), _)| publisher)).min().map(|(_, service)| *service)
    }

    /// Removes a task's draining targets, except for those at `address`, where its container now
    /// runs. Returns true if the table changed.
    pub fn prune_draining_targets(&mut self, task: TaskId, address: Option<IpAddr>) -> bool {
        let targets = self.table.draining_targets.range((task, (Protocol::Tcp, 0))..);
        let targets = targets.take_while(|((other, _), _)| *other == task);
        let stale: Vec<_> = targets.filter(|(_, addr)| Some(addr.ip()) != address).map(|(key, _)| *key).collect();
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

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::task::{DesiredState, Slot};
    use peer_model::time::WallTime;
    use proptest::prelude::*;

    const ME: NodeId = NodeId::from_u128(1);

    fn map<K: Ord + Clone, V: Clone, const N: usize>(entries: [(K, V); N]) -> OrdMap<K, V> {
        entries.into_iter().collect()
    }

    fn node(n: u128) -> NodeId {
        NodeId::from_u128(n)
    }

    fn port(published: u16, target: u16) -> PublishedPort {
        PublishedPort { name: String::new(), protocol: Protocol::Tcp, target, published, mode: PublishMode::Ingress }
    }

    fn endpoint(task: u128, node_number: u128) -> Endpoint {
        Endpoint {
            task: TaskId::from_u128(task),
            node: node(node_number),
            node_addr: SocketAddr::from(([10, 0, 0, node_number as u8], 2377)),
            liveness: Liveness::Alive,
            routable: true,
            open_ports: None,
            local_ip: (node(node_number) == ME).then_some(IpAddr::from([172, 17, 0, task as u8])),
            ingress_ip: None,
        }
    }

    const WEB: ServiceId = ServiceId::from_u128(100);
    const OTHER: ServiceId = ServiceId::from_u128(50);

    fn service_ports(ports: &[PublishedPort]) -> ServicePorts<'_> {
        ServicePorts { created: WallTime(7), ports, options: BTreeMap::new() }
    }

    fn table_for(ports: &[PublishedPort], endpoints: &[Endpoint]) -> RouteTable {
        let mut router = Router::new(ME);
        router.update(WEB, &service_ports(ports), endpoints.iter().cloned());
        RouteTable::clone(router.table())
    }

    fn build(endpoints: &[Endpoint]) -> RouteTable {
        table_for(&[port(80, 8080)], endpoints)
    }

    fn backend_tasks(table: &RouteTable, published: u16) -> Vec<u128> {
        table.ports[&(Protocol::Tcp, published)].iter().map(|b| b.task.as_u128()).collect()
    }

    fn any_endpoint() -> impl Strategy<Value = Endpoint> {
        let liveness = prop::sample::select(vec![Liveness::Alive, Liveness::Suspect, Liveness::Away]);
        let open_ports = prop::option::of(prop::collection::btree_set(8080..8082u16, 0..3));
        let addresses = (prop::option::of(0..2u8), prop::option::of(0..2u8));
        (0..6u128, 1..3u128, liveness, any::<bool>(), open_ports, addresses).prop_map(
            |(task, node, liveness, routable, open_ports, (local, ingress))| Endpoint {
                liveness,
                routable,
                open_ports,
                local_ip: local.map(|n| IpAddr::from([172, 17, n, task as u8])),
                ingress_ip: ingress.map(|n| Ipv4Addr::new(10, 192, 0, n)),
                ..endpoint(task, node)
            },
        )
    }

    proptest! {
        #[test]
        fn task_updates_give_the_same_table_as_a_fresh_router(
            steps in prop::collection::vec((any_endpoint(), prop::bool::weighted(0.8)), 1..40),
        ) {
            let ports = [port(80, 8080), port(81, 8080), port(82, 8081)];
            let (mut router, mut endpoints) = (Router::new(ME), BTreeMap::new());
            router.update(WEB, &service_ports(&ports), std::iter::empty());
            for (endpoint, is_present) in steps {
                let (task, before) = (endpoint.task, router.table().clone());
                endpoints.remove(&task);
                endpoints.extend(is_present.then_some((task, endpoint)));
                let changed = router.update_task(WEB, task, endpoints.get(&task).cloned());
                router.prune_draining_targets(task, None);
                prop_assert!(changed || before == *router.table());
                let all: Vec<Endpoint> = endpoints.values().cloned().collect();
                prop_assert_eq!(&**router.table(), &table_for(&ports, &all));
            }
        }
    }

    #[test]
    fn iteration_after_a_task_visits_every_backend_once() {
        let table = build(&[endpoint(2, 2), endpoint(4, 2), endpoint(6, 2)]);
        let after = |task: Option<u128>| -> Vec<u128> {
            let backends = table.ports[&(Protocol::Tcp, 80)].iter_after(task.map(TaskId::from_u128));
            backends.map(|backend| backend.task.as_u128()).collect()
        };
        assert_eq!([None, Some(2), Some(5)].map(after), [[2, 4, 6], [4, 6, 2], [6, 2, 4]]);
        assert_eq!([Some(6), Some(u128::MAX)].map(after), [[2, 4, 6]; 2]);
    }

    #[test]
    fn backend_order_is_independent_of_input_order() {
        let endpoints = [endpoint(3, 2), endpoint(1, 1), endpoint(2, 3)];
        let table = build(&endpoints);
        assert_eq!(backend_tasks(&table, 80), [1, 2, 3]);
        let addresses: Vec<_> = table.ports[&(Protocol::Tcp, 80)].iter().map(|b| b.address.clone()).collect();
        assert_eq!(addresses[0], BackendAddress::Local(IpAddr::from([172, 17, 0, 1])));
        let agent = SocketAddr::from(([10, 0, 0, 3], 2377));
        assert_eq!(addresses[1], BackendAddress::Remote { agent, ingress_ip: None });
        let mut reversed = endpoints.to_vec();
        reversed.reverse();
        assert_eq!(build(&reversed), table);
    }

    #[test]
    fn deregistered_local_replica_accepts_tunnels_but_no_new_connections() {
        let deregistered = Endpoint { routable: false, ..endpoint(1, 1) };
        let table = build(&[deregistered, endpoint(2, 2)]);
        assert_eq!(backend_tasks(&table, 80), [2]);
        let target = SocketAddr::from(([172, 17, 0, 1], 8080));
        assert_eq!(table.local_targets, map([((TaskId::from_u128(1), (Protocol::Tcp, 8080)), target)]));
    }

    /// The ingress address also works for a deregistered replica, because other nodes may still have
    /// old routes.
    #[test]
    fn ingress_address_forwards_to_local_replica_and_is_used_for_remote_backends() {
        let (local_ip, remote_ip) = (Ipv4Addr::new(10, 192, 0, 7), Ipv4Addr::new(10, 192, 0, 8));
        let local_endpoint = Endpoint { routable: false, ingress_ip: Some(local_ip), ..endpoint(1, 1) };
        let table = build(&[local_endpoint, Endpoint { ingress_ip: Some(remote_ip), ..endpoint(2, 2) }]);
        let (from, to) = (SocketAddrV4::new(local_ip, 8080), SocketAddr::from(([172, 17, 0, 1], 8080)));
        assert_eq!(table.ingress_targets, map([((Protocol::Tcp, from), to)]));
        let backends: Vec<_> = table.ports[&(Protocol::Tcp, 80)].iter().collect();
        let agent = SocketAddr::from(([10, 0, 0, 2], 2377));
        assert_eq!(backends[0].address, BackendAddress::Remote { agent, ingress_ip: Some(remote_ip) });
    }

    #[test]
    fn remote_container_address_is_never_a_local_target() {
        let foreign = Endpoint { local_ip: Some(IpAddr::from([172, 17, 0, 9])), ..endpoint(1, 2) };
        assert!(build(&[foreign]).local_targets.is_empty());
    }

    #[test]
    fn suspicion_moves_traffic_but_never_empties_a_port() {
        let suspect = Endpoint { liveness: Liveness::Suspect, ..endpoint(1, 2) };
        let away = Endpoint { liveness: Liveness::Away, ..endpoint(2, 3) };
        let alive = endpoint(3, 4);
        assert_eq!(backend_tasks(&build(&[suspect.clone(), away.clone(), alive]), 80), [3]);
        assert_eq!(backend_tasks(&build(&[suspect, away.clone()]), 80), [1]);
        assert_eq!(backend_tasks(&build(&[away]), 80), [2]);
    }

    #[test]
    fn liveness_preference_applies_per_port() {
        let suspect = Endpoint { liveness: Liveness::Suspect, ..endpoint(1, 2) };
        let mut router = Router::new(ME);
        assert!(router.update(WEB, &service_ports(&[port(81, 8081)]), [suspect].into_iter()));
        assert!(router.update(OTHER, &service_ports(&[port(80, 8080)]), [endpoint(2, 3)].into_iter()));
        assert_eq!(backend_tasks(router.table(), 80), [2]);
        assert_eq!(backend_tasks(router.table(), 81), [1]);
    }

    /// Two nodes assigned the port concurrently. Mixing two services on one port would be worse
    /// than leaving one of them unreachable.
    #[test]
    fn port_conflict_is_won_by_oldest_service_on_every_node() {
        let (both, shared) = ([port(80, 8080), port(81, 8081)], [port(80, 8080)]);
        let sticky = PortOptions { sticky_source: true, ..PortOptions::default() };
        let options = BTreeMap::from([((Protocol::Tcp, 80), sticky)]);
        let later = ServicePorts { created: WallTime(8), options, ..service_ports(&both) };
        let mut routers = [Router::new(ME), Router::new(ME)];
        for (n, router) in routers.iter_mut().enumerate() {
            for step in [n, 1 - n] {
                match step {
                    0 => router.update(OTHER, &later, [endpoint(2, 3)].into_iter()),
                    _ => router.update(WEB, &service_ports(&shared), [endpoint(1, 2)].into_iter()),
                };
            }
            assert_eq!(backend_tasks(router.table(), 80), [1]);
            assert_eq!(backend_tasks(router.table(), 81), [2], "the later service keeps its other port");
            assert_eq!(router.table().options((Protocol::Tcp, 80)), PortOptions::default());
            assert_eq!(*router.conflicts(), BTreeMap::from([(((Protocol::Tcp, 80), OTHER), WEB)]));
        }
        let [mut router, _] = routers;
        assert!(router.update(WEB, &ServicePorts::default(), std::iter::empty()), "the older service was removed");
        assert_eq!(backend_tasks(router.table(), 80), [2]);
        assert_eq!(router.table().options((Protocol::Tcp, 80)), sticky);
        assert!(router.conflicts().is_empty());
    }

    fn range(first: u16, last: u16) -> Vec<PublishedPort> {
        (first..=last).map(|number| port(number, number)).collect()
    }

    #[test]
    fn range_has_one_entry_in_each_part_of_the_table() {
        let ingress_ip = Ipv4Addr::new(10, 192, 0, 7);
        let endpoints = [Endpoint { ingress_ip: Some(ingress_ip), ..endpoint(1, 1) }, endpoint(2, 2)];
        let mut router = Router::new(ME);
        router.update(WEB, &service_ports(&range(10_000, 20_000)), endpoints.into_iter());
        let table = router.table();
        assert_eq!((table.ports.len(), table.local_targets.len(), table.ingress_targets.len()), (1, 1, 1));
        assert_eq!(backend_tasks(table, 10_000), [1, 2]);
        assert_eq!(table.ranges, BTreeMap::from([((Protocol::Tcp, 10_000), 20_000)]));
        let ingress_target = (Protocol::Tcp, SocketAddrV4::new(ingress_ip, 10_000));
        assert_eq!(table.ingress_ranges, map([(ingress_target, 20_000)]));
        router.update(WEB, &ServicePorts::default(), std::iter::empty());
        router.prune_draining_targets(TaskId::from_u128(1), None);
        assert_eq!(**router.table(), RouteTable::default());
    }

    #[test]
    fn overlap_with_range_is_won_by_oldest_service_in_any_order() {
        let (low, high, single) = (range(1_000, 2_000), range(2_000, 3_000), [port(1_500, 80)]);
        let cases: [(&[_], &[_]); 4] = [(&low, &high), (&high, &low), (&low, &single), (&single, &low)];
        for (older, newer) in cases {
            let mut updates =
                [(WEB, service_ports(older)), (OTHER, ServicePorts { created: WallTime(8), ..service_ports(newer) })];
            for _ in 0..2 {
                updates.reverse();
                let mut router = Router::new(ME);
                for (service, ports) in &updates {
                    router.update(*service, ports, std::iter::empty());
                }
                let routed = |router: &Router| router.table().ports.keys().map(|port| port.1).collect::<Vec<_>>();
                assert_eq!(routed(&router), [older[0].published]);
                assert_eq!(*router.conflicts(), BTreeMap::from([(((Protocol::Tcp, newer[0].published), OTHER), WEB)]));
                router.update(WEB, &ServicePorts::default(), std::iter::empty());
                assert_eq!(routed(&router), [newer[0].published]);
                assert!(router.conflicts().is_empty());
            }
        }
    }

    #[test]
    fn removed_service_loses_its_ports_and_targets() {
        let mut router = Router::new(ME);
        let tasks = [endpoint(1, 1), endpoint(2, 2)];
        assert!(router.update(WEB, &service_ports(&[port(80, 8080)]), tasks.iter().cloned()));
        assert!(!router.update(WEB, &service_ports(&[port(80, 8080)]), tasks.iter().cloned()), "nothing has changed");
        assert!(router.update(WEB, &service_ports(&[port(90, 8080)]), tasks.iter().cloned()));
        assert_eq!(router.table().ports.keys().copied().collect::<Vec<_>>(), [(Protocol::Tcp, 90)]);
        assert!(router.update(WEB, &ServicePorts::default(), tasks.into_iter()));
        assert!(router.prune_draining_targets(TaskId::from_u128(1), None));
        assert_eq!(**router.table(), RouteTable::default());
        assert!(router.service_routes.is_empty() && router.publishers.is_empty());
    }

    /// The target receives no new connections, but requests in progress must complete.
    #[test]
    fn unpublished_target_drains_while_its_container_runs() {
        let mut router = Router::new(ME);
        let target = ((TaskId::from_u128(1), (Protocol::Tcp, 8080)), SocketAddr::from(([172, 17, 0, 1], 8080)));
        router.update(WEB, &service_ports(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        router.update(WEB, &service_ports(&[port(90, 9090)]), [endpoint(1, 1)].into_iter());
        assert!(!router.prune_draining_targets(TaskId::from_u128(1), Some(IpAddr::from([172, 17, 0, 1]))));
        assert_eq!(router.table().draining_targets, map([target]));
        assert!(!router.table().local_targets.contains_key(&target.0));
        router.update(WEB, &service_ports(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        assert_eq!(router.table().local_targets, map([target]));
        assert!(!router.table().draining_targets.contains_key(&target.0), "the target is published again");
        router.update(WEB, &ServicePorts::default(), std::iter::empty());
        assert!(router.table().draining_targets.contains_key(&target.0) && router.table().local_targets.is_empty());
        assert!(router.prune_draining_targets(TaskId::from_u128(1), Some(IpAddr::from([172, 17, 0, 9]))));
        assert_eq!(**router.table(), RouteTable::default());
    }

    #[test]
    fn probed_port_routes_to_tasks_that_opened_it_and_other_ports_to_running_tasks() {
        let probed = |task, routable, open: &[u16]| Endpoint {
            routable,
            open_ports: Some(open.iter().copied().collect()),
            ..endpoint(task, 2)
        };
        let endpoints = [probed(1, true, &[]), probed(2, true, &[8080]), probed(3, false, &[8443]), endpoint(4, 2)];
        let mut ports = range(100, 110);
        ports.extend([port(80, 8080), port(443, 8443), PublishedPort { protocol: Protocol::Udp, ..port(80, 8080) }]);
        let table = table_for(&ports, &endpoints);
        assert_eq!(backend_tasks(&table, 80), [2, 4]);
        assert_eq!(backend_tasks(&table, 443), [3, 4]);
        assert_eq!(backend_tasks(&table, 105), [1, 2, 4]);
        assert_eq!(table.ports[&(Protocol::Udp, 80)].len(), 3);
    }

    #[test]
    fn port_without_routable_replicas_stays_open() {
        let starting = Endpoint { routable: false, ..endpoint(1, 2) };
        assert_eq!(backend_tasks(&build(&[starting]), 80), [0u128; 0]);
    }

    #[test]
    fn service_without_tasks_has_open_ports() {
        let host = PublishedPort { mode: PublishMode::Host, ..port(81, 80) };
        let ports = [port(80, 8080), host];
        assert_eq!(table_for(&ports, &[]).ports, map([((Protocol::Tcp, 80), Backends::default())]));
    }

    #[test]
    fn host_mode_sctp_and_unnumbered_ports_are_not_routed() {
        let ports = [
            PublishedPort { mode: PublishMode::Host, ..port(80, 80) },
            PublishedPort { protocol: Protocol::Sctp, ..port(53, 53) },
            port(0, 8080),
        ];
        assert_eq!(table_for(&ports, &[endpoint(1, 1)]), RouteTable::default());
    }

    #[test]
    fn task_is_routable_when_desired_and_running_on_node_that_is_not_down() {
        let assigned = Task {
            id: TaskId::from_u128(1),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: Some(node(2)),
            revision: RevisionId { hlc: Hlc(1), author: ME },
            desired: DesiredState::Running,
            created: WallTime(0),
            updated: WallTime(0),
            replaces: None,
            in_rollout: false,
            is_provisional: false,
            message: String::new(),
            addresses: Default::default(),
        };
        let running = TaskStatus { phase: TaskPhase::Running, ..TaskStatus::new(assigned.id, node(2), WallTime(0)) };
        for (liveness, routable) in
            [(Liveness::Alive, true), (Liveness::Suspect, true), (Liveness::Away, true), (Liveness::Down, false)]
        {
            assert_eq!(is_routable(&assigned, Some(&running), liveness), routable, "{liveness:?}");
        }
        let routable = |task: &Task, status: &TaskStatus| is_routable(task, Some(status), Liveness::Alive);
        assert!(!is_routable(&assigned, None, Liveness::Alive));
        let has_open_port = |desired, phase, liveness| {
            let status = TaskStatus { phase, open_ports: Some([80].into()), ..running.clone() };
            open_ports(&Task { desired, ..assigned.clone() }, Some(&status), liveness).is_some()
        };
        assert!(has_open_port(DesiredState::Running, TaskPhase::Starting, Liveness::Alive));
        assert!(!has_open_port(DesiredState::Shutdown, TaskPhase::Running, Liveness::Alive));
        assert!(!has_open_port(DesiredState::Running, TaskPhase::Failed, Liveness::Alive));
        assert!(!has_open_port(DesiredState::Running, TaskPhase::Running, Liveness::Down));
        assert!(!routable(&Task { desired: DesiredState::Shutdown, ..assigned.clone() }, &running));
        assert!(!routable(&assigned, &TaskStatus { phase: TaskPhase::Starting, ..running.clone() }));
        assert!(!routable(&assigned, &TaskStatus { phase: TaskPhase::Failed, ..running.clone() }));
        assert!(
            !routable(&assigned, &TaskStatus { node: node(3), ..running.clone() }),
            "a status from another node is ignored"
        );
    }
}
