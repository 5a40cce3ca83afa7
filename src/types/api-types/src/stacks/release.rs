//! The requests that submit a release, and its state. Times are in RFC 3339 format.

use super::{ChangeAction, Manifest};
use crate::serde_support::string_enum;
use crate::{ResourceKind, StringMap, VerdictStatus};
use serde::{Deserialize, Serialize};

/// A release that a client has prepared.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseRequest {
    /// `deploy`, `variables` or `rollback`.
    pub cause: ReleaseCause,
    /// The whole stack.
    pub manifest: Manifest,
    /// The release whose manifest this one was derived from. Only a deploy has none.
    pub derived_from: Option<u64>,
    /// The version of the stack's variables that the client has read.
    pub variables_version: u64,
    /// For the cause `variables`, all new values.
    pub variables: StringMap,
    /// The names of a deploy's Compose files and variable files, relative to the project.
    pub files: Vec<String>,
    /// Accepts other `files` than those of the stack's current release.
    pub force: bool,
    /// The Git commit of a deploy's folder, or an empty string.
    pub commit: String,
    /// True if the folder differed from that commit.
    pub has_local_changes: bool,
    /// The lifetime of a preview, in nanoseconds.
    #[serde(rename = "TTL")]
    pub ttl: Option<u64>,
    /// Removes the stack's services that the manifest lacks.
    pub prune: bool,
    /// Ends the release once all services are written.
    pub detach: bool,
    /// Rolls back the changed services if the release fails.
    pub rollback_on_failure: bool,
    /// How long the release may wait for its services, in nanoseconds. Hooks do not count.
    pub timeout: Option<u64>,
    /// Fails the release if a new service keeps crashing for two minutes.
    pub limit_crashes: bool,
}

/// A rollback of the last release that changed a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UndoRequest {
    /// Ends the release once all services are written.
    pub detach: bool,
    /// How long the release may wait for its services, in nanoseconds.
    pub timeout: Option<u64>,
}

/// A release that the cluster has accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseCreated {
    /// The number within the stack. The numbers start again after the stack's removal.
    pub number: u64,
    /// An ID that no other release has.
    #[serde(rename = "ID")]
    pub id: String,
}

string_enum! {
    /// The command that has submitted a release.
    pub enum ReleaseCause {
        /// `peer deploy` or `peer stack deploy`.
        Deploy = "deploy",
        /// `peer env set` or `peer env unset`.
        Variables = "variables",
        /// `peer stack rollback`.
        Rollback = "rollback",
    }
}

string_enum! {
    /// The state of a release.
    pub enum ReleaseState {
        /// An earlier release is running.
        Waiting = "waiting",
        /// The cluster is carrying it out.
        Running = "running",
        /// It has failed or was cancelled, and its services are returning to their earlier specs.
        RollingBack = "rolling_back",
        /// All services have converged.
        Succeeded = "succeeded",
        /// All services were written, and the release was not to wait for them.
        Applied = "applied",
        /// It has failed, and its changes remain.
        Failed = "failed",
        /// It has failed, and services have returned to their earlier specs.
        RolledBack = "rolled_back",
        /// An operator has cancelled it.
        Cancelled = "cancelled",
        /// A newer release took its place before it started.
        Replaced = "replaced",
        /// It stopped, because another command changed one of its services.
        Overridden = "overridden",
    }
}

impl ReleaseState {
    /// Returns true if the release has not ended.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Waiting | Self::Running | Self::RollingBack)
    }

    /// Returns true if the release has done all that was requested.
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Succeeded | Self::Applied)
    }
}

/// One entry of a stack's history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseSummary {
    /// The number within the stack.
    pub number: u64,
    /// An ID that no other release has.
    #[serde(rename = "ID")]
    pub id: String,
    /// The command that has submitted it.
    pub cause: ReleaseCause,
    /// The cause in words, such as `rollback to 3` or `variables DB_PASSWORD`.
    pub description: String,
    /// The state.
    pub state: ReleaseState,
    /// The client, as the audit log names it.
    pub client: String,
    /// The Git commit of its files, or an empty string.
    pub commit: String,
    /// True if the folder differed from that commit.
    pub has_local_changes: bool,
    /// The names of its files.
    pub files: Vec<String>,
    /// The number of the release whose manifest has those files. A rollback can lack one.
    pub files_of: Option<u64>,
    /// The release from which its images were promoted.
    pub images_from: Option<crate::ImageOrigin>,
    /// When the cluster accepted it.
    pub submitted: String,
    /// When it ended, or an empty string.
    pub ended: String,
    /// The first reason why it has not succeeded, or an empty string.
    pub error: String,
}

/// A release and its progress.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseStatus {
    /// The entry in the history.
    #[serde(flatten)]
    pub summary: ReleaseSummary,
    /// The release that this one waits for.
    pub waits_for: Option<u64>,
    /// The changes that have taken effect, in order.
    pub changes: Vec<ReleaseChange>,
    /// The services in the order of their writes. Empty until the release starts.
    pub services: Vec<ReleaseService>,
    /// Why the release has not succeeded. A failed rollback adds its own reasons.
    pub failures: Vec<ReleaseFailure>,
    /// Lines about the decisions that the cluster has made on the way.
    pub notes: Vec<String>,
}

/// A change that has taken effect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseChange {
    /// The kind of change.
    pub action: ChangeAction,
    /// A network, secret, config or service.
    pub kind: ResourceKind,
    /// The object's name.
    pub name: String,
}

string_enum! {
    /// What a release has done with a service.
    pub enum ServiceStep {
        /// Nothing yet.
        Pending = "pending",
        /// The service already had the spec.
        Unchanged = "unchanged",
        /// It has created the service.
        Created = "created",
        /// It has updated the service.
        Updated = "updated",
        /// It has returned the service to an earlier spec.
        RolledBack = "rolled_back",
        /// A rollback has left the service out.
        Skipped = "skipped",
    }
}

/// One service of a release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseService {
    /// The service's name.
    pub name: String,
    /// What the release has done with it.
    pub step: ServiceStep,
    /// The number of the revision that the release has selected.
    pub revision: Option<u16>,
    /// What a pending service waits for, or why a rollback has left the service out.
    pub detail: String,
    /// True if the release is running, and this service has converged.
    pub has_converged: bool,
}

/// A reason why a release has not succeeded.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReleaseFailure {
    /// The service that has failed, or an empty string.
    pub service: String,
    /// The reason, as a clause that names the service.
    pub message: String,
    /// What to do, or an empty string.
    pub hint: String,
    /// The verdict on the service, if that is the reason.
    pub verdict: Option<VerdictStatus>,
    /// The ID of the task whose log probably shows the cause.
    pub task: Option<String>,
    /// The number of the run of the service's pre-start hook that has failed. `task` is its task.
    pub hook_run: Option<u64>,
}
