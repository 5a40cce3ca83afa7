//! Fault scenarios for agents: kills, upgrades, disk rollback, and repeated leaving and joining.

use super::FaultsConfig;
use crate::chaos::{Harness, TIMEOUT};
use crate::wait_until;
use anyhow::{Context, Result, ensure};
use netsim::invariants::Violation;
use netsim::rng::Rng;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

/// Maximum delay between two kills. The delay is short, so that some kills hit an agent during
/// startup.
const MAX_KILL_DELAY_MS: u64 = 1_000;
/// After this many kills, all agents must become ready. This detects a stuck agent before another
/// kill restarts it.
const KILLS_IN_A_ROW: usize = 5;
/// How long operators change services after each upgrade or downgrade.
const CHANGES_BETWEEN_UPGRADES: Duration = Duration::from_secs(2);

/// Kills and restarts random agents `times` times while operators run commands.
pub fn kills(harness: &mut Harness<'_>, rng: &mut Rng, times: usize) -> Result<String> {
    let mut operator_rng = Rng::for_purpose(rng.next_u64(), "operators");
    let nodes = harness.lab.config.nodes;
    let killed: Result<Vec<usize>> = harness.with_operators(&mut operator_rng, true, |harness| {
        let mut killed = vec![0; nodes];
        for iteration in 0..times {
            if iteration > 0 && iteration % KILLS_IN_A_ROW == 0 {
                harness.wait_ready()?;
            }
            thread::sleep(Duration::from_millis(rng.between(0, MAX_KILL_DELAY_MS)));
            let node = 1 + rng.index(nodes);
            // The kill fails if the agent is not running, which means that it could not restart
            // from its disk.
            harness
                .lab
                .kill_agent(node)
                .with_context(|| harness.log_tail(node))?;
            harness.lab.spawn_agent(node)?;
            killed[node - 1] += 1;
        }
        Ok(killed)
    });
    let killed = killed?;
    harness.wait_ready()?;
    Ok(format!("{times} kills, per node {killed:?}"))
}

/// Upgrades the agents one at a time, and then downgrades them. No task may restart and no request
/// may fail.
pub fn upgrade(harness: &mut Harness<'_>, rng: &mut Rng, config: &FaultsConfig) -> Result<String> {
    let nodes = harness.lab.config.nodes;
    let (old, new) = match &config.old_binary {
        Some(old) => (old.clone(), config.peer.clone()),
        None => (config.peer.clone(), write_next_release(config)?),
    };
    harness.expect_no_failures(|harness| {
        for (binary, step) in [(&new, "upgraded"), (&old, "downgraded")] {
            for node in 1..=nodes {
                harness.heal_and_converge()?;
                let (before, daemon) = (
                    harness.running_tasks(node)?,
                    harness.lab.network_daemon_pid(node),
                );
                harness.lab.stop_agent(node)?;
                harness.lab.install(node, binary);
                harness.lab.start_agent(node, None)?;
                harness.wait_ready()?;
                let after = harness.running_tasks(node)?;
                if before != after {
                    let text = format!(
                        "n{node} ran {before:?} before its agent was {step}, and {after:?} after"
                    );
                    harness.events.record_violation(&Violation::new("P2", text));
                }
                let is_replaced =
                    || daemon.is_none() || harness.lab.network_daemon_pid(node) != daemon;
                wait_until(
                    "the other binary has replaced the network daemon",
                    TIMEOUT,
                    is_replaced,
                )?;
                harness.events.log(&format!("n{node}"), step);
                harness.run_fault_free_phase(rng, CHANGES_BETWEEN_UPGRADES);
            }
        }
        Ok(())
    })?;
    Ok(format!(
        "{nodes} agents upgraded and downgraded one at a time, with changes in between"
    ))
}

/// Writes a stand-in for the next release, and returns its path. It is a copy of the binary that
/// announces one more protocol version. The copy counts as another build, so it also replaces the
/// network daemon.
fn write_next_release(config: &FaultsConfig) -> Result<PathBuf> {
    let dir = config.dir.join("next-release");
    let (copy, script) = (dir.join("peer"), dir.join("peer.sh"));
    fs::create_dir_all(&dir)?;
    fs::copy(&config.peer, &copy).context("cannot copy the peer binary")?;
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nPEER_TEST_NEXT_PROTOCOL=1 exec '{}' \"$@\"\n",
            copy.display()
        ),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

/// Restores the disks of the leader and of one other node from old snapshots.
pub fn disk_rollback(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let leader = harness
        .injector
        .leader()
        .context("the cluster has no leader")?;
    let other = 1
        + (leader - 1 + rng.between(1, harness.lab.config.nodes as u64 - 1) as usize)
            % harness.lab.config.nodes;
    let snapshot_age = Duration::from_secs(15);
    for node in [leader, other] {
        harness.lab.kill_agent(node)?;
        harness.lab.snapshot_disk(node)?;
        harness.lab.start_agent(node, None)?;
        harness.with_operators(rng, true, |_| thread::sleep(snapshot_age));
        harness.lab.kill_agent(node)?;
        harness.lab.restore_disk(node)?;
        harness.mark_restored(node);
        harness.events.log(
            &format!("n{node}"),
            &format!(
                "disk restored from a snapshot taken {} s ago",
                snapshot_age.as_secs()
            ),
        );
        harness.lab.start_agent(node, None)?;
        harness.with_operators(rng, true, |_| thread::sleep(snapshot_age / 3));
        harness.wait_ready()?;
    }
    Ok(format!(
        "disks of n{leader} (the leader) and n{other} rolled back by {} s of changes",
        snapshot_age.as_secs()
    ))
}

/// Makes the last node leave and join as a new node `times` times. No request may fail.
pub fn joins(harness: &mut Harness<'_>, rng: &mut Rng, times: usize) -> Result<String> {
    let node = harness.lab.config.nodes;
    let token = harness
        .lab
        .peer_ok(1, &["token", "-q", "--expires", "24h"])?;
    let before = harness.lab.agent_usage(1)?;
    let mut operator_rng = Rng::for_purpose(rng.next_u64(), "operators");
    harness.injector.mark_unavailable(node);
    harness.expect_no_failures(|harness| {
        harness.with_operators(&mut operator_rng, false, |harness| {
            for iteration in 1..=times {
                harness
                    .lab
                    .peer_ok(node, &["leave"])
                    .with_context(|| format!("leave number {iteration}"))?;
                wait_until("the agent exits after leaving", TIMEOUT, || {
                    !harness.lab.is_agent_running(node)
                })?;
                harness.lab.wipe_disk(node)?;
                harness.lab.start_agent(node, Some(token.trim()))?;
                if iteration % 20 == 0 {
                    harness
                        .events
                        .log(&format!("n{node}"), &format!("joined {iteration} times"));
                }
            }
            Ok(())
        })
    })?;
    harness.injector.mark_available(node);
    harness.wait_ready()?;
    let listed = harness
        .lab
        .peer_ok(1, &["node", "ls", "-q"])?
        .lines()
        .count();
    ensure!(
        listed == node,
        "{listed} nodes are listed, but the cluster has {node} members"
    );
    let after = harness.lab.agent_usage(1)?;
    Ok(format!(
        "left and joined {times} times; n1's agent: {before} before, {after} after"
    ))
}
