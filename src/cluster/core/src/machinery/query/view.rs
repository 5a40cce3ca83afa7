//! Result types of the core's queries. They own their data, so the API can use them outside the
//! core.
//!
//! A task *claims* the node-local volumes that belong to its slot alone.

use peer_api_types::ServiceProgress;
use peer_api_types::canary::CanaryStatus;
use peer_model::ids::{NodeId, ObjectId, PublicId};
use peer_model::jobs::Run;
use peer_model::networks::{Addresses, Ipv4Net, NetworkSettings, NetworkSupport, Subnet};
use peer_model::nodes::{Liveness, NodeDescription, NodeSpec};
use peer_model::record::{Hlc, RevisionId};
use peer_model::secrets::Object;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rollout::Rollout;
use peer_model::services::{Revision, Service};
use peer_model::spec::{AppProtocol, Mode, Route, RouteAddress, ServiceSpec};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::trust::Role;
pub use peer_orchestrator::RebalanceError;
use peer_routing::Port;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// A service with its spec and task counts.
#[derive(Debug, Clone)]
pub struct ServiceView {
    /// The service's record.
    pub service: Service,
    /// Docker's `Version.Index`. Only operators' writes and automatic rollbacks change it.
    pub index: Hlc,
    /// Docker's `ServiceSpec` of the current revision. On a node without the cluster key, a
    /// placeholder stands for its environment.
    pub spec_json: String,
    /// The parsed form of `spec_json`, always with a placeholder for the environment.
    pub spec: Arc<ServiceSpec>,
    /// The revision that is Docker's `PreviousSpec`, and its spec. As in Swarm, there is none after
    /// an automatic rollback.
    pub previous: Option<(RevisionId, String)>,
    /// The spec to which a manual rollback returns (`service.previous`), if that is a different
    /// revision than `previous`.
    pub rollback_json: Option<String>,
    /// The rollout of `service.current`, if any.
    pub rollout: Option<Rollout>,
    /// The leader's verdicts on the service's latest change.
    pub progress: ServiceProgress,
    /// The number of running tasks, excluding those being stopped and those on nodes that are down.
    pub running: u32,
    /// The desired number of tasks. For a job, the number that may run concurrently. For a
    /// scheduled job, the unfinished tasks of its active run.
    pub desired: u32,
    /// For a job, the number of slots or nodes that have completed the current run successfully.
    pub completed: u32,
    /// For a job with recorded runs, the current run: the active one, or else the last one that was
    /// not skipped or missed.
    pub current_run: Option<Run>,
    /// The service's ports that route to another service, each with a warning.
    pub port_conflicts: BTreeMap<Port, String>,
    /// The virtual IP on each of the service's networks, including the ingress network.
    pub virtual_ips: Addresses,
    /// The number of tasks that a rebalancing has yet to move.
    pub remaining_moves: usize,
    /// The unfinished step of a pre-start hook that the service waits for, in words.
    pub awaited_step: Option<String>,
    /// The latest canary release, without its samples.
    pub canary: Option<CanaryStatus>,
}

impl ServiceView {
    /// Returns how many tasks should run now. For a replicated job, this is at most the remaining
    /// completions.
    pub fn desired_now(&self) -> u32 {
        match self.spec.mode {
            Mode::ReplicatedJob { concurrent, total } if self.spec.schedule.is_none() => {
                concurrent.min(total.saturating_sub(self.completed))
            }
            _ => self.desired,
        }
    }
}

/// One entry in a service's history.
#[derive(Debug, Clone)]
pub struct RevisionView {
    /// The revision's record. Its spec has the environment if this node has the cluster key.
    pub revision: Revision,
    /// True if this is the service's current revision.
    pub current: bool,
    /// True if the latest rollback, or an earlier one by an operator, moved away from this revision.
    pub rolled_back_from: bool,
    /// The verdict on the revision's rollout.
    pub verdict: RolloutVerdict,
    /// True if an active or paused rollout started from this revision and its tasks still run. The
    /// revision is therefore a safe rollback target.
    pub fallback: bool,
    /// True if the current revision directly replaced this one. After a rollback, the replaced
    /// revision need not be the preceding entry. Earlier replacements are not recorded.
    pub replaced: bool,
    /// The canary release that this revision started, without its samples.
    pub canary: Option<CanaryStatus>,
}

/// An image that this node must hold in case another node is lost.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpareImage {
    /// The reference in the spec.
    pub image: String,
    /// The name of one service that runs it.
    pub service: String,
    /// The registry credentials of a service that runs it.
    pub auth: Option<String>,
    /// True if this node has no room for a download. It was selected for lack of a better one.
    pub has_disk_pressure: bool,
}

/// The leader's time-limited permission to run one of this node's tasks with
/// `--stop-after-disconnect`. The watchdog of an earlier release may decode this type, so its
/// fields must stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RunPermit {
    /// The task.
    pub task: peer_model::ids::TaskId,
    /// When the permit expires, in microseconds of the machine's monotonic clock.
    pub expires_us: u64,
    /// The time between the stop signal and the kill.
    pub stop_grace: std::time::Duration,
    /// True while the engine is stopping the task's container for the agent.
    #[serde(default)]
    pub is_stopping: bool,
}

/// A task with its status and spec.
#[derive(Debug, Clone)]
pub struct TaskView {
    /// The task's record, written by the leader.
    pub task: Task,
    /// Docker's `Version.Index`.
    pub index: Hlc,
    /// The latest status from the task's node, if any.
    pub status: Option<TaskStatus>,
    /// The public id of the task's service.
    pub service_id: PublicId,
    /// The name of the task's service, or an empty string if it is unknown.
    pub service_name: String,
    /// Docker's `ServiceSpec` of the task's revision, if its record is available. The tasks of one
    /// revision share it.
    pub spec_json: Option<Arc<str>>,
    /// The parsed form of `spec_json`, with a placeholder for the environment.
    pub spec: Option<Arc<ServiceSpec>>,
    /// True if the task matches the service's current revision (Docker's `_up-to-date` filter).
    pub up_to_date: bool,
    /// The reason why `status` may be stale, such as "node web3 is down".
    pub stale_reason: Option<String>,
    /// True if the task's node is down or removed, and its restart policy allows no replacement.
    pub is_lost: bool,
}

impl TaskView {
    /// Returns true if the task is running and its node is not down.
    pub fn is_running(&self) -> bool {
        self.stale_reason.is_none()
            && self.status.as_ref().is_some_and(|status| {
                status.phase == TaskPhase::Running && !status.has_lost_process
            })
    }
}

/// A cluster member as this node sees it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The node's id.
    pub id: NodeId,
    /// While the node is short of disk space: the measurement with which that started.
    pub disk_pressure: Option<peer_model::nodes::disk::DiskSpace>,
    /// The node's own description. `None` until that record has arrived.
    pub description: Option<NodeDescription>,
    /// The settings made by operators.
    pub spec: NodeSpec,
    /// The node's entry in the list of members. `None` until that record has arrived.
    pub admission: Option<peer_model::trust::Admission>,
    /// The name in Docker's spec of the node, or `""`.
    pub name: String,
    /// Docker's `Version.Index`, which is the version of the node's spec.
    pub index: Hlc,
    /// The node's state according to the local failure detector.
    pub liveness: Liveness,
    /// True if the node is away only because the local agent has just started, and has had no
    /// contact with it yet.
    pub awaits_contact: bool,
    /// When the last direct message from the node arrived, by the local wall clock. `None` if none
    /// has arrived since the local agent started.
    pub last_seen: Option<WallTime>,
    /// True for the local node.
    pub is_self: bool,
    /// True if the node is the leader.
    pub is_leader: bool,
    /// True if the node is in the voter set.
    pub is_voter: bool,
    /// The node's role.
    pub role: Role,
}

/// A secret, config or network with its version.
#[derive(Debug, Clone)]
pub struct ObjectView {
    /// The object's record. Its content is plaintext, or empty if this node lacks the cluster key.
    pub object: Object,
    /// Docker's `Version.Index`.
    pub index: Hlc,
}

/// A cluster network with its addresses.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// The network's record. The ingress network has none, so its record is synthesized.
    pub object: Object,
    /// Docker's `Version.Index`.
    pub index: Hlc,
    /// The subnet, once the leader has allocated it.
    pub subnet: Option<Subnet>,
    /// Why the leader cannot allocate a subnet.
    pub subnet_error: Option<String>,
    /// The nodes' address blocks on this network.
    pub blocks: BTreeMap<NodeId, Ipv4Net>,
    /// True for the ingress network.
    pub is_ingress: bool,
}

/// The state of the cluster network on this node.
#[derive(Debug, Clone)]
pub struct NetworkStatusView {
    /// The id of the ingress network.
    pub ingress: ObjectId,
    /// The cluster's settings.
    pub settings: NetworkSettings,
    /// Whether this node takes part in the cluster network.
    pub support: NetworkSupport,
    /// The nodes that are not down but do not respond to probes through the tunnel.
    pub unreachable: Vec<NodeId>,
    /// Why the router cannot apply its table.
    pub failure: Option<String>,
}

/// Statistics on this node's failure detection and replication.
#[derive(Debug, Clone)]
pub struct HealthView {
    /// How often this node has suspected another member.
    pub suspicions: u64,
    /// How often a suspected member turned out to be alive.
    pub refuted: u64,
    /// The factor by which this node slows its probes because its own health is poor (Lifeguard's
    /// local health multiplier).
    pub local_health_multiplier: u32,
    /// For each of [`crate::Query::regular_peers`] that is not down, the number of writes since
    /// this agent's start that the node has not acknowledged.
    pub replication_lags: Vec<(NodeId, u32)>,
}

/// The local failure detector's view of another member.
pub use peer_membership::MemberHealth;

pub use crate::machinery::cluster_events::StartTime;

/// An HTTP route and its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteView {
    /// The id of the service that has the route.
    pub service_id: PublicId,
    /// The name of that service.
    pub service_name: String,
    /// The route.
    pub route: Route,
    /// The number of tasks to which this node can forward the route's requests. It is 0 for a
    /// redirect.
    pub ready_backends: usize,
    /// The number of started tasks that have accepted no connection on the route's target so far.
    pub closed_tasks: usize,
    /// The port to which the requests still go, if the target has changed and no task accepts
    /// connections on it.
    pub previous_target: Option<u16>,
    /// Why a rule refuses every request, with the next step.
    pub rule_fault: Option<RuleFault>,
    /// The maintenance of the route's host.
    pub maintenance: Option<peer_model::https::maintenance::Maintenance>,
    /// The service that keeps requests from the route.
    pub conflict: Option<RouteConflict>,
    /// The nodes that cannot open the HTTP or HTTPS port. It is the same for all routes.
    pub blocked_nodes: Arc<[BlockedNode]>,
}

/// The reason why a rule of a route refuses every request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleFault {
    /// What is missing.
    pub cause: String,
    /// The next step.
    pub fix: String,
}

/// A container on this node to which a route forwards requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalRouteTarget {
    /// The name of the service that has the route.
    pub service_name: String,
    /// The host and the path of the route.
    pub route: RouteAddress,
    /// The protocol in which the route forwards its requests.
    pub protocol: AppProtocol,
    /// The container's address and port.
    pub address: SocketAddr,
}

/// A conflict that an older agent's unchecked rollback has caused. It is displayed as a clause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteConflict {
    /// An older service has a route for the same host and path.
    Address {
        /// The name of that service.
        service: String,
    },
    /// A service publishes the port of the HTTP or HTTPS listener.
    Port {
        /// The TCP port.
        port: u16,
        /// The name of that service.
        service: String,
    },
}

impl std::fmt::Display for RouteConflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Address { service } => write!(f, "service {service} has the same host and path"),
            Self::Port { port, service } => write!(f, "service {service} publishes port {port}"),
        }
    }
}

/// An HTTP or HTTPS port that one node cannot open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockedNode {
    /// The node's hostname.
    pub hostname: String,
    /// The port and the reason, as a clause.
    pub cause: String,
}

/// The state of one node's command log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogStatus {
    /// The number of the last entry that the node has applied.
    pub applied_index: u64,
    /// The number of its last entry, which may not be committed yet.
    pub last_index: u64,
    /// The number of forced recoveries up to the last applied entry.
    pub epoch: u32,
    /// The changes that the node dropped recently, when it rejoined a recovered cluster.
    pub discarded: Vec<peer_model::audit::AuditEntry>,
}
