//! The operations on a repository.
//!
//! An operation *waits* until the leader assigns it to an agent, and *runs* until it has an
//! outcome.
//!
//! # Invariants
//!
//! - At most one operation of a repository runs.
//! - An operation is assigned once, and gets one outcome.

use super::{Retention, Target};
use crate::ids::{NodeId, ServiceId};
use crate::limits::{POST_COMMAND_TIMEOUT, REPOSITORY_CHECK_TIMEOUT};
use crate::spec::BackupMethod;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The operations of one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryWork {
    /// The repository's name.
    pub name: String,
    /// All unfinished operations and the latest finished ones, oldest first.
    pub operations: Vec<Operation>,
    /// When the leader next prunes and checks the repository.
    pub next_check: WallTime,
    /// The reason why the latest check failed.
    pub check_error: Option<String>,
    /// True if that check has read all data. Only another such check can show a repair.
    pub needs_data_check: bool,
}

impl RepositoryWork {
    /// Iterates over the operations that wait or run.
    pub fn unfinished(&self) -> impl Iterator<Item = &Operation> {
        let operations = self.operations.iter();
        operations.filter(|operation| operation.outcome.is_none())
    }

    /// Returns the operation that runs, with its assignment.
    pub fn running(&self) -> Option<(&Operation, Assignment)> {
        self.unfinished()
            .find_map(|operation| Some((operation, operation.assignment?)))
    }
}

/// One backup or check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The index of the log entry that added the operation.
    pub id: u64,
    /// What it does.
    pub job: Job,
    /// True if the leader added it because it was due.
    pub is_scheduled: bool,
    /// True if an operator has requested its end.
    pub is_cancelled: bool,
    /// `None` while it waits.
    pub assignment: Option<Assignment>,
    /// `None` until it has ended.
    pub outcome: Option<OperationOutcome>,
}

/// The run of an agent that carries out an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The agent's node, which is a full node.
    pub node: NodeId,
    /// The agent's [`crate::nodes::NodeDescription::boot_id`].
    pub boot_id: u64,
    /// When the leader assigned the operation.
    pub started: WallTime,
}

/// The work of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Job {
    /// Stores one snapshot for each target.
    Backup(Box<BackupJob>),
    /// Runs the post-command of a backup that was interrupted.
    PostCommand(Box<BackupJob>),
    /// Verifies the repository.
    Check {
        /// True if the data of removed snapshots is deleted afterwards.
        prune: bool,
        /// True if all data is downloaded and verified.
        read_data: bool,
    },
}

impl Job {
    /// Returns how long the job may run.
    pub fn timeout(&self) -> Duration {
        match self {
            Self::Backup(job) => job.method.timeout,
            Self::PostCommand(_) => POST_COMMAND_TIMEOUT,
            Self::Check { .. } => REPOSITORY_CHECK_TIMEOUT,
        }
    }

    /// Returns what the job backs up. A check has no targets.
    pub fn targets(&self) -> &[Target] {
        match self {
            Self::Backup(job) | Self::PostCommand(job) => &job.targets,
            Self::Check { .. } => &[],
        }
    }

    /// Describes the job as a noun, such as "backup of volume data".
    pub fn describe(&self) -> String {
        let targets: Vec<String> = self.targets().iter().map(Target::to_string).collect();
        match self {
            Self::Backup(_) => format!("backup of {}", targets.join(" and ")),
            Self::PostCommand(_) => format!("post-command of {}", targets.join(" and ")),
            Self::Check { .. } => "check".to_owned(),
        }
    }
}

/// The parameters of one backup. A later change of the service does not affect them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJob {
    /// Either the cluster, or the volumes of one task in the order of their names.
    pub targets: Vec<Target>,
    /// The service in whose task the commands run.
    pub service: Option<ServiceId>,
    /// How the data is read.
    pub method: BackupMethod,
    /// The snapshots to keep after a success.
    pub keep: Retention,
}

/// The result of an operation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationOutcome {
    /// The reason for a failure. `None` means success.
    pub error: Option<String>,
    /// After a successful backup, the snapshot of each target, in the same order.
    pub snapshots: Vec<Stored>,
    /// A failure of the post-command or of the retention. It does not affect the snapshots.
    pub cleanup_error: Option<String>,
    /// True if the pre-command may have run, and the post-command may not have.
    pub needs_post_command: bool,
}

/// A snapshot that restic has confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// restic's id of the snapshot, in hexadecimal.
    pub id: String,
    /// The size of the archive or the dump, before compression.
    pub bytes: u64,
}
