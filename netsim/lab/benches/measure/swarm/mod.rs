//! Benchmark of peer against Docker Swarm.
//!
//! Both run on the same five nodes, with their default settings: Swarm with three managers and two
//! workers, and peer with five equal nodes. The same code drives both through the Docker API, and
//! polls every 20 ms or every 1% of the elapsed time. The image is pulled in advance, and exits at
//! once on SIGTERM. Each round measures Swarm first and then peer.
//!
//! - **Writes.** Both clusters have three managers. A latency is the median of 200 requests, each
//!   on a new connection. The concurrent clients create and remove configs.
//! - **Faults.** A power cut takes the link down, which starts the timing, and then kills all
//!   processes. A write is attempted every 250 ms on the remaining managers in turn. An accepted
//!   change that is not applied within 90 s counts as "never".
//! - **Failed requests.** One client per node opens a connection for each request, times out after
//!   1 s, and pauses for 10 ms. Swarm's mesh needs the kernel module `ip_vs`, so its services use
//!   host-mode ports, which are closed on a node without a replica.
//! - **Between tasks.** One iperf3 stream runs for 3 s, and then requests on one connection.
//! - **Idle.** Five empty nodes are measured for 30 s, starting 15 s after the cluster was formed.
//!   The rows show the difference from the same engines without a cluster.

mod baseline;
mod cluster;
mod metrics;
mod orchestrator;
mod report;
mod steps;
mod topic;

pub use cluster::service_spec;

use crate::{Rounds, Target};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use cluster::Cluster;
use metrics::Metric;
use netsim_lab::{Lab, example_images};
use orchestrator::Orchestrator;
use report::Report;
use steps::Step;
use topic::Topic;

const NODES: usize = 5;
/// Tag of the test image that exits immediately on SIGTERM.
const TAG: &str = "exit";

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Topics to measure (default: all, which takes hours)
    #[arg(value_enum)]
    topics: Vec<Topic>,
    #[command(flatten)]
    rounds: Rounds,
}

/// Runs the benchmark. A failed step does not end it: the failures are returned as one error.
pub fn run(target: &Target, options: &Options) -> Result<()> {
    let topics = if options.topics.is_empty() {
        Topic::value_variants()
    } else {
        &options.topics
    };

    // A lab cannot download packages.
    if topics.contains(&Topic::Network) {
        example_images::build(&["iperf3"])?;
    }
    let mut lab = Lab::up_without_agents(target.lab_config(NODES))?;
    let image = cluster::preload(&lab, TAG)?;

    let mut failures = Vec::new();
    for topic in topics {
        let report = measure_topic(&lab, *topic, options.rounds, &image)?;

        // Each table is stored at once, because a long run may be interrupted.
        if let Some(table) = report.table(*topic) {
            target.store(vec![table])?;
        }
        failures.extend(report.failures);
    }
    lab.down()?;

    ensure!(
        failures.is_empty(),
        "{} measurements failed:\n{}",
        failures.len(),
        failures.join("\n")
    );
    Ok(())
}

fn measure_topic(lab: &Lab, topic: Topic, rounds: Rounds, image: &str) -> Result<Report> {
    let mut report = Report::default();
    for round in 1..=rounds.count {
        baseline::measure(lab, topic, image, &mut report)?;

        for orchestrator in Orchestrator::BOTH {
            let name = orchestrator.name();
            eprintln!("{topic:?}, round {round} of {}, {name}:", rounds.count);
            run_steps(lab, orchestrator, topic.steps(), image, &mut report)?;
        }
    }
    Ok(report)
}

/// Runs all steps on one orchestrator. A failed step is recorded, and the next step gets a new
/// cluster.
fn run_steps(
    lab: &Lab,
    orchestrator: Orchestrator,
    steps: &[Step],
    image: &str,
    report: &mut Report,
) -> Result<()> {
    let mut reusable: Option<Cluster> = None;
    for step in steps {
        let cluster = match reusable.take() {
            Some(cluster) if cluster.nodes == step.nodes => Ok(cluster),
            _ => form_cluster(lab, orchestrator, step.nodes, image, report),
        };

        match cluster.and_then(|cluster| run_step(cluster, step, report)) {
            Ok(cluster) => reusable = cluster,
            Err(error) => {
                eprintln!("  {} {}: FAILED: {error:#}", orchestrator.name(), step.name);
                let failure = format!("{}, {}: {error:#}", orchestrator.name(), step.name);
                report.failures.push(failure);
            }
        }
    }

    orchestrator::reset_nodes(lab)
}

/// Runs a step and records its samples. Returns the cluster if the next step can reuse it.
fn run_step<'l>(
    cluster: Cluster<'l>,
    step: &Step,
    report: &mut Report,
) -> Result<Option<Cluster<'l>>> {
    for (metric, value) in (step.measure)(&cluster)? {
        record_sample(report, cluster.orchestrator, metric, value);
    }

    if step.destructive {
        Ok(None)
    } else {
        Ok(Some(cluster))
    }
}

/// Resets the nodes and forms a new cluster. Records the formation times of a full-size cluster.
fn form_cluster<'l>(
    lab: &'l Lab,
    orchestrator: Orchestrator,
    nodes: usize,
    image: &str,
    report: &mut Report,
) -> Result<Cluster<'l>> {
    orchestrator::reset_nodes(lab)?;
    orchestrator.prepare_nodes(lab)?;
    let formed = orchestrator.form_cluster(lab, nodes, image)?;

    if nodes == NODES {
        record_sample(
            report,
            orchestrator,
            metrics::FORMED,
            Some(formed.ready.as_secs_f64()),
        );
        record_sample(
            report,
            orchestrator,
            metrics::FAULT_TOLERANT,
            Some(formed.fault_tolerant.as_secs_f64()),
        );
    }
    Ok(formed.cluster)
}

/// Prints a sample and adds it to the report.
fn record_sample(
    report: &mut Report,
    orchestrator: Orchestrator,
    metric: Metric,
    value: Option<f64>,
) {
    let text = value.map_or("never".to_owned(), |value| {
        format!("{value:.3} {}", metric.unit)
    });
    eprintln!("  {:<6} {:<90} {text}", orchestrator.name(), metric.name);
    report.add(orchestrator, metric, value);
}
