//! Backups of the cluster: `/peer/backup`.

use crate::Warnings;
use serde::{Deserialize, Serialize};

/// The body of `POST /peer/backup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRequest {
    /// The age recipients (`age1...`) that can decrypt the backup. At least one is required.
    pub recipients: Vec<String>,
}

/// The response of `POST /peer/backup`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupResponse {
    /// The encrypted file in base64.
    pub data: String,
    /// The numbers of services, objects, nodes and volume bindings in the backup, as a phrase.
    pub summary: String,
    /// Warnings for the operator.
    #[serde(flatten)]
    pub warnings: Warnings,
}
