//! The flags with which `peer start` creates a cluster from a backup. The backup is either an
//! encrypted file, or a snapshot in a restic repository.

use super::passphrase::{prompt, read_passphrase};
use crate::backups::repositories;
use crate::error::CliError;
use crate::user_file::{MAX_KEY_FILE_BYTES, file_error, read_file};
use clap::Args;
use peer_cluster_backup::DecryptionKey;
use peer_model::backups::{BackupSuccess, RepositoryAccess, Stored, Target};
use peer_model::cluster_backup::Backup;
use peer_model::limits::MAX_BACKUP_BYTES;
use peer_restic::{Content, Restic, Snapshot};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// The flags of `peer start` that create a cluster from a backup.
#[derive(Debug, Default, Args)]
pub struct RestoreArgs {
    /// Create the cluster from a file of `peer cluster backup` (first start only)
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub restore: Option<PathBuf>,
    /// Decrypt the backup with the keys in this file from age-keygen
    #[arg(long, value_name = "FILE", requires = "restore")]
    restore_identity: Option<PathBuf>,
    /// Decrypt the backup with the passphrase in the first line of this file (default: prompt)
    #[arg(
        long,
        value_name = "FILE",
        requires = "restore",
        conflicts_with = "restore_identity"
    )]
    restore_passphrase_file: Option<PathBuf>,
    /// Create the cluster from its backup in this restic repository (first start only)
    #[arg(long, value_name = "RESTIC_URL", requires = "restore_password_file", conflicts_with_all = ["join", "restore", "standby"])]
    pub restore_repo: Option<String>,
    /// File with the password of that repository
    #[arg(long, value_name = "FILE", requires = "restore_repo")]
    restore_password_file: Option<PathBuf>,
    /// File with the environment variables for that repository
    #[arg(long, value_name = "FILE", requires = "restore_repo")]
    restore_env_file: Option<PathBuf>,
    /// ID of the snapshot in that repository (default: the newest)
    #[arg(long, value_name = "ID", requires = "restore_repo")]
    restore_snapshot: Option<String>,
}

impl RestoreArgs {
    /// Reads the backup in the repository at `url`. It must not be called within a runtime.
    pub fn read_repository(&self, url: &str) -> Result<Backup, CliError> {
        // clap requires `--restore-password-file` together with `--restore-repo`.
        let password_file = self.restore_password_file.clone().unwrap_or_default();
        let access = repositories::read_access(
            // The prefix of the flags' names, for error messages.
            "--restore-",
            url,
            &password_file,
            self.restore_env_file.as_deref(),
        )?;

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime
            .map_err(repository_error)?
            .block_on(download_backup(access, self.restore_snapshot.as_deref()))
            .map_err(|error| match self.restore_env_file {
                Some(_) => error,
                None => repositories::hint_at_credentials(error, url, "--restore-env-file"),
            })
    }

    /// Reads and decrypts the backup in `path`. Prompts for the passphrase if no flag gives a key.
    pub fn read(&self, path: &Path) -> Result<Backup, CliError> {
        let restore_error = |error| file_error("--restore", path, error);
        let file = read_file("--restore", path, MAX_BACKUP_BYTES)?;

        let key = if peer_cluster_backup::needs_passphrase(&file).map_err(restore_error)? {
            self.key_from_passphrase(path)?
        } else {
            self.key_from_identity(path)?
        };
        peer_cluster_backup::decrypt(&file, &key).map_err(restore_error)
    }

    /// Returns the key for the `backup` that is encrypted with a passphrase.
    fn key_from_passphrase(&self, backup: &Path) -> Result<DecryptionKey, CliError> {
        if self.restore_identity.is_some() {
            let error = file_error(
                "--restore",
                backup,
                "the backup is encrypted with a passphrase",
            );
            let hint = "replace --restore-identity with --restore-passphrase-file, or omit it for \
                        a prompt";
            return Err(error.hint(hint));
        }

        let passphrase = match &self.restore_passphrase_file {
            Some(file) => read_passphrase("--restore-passphrase-file", file)?,
            None => prompt("Passphrase of the backup: ", "--restore-passphrase-file")?,
        };
        Ok(DecryptionKey::from_passphrase(passphrase))
    }

    /// Returns the key for the `backup` that is encrypted to a public key.
    fn key_from_identity(&self, backup: &Path) -> Result<DecryptionKey, CliError> {
        let Some(identity) = &self.restore_identity else {
            let error = file_error("--restore", backup, "the backup is encrypted to a key");
            return Err(error.hint("add the file with that key: --restore-identity FILE"));
        };

        let content = read_file("--restore-identity", identity, MAX_KEY_FILE_BYTES)?;
        DecryptionKey::from_identity_file(&content)
            .map_err(|error| file_error("--restore-identity", identity, error))
    }
}

async fn download_backup(access: RepositoryAccess, id: Option<&str>) -> Result<Backup, CliError> {
    let location = access.location();
    let restic = Restic::new(access).await.map_err(repository_error)?;
    let snapshots = restic.snapshots().await.map_err(repository_error)?;
    let snapshot = select_snapshot(&snapshots, id)?;
    let mut download = restic.download(snapshot).map_err(repository_error)?;

    let mut plaintext = Vec::new();
    while let Some(part) = download.next().await.map_err(repository_error)? {
        plaintext.extend_from_slice(&part);
        if plaintext.len() > MAX_BACKUP_BYTES {
            return Err(repository_error(peer_cluster_backup::BackupError::TooLarge));
        }
    }

    let mut backup = peer_cluster_backup::decode(&plaintext).map_err(repository_error)?;
    record_as_last_backup(&mut backup, snapshot, &location);
    Ok(backup)
}

/// Returns the newest backup of a cluster among `snapshots`, which are oldest first. With `id`,
/// only the snapshots whose id starts with it count. Fails if several clusters have such a backup.
fn select_snapshot<'a>(
    snapshots: &'a [Snapshot],
    id: Option<&str>,
) -> Result<&'a Snapshot, CliError> {
    let mut newest_by_cluster = BTreeMap::new();
    for snapshot in snapshots {
        if matches!(snapshot.labels.content, Content::Cluster(_))
            && id.is_none_or(|id| snapshot.id.starts_with(id))
        {
            newest_by_cluster.insert(&snapshot.labels.cluster, snapshot);
        }
    }

    let newest: Vec<&Snapshot> = newest_by_cluster.into_values().collect();
    match (&newest[..], id) {
        ([only], _) => Ok(only),
        ([], Some(id)) => Err(repository_error(format!("no backup of a cluster has the id {id}"))
            .hint("list them with: restic snapshots --path /cluster.json")),
        ([], None) => Err(repository_error("the repository has no backup of a cluster").hint(
            "start a new cluster, and then run `peer volume repo add` and `peer volume restore`",
        )),
        (several, _) => Err(several_clusters_error(several)),
    }
}

/// Returns the error for a repository that several clusters share. `newest` has one snapshot of
/// each.
fn several_clusters_error(newest: &[&Snapshot]) -> CliError {
    let mut choices = Vec::new();
    for snapshot in newest {
        let cluster = &snapshot.labels.cluster;
        choices.push(format!("{} (cluster {cluster})", snapshot.describe()));
    }

    let hint = format!("select one with --restore-snapshot: {}", choices.join(", "));
    repository_error("the repository has the backups of several clusters").hint(hint)
}

/// Records `snapshot` as the cluster's last backup. `backup` lacks that record, because it was
/// written before the snapshot existed.
fn record_as_last_backup(backup: &mut Backup, snapshot: &Snapshot, location: &str) {
    let mut repositories = backup.repositories.iter();
    let Some(repository) = repositories.find(|repository| repository.location == location) else {
        return;
    };

    let target = Target::Cluster(repository.name.clone());
    let success = BackupSuccess {
        time: snapshot.labels.started,
        repository: repository.name.clone(),
        snapshot: Stored {
            id: snapshot.id.clone(),
            bytes: snapshot.bytes,
        },
        consistency: snapshot.labels.consistency,
    };
    backup.last_backups.retain(|(other, _)| *other != target);
    backup.last_backups.push((target, success));
}

fn repository_error(error: impl Display) -> CliError {
    CliError::new(format!("--restore-repo: {error}"))
}
