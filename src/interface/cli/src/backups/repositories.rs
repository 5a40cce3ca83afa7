//! `peer volume repo`: manages the restic repositories that hold backups.

mod access;
mod operation;

pub use access::{hint_at_credentials, read_access};
pub use operation::run_operation;

use crate::client::{Client, no_such, query_flag, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, ListArgs, Row};
use crate::units::format_ago;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use operation::{cancel, has_ended, wait};
use peer_api_types::{OperationState, Repo, RepoSpec, UpdateResponse, percent_encode};
use std::path::PathBuf;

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
        // The prefix of the flags' names, for error messages.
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
