//! `peer cluster backup`, and the flags with which `peer start --restore` reads a backup.

use crate::backups::repositories;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::user_file::{MAX_KEY_FILE_BYTES, file_error, read_file};
use crate::{backups, hidden_input};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use peer_api_types::{BackupRequest, BackupResponse, ClusterBackupPolicy, UpdateResponse};
use peer_cluster_backup::{DecryptionKey, Recipient};
use peer_model::backups::{BackupSuccess, RepositoryAccess, Stored, Target};
use peer_model::cluster_backup::Backup;
use peer_model::limits::MAX_BACKUP_BYTES;
use peer_restic::{Content, Restic, Snapshot};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

const EXAMPLES: &str = "\
Examples:
  peer cluster backup -o shop.age                          prompt for a passphrase
  peer cluster backup -o shop.age --recipient age1...      encrypt to a key from age-keygen
  peer start --restore shop.age                            create a cluster from the backup
  peer cluster backup --repo offsite --schedule @daily     store it with restic, now and every day";

/// Write an encrypted backup of everything that operators have defined
///
/// The file contains the services with their revisions, the secrets, configs and networks, the
/// settings of the cluster and its nodes, and the bindings of volumes. It does not contain the data
/// in volumes: save that with `peer volume backup` or `peer volume export`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct BackupArgs {
    /// File to write; an existing file is replaced once the backup is complete
    #[arg(short, long, value_name = "FILE", required_unless_present_any = ["repo", "schedule"])]
    output: Option<PathBuf>,
    /// Encrypt to this public key from age-keygen (repeatable)
    #[arg(short, long, value_name = "age1...")]
    recipient: Vec<String>,
    /// Encrypt with the passphrase in the first line of this file
    #[arg(long, value_name = "FILE", conflicts_with = "recipient")]
    passphrase_file: Option<PathBuf>,
    /// Store the backup in this repository of `peer volume repo add`, whose password encrypts it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["output", "recipient", "passphrase_file"])]
    repo: Option<String>,
    /// Repeat the backup on this cron schedule, in UTC; off ends the schedule and makes no backup
    #[arg(
        long,
        value_name = "CRON|off",
        requires = "repo",
        conflicts_with = "output"
    )]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    schedule: Option<String>,
    /// The snapshots to keep (default: hourly=48,daily=7,weekly=4,monthly=6)
    #[arg(
        long,
        value_name = "RULES",
        requires = "schedule",
        conflicts_with = "output"
    )]
    keep: Option<String>,
}

/// Runs `peer cluster backup`.
pub async fn backup(
    args: &BackupArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match &args.output {
        Some(output) => back_up_to_file(args, output, client, console).await,
        None => back_up_to_repository(args, client, console).await,
    }
}

async fn back_up_to_repository(
    args: &BackupArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = repositories::path(args.repo.as_deref().unwrap_or_default());

    if let Some(schedule) = &args.schedule {
        let is_off = schedule == "off";
        let policy = ClusterBackupPolicy {
            schedule: if is_off {
                String::new()
            } else {
                schedule.clone()
            },
            keep: args.keep.clone().unwrap_or_default(),
        };
        client
            .post::<UpdateResponse>(&format!("{path}/cluster-policy"), &policy)
            .await?;

        console.note(&format!(
            "The schedule of the cluster's backup is now: {schedule}"
        ));
        if is_off {
            return Ok(());
        }
    }

    let operation = repositories::run_operation(&format!("{path}/backup"), client, console).await?;
    for snapshot in &operation.snapshots {
        console.line(&backups::short_id(snapshot))?;
    }
    Ok(())
}

async fn back_up_to_file(
    args: &BackupArgs,
    output: &Path,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut recipients = parse_recipients(&args.recipient)?;
    let output_error = |error: io::Error| file_error("--output", output, error);
    let directory = output_directory(output).map_err(output_error)?;

    // The agent never receives the passphrase. It encrypts the backup to a temporary key, which
    // this process then replaces with the passphrase.
    let mut key_and_passphrase = None;
    if recipients.is_empty() {
        let (key, recipient) = DecryptionKey::generate();
        let passphrase = new_passphrase(args.passphrase_file.as_deref())?;
        recipients.push(recipient);
        key_and_passphrase = Some((key, passphrase));
    }

    let temporary = NamedTempFile::new_in(directory).map_err(output_error)?;
    let request = BackupRequest {
        recipients: recipients.iter().map(Recipient::to_string).collect(),
    };
    let response: BackupResponse = client
        .without_retries()
        .post("/peer/backup", &request)
        .await?;

    let mut content = STANDARD.decode(&response.data).map_err(invalid_backup)?;
    if let Some((key, passphrase)) = key_and_passphrase {
        content = peer_cluster_backup::protect_with_passphrase(&content, &key, passphrase)
            .map_err(invalid_backup)?;
    }
    replace_file(temporary, &content, output, directory).map_err(output_error)?;

    console.print_warnings(&response.warnings);
    console.line(&format!("{}: {}", output.display(), response.summary))
}

/// Parses the values of `--recipient`. The error omits the value, which could be a private key.
fn parse_recipients(texts: &[String]) -> Result<Vec<Recipient>, CliError> {
    texts
        .iter()
        .map(|text| {
            text.parse()
                .map_err(|error| CliError::usage(format!("--recipient: {error}")))
        })
        .collect()
}

fn invalid_backup(error: impl Display) -> CliError {
    CliError::new(format!("invalid backup from the agent: {error}"))
}

/// Writes `content` to `temporary`, and renames that to `path`. Both must be in `directory`. After
/// a crash, `path` has either its old or its new content.
fn replace_file(
    mut temporary: NamedTempFile,
    content: &[u8],
    path: &Path,
    directory: &Path,
) -> io::Result<()> {
    temporary.write_all(content)?;
    temporary.as_file().sync_all()?;

    temporary.persist(path).map_err(|error| error.error)?;
    File::open(directory)?.sync_all()
}

/// Returns the directory of `path`. Fails if renaming a file to `path` would replace a device or a
/// link, such as `/dev/stdout`.
fn output_directory(path: &Path) -> io::Result<&Path> {
    if path == Path::new("-")
        || path
            .symlink_metadata()
            .is_ok_and(|metadata| !metadata.is_file())
    {
        return Err(io::Error::other("expected the path of a regular file"));
    }

    Ok(path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new(".")))
}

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
        let password_file = self.restore_password_file.clone().unwrap_or_default();
        let access = repositories::read_access(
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

fn repository_error(error: impl Display) -> CliError {
    CliError::new(format!("--restore-repo: {error}"))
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

/// Returns the newest backup of a cluster among `snapshots`, which are oldest first. With `id`,
/// only the snapshots whose id starts with it count. Fails if several clusters have such a backup.
fn select_snapshot<'a>(
    snapshots: &'a [Snapshot],
    id: Option<&str>,
) -> Result<&'a Snapshot, CliError> {
    let mut newest_by_cluster = BTreeMap::new();
    for snapshot in snapshots {
        if snapshot.labels.content == Content::Cluster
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

fn read_passphrase(flag: &str, path: &Path) -> Result<String, CliError> {
    let text = String::from_utf8(read_file(flag, path, MAX_KEY_FILE_BYTES)?).unwrap_or_default();
    first_line(&text)
        .ok_or_else(|| file_error(flag, path, "expected a passphrase in the first line"))
}

/// Returns the first line without its line ending, or `None` if that line is empty.
fn first_line(text: &str) -> Option<String> {
    text.lines()
        .next()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
}

/// Reads the passphrase of a new backup from `file`, or twice from the terminal.
fn new_passphrase(file: Option<&Path>) -> Result<String, CliError> {
    if let Some(file) = file {
        return read_passphrase("--passphrase-file", file);
    }

    let flags = "--recipient or --passphrase-file";
    let passphrase = prompt("Passphrase for the backup: ", flags)?;
    if passphrase != prompt("Repeat the passphrase: ", flags)? {
        return Err(CliError::new("the passphrases differ"));
    }

    Ok(passphrase)
}

/// Reads a passphrase from the terminal without showing it. `flags` names the alternatives.
fn prompt(question: &str, flags: &str) -> Result<String, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::usage(
            "a passphrase is required, but standard input is not a terminal",
        )
        .hint(format!("add {flags}")));
    }

    let line = hidden_input::prompt(question)
        .map_err(|error| CliError::new(format!("cannot read the passphrase: {error}")))?
        .ok_or_else(CliError::interrupted)?;
    first_line(&line).ok_or_else(|| CliError::usage("the passphrase is empty"))
}
