//! Restic repositories and the backups in them: `/peer/repos`. Times are in RFC 3339.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use crate::serde_support::string_enum;

/// The body of `PUT /peer/repos/NAME`. It has no `Debug`, because it holds credentials.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RepoSpec {
    /// The repository in restic's notation.
    #[serde(rename = "URL")]
    pub url: String,
    /// The password that encrypts the repository.
    pub password: String,
    /// Further environment variables of restic.
    pub env: BTreeMap<String, String>,
    /// Creates the repository if it does not exist.
    pub init: bool,
    /// Replaces the URL and the credentials if the cluster already has this name.
    pub replace: bool,
}

/// One entry in the response of `GET /peer/repos`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Repo {
    /// The name.
    pub name: String,
    /// The URL without its password.
    pub location: String,
    /// The schedule of the cluster's own backup.
    pub cluster_policy: ClusterBackupPolicy,
    /// The latest successful backup of the cluster in this repository.
    pub last_cluster_backup: Option<BackupSnapshot>,
    /// The reason why the latest check failed, or `""`.
    pub check_error: String,
    /// The unfinished operations and the latest finished ones, oldest first.
    pub operations: Vec<RepoOperation>,
}

/// The body of `POST /peer/repos/NAME/cluster-policy`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterBackupPolicy {
    /// A cron expression in UTC, or `""` for no schedule.
    pub schedule: String,
    /// The snapshots to keep, as in the label `peer.backup.keep`, or `""` for the default.
    pub keep: String,
}

/// A backup or a check.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RepoOperation {
    /// The id, which is unique in the cluster.
    #[serde(rename = "ID")]
    pub id: String,
    /// What it does, such as "backup of volume data".
    pub description: String,
    /// How far it is.
    pub state: OperationState,
    /// The hostname of the node that runs restic, or `""` while it waits.
    pub hostname: String,
    /// The snapshots of a successful backup.
    pub snapshots: Vec<BackupSnapshot>,
    /// The reason for the state `failed`.
    pub error: String,
    /// A failure of the post-command or of the retention, or `""`.
    pub cleanup_error: String,
}

string_enum! {
    /// The state of a [`RepoOperation`].
    pub enum OperationState {
        /// Another operation is using the repository.
        Waiting = "waiting",
        /// A node is running it.
        Running = "running",
        /// It has ended without an error.
        Succeeded = "succeeded",
        /// It has failed, was interrupted or was cancelled.
        Failed = "failed",
    }
}

/// One backup of a volume, or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupSnapshot {
    /// restic's id of the snapshot.
    #[serde(rename = "ID")]
    pub id: String,
    /// The repository's name.
    pub repo: String,
    /// The volume's name, or `""` for the cluster.
    pub volume: String,
    /// When the backup started.
    pub time: String,
    /// The size of the archive or the dump in bytes, before compression.
    pub size: u64,
    /// `stop`, `dump` or `live`.
    pub consistency: String,
    /// `scheduled` or `manual`. It is set only if the snapshot was read from the repository.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub trigger: String,
    /// When its series began, within which retention applies. It is set together with `trigger`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub series: String,
    /// The ID of the cluster that stored it, if that is another one. Otherwise `""`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub other_cluster: String,
}

/// The response of `GET /peer/restore-plan`: the snapshots from which volumes would be restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestorePlan {
    /// The snapshots. That of the first named volume comes first.
    pub snapshots: Vec<BackupSnapshot>,
    /// The reasons why these may not be the snapshots that the operator wants.
    pub warnings: Vec<String>,
}
