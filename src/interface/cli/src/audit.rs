//! `peer audit`: lists the changes that clients have made.

use crate::client::{Client, with_optional_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::{self, FilteredListArgs, Row, encode_filters};
use crate::units::{Since, parse_since};
use clap::Args;
use peer_api_types::AuditEntry;

const EXAMPLES: &str = "\
Examples:
  peer audit --since 24h
  peer audit web                          changes of the objects that are named web
  peer audit --filter client=ann --filter type=secret
  peer audit --format json >> audit.log

Filters: action (such as service.update), type (such as service), client, node and object.";

/// Show which client changed what, from where and when
///
/// The cluster keeps 5,000 changes and accesses to containers for up to 90 days.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct AuditArgs {
    /// Show only the changes of objects with this name
    #[arg(value_name = "OBJECT")]
    objects: Vec<String>,
    /// Show changes since a duration ago (10m), a timestamp (2026-11-22T20:26:09Z) or a Unix time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<Since>,
    #[command(flatten)]
    list: FilteredListArgs,
}

const HEADER: [&str; 7] = [
    "TIME", "CLIENT", "SOURCE", "NODE", "ACTION", "OBJECT", "REVISION",
];
const FIELDS: [&str; 7] = [
    "Time", "Client", "Source", "Node", "Action", "Object", "Revision",
];

/// Runs `peer audit`.
pub async fn audit(
    args: &AuditArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut filters = args.list.filter.clone();
    for name in &args.objects {
        filters.push(("object".to_owned(), name.clone()));
    }
    let filters = encode_filters(&filters);
    let since = args.since.map(|since| since.to_unix_seconds(console.now()));

    let parameters = [("filters", filters.as_deref()), ("since", since.as_deref())];
    let entries: Vec<AuditEntry> = client
        .get(&with_optional_query("/peer/audit", &parameters))
        .await?;

    let rows = entries.into_iter().map(row).collect();
    list::print_rows(&args.list.output, &HEADER, rows, console)
}

fn row(entry: AuditEntry) -> Row {
    let AuditEntry {
        id,
        time,
        client,
        source,
        node_id,
        hostname,
        action,
        object,
        revision,
    } = entry;
    let revision = revision
        .map(|number| number.to_string())
        .unwrap_or_default();

    // The table shows whole seconds.
    let short_time = match time.split_once('.') {
        Some((seconds, _)) => format!("{seconds}Z"),
        None => time.clone(),
    };
    let cells = vec![
        short_time, client, source, hostname, action, object, revision,
    ];
    let mut row = Row::new(id.clone(), &FIELDS, cells);

    // JSON and templates get the ids and the exact time.
    row.fields.insert("ID".to_owned(), id.into());
    row.fields.insert("NodeID".to_owned(), node_id.into());
    row.fields.insert("Time".to_owned(), time.into());
    row
}
