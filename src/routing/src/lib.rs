//! The route table that each node's data plane applies, computed as a pure function of the records.
//!
//! Invariants (see ARCHITECTURE.md):
//!
//! - A task receives new connections only while it should run and is ready. Without a health check,
//!   each probed port is ready once it has accepted a connection. Every other port is ready when
//!   the task is observed running.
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
use std::ops::RangeInclusive;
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
    /// Ports that have to use backends on nodes that are restarting their agent
    /// ([`Liveness::Away`]). Connections to those backends are closed after each request.
    pub no_keep_alive: OrdSet<Port>,
    /// Options of the ports that do not use the defaults.
    pub options: OrdMap<Port, PortOptions>,
    /// The ingress addresses and target ports of the local replicas. Each forwards to one address
    /// in `local_targets`.
    pub ingress_targets: OrdMap<(Protocol, SocketAddrV4), SocketAddr>,
    /// The last port of each key of `ingress_targets` that starts a range.
    pub ingress_ranges: OrdMap<(Protocol, SocketAddrV4), u16>,
    /// The other members that are considered down.
    pub down_nodes: Arc<BTreeSet<NodeId>>,
    /// The addresses of the other nodes with which this node exchanges connections to published
    /// ports directly, and not over the ingress network. Empty unless the cluster uses direct
    /// ports.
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
        if self.no_keep_alive.contains(&port) {
            return false;
        }

        let backend = self.ports.get(&port).and_then(|all| all.get(task));
        backend.is_some_and(|backend| backend.target == target)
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
    status_if_eligible(task, status, node).is_some_and(|status| status.phase == TaskPhase::Running)
}

/// Returns the probed ports on which the task may receive new connections, which it can do while it
/// is still starting. Returns `None` if [`is_routable`] decides for all ports.
pub fn open_ports(
    task: &Task,
    status: Option<&TaskStatus>,
    node: Liveness,
) -> Option<BTreeSet<u16>> {
    let status = status_if_eligible(task, status, node)?;
    if status.has_ended() {
        return None;
    }
    status.open_ports.clone()
}

/// Returns `status` if the task should run, its node is not down, and that node wrote the status.
fn status_if_eligible<'s>(
    task: &Task,
    status: Option<&'s TaskStatus>,
    node: Liveness,
) -> Option<&'s TaskStatus> {
    if !task.desired.is_live() || node == Liveness::Down {
        return None;
    }
    status.filter(|status| status.task == task.id && task.node == Some(status.node))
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
    publishers: BTreeMap<Port, BTreeSet<Publisher>>,
    /// The last port of each range in `publishers`.
    ranges: BTreeMap<(Port, Publisher), u16>,
    conflicts: PortConflicts,
    ingress_claims: IngressClaims,
    table: Arc<RouteTable>,
}

/// A service that publishes a port. The lowest value, which is the oldest service, gets the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Publisher {
    created: WallTime,
    service: ServiceId,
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

impl ServicePorts<'_> {
    fn options_of(&self, port: &PublishedPort) -> PortOptions {
        let options = self.options.get(&(port.protocol, port.published));
        options.copied().unwrap_or_default()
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimKey {
    target: IngressTarget,
    task: TaskId,
    published_port: u16,
}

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

    /// Routes `target` to the address of its last claim, or removes it if it has none.
    fn route(&self, target: IngressTarget, table: &mut RouteTable) {
        table.ingress_targets.remove(&target);
        table.ingress_ranges.remove(&target);

        let first = ClaimKey {
            target,
            task: TaskId::from_u128(0),
            published_port: 0,
        };
        let following = self.claims.range(first..);
        for (_, claim) in following.take_while(|(key, _)| key.target == target) {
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
    /// The ready backends of each port, by group and by the liveness of their nodes. No entry is
    /// empty.
    backends: BTreeMap<PoolKey, Backends>,
    canary: Option<CanaryTraffic>,
}

/// Identifies a pool: the backends of one port that are in the same group, and whose nodes have the
/// same liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    port: Port,
    group: Group,
    liveness: Liveness,
}

/// The backends of one pool, and the liveness of their nodes.
#[derive(Clone, Copy)]
struct Pool<'a> {
    liveness: Liveness,
    backends: &'a Backends,
}

/// The pools that receive a port's traffic.
struct UsedPools<'a> {
    stable: Option<Pool<'a>>,
    canary: Option<Pool<'a>>,
}

/// The addresses of one port of a local container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LocalTarget {
    address: SocketAddr,
    /// The ingress address that leads to `address`.
    ingress: Option<SocketAddrV4>,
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
    /// The container's port.
    target: u16,
    /// The last port, if this is a range.
    last: Option<u16>,
    /// True if a probe of the target port decides whether a task without a health check is ready.
    is_probed: bool,
    options: PortOptions,
}

impl PortLayout {
    fn new(published: &ServicePorts<'_>) -> Self {
        let probed = probed_ports(published.ports);
        let has_options =
            |port: &PublishedPort| published.options_of(port) != PortOptions::default();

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
                options: published.options_of(port),
            };
            ports.insert((port.protocol, port.published), routed);
        }

        if ports.is_empty() {
            return Self::default();
        }
        Self {
            created: published.created,
            ports,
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
    fn best_pool(&self, port: Port, group: Group) -> Option<Pool<'_>> {
        let key = |liveness| PoolKey {
            port,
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

    /// Selects the pools that receive the traffic of `port`.
    fn used_pools(&self, port: Port, is_preview: bool) -> UsedPools<'_> {
        let stable = self.best_pool(port, Group::Stable);
        let canary = self.best_pool(port, Group::Canary);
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

    /// Writes the backends and the split of `port` to `table`.
    fn route_port(&self, port: Port, table: &mut RouteTable) {
        let routed = self.layout.ports.get(&port);
        let is_preview = routed.is_some_and(|routed| routed.options.preview);
        let used = self.used_pools(port, is_preview);

        let stable = used
            .stable
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        let canary = used
            .canary
            .map(|pool| pool.backends.clone())
            .unwrap_or_default();
        table.ports.insert(port, stable.union(&canary));

        if let Some(traffic) = self.canary
            && !is_preview
        {
            let split = Split {
                percent: traffic.percent,
                stable,
                canary,
            };
            table.splits.insert(port, split);
        } else {
            table.splits.remove(&port);
        }

        let uses_away_node = [used.stable, used.canary]
            .iter()
            .flatten()
            .any(|pool| pool.liveness == Liveness::Away);
        if uses_away_node {
            table.no_keep_alive.insert(port);
        } else {
            table.no_keep_alive.remove(&port);
        }
    }

    /// Replaces the backends of an endpoint that has changed from `old` to `new`. Returns the ports
    /// whose backends have changed.
    fn update_backends(
        &mut self,
        old: Option<&Endpoint>,
        new: Option<&Endpoint>,
        me: NodeId,
    ) -> Vec<Port> {
        let mut changed_ports = Vec::new();
        for (&port, routed) in &self.layout.ports {
            let before = old.and_then(|endpoint| endpoint.backend(port, routed, me));
            let after = new.and_then(|endpoint| endpoint.backend(port, routed, me));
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
            changed_ports.push(port);
        }
        changed_ports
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

    /// Returns the task as a backend of `port`, with its pool, if it is ready.
    fn backend(&self, port: Port, routed: &RoutedPort, me: NodeId) -> Option<(PoolKey, Backend)> {
        if !self.is_ready(routed) {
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
            port,
            group,
            liveness: self.liveness,
        };
        Some((key, backend))
    }

    /// Returns the addresses of `port`, if the task's container runs on this node.
    fn local_target(&self, port: &RoutedPort, me: NodeId) -> Option<LocalTarget> {
        if self.node != me {
            return None;
        }

        Some(LocalTarget {
            address: SocketAddr::new(self.local_ip?, port.target),
            ingress: self.ingress_ip.map(|ip| SocketAddrV4::new(ip, port.target)),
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
        let layout = PortLayout::new(published);
        let old = self.service_routes.get(&service);
        let layout_changed = match old {
            Some(old) => old.layout != layout,
            None => !layout.ports.is_empty(),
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
        let mut changed = layout_changed || canary_changed;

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

        for &port in routes.layout.ports.keys() {
            let has_lost_port = self.conflicts.contains_key(&(port, service));
            if !has_lost_port {
                routes.route_port(port, Arc::make_mut(&mut self.table));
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
        for port in routes.update_backends(old.as_deref(), new.as_ref(), self.me) {
            let has_lost_port = self.conflicts.contains_key(&(port, service));
            if !has_lost_port {
                routes.route_port(port, Arc::make_mut(&mut self.table));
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

        let mut changed = false;
        for (&(protocol, published_port), routed) in &routes.layout.ports {
            let before = old.and_then(|endpoint| endpoint.local_target(routed, self.me));
            let after = new.and_then(|endpoint| endpoint.local_target(routed, self.me));
            if before == after {
                continue;
            }
            changed = true;

            let table = Arc::make_mut(&mut self.table);
            let key = (task, (protocol, routed.target));
            let claim_key = |ingress| ClaimKey {
                target: (protocol, ingress),
                task,
                published_port,
            };

            // The old target drains until `prune_draining_targets` removes it.
            if let Some(LocalTarget { address, ingress }) = before {
                table.local_targets.remove(&key);
                table.draining_targets.insert(key, address);
                if let Some(ingress) = ingress {
                    self.ingress_claims.remove(claim_key(ingress), table);
                }
            }

            if let Some(LocalTarget { address, ingress }) = after {
                table.draining_targets.remove(&key);
                table.local_targets.insert(key, address);
                if let Some(ingress) = ingress {
                    let last = routed.last;
                    let claim = Claim { address, last };
                    self.ingress_claims.insert(claim_key(ingress), claim, table);
                }
            }
        }
        changed
    }

    /// Replaces the ports of a service that has no endpoints.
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
        if !new.ports.is_empty() {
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

        // A range can overlap with ports that have a different key.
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
        routes.route_port(port, table);
    }

    /// Removes the routes and the conflicts of `port`.
    fn unassign_port(&mut self, port: Port) {
        let table = Arc::make_mut(&mut self.table);
        table.ports.remove(&port);
        table.splits.remove(&port);
        table.ranges.remove(&port);
        table.options.remove(&port);
        table.no_keep_alive.remove(&port);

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

/// Returns the ports from `first` to the number `last`, with the protocol of `first`.
fn port_range(first: Port, last: u16) -> RangeInclusive<Port> {
    let (protocol, _) = first;
    first..=(protocol, last)
}

/// Returns true if the mesh routes this port. Host-mode ports belong to the container, the data
/// plane does not support SCTP, and port 0 has no number yet.
pub fn is_routed(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.protocol != Protocol::Sctp && port.published != 0
}
