//! Rebalancing and the cluster's settings: `/peer/rebalance` and `/peer/settings`.

use serde::{Deserialize, Serialize};

use crate::Warnings;
use crate::serde_support::null_as_default;

/// The body of `POST /peer/rebalance`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RebalanceRequest {
    /// The names or IDs of the services. It must be empty if `all` is set.
    #[serde(deserialize_with = "null_as_default")]
    pub services: Vec<String>,
    /// Selects all replicated services.
    pub all: bool,
    /// Returns the moves without starting them.
    pub dry_run: bool,
}

/// The response of `POST /peer/rebalance`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RebalanceResponse {
    /// The result for each selected service.
    #[serde(deserialize_with = "null_as_default")]
    pub services: Vec<ServiceRebalance>,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// The rebalancing of one service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceRebalance {
    /// The ID of the service.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service.
    pub name: String,
    /// The tasks to move. It is empty if the service is balanced or was skipped.
    #[serde(deserialize_with = "null_as_default")]
    pub moves: Vec<TaskMove>,
    /// Why the service cannot be rebalanced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped: Option<String>,
}

/// The replacement of a task by one on another node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskMove {
    /// The ID of the task that is replaced.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The replica number, starting at 1.
    pub slot: u32,
    /// The hostname of the task's node.
    pub from: String,
    /// The hostname of the new task's node.
    pub to: String,
}

/// The response of `GET /peer/settings`, and the body of `POST /peer/settings`. A request changes
/// only the fields that it contains.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterSettings {
    /// When the cluster rebalances stateless services by itself: `off`, `spread` or `even`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<String>,
    /// Whether a restarted full node needs the unlock key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autolock: Option<bool>,
    /// The port on which every node serves the API over TCP, or 0 for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_port: Option<u16>,
}
