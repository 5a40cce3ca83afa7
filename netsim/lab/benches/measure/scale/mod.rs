//! Benchmark of many real agents on loopback, with the built-in engine.
//!
//! It needs neither root nor Docker. Every size gets a new cluster, and every row has a time limit.
//! `membership` and `workload` contain the measurements, `cluster` runs the agents in a sandbox,
//! `agent_log` follows their progress, and `report` formats the results.
//!
//! - Requests go to a follower, and the progress comes from the logs, so the client costs the
//!   leader nothing. The leader runs its share of the tasks.
//! - Memory includes the built-in engine's containers. There is no `peer net` process.
//! - Traffic is what an average node sends, including QUIC's acknowledgements and keep-alives.

mod agent_log;
mod cluster;
mod membership;
mod report;
mod workload;

use crate::Target;
use anyhow::{Result, ensure};
use clap::builder::RangedU64ValueParser;
use cluster::Cluster;
use netsim_lab::sandbox::Sandbox;
use report::{Column, Row, Series};
use std::path::PathBuf;
use std::time::Duration;

/// A benchmark that can be selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Benchmark {
    /// A rolling update of one large service on five nodes, 100 tasks at a time
    Update,
    /// The drain of a node with many tasks
    Drain,
    /// Many small services, deployed, updated and removed
    Services,
    /// The time to form a cluster, and its cost when idle
    Idle,
    /// The time to detect a crash
    Crash,
}

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Benchmarks to run (default: all; crash includes idle)
    #[arg(value_enum)]
    benchmarks: Vec<Benchmark>,
    /// Sizes of the updated service
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    tasks: Vec<usize>,
    /// Numbers of tasks on the drained node
    #[arg(long, value_delimiter = ',', default_value = "1000")]
    drained_tasks: Vec<usize>,
    /// Numbers of small services
    #[arg(long, value_delimiter = ',', default_value = "2000")]
    services: Vec<usize>,
    /// Cluster sizes for idle and crash
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "5,100,250",
        value_parser = RangedU64ValueParser::<usize>::new().range(3..=1_000)
    )]
    nodes: Vec<usize>,
    /// Seconds for which a new cluster settles, and for which it is then measured
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    idle: u64,
    /// Seconds after which a row fails, without the idle periods
    #[arg(long, default_value_t = 200)]
    time_limit: u64,
    /// Keep the agents' logs in this directory
    #[arg(long)]
    logs: Option<PathBuf>,
}

impl Options {
    fn is_selected(&self, benchmark: Benchmark) -> bool {
        self.benchmarks.is_empty() || self.benchmarks.contains(&benchmark)
    }
}

/// The settings of each cluster.
struct ClusterConfig {
    /// The directory for the agents' files. It must not exist, and it is removed afterwards.
    dir: PathBuf,
    peer: PathBuf,
    /// The time limit of each row.
    time_limit: Duration,
    /// The directory in which the agents' logs are kept, if any.
    logs: Option<PathBuf>,
}

/// A measurement that fills one row of a table.
struct Step<'a> {
    name: &'static str,
    /// The title of the table.
    title: &'static str,
    columns: &'static [Column],
    measure: &'a dyn Fn(&mut Cluster, &mut Row) -> Result<()>,
}

/// Runs the selected benchmarks and prints their progress to stderr. A failure ends only its row.
pub fn run(target: &Target, options: &Options) -> Result<()> {
    let config = &ClusterConfig {
        dir: target.dir.clone(),
        peer: target.peer.clone(),
        time_limit: Duration::from_secs(options.time_limit),
        logs: options.logs.clone(),
    };
    let mut tables = Vec::new();

    if options.is_selected(Benchmark::Update) {
        let step = Step {
            name: "update",
            title: "Scale: rolling update on five nodes",
            columns: workload::ROLLOUT_COLUMNS,
            measure: &workload::update,
        };
        tables.extend(run_steps(config, "Tasks", &options.tasks, &[step]));
    }

    if options.is_selected(Benchmark::Drain) {
        let step = Step {
            name: "drain",
            title: "Scale: drain on five nodes",
            columns: workload::ROLLOUT_COLUMNS,
            measure: &workload::drain,
        };
        tables.extend(run_steps(config, "Tasks", &options.drained_tasks, &[step]));
    }

    if options.is_selected(Benchmark::Services) {
        let columns = workload::SERVICES_COLUMNS;
        let deploy = Step {
            name: "deploy-services",
            title: "Scale: deploy of many services",
            columns,
            measure: &workload::deploy_services,
        };
        let update = Step {
            name: "update-services",
            title: "Scale: update of many services",
            columns,
            measure: &workload::update_services,
        };
        let remove = Step {
            name: "remove-services",
            title: "Scale: memory after the removal of many services",
            columns: workload::REMOVAL_COLUMNS,
            measure: &workload::remove_services,
        };
        tables.extend(run_steps(
            config,
            "Services",
            &options.services,
            &[deploy, update, remove],
        ));
    }

    if options.is_selected(Benchmark::Idle) || options.is_selected(Benchmark::Crash) {
        tables.extend(run_membership_steps(config, options));
    }

    target.store(tables.iter().map(Series::table).collect())?;

    let rows = tables.iter().flat_map(|series| &series.rows);
    let unfinished = rows.filter(|row| row.error.is_some()).count();
    ensure!(unfinished == 0, "{unfinished} rows were not finished");
    Ok(())
}

/// Runs the idle step, and the crash step if it is selected.
fn run_membership_steps(config: &ClusterConfig, options: &Options) -> Vec<Series> {
    if !Sandbox::supports_namespace() {
        eprintln!("warning: without a network namespace, the traffic includes other programs'");
    }

    // Crashes are measured in a settled cluster, so the idle step always comes first.
    let period = Duration::from_secs(options.idle);
    let idle = |cluster: &mut Cluster, row: &mut Row| membership::idle(cluster, row, period);
    let mut steps = vec![Step {
        name: "idle",
        title: "Scale: idle cluster",
        columns: membership::IDLE_COLUMNS,
        measure: &idle,
    }];
    if options.is_selected(Benchmark::Crash) {
        steps.push(Step {
            name: "crash",
            title: "Scale: detection of a crash",
            columns: membership::CRASH_COLUMNS,
            measure: &membership::crash,
        });
    }

    run_steps(config, "Nodes", &options.nodes, &steps)
}

/// Runs the steps in order on one cluster per size. Returns one table per step.
fn run_steps(
    config: &ClusterConfig,
    unit: &'static str,
    sizes: &[usize],
    steps: &[Step<'_>],
) -> Vec<Series> {
    let mut tables: Vec<Series> = steps
        .iter()
        .map(|step| Series {
            title: step.title,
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
