//! The scale benchmark (`lab scale`): many real agents on loopback, with the built-in engine.
//!
//! It needs neither root nor Docker. Every size gets a new cluster, and every row has a time limit.
//! `membership` and `workload` contain the measurements, `cluster` runs the agents in a sandbox,
//! `agent_log` follows their progress, and `report` formats the results.

mod agent_log;
mod cluster;
mod membership;
mod report;
mod workload;

pub use report::{Column, Report, Row, Table};

use crate::sandbox::Sandbox;
use anyhow::Result;
use cluster::Cluster;
use netsim::sim::scale::estimate;
use std::path::PathBuf;
use std::time::Duration;

/// A benchmark that can be selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Benchmark {
    /// A rolling update of one large service
    Update,
    /// The drain of a node with many tasks
    Drain,
    /// Many small services, deployed and then updated
    Services,
    /// The time to form a cluster, and its cost when idle
    Idle,
    /// The time to detect a crash
    Crash,
}

/// Settings of the scale benchmark.
#[derive(Debug, Clone)]
pub struct ScaleConfig {
    /// The directory for the agents' files. It must not exist, and it is removed afterwards.
    pub dir: PathBuf,
    /// The `peer` binary to measure.
    pub peer: PathBuf,
    /// The benchmarks to run.
    pub benchmarks: Vec<Benchmark>,
    /// The sizes of [`Benchmark::Update`].
    pub tasks: Vec<usize>,
    /// The sizes of [`Benchmark::Drain`].
    pub drained_tasks: Vec<usize>,
    /// The sizes of [`Benchmark::Services`].
    pub services: Vec<usize>,
    /// The sizes of [`Benchmark::Idle`] and [`Benchmark::Crash`].
    pub nodes: Vec<usize>,
    /// How long a new cluster settles, and how long it is then measured.
    pub idle: Duration,
    /// The time limit of each row, without the idle periods.
    pub time_limit: Duration,
    /// Whether to run the simulator with the same numbers of nodes.
    pub simulate: bool,
    /// The directory in which the agents' logs are kept, if any.
    pub logs: Option<PathBuf>,
}

/// A measurement that fills one row of a table.
struct Step<'a> {
    name: &'static str,
    columns: &'static [Column],
    measure: &'a dyn Fn(&mut Cluster, &mut Row) -> Result<()>,
}

/// Runs the selected benchmarks and prints their progress to stderr. A failure ends only its row.
pub fn run(config: &ScaleConfig) -> Report {
    let is_selected = |benchmark| config.benchmarks.contains(&benchmark);
    let mut tables = Vec::new();

    if is_selected(Benchmark::Update) {
        let step = Step {
            name: "update",
            columns: workload::ROLLOUT_COLUMNS,
            measure: &workload::update,
        };
        tables.extend(run_steps(config, "Tasks", &config.tasks, &[step]));
    }

    if is_selected(Benchmark::Drain) {
        let step = Step {
            name: "drain",
            columns: workload::ROLLOUT_COLUMNS,
            measure: &workload::drain,
        };
        tables.extend(run_steps(config, "Tasks", &config.drained_tasks, &[step]));
    }

    if is_selected(Benchmark::Services) {
        let columns = workload::SERVICES_COLUMNS;
        let deploy = Step {
            name: "deploy-services",
            columns,
            measure: &workload::deploy_services,
        };
        let update = Step {
            name: "update-services",
            columns,
            measure: &workload::update_services,
        };
        tables.extend(run_steps(
            config,
            "Services",
            &config.services,
            &[deploy, update],
        ));
    }

    if is_selected(Benchmark::Idle) || is_selected(Benchmark::Crash) {
        tables.extend(run_membership_steps(config));
    }

    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Report {
        cpus,
        traffic_is_isolated: Sandbox::supports_namespace(),
        tables,
    }
}

/// Runs the idle step, and the crash step if it is selected. Adds the simulator's figures.
fn run_membership_steps(config: &ScaleConfig) -> Vec<Table> {
    // Crashes are measured in a settled cluster, so the idle step always comes first.
    let idle = |cluster: &mut Cluster, row: &mut Row| membership::idle(cluster, row, config.idle);
    let mut steps = vec![Step {
        name: "idle",
        columns: membership::IDLE_COLUMNS,
        measure: &idle,
    }];
    if config.benchmarks.contains(&Benchmark::Crash) {
        steps.push(Step {
            name: "crash",
            columns: membership::CRASH_COLUMNS,
            measure: &membership::crash,
        });
    }

    let mut tables = run_steps(config, "Nodes", &config.nodes, &steps);
    if config.simulate {
        add_simulated_values(&mut tables, &config.nodes);
    }
    tables
}

/// Runs the steps in order on one cluster per size. Returns one table per step.
fn run_steps(
    config: &ScaleConfig,
    unit: &'static str,
    sizes: &[usize],
    steps: &[Step<'_>],
) -> Vec<Table> {
    let mut tables: Vec<Table> = steps
        .iter()
        .map(|step| Table {
            name: step.name,
            unit,
            columns: step.columns,
            rows: Vec::new(),
        })
        .collect();

    for &size in sizes {
        // An error replaces the cluster, so the remaining steps of this size report the same error.
        let mut cluster = Cluster::create(config, &format!("{}-{size}", steps[0].name));
        for (step, table) in steps.iter().zip(&mut tables) {
            eprintln!("{}: {size} {}", step.name, unit.to_lowercase());

            let mut row = Row::new(size);
            if let Ok(running) = &mut cluster {
                running.reset_deadline();
                if let Err(error) = (step.measure)(running, &mut row) {
                    cluster = Err(error);
                }
            }
            row.error = cluster.as_ref().err().map(|error| format!("{error:#}"));

            print_row(&row);
            table.rows.push(row);
        }
    }
    tables
}

fn print_row(row: &Row) {
    let values: Vec<String> = row
        .values
        .iter()
        .map(|(key, value)| format!("{key} {value:.2}"))
        .collect();
    eprintln!("  {}", values.join(", "));

    if let Some(error) = &row.error {
        eprintln!("  not finished: {error}");
    }
}

/// Simulates each size, and adds the figures to the rows of the tables that have such a column.
fn add_simulated_values(tables: &mut [Table], sizes: &[usize]) {
    for (index, &nodes) in sizes.iter().enumerate() {
        eprintln!("simulating {nodes} nodes");
        let values = membership::simulated_values(&estimate(nodes, membership::CRASHES));

        for table in &mut *tables {
            for column in table.columns {
                if let Some(value) = values.get(column.key) {
                    table.rows[index].simulated.insert(column.key, *value);
                }
            }
        }
    }
}
