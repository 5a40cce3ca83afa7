//! The command `netsim scale`, which benchmarks large clusters.

use crate::{cpu_seconds, exit_if_failed};
use anyhow::{Context, Result, bail};
use netsim::sim::scale;

pub fn run_scale_benchmark(
    sizes: &[scale::ClusterSize],
    options: &scale::Options,
    json: bool,
) -> Result<()> {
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
    for scale::ClusterSize { nodes, rows } in sizes {
        let rows = if rows.is_empty() { &options.rows } else { rows };
        let options = &scale::Options {
            rows: rows.clone(),
            ..options.clone()
        };
        let cpu_start = cpu_seconds();
        let mut on_progress = |f: &scale::Measurement| {
            eprintln!(
                "{:>7.1} CPU-s  {} nodes, {}: {}",
                cpu_seconds() - cpu_start,
                f.nodes,
                f.row,
                f.text
            );
        };
        if options.rows.is_empty() || options.rows.iter().any(|row| row != "schedule") {
            measurements.extend(scale::measure(*nodes, options, &mut on_progress));
        }
        if options.rows.is_empty() || options.rows.iter().any(|row| row == "schedule") {
            let measurement = scale::measure_scheduling(*nodes, cpu_seconds)
                .context("scheduler benchmark: a core failed to boot")?;
            on_progress(&measurement);
            measurements.push(measurement);
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&measurements)?);
    } else {
        print!("{}", scale::table(&measurements));
    }
    exit_if_failed(
        measurements
            .iter()
            .all(|measurement| measurement.row != "VIOLATION"),
    )
}
