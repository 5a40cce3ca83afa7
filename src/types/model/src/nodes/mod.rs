//! Node records: the description that a node publishes, and the spec that operators set.

pub mod disk;
pub mod generic_resources;
pub mod reboot;

use crate::ids::{NodeId, ServiceId};
use crate::networks::NetworkSupport;
use crate::problem::{ConditionKind, NodeProblem};
use crate::services::RestrictionId;
use crate::time::WallTime;
use crate::trust::PublicKey;
use crate::wire::version::VersionRange;
use peer_api_types as api;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The node's SSH destination for upgrades, such as `admin@203.0.113.7:2222`. `peer node add` sets
/// it.
pub const SSH_LABEL: &str = "peer.ssh";

/// `peer cluster reboot` sets this on each node until it has finished with it.
pub const REBOOT_LABEL: &str = "peer.reboot";

/// A node's description of itself. Only that node writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    /// The node's id.
    pub id: NodeId,
    /// The node's hostname.
    pub hostname: String,
    /// UDP address at which other agents reach this agent.
    pub addr: SocketAddr,
    /// Operating system, such as "linux".
    pub os: String,
    /// CPU architecture, such as "x86_64".
    pub arch: String,
    /// CPU capacity in billionths of a CPU.
    pub nano_cpus: u64,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// Version of the agent.
    pub agent_version: String,
    /// The protocol versions that the agent supports.
    pub protocol: VersionRange,
    /// Version of the container engine.
    pub engine_version: String,
    /// Labels of the container engine.
    pub engine_labels: BTreeMap<String, String>,
    /// State of the agent's connection to the engine.
    pub engine: EngineState,
    /// True if containers keep running while the engine restarts (Docker's `live-restore`).
    pub has_live_restore: bool,
    /// True once the machine has begun to shut down or to reboot.
    pub is_shutting_down: bool,
    /// Random value chosen at every agent start, so that other nodes can detect a restart.
    pub boot_id: u64,
    /// When the node joined the cluster.
    pub joined: WallTime,
    /// Published ports that this node could not open, each with the reason. Ingress on these ports
    /// is degraded on this node.
    pub blocked_ports: BTreeMap<u16, String>,
    /// For each service, the latest change that closed or restricted a published port and that this
    /// node has applied. Without an entry, the service's ports may still be open on this node, even
    /// while its agent is not running.
    pub restrictions: BTreeMap<ServiceId, RestrictionId>,
    /// The problems that only this node can see, errors first.
    pub problems: Vec<NodeProblem>,
    /// Whether the node takes part in the cluster network.
    pub network: NetworkSupport,
    /// The node's current signing key. It replaces the key with which the node joined.
    pub signing_key: PublicKey,
    /// The node's current encryption key, or `None` if it still has its first one.
    pub encryption_key: Option<PublicKey>,
    /// Whether the node can have the copies of standby volumes.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 4, unless it is unknown.
    #[serde(skip)]
    pub standby_support: crate::volumes::standby::StandbySupport,
}

impl NodeDescription {
    /// Returns the reported problem that keeps traffic from reaching the node's containers, if any.
    pub fn traffic_problem(&self) -> Option<&NodeProblem> {
        self.problems.iter().find(|problem| {
            matches!(
                problem.kind,
                ConditionKind::ForwardingFailed | ConditionKind::AddressLost
            )
        })
    }
}

/// State of an agent's connection to its container engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineState {
    /// The agent has not contacted the engine since it started.
    Unknown,
    /// The engine responds.
    Ready,
    /// The engine does not respond. Holds the error from the engine or the operating system.
    Unreachable(String),
}

/// The settings that operators choose for a node. A node without this record uses
/// [`NodeSpec::new`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The node's id.
    pub id: NodeId,
    /// Controls whether the node receives and keeps tasks.
    pub availability: Availability,
    /// Node labels, which placement constraints and preferences can use.
    pub labels: BTreeMap<String, String>,
    /// True if the node was removed permanently. Its keys are no longer accepted.
    pub removed: bool,
}

impl NodeSpec {
    /// Returns the default spec: active, with no labels.
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            availability: Availability::Active,
            labels: BTreeMap::new(),
            removed: false,
        }
    }
}

/// Scheduling availability of a node, as in Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    /// The node receives new tasks.
    Active,
    /// The node keeps its tasks but receives no new ones.
    Pause,
    /// The node receives no new tasks. Its tasks move to other nodes, but each service replaces
    /// only as many at once as its update policy allows.
    Drain,
}

impl Availability {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static api::Availability {
        match self {
            Self::Active => &api::Availability::Active,
            Self::Pause => &api::Availability::Pause,
            Self::Drain => &api::Availability::Drain,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}

/// The error for text that does not name an [`Availability`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid availability {0:?}: expected active, pause or drain")]
pub struct ParseAvailabilityError(String);

impl std::str::FromStr for Availability {
    type Err = ParseAvailabilityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_lowercase().as_str() {
            "active" => Ok(Availability::Active),
            "pause" => Ok(Availability::Pause),
            "drain" => Ok(Availability::Drain),
            _ => Err(ParseAvailabilityError(text.to_owned())),
        }
    }
}

/// The local node's view of another node, as reported by membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Liveness {
    /// The node responds.
    Alive,
    /// The node missed a probe and has some time to refute the suspicion.
    Suspect,
    /// The agent stopped gracefully and is expected back soon. The node keeps its tasks for the
    /// restart grace period.
    Away,
    /// The node is considered failed.
    Down,
}
