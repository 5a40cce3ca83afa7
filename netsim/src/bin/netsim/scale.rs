//! The command `netsim scale`, which benchmarks large clusters.

use crate::{cpu_seconds, exit_if_failed};
use anyhow::{Context, Result, bail};
use netsim::sim::scale::{self, ClusterSize, Measurement, Options};

/// Measures each cluster size, and prints the results as a Markdown table or as JSON.
pub fn run_benchmark(sizes: &[ClusterSize], options: &Options, json: bool) -> Result<()> {
    let mut rows = sizes
        .iter()
        .flat_map(|size| &size.rows)
        .chain(&options.rows);
    if let Some(row) = rows.find(|row| !scale::ROWS.contains(&row.as_str())) {
        bail!(
            "unknown row {row:?}; valid rows: {}",
            scale::ROWS.join(", ")
        );
    }

    let mut measurements = Vec::new();
    for size in sizes {
        let mut options = options.clone();
        if !size.rows.is_empty() {
            options.rows.clone_from(&size.rows);
        }
        measurements.extend(measure_size(size.nodes, &options)?);
    }

    if json {
        println!("{}", serde_json::to_string_pretty(&measurements)?);
    } else {
        print!("{}", scale::table(&measurements));
    }

    let has_violation = measurements.iter().any(|cell| cell.row == "VIOLATION");
    exit_if_failed(!has_violation)
}

/// Measures the selected rows for one cluster size, and prints each result to stderr at once.
fn measure_size(nodes: usize, options: &Options) -> Result<Vec<Measurement>> {
    let cpu_start = cpu_seconds();
    let mut print_progress = |measurement: &Measurement| {
        let Measurement { row, nodes, text } = measurement;
        let cpu_secs = cpu_seconds() - cpu_start;
        eprintln!("{cpu_secs:>7.1} CPU-s  {nodes} nodes, {row}: {text}");
    };

    // The row `schedule` is the only one that needs no simulated cluster.
    let mut measurements = Vec::new();
    if options.rows.is_empty() || options.rows.iter().any(|row| row != "schedule") {
        measurements = scale::measure(nodes, options, &mut print_progress);
    }
    if options.is_selected("schedule") {
        let measurement = scale::measure_scheduling(nodes, cpu_seconds)
            .context("scheduler benchmark: a core failed to boot")?;
        print_progress(&measurement);
        measurements.push(measurement);
    }

    Ok(measurements)
}
