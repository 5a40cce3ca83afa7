//! The writer thread, which commits the queued requests in groups and recovers from errors.
//!
//! A *job* is one request: a batch of writes. After a failed commit, every job fails until a
//! *retry* arrives, which repeats the failed writes.

use super::file::KV;
use super::{DiskError, DiskEvent, Job, Opener, ReopenMode, panic_text};
use redb::Database;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

/// Maximum number of requests per group commit. Bounds the latency of the first request.
const MAX_GROUP_JOBS: usize = 4_096;
/// A group takes no more requests once it has reached this size.
const MAX_GROUP_BYTES: usize = 16 * 1024 * 1024;

/// The state of the writer thread.
pub(super) struct Writer {
    /// `None` after a failed commit, until the next commit reopens the file.
    database: Option<Database>,
    reopen: Opener,
    reopen_mode: ReopenMode,
    /// Whether the last commit failed. Committing a later write would then leave a gap.
    has_gap: bool,
}

/// The reason why a group commit failed.
#[derive(Debug, thiserror::Error)]
enum CommitError {
    #[error(transparent)]
    Reopen(DiskError),
    #[error(transparent)]
    Database(redb::Error),
    #[error("the database panicked: {message}")]
    Panic { message: String },
}

impl Writer {
    pub(super) fn new(database: Database, reopen: Opener) -> Self {
        Self {
            database: Some(database),
            reopen,
            reopen_mode: ReopenMode::SameFile,
            has_gap: false,
        }
    }

    /// Commits and reports jobs until the queue is closed.
    pub(super) fn run(&mut self, jobs: &mpsc::Receiver<Job>, mut report: impl FnMut(DiskEvent)) {
        while let Ok(first) = jobs.recv() {
            let mut group = collect_group(first, jobs);
            if self.has_gap {
                fail_jobs_before_retry(&mut group, &mut report);
            }
            if group.is_empty() {
                continue;
            }

            let result = self.commit(&group);
            self.has_gap = result.is_err();
            if let Err(reason) = &result {
                tracing::error!(
                    requests = group.len(),
                    "cannot write the state file: {reason}"
                );
            }

            for Job { id, .. } in group {
                let event = match &result {
                    Ok(()) => DiskEvent::Done(id),
                    Err(reason) => DiskEvent::Failed {
                        id,
                        reason: reason.to_string(),
                    },
                };
                report(event);
            }
        }
    }

    /// Commits a group. On failure, drops the database, because redb cannot continue after an I/O
    /// error.
    fn commit(&mut self, group: &[Job]) -> Result<(), CommitError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => (self.reopen)(self.reopen_mode).map_err(CommitError::Reopen)?,
        };

        let attempt = catch_unwind(AssertUnwindSafe(|| apply(&database, group)));
        match attempt {
            Ok(Ok(())) => {
                self.database = Some(database);
                self.reopen_mode = ReopenMode::SameFile;
                Ok(())
            }
            // A full disk leaves the file intact. After any other failure, cached pages may not be
            // on the disk, so the next commit first copies the data to a new file.
            Ok(Err(error)) if is_out_of_space(&error) => {
                drop_quietly(database);
                Err(CommitError::Database(error))
            }
            Ok(Err(error)) => {
                self.reopen_mode = ReopenMode::Rebuild;
                drop_quietly(database);
                Err(CommitError::Database(error))
            }
            Err(panic) => {
                self.reopen_mode = ReopenMode::Rebuild;
                drop_quietly(database);
                Err(CommitError::Panic {
                    message: panic_text(&*panic).to_owned(),
                })
            }
        }
    }
}

/// Removes the jobs before the first retry from `group`, and reports them as failed. The retry
/// repeats their writes.
fn fail_jobs_before_retry(group: &mut Vec<Job>, report: &mut impl FnMut(DiskEvent)) {
    let first_retry = group
        .iter()
        .position(|job| job.is_retry)
        .unwrap_or(group.len());

    for Job { id, .. } in group.drain(..first_retry) {
        report(DiskEvent::Failed {
            id,
            reason: "an earlier write failed".to_owned(),
        });
    }
}

/// Returns `first` and the jobs that are already queued, up to the limits of a group.
fn collect_group(first: Job, jobs: &mpsc::Receiver<Job>) -> Vec<Job> {
    let mut bytes = first.bytes();
    let mut group = vec![first];
    while group.len() < MAX_GROUP_JOBS && bytes < MAX_GROUP_BYTES {
        let Ok(job) = jobs.try_recv() else { break };
        bytes += job.bytes();
        group.push(job);
    }

    group
}

impl Job {
    fn bytes(&self) -> usize {
        self.writes
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len))
            .sum()
    }
}

/// Writes all jobs of `group` in one transaction.
pub(super) fn apply(database: &Database, group: &[Job]) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut table = transaction.open_table(KV)?;
        for (key, value) in group.iter().flat_map(|job| &job.writes) {
            match value {
                Some(value) => table.insert(key.as_slice(), value.as_slice())?,
                None => table.remove(key.as_slice())?,
            };
        }
    }
    transaction.commit()?;
    Ok(())
}

/// Drops a database and ignores panics. Closing a database also writes to the file and may fail.
fn drop_quietly(database: Database) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(database)));
}

fn is_out_of_space(error: &redb::Error) -> bool {
    let redb::Error::Io(error) = error else {
        return false;
    };
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
    )
}
