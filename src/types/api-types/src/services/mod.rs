//! Services: `/services`.
//!
//! The fields that start with `peer_` are peer's additions to Docker's API.

pub mod history;
pub mod progress;
pub mod rebalance;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{null_as_default, string_enum};
use crate::{CanaryStatus, EndpointSpec, PortConfig, ServiceProgress, ServiceSpec, Version};

/// A service.
///
/// Clients use the default type parameters. The server substitutes raw JSON, so that it returns a
/// spec in its canonical form.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service<S = ServiceSpec, E = EndpointSpec> {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version to send with an update.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The current spec.
    pub spec: S,
    /// The spec before the last update, which `docker service rollback` restores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<S>,
    /// The published ports and the virtual IPs.
    #[serde(bound(deserialize = "E: Deserialize<'de> + Default"))]
    pub endpoint: Endpoint<E>,
    /// The progress of the latest update or rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    /// The task counts. They are present if the request has `status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    /// The current run, if the service is a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// The spec that `peer service rollback` restores, if that is not `previous_spec`. It skips
    /// paused updates and updates that changed nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_rollback_spec: Option<S>,
    /// One message for each published port that routes to another service.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub peer_port_conflicts: Vec<String>,
    /// The number of tasks that a rebalancing has yet to move, while one is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_remaining_moves: Option<usize>,
    /// The state of the run that `job_status` describes, for a job with recorded runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_run_state: Option<crate::RunState>,
    /// The unfinished step of a pre-start hook that the service waits for, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_awaited_step: Option<String>,
    /// The state in one word. It is present if the request has `status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_state: Option<crate::ServiceState>,
    /// The latest canary release, without its samples.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_canary: Option<CanaryStatus>,
    /// The cluster's verdict on the latest change. It is present if the request has `status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_progress: Option<ServiceProgress>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

impl Service {
    /// Returns the name, or `""`.
    pub fn name(&self) -> &str {
        self.spec.name()
    }

    /// Returns the spec that `peer service rollback` restores.
    pub fn rollback_spec(&self) -> Option<&ServiceSpec> {
        if let Some(spec) = &self.peer_rollback_spec {
            return Some(spec);
        }

        self.previous_spec
            .as_ref()
            .filter(|previous| **previous != self.spec)
    }

    /// Returns the state of the latest update or rollback.
    pub fn update_state(&self) -> Option<&UpdateState> {
        self.update_status.as_ref().map(|status| &status.state)
    }
}

/// The published ports and the virtual IPs of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint<E = EndpointSpec> {
    /// The requested settings.
    pub spec: E,
    /// The ports, with their assigned numbers.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub ports: Vec<PortConfig>,
    /// The virtual IP on each of the service's networks.
    #[serde(
        rename = "VirtualIPs",
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub virtual_ips: Vec<VirtualIp>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// A service's address on one network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    /// The ID of the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The address, in CIDR notation. Empty on a node-local network.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub addr: String,
}

/// The progress of an update or a rollback.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    /// The current state.
    pub state: UpdateState,
    /// The start time, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    /// The completion time, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<String>,
    /// A description of the state.
    pub message: String,
    /// The task whose failure paused the rollout or started the rollback.
    #[serde(rename = "PeerFailedTaskID", skip_serializing_if = "Option::is_none")]
    pub peer_failed_task_id: Option<String>,
}

string_enum! {
    /// The state of an update or a rollback.
    pub enum UpdateState {
        /// The update is in progress.
        Updating = "updating",
        /// The update is paused.
        Paused = "paused",
        /// The update has finished.
        Completed = "completed",
        /// The rollback is in progress.
        RollbackStarted = "rollback_started",
        /// The rollback is paused.
        RollbackPaused = "rollback_paused",
        /// The rollback has finished.
        RollbackCompleted = "rollback_completed",
    }
}

impl UpdateState {
    /// Returns whether the state belongs to a rollback.
    pub fn is_rollback(&self) -> bool {
        matches!(
            self,
            Self::RollbackStarted | Self::RollbackPaused | Self::RollbackCompleted
        )
    }

    /// Returns whether an update or a rollback is in progress.
    pub fn is_in_progress(&self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }

    /// Returns whether an update or a rollback is paused.
    pub fn is_paused(&self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }

    /// Returns whether an update or a rollback has finished.
    pub fn is_completed(&self) -> bool {
        matches!(self, Self::Completed | Self::RollbackCompleted)
    }
}

/// The task counts of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    /// The number of tasks that are running.
    pub running_tasks: u64,
    /// The number of tasks that should be running.
    pub desired_tasks: u64,
    /// The number of completed tasks of a job.
    pub completed_tasks: u64,
}

/// The current run of a job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// Identifies the run. Its tasks have the same value.
    pub job_iteration: Version,
    /// The start time of the run, in RFC 3339 format.
    pub last_execution: String,
}
