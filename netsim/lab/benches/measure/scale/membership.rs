//! The benchmarks that vary the number of nodes: forming, idling and detecting a crash.

use super::cluster::Cluster;
use super::report::{Column, Row};
use super::workload::service_spec;
use anyhow::{Context, Result};
use netsim_lab::bench::median;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The number of crashes per cluster.
const CRASHES: usize = 3;
/// The size of an IPv4 header and a UDP header.
const HEADER_BYTES: f64 = 28.0;

const FORM: Column = Column {
    key: "form_s",
    title: "Time to form (s)",
    decimals: 1,
};
const MEMORY: Column = Column {
    key: "anonymous_mib",
    title: "Anonymous memory, median (MiB)",
    decimals: 1,
};
const MAX_MEMORY: Column = Column {
    key: "max_anonymous_mib",
    title: "Maximum (MiB)",
    decimals: 1,
};
const UDP_BYTES: Column = Column {
    key: "udp_bytes_per_s",
    title: "UDP payload sent per node (B/s)",
    decimals: 0,
};
const IP_BYTES: Column = Column {
    key: "ip_bytes_per_s",
    title: "With IP and UDP headers (B/s)",
    decimals: 0,
};
const CPU: Column = Column {
    key: "cpu_percent",
    title: "CPU per agent (% of a core)",
    decimals: 2,
};
const FAILED_JOINS: Column = Column {
    key: "failed_joins",
    title: "Failed joins",
    decimals: 0,
};
const MARKED_DOWN: Column = Column {
    key: "marked_down",
    title: "Healthy nodes marked down",
    decimals: 0,
};
const MOVED: Column = Column {
    key: "tasks_moved",
    title: "Tasks moved",
    decimals: 0,
};
const ELECTIONS: Column = Column {
    key: "leader_changes",
    title: "Leader changes",
    decimals: 0,
};
const DETECTION: Column = Column {
    key: "detection_s",
    title: "Time to detect, median (s)",
    decimals: 2,
};
const MAX_DETECTION: Column = Column {
    key: "max_detection_s",
    title: "Maximum (s)",
    decimals: 2,
};

/// The columns that [`idle`] measures.
pub const IDLE_COLUMNS: &[Column] = &[
    FORM,
    MEMORY,
    MAX_MEMORY,
    UDP_BYTES,
    IP_BYTES,
    CPU,
    FAILED_JOINS,
    MARKED_DOWN,
    MOVED,
    ELECTIONS,
];
/// The columns that [`crash`] measures.
pub const CRASH_COLUMNS: &[Column] = &[DETECTION, MAX_DETECTION];

/// Forms a cluster of `row.size` nodes, lets it settle for `duration`, and measures it for as long.
pub fn idle(cluster: &mut Cluster, row: &mut Row, duration: Duration) -> Result<()> {
    // The first half of the nodes get one task each as they join. The other half has room for the
    // replacements, so every task beyond these was moved.
    let replicas = row.size.div_ceil(2);
    let mut spec = service_spec("resident", 1, replicas);
    spec["TaskTemplate"]["Placement"] = json!({"MaxReplicas": 1});
    cluster.client(0).post("/services/create", &spec)?;

    // The counts below are recorded even if the measurement fails.
    let result = form_and_idle(cluster, row, replicas, duration);
    let marked_down: BTreeSet<&String> = cluster
        .agents
        .iter()
        .flat_map(|agent| &agent.log.marked_down)
        .collect();
    row.set(FAILED_JOINS, cluster.failed_joins as f64);
    row.set(MARKED_DOWN, marked_down.len() as f64);

    let tasks = cluster.total(|log| log.tasks.len());
    row.set(MOVED, tasks.saturating_sub(replicas) as f64);

    // The first election is not a change of the leader.
    let elections = cluster.total(|log| log.elections);
    row.set(ELECTIONS, (elections - 1) as f64);
    result
}

fn form_and_idle(
    cluster: &mut Cluster,
    row: &mut Row,
    replicas: usize,
    duration: Duration,
) -> Result<()> {
    row.set(FORM, cluster.grow_to(row.size)?);
    cluster.wait_until("the tasks run", |cluster| {
        Ok(cluster.total(|log| log.running.len()) >= replicas)
    })?;
    cluster.run_for(duration)?;

    let cpu_before: f64 = cluster.cpu_s_by_agent()?.iter().sum();
    let before = cluster.traffic()?;
    let started_at = Instant::now();
    cluster.run_for(duration)?;
    let after = cluster.traffic()?;
    let node_seconds = started_at.elapsed().as_secs_f64() * row.size as f64;

    let bytes = (after.bytes - before.bytes) as f64;
    let packets = (after.packets - before.packets) as f64;
    row.set(IP_BYTES, bytes / node_seconds);
    row.set(UDP_BYTES, (bytes - packets * HEADER_BYTES) / node_seconds);

    let cpu_after: f64 = cluster.cpu_s_by_agent()?.iter().sum();
    row.set(CPU, 100.0 * (cpu_after - cpu_before) / node_seconds);

    let memory = cluster
        .agents
        .iter()
        .map(|agent| agent.anonymous_mib())
        .collect::<Result<Vec<f64>>>()?;
    row.set(MEMORY, median(memory.iter().copied()));
    row.set(MAX_MEMORY, memory.into_iter().fold(0.0, f64::max));
    Ok(())
}

/// Freezes one follower at a time, and measures when each other node marks it as down.
///
/// A frozen process is silent, like a machine without power. The port of a killed process would
/// return ICMP errors.
pub fn crash(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let victims: Vec<usize> = cluster.followers().take(CRASHES).collect();
    let mut samples = Vec::new();
    for victim in victims {
        cluster.wait_until("all nodes are up", |cluster| Ok(cluster.is_formed()))?;
        samples.extend(freeze_until_detected(cluster, victim)?);

        cluster.agents[victim].signal("CONT")?;
        cluster.wait_until("the node has rejoined", |cluster| Ok(cluster.is_formed()))?;
        cluster.run_for(Duration::from_secs(3))?;
    }

    row.set(DETECTION, median(samples.iter().copied()));
    row.set(MAX_DETECTION, samples.into_iter().fold(0.0, f64::max));
    Ok(())
}

/// Freezes an agent and leaves it frozen. Returns the seconds until each other node marked it as
/// down.
fn freeze_until_detected(cluster: &mut Cluster, victim: usize) -> Result<Vec<f64>> {
    let id = cluster.agents[victim].log.id.clone();
    let id = id.context("the agent has not started")?;
    let observers: Vec<usize> = (0..cluster.agents.len())
        .filter(|index| *index != victim)
        .collect();

    cluster.agents[victim].signal("STOP")?;
    let crashed_at = Instant::now();

    let mut detected_after = BTreeMap::new();
    cluster.wait_until("all nodes have detected the crash", |cluster| {
        for &observer in &observers {
            if !cluster.agents[observer].log.up.contains(&id) {
                detected_after
                    .entry(observer)
                    .or_insert_with(|| crashed_at.elapsed().as_secs_f64());
            }
        }
        Ok(detected_after.len() == observers.len())
    })?;

    Ok(detected_after.into_values().collect())
}
