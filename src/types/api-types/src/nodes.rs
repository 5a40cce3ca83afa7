//! Nodes: `/nodes`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{null_as_default, string_enum};
use crate::{Platform, Resources, StringMap, TlsInfo, Version};

/// A node. peer reports a full node as a manager.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version to send with an update.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The settings that an operator controls.
    pub spec: NodeSpec,
    /// The properties that the node reports.
    pub description: NodeDescription,
    /// The observed state.
    pub status: NodeStatus,
    /// The manager state. It is absent on workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
    /// The state that Docker has no field for. It is absent in Docker Swarm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_status: Option<PeerNodeStatus>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

impl Node {
    /// Returns the hostname.
    pub fn hostname(&self) -> &str {
        &self.description.hostname
    }

    /// Returns whether the node is the leader.
    pub fn is_leader(&self) -> bool {
        self.manager_status
            .as_ref()
            .is_some_and(|status| status.leader)
    }

    /// Returns whether the node is down.
    pub fn is_down(&self) -> bool {
        self.status.state == NodeState::Down
    }
}

/// The settings of a node, and the body of `POST /nodes/{id}/update`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    /// An optional name. It does not replace the hostname.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The node labels.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: StringMap,
    /// The role.
    pub role: NodeRole,
    /// Whether the node accepts tasks.
    pub availability: Availability,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

string_enum! {
    /// The role of a node.
    pub enum NodeRole {
        /// The node only runs tasks.
        Worker = "worker",
        /// The node also serves the API and can become the leader. peer calls it a full node.
        Manager = "manager",
    }
}

string_enum! {
    /// Whether a node accepts tasks.
    pub enum Availability {
        /// The node accepts new tasks.
        Active = "active",
        /// The node keeps its tasks but accepts no new ones.
        Pause = "pause",
        /// The node's tasks move to other nodes.
        Drain = "drain",
    }
}

/// The properties that a node reports.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    /// The hostname.
    pub hostname: String,
    /// The operating system and CPU architecture.
    pub platform: Platform,
    /// The total resources.
    pub resources: Resources,
    /// The container engine.
    pub engine: EngineDescription,
    /// The CA that the node trusts.
    #[serde(rename = "TLSInfo", skip_serializing_if = "Option::is_none")]
    pub tls_info: Option<TlsInfo>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The container engine of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDescription {
    /// The version of the engine.
    pub engine_version: String,
    /// The engine labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<StringMap>,
    /// The installed plugins. peer always sets an empty list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugins: Option<Vec<PluginDescription>>,
}

/// A plugin of a container engine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginDescription {
    /// The type of the plugin, such as `Volume`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The name of the plugin.
    pub name: String,
}

/// The observed state of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStatus {
    /// The current state.
    pub state: NodeState,
    /// A description of the node's problems, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The IP address.
    pub addr: String,
}

string_enum! {
    /// The state of a node, in Docker's terms.
    pub enum NodeState {
        /// The node is alive, but its engine has not responded.
        Unknown = "unknown",
        /// The node does not respond.
        Down = "down",
        /// The node and its engine respond.
        Ready = "ready",
        /// The node is expected to return: it was stopped deliberately, or the responding agent has
        /// just started.
        Disconnected = "disconnected",
    }
}

/// The manager state of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerStatus {
    /// Whether the node is the leader.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leader: bool,
    /// Whether the node responds.
    pub reachability: Reachability,
    /// The address for cluster traffic, as `IP:PORT`.
    pub addr: String,
}

string_enum! {
    /// Whether a manager responds.
    pub enum Reachability {
        /// The state is not known.
        Unknown = "unknown",
        /// The manager does not respond.
        Unreachable = "unreachable",
        /// The manager responds.
        Reachable = "reachable",
    }
}

/// The state of a node that Docker has no field for.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeerNodeStatus {
    /// The state according to the failure detector.
    pub liveness: Liveness,
    /// Whether the node is a voter.
    pub voter: bool,
    /// Whether this is the node that served the request.
    #[serde(rename = "Self")]
    pub is_self: bool,
    /// The version of the node's agent.
    pub agent_version: String,
    /// The published ports that the node cannot open, each with the reason.
    #[serde(deserialize_with = "null_as_default")]
    pub blocked_ports: BTreeMap<u16, String>,
    /// How the node became a member. It is absent until the serving node has received the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admission: Option<crate::NodeAdmission>,
    /// Present while the node is short of disk space, and therefore gets no new tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_pressure: Option<DiskPressure>,
}

/// The state of the engine's file system on a node that is short of disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskPressure {
    /// The free space when the pressure started.
    pub available_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
    /// The free space at which the pressure ends.
    pub required_bytes: u64,
}

string_enum! {
    /// The state of a node according to the failure detector.
    pub enum Liveness {
        /// The node responds.
        Alive = "alive",
        /// The node missed a probe.
        Suspect = "suspect",
        /// The node is expected to return: it was stopped deliberately, or the responding agent has
        /// just started.
        Away = "away",
        /// The node does not respond.
        Down = "down",
        /// The node that served the request has no record of this node.
        Unknown = "unknown",
    }
}

/// The body of `POST /peer/identity/proof`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IdentityProofRequest {
    /// 32 random bytes, in hexadecimal.
    pub challenge: String,
}

/// The response of `POST /peer/identity/proof`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IdentityProofResponse {
    /// The node's signature of the challenge and of its own ID, in hexadecimal.
    pub signature: String,
}
