//! The route table that each node's data plane applies, computed as a pure function of the records.
//!
//! Invariants (see ARCHITECTURE.md):
//!
//! - A task receives new connections only while it should run and is observed running.
//! - A task that must stop leaves the table before it is stopped.
//! - A replica on a suspected node is used only if no replica on a healthier node exists. Suspicion
//!   alone never leaves a port without backends.
//!
//! This module does not open sockets, apply tables or track which nodes have applied them.

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::limits::DELIVERY_PORTS;
use peer_model::node::Liveness;
use peer_model::spec::{PortOptions, Protocol, PublishMode, PublishedPort};
use peer_model::task::{Delivery, Task, TaskPhase, TaskStatus};
use peer_model::time::Wall;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A transport protocol and a port number.
pub type Port = (Protocol, u16);

/// The routing state of one node: the backends of each published port, and the local targets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouteTable {
    /// The backends of every published port, in a deterministic order. A port with no routable
    /// replica has an empty list: it stays open, and clients wait.
    pub ports: BTreeMap<Port, Arc<[Backend]>>,
    /// The published target ports of all local replicas, including deregistered replicas whose
    /// connections are draining. The agent connects tunnels from other nodes only to these
    /// addresses.
    pub local: BTreeMap<(TaskId, Port), SocketAddr>,
    /// Local targets that are no longer published but whose containers still run. Existing
    /// connections to them may continue.
    pub leaving: BTreeMap<(TaskId, Port), SocketAddr>,
    /// Ports whose backends are all on nodes that are restarting their agent ([`Liveness::Away`]).
    /// Connections to those backends are closed after each request.
    pub resting: BTreeSet<Port>,
    /// Options of the ports that do not use the defaults.
    pub options: BTreeMap<Port, PortOptions>,
    /// This node's node ports. Each forwards to one address in `local_targets`.
    pub deliveries: BTreeMap<Port, SocketAddr>,
    /// IP addresses of the other members, which may send traffic to the node ports. The value is
    /// false if all members with that address are considered down.
    pub members: Arc<BTreeMap<IpAddr, bool>>,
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
    Blocked(BTreeMap<u16, String>),
}

impl RouteTable {
    /// Returns the options of `port`, or the defaults if it has none.
    pub fn options(&self, port: Port) -> PortOptions {
        self.options.get(&port).copied().unwrap_or_default()
    }

    /// Returns true if a connection to this backend of `port` may stay open between requests.
    pub fn keeps(&self, port: Port, task: TaskId, target: u16) -> bool {
        let leads_there = |of: &Arc<[Backend]>| of.iter().any(|b| (b.task, b.target) == (task, target));
        self.ports.get(&port).is_some_and(leads_there) && !self.resting.contains(&port)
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
    pub reach: Reach,
}

/// How the local node connects to a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// The container is on this node and has this IP address.
    Local(IpAddr),
    /// The container is on another node.
    Remote {
        /// Address of that node's agent, for connecting through a tunnel.
        agent: SocketAddr,
        /// The node port for connecting directly, if the replica has one.
        delivery: Option<u16>,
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
    /// The container's IP address, if the task is local and its container is running.
    pub local_ip: Option<IpAddr>,
    /// The node ports at which other nodes reach the task.
    pub deliveries: Vec<Delivery>,
}

/// Returns true if the task may receive new connections. Tasks on `Suspect` and `Away` nodes count
/// as routable, but the [`Router`] uses them only if there is no better replica.
pub fn is_routable(task: &Task, status: Option<&TaskStatus>, node: Liveness) -> bool {
    let serves = |s: &TaskStatus| s.task == task.id && task.node == Some(s.node) && s.phase == TaskPhase::Running;
    task.desired.is_live() && status.is_some_and(serves) && node != Liveness::Down
}

/// Maintains a node's [`RouteTable`] incrementally.
///
/// An update recomputes only the routes of one service. The resulting table does not depend on the
/// order in which services are updated.
#[derive(Debug)]
pub struct Router {
    me: NodeId,
    shares: BTreeMap<ServiceId, Share>,
    /// The services that publish each port, oldest first. Two nodes can concurrently assign one
    /// port to two services. The service that was created first gets the port.
    services: BTreeMap<Port, BTreeSet<(Wall, ServiceId)>>,
    contested: Contested,
    table: Arc<RouteTable>,
}

/// Maps a port and a service that lost it to the service that has the port.
pub type Contested = BTreeMap<(Port, ServiceId), ServiceId>;

/// The ports that a service publishes. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct Published<'a> {
    /// When the service was created. The oldest service wins a port conflict.
    pub created: Wall,
    /// The ports, with their numbers assigned. They are opened before the first replica runs.
    pub ports: &'a [PublishedPort],
    /// Options of each port.
    pub options: BTreeMap<Port, PortOptions>,
}

/// The part of the route table that one service contributes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Share {
    created: Wall,
    ports: BTreeMap<Port, Vec<(Liveness, Backend)>>,
    /// Options of the ports that do not use the defaults.
    options: BTreeMap<Port, PortOptions>,
    local: BTreeMap<(TaskId, Port), SocketAddr>,
    deliveries: BTreeMap<Port, SocketAddr>,
}

impl Router {
    /// Creates a router with an empty table for the local node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            shares: BTreeMap::new(),
            services: BTreeMap::new(),
            contested: BTreeMap::new(),
            table: Arc::default(),
        }
    }

    /// Returns the current table.
    pub fn table(&self) -> &Arc<RouteTable> {
        &self.table
    }

    /// Returns the current port conflicts.
    pub fn contested(&self) -> &Contested {
        &self.contested
    }

    /// Replaces the ports and endpoints of `service`. Returns true if the table changed.
    pub fn update(
        &mut self,
        service: ServiceId,
        published: &Published<'_>,
        endpoints: impl Iterator<Item = Endpoint>,
    ) -> bool {
        let share = self.share(published, endpoints);
        if self.shares.get(&service).map_or(share.ports.is_empty(), |old| *old == share) {
            return false;
        }
        let old = self.shares.remove(&service).unwrap_or_default();
        let mut table = RouteTable::clone(&self.table);
        table.local.retain(|target, _| !old.local.contains_key(target));
        table.leaving.extend(old.local.iter().map(|(target, at)| (*target, *at)));
        table.leaving.retain(|target, _| !share.local.contains_key(target));
        table.local.extend(share.local.iter().map(|(target, at)| (*target, *at)));
        table.deliveries.retain(|port, _| !old.deliveries.contains_key(port));
        table.deliveries.extend(share.deliveries.iter().map(|(port, at)| (*port, *at)));
        for port in old.ports.keys() {
            if let Some(of) = self.services.get_mut(port) {
                of.remove(&(old.created, service));
            }
        }
        for port in share.ports.keys() {
            self.services.entry(*port).or_default().insert((share.created, service));
        }
        let ports: BTreeSet<Port> = old.ports.into_keys().chain(share.ports.keys().copied()).collect();
        if !share.ports.is_empty() {
            self.shares.insert(service, share);
        }
        for port in ports {
            self.lead(port, &mut table);
        }
        self.replace(table)
    }

    /// Routes `port` to the oldest service that publishes it, and records conflicts with the
    /// others.
    fn lead(&mut self, port: Port, table: &mut RouteTable) {
        table.ports.remove(&port);
        table.options.remove(&port);
        table.resting.remove(&port);
        self.contested.retain(|(contested, _), _| *contested != port);
        let mut of = self.services.get(&port).into_iter().flatten().map(|(_, service)| *service);
        let Some(first) = of.next() else {
            self.services.remove(&port);
            return;
        };
        self.contested.extend(of.map(|other| ((port, other), first)));
        let Some(share) = self.shares.get(&first) else { return };
        let backends = share.ports.get(&port).cloned().unwrap_or_default();
        if backends.iter().map(|(liveness, _)| *liveness).min() == Some(Liveness::Away) {
            table.resting.insert(port);
        }
        table.ports.insert(port, best(backends).into());
        table.options.extend(share.options.get(&port).map(|options| (port, *options)));
    }

    /// Removes the draining targets whose container no longer runs at the same address. `addresses`
    /// lists this node's containers. Returns true if the table changed.
    pub fn forget_ended(&mut self, addresses: &BTreeMap<TaskId, IpAddr>) -> bool {
        let goes_on = |task: &TaskId, at: &SocketAddr| addresses.get(task) == Some(&at.ip());
        if self.table.leaving.iter().all(|((task, _), at)| goes_on(task, at)) {
            return false;
        }
        let mut table = RouteTable::clone(&self.table);
        table.leaving.retain(|(task, _), at| goes_on(task, at));
        self.replace(table)
    }

    fn replace(&mut self, table: RouteTable) -> bool {
        let changed = table != *self.table;
        if changed {
            self.table = Arc::new(table);
        }
        changed
    }

    /// Sets [`RouteTable::members`]. Returns true if the table changed.
    pub fn set_members(&mut self, members: BTreeMap<IpAddr, bool>) -> bool {
        *self.table.members != members
            && self.replace(RouteTable { members: Arc::new(members), ..RouteTable::clone(&self.table) })
    }

    fn share(&self, published: &Published<'_>, endpoints: impl Iterator<Item = Endpoint>) -> Share {
        let routed: Vec<&PublishedPort> = published.ports.iter().filter(|p| is_routed(p)).collect();
        if routed.is_empty() {
            return Share::default();
        }
        let ports: BTreeMap<Port, _> = routed.iter().map(|p| ((p.protocol, p.published), Vec::new())).collect();
        let asks =
            |(port, options): &(&Port, &PortOptions)| **options != PortOptions::default() && ports.contains_key(*port);
        let options = published.options.iter().filter(asks).map(|(port, options)| (*port, *options)).collect();
        let mut share = Share { created: published.created, ports, options, ..Share::default() };
        for endpoint in endpoints {
            let here = (endpoint.node == self.me).then_some(endpoint.local_ip).flatten();
            for port in &routed {
                // Another node reported this port. Accept only the node port range, so that clients
                // cannot be routed to other services on that machine.
                let delivers = |d: &&Delivery| {
                    (d.protocol, d.target) == (port.protocol, port.target) && DELIVERY_PORTS.contains(&d.port)
                };
                let delivery = endpoint.deliveries.iter().find(delivers).map(|d| d.port);
                if let Some(ip) = here {
                    let at = SocketAddr::new(ip, port.target);
                    share.local.insert((endpoint.task, (port.protocol, port.target)), at);
                    share.deliveries.extend(delivery.map(|number| ((port.protocol, number), at)));
                }
                if let Some(reach) = reach(&endpoint, delivery, self.me).filter(|_| endpoint.routable) {
                    let backend = Backend { task: endpoint.task, node: endpoint.node, target: port.target, reach };
                    let backends = share.ports.entry((port.protocol, port.published)).or_default();
                    backends.push((endpoint.liveness, backend));
                }
            }
        }
        share
    }
}

/// Returns true if the mesh routes this port. Host-mode ports belong to the container, the data
/// plane does not support SCTP, and port 0 has no number yet.
pub fn is_routed(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.protocol != Protocol::Sctp && port.published != 0
}

fn reach(endpoint: &Endpoint, delivery: Option<u16>, me: NodeId) -> Option<Reach> {
    if endpoint.node == me {
        // A local container without an address has just stopped and is unreachable.
        endpoint.local_ip.map(Reach::Local)
    } else {
        Some(Reach::Remote { agent: endpoint.node_addr, delivery })
    }
}

/// Returns the backends on the nodes with the best liveness, in a deterministic order.
fn best(mut backends: Vec<(Liveness, Backend)>) -> Vec<Backend> {
    let trust = backends.iter().map(|(liveness, _)| *liveness).min();
    backends.retain(|(liveness, _)| Some(*liveness) == trust);
    backends.sort_by_key(|(_, b)| (b.task, b.target));
    backends.dedup();
    backends.into_iter().map(|(_, backend)| backend).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::task::{Desired, Slot};
    use peer_model::time::Wall;

    const ME: NodeId = NodeId::from_u128(1);

    fn node(n: u128) -> NodeId {
        NodeId::from_u128(n)
    }

    fn port(published: u16, target: u16) -> PublishedPort {
        PublishedPort { name: String::new(), protocol: Protocol::Tcp, target, published, mode: PublishMode::Ingress }
    }

    fn endpoint(task: u128, on: u128) -> Endpoint {
        Endpoint {
            task: TaskId::from_u128(task),
            node: node(on),
            node_addr: SocketAddr::from(([10, 0, 0, on as u8], 2377)),
            liveness: Liveness::Alive,
            routable: true,
            local_ip: (node(on) == ME).then_some(IpAddr::from([172, 17, 0, task as u8])),
            deliveries: Vec::new(),
        }
    }

    const WEB: ServiceId = ServiceId::from_u128(100);
    const OTHER: ServiceId = ServiceId::from_u128(50);

    fn publishes(ports: &[PublishedPort]) -> Published<'_> {
        Published { created: Wall(7), ports, options: BTreeMap::new() }
    }

    fn of(ports: &[PublishedPort], endpoints: &[Endpoint]) -> RouteTable {
        let mut router = Router::new(ME);
        router.update(WEB, &publishes(ports), endpoints.iter().cloned());
        RouteTable::clone(router.table())
    }

    fn build(endpoints: &[Endpoint]) -> RouteTable {
        of(&[port(80, 8080)], endpoints)
    }

    fn tasks_behind(table: &RouteTable, published: u16) -> Vec<u128> {
        table.ports[&(Protocol::Tcp, published)].iter().map(|b| b.task.as_u128()).collect()
    }

    #[test]
    fn local_and_remote_replicas_stand_in_a_fixed_order_whatever_order_they_came_in() {
        let endpoints = [endpoint(3, 2), endpoint(1, 1), endpoint(2, 3)];
        let table = build(&endpoints);
        assert_eq!(tasks_behind(&table, 80), [1, 2, 3]);
        let reaches: Vec<_> = table.ports[&(Protocol::Tcp, 80)].iter().map(|b| b.reach.clone()).collect();
        assert_eq!(reaches[0], Reach::Local(IpAddr::from([172, 17, 0, 1])));
        let agent = SocketAddr::from(([10, 0, 0, 3], 2377));
        assert_eq!(reaches[1], Reach::Remote { agent, delivery: None });
        let mut turned = endpoints.to_vec();
        turned.reverse();
        assert_eq!(build(&turned), table);
    }

    #[test]
    fn a_withdrawn_local_replica_takes_tunnels_but_no_new_connections() {
        let leaving = Endpoint { routable: false, ..endpoint(1, 1) };
        let table = build(&[leaving, endpoint(2, 2)]);
        assert_eq!(tasks_behind(&table, 80), [2]);
        let target = SocketAddr::from(([172, 17, 0, 1], 8080));
        assert_eq!(table.local, BTreeMap::from([((TaskId::from_u128(1), (Protocol::Tcp, 8080)), target)]));
    }

    /// The node port also works for a deregistered replica, because other nodes may still have old
    /// routes.
    #[test]
    fn a_delivery_port_leads_to_one_replica_here_and_is_what_others_dial() {
        let delivery = Delivery { protocol: Protocol::Tcp, target: 8080, port: 61_007 };
        let foreign = Delivery { protocol: Protocol::Udp, target: 8080, port: 61_008 };
        let deliveries = vec![foreign, delivery];
        let mine = Endpoint { routable: false, deliveries: deliveries.clone(), ..endpoint(1, 1) };
        let table = build(&[mine, Endpoint { deliveries, ..endpoint(2, 2) }]);
        let here = SocketAddr::from(([172, 17, 0, 1], 8080));
        assert_eq!(table.deliveries, BTreeMap::from([((Protocol::Tcp, 61_007), here)]));
        let backends = &table.ports[&(Protocol::Tcp, 80)];
        let agent = SocketAddr::from(([10, 0, 0, 2], 2377));
        assert_eq!(backends[0].reach, Reach::Remote { agent, delivery: Some(61_007) });
    }

    #[test]
    fn another_nodes_container_address_is_never_a_local_target() {
        let foreign = Endpoint { local_ip: Some(IpAddr::from([172, 17, 0, 9])), ..endpoint(1, 2) };
        assert!(build(&[foreign]).local.is_empty());
    }

    /// Otherwise the local kernel would forward clients to any service that listens on that
    /// machine.
    #[test]
    fn another_nodes_word_leads_to_delivery_ports_alone() {
        for port in [22, 60_999, 65_000] {
            let deliveries = vec![Delivery { protocol: Protocol::Tcp, target: 8080, port }];
            let table = build(&[Endpoint { deliveries, ..endpoint(1, 2) }]);
            let agent = SocketAddr::from(([10, 0, 0, 2], 2377));
            assert_eq!(table.ports[&(Protocol::Tcp, 80)][0].reach, Reach::Remote { agent, delivery: None }, "{port}");
        }
    }

    #[test]
    fn doubt_moves_traffic_away_but_never_empties_a_port() {
        let suspect = Endpoint { liveness: Liveness::Suspect, ..endpoint(1, 2) };
        let away = Endpoint { liveness: Liveness::Away, ..endpoint(2, 3) };
        let sure = endpoint(3, 4);
        assert_eq!(tasks_behind(&build(&[suspect.clone(), away.clone(), sure]), 80), [3]);
        assert_eq!(tasks_behind(&build(&[suspect, away.clone()]), 80), [1]);
        assert_eq!(tasks_behind(&build(&[away]), 80), [2]);
    }

    #[test]
    fn doubt_is_judged_port_by_port() {
        let suspect = Endpoint { liveness: Liveness::Suspect, ..endpoint(1, 2) };
        let mut router = Router::new(ME);
        assert!(router.update(WEB, &publishes(&[port(81, 8081)]), [suspect].into_iter()));
        assert!(router.update(OTHER, &publishes(&[port(80, 8080)]), [endpoint(2, 3)].into_iter()));
        assert_eq!(tasks_behind(router.table(), 80), [2]);
        assert_eq!(tasks_behind(router.table(), 81), [1]);
    }

    /// Two nodes assigned the port concurrently. Mixing two services on one port would be worse
    /// than leaving one of them unreachable.
    #[test]
    fn of_two_services_the_one_created_first_has_the_port_on_every_node() {
        let (both, shared) = ([port(80, 8080), port(81, 8081)], [port(80, 8080)]);
        let sticky = PortOptions { sticky_source: true, ..PortOptions::default() };
        let options = BTreeMap::from([((Protocol::Tcp, 80), sticky)]);
        let later = Published { created: Wall(8), options, ..publishes(&both) };
        let mut routers = [Router::new(ME), Router::new(ME)];
        for (n, router) in routers.iter_mut().enumerate() {
            for turn in [n, 1 - n] {
                match turn {
                    0 => router.update(OTHER, &later, [endpoint(2, 3)].into_iter()),
                    _ => router.update(WEB, &publishes(&shared), [endpoint(1, 2)].into_iter()),
                };
            }
            assert_eq!(tasks_behind(router.table(), 80), [1]);
            assert_eq!(tasks_behind(router.table(), 81), [2], "the later service keeps its other port");
            assert_eq!(router.table().options((Protocol::Tcp, 80)), PortOptions::default());
            assert_eq!(*router.contested(), BTreeMap::from([(((Protocol::Tcp, 80), OTHER), WEB)]));
        }
        let [mut router, _] = routers;
        assert!(router.update(WEB, &Published::default(), std::iter::empty()), "the older service was removed");
        assert_eq!(tasks_behind(router.table(), 80), [2]);
        assert_eq!(router.table().options((Protocol::Tcp, 80)), sticky);
        assert!(router.contested().is_empty());
    }

    #[test]
    fn a_service_that_goes_takes_its_ports_and_targets_with_it() {
        let mut router = Router::new(ME);
        let tasks = [endpoint(1, 1), endpoint(2, 2)];
        assert!(router.update(WEB, &publishes(&[port(80, 8080)]), tasks.iter().cloned()));
        assert!(!router.update(WEB, &publishes(&[port(80, 8080)]), tasks.iter().cloned()), "nothing has changed");
        assert!(router.update(WEB, &publishes(&[port(90, 8080)]), tasks.iter().cloned()));
        assert_eq!(router.table().ports.keys().copied().collect::<Vec<_>>(), [(Protocol::Tcp, 90)]);
        assert!(router.update(WEB, &Published::default(), tasks.into_iter()));
        assert!(router.forget_ended(&BTreeMap::new()));
        assert_eq!(**router.table(), RouteTable::default());
        assert!(router.shares.is_empty() && router.services.is_empty());
    }

    /// The target receives no new connections, but requests in progress must complete.
    #[test]
    fn what_is_published_no_more_is_remembered_while_its_container_lives() {
        let mut router = Router::new(ME);
        let addresses = BTreeMap::from([(TaskId::from_u128(1), IpAddr::from([172, 17, 0, 1]))]);
        let target = ((TaskId::from_u128(1), (Protocol::Tcp, 8080)), SocketAddr::from(([172, 17, 0, 1], 8080)));
        router.update(WEB, &publishes(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        router.update(WEB, &publishes(&[port(90, 9090)]), [endpoint(1, 1)].into_iter());
        assert!(!router.forget_ended(&addresses));
        assert_eq!(router.table().leaving, BTreeMap::from([target]));
        assert!(!router.table().local.contains_key(&target.0));
        router.update(WEB, &publishes(&[port(80, 8080)]), [endpoint(1, 1)].into_iter());
        assert_eq!(router.table().local, BTreeMap::from([target]));
        assert!(!router.table().leaving.contains_key(&target.0), "the target is published again");
        router.update(WEB, &Published::default(), std::iter::empty());
        assert!(router.table().leaving.contains_key(&target.0) && router.table().local.is_empty());
        let another = BTreeMap::from([(TaskId::from_u128(1), IpAddr::from([172, 17, 0, 9]))]);
        assert!(router.forget_ended(&another));
        assert_eq!(**router.table(), RouteTable::default());
    }

    #[test]
    fn a_port_without_replicas_stays_open() {
        let starting = Endpoint { routable: false, ..endpoint(1, 2) };
        assert_eq!(tasks_behind(&build(&[starting]), 80), [0u128; 0]);
    }

    #[test]
    fn the_ports_of_a_service_without_tasks_are_open() {
        let host = PublishedPort { mode: PublishMode::Host, ..port(81, 80) };
        let ports = [port(80, 8080), host];
        assert_eq!(of(&ports, &[]).ports, BTreeMap::from([((Protocol::Tcp, 80), Arc::from([]))]));
    }

    #[test]
    fn host_mode_sctp_and_unnumbered_ports_are_not_routed() {
        let ports = [
            PublishedPort { mode: PublishMode::Host, ..port(80, 80) },
            PublishedPort { protocol: Protocol::Sctp, ..port(53, 53) },
            port(0, 8080),
        ];
        assert_eq!(of(&ports, &[endpoint(1, 1)]), RouteTable::default());
    }

    #[test]
    fn a_task_is_routable_while_it_is_wanted_and_seen_running_on_a_node_that_is_not_down() {
        let wanted = Task {
            id: TaskId::from_u128(1),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: Some(node(2)),
            revision: RevisionId { hlc: Hlc(1), author: ME },
            desired: Desired::Running,
            created: Wall(0),
            updated: Wall(0),
            replaces: None,
            in_rollout: false,
            message: String::new(),
        };
        let running = TaskStatus { phase: TaskPhase::Running, ..TaskStatus::new(wanted.id, node(2), Wall(0)) };
        for (liveness, routable) in
            [(Liveness::Alive, true), (Liveness::Suspect, true), (Liveness::Away, true), (Liveness::Down, false)]
        {
            assert_eq!(is_routable(&wanted, Some(&running), liveness), routable, "{liveness:?}");
        }
        let routable = |task: &Task, status: &TaskStatus| is_routable(task, Some(status), Liveness::Alive);
        assert!(!is_routable(&wanted, None, Liveness::Alive));
        assert!(!routable(&Task { desired: Desired::Shutdown, ..wanted.clone() }, &running));
        assert!(!routable(&wanted, &TaskStatus { phase: TaskPhase::Starting, ..running.clone() }));
        assert!(!routable(&wanted, &TaskStatus { phase: TaskPhase::Failed, ..running.clone() }));
        assert!(
            !routable(&wanted, &TaskStatus { node: node(3), ..running.clone() }),
            "a status from another node is ignored"
        );
    }
}
