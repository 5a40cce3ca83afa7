//! `peer service stats`: the resource usage of tasks on all nodes, with the columns of `docker
//! stats`.

mod sample;

use super::running::{self, RunningTask};
use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::list::{self, ListArgs, Row};
use clap::Args;
use sample::Sample;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How many tasks are measured at the same time. An engine takes one to two seconds for each
/// request, because it compares two samples.
const MAX_CONCURRENT_REQUESTS: usize = 64;
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
const HEADER: [&str; 8] = [
    "NAME",
    "NODE",
    "CPU %",
    "MEM USAGE / LIMIT",
    "MEM %",
    "NET I/O",
    "BLOCK I/O",
    "PIDS",
];
const FIELDS: [&str; 8] = [
    "Name", "Node", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO", "PIDs",
];

const EXAMPLES: &str = "\
Examples:
  peer service stats                      all services, until Ctrl-C
  peer service stats --no-stream web db
  peer service stats --no-stream --format '{{.Name}} {{.MemUsage}}' web";

/// Display the resource usage of the tasks of services, on all nodes
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Stats {
    /// Name or ID of a service (default: all services)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Print one sample and exit
    #[arg(long)]
    no_stream: bool,
    /// Output format: table, json, a Go template (e.g. '{{.Name}}') or a table template (e.g.
    /// 'table {{.Name}}\t{{.CPUPerc}}')
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_default_value = true
    )]
    format: String,
}

/// Runs `peer service stats`.
pub async fn stats(args: &Stats, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let output = ListArgs {
        format: args.format.clone(),
        quiet: false,
        no_trunc: false,
    };

    let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    if console.is_terminal {
        console.note("Measuring...");
    }

    loop {
        refresh.tick().await;
        let tasks = running::list(client, &args.services).await?;
        let (rows, errors) = measure(tasks, client).await?;

        let redraws = console.is_terminal && !args.no_stream;
        if redraws {
            console.print_raw(CLEAR_SCREEN)?;
        }
        list::print_rows(&output, &HEADER, rows, console)?;

        if args.no_stream {
            return combine_errors(errors);
        }

        // A redraw erases the earlier warnings, so they must be repeated.
        for error in errors {
            if redraws {
                console.warn(error.message())
            } else {
                console.warn_once(error.message())
            }
        }
    }
}

/// Returns one row for each task, and an error for each task whose row has no values.
async fn measure(
    tasks: Vec<RunningTask>,
    client: &Client,
) -> Result<(Vec<Row>, Vec<CliError>), CliError> {
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut requests = Vec::new();
    for task in &tasks {
        let client = client.clone();
        let slots = slots.clone();
        let path = task.container_path("stats?stream=false");
        requests.push(tokio::spawn(async move {
            let _slot = slots.acquire().await;
            client.get::<Sample>(&path).await
        }));
    }

    let mut rows = Vec::new();
    let mut errors = Vec::new();
    for (task, request) in tasks.into_iter().zip(requests) {
        let sample = request
            .await
            .map_err(|error| CliError::new(error.to_string()))?;
        let values = match sample {
            Ok(sample) => sample.cells(),
            Err(error) => {
                errors.push(sample_error(&task, error));
                std::array::from_fn(|_| "--".to_owned())
            }
        };

        let mut cells = vec![task.name, task.hostname];
        cells.extend(values);
        let mut row = Row::new(task.id.clone(), &FIELDS, cells);
        row.fields.insert("ID".to_owned(), task.id.into());
        rows.push(row);
    }

    Ok((rows, errors))
}

fn sample_error(task: &RunningTask, error: ApiError) -> CliError {
    // The agent forwards only an admin's request to the task's node. Other requests go to the local
    // engine, which does not have the containers of other nodes.
    let hint = if error.is_not_found() {
        "the task has just ended, or this client lacks the admin role"
    } else {
        "check the task's node: peer node ls"
    };

    CliError::new(format!("{}: {}", task.name, CliError::from(error))).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sample_is_converted_like_docker_stats() {
        let cpu = |used, all| json!({ "cpu_usage": { "total_usage": used }, "system_cpu_usage": all, "online_cpus": 4 });
        let sample = json!({
            "cpu_stats": cpu(400, 1800), "precpu_stats": cpu(100, 1000), "pids_stats": { "current": 7 },
            "memory_stats": { "usage": 3 << 20, "limit": 8 << 20, "stats": { "inactive_file": 1 << 20 } },
            "networks": { "eth0": { "rx_bytes": 1, "tx_bytes": 2 }, "eth1": { "rx_bytes": 10, "tx_bytes": 20 } },
            "blkio_stats": { "io_service_bytes_recursive": [{ "op": "Read", "value": 5 }, { "op": "Total", "value": 5 }] },
        });
        let cells = serde_json::from_value::<Sample>(sample).unwrap().cells();
        assert_eq!(
            cells,
            [
                "150.00%",
                "2MiB / 8MiB",
                "25.00%",
                "11B / 22B",
                "5B / 0B",
                "7"
            ]
        );
        assert_eq!(Sample::default().cells()[0], "0.00%");
    }
}
