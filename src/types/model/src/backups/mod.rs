//! The restic repositories of a cluster, and the backups in them.
//!
//! | Record | Content |
//! |---|---|
//! | [`Repository`] | The address and the sealed credentials |
//! | [`RepositoryWork`] | The operations that wait, run or have recently ended |
//! | [`BackupStatus`] | The latest results for one [`Target`], and its position in its schedule |
//!
//! All three change only through the command log.

mod access;
mod operation;
mod retention;
mod status;

pub use access::{AccessError, RepositoryAccess};
pub use operation::{
    Assignment, BackupJob, Job, Operation, OperationOutcome, RepositoryWork, Stored,
};
pub use retention::{InvalidRetention, Retention};
pub use status::{BackupFailure, BackupStatus, BackupSuccess, ScheduleState, Target};

use crate::spec::Consistency;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};

/// A restic repository that an operator has added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// The name by which labels and commands refer to it.
    pub name: String,
    /// Its URL without credentials.
    pub location: String,
    /// The encoded [`RepositoryAccess`], sealed with [`Self::seal_context`].
    pub access: Sealed,
    /// When the cluster's own backup is stored in it.
    pub cluster_policy: Option<ClusterPolicy>,
}

impl Repository {
    /// Returns the context in which the credentials of the repository `name` are sealed.
    pub fn seal_context(name: &str) -> Vec<u8> {
        format!("repository {name}").into_bytes()
    }
}

/// The schedule and the retention of the cluster's own backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    /// A cron expression, in UTC.
    pub schedule: String,
    /// The snapshots to keep.
    pub keep: Retention,
}

/// A request about repositories or backups. The receipt of one that adds an operation has that
/// operation's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryRequest {
    /// Adds a repository.
    Add {
        /// Its name.
        name: String,
        /// Its URL and credentials, in plaintext. The core seals them.
        access: RepositoryAccess,
        /// Allows replacing the URL and the credentials of an existing repository.
        replace: bool,
    },
    /// Removes the repository with this name from the cluster. Its snapshots stay.
    Remove(String),
    /// Adds an operation that checks a repository.
    Check {
        /// The repository's name.
        repository: String,
        /// True if the check downloads and verifies all data.
        read_data: bool,
    },
    /// Adds an operation that backs up a volume, and the other volumes of its task.
    BackUpVolume {
        /// The repository's name.
        repository: String,
        /// The volume's name.
        volume: String,
        /// `None` selects the mode in the service's labels.
        consistency: Option<Consistency>,
    },
    /// Adds an operation that stores the cluster's own backup in the repository with this name.
    BackUpCluster(String),
    /// Sets or removes the schedule of the cluster's own backup.
    ScheduleCluster {
        /// The repository's name.
        repository: String,
        /// `None` ends the schedule.
        policy: Option<ClusterPolicy>,
    },
    /// Cancels the operation with this id. It has no effect on one that has ended.
    Cancel(u64),
    /// Reports the result of an operation. It has no effect on one that has ended.
    Finish {
        /// The operation's id.
        id: u64,
        /// The result.
        outcome: OperationOutcome,
    },
    /// Starts the job in which a dump of the volume with this name is loaded. The job behaves like
    /// that of an attached command, and the receipt is the job's.
    StartLoad(String),
}
