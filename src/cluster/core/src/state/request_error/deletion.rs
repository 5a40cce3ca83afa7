//! The errors of the commands that delete volumes, or that need a volume which is being deleted.

use serde::{Deserialize, Serialize};

/// The reason why a volume cannot be deleted or used. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum DeletionError {
    /// A service needs the volume.
    #[error("service {service} mounts volume {volume}: remove that service or its mount first")]
    Mounted {
        /// The volume's name.
        volume: String,
        /// The service's name.
        service: String,
    },
    /// A backup of the volume waits or runs.
    #[error(
        "volume {volume} is being backed up: wait for that, or end it with `peer volume repo \
         cancel {repository}`"
    )]
    BackupRuns {
        /// The volume's name.
        volume: String,
        /// The repository's name.
        repository: String,
    },
    /// The volume is the host directory with this path. Other nodes may have unrelated files there.
    #[error(
        "{0} is a host directory, which peer does not delete: delete it on its node, and run `peer \
         volume release --force {0}`"
    )]
    HostDirectory(String),
    /// Some nodes have not deleted an earlier volume of this name yet.
    #[error(
        "volume {volume} is still being deleted on {hostnames}: try again when that has ended; if \
         a node is down, start it or remove it with `peer node rm`"
    )]
    Pending {
        /// The volume's name.
        volume: String,
        /// The list of those nodes.
        hostnames: String,
    },
}
