//! The cluster status and the dashboard link: `/peer/status` and `/peer/dashboard`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::null_as_default;
use crate::{AuditEntry, Condition, Liveness, NetworkStatus, NodeState};

/// The response of `GET /peer/status`: the cluster from the perspective of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterStatus {
    /// The ID of the cluster.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
    /// The creation time of the cluster, in RFC 3339 format.
    pub created_at: String,
    /// The version of this node's agent.
    pub agent_version: String,
    /// A description of the data plane that serves published ports.
    pub mesh: String,
    /// The state of the cluster network on this node.
    pub network: NetworkStatus,
    /// This node.
    pub node: NodeSummary,
    /// This node's role.
    pub role: crate::NodeRole,
    /// Whether a majority of the voters is alive.
    pub quorum: bool,
    /// The leader, if there is one.
    pub leader: Option<LeaderSummary>,
    /// The epoch of the voter set. Only `peer cluster recover` increases it.
    pub voter_set_epoch: u32,
    /// The voters.
    #[serde(deserialize_with = "null_as_default")]
    pub voters: Vec<NodeSummary>,
    /// The number of nodes in each state.
    pub nodes: NodeCounts,
    /// The number of services.
    pub services: usize,
    /// The number of stored tasks, including those that have ended.
    pub tasks: usize,
    /// The number of tasks on this node.
    pub tasks_here: usize,
    /// The number of running tasks.
    pub tasks_running: usize,
    /// The number of running tasks on this node.
    pub tasks_running_here: usize,
    /// The number of tasks that have ended.
    pub tasks_ended: usize,
    /// The number of tasks on nodes that are down, excluding tasks known to have ended.
    pub tasks_on_down_nodes: usize,
    /// This node's copy of the command log.
    pub log: LogStatus,
    /// The number of records in this node's store.
    pub records: usize,
    /// The number of replicated records that this node rejected.
    pub refused_records: u64,
    /// What is wrong, errors first. Empty for a healthy cluster.
    #[serde(deserialize_with = "null_as_default")]
    pub conditions: Vec<Condition>,
    /// Each of `conditions` as one line of text.
    #[serde(deserialize_with = "null_as_default")]
    pub warnings: Vec<String>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The identity and state of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSummary {
    /// The ID of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The hostname, or `""` if it is not known.
    pub hostname: String,
    /// The address for cluster traffic, as `IP:PORT`, or `""` if it is not known.
    pub addr: String,
    /// The state in Docker's terms.
    pub state: NodeState,
    /// The state according to the failure detector.
    pub liveness: Liveness,
}

/// The leader and its term.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LeaderSummary {
    /// The leader's term.
    pub term: u64,
    /// The leader's node.
    #[serde(flatten)]
    pub node: NodeSummary,
}

/// The number of nodes in each state. Nodes whose engine does not respond count only toward
/// `total`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeCounts {
    /// All nodes.
    pub total: usize,
    /// Nodes that are ready.
    pub ready: usize,
    /// Nodes that are expected to return: they were stopped deliberately, or the responding agent
    /// has just started.
    pub away: usize,
    /// Nodes that do not respond.
    pub down: usize,
}

/// One node's copy of the command log, which orders all changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogStatus {
    /// The index of the latest entry that this node has applied.
    pub applied_index: u64,
    /// The index of the latest entry that this node has stored, which may not be committed yet.
    pub last_index: u64,
    /// The number of forced recoveries in the history of this log.
    pub epoch: u32,
    /// The changes that this node had applied, and that a forced recovery on another node
    /// discarded. Oldest first.
    #[serde(deserialize_with = "null_as_default")]
    pub discarded: Vec<AuditEntry>,
}

/// The response of `GET /peer/dashboard`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DashboardResponse {
    /// The URL of this node's dashboard.
    pub link: String,
}
