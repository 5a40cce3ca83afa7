//! Runs the [planner of backups](crate::features::backups::planner) on the leader, after a change and when
//! work is due. One such run is a *plan*.

use crate::features::backup_policies::scheduled_backups;
use crate::features::backups::planner;
use crate::machinery::controller::{Context, Controller, Notification};
use crate::state::cluster::ClusterState;
use peer_model::record::Key;
use peer_model::time::{MonoTime, WallTime};
use std::time::Duration;

/// The pause between two plans while records change. It combines the many changes of a rollout.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause. It bounds the delay after a step of the wall clock.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Schedules the plans of one term.
#[derive(Default)]
pub enum BackupScheduler {
    /// The next step is a plan.
    #[default]
    Due,
    /// The next plan is due `pause` after the previous one.
    Waiting { planned: MonoTime, pause: Duration },
    /// The cluster has no repository.
    Idle,
}

impl BackupScheduler {
    /// Schedules a plan soon, because a service, a task or a node may have changed.
    fn cluster_changed(&mut self) {
        if let Self::Waiting { pause, .. } = self {
            *pause = CHANGE_PAUSE.min(*pause);
        }
    }
}

impl Controller for BackupScheduler {
    /// Schedules a plan: at once for a record of the backups, and soon for any other.
    fn record_changed(&mut self, key: &Key) {
        match key {
            // An operator may be waiting for the next operation.
            Key::Repository(_) | Key::RepositoryWork(_) | Key::BackupStatus(_) => *self = Self::Due,
            _ => self.cluster_changed(),
        }
    }

    fn notify(&mut self, notification: &Notification) {
        if matches!(notification, Notification::LivenessChanged) {
            self.cluster_changed();
        }
    }

    fn deadline(&self) -> Option<MonoTime> {
        match self {
            Self::Waiting { planned, pause } => Some(*planned + *pause),
            Self::Due | Self::Idle => None,
        }
    }

    /// Schedules a plan if the previous one has expired.
    fn step(&mut self, context: &mut Context<'_>) -> bool {
        if self.deadline().is_some_and(|at| at <= context.now.mono) {
            *self = Self::Due;
        }
        false
    }

    /// Plans if that is due, and appends the changes.
    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        if !matches!(self, Self::Due) {
            return false;
        }

        let now = context.now;
        *self = match context.cluster.store.repositories().next() {
            Some(_) => Self::Waiting {
                planned: now.mono,
                pause: pause_until_next_backup(context.cluster, now.wall),
            },
            None => Self::Idle,
        };

        let changes = planner::plan(context.cluster, now.wall);
        context.append(changes)
    }
}

/// Returns the time until the next scheduled backup, up to [`MAX_PAUSE`].
///
/// The check of a repository and the timeout of an operation may be late by that much. A backup that
/// is already due waits for another operation, whose end changes a record.
fn pause_until_next_backup(cluster: &ClusterState, now: WallTime) -> Duration {
    scheduled_backups(cluster)
        .iter()
        .filter_map(|backup| planner::due_at(backup, &cluster.store))
        .filter(|due| *due > now)
        .map(|due| due.since(now))
        .fold(MAX_PAUSE, Duration::min)
}
