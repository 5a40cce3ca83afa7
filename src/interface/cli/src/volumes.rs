//! `peer volume`: commands that show where the data of services is, and that move or copy it.

use super::client::{ApiError, Client, ResponseStream, parse_response, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::inspect::{InspectFormat, print_objects};
use super::list::{self, ListArgs, Row};
use super::transfer::{
    IDLE_TIMEOUT, ProgressLines, StatusLine, Upload, next_part, reported_failure,
};
use super::units::capitalize;
use crate::backups;
use crate::backups::repositories;
use crate::backups::repositories::RepoCommand;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use peer_api_types::{
    EXPORT_COMPLETE, EXPORT_RESULT_TRAILER, TransferStage, UpdateResponse, Volume, VolumeList,
    VolumeMove, VolumeProgress, percent_encode,
};
use peer_model::units::format_size;
use peer_model::volumes::names::directory_volume;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

/// How long an export may take to start. The agent first waits for the volume's tasks to stop.
const EXPORT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long the checks of all moves of a drain may take. They measure each volume.
const PLAN_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const OUTDATED_COPY_NOTE: &str =
    "The previous node keeps an outdated copy. List the copies with: peer volume ls";

/// Manage the volumes of services
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes of services, and the nodes that have their data
    Ls(Ls),
    /// Display detailed information on one or more volumes
    Inspect(Inspect),
    Move(Move),
    Release(Release),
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
  peer volume ls --format '{{.Name}} {{.Node}}'";

/// Converts an argument to a volume's name. A path stands for the name of its host directory.
pub(crate) fn parse_volume(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("expected the name of a volume, or the path of a host directory");
    }
    if !text.starts_with('/') {
        return Ok(text.to_owned());
    }

    directory_volume(text)
        .ok_or("this path is no volume: it belongs to the machine, or is too long")
}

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
  peer volume move --replace data node1   move it back, over the copy that node1 has kept
  peer volume move --no-copy data node1   use the copy that node1 already has";

/// Move a volume and its task to another node
///
/// Where possible, the task keeps running during a first copy, and stops only for the files that have
/// changed. The other bound volumes of the same task move too. If the move fails or is interrupted,
/// the task starts again on its old node. That node keeps its copy.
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

const RELEASE_EXAMPLES: &str = "\
Examples:
  peer volume release data                the volume's node is lost, and so is the data";

/// Let a volume's task start on another node, without its data
///
/// The task gets an empty volume. No data is deleted. The command fails if the volume's node has
/// the data and is not drained, or if another node has a copy on which the task could start.
#[derive(Debug, Args)]
#[command(after_help = RELEASE_EXAMPLES)]
pub struct Release {
    /// Name of a volume, or path of a host directory
    #[arg(value_name = "VOLUME", required = true, value_parser = parse_volume)]
    volumes: Vec<String>,
    /// Release the volume even if its node is available or another node has a copy
    #[arg(short, long)]
    force: bool,
}

const EXPORT_EXAMPLES: &str = "\
Examples:
  peer volume export -o data.tar data
  peer volume export data | gzip > data.tar.gz";

/// Write the content of a volume as a tar archive
///
/// The volume's task is stopped during the export, so that the files are consistent.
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
        VolumeCommand::Release(args) => release(&args, client, console).await,
        VolumeCommand::Export(args) => export(&args, client, console).await,
        VolumeCommand::Import(args) => import(&args, client, console).await,
        VolumeCommand::Repo(command) => repositories::run(&command, client, console).await,
        VolumeCommand::Backup(args) => backups::backup(&args, client, console).await,
        VolumeCommand::Snapshots(args) => backups::snapshots(&args, client, console).await,
        VolumeCommand::Restore(args) => backups::restore(&args, client, console).await,
    }
}

pub(crate) fn volume_path(volume: &str) -> String {
    format!("/peer/volumes/{}", percent_encode(volume))
}

/// Returns the path of a request about one volume.
pub fn action_path(volume: &str, action: &str, parameters: &[(&str, &str)]) -> String {
    with_query(&format!("{}/{action}", volume_path(volume)), parameters)
}

/// Returns a boolean as the value of a query parameter.
pub fn flag(is_set: bool) -> &'static str {
    if is_set { "1" } else { "0" }
}

const HEADER: [&str; 5] = ["NAME", "NODE", "STATE", "SERVICES", "OTHER COPIES"];
const FIELDS: [&str; 5] = ["Name", "Node", "State", "Services", "OtherCopies"];

async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let VolumeList {
        volumes,
        unreachable,
    } = client.get("/peer/volumes").await?;
    let rows = volumes.iter().map(row).collect();
    list::print_rows(&args.list, &HEADER, rows, console)?;

    if !unreachable.is_empty() {
        console.warn(&format!(
            "copies on these nodes are not listed, because they did not respond: {}",
            unreachable.join(", ")
        ));
    }

    Ok(())
}

fn row(volume: &Volume) -> Row {
    let mut others = Vec::new();
    for copy in &volume.copies {
        if copy.node_id != volume.node_id {
            let suffix = if copy.incomplete { " (incomplete)" } else { "" };
            others.push(format!("{}{suffix}", copy.hostname));
        }
    }

    let mut state = capitalize(volume.state.as_str());
    if !volume.activity.is_empty() {
        state.push_str(&format!(" (being {})", volume.activity));
    }

    let cells = vec![
        volume.name.clone(),
        volume.hostname.clone(),
        state,
        volume.services.join(", "),
        others.join(", "),
    ];
    Row::new(volume.name.clone(), &FIELDS, cells)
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

async fn release(args: &Release, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for volume in &args.volumes {
        let path = action_path(volume, "release", &[("force", flag(args.force))]);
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

async fn move_volume(args: &Move, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let parameters = [
        ("node", args.node.as_str()),
        ("replace", flag(args.replace)),
        ("no-copy", flag(args.no_copy)),
    ];
    let path = action_path(&args.volume, "move", &parameters);
    transfer(&path, None, client, console).await?;

    if !args.no_copy {
        console.note(OUTDATED_COPY_NOTE);
    }
    console.line(&args.volume)
}

/// Binds a volume to the copy that a node already has.
pub async fn bind(
    volume: &str,
    node_id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let parameters = [("node", node_id), ("no-copy", flag(true))];
    let path = action_path(volume, "move", &parameters);
    transfer(&path, None, client, console).await
}

/// Returns the volumes that are bound to the node with this id.
pub async fn bound_to(node_id: &str, client: &Client) -> Result<Vec<Volume>, CliError> {
    let list: VolumeList = client
        .get(&with_query("/peer/volumes", &[("node", node_id)]))
        .await?;
    Ok(list.volumes)
}

/// Moves every volume that is bound to a node. The agent first selects and checks the destinations
/// of all of them, so a volume that cannot move stops no task.
pub async fn move_all(
    node_id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = format!("/peer/nodes/{}/volume-moves", percent_encode(node_id));
    let moves: Vec<VolumeMove> = client.get_with_timeout(&path, None, PLAN_TIMEOUT).await?;

    for planned in &moves {
        let parameters = [("from", node_id), ("node", planned.node_id.as_str())];
        let path = action_path(&planned.volume, "move", &parameters);
        transfer(&path, None, client, console).await?;
    }

    if !moves.is_empty() {
        console.note(OUTDATED_COPY_NOTE);
    }
    Ok(())
}

async fn import(args: &Import, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let input = if args.file == Path::new("-") {
        duplicate(std::io::stdin())
    } else {
        File::open(&args.file).await
    };
    let input = input
        .map_err(|error| CliError::new(format!("cannot read {}: {error}", args.file.display())))?;

    let metadata = input.metadata().await.ok();
    if metadata.as_ref().is_some_and(|metadata| metadata.is_dir()) {
        return Err(CliError::usage(format!(
            "{} is a directory, not a tar archive",
            args.file.display()
        ))
        .hint(format!(
            "import its content with: tar -C DIRECTORY -cf - . | peer volume import {} -",
            args.volume
        )));
    }

    // The size of a pipe's content is unknown.
    let file = metadata.filter(|metadata| metadata.is_file());
    let size = file.map_or(0, |metadata| metadata.len()).to_string();

    let parameters = [
        ("node", args.node.as_deref().unwrap_or_default()),
        ("size", size.as_str()),
        ("replace", flag(args.replace)),
    ];
    let path = action_path(&args.volume, "import", &parameters);
    transfer(&path, Some(Upload::new(input)), client, console).await?;

    console.line(&args.volume)
}

/// Opens a standard stream as an asynchronous file.
fn duplicate(stream: impl AsFd) -> std::io::Result<File> {
    Ok(File::from_std(stream.as_fd().try_clone_to_owned()?.into()))
}

/// Requests a move or an import, prints its progress, and returns its result.
pub async fn transfer(
    path: &str,
    archive: Option<Upload>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let response = client
        .post_stream(path, archive, IDLE_TIMEOUT)
        .await
        .map_err(ApiError::for_single_attempt)?;
    let mut lines = ProgressLines::new(response);
    let mut status = StatusLine::new();
    let mut pass_starts = BTreeMap::new();

    loop {
        let line = match lines.next().await {
            Ok(line) => line,
            Err(error) => {
                status.clear(console);
                return Err(error.into_outcome_unknown().hint(
                    "see where the volume is bound with: peer volume ls; it is safe to repeat the \
                     command",
                ));
            }
        };

        let VolumeProgress {
            stage,
            volume,
            hostname,
            bytes,
            warning,
            error,
        } = parse_response(&line)?;
        let size = format_size(bytes);
        let pass_start = pass_starts
            .entry(volume.clone())
            .or_insert_with(Instant::now);
        let seconds = pass_start.elapsed().as_secs_f64();

        if let Some(warning) = warning {
            console.warn(&format!("{volume}: {warning}"));
        }

        match stage {
            TransferStage::Loading => status.update(
                &format!("{volume}: loading the dump in a new instance: {size} so far"),
                console,
            ),
            TransferStage::Stopping => {
                console.note_once(&format!("{volume}: stopping the tasks that use it"))
            }
            TransferStage::Copying if bytes == 0 => *pass_start = Instant::now(),
            TransferStage::Copying => status.update(
                &format!("{volume}: copying to {hostname}: {size} so far"),
                console,
            ),
            TransferStage::PreCopied => {
                *pass_start = Instant::now();
                status.clear(console);
                console.note(&format!(
                    "{volume}: copied {size} to {hostname} in advance, in {seconds:.1} s"
                ));
            }
            TransferStage::Copied => {
                status.clear(console);
                console.note(&format!(
                    "{volume}: copied {size} to {hostname} in {seconds:.1} s"
                ));
            }
            TransferStage::Replacing => {
                console.note_once(&format!("{volume}: replacing the data on {hostname}"))
            }
            TransferStage::Done => {
                console.note(&format!("{volume}: bound to {hostname}"));
                return Ok(());
            }
            TransferStage::Failed => {
                status.clear(console);
                return Err(reported_failure(&volume, &error.unwrap_or_default()));
            }
            TransferStage::Planned | TransferStage::Other(_) => {}
        }
    }
}

async fn export(args: &Export, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let source = ExportSource {
        volume: &args.volume,
        request_path: action_path(
            &args.volume,
            "export",
            &[("live", flag(args.live)), ("trailer", "1")],
        ),
    };
    save(&source, args.output.as_deref(), client, console).await
}

/// A POST request whose response is the data of a volume.
pub struct ExportSource<'a> {
    /// The volume's name, for messages.
    pub volume: &'a str,
    /// The path and the query of the request, which must have `trailer=1`.
    pub request_path: String,
}

/// Writes the data to the file `output`, or else to standard output.
pub async fn save(
    source: &ExportSource<'_>,
    output: Option<&Path>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if let Some(path) = output {
        return export_to_file(source, path, client, console).await;
    }

    if std::io::stdout().is_terminal() {
        return Err(CliError::usage("cannot write the data to a terminal")
            .hint("use --output FILE, or a pipe"));
    }

    let mut stdout = duplicate(std::io::stdout())
        .map_err(|error| CliError::new(format!("cannot write to standard output: {error}")))?;
    download(source, &mut stdout, client, console).await
}

/// Writes the archive to `PATH.partial`, and renames that to `path` once it is complete. A failed
/// export must not replace an earlier backup.
async fn export_to_file(
    source: &ExportSource<'_>,
    path: &Path,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let metadata = tokio::fs::metadata(path).await;
    if metadata.is_ok_and(|metadata| !metadata.is_file()) {
        return Err(
            CliError::usage(format!("--output {}: not a regular file", path.display()))
                .hint("redirect standard output instead"),
        );
    }

    let mut partial = path.as_os_str().to_owned();
    partial.push(".partial");
    let write_error = |error| CliError::new(format!("cannot write {}: {error}", path.display()));

    // The file exists only if an earlier export was killed.
    let _ = tokio::fs::remove_file(&partial).await;
    let mut file = tokio::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)
        .await
        .map_err(write_error)?;

    let saving = async {
        download(source, &mut file, client, console).await?;
        file.sync_all().await.map_err(write_error)?;
        tokio::fs::rename(&partial, path).await.map_err(write_error)
    };
    let result = saving.await;
    if result.is_err() {
        // The export's own error is the one to report.
        let _ = tokio::fs::remove_file(&partial).await;
    }

    result
}

/// Requests the volume's archive, and writes it to `out`.
async fn download(
    source: &ExportSource<'_>,
    out: &mut File,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let volume = source.volume;
    let mut response = client
        .post_stream(&source.request_path, None, EXPORT_START_TIMEOUT)
        .await?;

    let mut status = StatusLine::new();
    let copied = copy_archive(volume, &mut response, out, &mut status, console).await;
    status.clear(console);

    let bytes = copied?;
    console.note(&format!("{volume}: exported {}", format_size(bytes)));
    Ok(())
}

/// Copies the body of `response` to `out`, and returns its size in bytes.
async fn copy_archive(
    volume: &str,
    response: &mut ResponseStream,
    out: &mut File,
    status: &mut StatusLine,
    console: &mut Console,
) -> Result<u64, CliError> {
    let write_error = |error| CliError::new(format!("cannot write the archive: {error}"));

    let mut bytes = 0;
    loop {
        let part = next_part(response)
            .await
            .map_err(|error| incomplete(volume, error))?;
        let Some(part) = part else { break };

        out.write_all(&part).await.map_err(write_error)?;
        bytes += part.len() as u64;
        if status.is_terminal {
            status.update(
                &format!("{volume}: exporting: {}", format_size(bytes)),
                console,
            );
        }
    }

    out.flush().await.map_err(write_error)?;
    match response.trailer(EXPORT_RESULT_TRAILER).as_deref() {
        Some(EXPORT_COMPLETE) => Ok(bytes),
        Some(reason) => Err(incomplete(volume, peer_model::problem::printable(reason))),
        None => Err(incomplete(volume, "the agent did not confirm its end")),
    }
}

fn incomplete(volume: &str, reason: impl std::fmt::Display) -> CliError {
    CliError::new(format!("the archive of {volume} is incomplete: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, HANG_UP, console, json_lines_response};
    use peer_api_types::{ErrorBody, ErrorCode};
    use serde_json::{Value, json};

    /// Returns the exit status of a move that gets this response.
    async fn exit_status(status: u16, lines: &[Value]) -> u8 {
        let body = json_lines_response(lines);
        let agent = FakeAgent::start(move |_| (status, body.clone()));
        let (mut console, _, _) = console(false);

        let path = "/peer/volumes/data/move";
        let result = transfer(path, None, &agent.client(), &mut console).await;
        result.unwrap_err().code()
    }

    #[tokio::test]
    async fn move_exits_with_5_if_outcome_of_step_is_unknown() {
        let failed = |code| json!({ "Stage": "failed", "Error": ErrorBody::new(code, "text") });

        assert_eq!(
            exit_status(200, &[failed(ErrorCode::OutcomeUnknown)]).await,
            5
        );
        assert_eq!(exit_status(200, &[failed(ErrorCode::NoQuorum)]).await, 1);
    }

    #[tokio::test]
    async fn move_exits_with_5_if_connection_ends_without_result() {
        assert_eq!(exit_status(HANG_UP, &[]).await, 5);
        assert_eq!(exit_status(200, &[json!({ "Stage": "stopping" })]).await, 5);
    }
}
