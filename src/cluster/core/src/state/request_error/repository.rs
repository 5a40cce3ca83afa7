//! The errors of volume backups and their restic repositories.

use serde::{Deserialize, Serialize};

/// The reason why a request about a repository or a backup was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RepositoryError {
    /// The labels of these services name the repository.
    #[error("the repository is in use: first remove the peer.backup labels of {0}")]
    InUse(String),
    /// The repository has this unfinished operation.
    #[error("the repository is in use by the {0}: wait, or end it with `peer volume repo cancel`")]
    Busy(String),
    /// The repository has [`limits::MAX_OPERATIONS`] unfinished operations.
    ///
    /// [`limits::MAX_OPERATIONS`]: peer_model::limits::MAX_OPERATIONS
    #[error("too many operations wait for the repository: see them with `peer volume repo ls`")]
    QueueFull,
    /// The service of this volume has no command for a dump.
    #[error("no service of volume {0} has the label peer.backup.dump-command, which a dump needs")]
    NoDumpCommand(String),
    /// The request names no repository, and the cluster has none.
    #[error("the cluster has no repository: add one with `peer volume repo add`")]
    NoRepository,
    /// The request names no repository, and the cluster has these.
    #[error("the cluster has several repositories: select one of {0} with --repo")]
    Ambiguous(String),
}
