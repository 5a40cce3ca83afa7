//! Benchmark steps for overhead: failed requests during changes, and the resource use of idle
//! nodes.

use super::seconds;
use super::update::change_env;
use crate::bench::{cpu_s, dockerd_pid, memory_kib};
use crate::load::{Load, LoadConfig, Mode};
use crate::swarm_bench::cluster::{Cluster, service_spec};
use crate::swarm_bench::metrics::{self, Sample};
use crate::swarm_bench::orchestrator::{Orchestrator, reset_nodes};
use crate::{Lab, address};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const SERVICE: &str = "served";
const PORT: u16 = 9_000;
/// How long the load runs before and after the measured action.
const MARGIN: Duration = Duration::from_secs(2);
/// Pause between the requests of one client. Gives about 100 requests per second per node.
const THINK_TIME: Duration = Duration::from_millis(10);
/// How long requests are counted after a drain starts.
const DRAIN_DURATION: Duration = Duration::from_secs(10);
/// Wait after startup before the idle measurement begins.
const WARM_UP: Duration = Duration::from_secs(15);
const IDLE_DURATION: Duration = Duration::from_secs(30);

/// Returns a spec with five replicas and a published port. `mode` is `host` (only on a replica's
/// node) or `ingress` (on every node).
fn published_spec(cluster: &Cluster, mode: &str) -> Value {
    let mut spec = service_spec(SERVICE, cluster.image(), 5);
    let port =
        json!({"Protocol": "tcp", "TargetPort": 5000, "PublishedPort": PORT, "PublishMode": mode});
    spec["EndpointSpec"] = json!({"Ports": [port]});
    spec["UpdateConfig"] = json!({"Parallelism": 1, "Order": "stop-first", "Monitor": 100_000_000});
    spec
}

/// Runs `action` under load and returns the number of failed requests and the action's duration.
/// Each node receives about 100 requests per second, each on a new connection.
fn count_failures_during(
    cluster: &Cluster,
    mode: &str,
    action: impl FnOnce() -> Result<()>,
) -> Result<(f64, Duration)> {
    cluster.create(&published_spec(cluster, mode))?;
    let target = |node: usize| Ok(SocketAddr::new(address(node).parse()?, PORT));
    let targets = (1..=cluster.nodes)
        .map(target)
        .collect::<Result<Vec<_>>>()?;
    for target in &targets {
        cluster.wait_until("the port responds", super::TIMEOUT, |_| {
            let probe = start_load(vec![*target])?;
            while probe.completed() == 0 {
                std::thread::sleep(Duration::from_millis(5));
            }
            Ok(probe.stop().failures() == 0)
        })?;
    }
    let load = start_load(targets)?;
    std::thread::sleep(MARGIN);
    let started_at = Instant::now();
    let result = action();
    let elapsed = started_at.elapsed();
    std::thread::sleep(MARGIN);
    let report = load.stop();
    eprintln!(
        "    {} of {} requests failed (port {mode}): {:?}",
        report.failures(),
        report.requests(),
        report.failed
    );
    result?;
    Ok((report.failures() as f64, elapsed))
}

fn start_load(targets: Vec<SocketAddr>) -> Result<Load> {
    let timeout = Duration::from_secs(1);
    let expected_prefix = "Hello from greeter ".to_owned();
    Load::start(LoadConfig {
        targets,
        mode: Mode::New,
        clients: 1,
        timeout,
        think_time: THINK_TIME,
        expected_prefix,
    })
}

/// Counts failed requests during a rolling update and during a drain.
pub fn requests(cluster: &Cluster) -> Result<Vec<Sample>> {
    // Swarm's ingress mesh needs the `ip_vs` kernel module. Without the module, the port never
    // responds.
    let publish_mode = match cluster.orchestrator {
        Orchestrator::Swarm => "host",
        Orchestrator::Peer => "ingress",
    };
    let update = || {
        cluster.edit_spec(SERVICE, change_env)?;
        cluster.wait_update_state(SERVICE, "completed").map(drop)
    };
    let node = cluster.worker()?;
    let drain = || {
        let started_at = Instant::now();
        cluster.set_availability(node, "drain")?;
        std::thread::sleep(DRAIN_DURATION.saturating_sub(started_at.elapsed()));
        Ok(())
    };
    let (update_failures, elapsed) = count_failures_during(cluster, publish_mode, update)?;
    cluster.remove(SERVICE)?;
    let (host_update_failures, _) = count_failures_during(cluster, "host", update)?;
    cluster.remove(SERVICE)?;
    let (drain_failures, _) = count_failures_during(cluster, publish_mode, drain)?;
    cluster.set_availability(node, "active")?;
    cluster.remove(SERVICE)?;
    Ok(vec![
        (metrics::FAILED_UPDATE, Some(update_failures)),
        (metrics::LOADED_UPDATE, seconds(elapsed)),
        (metrics::FAILED_UPDATE_HOST, Some(host_update_failures)),
        (metrics::FAILED_DRAIN, Some(drain_failures)),
    ])
}

/// Combined resource use of a node's engine, agent and network daemon.
#[derive(Clone, Copy)]
struct ResourceUsage {
    rss_mb: f64,
    anonymous_mb: f64,
    cpu_s: f64,
    bytes: u64,
}

fn resource_usage(lab: &Lab, node: usize) -> Result<ResourceUsage> {
    let mut sum = ResourceUsage {
        rss_mb: 0.0,
        anonymous_mb: 0.0,
        cpu_s: 0.0,
        bytes: lab.link_bytes(node)?,
    };
    for pid in lab
        .peer_pids(node)
        .into_iter()
        .chain([dockerd_pid(lab, node)?])
    {
        sum.rss_mb += memory_kib(pid, "Rss")? as f64 * 1024.0 / 1e6;
        sum.anonymous_mb += memory_kib(pid, "Anonymous")? as f64 * 1024.0 / 1e6;
        sum.cpu_s += cpu_s(pid)?;
    }
    Ok(sum)
}

/// Measures each idle node. Returns its final resident and anonymous memory in MB, CPU seconds per
/// minute and kB of traffic per minute.
fn measure_idle(lab: &Lab) -> Result<Vec<[f64; 4]>> {
    std::thread::sleep(WARM_UP);
    let sample_all = || {
        (1..=lab.config.nodes)
            .map(|node| resource_usage(lab, node))
            .collect::<Result<Vec<_>>>()
    };
    let (before, started_at) = (sample_all()?, Instant::now());
    std::thread::sleep(IDLE_DURATION);
    let minutes = started_at.elapsed().as_secs_f64() / 60.0;
    let difference = |(before, after): (ResourceUsage, ResourceUsage)| {
        let (cpu_s, bytes) = (
            after.cpu_s - before.cpu_s,
            after.bytes.saturating_sub(before.bytes),
        );
        [
            after.rss_mb,
            after.anonymous_mb,
            cpu_s / minutes,
            bytes as f64 / minutes / 1e3,
        ]
    };
    Ok(before
        .into_iter()
        .zip(sample_all()?)
        .map(difference)
        .collect())
}

/// Measures what an empty cluster adds to the resource use of freshly started engines.
pub fn idle(cluster: &Cluster) -> Result<Vec<Sample>> {
    let (lab, orchestrator) = (cluster.lab, cluster.orchestrator);
    let restart_engines = || {
        (1..=lab.config.nodes).try_for_each(|node| lab.kill_engine(node))?;
        reset_nodes(lab)
    };
    restart_engines()?;
    let baseline = measure_idle(lab)?;
    restart_engines()?;
    orchestrator.prepare_nodes(lab)?;
    let cluster = orchestrator
        .form_cluster(lab, cluster.nodes, cluster.image())?
        .cluster;
    let clustered = measure_idle(lab)?;
    let (leader, worker) = (cluster.leader()?, cluster.worker()?);
    let added = |node: usize| -> Result<[f64; 4]> {
        let (before, after) = baseline
            .get(node - 1)
            .zip(clustered.get(node - 1))
            .context("the node was not measured")?;
        Ok(std::array::from_fn(|n| after[n] - before[n]))
    };
    let metrics_by_role = [
        [
            metrics::IDLE_MEMORY_LEADER,
            metrics::IDLE_ANONYMOUS_LEADER,
            metrics::IDLE_CPU_LEADER,
            metrics::IDLE_BYTES_LEADER,
        ],
        [
            metrics::IDLE_MEMORY_WORKER,
            metrics::IDLE_ANONYMOUS_WORKER,
            metrics::IDLE_CPU_WORKER,
            metrics::IDLE_BYTES_WORKER,
        ],
    ];
    let mut samples = Vec::new();
    for (node, node_metrics) in [leader, worker].into_iter().zip(metrics_by_role) {
        samples.extend(node_metrics.into_iter().zip(added(node)?.map(Some)));
    }
    Ok(samples)
}
