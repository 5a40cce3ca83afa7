//! Tasks: `/tasks`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{null_as_default, string_enum};
use crate::{NetworkAttachment, PortConfig, StringMap, TaskSpec, Version};

/// A task, or an earlier attempt of a task that was restarted.
///
/// The server substitutes raw JSON for `S`; see [`crate::Service`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task<S = TaskSpec> {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version of the task. Clients cannot update a task.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The labels of the task. peer sets none.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: StringMap,
    /// The template from which the task was created.
    pub spec: S,
    /// The ID of the service.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The replica number, starting at 1. Tasks of a global service have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u64>,
    /// The ID of the node. It is empty until the task is assigned.
    #[serde(rename = "NodeID", skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    /// The observed state.
    pub status: TaskStatus,
    /// The state that the orchestrator requests.
    pub desired_state: TaskState,
    /// The task's networks and its address on each.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub networks_attachments: Vec<NetworkAttachment>,
    /// The run of the job that the task belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    /// Whether the restart policy allows no further attempt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub peer_restarts_exhausted: bool,
    /// Whether the task's node started it without a leader, and no leader has adopted it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub peer_provisional: bool,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The observed state of a task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStatus {
    /// When the task entered the state, in RFC 3339 format.
    pub timestamp: String,
    /// The current state.
    pub state: TaskState,
    /// A description of the state.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Why the task failed, or what it is waiting for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub err: String,
    /// The container. peer always sets it, because the Swarm visualizer requires it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    /// The ports that the task publishes in host mode.
    pub port_status: PortStatus,
    /// The running task's published TCP ports that have accepted no connection, by target port.
    #[serde(rename = "PeerClosedPorts", skip_serializing_if = "Vec::is_empty")]
    pub closed_ports: Vec<u16>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

impl TaskStatus {
    /// Returns the error without the `task: ` prefix that Docker puts before an exit code.
    pub fn plain_error(&self) -> &str {
        self.err.strip_prefix("task: ").unwrap_or(&self.err)
    }
}

/// The container of a task.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerStatus {
    /// The ID of the container, or `""` if there is none.
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// The process ID, or 0.
    #[serde(rename = "PID")]
    pub pid: i64,
    /// The exit code, or 0 if the container has not exited.
    pub exit_code: i64,
}

/// The ports that a task publishes in host mode.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    /// The ports.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<PortConfig>,
}

string_enum! {
    /// The observed or desired state of a task, in lifecycle order.
    pub enum TaskState {
        /// The task was created.
        New = "new",
        /// Swarm allocated the task's network resources. peer does not use this state.
        Allocated = "allocated",
        /// The task is waiting for a node.
        Pending = "pending",
        /// The scheduler chose a node.
        Assigned = "assigned",
        /// The node accepted the task.
        Accepted = "accepted",
        /// The node is pulling the image and creating the container.
        Preparing = "preparing",
        /// The container is ready to start.
        Ready = "ready",
        /// The container is starting, or is not healthy yet.
        Starting = "starting",
        /// The container is running.
        Running = "running",
        /// The container exited with code 0.
        Complete = "complete",
        /// The container was stopped on request.
        Shutdown = "shutdown",
        /// The container exited with an error.
        Failed = "failed",
        /// The node could not create the container.
        Rejected = "rejected",
        /// The task is about to be deleted.
        Remove = "remove",
        /// The task's node has been down for too long.
        Orphaned = "orphaned",
    }
}

impl TaskState {
    /// Returns the position in the lifecycle, starting at 1 for `new`, or 0 for an unknown state.
    pub fn rank(&self) -> u64 {
        match Self::ALL.iter().position(|state| state == self) {
            Some(index) => index as u64 + 1,
            None => 0,
        }
    }

    /// Returns whether the state comes after `running`.
    pub fn is_terminal(&self) -> bool {
        self.rank() > Self::Running.rank()
    }
}

/// The key in the details of a log line that comes from the agent, and reports missing lines.
pub const INCOMPLETE_LOG_DETAIL: &str = "peer.incomplete";
