//! The routing mesh of one node: `/peer/mesh`.

use serde::{Deserialize, Serialize};

use crate::Protocol;
use crate::serde_support::{null_as_default, string_enum};

/// The response of `GET /peer/mesh`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mesh {
    /// The name of the data plane.
    pub data_plane: String,
    /// The published ports.
    #[serde(deserialize_with = "null_as_default")]
    pub ports: Vec<MeshPort>,
}

/// A published port and its traffic counters on this node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MeshPort {
    /// The port number, or the first port of a range.
    pub port: u16,
    /// The last port, if the entry is a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_port: Option<u16>,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The load-balancing options, and `listen` and `allow`, as `KEY=VALUE,...`.
    pub options: String,
    /// The component that forwards the traffic.
    pub path: ForwardingPath,
    /// The name of the service that owns the port.
    pub service: String,
    /// Why this node cannot open the port, or `""` if the port is open.
    pub blocked: String,
    /// True if the port is closed on this node, because its `listen` matches no address here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unmatched: bool,
    /// The total number of connections.
    pub connections: u64,
    /// The number of open connections.
    pub open: u64,
    /// The number of retries on another replica.
    pub retries: u64,
    /// The number of clients that could not be served.
    pub failures: u64,
    /// The number of bytes sent to replicas.
    pub sent_bytes: u64,
    /// The number of bytes received from replicas.
    pub received_bytes: u64,
    /// The tasks behind the port.
    #[serde(deserialize_with = "null_as_default")]
    pub replicas: Vec<MeshReplica>,
}

string_enum! {
    /// The component that forwards the traffic of a port.
    pub enum ForwardingPath {
        /// The kernel. It counts only open connections.
        Kernel = "kernel",
        /// The agent's proxy.
        Userspace = "userspace",
    }
}

/// A task behind a published port, and its traffic counters on this node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MeshReplica {
    /// The ID of the task.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The name of the task, such as `web.1`, or `""` if it is not known.
    pub name: String,
    /// The ID of the task's node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The hostname of the task's node, or `""` if it is not known.
    pub hostname: String,
    /// Whether the task runs on this node.
    pub local: bool,
    /// The port in the container.
    pub target_port: u16,
    /// Whether the task receives new connections.
    pub state: ReplicaState,
    /// The number of open connections.
    pub open: u64,
    /// The total number of connections.
    pub total: u64,
    /// The number of attempts that the task refused or did not respond to.
    pub failures: u64,
}

string_enum! {
    /// Whether a task receives new connections.
    pub enum ReplicaState {
        /// The task receives new connections.
        Routable = "routable",
        /// The task only finishes its open connections.
        Draining = "draining",
    }
}
