//! Benchmark steps that lose nodes: drains, power cuts, crashes, partitions and loss of quorum.
//!
//! Timing starts when the fault has taken effect.

use super::{TIMEOUT, seconds};
use crate::engines::running_containers;
use crate::swarm::cluster::{Cluster, service_spec};
use crate::swarm::metrics::{self, Metric, Sample};
use crate::swarm::orchestrator::{MANAGERS, Orchestrator};
use anyhow::{Context, Result, bail};
use netsim_lab::Lab;
use serde_json::json;
use std::time::{Duration, Instant};

const SERVICE: &str = "hit";
/// A service pinned to one surviving node. Scaling it shows whether scheduling still works.
const CANARY: &str = "canary";
/// How long a cluster stays without a quorum.
const NO_QUORUM_DURATION: Duration = Duration::from_secs(45);
/// How long to wait for an accepted change to be applied. Swarm may never apply it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(90);

/// Times the drain of a node with 8 tasks, and records the largest number of missing replicas.
pub fn drain(cluster: &Cluster) -> Result<Vec<Sample>> {
    let replicas = 8 * cluster.nodes;
    cluster.create(&service_spec(SERVICE, cluster.image(), replicas))?;

    let node = cluster.worker()?;
    let drained_id = cluster.node_id(node)?;
    let task_count = cluster
        .running(SERVICE)?
        .iter()
        .filter(|node_id| **node_id == drained_id)
        .count();
    if task_count != 8 {
        bail!("node {node} runs {task_count} of {replicas} replicas, not 8");
    }

    let mut min_running = replicas;
    let started_at = Instant::now();
    cluster.set_availability(node, "drain")?;
    cluster.wait_until("the drained node is empty", TIMEOUT, |cluster| {
        let running = cluster.running(SERVICE)?;
        min_running = min_running.min(running.len());

        let moved = running.len() == replicas && !running.contains(&drained_id);
        Ok(moved && running_containers(cluster.lab, node)?.is_empty())
    })?;
    let elapsed = started_at.elapsed();

    cluster.set_availability(node, "active")?;
    cluster.remove(SERVICE)?;
    Ok(vec![
        (metrics::DRAIN, seconds(elapsed)),
        (
            metrics::DRAIN_MISSING,
            Some((replicas - min_running) as f64),
        ),
    ])
}

/// Starts ten replicas, two per node, injects a fault into a worker, and times the rescheduling of
/// its tasks. `inject_fault` returns the time of the fault.
fn lose_worker(
    cluster: &Cluster,
    metric: Metric,
    inject_fault: impl FnOnce(&Lab, usize) -> Result<Instant>,
) -> Result<Vec<Sample>> {
    cluster.create(&service_spec(SERVICE, cluster.image(), 10))?;
    let node = cluster.worker()?;
    let lost_ids = [cluster.node_id(node)?];

    let started_at = inject_fault(cluster.lab, node)?;
    cluster.wait_until("its tasks run elsewhere", TIMEOUT, |cluster| {
        Ok(cluster.count_running_outside(SERVICE, &lost_ids)? == 10)
    })?;
    Ok(vec![(metric, seconds(started_at.elapsed()))])
}

/// Times the recovery after a worker loses power.
pub fn worker_power(cluster: &Cluster) -> Result<Vec<Sample>> {
    lose_worker(cluster, metrics::WORKER_POWER, cut_power)
}

/// Times the recovery after a worker's engine is killed.
pub fn worker_engine(cluster: &Cluster) -> Result<Vec<Sample>> {
    lose_worker(cluster, metrics::WORKER_ENGINE, |lab, node| {
        lab.kill_engine(node)?;
        Ok(Instant::now())
    })
}

/// Times the recovery after a worker's engine and agent are killed while its link stays up.
pub fn worker_crash(cluster: &Cluster) -> Result<Vec<Sample>> {
    lose_worker(cluster, metrics::WORKER_CRASH, |lab, node| {
        kill_node(lab, node)?;
        Ok(Instant::now())
    })
}

/// Cuts a node's power and returns the time of the cut. The link goes down first, so other nodes do
/// not see connections close.
fn cut_power(lab: &Lab, node: usize) -> Result<Instant> {
    lab.set_link(node, false)?;
    let started_at = Instant::now();
    kill_node(lab, node)?;
    Ok(started_at)
}

fn power_on(cluster: &Cluster, node: usize) -> Result<()> {
    cluster.lab.set_link(node, true)?;
    cluster.lab.start_engine(node)?;
    match cluster.orchestrator {
        Orchestrator::Swarm => Ok(()),
        Orchestrator::Peer => cluster.lab.start_agent(node, None),
    }
}

/// Kills a node's agent, engine and containers.
fn kill_node(lab: &Lab, node: usize) -> Result<()> {
    if lab.is_agent_running(node) {
        lab.kill_agent(node)?;
    }
    lab.kill_network_daemon(node)?;
    lab.kill_engine(node)
}

/// Times the recovery after the leader loses power.
pub fn leader_power(cluster: &Cluster) -> Result<Vec<Sample>> {
    let recovery = lose_leader(cluster, LeaderFault::PowerCut)?;
    Ok(vec![
        (metrics::LEADER_UPDATE, seconds(recovery.accepted_after)),
        (
            metrics::LEADER_SCHEDULE,
            recovery.applied_after.and_then(seconds),
        ),
        (
            metrics::LEADER_TASKS,
            recovery.rescheduled_after.and_then(seconds),
        ),
    ])
}

/// Times the recovery after the leader's engine and agent are killed while its link stays up.
pub fn leader_crash(cluster: &Cluster) -> Result<Vec<Sample>> {
    let recovery = lose_leader(cluster, LeaderFault::Crash)?;
    Ok(vec![
        (
            metrics::LEADER_CRASH_UPDATE,
            seconds(recovery.accepted_after),
        ),
        (
            metrics::LEADER_CRASH_SCHEDULE,
            recovery.applied_after.and_then(seconds),
        ),
        (
            metrics::LEADER_CRASH_TASKS,
            recovery.rescheduled_after.and_then(seconds),
        ),
    ])
}

/// The way in which the leader fails.
#[derive(Clone, Copy)]
enum LeaderFault {
    /// The link goes down first, so other nodes do not see connections close.
    PowerCut,
    /// The processes are killed while the link stays up.
    Crash,
}

/// Durations of the recovery from the loss of the leader. `None` is a timeout.
struct LeaderRecovery {
    /// Until another manager accepts a change.
    accepted_after: Duration,
    /// Until that change is applied.
    applied_after: Option<Duration>,
    /// Until the leader's tasks run elsewhere.
    rescheduled_after: Option<Duration>,
}

/// Fails the leader, scales the canary through another manager, and times the recovery.
fn lose_leader(cluster: &Cluster, fault: LeaderFault) -> Result<LeaderRecovery> {
    cluster.create(&service_spec(SERVICE, cluster.image(), 10))?;
    let leader = cluster.leader()?;
    let worker = cluster.worker()?;
    create_canary(cluster, worker)?;
    let lost_ids = [cluster.node_id(leader)?];

    match fault {
        LeaderFault::PowerCut => cluster.lab.set_link(leader, false)?,
        // Kill the leader before the first write attempt. Otherwise the leader could accept the
        // change and then lose it.
        LeaderFault::Crash => kill_node(cluster.lab, leader)?,
    }
    let started_at = Instant::now();
    let accepted_after = write_without_leader(cluster, leader, fault)?;

    let survivor = cluster.managers_except(leader).next();
    let cluster = cluster.via_node(survivor.context("no other manager")?);
    let mut applied_after = None;
    let mut rescheduled_after = None;
    cluster.wait_until(
        "the leader's tasks run elsewhere, and the change is applied or has timed out",
        TIMEOUT,
        |cluster| {
            if applied_after.is_none() && cluster.running(CANARY)?.len() == 2 {
                applied_after = Some(started_at.elapsed());
            }
            if rescheduled_after.is_none()
                && cluster.count_running_outside(SERVICE, &lost_ids)? == 10
            {
                rescheduled_after = Some(started_at.elapsed());
            }

            let is_change_over = applied_after.is_some() || started_at.elapsed() > APPLY_TIMEOUT;
            Ok(rescheduled_after.is_some() && is_change_over)
        },
    )?;

    Ok(LeaderRecovery {
        accepted_after,
        applied_after,
        rescheduled_after,
    })
}

/// Scales the canary to 2 through the other managers. Returns the time until one accepts the write.
fn write_without_leader(cluster: &Cluster, leader: usize, fault: LeaderFault) -> Result<Duration> {
    std::thread::scope(|scope| {
        // After a simulated power cut, the node's processes must still be killed. Killing them
        // takes time, so it runs in parallel with the write attempts.
        let killer = scope.spawn(|| match fault {
            LeaderFault::PowerCut => kill_node(cluster.lab, leader),
            LeaderFault::Crash => Ok(()),
        });

        let others = cluster.managers_except(leader);
        let accepted_after = cluster.wait_write_accepted(others, TIMEOUT, CANARY, 2);

        killer
            .join()
            .unwrap_or_else(|_| bail!("a thread panicked"))?;
        accepted_after?.context("no node accepted the change")
    })
}

/// Gracefully restarts the orchestrator on a worker, as an upgrade would. Counts the containers
/// that stop and times the recovery.
pub fn restart(cluster: &Cluster) -> Result<Vec<Sample>> {
    cluster.create(&service_spec(SERVICE, cluster.image(), 10))?;
    let lab = cluster.lab;
    let node = cluster.worker()?;
    let before = running_containers(lab, node)?;

    let started_at = Instant::now();
    match cluster.orchestrator {
        Orchestrator::Swarm => {
            lab.stop_engine(node)?;
            lab.start_engine(node)?;
        }
        Orchestrator::Peer => {
            lab.stop_agent(node)?;
            lab.start_agent(node, None)?;
        }
    }

    cluster.wait_until(
        "all nodes are ready and all replicas run",
        TIMEOUT,
        |cluster| {
            Ok(cluster.ready_nodes()?.len() == cluster.nodes
                && cluster.running(SERVICE)?.len() == 10)
        },
    )?;

    // A manager's view may be stale, so also check the engines.
    cluster.wait_container_count(10)?;
    let elapsed = started_at.elapsed();

    let after = running_containers(lab, node)?;
    let stopped = before
        .iter()
        .filter(|container| !after.contains(container))
        .count();
    Ok(vec![
        (metrics::RESTART_STOPPED, Some(stopped as f64)),
        (metrics::RESTART_READY, seconds(elapsed)),
    ])
}

fn create_canary(cluster: &Cluster, node: usize) -> Result<()> {
    let mut canary = service_spec(CANARY, cluster.image(), 1);
    canary["TaskTemplate"]["Placement"] =
        json!({"Constraints": [format!("node.hostname==node{node}")]});
    cluster.create(&canary).map(drop)
}

/// Partitions the leader and one worker from the other three nodes, then heals the partition. Times
/// the recovery from both events.
pub fn partition(cluster: &Cluster) -> Result<Vec<Sample>> {
    cluster.create(&service_spec(SERVICE, cluster.image(), 10))?;

    let leader = cluster.leader()?;
    let worker = cluster.worker()?;
    let minority = [leader, worker];
    let majority: Vec<usize> = (1..=cluster.nodes)
        .filter(|node| !minority.contains(node))
        .collect();
    let canary_node = *majority.last().context("the majority side is empty")?;
    create_canary(cluster, canary_node)?;

    let lost_ids = [cluster.node_id(leader)?, cluster.node_id(worker)?];
    for minority_node in minority {
        for majority_node in &majority {
            cluster.lab.cut(minority_node, *majority_node)?;
        }
    }

    let started_at = Instant::now();
    let others = cluster.managers_except(leader);
    cluster
        .wait_write_accepted(others.clone(), TIMEOUT, CANARY, 2)?
        .context("no node accepted the change")?;
    let accepted_after = started_at.elapsed();

    let cluster = cluster.via_node(others.clone().next().context("no other manager")?);
    cluster.wait_until("the minority's tasks run elsewhere", TIMEOUT, |cluster| {
        Ok(cluster.count_running_outside(SERVICE, &lost_ids)? == 10)
    })?;
    let moved = started_at.elapsed();

    let started_at = Instant::now();
    cluster.lab.heal()?;
    cluster.wait_until("all nodes are ready again", TIMEOUT, |cluster| {
        Ok(cluster.ready_nodes()?.len() == cluster.nodes)
    })?;
    let ready = started_at.elapsed();

    // Ten replicas of the service and two of the canary.
    cluster.wait_container_count(12)?;

    Ok(vec![
        (metrics::PARTITION_UPDATE, seconds(accepted_after)),
        (metrics::PARTITION_TASKS, seconds(moved)),
        (metrics::PARTITION_READY, seconds(ready)),
        (metrics::PARTITION_SURPLUS, seconds(started_at.elapsed())),
    ])
}

/// Cuts the power of the leader and one other of three managers, then restores the leader. Times
/// how soon a change is then applied.
pub fn two_managers_lost(cluster: &Cluster) -> Result<Vec<Sample>> {
    let leader = cluster.leader()?;
    let mut others = cluster.managers_except(leader);
    let (second, survivor) = others
        .next()
        .zip(others.next())
        .context("not three managers")?;
    debug_assert_eq!(cluster.nodes, MANAGERS);
    create_canary(cluster, survivor)?;

    for node in [leader, second] {
        cut_power(cluster.lab, node)?;
    }

    std::thread::sleep(NO_QUORUM_DURATION);

    let started_at = Instant::now();
    power_on(cluster, leader)?;
    cluster
        .wait_write_accepted(std::iter::once(survivor), TIMEOUT, CANARY, 2)?
        .context("no node accepted the change")?;

    let survivor = cluster.via_node(survivor);
    survivor.wait_until("the change is applied", TIMEOUT, |cluster| {
        Ok(cluster.running(CANARY)?.len() == 2)
    })?;

    Ok(vec![(
        metrics::TWO_LOST_RETURN,
        seconds(started_at.elapsed()),
    )])
}
