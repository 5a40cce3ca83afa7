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

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::network::Ipv4Net;
use peer_model::node::Liveness;
use peer_model::spec::{PortOptions, Protocol, PublishMode, PublishedPort, group_ports, probed_ports};
use peer_model::task::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

/// A transport protocol and a port number.
pub type Port = (Protocol, u16);

/// The routing state of one node: the backends of each published port, and the local targets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouteTable {
    /// The backends of every published port, in a deterministic order. A port with no routable
    /// replica has an empty list: it stays open, and clients wait.
    pub ports: BTreeMap<Port, Arc<[Backend]>>,
    /// The last port of each key of `ports` that starts a range. All other fields represent a range
    /// by its first port. See [`peer_model::spec::PortGroup`].
    pub ranges: BTreeMap<Port, u16>,
    /// The published target ports of all local replicas, including deregistered replicas whose
    /// connections are draining. The agent connects tunnels from other nodes only to these
    /// addresses.
    pub local_targets: BTreeMap<(TaskId, Port), SocketAddr>,
    /// Local targets that are no longer published but whose containers still run. Existing
    /// connections to them may continue.
    pub draining_targets: BTreeMap<(TaskId, Port), SocketAddr>,
    /// Ports whose backends are all on nodes that are restarting their agent ([`Liveness::Away`]).
    /// Connections to those backends are closed after each request.
    pub no_keep_alive: BTreeSet<Port>,
    /// Options of the ports that do not use the defaults.
    pub options: BTreeMap<Port, PortOptions>,
    /// The ingress addresses and target ports of the local replicas. Each forwards to one address in
    /// `local_targets`.
    pub ingress_targets: BTreeMap<(Protocol, SocketAddrV4), SocketAddr>,
    /// The last port of each key of `ingress_targets` that starts a range.
    pub ingress_ranges: BTreeMap<(Protocol, SocketAddrV4), u16>,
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
        let has_backend = |backends: &Arc<[Backend]>| backends.iter().any(|b| (b.task, b.target) == (task, target));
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
#[derive(Debug, Clone, PartialEq, Eq)]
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
/// An update recomputes only the routes of one service. The resulting table does not depend on the
/// order in which services are updated.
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

/// The part of the route table that one service contributes.
#[derive(Debug, Default, PartialEq, Eq)]
struct ServiceRoutes {
    created: WallTime,
    ports: BTreeMap<Port, Vec<(Liveness, Backend)>>,
    ranges: BTreeMap<Port, u16>,
    /// Options of the ports that do not use the defaults.
    options: BTreeMap<Port, PortOptions>,
    local_targets: BTreeMap<(TaskId, Port), SocketAddr>,
    ingress_targets: BTreeMap<(Protocol, SocketAddrV4), SocketAddr>,
    ingress_ranges: BTreeMap<(Protocol, SocketAddrV4), u16>,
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

    /// Replaces the ports and endpoints of `service`. Returns true if the table changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let routes = self.compute_service_routes(published, endpoints);
        if self.service_routes.get(&service).map_or(routes.ports.is_empty(), |old| *old == routes) {
            return false;
        }
        let old = self.service_routes.remove(&service).unwrap_or_default();
        let mut table = RouteTable::clone(&self.table);
        table.local_targets.retain(|target, _| !old.local_targets.contains_key(target));
        table.draining_targets.extend(old.local_targets.iter().map(|(target, addr)| (*target, *addr)));
        table.draining_targets.retain(|target, _| !routes.local_targets.contains_key(target));
        table.local_targets.extend(routes.local_targets.iter().map(|(target, addr)| (*target, *addr)));
        table.ingress_targets.retain(|key, addr| old.ingress_targets.get(key) != Some(addr));
        table.ingress_targets.extend(routes.ingress_targets.iter().map(|(key, addr)| (*key, *addr)));
        table.ingress_ranges.retain(|key, _| !old.ingress_ranges.contains_key(key));
        table.ingress_ranges.extend(&routes.ingress_ranges);
        self.ranges.retain(|(_, (_, publisher)), _| *publisher != service);
        self.ranges.extend(routes.ranges.iter().map(|(port, last)| ((*port, (routes.created, service)), *last)));
        for port in old.ports.keys() {
            if let Some(publishers) = self.publishers.get_mut(port) {
                publishers.remove(&(old.created, service));
            }
        }
        for port in routes.ports.keys() {
            self.publishers.entry(*port).or_default().insert((routes.created, service));
        }
        let mut ports: BTreeSet<Port> = old.ports.keys().chain(routes.ports.keys()).copied().collect();
        if old.created != routes.created || old.ranges != routes.ranges || old.ports.keys().ne(routes.ports.keys()) {
            // Conflicts with ranges involve other keys than this service's own.
            ports.extend(self.ranges.keys().map(|(port, _)| *port));
            for (first, last) in old.ranges.iter().chain(&routes.ranges) {
                ports.extend(self.publishers.range(*first..=(first.0, *last)).map(|(port, _)| *port));
            }
        }
        if !routes.ports.is_empty() {
            self.service_routes.insert(service, routes);
        }
        for port in ports {
            self.assign_port(port, &mut table);
        }
        self.replace_table(table)
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others. A range is not routed at all if an older service publishes one of its ports.
    fn assign_port(&mut self, port: Port, table: &mut RouteTable) {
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
        let last = routes.ranges.get(&port).copied();
        let oldest = self.oldest_publisher(port, last.unwrap_or(port.1));
        if let Some(oldest) = oldest.filter(|oldest| *oldest != owner) {
            self.conflicts.insert((port, owner), oldest);
            return;
        }
        table.ranges.extend(last.map(|last| (port, last)));
        let backends = routes.ports.get(&port).cloned().unwrap_or_default();
        if backends.iter().map(|(liveness, _)| *liveness).min() == Some(Liveness::Away) {
            table.no_keep_alive.insert(port);
        }
        table.ports.insert(port, healthiest_backends(backends).into());
        table.options.extend(routes.options.get(&port).map(|options| (port, *options)));
    }

    /// Returns the oldest service that publishes any port from `first` to `last`.
    fn oldest_publisher(&self, first: Port, last: u16) -> Option<ServiceId> {
        let inside = self.publishers.range(first..=(first.0, last)).filter_map(|(_, services)| services.first());
        let covering = self.ranges.iter().filter(|((start, _), end)| (*start..=(start.0, **end)).contains(&first));
        inside.chain(covering.map(|((_, publisher), _)| publisher)).min().map(|(_, service)| *service)
    }

    /// Removes the draining targets whose container no longer runs at the same address. `addresses`
    /// lists this node's containers. Returns true if the table changed.
    pub fn prune_draining_targets(&mut self, addresses: &BTreeMap<TaskId, IpAddr>) -> bool {
        let still_running = |task: &TaskId, addr: &SocketAddr| addresses.get(task) == Some(&addr.ip());
        if self.table.draining_targets.iter().all(|((task, _), addr)| still_running(task, addr)) {
            return false;
        }
        let mut table = RouteTable::clone(&self.table);
        table.draining_targets.retain(|(task, _), addr| still_running(task, addr));
        self.replace_table(table)
    }

    fn replace_table(&mut self, table: RouteTable) -> bool {
        let changed = table != *self.table;
        if changed {
            self.table = Arc::new(table);
        }
        changed
    }

    /// Sets [`RouteTable::subnets`]. Returns true if the table changed.
    pub fn set_subnets(&mut self, subnets: Subnets) -> bool {
        self.table.subnets != subnets && self.replace_table(RouteTable { subnets, ..RouteTable::clone(&self.table) })
    }

    /// Sets [`RouteTable::down_nodes`]. Returns true if the table changed.
    pub fn set_down_nodes(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        *self.table.down_nodes != nodes
            && self.replace_table(RouteTable { down_nodes: Arc::new(nodes), ..RouteTable::clone(&self.table) })
    }

    /// Sets [`RouteTable::direct_peers`]. Returns true if the table changed.
    pub fn set_direct_peers(&mut self, peers: BTreeSet<Ipv4Addr>) -> bool {
        *self.table.direct_peers != peers
            && self.replace_table(RouteTable { direct_peers: Arc::new(peers), ..RouteTable::clone(&self.table) })
    }

    fn compute_service_routes(
        &self,
        published: &ServicePorts<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> ServiceRoutes {
        let has_options = |port: &PublishedPort| {
            published.options.get(&(port.protocol, port.published)).is_some_and(|set| *set != PortOptions::default())
        };
        let groups = group_ports(published.ports, has_options).into_iter().filter(|group| is_routed(group.first));
        let routed: Vec<(&PublishedPort, Option<u16>)> = groups.map(|group| (group.first, group.last)).collect();
        if routed.is_empty() {
            return ServiceRoutes::default();
        }
        let ports: BTreeMap<Port, _> = routed.iter().map(|(p, _)| ((p.protocol, p.published), Vec::new())).collect();
        let ranges = routed.iter().filter_map(|(p, last)| Some(((p.protocol, p.published), (*last)?))).collect();
        let has_custom_options =
            |(port, options): &(&Port, &PortOptions)| **options != PortOptions::default() && ports.contains_key(*port);
        let options =
            published.options.iter().filter(has_custom_options).map(|(port, options)| (*port, *options)).collect();
        let mut routes =
            ServiceRoutes { created: published.created, ports, ranges, options, ..ServiceRoutes::default() };
        let probed = probed_ports(published.ports);
        for endpoint in endpoints {
            let local_ip = (endpoint.node == self.me).then_some(endpoint.local_ip).flatten();
            for (port, last) in &routed {
                if let Some(ip) = local_ip {
                    let addr = SocketAddr::new(ip, port.target);
                    routes.local_targets.insert((endpoint.task, (port.protocol, port.target)), addr);
                    let ingress_addr = endpoint.ingress_ip.map(|ip| SocketAddrV4::new(ip, port.target));
                    routes.ingress_targets.extend(ingress_addr.map(|from| ((port.protocol, from), addr)));
                    routes.ingress_ranges.extend(ingress_addr.map(|from| (port.protocol, from)).zip(*last));
                }
                let is_probed = port.protocol == Protocol::Tcp && probed.contains(&port.target);
                let open_ports = endpoint.open_ports.as_ref().filter(|_| is_probed);
                let is_ready = open_ports.map_or(endpoint.routable, |open| open.contains(&port.target));
                if let Some(address) = backend_address(&endpoint, self.me).filter(|_| is_ready) {
                    let backend = Backend { task: endpoint.task, node: endpoint.node, target: port.target, address };
                    let backends = routes.ports.entry((port.protocol, port.published)).or_default();
                    backends.push((endpoint.liveness, backend));
                }
            }
        }
        routes
    }
}

/// Returns true if the mesh routes this port. Host-mode ports belong to the container, the data
/// plane does not support SCTP, and port 0 has no number yet.
pub fn is_routed(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.protocol != Protocol::Sctp && port.published != 0
}

fn backend_address(endpoint: &Endpoint, me: NodeId) -> Option<BackendAddress> {
    if endpoint.node == me {
        // A local container without an address has just stopped and is unreachable.
        endpoint.local_ip.map(BackendAddress::Local)
    } else {
        Some(BackendAddress::Remote { agent: endpoint.node_addr, ingress_ip: endpoint.ingress_ip })
    }
}

/// Returns the backends on the nodes with the best liveness, in a deterministic order.
fn healthiest_backends(mut backends: Vec<(Liveness, Backend)>) -> Vec<Backend> {
    let best_liveness = backends.iter().map(|(liveness, _)| *liveness).min();
    backends.retain(|(liveness, _)| Some(*liveness) == best_liveness);
    backends.sort_by_key(|(_, b)| (b.task, b.target));
    backends.dedup();
    backends.into_iter().map(|(_, backend)| backend).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::task::{DesiredState, Slot};
    use peer_model::time::WallTime;

    const ME: NodeId = NodeId::from_u128(1);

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
        assert_eq!(table.local_targets, BTreeMap::from([((TaskId::from_u128(1), (Protocol::Tcp, 8080)), target)]));
    }

    /// The ingress address also works for a deregistered replica, because other nodes may still have
    /// old routes.
    #[test]
    fn ingress_address_forwards_to_local_replica_and_is_used_for_remote_backends() {
        let (local_ip, remote_ip) = (Ipv4Addr::new(10, 192, 0, 7), Ipv4Addr::new(10, 192, 0, 8));
        let local_endpoint = Endpoint { routable: false, ingress_ip: Some(local_ip), ..endpoint(1, 1) };
        let table = build(&[local_endpoint, Endpoint { ingress_ip: Some(remote_ip), ..endpoint(2, 2) }]);
        let (from, to) = (SocketAddrV4::new(local_ip, 8080), SocketAddr::from(([172, 17, 0, 1], 8080)));
        assert_eq!(table.ingress_targets, BTreeMap::from([((Protocol::Tcp, from), to)]));
        let backends = &table.ports[&(Protocol::Tcp, 80)];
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
        assert_eq!(table.ingress_ranges, BTreeMap::from([(ingress_target, 20_000)]));
        router.update(WEB, &ServicePorts::default(), std::iter::empty());
        router.prune_draining_targets(&BTreeMap::new());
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
        assert!(router.prune_draining_targets(&BTreeMap::new()));
        assert_eq!(**router.table(), RouteTable::default());
        assert!(router.service_routes.is_empty() && router.publishers.is_empty());
    }

    /// The target receives no new connections, but requests in progress must complete.
    #[test]
    fn unpublished_target_drains_while_its_container_runs() {
        let mut router = Router::new(ME);
        let addresses = BTreeMap::from([(TaskId::from_u128(1), IpAddr::from([172, 17, 0, 1]))]);
        let target = ((TaskId::from_u128(1), (Protocol::Tcp, 8080)), SocketAddr::from(([172, 17, 0, 1], 8080)));
        router.update(WEB, &service_ports(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        router.update(WEB, &service_ports(&[port(90, 9090)]), [endpoint(1, 1)].into_iter());
        assert!(!router.prune_draining_targets(&addresses));
        assert_eq!(router.table().draining_targets, BTreeMap::from([target]));
        assert!(!router.table().local_targets.contains_key(&target.0));
        router.update(WEB, &service_ports(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        assert_eq!(router.table().local_targets, BTreeMap::from([target]));
        assert!(!router.table().draining_targets.contains_key(&target.0), "the target is published again");
        router.update(WEB, &ServicePorts::default(), std::iter::empty());
        assert!(router.table().draining_targets.contains_key(&target.0) && router.table().local_targets.is_empty());
        let new_addresses = BTreeMap::from([(TaskId::from_u128(1), IpAddr::from([172, 17, 0, 9]))]);
        assert!(router.prune_draining_targets(&new_addresses));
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
        assert_eq!(table_for(&ports, &[]).ports, BTreeMap::from([((Protocol::Tcp, 80), Arc::from([]))]));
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
