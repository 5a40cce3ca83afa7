//! The route table that each node's data plane applies, computed as a pure function of the records.
//!
//! This crate does not open sockets, apply tables or track which nodes have applied them.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - The **data plane** forwards the traffic of published ports, and includes the edge. It is in
//!   `peer-mesh`.
//! - A **frontend** is a published port, or the destination of routes.
//! - An **endpoint** is a task of a service that has frontends. It is a **backend** of a frontend
//!   while it may receive that frontend's new connections.
//! - A **private** port has `listen` or `allow`. Only the agents' proxies carry its traffic.
//! - A **target** is a port inside a container. A **local target** is one on this node.
//! - A deregistered task is no longer a backend. It **drains** until its open connections have
//!   ended.
//! - A **range** is a long run of consecutive published ports, which is routed as a whole.
//! - The kernel reaches replicas on other nodes over the ingress network. With **direct ports**, it
//!   uses the published port on that node's own address instead. Otherwise the agent opens a
//!   **tunnel**, a QUIC stream to the other agent.
//! - A node's **liveness** is the failure detector's view of it: alive, suspect, away or down, from
//!   best to worst.
//! - During a canary release, the **canary** tasks run a new revision in additional slots, beside
//!   the **stable** ones. A **split** gives them a fixed share of a port's traffic. A **preview
//!   port** reaches only them.
//!
//! # Invariants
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
//! - All of this holds for the target of a route as it does for a port. But the edge alone forwards
//!   to such a target, so it appears in no field that the kernel data plane turns into rules.

mod backends;
mod frontend;
mod hosts;
mod router;
mod split;
#[cfg(test)]
mod tests;

pub use backends::Backends;
pub use frontend::{Frontend, RouteTarget};
pub use hosts::{Hosts, ServedRoute};
pub use router::Router;
pub use split::{CanaryTraffic, Split, SplitCursor};

use imbl::{OrdMap, OrdSet};
use peer_model::canary::traffic::TrafficCounts;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::networks::Ipv4Net;
use peer_model::nodes::Liveness;
use peer_model::services::PORT_OWNER_LABEL;
use peer_model::spec::{
    PortAccess, PortOptions, Protocol, PublishMode, PublishedPort, Route, RouteFile,
};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

/// A transport protocol and a port number.
pub type Port = (Protocol, u16);

/// The routing state of one node: the routes, the backends of each frontend, and the local targets.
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
    /// The host-mode ports of the local tasks. The engine forwards them, and the data plane only
    /// subjects them to the machine's firewall.
    pub host_mode_ports: Arc<BTreeSet<Port>>,
    /// The routes that are in effect.
    pub hosts: Hosts,
    /// The settings of the edge. See [`RouteTable::http_port`] for the ports to open.
    pub edge: Arc<EdgeSettings>,
    /// The content of the secrets and configs that the rules of the routes need, as far as this
    /// node can open them.
    pub files: Arc<BTreeMap<RouteFile, FileContent>>,
    /// The hosts that are in maintenance.
    pub maintenance: Arc<BTreeMap<HostName, Arc<Maintenance>>>,
    /// Like `ports`, for the destinations of routes.
    pub route_backends: OrdMap<RouteTarget, Backends>,
    /// Like `splits`, for the destinations of routes.
    pub route_splits: OrdMap<RouteTarget, Split>,
    /// The targets of the ports and routes of all local replicas, including deregistered replicas
    /// whose connections are draining. The agent connects tunnels from other nodes only to these
    /// addresses.
    pub local_targets: OrdMap<(TaskId, Port), SocketAddr>,
    /// Local targets that are no longer published but whose containers still run. Existing
    /// connections to them may continue.
    pub draining_targets: OrdMap<(TaskId, Port), SocketAddr>,
    /// Frontends that have to use backends on nodes that are restarting their agent
    /// ([`Liveness::Away`]). Connections to those backends are closed after each request.
    pub no_keep_alive: OrdSet<Frontend>,
    /// Options of the ports that do not use the defaults.
    pub options: OrdMap<Port, PortOptions>,
    /// The restrictions of the private ports. Such a port is in no range, and adds nothing to
    /// `ingress_targets`.
    pub access: OrdMap<Port, PortAccess>,
    /// The ports of the services that move from or to Swarm, each with the cluster that serves it.
    pub handovers: OrdMap<Port, PortOwner>,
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

/// The content of a secret or config. Its `Debug` output omits the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct FileContent(pub Arc<[u8]>);

impl std::fmt::Debug for FileContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The cluster that receives a port's new connections while Swarm publishes the port too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortOwner {
    /// The data plane leaves the port to Swarm.
    Swarm,
    /// The data plane takes the port from Swarm.
    Peer,
}

impl PortOwner {
    /// Reads the service label that `peer migrate` sets.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        match labels.get(PORT_OWNER_LABEL)?.as_str() {
            "swarm" => Some(Self::Swarm),
            "peer" => Some(Self::Peer),
            _ => None,
        }
    }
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
    /// The ports of the edge that cannot be opened on this node, each with the reason. They are not
    /// in [`MeshEvent::PortsBlocked`], where TCP and UDP share an entry. Replaces the previous
    /// report.
    EdgePortsBlocked(BTreeMap<u16, String>),
    /// The private ports whose `listen` matches no address of this node. Replaces the previous
    /// report.
    PortsUnmatched(BTreeSet<u16>),
    /// The published TCP ports on which other nodes do not accept this node's direct connections.
    /// Replaces the previous report.
    DirectPortsBlocked(BTreeMap<NodeId, BTreeSet<u16>>),
    /// The traffic of each task since the previous report, on frontends that have a [`Split`]. A
    /// task appears at most once.
    Traffic(Vec<(TaskId, TrafficCounts)>),
}

impl RouteTable {
    /// Returns the backends of `frontend`, or `None` if the table does not have it.
    pub fn backends(&self, frontend: impl Into<Frontend>) -> Option<&Backends> {
        match frontend.into() {
            Frontend::Port(port) => self.ports.get(&port),
            Frontend::Route(target) => self.route_backends.get(&target),
        }
    }

    /// Returns the split of `frontend`, if its service has canary slots.
    pub fn split(&self, frontend: impl Into<Frontend>) -> Option<&Split> {
        match frontend.into() {
            Frontend::Port(port) => self.splits.get(&port),
            Frontend::Route(target) => self.route_splits.get(&target),
        }
    }

    /// Returns the options of `frontend`, or the defaults if it has none.
    pub fn options(&self, frontend: impl Into<Frontend>) -> PortOptions {
        match frontend.into() {
            Frontend::Port(port) => self.options.get(&port).copied().unwrap_or_default(),
            Frontend::Route(target) => target.options,
        }
    }

    /// Returns true if a connection to this backend of `frontend` may stay open between requests.
    pub fn allows_keep_alive(
        &self,
        frontend: impl Into<Frontend>,
        task: TaskId,
        target: u16,
    ) -> bool {
        let frontend: Frontend = frontend.into();
        if self.no_keep_alive.contains(&frontend) {
            return false;
        }

        let backend = self.backends(frontend).and_then(|all| all.get(task));
        backend.is_some_and(|backend| backend.target == target)
    }

    /// Iterates over all frontends with their backends, ports first.
    pub fn frontends(&self) -> impl Iterator<Item = (Frontend, &Backends)> {
        let ports = self.ports.iter();
        let routes = self.route_backends.iter();

        ports
            .map(|(port, backends)| (Frontend::Port(*port), backends))
            .chain(routes.map(|(target, backends)| (Frontend::Route(*target), backends)))
    }

    /// Returns true if any frontend has a split.
    pub fn has_splits(&self) -> bool {
        !self.splits.is_empty() || !self.route_splits.is_empty()
    }

    /// Returns the TCP port on which the edge must serve plain HTTP.
    ///
    /// There is none without a route. There is also none while a service publishes the port, which
    /// only a rollback of format version 1 can cause.
    pub fn http_port(&self) -> Option<u16> {
        self.edge_port(self.edge.http_port)
    }

    /// Like [`RouteTable::http_port`], for HTTPS.
    pub fn https_port(&self) -> Option<u16> {
        self.edge_port(self.edge.https_port)
    }

    fn edge_port(&self, number: u16) -> Option<u16> {
        let port = (Protocol::Tcp, number);
        if self.hosts.is_empty() || self.ports.contains_key(&port) {
            return None;
        }

        let mut lower_ranges = self.ranges.range((Protocol::Tcp, 0)..port);
        let is_in_range = lower_ranges.any(|(_, last)| number <= *last);
        (!is_in_range).then_some(number)
    }

    /// Adds or replaces the backends and the split of `frontend`.
    fn set_backends(&mut self, frontend: Frontend, backends: Backends, split: Option<Split>) {
        match frontend {
            Frontend::Port(port) => {
                self.ports.insert(port, backends);
                set_or_remove(&mut self.splits, port, split);
            }
            Frontend::Route(target) => {
                self.route_backends.insert(target, backends);
                set_or_remove(&mut self.route_splits, target, split);
            }
        }
    }
}

fn set_or_remove<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// A replica that can receive the traffic of a frontend.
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

/// Input to the [`Router`]: one task of a service that has frontends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The task.
    pub task: TaskId,
    /// The node that runs the task.
    pub node: NodeId,
    /// Address of the agent on `node`.
    pub node_addr: SocketAddr,
    /// The local view of `node`. Replicas on [`Liveness::Alive`] nodes are preferred. A routable
    /// task counts as down if it is paused, or if its machine shuts down.
    pub liveness: Liveness,
    /// True if the task may receive new connections. It is the result of `is_routable`.
    pub routable: bool,
    /// The probed ports that have accepted a connection, or `None` if `routable` decides for all
    /// ports. It is the result of `open_ports`.
    pub open_ports: Option<BTreeSet<u16>>,
    /// Maps each new target of routes that the task has not opened to the open port on which it
    /// still receives their requests. It does not apply to published ports.
    pub previous_targets: BTreeMap<u16, u16>,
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

/// Returns true if the task should run, and its container waits for its health check.
pub fn awaits_health(task: &Task, status: Option<&TaskStatus>, node: Liveness) -> bool {
    status_if_eligible(task, status, node).is_some_and(TaskStatus::awaits_health)
}

/// Returns `status` if the task should run, its node is not down, and that node wrote the status.
fn status_if_eligible<'s>(
    task: &Task,
    status: Option<&'s TaskStatus>,
    node: Liveness,
) -> Option<&'s TaskStatus> {
    if task.must_stop() || node == Liveness::Down {
        return None;
    }
    status.filter(|status| status.task == task.id && task.node == Some(status.node))
}

/// Maps a port and a service that lost it to the service that has the port.
pub type PortConflicts = BTreeMap<(Port, ServiceId), ServiceId>;

/// The ports and the routes of a service. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct ServicePorts<'a> {
    /// The id of each service that the routes have in their `forward-auth`, by its name.
    pub auth_services: BTreeMap<&'a str, ServiceId>,
    /// The service's name.
    pub name: &'a str,
    /// When the service was created. The oldest service wins a conflict.
    pub created: WallTime,
    /// The ports, with their numbers assigned. They are opened before the first replica runs.
    pub ports: &'a [PublishedPort],
    /// Options of the ports. A port without an entry uses the defaults.
    pub options: BTreeMap<Port, PortOptions>,
    /// The routes.
    pub routes: &'a [Route],
    /// The container's ports that routes have in their `forward-auth`.
    pub auth_ports: BTreeSet<u16>,
    /// The restrictions of the private ports.
    pub access: BTreeMap<Port, PortAccess>,
    /// The traffic for the canary slots, if the service has any.
    pub canary: Option<CanaryTraffic>,
    /// See [`RouteTable::handovers`].
    pub handover: Option<PortOwner>,
}

/// Returns true if the mesh routes this port. Host-mode ports belong to the container, the data
/// plane does not support SCTP, and port 0 has no number yet.
pub fn is_routed(port: &PublishedPort) -> bool {
    port.mode == PublishMode::Ingress && port.protocol != Protocol::Sctp && port.published != 0
}
