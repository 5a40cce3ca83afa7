//! The cluster in Docker's terms: `/swarm`.
//!
//! Most Swarm settings have no equivalent in peer. The server returns fixed values for them,
//! because the docker CLI prints them unconditionally.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{lossless_struct, null_as_default};
use crate::{Availability, StringMap, TlsInfo, Version};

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
    /// The UDP port of this node's tunnel, which is also the agent's port.
    pub data_path_port: u32,
    /// The join tokens. `GET /info` omits them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The tokens for joining a cluster. In peer, both are the same.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    /// The token for joining as a worker.
    pub worker: String,
    /// The token for joining as a manager.
    pub manager: String,
}

lossless_struct! {
    /// The cluster settings, and the body of `POST /swarm/update`.
    pub struct SwarmSpec {
        /// The CA settings.
        pub ca_config: Option<CaConfig> = "CAConfig",
        /// Swarm's dispatcher settings.
        pub dispatcher: Option<DispatcherConfig> = "Dispatcher",
        /// Swarm's settings for encryption at rest.
        pub encryption_config: Option<EncryptionConfig> = "EncryptionConfig",
        /// The labels of the cluster.
        pub labels: Option<StringMap> = "Labels",
        /// The name of the cluster. Always `default`.
        pub name: Option<String> = "Name",
        /// The orchestrator settings.
        pub orchestration: Option<OrchestrationConfig> = "Orchestration",
        /// Swarm's Raft settings.
        pub raft: Option<RaftConfig> = "Raft",
        /// The defaults for new tasks.
        pub task_defaults: Option<TaskDefaults> = "TaskDefaults",
    }
}

lossless_struct! {
    /// The orchestrator settings.
    pub struct OrchestrationConfig {
        /// How many tasks are kept for each slot, including the current one.
        pub task_history_retention_limit: Option<i64> = "TaskHistoryRetentionLimit",
    }
}

lossless_struct! {
    /// Swarm's Raft settings. In peer, all are 0.
    pub struct RaftConfig {
        /// The election timeout, in ticks.
        pub election_tick: Option<u64> = "ElectionTick",
        /// The heartbeat interval, in ticks.
        pub heartbeat_tick: Option<u64> = "HeartbeatTick",
        /// The number of old snapshots to keep.
        pub keep_old_snapshots: Option<u64> = "KeepOldSnapshots",
        /// The number of log entries to keep after a snapshot.
        pub log_entries_for_slow_followers: Option<u64> = "LogEntriesForSlowFollowers",
        /// The number of log entries between snapshots.
        pub snapshot_interval: Option<u64> = "SnapshotInterval",
    }
}

lossless_struct! {
    /// Swarm's dispatcher settings.
    pub struct DispatcherConfig {
        /// The heartbeat interval of nodes, in nanoseconds. Always 0 in peer.
        pub heartbeat_period: Option<u64> = "HeartbeatPeriod",
    }
}

lossless_struct! {
    /// The settings of the certificate authority (CA). peer rejects changes to them.
    pub struct CaConfig {
        /// The lifetime of node certificates, in nanoseconds.
        pub node_cert_expiry: Option<u64> = "NodeCertExpiry",
        /// External CAs that sign node certificates.
        pub external_cas: Option<Vec<Value>> = "ExternalCAs",
        /// A replacement CA certificate, in PEM format.
        pub signing_ca_cert: Option<String> = "SigningCACert",
        /// The key of the replacement CA certificate, in PEM format.
        pub signing_ca_key: Option<String> = "SigningCAKey",
        /// A counter. Increasing it requests a new CA.
        pub force_rotate: Option<u64> = "ForceRotate",
    }
}

lossless_struct! {
    /// The defaults for new tasks. peer has none.
    pub struct TaskDefaults {
    }
}

lossless_struct! {
    /// Swarm's settings for encryption at rest.
    pub struct EncryptionConfig {
        /// Whether a restarted manager needs an unlock key. Always `false` in peer.
        pub auto_lock_managers: Option<bool> = "AutoLockManagers",
    }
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
    /// The address for overlay traffic. Not supported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_addr: Option<String>,
    /// The VXLAN port. Not supported.
    pub data_path_port: u32,
    /// The address pools of overlay networks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_addr_pool: Option<Vec<String>>,
    /// The prefix length of overlay subnets. The docker CLI sends 24 by default.
    pub subnet_size: u32,
    /// Whether to create a cluster from existing state. Not supported.
    pub force_new_cluster: bool,
    /// Whether a restarted manager needs an unlock key. Not supported.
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
    /// The address for overlay traffic. Not supported.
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
    /// The unlock key. Always empty in peer.
    pub unlock_key: String,
}
