//! `peer service stats`: the resource usage of tasks on all nodes, with the columns of `docker stats`.

use super::running::{self, RunningTask};
use crate::client::{ApiResult, Client};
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
/// An engine takes one to two seconds for each request, because it compares two samples.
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
    /// Output format: table, json, a Go template (e.g. '{{.Name}}') or a table template (e.g. 'table
    /// {{.Name}}\t{{.CPUPerc}}')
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
        let Self {
            cpu_stats: cpu,
            precpu_stats: previous,
            memory_stats: memory,
            ..
        } = self;
        let percent = |part: u64, total: u64, scale: u32| {
            format!(
                "{:.2}%",
                if total == 0 {
                    0.0
                } else {
                    part as f64 / total as f64 * f64::from(scale) * 100.0
                }
            )
        };
        let pair =
            |first: u64, second: u64| format!("{} / {}", format_size(first), format_size(second));
        let cpu_time = cpu
            .cpu_usage
            .total_usage
            .saturating_sub(previous.cpu_usage.total_usage);
        // The page cache that the kernel can drop. Its name differs between cgroup v1 and v2.
        let cache = memory
            .stats
            .get("total_inactive_file")
            .or_else(|| memory.stats.get("inactive_file"));
        let used = memory.usage.saturating_sub(cache.copied().unwrap_or(0));
        let network = |bytes: fn(&NetworkStats) -> u64| {
            self.networks
                .iter()
                .flat_map(BTreeMap::values)
                .map(bytes)
                .fold(0, u64::saturating_add)
        };
        let block = |op: &str| {
            let counters = self.blkio_stats.io_service_bytes_recursive.iter().flatten();
            counters
                .filter(|counter| counter.op.eq_ignore_ascii_case(op))
                .map(|c| c.value)
                .fold(0, u64::saturating_add)
        };
        [
            percent(
                cpu_time,
                cpu.system_cpu_usage
                    .saturating_sub(previous.system_cpu_usage),
                cpu.online_cpus,
            ),
            pair(used, memory.limit),
            percent(used, memory.limit, 1),
            pair(
                network(|stats| stats.rx_bytes),
                network(|stats| stats.tx_bytes),
            ),
            pair(block("read"), block("write")),
            self.pids_stats.current.to_string(),
        ]
    }
}

/// Runs `peer service stats`.
pub async fn stats(args: &Stats, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let output = ListArgs {
        filter: Vec::new(),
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
        let (rows, errors) = measure(running::list(client, &args.services).await?, client).await?;
        let redraws = console.is_terminal && !args.no_stream;
        if redraws {
            console.print(CLEAR_SCREEN)?;
        }
        list::print_rows(&output, &HEADER, rows, console)?;
        if args.no_stream {
            return combine_errors(errors);
        }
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
    let start = |task: &RunningTask| {
        let (client, slots, path) = (
            client.clone(),
            slots.clone(),
            task.container_path("stats?stream=false"),
        );
        tokio::spawn(async move {
            let _slot = slots.acquire().await;
            client.get(&path).await
        })
    };
    let requests: Vec<_> = tasks.iter().map(start).collect();
    let (mut rows, mut errors) = (Vec::new(), Vec::new());
    for (task, request) in tasks.into_iter().zip(requests) {
        let sample: ApiResult<Sample> = request
            .await
            .map_err(|error| CliError::new(error.to_string()))?;
        let values = sample.map(|sample| sample.cells()).unwrap_or_else(|error| {
            let hint = match error.is_not_found() {
                true => "the task has just ended, or this client lacks the admin role",
                false => "check the task's node: peer node ls",
            };
            errors.push(
                CliError::new(format!("{}: {}", task.name, CliError::from(error))).hint(hint),
            );
            std::array::from_fn(|_| "--".to_owned())
        });
        let mut row = Row::new(
            task.id.clone(),
            &FIELDS,
            [task.name, task.hostname]
                .into_iter()
                .chain(values)
                .collect(),
        );
        row.fields.insert("ID".to_owned(), task.id.into());
        rows.push(row);
    }
    Ok((rows, errors))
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
