//! `peer stack history`.

use super::target::StackArg;
use super::{stack_error, stack_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, ListArgs, Row, short_id};
use crate::tasks::error::shorten;
use crate::units::format_ago;
use clap::Args;
use jiff::Timestamp;
use peer_api_types::ReleaseSummary;
use serde_json::json;

const HEADER: [&str; 7] = [
    "RELEASE", "STATE", "CAUSE", "CLIENT", "COMMIT", "CREATED", "ERROR",
];
const FIELDS: [&str; 7] = [
    "Release", "State", "Cause", "Client", "Commit", "Created", "Error",
];
/// The length of an error in the table, without `--no-trunc`.
const MAX_ERROR_CHARS: usize = 60;

/// Arguments of `peer stack history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    stack: StackArg,
    #[command(flatten)]
    list: ListArgs,
}

pub async fn history(
    args: &HistoryArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let releases = read_history(&args.stack.name()?, client).await?;

    let now = console.now();
    let rows = releases.iter().map(|it| row(it, args.list.no_trunc, now));
    list::print_rows(&args.list, &HEADER, rows.collect(), console)
}

/// Returns the releases of a stack, oldest first.
pub async fn read_history(stack: &str, client: &Client) -> Result<Vec<ReleaseSummary>, CliError> {
    let path = format!("{}/releases", stack_path(stack));
    let releases = client.get(&path).await;
    releases.map_err(|error| stack_error(error, stack))
}

fn row(release: &ReleaseSummary, no_trunc: bool, now: Timestamp) -> Row {
    let mut commit = short_id(&release.commit, no_trunc);
    if release.has_local_changes {
        commit.push_str(" (modified)");
    }

    let mut error = release.error.clone();
    if !no_trunc {
        error = shorten(&error, MAX_ERROR_CHARS);
    }

    let mut cause = release.description.clone();
    if let Some(origin) = &release.images_from {
        cause.push_str(&format!(", images of {} {}", origin.stack, origin.release));
    }

    let number = release.number.to_string();
    let cells = vec![
        number.clone(),
        release.state.to_string(),
        cause,
        release.client.clone(),
        commit,
        format_ago(&release.submitted, now),
        error,
    ];
    let mut row = Row::new(number, &FIELDS, cells);

    for (name, value) in [
        ("Commit", json!(release.commit)),
        ("HasLocalChanges", json!(release.has_local_changes)),
        ("ImagesFrom", json!(release.images_from)),
        ("Files", json!(release.files)),
        ("CreatedAt", json!(release.submitted)),
        ("EndedAt", json!(release.ended)),
        ("Error", json!(release.error)),
    ] {
        row.fields.insert(name.to_owned(), value);
    }
    row
}
