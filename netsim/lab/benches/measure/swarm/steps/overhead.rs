//! Benchmark steps for overhead: failed requests during changes, and the resource use of idle
//! nodes.

use super::seconds;
use super::update::change_env;
use crate::engines::dockerd_pid;
use crate::swarm::cluster::{Cluster, service_spec};
use crate::swarm::metrics::{self, Sample};
use crate::swarm::orchestrator::{Orchestrator, restart_engines};
use anyhow::{Context, Result};
use netsim_lab::Lab;
use netsim_lab::bench::{cpu_s, memory_kib};
use netsim_lab::load::{self, Load, LoadConfig, Mode};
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
    let nodes: Vec<usize> = (1..=cluster.nodes).collect();
    let targets = load::targets(&nodes, PORT)?;
    for target in &targets {
        cluster.wait_until("the port responds", super::TIMEOUT, |_| responds(*target))?;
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

/// Runs a load until its first request is complete. Returns true if no request failed.
fn responds(target: SocketAddr) -> Result<bool> {
    let probe = start_load(vec![target])?;
    while probe.completed() == 0 {
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(probe.stop().failures() == 0)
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
    let node = cluster.worker()?;

    let update = || update_service(cluster);
    let (update_failures, elapsed) = count_failures_during(cluster, publish_mode, update)?;
    cluster.remove(SERVICE)?;

    let (host_update_failures, _) = count_failures_during(cluster, "host", update)?;
    cluster.remove(SERVICE)?;

    let drain = || drain_node(cluster, node);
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

/// Replaces every task, and waits until the update is complete.
fn update_service(cluster: &Cluster) -> Result<()> {
    cluster.edit_spec(SERVICE, change_env)?;
    cluster.wait_update_state(SERVICE, "completed")?;
    Ok(())
}

/// Starts a drain, and returns after [`DRAIN_DURATION`].
fn drain_node(cluster: &Cluster, node: usize) -> Result<()> {
    let started_at = Instant::now();
    cluster.set_availability(node, "drain")?;
    std::thread::sleep(DRAIN_DURATION.saturating_sub(started_at.elapsed()));
    Ok(())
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

    let mut pids = lab.peer_pids(node);
    pids.push(dockerd_pid(lab, node)?);
    for pid in pids {
        sum.rss_mb += memory_kib(pid, "Rss")? as f64 * 1024.0 / 1e6;
        sum.anonymous_mb += memory_kib(pid, "Anonymous")? as f64 * 1024.0 / 1e6;
        sum.cpu_s += cpu_s(pid)?;
    }
    Ok(sum)
}

fn resource_usage_by_node(lab: &Lab) -> Result<Vec<ResourceUsage>> {
    (1..=lab.config.nodes)
        .map(|node| resource_usage(lab, node))
        .collect()
}

/// The cost of one idle node. The memory is measured at the end of the idle period.
struct IdleCost {
    rss_mb: f64,
    anonymous_mb: f64,
    cpu_s_per_min: f64,
    traffic_kb_per_min: f64,
}

/// Measures each idle node.
fn measure_idle(lab: &Lab) -> Result<Vec<IdleCost>> {
    std::thread::sleep(WARM_UP);

    let at_start = resource_usage_by_node(lab)?;
    let started_at = Instant::now();
    std::thread::sleep(IDLE_DURATION);
    let minutes = started_at.elapsed().as_secs_f64() / 60.0;
    let at_end = resource_usage_by_node(lab)?;

    let mut costs = Vec::new();
    for (before, after) in at_start.into_iter().zip(at_end) {
        let bytes = after.bytes.saturating_sub(before.bytes);
        costs.push(IdleCost {
            rss_mb: after.rss_mb,
            anonymous_mb: after.anonymous_mb,
            cpu_s_per_min: (after.cpu_s - before.cpu_s) / minutes,
            traffic_kb_per_min: bytes as f64 / minutes / 1e3,
        });
    }
    Ok(costs)
}

/// Measures what an empty cluster adds to the resource use of freshly started engines.
pub fn idle(cluster: &Cluster) -> Result<Vec<Sample>> {
    let lab = cluster.lab;
    let orchestrator = cluster.orchestrator;

    restart_engines(lab)?;
    let baseline = measure_idle(lab)?;

    restart_engines(lab)?;
    orchestrator.prepare_nodes(lab)?;
    let formed = orchestrator.form_cluster(lab, cluster.nodes, cluster.image())?;
    let clustered = measure_idle(lab)?;

    let leader = added_cost(&baseline, &clustered, formed.cluster.leader()?)?;
    let worker = added_cost(&baseline, &clustered, formed.cluster.worker()?)?;
    Ok(vec![
        (metrics::IDLE_MEMORY_LEADER, Some(leader.rss_mb)),
        (metrics::IDLE_ANONYMOUS_LEADER, Some(leader.anonymous_mb)),
        (metrics::IDLE_CPU_LEADER, Some(leader.cpu_s_per_min)),
        (metrics::IDLE_BYTES_LEADER, Some(leader.traffic_kb_per_min)),
        (metrics::IDLE_MEMORY_WORKER, Some(worker.rss_mb)),
        (metrics::IDLE_ANONYMOUS_WORKER, Some(worker.anonymous_mb)),
        (metrics::IDLE_CPU_WORKER, Some(worker.cpu_s_per_min)),
        (metrics::IDLE_BYTES_WORKER, Some(worker.traffic_kb_per_min)),
    ])
}

/// Returns how much more a node costs as a member of the cluster than with its engine alone.
fn added_cost(baseline: &[IdleCost], clustered: &[IdleCost], node: usize) -> Result<IdleCost> {
    let (before, after) = baseline
        .get(node - 1)
        .zip(clustered.get(node - 1))
        .context("the node was not measured")?;

    Ok(IdleCost {
        rss_mb: after.rss_mb - before.rss_mb,
        anonymous_mb: after.anonymous_mb - before.anonymous_mb,
        cpu_s_per_min: after.cpu_s_per_min - before.cpu_s_per_min,
        traffic_kb_per_min: after.traffic_kb_per_min - before.traffic_kb_per_min,
    })
}
