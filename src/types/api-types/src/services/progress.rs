//! The cluster's verdict on a service: `PeerProgress` in `/services/{id}?status=true`.

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;

/// Whether a service has reached the state that its latest change requested. The leader decides
/// this, so a client need not infer it from the tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceProgress {
    /// The number of the revision that the latest change selected. An automatic rollback does not
    /// change it.
    pub revision: u16,
    /// Whether this node has received the leader's reaction to the latest change. Until then, both
    /// verdicts are `in_progress`.
    pub is_observed: bool,
    /// The verdict on that revision.
    pub rollout: VerdictStatus,
    /// The verdict on the tasks that should run now. It differs from `rollout` during a rollout and
    /// after an automatic rollback.
    pub tasks: VerdictStatus,
    /// The number of tasks that the verdicts wait for.
    pub desired_tasks: u64,
    /// Whether the container of an up-to-date task has started, even if it is not ready yet or has
    /// exited since.
    pub has_started: bool,
    /// Whether the tasks have converged, and all of them have exited successfully.
    pub is_complete: bool,
    /// What the verdicts leave out, such as the nodes that a global service has skipped.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
}

/// A verdict and its cause.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VerdictStatus {
    /// The verdict.
    pub state: VerdictState,
    /// The cause of a failure.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

string_enum! {
    /// A verdict on a revision. Every state other than `InProgress` ends a wait.
    pub enum VerdictState {
        /// The cluster is still working towards the revision.
        InProgress = "in_progress",
        /// Every task has run for the monitor period, or has completed successfully.
        Converged = "converged",
        /// A task has failed and is not restarted, or the rollout has ended with failing tasks.
        Failed = "failed",
        /// The update has failed and is paused.
        Paused = "paused",
        /// The update has failed, and its automatic rollback has ended.
        RolledBack = "rolled_back",
        /// A rollback has failed and is paused.
        RollbackPaused = "rollback_paused",
        /// Another change replaced the revision before it had a verdict.
        Superseded = "superseded",
    }
}
