//! Runs the [planner of backups](crate::repositories::planner).
//!
//! A plan depends on services, tasks, nodes and the wall clock, so it is simply repeated. A cluster
//! without a repository has no timer.

use crate::cluster::ClusterState;
use crate::entries::Changes;
use crate::repositories::planner;
use peer_model::record::Key;
use peer_model::time::{MonoTime, Now};
use std::time::Duration;

/// The time between two plans. It is the resolution of a schedule.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules the plans of one term.
#[derive(Default)]
pub enum BackupScheduler {
    /// The next step is a plan.
    #[default]
    Due,
    /// The next plan is due at this time.
    Waiting(MonoTime),
    /// The cluster has no repository.
    Idle,
}

impl BackupScheduler {
    /// Schedules a plan if `key` is a record of the backups.
    pub fn record_changed(&mut self, key: &Key) {
        if matches!(
            key,
            Key::Repository(_) | Key::RepositoryWork(_) | Key::BackupStatus(_)
        ) {
            *self = Self::Due;
        }
    }

    /// Returns when [`Self::handle_deadline`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        match self {
            Self::Waiting(until) => Some(*until),
            Self::Due | Self::Idle => None,
        }
    }

    /// Schedules a plan if the previous one has expired.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            *self = Self::Due;
        }
    }

    /// Plans if that is due, and returns the changes to append. The log must have no uncommitted
    /// entry.
    pub fn step(&mut self, cluster: &ClusterState, now: Now) -> Changes {
        if !matches!(self, Self::Due) {
            return Changes::new();
        }

        *self = match cluster.store.repositories().next() {
            Some(_) => Self::Waiting(now.mono + PLAN_INTERVAL),
            None => Self::Idle,
        };
        planner::plan(cluster, now.wall)
    }
}
