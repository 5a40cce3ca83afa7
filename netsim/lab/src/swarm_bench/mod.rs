//! Benchmark of peer against Docker Swarm: `lab bench --against swarm`.
//!
//! Both run on the same nodes, engines and images, and the same code drives them through the Docker
//! API. Each round measures Swarm first and then peer.

mod baseline;
mod cluster;
mod metrics;
mod orchestrator;
mod report;
mod steps;

pub(super) use cluster::service_spec;

use super::bench::CpuStopwatch;
use super::engine_choice::EngineChoice;
use super::process::{sh_ok, shell};
use super::{Lab, LabConfig};
use anyhow::{Context, Result, bail, ensure};
use cluster::Cluster;
use metrics::Metric;
use orchestrator::Orchestrator;
use report::Report;
use serde_json::{Value, json};
use std::path::PathBuf;
use steps::Step;

const NODES: usize = 5;
/// Tag of the test image that exits immediately on SIGTERM.
const TAG: &str = "exit";

/// Settings of the benchmark against Swarm.
#[derive(Debug, Clone)]
pub struct SwarmBenchConfig {
    /// The lab's directory.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// How often each step is measured. At least 1.
    pub rounds: usize,
    /// Names of the steps to run. Empty means all steps.
    pub steps: Vec<String>,
    /// Directory that receives `benchmarks.md` and `benchmarks.json`.
    pub docs: PathBuf,
}

/// Runs the benchmark and writes the results. If some steps fail, the other results are still
/// written and the failures are returned as one error.
pub fn run(config: &SwarmBenchConfig) -> Result<()> {
    ensure!(config.rounds > 0, "--rounds must be at least 1");
    ensure!(
        config.docs.is_dir(),
        "--docs {}: no such directory",
        config.docs.display()
    );
    let steps = select_steps(&config.steps)?;
    let previous = report::load_previous(&config.docs)?;

    let lab = LabConfig {
        nodes: NODES,
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    };
    let mut lab = Lab::up_without_agents(lab)?;
    let image = cluster::preload(&lab, TAG)?;

    let mut report = Report::default();
    let stopwatch = CpuStopwatch::start()?;
    let cpu_before = lab_cpu_s(&lab);
    let mut section = String::new();

    for round in 1..=config.rounds {
        baseline::measure(&lab, &steps, &image, &mut report)?;
        for orchestrator in Orchestrator::BOTH {
            eprintln!(
                "Round {round} of {}, {}:",
                config.rounds,
                orchestrator.name()
            );
            run_steps(&lab, orchestrator, &steps, &image, &mut report)?;
        }

        // Save after every round, because a full run takes hours and may be interrupted.
        let other_cores = other_busy_cores(&lab, cpu_before, &stopwatch);
        let json = report.json(&previous, describe_environment(config, other_cores)?);
        section = render_section(&json, &report);
        report::write(&config.docs, &json, &section)?;
    }

    lab.down()?;
    print!("{section}");

    if !report.failures.is_empty() {
        bail!(
            "{} measurements failed:\n{}",
            report.failures.len(),
            report.failures.join("\n")
        );
    }
    Ok(())
}

/// Returns the values that `--steps` accepts.
pub fn step_names() -> impl Iterator<Item = &'static str> {
    steps::ALL.iter().map(|step| step.name)
}

fn select_steps(names: &[String]) -> Result<Vec<&'static Step>> {
    if names.is_empty() {
        return Ok(steps::ALL.iter().collect());
    }

    let mut selected = Vec::new();
    for name in names {
        let step = steps::ALL.iter().find(|step| step.name == name);
        selected.push(step.with_context(|| format!("there is no step {name}"))?);
    }
    Ok(selected)
}

/// Runs all steps on one orchestrator. A failed step is recorded, and the next step gets a new
/// cluster.
fn run_steps(
    lab: &Lab,
    orchestrator: Orchestrator,
    steps: &[&Step],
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

/// Returns the average number of cores that programs outside the lab have used since `stopwatch`
/// started, or `None` without CPU accounting. `cpu_before` is the lab's CPU time at that start.
fn other_busy_cores(lab: &Lab, cpu_before: Option<f64>, stopwatch: &CpuStopwatch) -> Option<f64> {
    let lab_cpu = lab_cpu_s(lab)? - cpu_before?;
    let machine_cpu = stopwatch.cpu_seconds().unwrap_or(lab_cpu);

    let cores = (machine_cpu - lab_cpu) / stopwatch.elapsed_s();
    Some(cores.max(0.0))
}

fn lab_cpu_s(lab: &Lab) -> Option<f64> {
    (1..=lab.config.nodes).map(|node| lab.cpu_s(node)).sum()
}

/// Collects the software versions and a description of the machine.
fn describe_environment(config: &SwarmBenchConfig, other_cores: Option<f64>) -> Result<Value> {
    let engines = EngineChoice::from_env()?;
    let version_of = |name: &str| {
        let program = engines.program(1, name);
        first_line(&format!("'{}' --version", program.display()))
    };

    Ok(json!({
        "command": "lab bench --against swarm",
        "versions": {
            "peer": first_line(&format!("{} --version", config.peer.display()))?,
            "dockerd": version_of("dockerd")?,
            "containerd": version_of("containerd")?,
            "runc": version_of("runc")?,
            "docker_cli": first_line("docker --version")?,
            "registry": first_line("docker-registry --version")?,
        },
        "machine": {
            "system": first_line(". /etc/os-release && echo $PRETTY_NAME")?,
            "kernel": first_line("uname -sr")?,
            "processors": first_line("nproc")?,
            "processor": first_line("sed -n 's/^model name[^:]*: //p' /proc/cpuinfo")?,
            "memory": first_line("sed -n 's/^MemTotal: *//p' /proc/meminfo")?,
            "ip_vs": sh_ok("test -e /proc/net/ip_vs"),
            "others_busy_cores": other_cores.map(|cores| (cores * 100.0).round() / 100.0),
        },
    }))
}

/// Runs a shell command and returns the first line of its output.
fn first_line(command: &str) -> Result<String> {
    let output = shell(command)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    Ok(stdout.lines().next().unwrap_or_default().trim().to_owned())
}

/// Renders the generated section of `benchmarks.md`.
fn render_section(json: &Value, report: &Report) -> String {
    let failures: String = report
        .failures
        .iter()
        .map(|failure| format!("- Not measured: {failure}\n"))
        .collect();

    format!(
        "{}\n\n{}\nVersions: {}.\nMachine: {}.\n{failures}",
        include_str!("about.md").trim_end(),
        report::table(json),
        list_fields(&json["versions"]),
        list_fields(&json["machine"]),
    )
}

/// Formats a JSON object as `name: value; name: value`, without quotes around strings.
fn list_fields(object: &Value) -> String {
    let mut fields = Vec::new();
    for (name, value) in object.as_object().into_iter().flatten() {
        let text = match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        fields.push(format!("{name}: {text}"));
    }
    fields.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_selected_by_name() {
        assert_eq!(select_steps(&[]).unwrap().len(), steps::ALL.len());
        assert_eq!(
            select_steps(&["scale".to_owned()]).unwrap()[0].name,
            "scale"
        );
        let error = select_steps(&["nap".to_owned()]).err().unwrap().to_string();
        assert_eq!(error, "there is no step nap");
    }
}
