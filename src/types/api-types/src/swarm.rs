//! The cluster in Docker's terms: `/swarm`.
//!
//! Most Swarm settings have no equivalent in peer. The server stores and returns them.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{is_default, null_as_default};
use crate::{Availability, Driver, StringMap, TlsInfo, Version};

/// The response of `GET /swarm`, and `Swarm.Cluster` in `GET /info`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version to send with an update.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The cluster settings.
    pub spec: SwarmSpec,
    /// The cluster's CA.
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    /// Whether the CA is being replaced. Always `false` in peer.
    pub root_rotation_in_progress: bool,
    /// The address pools of overlay networks.
    pub default_addr_pool: Option<Vec<String>>,
    /// The prefix length of overlay subnets.
    pub subnet_size: u32,
    /// The port from `swarm init`, or else the UDP port of this node's agent and tunnel.
    pub data_path_port: u32,
    /// The join tokens. `GET /info` omits them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The standing tokens for joining a cluster. They do not expire. A role without one has a
/// placeholder, which is not a token.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    /// The token for joining as a worker.
    pub worker: String,
    /// The token for joining as a manager, which peer calls a full node.
    pub manager: String,
}

/// The cluster settings, and the body of `POST /swarm/update`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSpec {
    /// The name of the cluster. Always `default`.
    pub name: String,
    /// The labels of the cluster.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: StringMap,
    /// The orchestrator settings.
    pub orchestration: OrchestrationConfig,
    /// Swarm's Raft settings.
    pub raft: RaftConfig,
    /// Swarm's dispatcher settings.
    pub dispatcher: DispatcherConfig,
    /// The CA settings.
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    /// The defaults for new tasks.
    pub task_defaults: TaskDefaults,
    /// Swarm's settings for encryption at rest.
    pub encryption_config: EncryptionConfig,
}

/// The orchestrator settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OrchestrationConfig {
    /// How many tasks are kept for each slot, including the current one. Negative means all.
    #[serde(skip_serializing_if = "is_default")]
    pub task_history_retention_limit: Option<i64>,
}

/// Swarm's Raft settings. They have no effect in peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfig {
    /// The number of log entries between snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub snapshot_interval: u64,
    /// The number of old snapshots to keep.
    pub keep_old_snapshots: u64,
    /// The number of log entries to keep after a snapshot.
    #[serde(skip_serializing_if = "is_default")]
    pub log_entries_for_slow_followers: u64,
    /// The election timeout, in ticks.
    pub election_tick: u64,
    /// The heartbeat interval, in ticks.
    pub heartbeat_tick: u64,
}

/// Swarm's dispatcher settings. They have no effect in peer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DispatcherConfig {
    /// The heartbeat interval of nodes, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub heartbeat_period: u64,
}

/// The settings of the certificate authority (CA).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CaConfig {
    /// The lifetime of node certificates, in nanoseconds. It has no effect in peer.
    #[serde(skip_serializing_if = "is_default")]
    pub node_cert_expiry: u64,
    /// External CAs that sign node certificates. Not supported.
    #[serde(rename = "ExternalCAs", skip_serializing_if = "is_default")]
    pub external_cas: Vec<Value>,
    /// A replacement CA certificate, in PEM format. Not supported.
    #[serde(rename = "SigningCACert", skip_serializing_if = "is_default")]
    pub signing_ca_cert: String,
    /// The key of the replacement CA certificate, in PEM format. Not supported.
    #[serde(rename = "SigningCAKey", skip_serializing_if = "is_default")]
    pub signing_ca_key: String,
    /// A counter. Changing it requests a new CA, which is not supported.
    #[serde(skip_serializing_if = "is_default")]
    pub force_rotate: u64,
}

/// The defaults for new tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskDefaults {
    /// The default log driver. It has no effect, as in Docker Engine.
    #[serde(skip_serializing_if = "is_default")]
    pub log_driver: Option<Driver>,
}

/// Swarm's settings for encryption at rest.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionConfig {
    /// Whether a restarted manager needs an unlock key.
    pub auto_lock_managers: bool,
}

/// The body of `POST /swarm/init`. The response is the node ID as a JSON string.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InitRequest {
    /// The address to listen on for cluster traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen_addr: Option<String>,
    /// The address that other nodes connect to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise_addr: Option<String>,
    /// The address for overlay traffic. It has no effect in peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_addr: Option<String>,
    /// The VXLAN port. It has no effect in peer.
    pub data_path_port: u32,
    /// The address pools of overlay networks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_addr_pool: Option<Vec<String>>,
    /// The prefix length of overlay subnets. The docker CLI sends 24 by default.
    pub subnet_size: u32,
    /// Whether to create a cluster from existing state. Not supported.
    pub force_new_cluster: bool,
    /// Whether a restarted manager needs an unlock key.
    pub auto_lock_managers: bool,
    /// The initial availability of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub availability: Option<Availability>,
    /// The initial cluster settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spec: Option<SwarmSpec>,
}

/// The body of `POST /swarm/join`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinRequest {
    /// The address to listen on for cluster traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen_addr: Option<String>,
    /// The address that other nodes connect to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise_addr: Option<String>,
    /// The address for overlay traffic. It has no effect in peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_addr: Option<String>,
    /// The addresses of cluster members, as `HOST` or `HOST:PORT`.
    #[serde(deserialize_with = "null_as_default")]
    pub remote_addrs: Vec<String>,
    /// The join token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_token: Option<String>,
    /// The initial availability of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub availability: Option<Availability>,
}

/// The response of `GET /swarm/unlockkey`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockKeyResponse {
    /// The unlock key. It is empty if autolock is off.
    pub unlock_key: String,
}

/// The body of `POST /swarm/unlock`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnlockRequest {
    /// The unlock key, which starts with `SWMKEY-1-`.
    pub unlock_key: String,
}
