//! `peer stack stats`.

use super::target::StackArg;
use super::{stack_error, stack_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::{CliError, check_all_nodes_responded};
use crate::list::{self, ListArgs, Row};
use clap::Args;
use peer_api_types::{ServiceStats, StackStats};
use peer_model::units::format_size;
use serde_json::{Value, json};

const HEADER: [&str; 5] = [
    "SERVICE",
    "TASKS",
    "CPU % / LIMIT",
    "MEM USAGE / LIMIT",
    "MAX MEM %",
];

const EXAMPLES: &str = "\
Examples:
  peer stack stats shop
  peer stack stats --format json -e staging
  peer service stats shop_web             each task of one service";

/// Display the CPU and memory usage of a stack's services, against their limits
///
/// Each row has the sums over the service's running tasks. 100% is one CPU, averaged over the last
/// 10 to 20 s. MAX MEM % is that of the task which is closest to its memory limit.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct StatsArgs {
    #[command(flatten)]
    stack: StackArg,
    #[command(flatten)]
    list: ListArgs,
}

pub async fn stats(
    args: &StatsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    let stats = client.get(&format!("{}/stats", stack_path(&stack))).await;
    let StackStats {
        services,
        unreachable,
    } = stats.map_err(|error| stack_error(error, &stack))?;

    list::print_rows(
        &args.list,
        &HEADER,
        services.iter().map(row).collect(),
        console,
    )?;
    check_all_nodes_responded("the figures lack the tasks", &unreachable)
}

fn row(stats: &ServiceStats) -> Row {
    let cells = vec![
        stats.name.clone(),
        stats.tasks.to_string(),
        against_limit(stats.millicores, stats.millicore_limit, percent),
        against_limit(stats.memory, stats.memory_limit, format_size),
        stats.max_memory_permille.map_or("--".to_owned(), percent),
    ];

    let mut row = Row::new(stats.name.clone(), &[], cells);
    if let Value::Object(fields) = json!(stats) {
        row.fields = fields;
    }
    row
}

fn against_limit(used: Option<u64>, limit: Option<u64>, format: fn(u64) -> String) -> String {
    match (used, limit) {
        (None, None) => "--".to_owned(),
        (None, Some(limit)) => format!("-- / {}", format(limit)),
        (Some(used), None) => format!("{} / no limit", format(used)),
        (Some(used), Some(limit)) => format!("{} / {}", format(used), format(limit)),
    }
}

fn percent(permille: u64) -> String {
    format!("{}.{}%", permille / 10, permille % 10)
}
