//! `peer volume`: commands that show where the data of services is, and that move or copy it.

mod archives;
mod moves;
mod table;

pub use moves::{bind, bound_to, fail_over_from, move_all};

use crate::backups;
use crate::backups::repositories::{self, RepoCommand};
use crate::client::{Client, query_flag};
use crate::console::Console;
use crate::deletion::Scope;
use crate::error::{CliError, combine_errors};
use crate::inspect::{InspectFormat, print_objects};
use crate::list::ListArgs;
use crate::transfer::volumes::{action_path, parse_volume, volume_path};
use archives::{export, import};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use moves::{fail_over, move_volume};
use peer_api_types::{UpdateResponse, Volume};
use std::collections::BTreeSet;
use std::path::PathBuf;
use table::ls;

/// Manage the volumes of services
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes of services, and the nodes that have their data
    Ls(Ls),
    /// Display detailed information on one or more volumes
    Inspect(Inspect),
    Move(Move),
    Failover(Failover),
    Release(Release),
    Rm(Rm),
    Export(Export),
    Import(Import),
    #[command(subcommand)]
    Repo(RepoCommand),
    Backup(backups::Backup),
    Snapshots(backups::Snapshots),
    Restore(backups::Restore),
}

const LS_EXAMPLES: &str = "\
Examples:
  peer volume ls
  peer volume ls --format '{{.Name}} {{.Node}}'
  peer volume ls --format '{{.Name}} {{.Standby}} {{.Lag}}'";

/// Arguments of `peer volume ls`.
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = LS_EXAMPLES)]
pub struct Ls {
    #[command(flatten)]
    list: ListArgs,
}

const INSPECT_EXAMPLES: &str = "\
Examples:
  peer volume inspect data
  peer volume inspect --format '{{.Hostname}}' data";

/// Arguments of `peer volume inspect`.
#[derive(Debug, Args)]
#[command(after_help = INSPECT_EXAMPLES)]
pub struct Inspect {
    /// Name of a volume, or path of a host directory
    #[arg(value_name = "VOLUME", required = true, value_parser = parse_volume)]
    volumes: Vec<String>,
    /// Output format: json, or a Go template (e.g. '{{.Hostname}}')
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

const MOVE_EXAMPLES: &str = "\
Examples:
  peer volume move data node3
  peer volume move --replace data node1   overwrite other data of that name on node1
  peer volume move --no-copy data node1   use the copy that node1 already has";

/// Move a volume and its task to another node
///
/// Where possible, the task keeps running during a first copy, and stops only for the files that have
/// changed. The other bound volumes of the same task move too. If the move fails or is interrupted,
/// the task starts again on its old node. That node keeps its copy, which a later move back
/// replaces once the new one is complete. A volume with a standby moves
/// as in `peer volume failover`.
#[derive(Debug, Args)]
#[command(visible_alias = "mv", after_help = MOVE_EXAMPLES)]
pub struct Move {
    /// Name of the volume, or path of the host directory
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: String,
    /// Hostname or ID of the destination
    #[arg(value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    node: String,
    /// Overwrite a volume of the same name on the destination
    #[arg(long)]
    replace: bool,
    /// Use the copy that the destination already has; the volume's current node may be down
    #[arg(long, conflicts_with = "replace")]
    no_copy: bool,
}

const FAILOVER_EXAMPLES: &str = "\
Examples:
  peer volume failover data               its node is up, so nothing is lost
  peer volume failover --force data       its node is lost, and is switched off";

/// Continue a volume's task on the volume's standby
///
/// A service with the label peer.standby keeps a copy of its volumes on another node. If the
/// volume's node is up, the task stops, the standby receives the rest, and nothing is lost.
/// Otherwise the command prints the age of the standby, and needs --force. Switch off the lost node
/// first, because a task that is only cut off may keep writing. The other volumes of the same task
/// fail over too, and peer then builds a new standby.
#[derive(Debug, Args)]
#[command(after_help = FAILOVER_EXAMPLES)]
pub struct Failover {
    /// Name of the volume
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: String,
    /// Hostname or ID of the destination (default: the standby's node)
    #[arg(value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Fail over although the volume's node is lost, and give up the writes that the standby lacks
    #[arg(short, long)]
    force: bool,
}

const RELEASE_EXAMPLES: &str = "\
Examples:
  peer volume release data                the volume's node is lost, and so is the data";

/// Let a volume's task start on another node, without its data
///
/// The task gets an empty volume. No data is deleted. The command fails if the volume's node has
/// the data and is not drained, if the volume has a standby, or if another node has a copy on which
/// the task could start.
#[derive(Debug, Args)]
#[command(after_help = RELEASE_EXAMPLES)]
pub struct Release {
    /// Name of a volume, or path of a host directory
    #[arg(value_name = "VOLUME", required = true, value_parser = parse_volume)]
    volumes: Vec<String>,
    /// Release the volume even if its node is available, or another node has a standby or a copy
    #[arg(short, long)]
    force: bool,
}

const RM_EXAMPLES: &str = "\
Examples:
  peer volume rm shop_db
  peer volume rm --yes shop_db shop_uploads";

/// Delete volumes from all nodes
///
/// The command lists the copies, asks for a confirmation, and waits until they are deleted. A node
/// that is down deletes its copy when it returns. No service may mount the volume. Its backups stay.
#[derive(Debug, Args)]
#[command(visible_alias = "remove", after_help = RM_EXAMPLES)]
pub struct Rm {
    /// Name of a volume
    #[arg(value_name = "VOLUME", required = true, value_parser = parse_volume)]
    volumes: Vec<String>,
    /// Do not ask for a confirmation
    #[arg(short, long)]
    yes: bool,
}

const EXPORT_EXAMPLES: &str = "\
Examples:
  peer volume export -o data.tar data
  peer volume export data | gzip > data.tar.gz";

/// Write the content of a volume as a tar archive
///
/// The volume's task is stopped during the export, so that the files are consistent. For a volume
/// with a standby, --live is consistent too, because it reads a snapshot.
#[derive(Debug, Args)]
#[command(after_help = EXPORT_EXAMPLES)]
pub struct Export {
    /// Name of the volume, or path of the host directory
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: String,
    /// Write to a file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Keep the task running; files that change during the export can be inconsistent
    #[arg(long)]
    live: bool,
}

const IMPORT_EXAMPLES: &str = "\
Examples:
  peer volume import --node node2 data data.tar            fill it before the first deploy
  zcat data.tar.gz | peer volume import --replace data -   restore a backup";

/// Create a volume from a tar archive, and bind it to a node
///
/// The volume's task is stopped during the import. Existing data is replaced only after the whole
/// archive has arrived.
#[derive(Debug, Args)]
#[command(after_help = IMPORT_EXAMPLES)]
pub struct Import {
    /// Name of the volume, or path of the host directory
    #[arg(value_name = "VOLUME", value_parser = parse_volume)]
    volume: String,
    /// An uncompressed tar archive, or - for standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    /// Hostname or ID of the destination (default: the volume's node, or else this node)
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Replace the volume's current data
    #[arg(long)]
    replace: bool,
}

/// Runs a `peer volume` command.
pub async fn run(
    command: VolumeCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        VolumeCommand::Ls(args) => ls(&args, client, console).await,
        VolumeCommand::Inspect(args) => inspect(&args, client, console).await,
        VolumeCommand::Move(args) => move_volume(&args, client, console).await,
        VolumeCommand::Failover(args) => fail_over(&args, client, console).await,
        VolumeCommand::Release(args) => unbind(&args, client, console).await,
        VolumeCommand::Rm(args) => rm(&args, client, console).await,
        VolumeCommand::Export(args) => export(&args, client, console).await,
        VolumeCommand::Import(args) => import(&args, client, console).await,
        VolumeCommand::Repo(command) => repositories::run(&command, client, console).await,
        VolumeCommand::Backup(args) => backups::backup(&args, client, console).await,
        VolumeCommand::Snapshots(args) => backups::snapshots(&args, client, console).await,
        VolumeCommand::Restore(args) => backups::restore(&args, client, console).await,
    }
}

async fn inspect(args: &Inspect, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut bodies = Vec::new();
    let mut errors = Vec::new();
    for volume in &args.volumes {
        match client.get_text(&volume_path(volume)).await {
            Ok(body) => bodies.push(body),
            Err(error) if error.is_not_found() => errors.push(error.into()),
            Err(error) => return Err(error.into()),
        }
    }

    let format = InspectFormat::from_flag(args.format.as_deref());
    print_objects::<Volume>(&bodies, format, console)?;

    combine_errors(errors)
}

async fn unbind(args: &Release, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for volume in &args.volumes {
        let path = action_path(volume, "release", &[("force", query_flag(args.force))]);
        match client.post_empty::<UpdateResponse>(&path).await {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(volume)?;
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

async fn rm(args: &Rm, client: &Client, console: &mut Console) -> Result<(), CliError> {
    Scope::Volumes(&args.volumes)
        .confirm(args.yes, client, console)
        .await?;

    let mut started = Vec::new();
    let mut errors = Vec::new();
    for volume in BTreeSet::from_iter(&args.volumes) {
        match client.delete::<UpdateResponse>(&volume_path(volume)).await {
            Ok(_) => started.push(volume.clone()),
            Err(error) => errors.push(error.into()),
        }
    }

    for volume in &started {
        let scope = Scope::Volumes(std::slice::from_ref(volume));
        match scope.wait(client).await {
            Ok(()) => console.line(volume)?,
            Err(error) => errors.push(error.about(volume)),
        }
    }
    combine_errors(errors)
}

#[cfg(test)]
mod tests {
    use super::moves::OUTDATED_COPY_NOTE;
    use crate::testing::{FakeAgent, json_lines_response, run_command};
    use serde_json::{Value, json};

    fn progress(stage: &str, volume: &str) -> Value {
        json!({ "Stage": stage, "Volume": volume, "Hostname": "node2" })
    }

    fn reporting(lines: &[Value]) -> FakeAgent {
        let body = json_lines_response(lines);
        FakeAgent::start(move |_| (200, body.clone()))
    }

    #[tokio::test]
    async fn ls_shows_standby_lag_and_kept_copies() {
        let copy = |node, kept| json!({ "NodeID": node, "Hostname": node, "Kept": kept });
        let list = json!({ "Volumes": [
            {
                "Name": "current",
                "NodeID": "a",
                "Standby": { "Hostname": "b", "State": "current", "Lag": 1_200_000_000_u64 },
                "Copies": [copy("a", false), copy("a", true), copy("c", false)],
            },
            { "Name": "new", "Standby": { "Hostname": "b", "State": "copying", "Lag": null } },
            { "Name": "alone", "Standby": { "State": "missing" } },
            { "Name": "plain", "Standby": null },
        ]});
        let agent = FakeAgent::start(move |_| (200, list.clone()));

        let command = "volume ls --format {{.Name}}|{{.Standby}}|{{.Lag}}|{{.OtherCopies}}";
        let output = run_command(command, &agent).await;

        assert_eq!(
            Vec::from_iter(output.out.lines()),
            [
                "current|b|2s|a (kept), c",
                "new|b (copying)||",
                "alone|(missing)||",
                "plain|||"
            ]
        );
    }

    #[tokio::test]
    async fn forced_failover_prints_lost_writes() {
        let mut promoted = progress("promoted", "data");
        promoted["Warning"] = json!("the copy was 3s old");
        let agent = reporting(&[promoted, progress("done", "data")]);

        let output = run_command("volume failover --force data node2", &agent).await;

        assert_eq!(output.out, "data\n");
        assert!(output.err.contains("data: the copy was 3s old"));
        assert!(output.err.contains("promoted the standby on node2"));
        assert_eq!(
            agent.requests(),
            ["POST /peer/volumes/data/failover?node=node2&force=1"]
        );
    }

    #[tokio::test]
    async fn move_mentions_outdated_copy_only_for_volume_without_standby() {
        for (other_stage, is_mentioned) in [("promoted", false), ("copied", true)] {
            let agent = reporting(&[
                progress("synchronizing", "data"),
                progress(other_stage, "wal"),
                progress("promoted", "data"),
                progress("done", "data"),
            ]);

            let output = run_command("volume move data node2", &agent).await;

            assert_eq!(output.err.contains(OUTDATED_COPY_NOTE), is_mentioned);
        }
    }
}
