//! `peer service crashes`.

use crate::client::{Client, no_such, service_path};
use crate::console::Console;
use crate::error::{CliError, check_all_nodes_responded};
use crate::escape;
use crate::list::{self, ListArgs, Row};
use crate::table::format_table;
use clap::Args;
use jiff::Timestamp;
use peer_api_types::{Crash, CrashList};
use serde_json::{Value, json};

const HEADER: [&str; 5] = ["TIME", "TASK", "NODE", "REVISION", "REASON"];

/// The number of lines under each crash, without `--no-trunc`.
const SHOWN_LINES: usize = 5;

const EXAMPLES: &str = "\
Examples:
  peer service crashes web
  peer service crashes --no-trunc web     all lines that were kept
  peer service crashes --format json web";

/// List the crashes of a service in the last week, each with its last lines
///
/// A crash is a container that has exited with an error, was killed, has become unhealthy, or
/// has lost a process for lack of memory. Each
/// node keeps its crashes beyond updates, up to five of each revision. The newest is printed last.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Crashes {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    list: ListArgs,
}

/// Runs `peer service crashes`.
pub async fn crashes(
    args: &Crashes,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = format!("/peer{}/crashes", service_path(&args.service));
    let CrashList {
        crashes,
        unreachable,
    } = match client.get(&path).await {
        Err(error)
            if error.is_not_found()
                && client.get_text(&service_path(&args.service)).await.is_err() =>
        {
            return Err(no_such("service", &args.service));
        }
        list => list?,
    };

    if args.list.format != "table" || args.list.quiet {
        list::print_rows(
            &args.list,
            &HEADER,
            crashes.iter().map(row).collect(),
            console,
        )?;
    } else if !crashes.is_empty() {
        console.print(&table_with_lines(&crashes, args.list.no_trunc))?;
    } else if unreachable.is_empty() {
        console.note(&format!(
            "{0} has not crashed in the last week; for a task that cannot start, see: \
             peer service ps --no-trunc {0}",
            args.service
        ));
    }

    check_all_nodes_responded("the list lacks the crashes", &unreachable)
}

fn row(crash: &Crash) -> Row {
    let mut row = Row::new(crash.task_id.clone(), &[], cells(crash));
    if let Value::Object(fields) = json!(crash) {
        row.fields = fields;
    }
    row
}

fn cells(crash: &Crash) -> Vec<String> {
    let time = crash.time.parse::<Timestamp>();
    vec![
        time.map_or(crash.time.clone(), |time| format!("{time:.0}")),
        crash.task.clone(),
        crash.node.clone(),
        crash.revision.to_string(),
        crash.reason.trim_start_matches("task: ").to_owned(),
    ]
}

/// Returns the table, with the last lines of each crash under its row.
fn table_with_lines(crashes: &[Crash], no_trunc: bool) -> String {
    let table = format_table(&HEADER, &Vec::from_iter(crashes.iter().map(cells)));
    let mut rows = table.split_inclusive('\n');

    let mut text = rows.next().unwrap_or_default().to_owned();
    for (row, crash) in rows.zip(crashes) {
        text.push_str(row);

        let shown = if no_trunc { usize::MAX } else { SHOWN_LINES };
        for line in &crash.lines[crash.lines.len().saturating_sub(shown)..] {
            text.push_str(&format!(
                "  | {}\n",
                escape::lines(line).replace('\n', "\\n")
            ));
        }
    }
    text
}
