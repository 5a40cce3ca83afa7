//! The engine's statistics of one container, and the table cells that are computed from them.

use peer_model::units::format_size;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The response to `GET /containers/{id}/stats`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Sample {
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
    pub(super) fn cells(&self) -> [String; 6] {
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
