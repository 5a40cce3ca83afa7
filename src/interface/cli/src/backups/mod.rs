//! `peer volume backup` and `peer volume snapshots`. A *snapshot* is one backup of a volume in a
//! restic repository. `restore` has `peer volume restore`.

pub(crate) mod repositories;
mod restore;

pub use restore::{Restore, restore};

use crate::client::{Client, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, ListArgs, Row};
use crate::transfer::IDLE_TIMEOUT;
use crate::transfer::volumes::{action_path, parse_volume};
use crate::units::format_time;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use peer_api_types::BackupSnapshot;
use peer_model::units::format_size;

/// The flag that selects a repository.
#[derive(Debug, Args)]
struct RepoFlag {
    /// Name of the repository (default: the service's label peer.backup.repo, or the only one)
    #[arg(long = "repo", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
}

const BACKUP_EXAMPLES: &str = "\
Examples:
  peer volume backup data
  peer volume backup --repo offsite --consistency live uploads";

/// Store a volume in a restic repository, and print the ID of the snapshot
///
/// The other bound volumes of the same task are stored too. By default, the task is stopped during
/// the copy. For regular backups, set the service labels peer.backup.repo and peer.backup.schedule.
#[derive(Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub struct Backup {
    /// Name of the volume, or path of the host directory
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: String,
    #[command(flatten)]
    repo: RepoFlag,
    /// Stop the task, store the output of its dump command, or copy files while they change
    /// (default: the service's label peer.backup.consistency)
    #[arg(long, value_name = "MODE", value_parser = ["stop", "dump", "live"])]
    consistency: Option<String>,
}

const SNAPSHOTS_EXAMPLES: &str = "\
Examples:
  peer volume snapshots data
  peer volume snapshots --repo offsite    those of all volumes, and of the cluster";

/// List the backups of a volume, oldest first
#[derive(Debug, Args)]
#[command(after_help = SNAPSHOTS_EXAMPLES)]
pub struct Snapshots {
    /// Name of the volume (default: all)
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: Option<String>,
    #[command(flatten)]
    repo: RepoFlag,
    #[command(flatten)]
    list: ListArgs,
}

/// Runs `peer volume backup`.
pub async fn backup(args: &Backup, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let parameters = [
        ("repo", args.repo.name.as_deref().unwrap_or_default()),
        (
            "consistency",
            args.consistency.as_deref().unwrap_or_default(),
        ),
    ];
    let path = action_path(&args.volume, "backup", &parameters);

    let operation = repositories::run_operation(&path, client, console).await?;
    for snapshot in &operation.snapshots {
        console.note(&format!(
            "{}: stored {}",
            snapshot.volume,
            describe(snapshot)
        ));
    }

    for snapshot in &operation.snapshots {
        if snapshot.volume == args.volume {
            console.line(&short_id(snapshot))?;
        }
    }
    Ok(())
}

/// Returns the start of a snapshot's id, as restic prints it.
pub fn short_id(snapshot: &BackupSnapshot) -> String {
    format!("{:.8}", snapshot.id)
}

fn describe(snapshot: &BackupSnapshot) -> String {
    format!(
        "snapshot {} of {} in {} ({}, {})",
        short_id(snapshot),
        format_time(&snapshot.time),
        snapshot.repo,
        format_size(snapshot.size),
        snapshot.consistency
    )
}

const HEADER: [&str; 8] = [
    "ID",
    "VOLUME",
    "TIME",
    "SIZE",
    "CONSISTENCY",
    "TRIGGER",
    "SERIES",
    "CLUSTER",
];
const FIELDS: [&str; 8] = [
    "ID",
    "Volume",
    "Time",
    "Size",
    "Consistency",
    "Trigger",
    "Series",
    "Cluster",
];

/// Runs `peer volume snapshots`.
pub async fn snapshots(
    args: &Snapshots,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let snapshots =
        fetch_snapshots(args.repo.name.as_deref(), args.volume.as_deref(), client).await?;
    if let Some(volume) = &args.volume
        && snapshots.is_empty()
    {
        console.note(&format!(
            "{volume} has no snapshot. To see those of all volumes, omit its name."
        ));
    }

    let mut rows = Vec::new();
    for snapshot in snapshots {
        let id = if args.list.no_trunc {
            snapshot.id
        } else {
            short_id(&snapshot)
        };
        let volume = if snapshot.volume.is_empty() {
            "(cluster)".to_owned()
        } else {
            snapshot.volume
        };
        let cluster = if snapshot.other_cluster.is_empty() {
            "(this)".to_owned()
        } else {
            snapshot.other_cluster
        };

        let cells = vec![
            id.clone(),
            volume,
            format_time(&snapshot.time),
            format_size(snapshot.size),
            snapshot.consistency,
            snapshot.trigger,
            format_time(&snapshot.series),
            cluster,
        ];
        rows.push(Row::new(id, &FIELDS, cells));
    }

    list::print_rows(&args.list, &HEADER, rows, console)
}

async fn fetch_snapshots(
    repo: Option<&str>,
    volume: Option<&str>,
    client: &Client,
) -> Result<Vec<BackupSnapshot>, CliError> {
    let path = with_optional_query("/peer/snapshots", &[("repo", repo), ("volume", volume)]);
    Ok(client.get_with_timeout(&path, None, IDLE_TIMEOUT).await?)
}
