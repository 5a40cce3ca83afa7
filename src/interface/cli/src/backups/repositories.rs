//! `peer volume repo`, and the wait for an operation on a repository.

use crate::client::{Client, no_such, query_flag, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, ListArgs, Row};
use crate::transfer::StatusLine;
use crate::units::format_ago;
use crate::user_file::{file_error, read_credential, read_text};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use peer_api_types::{
    CreateResponse, OperationState, Repo, RepoOperation, RepoSpec, UpdateResponse, percent_encode,
};
use peer_model::backups::RepositoryAccess;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the wait for an operation tolerates an agent that does not respond or has no quorum.
const MAX_OUTAGE: Duration = Duration::from_secs(30);

/// Manage the restic repositories that hold backups
#[derive(Debug, Subcommand)]
pub enum RepoCommand {
    Add(Add),
    /// List the repositories, and what they are doing
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer volume repo ls"
    )]
    Ls(ListArgs),
    Check(Check),
    /// Cancel the running and waiting backups and checks of a repository
    #[command(after_help = "Examples:\n  peer volume repo cancel offsite")]
    Cancel(Name),
    /// Remove a repository from the cluster; its snapshots are not deleted
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer volume repo rm offsite"
    )]
    Rm(Name),
}

/// The argument that names a repository.
#[derive(Debug, Args)]
pub struct Name {
    /// Name of the repository
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

const ADD_EXAMPLES: &str = "\
Examples:
  peer volume repo add offsite --init --url sftp:backup@nas:/peer --password-file password
  peer volume repo add s3 --url s3:s3.example.com/peer --password-file password --env-file s3.env";

/// Add a restic repository
///
/// The cluster encrypts the credentials, and never shows them. Keep a copy outside the cluster:
/// without the password, no backup can be read. The full nodes need restic 0.17.1 or later.
///
/// The first repository also stores the cluster's services, secrets and certificates every hour.
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub struct Add {
    #[command(flatten)]
    repo: Name,
    /// The repository in restic's notation
    #[arg(long, value_name = "RESTIC_URL")]
    url: String,
    /// File with the repository's password
    #[arg(long, value_name = "FILE")]
    password_file: PathBuf,
    /// File with lines NAME=VALUE for restic's environment, such as AWS_ACCESS_KEY_ID
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// Create the repository if it does not exist
    #[arg(long)]
    init: bool,
    /// Replace the URL and the credentials of a repository with this name
    #[arg(long)]
    replace: bool,
}

/// Check a repository for damage
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  peer volume repo check --read-data offsite")]
pub struct Check {
    #[command(flatten)]
    repo: Name,
    /// Also download and verify all data
    #[arg(long)]
    read_data: bool,
}

/// Runs a `peer volume repo` command.
pub async fn run(
    command: &RepoCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        RepoCommand::Add(args) => add(args, client, console).await,
        RepoCommand::Ls(args) => ls(args, client, console).await,
        RepoCommand::Cancel(Name { name }) => cancel_all(name, client, console).await,
        RepoCommand::Check(Check {
            repo: Name { name },
            read_data,
        }) => {
            let path = with_query(
                &format!("{}/check", path(name)),
                &[("read-data", query_flag(*read_data))],
            );
            run_operation(&path, client, console).await?;
            console.line(&format!("{name}: no errors were found"))
        }
        RepoCommand::Rm(Name { name }) => {
            let response: UpdateResponse = client.delete(&path(name)).await?;
            console.print_warnings(&response.warnings);
            console.line(name)
        }
    }
}

/// Returns the path of the repository `name` in the API.
pub fn path(name: &str) -> String {
    format!("/peer/repos/{}", percent_encode(name))
}

async fn add(args: &Add, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let name = &args.repo.name;
    let access = read_access(
        "--",
        &args.url,
        &args.password_file,
        args.env_file.as_deref(),
    )?;
    console.note(&format!("Opening {}...", access.location()));

    let spec = RepoSpec {
        url: access.url,
        password: access.password,
        env: access.env,
        init: args.init,
        replace: args.replace,
    };
    let response: UpdateResponse = match client.put(&path(name), &spec).await {
        Err(error) if args.env_file.is_none() => {
            return Err(hint_at_credentials(error.into(), &args.url, "--env-file"));
        }
        result => result?,
    };

    console.print_warnings(&response.warnings);
    console.note("Keep the URL and the credentials outside the cluster. A restore needs them.");
    console.line(name)
}

/// Adds a hint to the error of a command without `flag`, if the storage at `url` usually needs it.
pub fn hint_at_credentials(error: CliError, url: &str, flag: &str) -> CliError {
    let backend = url.split(':').next().unwrap_or_default();
    if error.hint_text().is_some() || !["s3", "b2", "azure", "gs", "swift"].contains(&backend) {
        return error;
    }

    error.hint(format!(
        "pass the credentials of the storage with {flag} FILE"
    ))
}

/// Reads the files of the flags `password-file` and `env-file`, whose names start with `prefix`.
pub fn read_access(
    prefix: &str,
    url: &str,
    password_file: &Path,
    env_file: Option<&Path>,
) -> Result<RepositoryAccess, CliError> {
    // restic trims its own password file too, so the same file works without peer.
    let password = read_credential(&format!("{prefix}password-file"), password_file)?;
    let env = match env_file {
        Some(file) => read_variables(&format!("{prefix}env-file"), file)?,
        None => BTreeMap::new(),
    };

    let access = RepositoryAccess {
        url: url.to_owned(),
        password,
        env,
    };
    access
        .validate()
        .map_err(|error| CliError::usage(error.to_string()))?;
    Ok(access)
}

/// Reads lines of the form `[export] NAME=VALUE`. Quotes around a value are removed.
fn read_variables(flag: &str, file: &Path) -> Result<BTreeMap<String, String>, CliError> {
    let mut variables = BTreeMap::new();

    for (line, number) in read_text(flag, file)?.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let assignment = match line.split_once([' ', '\t']) {
            Some(("export", assignment)) => assignment,
            _ => line,
        };
        let Some((name, value)) = assignment.split_once('=') else {
            return Err(file_error(
                flag,
                file,
                format!("line {number}: expected NAME=VALUE"),
            ));
        };

        let value = value.trim();
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.insert(name.trim().to_owned(), unquoted.unwrap_or(value).to_owned());
    }

    Ok(variables)
}

const HEADER: [&str; 5] = [
    "NAME",
    "URL",
    "STATE",
    "CLUSTER SCHEDULE",
    "LAST CLUSTER BACKUP",
];
const FIELDS: [&str; 5] = [
    "Name",
    "URL",
    "State",
    "ClusterSchedule",
    "LastClusterBackup",
];

async fn ls(args: &ListArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for repo in client.get::<Vec<Repo>>("/peer/repos").await? {
        let state = describe_state(&repo);
        let last = repo
            .last_cluster_backup
            .map(|last| format_ago(&last.time, console.now()));
        let cells = vec![
            repo.name.clone(),
            repo.location,
            state,
            repo.cluster_policy.schedule,
            last.unwrap_or_default(),
        ];
        rows.push(Row::new(repo.name, &FIELDS, cells));
    }

    list::print_rows(args, &HEADER, rows, console)
}

fn describe_state(repo: &Repo) -> String {
    let in_state = |state| {
        repo.operations
            .iter()
            .filter(move |operation| operation.state == state)
    };

    let text = match in_state(OperationState::Running).next() {
        Some(running) => format!(
            "Running the {} on {}",
            running.description, running.hostname
        ),
        None if repo.check_error.is_empty() => "Idle".to_owned(),
        None => "Check failed".to_owned(),
    };
    match in_state(OperationState::Waiting).count() {
        0 => text,
        waiting => format!("{text}, {waiting} waiting"),
    }
}

fn has_ended(operation: &RepoOperation) -> bool {
    matches!(
        operation.state,
        OperationState::Succeeded | OperationState::Failed
    )
}

async fn cancel_all(name: &str, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let repos: Vec<Repo> = client.get("/peer/repos").await?;
    let repo = repos
        .iter()
        .find(|repo| repo.name == name)
        .ok_or_else(|| no_such("repository", name))?;

    if repo.operations.iter().all(has_ended) {
        console.note("No backup or check is running. To end a restore, interrupt its command.");
    }

    // The waiting operations come first, so that none of them starts.
    for operation in repo
        .operations
        .iter()
        .rev()
        .filter(|operation| !has_ended(operation))
    {
        cancel(&operation.id, client).await?;

        let ended = wait(&operation.id, client, console).await?;
        let result = if ended.error.is_empty() {
            "it had already succeeded"
        } else {
            &ended.error
        };
        console.note(&format!("{}: {result}", ended.description));
    }
    console.line(name)
}

async fn cancel(id: &str, client: &Client) -> Result<(), CliError> {
    client
        .post_empty::<UpdateResponse>(&format!("/peer/repo-operations/{id}/cancel"))
        .await?;
    Ok(())
}

/// Requests an operation at `path`, and returns it once it has succeeded. Ctrl-C cancels it.
pub async fn run_operation(
    path: &str,
    client: &Client,
    console: &mut Console,
) -> Result<RepoOperation, CliError> {
    let created: CreateResponse = client.post_empty(path).await?;
    console.print_warnings(&created.warnings);

    let operation = tokio::select! {
        operation = wait(&created.id, client, console) => operation?,
        _ = tokio::signal::ctrl_c() => {
            cancel(&created.id, client).await?;
            console.note("\nThe operation is being cancelled. Stopped tasks start again.");
            return Err(CliError::interrupted());
        }
    };

    if !operation.cleanup_error.is_empty() {
        console.warn(&operation.cleanup_error);
    }
    if operation.state == OperationState::Succeeded {
        return Ok(operation);
    }

    let RepoOperation {
        description,
        hostname,
        error,
        ..
    } = operation;
    let place = if hostname.is_empty() {
        hostname
    } else {
        format!(" on {hostname}")
    };
    Err(CliError::new(format!(
        "the {description} failed{place}: {error}"
    )))
}

/// Shows the progress of the operation `id` until it has ended.
async fn wait(id: &str, client: &Client, console: &mut Console) -> Result<RepoOperation, CliError> {
    let started = Instant::now();
    let mut last_response = started;
    let mut status = StatusLine::new();

    let result = loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let operation = match client.get(&format!("/peer/repo-operations/{id}")).await {
            Ok(operation) if has_ended(&operation) => break Ok(operation),
            Ok(operation) => operation,
            Err(_) if last_response.elapsed() < MAX_OUTAGE => continue,
            Err(error) => {
                let hint =
                    "the operation may continue: see `peer volume repo ls` and `peer status`";
                break Err(CliError::from(error).into_outcome_unknown().hint(hint));
            }
        };
        last_response = Instant::now();

        let activity = match operation.state {
            OperationState::Running => format!("running on {}", operation.hostname),
            _ => "waiting for another operation on the repository".to_owned(),
        };
        let seconds = started.elapsed().as_secs();
        status.update(
            &format!("{}: {activity} ({seconds} s)", operation.description),
            console,
        );
    };

    status.clear(console);
    result
}
