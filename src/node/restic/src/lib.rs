//! Runs [restic](https://restic.net), which owns the format, the encryption and the storage of
//! backups.
//!
//! Each snapshot holds one file, which restic reads from a stream. `snapshot` defines its name and
//! its tags, `stream` writes and reads it, and `process` supervises one run of the program.
//!
//! # Invariants
//!
//! - Credentials travel only in the environment, and no error contains one.
//! - restic stores a snapshot only after [`Upload::finish`], even if this process is killed.
//! - Only exit status 0 is a success.
//! - Reading takes no lock, so it works on storage that is full, read-only or locked.
//! - Only the locks that restic itself considers stale are removed.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod error;
mod process;
mod retries;
mod snapshot;
mod stream;
mod version;

pub use error::{Error, INSTALL_ADVICE};
pub use snapshot::{Content, Snapshot, SnapshotLabels};
pub use stream::{Download, Upload};
pub use version::check_version;

use peer_model::backups::{RepositoryAccess, Retention};
use process::Process;
use serde::Deserialize;
use std::time::Duration;

/// How long a request may keep failing or stall after a failure, by default. restic would retry it
/// for 15 minutes, while a task is stopped.
const DEFAULT_PATIENCE: Duration = Duration::from_secs(30);
/// The same for a command whose result an operator awaits.
const INTERACTIVE_PATIENCE: Duration = Duration::from_secs(5);
/// The maximum number of snapshots that one command removes, which bounds its arguments.
const MAX_FORGOTTEN: usize = 1_000;

/// Runs commands on one repository. Dropping a command's future ends its process.
#[derive(Debug, Clone)]
pub struct Restic {
    access: RepositoryAccess,
    /// How long a request to the storage may keep failing before the command is ended.
    patience: Duration,
}

/// The output of `restic cat config`.
#[derive(Deserialize)]
struct Config {
    id: String,
}

/// One entry in the output of `restic forget`.
#[derive(Deserialize)]
struct ForgetGroup {
    remove: Option<Vec<snapshot::Listed>>,
}

impl Restic {
    /// Checks that this machine has a restic that is new enough. It does not open the repository.
    pub async fn new(access: RepositoryAccess) -> Result<Self, Error> {
        check_version().await?;
        Ok(Self {
            access,
            patience: DEFAULT_PATIENCE,
        })
    }

    /// Returns a copy that gives up sooner, for a command whose result an operator awaits.
    fn interactive(&self) -> Self {
        Self {
            patience: INTERACTIVE_PATIENCE,
            ..self.clone()
        }
    }

    /// Checks that the credentials open the repository, and returns its unique id. With `init`,
    /// creates a missing one.
    pub async fn open(&self, init: bool) -> Result<String, Error> {
        const READ_CONFIG: [&str; 3] = ["cat", "config", "--no-lock"];
        let restic = self.interactive();

        let output = match restic.run(&READ_CONFIG).await {
            // A missing bucket is an error of the storage. `init` never overwrites a repository.
            Err(Error::NoRepository(_) | Error::Storage(_)) if init => {
                restic.run(&["init"]).await?;
                restic.run(&READ_CONFIG).await?
            }
            result => result?,
        };

        let config: Config = serde_json::from_slice(&output)?;
        Ok(config.id)
    }

    /// Removes the locks of this machine's dead processes, and all locks older than 30 minutes.
    pub async fn unlock(&self) -> Result<(), Error> {
        self.interactive().run(&["unlock"]).await?;
        Ok(())
    }

    /// Returns the snapshots that peer has stored, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        let arguments = ["snapshots", "--json", "--no-lock", "--host", snapshot::HOST];
        let output = self.interactive().run(&arguments).await?;
        let listed: Vec<snapshot::Listed> = serde_json::from_slice(&output)?;

        let mut snapshots: Vec<Snapshot> = listed.into_iter().filter_map(Snapshot::parse).collect();
        snapshots.sort_by_key(|snapshot| snapshot.labels.started);
        Ok(snapshots)
    }

    /// Starts a snapshot. Returns once restic has written its lock, which shows that the storage
    /// accepts writes.
    pub async fn upload(&self, labels: &SnapshotLabels) -> Result<Upload, Error> {
        match Upload::start(self, labels).await {
            Err(Error::Locked(_)) => {
                self.unlock().await?;
                Upload::start(self, labels).await
            }
            result => result,
        }
    }

    /// Starts to read the file of a snapshot.
    pub fn download(&self, snapshot: &Snapshot) -> Result<Download, Error> {
        Download::start(self, snapshot)
    }

    /// Removes the snapshots that `keep` does not select, among those with the same content,
    /// series, mode and trigger as `labels`. The snapshot `newest` always stays, even if a wrong
    /// clock has dated others later.
    pub async fn forget(
        &self,
        labels: &SnapshotLabels,
        keep: Retention,
        newest: &str,
    ) -> Result<(), Error> {
        if keep == Retention::ALL {
            return Ok(());
        }

        let mut options = vec![
            format!("--host={}", snapshot::HOST),
            format!("--path={}", labels.path()),
            format!("--tag={}", labels.retention_tags()),
        ];
        options.extend(
            keep.rules()
                .map(|(rule, count)| format!("--keep-{rule}={count}")),
        );

        // A dry run selects the snapshots, so that `newest` can be exempted from their removal.
        let mut dry_run = vec!["forget", "--json", "--dry-run", "--no-lock"];
        dry_run.extend(options.iter().map(String::as_str));
        let groups: Vec<ForgetGroup> = serde_json::from_slice(&self.run(&dry_run).await?)?;

        let expired: Vec<&str> = groups
            .iter()
            .flat_map(|group| group.remove.iter().flatten())
            .map(|listed| listed.id.as_str())
            .filter(|id| *id != newest)
            .collect();
        self.remove(&expired).await
    }

    /// Removes the snapshots with these ids, or the first thousand of them.
    pub async fn remove(&self, ids: &[&str]) -> Result<(), Error> {
        if ids.is_empty() {
            return Ok(());
        }

        let ids = &ids[..ids.len().min(MAX_FORGOTTEN)];
        self.run_locked(&[&["forget"], ids].concat()).await
    }

    /// Verifies the repository's structure, and with `read_data` all of its data.
    pub async fn check(&self, read_data: bool) -> Result<(), Error> {
        self.run_locked(&["check", &format!("--read-data={read_data}")])
            .await
    }

    /// Deletes the data that no snapshot uses.
    pub async fn prune(&self) -> Result<(), Error> {
        self.run_locked(&["prune"]).await
    }

    /// Runs a command that takes a lock. A stale lock does not make it fail.
    async fn run_locked(&self, arguments: &[&str]) -> Result<(), Error> {
        match self.run(arguments).await {
            Err(Error::Locked(_)) => {
                self.unlock().await?;
                self.run(arguments).await?
            }
            result => result?,
        };
        Ok(())
    }

    /// Runs a command, and returns its standard output.
    async fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, Error> {
        Process::start(self, arguments)?.output().await
    }
}
