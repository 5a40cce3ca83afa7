//! `peer queue`: lists and removes the requests that `--queue` has stored on a node.

use crate::client::Client;
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::list::{self, ListArgs, Row};
use crate::units::format_ago;
use clap::{Args, Subcommand};
use peer_api_types::{QueuedRequest, UpdateResponse, percent_encode};

/// Manage the changes that wait on this node for a quorum
///
/// Without a quorum, a command with --queue stores its request on the node and exits with 4. The
/// node sends its requests in order when the quorum returns. A request expires after one hour.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// List the queued requests and their outcomes, oldest first
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer queue ls\n  peer queue ls --format json"
    )]
    Ls(LsArgs),
    /// Cancel requests that are waiting, or delete the outcomes of finished ones
    ///
    /// A request that the node has already sent cannot be cancelled.
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  peer queue rm 4qz1o8n2k7c0v5b3x9m6w1e8r\n  \
                      peer queue rm $(peer queue ls -q)"
    )]
    Rm(RmArgs),
}

/// Arguments of `peer queue ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `peer queue rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// ID of a request
    #[arg(value_name = "ID", required = true)]
    ids: Vec<String>,
}

const HEADER: [&str; 7] = [
    "ID", "QUEUED", "CLIENT", "ACTION", "OBJECT", "STATE", "ERROR",
];
const FIELDS: [&str; 7] = [
    "ID", "Queued", "Client", "Action", "Object", "State", "Error",
];

/// Runs a `peer queue` subcommand.
pub async fn run(
    command: &QueueCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        QueueCommand::Ls(args) => ls(args, client, console).await,
        QueueCommand::Rm(args) => remove(args, client, console).await,
    }
}

async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let requests: Vec<QueuedRequest> = client.get("/peer/queue").await?;
    let now = console.now();
    let rows = requests
        .into_iter()
        .map(|request| row(request, now))
        .collect();
    list::print_rows(&args.list, &HEADER, rows, console)
}

fn row(request: QueuedRequest, now: jiff::Timestamp) -> Row {
    let cells = vec![
        request.id.clone(),
        format_ago(&request.created_at, now),
        request.client,
        request.action,
        request.object,
        request.state.as_str().to_owned(),
        request.error.unwrap_or_default(),
    ];

    // JSON and templates also get the exact time.
    let mut row = Row::new(request.id, &FIELDS, cells);
    row.fields
        .insert("CreatedAt".to_owned(), request.created_at.into());
    row
}

async fn remove(args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    // The queue belongs to one node, so a removal does not go through the command log.
    let client = client.without_retries();

    let mut errors = Vec::new();
    for id in &args.ids {
        let path = format!("/peer/queue/{}", percent_encode(id));
        match client.delete::<UpdateResponse>(&path).await {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(id)?;
            }
            Err(error) => errors.push(error.for_single_attempt().into()),
        }
    }

    combine_errors(errors)
}
