//! `peer cluster backup`: stores the cluster's state in an encrypted file or in a restic
//! repository. `restore` reads such a backup for `peer start`.

mod passphrase;
mod restore;

pub use restore::RestoreArgs;

use crate::backups::{self, repositories};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::user_file::file_error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use passphrase::new_passphrase;
use peer_api_types::{BackupRequest, BackupResponse, ClusterBackupPolicy, UpdateResponse};
use peer_cluster_backup::{DecryptionKey, Recipient};
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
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
        // The API removes a schedule that is empty.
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
