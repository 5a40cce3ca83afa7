//! Scale benchmarks (`netsim scale`). They run the simulator with many nodes and print a table of
//! results.

pub mod cluster;
pub(in crate::sim) mod metrics;
mod scheduler_bench;

use super::plan::MAX_NODES;
use cluster::{Cluster, Rest, Times};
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
    pub holders: usize,
    /// Packet loss rates in permille.
    pub losses: Vec<u32>,
}

/// The names of all rows.
pub const ROWS: &[&str] =
    &["idle", "update", "detect", "false-positives", "stalls", "partition", "failover", "schedule"];

/// A cluster size to measure, written as `1000`, or with its own rows as `3000:idle+update`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Size {
    /// Number of nodes.
    pub nodes: usize,
    /// Rows for this size. Empty selects the rows in [`Options`].
    pub rows: Vec<String>,
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (nodes, rows) = text.split_once(':').unwrap_or((text, ""));
        let count = nodes.parse().ok().filter(|count| (1..=MAX_NODES).contains(count));
        let nodes = count.ok_or_else(|| {
            format!("{nodes:?} is not a node count from 1 to {MAX_NODES}; examples: 1000, 3000:idle+update")
        })?;
        let rows = rows.split('+').filter(|row| !row.is_empty()).map(str::to_owned).collect();
        Ok(Self { nodes, rows })
    }
}

/// One cell of the result table.
#[derive(Debug, Clone, Serialize)]
pub struct Figure {
    /// The row's label.
    pub row: String,
    /// The cluster size, which selects the column.
    pub nodes: usize,
    /// The formatted result.
    pub text: String,
}

/// Measures the scheduling of 50 tasks per node. `cpu` returns the CPU seconds used by this
/// process. Returns `None` if a core fails to boot.
pub fn place(nodes: usize, cpu: fn() -> f64) -> Option<Figure> {
    let tasks = nodes * 50;
    let placing = scheduler_bench::place(nodes, tasks, cpu)?;
    let text = format!(
        "{} tasks on {} nodes in {:.0} ms simulated, {:.2} CPU-s on the leader; planning again takes {:.0} ms",
        placing.placed, placing.nodes_used, placing.took_ms, placing.cpu_secs, placing.replan_ms
    );
    Some(Figure { row: "schedule 50 tasks per node".to_owned(), nodes, text })
}

/// Measures the selected rows, except `schedule`, for one cluster size. Calls `on_result` after
/// each one.
pub fn measure(nodes: usize, options: &Options, tell: &mut dyn FnMut(&Figure)) -> Vec<Figure> {
    let mut figures = Vec::new();
    let mut note = |row: &str, text: String| {
        let figure = Figure { row: row.to_owned(), nodes, text };
        tell(&figure);
        figures.push(figure);
    };
    let wants = |row: &str| options.rows.is_empty() || options.rows.iter().any(|r| r == row);
    let memory = resident_bytes();
    let (mut cluster, met, told) = Cluster::join(nodes, options.seed);
    note("simultaneous join: membership complete", format!("{met:.1} s"));
    note("simultaneous join: records replicated", format!("{told:.1} s"));
    cluster.run(20_000_000);
    if wants("idle") {
        note("idle traffic, bytes per node and second", format_idle_traffic(&cluster.at_rest(20)));
    }
    // The simulated cores share equal records. A real node has its own copy, so add its size.
    let shared = cluster.record_bytes();
    let own = resident_bytes().saturating_sub(memory) / nodes as u64;
    let mib = |bytes: u64| bytes as f64 / 1_048_576.0;
    let text = format!("{:.2} MiB, of which records about {:.2}", mib(own + shared), mib(shared));
    note("memory per node, including the simulated disk", text);
    if wants("update") {
        let times = cluster.spread_of_updates(5);
        note("update reaches each node, p50 / p99 / max", three(&times));
    }
    if wants("partition") {
        note("recovery after a 30 s partition into halves", format!("{:.1} s", cluster.heal_of_halves(30)));
    }
    for permille in &options.losses {
        cluster.lose(*permille);
        let percent = f64::from(*permille) / 10.0;
        if wants("detect") {
            let (times, wrong) = cluster.detection(options.crashes);
            note(&format!("crash detection at {percent} % loss, p50 / p99 / max"), three(&times));
            if wrong > 0 {
                note(&format!("false positives during crash detection at {percent} % loss"), wrong.to_string());
            }
        }
        if wants("false-positives") {
            let secs = (options.hours * 3_600.0 / nodes as f64).ceil() as u64;
            let wrong = cluster.peace(secs);
            let hours = secs as f64 * nodes as f64 / 3_600.0;
            note(&format!("false positives at {percent} % loss"), format!("{wrong} in {hours:.0} node-hours"));
        }
    }
    cluster.lose(0);
    if wants("stalls") {
        for length in [1_000, 1_800, 5_000] {
            let (seen, wrong, back) = cluster.measure_stalls(options.crashes, length);
            let text = format!("{seen} of {} ({wrong} others); {}", options.crashes, three(&back));
            note(&format!("marked down during a {:.1} s pause; recovery p50 / p99 / max", length as f64 / 1e3), text);
        }
    }
    if wants("failover") {
        let times = cluster.new_holders(options.holders);
        note("leader failover after a crash, p50 / p99 / max", three(&times));
    }
    if let Some(broken) = cluster.violation() {
        note("VIOLATION", broken);
    }
    figures
}

fn three(times: &Times) -> String {
    let (p50, p99, last) = (times.at(0.5), times.at(0.99), times.at(1.0));
    if last < 0.1 {
        return format!("{:.1} / {:.1} / {:.1} ms", p50 * 1e3, p99 * 1e3, last * 1e3);
    }
    format!("{p50:.2} / {p99:.2} / {last:.2} s")
}

fn format_idle_traffic(rest: &Rest) -> String {
    let [members, records, lease] = rest.parts;
    format!(
        "{:.0} in {:.1} messages (members {members:.0}, records {records:.0}, lease {lease:.0})",
        rest.bytes, rest.messages
    )
}

/// Formats the results as a Markdown table with one column per cluster size.
pub fn table(figures: &[Figure]) -> String {
    let mut sizes: Vec<usize> = figures.iter().map(|f| f.nodes).collect();
    sizes.dedup();
    let mut rows: Vec<&str> = Vec::new();
    for figure in figures {
        if !rows.contains(&figure.row.as_str()) {
            rows.push(&figure.row);
        }
    }
    let mut text = String::from("| |");
    for size in &sizes {
        let _ = write!(text, " {size} nodes |");
    }
    text.push_str("\n|---|");
    text.push_str(&"---|".repeat(sizes.len()));
    for row in rows {
        let _ = write!(text, "\n| {row} |");
        for size in &sizes {
            let found = figures.iter().find(|f| f.row == row && f.nodes == *size);
            let _ = write!(text, " {} |", found.map_or("", |f| f.text.as_str()));
        }
    }
    text.push('\n');
    text
}

/// Returns the resident memory of this process, or 0 if it cannot be read.
fn resident_bytes() -> u64 {
    let Ok(file) = std::fs::File::open("/proc/self/statm") else { return 0 };
    let Ok(text) = std::io::read_to_string(file) else { return 0 };
    text.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or(0) * 4_096
}
