//! Fault scenarios for agents: kills, upgrades, disk rollback, and repeated leaving and joining.

use crate::lab::chaos::{PATIENCE, Trial};
use crate::lab::wait_until;
use crate::invariants::Breach;
use crate::sim::rng::Rng;
use anyhow::{Context, Result, ensure};
use std::thread;
use std::time::Duration;

/// Maximum delay between two kills. It is short, so that some kills hit an agent during startup.
const KILL_WITHIN_MS: u64 = 1_000;
/// After this many kills, all agents must become ready. This detects a stuck agent before another
/// kill restarts it.
const KILLS_IN_A_ROW: usize = 5;

/// Kills and restarts random agents `times` times while operators run commands.
pub fn kills(trial: &mut Trial<'_>, rng: &mut Rng, times: usize) -> Result<String> {
    let mut words = Rng::of(rng.draw(), "operators");
    let nodes = trial.lab.config.nodes;
    let killed: Result<Vec<usize>> = trial.busy(&mut words, true, |trial| {
        let mut killed = vec![0; nodes];
        for time in 0..times {
            if time > 0 && time % KILLS_IN_A_ROW == 0 {
                trial.until_ready()?;
            }
            thread::sleep(Duration::from_millis(rng.between(0, KILL_WITHIN_MS)));
            let node = 1 + rng.index(nodes);
            // The kill fails if the agent is not running, which means that it could not restart
            // from its disk.
            trial.lab.kill_agent(node).with_context(|| trial.last_words(node))?;
            trial.lab.spawn_agent(node)?;
            killed[node - 1] += 1;
        }
        Ok(killed)
    });
    let killed = killed?;
    trial.until_ready()?;
    Ok(format!("{times} kills, per node {killed:?}"))
}

/// Upgrades the agents one at a time. No task may restart and no request may fail.
pub fn upgrade(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = trial.lab.config.nodes;
    trial.spared(|trial| {
        for node in 1..=nodes {
            trial.settle()?;
            let before = trial.running(node)?;
            trial.lab.stop_agent(node)?;
            trial.lab.upgrade(node);
            trial.lab.start_agent(node, None)?;
            trial.until_ready()?;
            let after = trial.running(node)?;
            if before != after {
                let text = format!("n{node} ran {before:?} before its agent was upgraded, and {after:?} after");
                trial.story.broken(&Breach::of("P2", text));
            }
            trial.story.say(&format!("n{node}"), "upgraded");
            trial.calm(rng, Duration::from_secs(5));
        }
        Ok(())
    })?;
    Ok(format!("{nodes} agents upgraded one at a time, with changes in between"))
}

/// Restores the disks of the leader and of one other node from old snapshots.
pub fn rewind(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let holder = trial.field.holder().context("the cluster has no leader")?;
    let other = 1 + (holder - 1 + rng.between(1, trial.lab.config.nodes as u64 - 1) as usize) % trial.lab.config.nodes;
    let busy = Duration::from_secs(15);
    for node in [holder, other] {
        trial.lab.kill_agent(node)?;
        trial.lab.copy_disk(node)?;
        trial.lab.start_agent(node, None)?;
        trial.busy(rng, true, |_| thread::sleep(busy));
        trial.lab.kill_agent(node)?;
        trial.lab.rewind_disk(node)?;
        trial.put_back(node);
        trial.story.say(&format!("n{node}"), &format!("disk restored from a snapshot taken {} s ago", busy.as_secs()));
        trial.lab.start_agent(node, None)?;
        trial.busy(rng, true, |_| thread::sleep(busy / 3));
        trial.until_ready()?;
    }
    Ok(format!("disks of n{holder} (the leader) and n{other} rolled back by {} s of changes", busy.as_secs()))
}

/// Makes the last node leave and join as a new node `times` times. No request may fail.
pub fn joins(trial: &mut Trial<'_>, rng: &mut Rng, times: usize) -> Result<String> {
    let node = trial.lab.config.nodes;
    let token = trial.lab.peer_ok(1, &["token", "-q"])?;
    let before = trial.lab.agent_size(1)?;
    let mut words = Rng::of(rng.draw(), "operators");
    trial.field.silence(node);
    trial.spared(|trial| {
        trial.busy(&mut words, false, |trial| {
            for time in 1..=times {
                trial.lab.peer_ok(node, &["leave"]).with_context(|| format!("leave number {time}"))?;
                wait_until("the agent exits after leaving", PATIENCE, || !trial.lab.agent_runs(node))?;
                trial.lab.wipe_disk(node)?;
                trial.lab.start_agent(node, Some(token.trim()))?;
                if time % 20 == 0 {
                    trial.story.say(&format!("n{node}"), &format!("joined {time} times"));
                }
            }
            Ok(())
        })
    })?;
    trial.field.unsilence(node);
    trial.until_ready()?;
    let listed = trial.lab.peer_ok(1, &["node", "ls", "-q"])?.lines().count();
    ensure!(listed == node, "{listed} nodes are listed, but the cluster has {node} members");
    let after = trial.lab.agent_size(1)?;
    Ok(format!("left and joined {times} times; n1's agent: {before} before, {after} after"))
}
