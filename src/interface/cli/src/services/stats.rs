//! `peer service stats`: the resource usage of tasks on all nodes, with the columns of `docker
//! stats`.

use super::running::{self, RunningTask};
use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::list::{self, ListArgs, Row};
use clap::Args;
use peer_model::units::format_size;
use serde::Deserialize;
use std::collections::BTreeMap;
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

/// The response to `GET /containers/{id}/stats`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Sample {
    cpu_stats: CpuStats,
    /// The CPU counters of the previous sample.
    precpu_stats: CpuStats,
    memory_stats: MemoryStats,
    networks: Option<BTreeMap<String, NetworkStats>>,
    blkio_stats: BlockStats,
    pids_stats: PidStats,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CpuStats {
    cpu_usage: CpuUsage,
    /// The time of all CPUs together, in nanoseconds.
    system_cpu_usage: u64,
    online_cpus: u32,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CpuUsage {
    total_usage: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MemoryStats {
    usage: u64,
    limit: u64,
    stats: BTreeMap<String, u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NetworkStats {
    rx_bytes: u64,
    tx_bytes: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BlockStats {
    io_service_bytes_recursive: Option<Vec<BlockCounter>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BlockCounter {
    op: String,
    value: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PidStats {
    current: u64,
}

impl Sample {
    /// Returns the cells after the name and the node. The formulas are those of `docker stats`.
    fn cells(&self) -> [String; 6] {
        let used_memory = self.used_memory();
        let memory_limit = self.memory_stats.limit;
        let received = self.network_bytes(|stats| stats.rx_bytes);
        let sent = self.network_bytes(|stats| stats.tx_bytes);

        [
            format_percent(self.busy_cpus()),
            format_sizes(used_memory, memory_limit),
            format_percent(ratio(used_memory, memory_limit)),
            format_sizes(received, sent),
            format_sizes(self.block_bytes("read"), self.block_bytes("write")),
            self.pids_stats.current.to_string(),
        ]
    }

    /// Returns the average number of CPUs that the container has used since the previous sample.
    fn busy_cpus(&self) -> f64 {
        let current = &self.cpu_stats;
        let previous = &self.precpu_stats;
        let container_time = current
            .cpu_usage
            .total_usage
            .saturating_sub(previous.cpu_usage.total_usage);
        let system_time = current
            .system_cpu_usage
            .saturating_sub(previous.system_cpu_usage);

        ratio(container_time, system_time) * f64::from(current.online_cpus)
    }

    /// Returns the memory in bytes, without the page cache that the kernel can drop.
    fn used_memory(&self) -> u64 {
        // The name of that counter differs between cgroup v1 and v2.
        let memory = &self.memory_stats;
        let cache = memory
            .stats
            .get("total_inactive_file")
            .or_else(|| memory.stats.get("inactive_file"));

        memory.usage.saturating_sub(cache.copied().unwrap_or(0))
    }

    /// Sums one counter over all network interfaces.
    fn network_bytes(&self, counter: fn(&NetworkStats) -> u64) -> u64 {
        self.networks
            .iter()
            .flat_map(BTreeMap::values)
            .map(counter)
            .fold(0, u64::saturating_add)
    }

    /// Sums the bytes of one operation, "read" or "write", over all block devices.
    fn block_bytes(&self, op: &str) -> u64 {
        let counters = self.blkio_stats.io_service_bytes_recursive.iter().flatten();
        counters
            .filter(|counter| counter.op.eq_ignore_ascii_case(op))
            .map(|counter| counter.value)
            .fold(0, u64::saturating_add)
    }
}

/// Returns `part / total`, or zero if `total` is zero.
fn ratio(part: u64, total: u64) -> f64 {
    if total == 0 {
        0.0
    } else {
        part as f64 / total as f64
    }
}

fn format_percent(ratio: f64) -> String {
    format!("{:.2}%", ratio * 100.0)
}

fn format_sizes(first: u64, second: u64) -> String {
    format!("{} / {}", format_size(first), format_size(second))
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
