//! `peer volume restore`.
//!
//! The agent first *plans* the restore: it selects one snapshot for each volume. A second request
//! then restores those snapshots. A volume is *lost* if its node is unavailable or its data is
//! missing.

use super::{RepoFlag, describe, fetch_snapshots};
use crate::client::{Client, query_flag, with_optional_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::transfer::IDLE_TIMEOUT;
use crate::transfer::volumes::{ExportSource, parse_volume, save, transfer};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use peer_api_types::{BackupSnapshot, Repo, RestorePlan, Volume, VolumeList, VolumeState};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const RESTORE_EXAMPLES: &str = "\
Examples:
  peer volume restore data                                its node is lost
  peer volume restore --all                               every lost volume
  peer volume restore --replace --snapshot 4f1c09ab data  return to an earlier state
  peer volume restore --to data-copy data                 try a backup beside the volume";

/// Bring a volume back from a backup
///
/// If the volume's node is lost, the volume and the other volumes of its task are restored on
/// another node, and the task starts there. Existing data is replaced only after the whole backup
/// has arrived. A dump is first loaded into a new instance of its service, with the command in the
/// label peer.backup.restore-command.
#[derive(Debug, Args)]
#[command(after_help = RESTORE_EXAMPLES)]
pub struct Restore {
    /// Name of a volume; several volumes are restored together, on one node
    #[arg(value_name = "VOLUME", required_unless_present = "all", value_parser = parse_volume)]
    volumes: Vec<String>,
    /// Restore every volume whose node is unavailable or whose data is missing
    #[arg(long, conflicts_with_all = ["volumes", "snapshot", "to", "output"])]
    all: bool,
    #[command(flatten)]
    repo: RepoFlag,
    /// ID of a snapshot of the first volume (default: this cluster's newest)
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    snapshot: Option<String>,
    /// Hostname or ID of the destination (default: the volume's node, or else a suitable one)
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Replace the volume's current data, or a copy on the destination
    #[arg(long)]
    replace: bool,
    /// Restore into a volume with another name
    #[arg(long, value_name = "NEW_VOLUME", value_parser = parse_volume)]
    to: Option<String>,
    /// Write the tar archive or the dump to a file, or to standard output, and change no volume
    #[arg(short, long, value_name = "FILE|-", conflicts_with_all = ["node", "replace", "to"])]
    output: Option<PathBuf>,
}

impl Restore {
    /// Returns true if the data does not go into the volume that it came from.
    fn is_copy(&self) -> bool {
        self.to.is_some() || self.output.is_some()
    }
}

/// Runs `peer volume restore`.
pub async fn restore(
    args: &Restore,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if args.all {
        return restore_lost(args, client, console).await;
    }

    let volumes = args.volumes.join(",");
    if args.is_copy() && volumes.contains(',') {
        return Err(CliError::usage("--to and --output take only one volume"));
    }

    let snapshots = plan(args, &volumes, client, console).await?;
    match &args.output {
        Some(output) => write_file(output, &snapshots, client, console).await,
        None => write_volumes(args, &snapshots, client, console).await,
    }
}

/// Selects and prints the snapshots for `volumes`, whose names are separated by commas. A restore
/// in place also includes their lost *companions*: the other volumes of the same tasks.
async fn plan(
    args: &Restore,
    volumes: &str,
    client: &Client,
    console: &mut Console,
) -> Result<Vec<BackupSnapshot>, CliError> {
    let parameters = [
        ("volumes", Some(volumes)),
        ("repo", args.repo.name.as_deref()),
        (
            "snapshot",
            args.snapshot.as_deref().filter(|id| *id != "latest"),
        ),
        ("companions", Some(query_flag(!args.is_copy()))),
    ];
    let path = with_optional_query("/peer/restore-plan", &parameters);
    let plan: RestorePlan = client.get_with_timeout(&path, None, IDLE_TIMEOUT).await?;

    for snapshot in &plan.snapshots {
        console.note(&format!(
            "{}: using {}",
            snapshot.volume,
            describe(snapshot)
        ));
    }
    for warning in &plan.warnings {
        console.warn(warning);
    }
    Ok(plan.snapshots)
}

/// Restores `snapshots` into their volumes, or into `--to`, and prints the names of the volumes.
async fn write_volumes(
    args: &Restore,
    snapshots: &[BackupSnapshot],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut names = Vec::new();
    let mut pairs = Vec::new();
    for snapshot in snapshots {
        let name = args.to.as_deref().unwrap_or(&snapshot.volume);
        names.push(name);
        pairs.push(format!("{name}:{}", snapshot.id));
    }

    let pairs = pairs.join(",");
    let parameters = [
        ("volumes", Some(pairs.as_str())),
        ("repo", snapshots.first().map(|first| first.repo.as_str())),
        ("node", args.node.as_deref()),
        ("replace", Some(query_flag(args.replace))),
    ];
    transfer(
        &with_optional_query("/peer/restore", &parameters),
        None,
        client,
        console,
    )
    .await?;

    console.line(&names.join("\n"))
}

/// Writes the only one of `snapshots` to the file `output`, or to standard output for `-`.
async fn write_file(
    output: &Path,
    snapshots: &[BackupSnapshot],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let [snapshot] = snapshots else {
        return Err(CliError::new(format!(
            "--output needs one snapshot, but the agent selected {}",
            snapshots.len()
        )));
    };

    // With `trailer`, the agent reports a failure during the download in an HTTP trailer.
    let path = format!("/peer/snapshots/{}/export", snapshot.id);
    let source = ExportSource {
        volume: &snapshot.volume,
        request_path: with_optional_query(
            &path,
            &[("repo", Some(&snapshot.repo)), ("trailer", Some("1"))],
        ),
    };
    let file = Some(output).filter(|path| *path != Path::new("-"));
    save(&source, file, client, console).await
}

/// Restores each lost volume. One failure does not stop the others.
async fn restore_lost(
    args: &Restore,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // A node that has just failed is marked as down while the agent waits for its response. Only a
    // second list then shows its volumes as unavailable.
    let mut list: VolumeList = client.get("/peer/volumes").await?;
    if !list.unreachable.is_empty() {
        list = client.get("/peer/volumes").await?;
    }

    let mut lost = BTreeSet::new();
    let mut errors = Vec::new();
    for Volume {
        name,
        state,
        hostname,
        ..
    } in &list.volumes
    {
        if matches!(state, VolumeState::Unavailable | VolumeState::Missing) {
            lost.insert(name.clone());
        } else if list.unreachable.contains(hostname) {
            let message = format!("{name}: {hostname} does not respond, but is not down yet");
            errors.push(CliError::new(message).hint("repeat the command in a minute"));
        }
    }

    if lost.is_empty() && errors.is_empty() {
        console.note("No volume is lost. To restore a volume anyway, name it.");
    }

    while let Some(name) = lost.pop_first() {
        let snapshots = match plan(args, &name, client, console).await {
            Ok(snapshots) => snapshots,
            Err(error) => {
                errors.push(error.about(&name));
                continue;
            }
        };

        // The plan also covers the other lost volumes of the same task.
        for snapshot in &snapshots {
            lost.remove(&snapshot.volume);
        }
        if let Err(error) = write_volumes(args, &snapshots, client, console).await {
            errors.push(error);
        }
    }

    // This reads every repository. It comes last, so that an unreachable one delays no restore.
    if let Err(error) = report_unknown_volumes(&list.volumes, client, console).await {
        errors.push(error);
    }

    combine_errors(errors)
}

/// Warns about the volumes that have backups, but are not among the `known` ones. A cluster that
/// was restored from its own backup lacks the volumes that were created after that backup.
async fn report_unknown_volumes(
    known: &[Volume],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let known: BTreeSet<&String> = known.iter().map(|volume| &volume.name).collect();

    // Only an administrator may list the repositories, or restore a volume that no stack has.
    let repositories = match client.get::<Vec<Repo>>("/peer/repos").await {
        Err(error) if error.is_forbidden() => Vec::new(),
        listed => listed?,
    };

    for Repo { name, .. } in repositories {
        let Ok(snapshots) = fetch_snapshots(Some(&name), None, client).await else {
            console.warn(&format!(
                "cannot list the snapshots in {name}; for the reason, run \
                 `peer volume snapshots --repo {name}`"
            ));
            continue;
        };

        let unknown: BTreeSet<String> = snapshots
            .into_iter()
            // Other clusters may share the repository. Only this cluster's snapshots count.
            .filter(|snapshot| snapshot.other_cluster.is_empty())
            .map(|snapshot| snapshot.volume)
            .filter(|volume| !volume.is_empty() && !known.contains(volume))
            .collect();
        if !unknown.is_empty() {
            console.warn(&format!(
                "{name} also has backups of {}, which the cluster does not use; to restore one, \
                 name it",
                Vec::from_iter(unknown).join(", ")
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::{FakeAgent, json_lines_response, run_command};
    use serde_json::json;

    /// Starts an agent with the lost volume `data`, whose plan has this many snapshots. It cannot
    /// list its repositories.
    fn agent(snapshots: usize) -> FakeAgent {
        FakeAgent::start(
            move |request| match request.path.split('?').next().unwrap() {
                "/peer/volumes" => (
                    200,
                    json!({"Volumes": [{"Name": "data", "State": "missing"}]}),
                ),
                "/peer/restore-plan" => (
                    200,
                    json!({"Snapshots": vec![json!({"Volume": "data"}); snapshots]}),
                ),
                "/peer/restore" => (200, json_lines_response(&[json!({"Stage": "done"})])),
                _ => (500, json!({"message": "broken"})),
            },
        )
    }

    #[tokio::test]
    async fn restore_all_restores_even_if_repositories_cannot_be_listed() {
        let output = run_command("volume restore --all", &agent(1)).await;

        assert_eq!(output.out, "data\n");
        assert!(output.result.is_err());
    }

    #[tokio::test]
    async fn restore_to_file_with_several_snapshots_writes_no_volume() {
        let output = run_command("volume restore -o - data", &agent(2)).await;

        let error = output.result.unwrap_err().to_string();
        assert!(error.contains("needs one snapshot"), "{error}");
    }
}
