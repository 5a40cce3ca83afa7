//! Status types of the data plane, used by `peer mesh ls` and the metrics.

use peer_model::canary::traffic::LatencyHistogram;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::{PortAccess, PortOptions, Protocol};
use std::time::Duration;

/// The current state of this node's data plane.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MeshView {
    /// The data plane in use: `kernel` or `userspace`. The kernel data plane leaves some ports to
    /// the userspace proxy: see [`PortView::path`].
    pub plane: &'static str,
    /// The published ports.
    pub ports: Vec<PortView>,
    /// See [`peer_routing::RouteTable::host_mode_ports`].
    pub host_mode_ports: Vec<peer_routing::Port>,
    /// The routes that are in effect.
    pub routes: Vec<RouteStats>,
}

/// The requests that this node has served on one route, since it has had the route.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouteStats {
    /// The name of the route's service.
    pub service: String,
    /// The route's host, which may be a wildcard.
    pub host: String,
    /// The route's path.
    pub path: String,
    /// The number of responses by class, from 1xx to 5xx. A request whose client left before the
    /// response counts as 4xx.
    pub responses: [u64; 5],
    /// The time from the head of each request to the head of its response.
    pub latency: LatencyHistogram,
    /// The sum of those times.
    pub latency_sum: Duration,
    /// The number of refused requests, for the route's guards and for those that have refused any.
    pub refused: Vec<(Guard, u64)>,
}

/// Something that can refuse a request to a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    /// The check for other spellings of a guarded route's path.
    Path,
    /// The option `allow`.
    Allow,
    /// The maintenance of the host.
    Maintenance,
    /// The option `rate-limit`.
    RateLimit,
    /// The option `basic-auth`.
    BasicAuth,
    /// The option `forward-auth`.
    ForwardAuth,
}

impl Guard {
    /// All guards, in the order in which a request meets them.
    pub const ALL: [Self; 6] = [
        Self::Path,
        Self::Allow,
        Self::Maintenance,
        Self::RateLimit,
        Self::BasicAuth,
        Self::ForwardAuth,
    ];

    /// Returns the name in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Path => "path",
            Self::Allow => "allow",
            Self::Maintenance => "maintenance",
            Self::RateLimit => "rate-limit",
            Self::BasicAuth => "basic-auth",
            Self::ForwardAuth => "forward-auth",
        }
    }
}

/// The state of one published port on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortView {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The published port number, or the first port of a range.
    pub port: u16,
    /// The last port, if this is a range.
    pub last_port: Option<u16>,
    /// The port's proxy and load-balancing options.
    pub options: PortOptions,
    /// The port's `listen` and `allow` options, which restrict its clients.
    pub access: PortAccess,
    /// True if the port is closed here, because its `listen` matches no address of this node.
    pub is_unmatched: bool,
    /// The component that currently forwards this port's connections: `kernel` or `userspace`.
    pub path: &'static str,
    /// The error, if the port could not be bound on this node.
    pub blocked: Option<String>,
    /// The traffic counters. The kernel keeps no cumulative counters. Its connections appear only
    /// in `open` and, while they are unanswered, in `failures`.
    pub totals: PortTotals,
    /// The routable and the draining replicas.
    pub replicas: Vec<ReplicaView>,
}

/// Counters since the port was opened on this node. An HTTP-aware port counts requests instead of
/// connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PortTotals {
    /// Number of connections, including attempts that a replica refused.
    pub connections: u64,
    /// Number of connections that are open now.
    pub open: u64,
    /// Number of failed attempts that caused a retry.
    pub retries: u64,
    /// Number of clients that could not be served.
    pub failures: u64,
    /// Bytes forwarded to replicas.
    pub sent_bytes: u64,
    /// Bytes forwarded to clients.
    pub received_bytes: u64,
}

/// The state of one replica behind a published port, as seen from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The replica's task.
    pub task: TaskId,
    /// The node that runs the task.
    pub node: NodeId,
    /// The port inside the container.
    pub target: u16,
    /// True if the replica runs on this node.
    pub local: bool,
    /// Whether the replica receives new connections.
    pub state: ReplicaState,
    /// Number of connections that are open now.
    pub open: u64,
    /// Number of connections that were routed to the replica.
    pub total: u64,
    /// Number of attempts that the replica refused or did not respond to.
    pub failures: u64,
}

/// Whether a replica receives new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaState {
    /// The replica receives new connections.
    Routable,
    /// The replica receives no new connections. Existing ones may finish.
    Draining,
}
