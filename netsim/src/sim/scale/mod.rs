//! Scale benchmarks (`netsim scale`). They run the simulator with many nodes and print a table of
//! results.

pub mod churn;
pub mod cluster;
pub mod lifecycle;
mod scheduler_bench;

use super::plan::MAX_NODES;
use cluster::{BenchCluster, Durations, IdleTraffic};
use serde::Serialize;
use std::fmt::Write as _;
use std::str::FromStr;

/// Selects the rows to measure and the number of samples.
#[derive(Debug, Clone)]
pub struct Options {
    /// Seed for all random choices.
    pub seed: u64,
    /// Names from [`ROWS`]. Empty selects all rows.
    pub rows: Vec<String>,
    /// Node-hours to simulate for the `false-positives` row, at each loss rate.
    pub hours: f64,
    /// Number of crashes for the `detect` row, and of pauses for the `stalls` row.
    pub crashes: usize,
    /// Number of leader crashes for the `failover` row.
    pub leader_crashes: usize,
    /// Packet loss rates in permille.
    pub losses: Vec<u32>,
}

impl Options {
    /// Returns whether the row with this name is to be measured.
    pub fn is_selected(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|selected| selected == row)
    }
}

/// The names of all rows.
pub const ROWS: &[&str] = &[
    "idle",
    "update",
    "detect",
    "false-positives",
    "stalls",
    "overload",
    "partition",
    "failover",
    "schedule",
];

/// A cluster size to measure, written as `1000`, or with its own rows as `3000:idle+update`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSize {
    /// Number of nodes.
    pub nodes: usize,
    /// Rows for this size. Empty selects the rows in [`Options`].
    pub rows: Vec<String>,
}

/// The node count of a [`ClusterSize`] is not a number or is out of range.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a node count from 1 to {MAX_NODES}; examples: 1000, 3000:idle+update")]
pub struct InvalidNodeCount(String);

impl FromStr for ClusterSize {
    type Err = InvalidNodeCount;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (nodes, rows) = text.split_once(':').unwrap_or((text, ""));
        let count = nodes
            .parse()
            .ok()
            .filter(|count| (1..=MAX_NODES).contains(count));
        let nodes = count.ok_or_else(|| InvalidNodeCount(nodes.to_owned()))?;

        let rows = rows
            .split('+')
            .filter(|row| !row.is_empty())
            .map(str::to_owned)
            .collect();
        Ok(Self { nodes, rows })
    }
}

/// One cell of the result table.
#[derive(Debug, Clone, Serialize)]
pub struct Measurement {
    /// The row's label.
    pub row: String,
    /// The cluster size, which selects the column.
    pub nodes: usize,
    /// The formatted result.
    pub text: String,
}

/// Returns the bytes of memory per node, given the resident memory before the cluster was created.
fn memory_per_node(cluster: &BenchCluster, nodes: usize, baseline: u64) -> u64 {
    // The simulated cores share equal records. A real node has its own copy, so add its size.
    resident_bytes().saturating_sub(baseline) / nodes as u64 + cluster.record_bytes()
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / 1_048_576.0
}

/// Measures the scheduling of 50 tasks per node. `cpu` returns the CPU seconds used by this
/// process. Returns `None` if a core fails to boot.
pub fn measure_scheduling(nodes: usize, cpu: fn() -> f64) -> Option<Measurement> {
    let tasks = nodes * 50;
    let result = scheduler_bench::run(nodes, tasks, cpu)?;

    let text = format!(
        "{} tasks on {} nodes in {:.0} ms simulated, {:.2} CPU-s on the leader; \
         planning again takes {:.0} ms",
        result.placed, result.nodes_used, result.took_ms, result.cpu_secs, result.replan_ms
    );

    Some(Measurement {
        row: "schedule 50 tasks per node".to_owned(),
        nodes,
        text,
    })
}

/// Measures the selected rows, except `schedule`, for one cluster size. Calls `on_result` after
/// each one.
pub fn measure(
    nodes: usize,
    options: &Options,
    on_result: &mut dyn FnMut(&Measurement),
) -> Vec<Measurement> {
    let baseline = resident_bytes();
    let (cluster, membership_secs, records_secs) = BenchCluster::join(nodes, options.seed);
    let mut column = Column {
        cluster,
        nodes,
        options,
        on_result,
        measurements: Vec::new(),
    };
    column.record(
        "simultaneous join: membership complete",
        format!("{membership_secs:.1} s"),
    );
    column.record(
        "simultaneous join: records replicated",
        format!("{records_secs:.1} s"),
    );
    column.cluster.run(20_000_000);

    if options.is_selected("idle") {
        column.measure_idle();
    }
    column.measure_memory(baseline);
    if options.is_selected("update") {
        let times = column.cluster.measure_update_propagation(5);
        let row = "update reaches each node, p50 / p99 / max";
        column.record(row, format_quantiles(&times));
    }
    if options.is_selected("partition") {
        let secs = column.cluster.measure_partition_recovery(30);
        let row = "recovery after a 30 s partition into halves";
        column.record(row, format!("{secs:.1} s"));
    }

    for permille in &options.losses {
        column.measure_with_loss(*permille);
    }
    column.cluster.set_packet_loss(0);

    if options.is_selected("stalls") {
        column.measure_stalls();
    }
    if options.is_selected("overload") {
        column.measure_overload();
    }
    if options.is_selected("failover") {
        let times = column.cluster.measure_failover(options.leader_crashes);
        let row = "leader failover after a crash, p50 / p99 / max";
        column.record(row, format_quantiles(&times));
    }

    if let Some(violation) = column.cluster.violation() {
        column.record("VIOLATION", violation);
    }
    column.measurements
}

/// The measurements of one cluster size, which form one column of the table.
struct Column<'a> {
    cluster: BenchCluster,
    nodes: usize,
    options: &'a Options,
    on_result: &'a mut dyn FnMut(&Measurement),
    measurements: Vec<Measurement>,
}

impl Column<'_> {
    fn record(&mut self, row: &str, text: String) {
        let measurement = Measurement {
            row: row.to_owned(),
            nodes: self.nodes,
            text,
        };
        (self.on_result)(&measurement);
        self.measurements.push(measurement);
    }

    fn measure_idle(&mut self) {
        let traffic = self.cluster.measure_idle_traffic(20);
        self.record(
            "idle traffic, bytes per node and second",
            format_idle_traffic(&traffic),
        );
        self.record(
            "idle links of the node with the most",
            traffic.max_links.to_string(),
        );
    }

    /// `baseline` is the resident memory before the cluster was created.
    fn measure_memory(&mut self, baseline: u64) {
        let total = mib(memory_per_node(&self.cluster, self.nodes, baseline));
        let records = mib(self.cluster.record_bytes());
        self.record(
            "memory per node, including the simulated disk",
            format!("{total:.2} MiB, of which records about {records:.2}"),
        );
    }

    /// Measures the selected rows that depend on the packet loss rate.
    fn measure_with_loss(&mut self, permille: u32) {
        self.cluster.set_packet_loss(permille);
        let percent = f64::from(permille) / 10.0;

        if self.options.is_selected("detect") {
            let (times, false_positives) =
                self.cluster.measure_crash_detection(self.options.crashes);
            let row = format!("crash detection at {percent} % loss, p50 / p99 / max");
            self.record(&row, format_quantiles(&times));
            if false_positives > 0 {
                let row = format!("false positives during crash detection at {percent} % loss");
                self.record(&row, false_positives.to_string());
            }
        }

        if self.options.is_selected("false-positives") {
            let secs = (self.options.hours * 3_600.0 / self.nodes as f64).ceil() as u64;
            let false_positives = self.cluster.measure_false_positives(secs);
            let hours = secs as f64 * self.nodes as f64 / 3_600.0;
            let row = format!("false positives at {percent} % loss");
            self.record(&row, format!("{false_positives} in {hours:.0} node-hours"));
        }
    }

    fn measure_stalls(&mut self) {
        let stalls = self.options.crashes;
        for length_ms in [1_000, 1_800, 5_000] {
            let result = self.cluster.measure_stalls(stalls, length_ms);

            let secs = length_ms as f64 / 1e3;
            let row = format!("marked down during a {secs:.1} s pause; recovery p50 / p99 / max");
            let text = format!(
                "{} of {stalls} ({} others); {}",
                result.detected,
                result.false_positives,
                format_quantiles(&result.recovery_times)
            );
            self.record(&row, text);
        }
    }

    fn measure_overload(&mut self) {
        for cost_ms in [20, 100, 400] {
            let false_positives = self.cluster.measure_overload(cost_ms, 40);
            let row = format!("false positives in 40 s if every event takes {cost_ms} ms");
            self.record(&row, false_positives.to_string());
        }
    }
}

fn format_quantiles(times: &Durations) -> String {
    let p50 = times.quantile(0.5);
    let p99 = times.quantile(0.99);
    let max = times.quantile(1.0);

    if max < 0.1 {
        format!("{:.1} / {:.1} / {:.1} ms", p50 * 1e3, p99 * 1e3, max * 1e3)
    } else {
        format!("{p50:.2} / {p99:.2} / {max:.2} s")
    }
}

fn format_idle_traffic(traffic: &IdleTraffic) -> String {
    let [members, records, lease] = traffic.parts;
    format!(
        "{:.0} in {:.1} messages (members {members:.0}, records {records:.0}, lease {lease:.0})",
        traffic.bytes, traffic.messages
    )
}

/// Formats the results as a Markdown table with one column per cluster size.
pub fn table(measurements: &[Measurement]) -> String {
    let mut sizes: Vec<usize> = measurements.iter().map(|m| m.nodes).collect();
    sizes.dedup();

    let mut rows: Vec<&str> = Vec::new();
    for measurement in measurements {
        if !rows.contains(&measurement.row.as_str()) {
            rows.push(&measurement.row);
        }
    }

    // Writing to a `String` cannot fail.
    let mut text = String::from("| |");
    for size in &sizes {
        let _ = write!(text, " {size} nodes |");
    }
    text.push_str("\n|---|");
    text.push_str(&"---|".repeat(sizes.len()));

    for row in rows {
        let _ = write!(text, "\n| {row} |");
        for size in &sizes {
            let found = measurements
                .iter()
                .find(|m| m.row == row && m.nodes == *size);
            let _ = write!(text, " {} |", found.map_or("", |m| m.text.as_str()));
        }
    }

    text.push('\n');
    text
}

/// Returns the resident memory of this process, or 0 if it cannot be read.
#[allow(
    clippy::disallowed_types,
    reason = "the result is only reported and does not affect the run"
)]
fn resident_bytes() -> u64 {
    let Ok(file) = std::fs::File::open("/proc/self/statm") else {
        return 0;
    };
    let Ok(text) = std::io::read_to_string(file) else {
        return 0;
    };

    // The second field is the number of resident pages.
    let field = text.split_whitespace().nth(1);
    let pages: u64 = field.and_then(|field| field.parse().ok()).unwrap_or(0);
    pages * 4_096
}
