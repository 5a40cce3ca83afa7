//! Benchmark steps that lose nodes: drains, power cuts, crashes, partitions and loss of quorum.
//!
//! Timing starts when the fault has taken effect.

use super::{PATIENCE, seconds};
use crate::lab::Lab;
use crate::lab::swarm_bench::cluster::{Cluster, service};
use crate::lab::swarm_bench::metrics::{self, Figure, Row};
use crate::lab::swarm_bench::orchestrator::{MANAGERS, Orchestrator};
use crate::lab::bench::containers_running;
use anyhow::{Context, Result, bail};
use serde_json::json;
use std::time::{Duration, Instant};

const SERVICE: &str = "hit";
/// A service pinned to one surviving node. Scaling it shows whether scheduling still works.
const CANARY: &str = "canary";
/// How long to keep trying a write on a cluster without a quorum.
const TRIES: Duration = Duration::from_secs(45);
/// How long to wait for an accepted change to be applied. Swarm may never apply it.
const CARRIED_OUT_WITHIN: Duration = Duration::from_secs(90);

/// Times the drain of a node with 8 tasks, and records the largest number of missing replicas.
pub fn drain(cluster: &Cluster) -> Result<Vec<Figure>> {
    let replicas = 8 * cluster.nodes;
    cluster.create(&service(SERVICE, cluster.image(), replicas))?;
    let node = cluster.worker()?;
    let left = [cluster.id(node)?];
    let held = cluster.running(SERVICE)?.iter().filter(|on| **on == left[0]).count();
    if held != 8 {
        bail!("node {node} runs {held} of {replicas} replicas, not 8");
    }
    let (mut lowest, began) = (replicas, Instant::now());
    cluster.set_availability(node, "drain")?;
    cluster.until("the drained node is empty", PATIENCE, |c| {
        let running = c.running(SERVICE)?;
        lowest = lowest.min(running.len());
        let moved = running.len() == replicas && !running.contains(&left[0]);
        Ok(moved && containers_running(c.lab, node)?.is_empty())
    })?;
    let took = began.elapsed();
    cluster.set_availability(node, "active")?;
    cluster.remove(SERVICE)?;
    Ok(vec![(metrics::DRAIN, seconds(took)), (metrics::DRAIN_MISSING, Some((replicas - lowest) as f64))])
}

/// Starts ten replicas, two per node, injects a fault into a worker, and times the rescheduling of
/// its tasks. `inject_fault` returns the time of the fault.
fn lose_worker(cluster: &Cluster, row: Row, lose: impl FnOnce(&Lab, usize) -> Result<Instant>) -> Result<Vec<Figure>> {
    cluster.create(&service(SERVICE, cluster.image(), 10))?;
    let node = cluster.worker()?;
    let lost = [cluster.id(node)?];
    let began = lose(cluster.lab, node)?;
    cluster.until("its tasks run elsewhere", PATIENCE, |c| Ok(c.running_off(SERVICE, &lost)? == 10))?;
    Ok(vec![(row, seconds(began.elapsed()))])
}

/// Times the recovery after a worker loses power.
pub fn worker_power(cluster: &Cluster) -> Result<Vec<Figure>> {
    lose_worker(cluster, metrics::WORKER_POWER, cut_power)
}

/// Times the recovery after a worker's engine is killed.
pub fn worker_engine(cluster: &Cluster) -> Result<Vec<Figure>> {
    lose_worker(cluster, metrics::WORKER_ENGINE, |lab, node| {
        lab.kill_engine(node)?;
        Ok(Instant::now())
    })
}

/// Times the recovery after a worker's engine and agent are killed while its link stays up.
pub fn worker_crash(cluster: &Cluster) -> Result<Vec<Figure>> {
    lose_worker(cluster, metrics::WORKER_CRASH, |lab, node| {
        kill(lab, node)?;
        Ok(Instant::now())
    })
}

/// Cuts a node's power and returns the time of the cut. The link goes down first, so other nodes do
/// not see connections close.
fn cut_power(lab: &Lab, node: usize) -> Result<Instant> {
    lab.set_link(node, false)?;
    let began = Instant::now();
    kill(lab, node)?;
    Ok(began)
}

fn power_on(cluster: &Cluster, node: usize) -> Result<()> {
    cluster.lab.set_link(node, true)?;
    cluster.lab.start_engine(node)?;
    match cluster.side {
        Orchestrator::Swarm => Ok(()),
        Orchestrator::Peer => cluster.lab.start_agent(node, None),
    }
}

/// Kills a node's agent, engine and containers.
fn kill(lab: &Lab, node: usize) -> Result<()> {
    if lab.agent_runs(node) {
        lab.kill_agent(node)?;
    }
    lab.kill_engine(node)
}

/// Times the recovery after the leader loses power.
pub fn leader_power(cluster: &Cluster) -> Result<Vec<Figure>> {
    lose_leader(cluster, true, [metrics::LEADER_UPDATE, metrics::LEADER_SCHEDULE, metrics::LEADER_TASKS])
}

/// Times the recovery after the leader's engine and agent are killed while its link stays up.
pub fn leader_crash(cluster: &Cluster) -> Result<Vec<Figure>> {
    let rows = [metrics::LEADER_CRASH_UPDATE, metrics::LEADER_CRASH_SCHEDULE, metrics::LEADER_CRASH_TASKS];
    lose_leader(cluster, false, rows)
}

/// Fails the leader and measures three times: until another manager accepts a change, until that
/// change is applied, and until the leader's tasks run elsewhere.
fn lose_leader(cluster: &Cluster, unplug: bool, rows: [Row; 3]) -> Result<Vec<Figure>> {
    cluster.create(&service(SERVICE, cluster.image(), 10))?;
    let (leader, worker) = (cluster.leader()?, cluster.worker()?);
    create_canary(cluster, worker)?;
    let lost = [cluster.id(leader)?];
    let others = cluster.managers_but(leader);
    match unplug {
        true => cluster.lab.set_link(leader, false)?,
        // Kill it before the first attempt. Otherwise it could accept the change and then lose it.
        false => kill(cluster.lab, leader)?,
    }
    let began = Instant::now();
    // Killing the unplugged node's processes takes time, so do it in parallel with the write
    // attempts.
    let taken = std::thread::scope(|scope| {
        let killer = scope.spawn(|| if unplug { kill(cluster.lab, leader) } else { Ok(()) });
        let taken = cluster.until_taken(others.clone(), PATIENCE, CANARY, 2);
        killer.join().unwrap_or_else(|_| bail!("a thread panicked"))?;
        taken?.context("no node accepted the change")
    })?;
    let cluster = cluster.at(others.clone().next().context("no other manager")?);
    let (mut carried_out, mut elsewhere) = (None, None);
    cluster.until("the leader's tasks run elsewhere, and the change is applied or has timed out", PATIENCE, |c| {
        if carried_out.is_none() && c.running(CANARY)?.len() == 2 {
            carried_out = Some(began.elapsed());
        }
        if elsewhere.is_none() && c.running_off(SERVICE, &lost)? == 10 {
            elsewhere = Some(began.elapsed());
        }
        Ok(elsewhere.is_some() && (carried_out.is_some() || began.elapsed() > CARRIED_OUT_WITHIN))
    })?;
    let figures = [Some(taken), carried_out, elsewhere].map(|took| took.and_then(seconds));
    Ok(rows.into_iter().zip(figures).collect())
}

/// Gracefully restarts the orchestrator on a worker, as an upgrade would. Counts the containers
/// that stop and times the recovery.
pub fn restart(cluster: &Cluster) -> Result<Vec<Figure>> {
    cluster.create(&service(SERVICE, cluster.image(), 10))?;
    let (node, lab) = (cluster.worker()?, cluster.lab);
    let before = containers_running(lab, node)?;
    let began = Instant::now();
    match cluster.side {
        Orchestrator::Swarm => {
            lab.stop_engine(node)?;
            lab.start_engine(node)?;
        }
        Orchestrator::Peer => {
            lab.stop_agent(node)?;
            lab.start_agent(node, None)?;
        }
    }
    cluster.until("all nodes are ready and all replicas run", PATIENCE, |c| {
        Ok(c.ready()?.len() == c.nodes && c.running(SERVICE)?.len() == 10)
    })?;
    // A manager's view may be stale, so also check the engines.
    cluster.until_containers(10)?;
    let took = began.elapsed();
    let after = containers_running(lab, node)?;
    let ended = before.iter().filter(|container| !after.contains(container)).count();
    Ok(vec![(metrics::RESTART_ENDED, Some(ended as f64)), (metrics::RESTART_READY, seconds(took))])
}

fn create_canary(cluster: &Cluster, node: usize) -> Result<()> {
    let mut canary = service(CANARY, cluster.image(), 1);
    canary["TaskTemplate"]["Placement"] = json!({"Constraints": [format!("node.hostname==node{node}")]});
    cluster.create(&canary).map(drop)
}

/// Partitions the leader and one worker from the other three nodes, then heals the partition. Times
/// the recovery from both events.
pub fn partition(cluster: &Cluster) -> Result<Vec<Figure>> {
    cluster.create(&service(SERVICE, cluster.image(), 10))?;
    let (leader, worker) = (cluster.leader()?, cluster.worker()?);
    let minority = [leader, worker];
    let majority: Vec<usize> = (1..=cluster.nodes).filter(|node| !minority.contains(node)).collect();
    let stays = *majority.last().context("the majority side is empty")?;
    create_canary(cluster, stays)?;
    let lost = [cluster.id(leader)?, cluster.id(worker)?];
    for (a, b) in minority.iter().flat_map(|a| majority.iter().map(move |b| (*a, *b))) {
        cluster.lab.cut(a, b)?;
    }
    let began = Instant::now();
    let others = cluster.managers_but(leader);
    cluster.until_taken(others.clone(), PATIENCE, CANARY, 2)?.context("no node accepted the change")?;
    let taken = began.elapsed();
    let cluster = cluster.at(others.clone().next().context("no other manager")?);
    cluster.until("the minority's tasks run elsewhere", PATIENCE, |c| Ok(c.running_off(SERVICE, &lost)? == 10))?;
    let moved = began.elapsed();
    let began = Instant::now();
    cluster.lab.heal()?;
    cluster.until("all nodes are ready again", PATIENCE, |c| Ok(c.ready()?.len() == c.nodes))?;
    let ready = began.elapsed();
    // Ten replicas of the service and two of the canary.
    cluster.until_containers(12)?;
    Ok(vec![
        (metrics::PARTITION_UPDATE, seconds(taken)),
        (metrics::PARTITION_TASKS, seconds(moved)),
        (metrics::PARTITION_READY, seconds(ready)),
        (metrics::PARTITION_SURPLUS, seconds(began.elapsed())),
    ])
}

/// Cuts the power of the leader and one other of three managers, then restores the leader. Times
/// how soon a change is accepted and applied.
pub fn two_lost(cluster: &Cluster) -> Result<Vec<Figure>> {
    let leader = cluster.leader()?;
    let mut others = cluster.managers_but(leader);
    let (second, survivor) = others.next().zip(others.next()).context("not three managers")?;
    debug_assert_eq!(cluster.nodes, MANAGERS);
    create_canary(cluster, survivor)?;
    for node in [leader, second] {
        cut_power(cluster.lab, node)?;
    }
    let alone = || std::iter::once(survivor);
    let taken = cluster.until_taken(alone(), TRIES, CANARY, 2)?;
    let began = Instant::now();
    power_on(cluster, leader)?;
    if taken.is_none() {
        cluster.until_taken(alone(), PATIENCE, CANARY, 2)?.context("no node accepted the change")?;
    }
    let survivor = cluster.at(survivor);
    survivor.until("the change is applied", PATIENCE, |c| Ok(c.running(CANARY)?.len() == 2))?;
    Ok(vec![
        (metrics::TWO_LOST_UPDATE, taken.map(|took| took.as_secs_f64())),
        (metrics::TWO_LOST_RETURN, seconds(began.elapsed())),
    ])
}
