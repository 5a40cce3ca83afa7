//! The changes that one log entry makes to the operations of a repository and to their targets.

mod results;

use crate::features::backup_policies::status_change;
use crate::state::cluster::{Changes, ClusterState};
use peer_model::backups::{
    Assignment, BackupStatus, Job, Operation, OperationOutcome, RepositoryWork, Retention, Target,
};
use peer_model::limits::MAX_OPERATIONS;
use peer_model::problem::printable;
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time between two checks of a repository.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Collects the changes of one entry. An entry adds at most one operation, which gets the entry's
/// index as its id.
pub struct WorkEditor<'a> {
    cluster: &'a ClusterState,
    now: WallTime,
    /// The new version of the repository's record.
    pub work: RepositoryWork,
    statuses: BTreeMap<Target, BackupStatus>,
}

impl<'a> WorkEditor<'a> {
    /// Starts to edit the records of the repository `name`.
    pub fn new(name: &str, cluster: &'a ClusterState, now: WallTime) -> Self {
        let stored = cluster.store.repository_work(name).cloned();
        let work = stored.unwrap_or_else(|| RepositoryWork {
            name: name.to_owned(),
            operations: Vec::new(),
            next_check: now + CHECK_INTERVAL,
            check_error: None,
            needs_data_check: false,
        });

        Self {
            cluster,
            now,
            work,
            statuses: BTreeMap::new(),
        }
    }

    /// Adds a waiting operation, and returns its id.
    pub fn add(&mut self, job: Job, is_scheduled: bool) -> u64 {
        let id = self.cluster.log.last().index + 1;
        self.work.operations.push(Operation {
            id,
            job,
            is_scheduled,
            is_cancelled: false,
            assignment: None,
            outcome: None,
        });
        id
    }

    /// Starts the waiting operation `id`.
    pub fn assign(&mut self, id: u64, assignment: Assignment) {
        let may_be_damaged = self.work.check_error.is_some();
        let needs_data_check = self.work.needs_data_check;
        let Some(operation) = self.unfinished(id) else {
            return;
        };
        operation.assignment = Some(assignment);

        match &mut operation.job {
            // Remove no snapshots from a damaged repository. A new one can share the damaged data,
            // so an old one may be the last good one.
            Job::Backup(job) if may_be_damaged => job.keep = Retention::ALL,
            Job::Check { read_data, .. } => *read_data |= needs_data_check,
            Job::Backup(_) | Job::PostCommand(_) => {}
        }

        // The agent reads the `series` in each target's status, so that record must exist. A series
        // is the set of snapshots within which old ones expire.
        let job = operation.job.clone();
        for target in job.targets() {
            if self.status(target).is_none() {
                let status = BackupStatus::new(target.clone(), self.now);
                self.statuses.insert(target.clone(), status);
            }
        }
    }

    /// Ends a waiting operation. A running one is only marked, because its agent must clean up.
    pub fn cancel(&mut self, id: u64) {
        let Some(operation) = self.unfinished(id) else {
            return;
        };
        operation.is_cancelled = true;

        if operation.assignment.is_none() {
            let outcome = OperationOutcome {
                error: Some("it was cancelled".to_owned()),
                ..OperationOutcome::default()
            };
            self.finish(id, outcome);
        }
    }

    /// Records the outcome of the operation `id`, unless it already has one.
    pub fn finish(&mut self, id: u64, mut outcome: OperationOutcome) {
        outcome.error = outcome.error.as_deref().map(printable);
        outcome.cleanup_error = outcome.cleanup_error.as_deref().map(printable);

        let Some(operation) = self.unfinished(id) else {
            return;
        };
        operation.outcome = Some(outcome.clone());
        let operation = operation.clone();

        match &operation.job {
            Job::Backup(job) => self.record_backup(&operation, job, &outcome),
            Job::PostCommand(job) => {
                for target in &job.targets {
                    if let Some(status) = self.status(target) {
                        status.cleanup_error.clone_from(&outcome.error);
                    }
                }
            }
            Job::Check { .. } => self.record_check(&operation, &outcome),
        }

        // A post-command that still has to run becomes an operation of its own.
        if let Job::Backup(job) | Job::PostCommand(job) = operation.job
            && job.method.post_command.is_some()
            && outcome.needs_post_command
        {
            let job = Job::PostCommand(job);
            if !self.work.unfinished().any(|waiting| waiting.job == job) {
                self.add(job, operation.is_scheduled);
            }
        }
        self.drop_old_operations();
    }

    /// Drops the oldest finished operation if more than [`MAX_OPERATIONS`] have finished.
    fn drop_old_operations(&mut self) {
        let finished = self.work.operations.len() - self.work.unfinished().count();
        let operations = &mut self.work.operations;

        if finished > MAX_OPERATIONS
            && let Some(oldest) = operations.iter().position(|old| old.outcome.is_some())
        {
            operations.remove(oldest);
        }
    }

    fn unfinished(&mut self, id: u64) -> Option<&mut Operation> {
        let mut operations = self.work.operations.iter_mut();
        operations.find(|operation| operation.id == id && operation.outcome.is_none())
    }

    /// Returns a target's status for editing, if it has one. The first call copies the stored one.
    pub fn status(&mut self, target: &Target) -> Option<&mut BackupStatus> {
        if !self.statuses.contains_key(target) {
            let stored = self.cluster.store.backup_status(target)?;
            self.statuses.insert(target.clone(), stored.clone());
        }
        self.statuses.get_mut(target)
    }

    /// Returns the records that differ from the stored ones.
    pub fn into_changes(self) -> Changes {
        let store = &self.cluster.store;
        let mut changes = Changes::new();

        if store.repository_work(&self.work.name) != Some(&self.work) {
            let key = Key::RepositoryWork(self.work.name.clone());
            changes.push((key, Some(Value::RepositoryWork(Box::new(self.work)))));
        }
        for status in self.statuses.into_values() {
            if store.backup_status(&status.target) != Some(&status) {
                changes.push(status_change(status));
            }
        }

        changes
    }
}
