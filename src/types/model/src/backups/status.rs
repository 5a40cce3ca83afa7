//! The results of the backups of one volume, or of the cluster.

use super::Stored;
use crate::spec::Consistency;
use crate::time::WallTime;
use peer_api_types::BackupSnapshot;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What a backup stores.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Target {
    /// The bound volume with this name.
    Volume(String),
    /// The cluster's own backup, in the repository with this name.
    Cluster(String),
}

impl Target {
    /// Returns the name of a volume.
    pub fn volume(&self) -> Option<&str> {
        match self {
            Self::Volume(name) => Some(name),
            Self::Cluster(_) => None,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Cluster(_) => f.write_str("the cluster"),
        }
    }
}

/// The state of one target's backups. The release of a volume deletes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The target.
    pub target: Target,
    /// Identifies the *series* of the target's snapshots. It is the time at which this record was
    /// created, or at which the volume last got other data.
    ///
    /// Retention stays within a series. The backups of a new, empty volume therefore never displace
    /// those of a lost volume with the same name.
    pub series: WallTime,
    /// `None` while the target has no schedule.
    pub schedule: Option<ScheduleState>,
    /// The latest successful backup.
    pub success: Option<BackupSuccess>,
    /// The latest failure, unless a success has followed it.
    pub failure: Option<BackupFailure>,
    /// The [`super::OperationOutcome::cleanup_error`] of the latest backup.
    pub cleanup_error: Option<String>,
}

impl BackupStatus {
    /// Returns the state of a target that has had no backup.
    pub fn new(target: Target, now: WallTime) -> Self {
        Self {
            target,
            series: now,
            schedule: None,
            success: None,
            failure: None,
            cleanup_error: None,
        }
    }
}

/// The position of a target in its schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleState {
    /// The cron expression.
    pub expression: String,
    /// The repository of the scheduled backups.
    pub repository: String,
    /// Only the instants after this time start a backup.
    pub attempted_until: WallTime,
    /// The first instant since the latest success whose backup has failed.
    pub failed_instant: Option<WallTime>,
    /// The number of retries since the latest instant.
    pub retries: u8,
    /// When the failed backup is repeated, unless an instant comes first.
    pub retry_at: Option<WallTime>,
}

/// A successful backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSuccess {
    /// When it started. Later writes may be missing from it.
    pub time: WallTime,
    /// The repository's name.
    pub repository: String,
    /// The snapshot.
    pub snapshot: Stored,
    /// How the data was read.
    pub consistency: Consistency,
}

impl BackupSuccess {
    /// Returns this backup of `target` in the form of the API.
    pub fn to_api(&self, target: &Target) -> BackupSnapshot {
        BackupSnapshot {
            id: self.snapshot.id.clone(),
            repo: self.repository.clone(),
            volume: target.volume().unwrap_or_default().to_owned(),
            time: self.time.rfc3339(),
            size: self.snapshot.bytes,
            consistency: self.consistency.as_str().to_owned(),
            ..BackupSnapshot::default()
        }
    }
}

/// A failed backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    /// When it ended.
    pub time: WallTime,
    /// Why it failed.
    pub reason: String,
}
