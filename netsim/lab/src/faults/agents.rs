//! Fault scenarios for agents: kills, upgrades, disk rollback, and repeated leaving and joining.

use super::{FaultsConfig, random_other_node};
use crate::chaos::{CommandMix, Harness, TIMEOUT};
use crate::wait_until;
use anyhow::{Context, Result, bail, ensure};
use netsim::invariants::Violation;
use netsim::rng::Rng;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

/// Maximum delay between two kills. The delay is short, so that some kills hit an agent during
/// startup.
const MAX_KILL_DELAY_MS: u64 = 1_000;
/// After this many kills, all agents must become ready. This detects a stuck agent before another
/// kill restarts it.
const KILLS_IN_A_ROW: usize = 5;
/// How many times in a row the operators may cancel `peer leave`.
const MAX_CANCELLED_LEAVES: usize = 10;
/// The errors of `peer leave` if an operator changes the node during its drain, and just after it.
const CANCELLED_LEAVE: [&str; 2] = ["during the drain", "another client changed the node"];
/// How long operators change services after each upgrade or downgrade.
const CHANGES_BETWEEN_UPGRADES: Duration = Duration::from_secs(2);

/// Kills and restarts random agents `times` times while operators run commands.
pub fn kills(harness: &mut Harness<'_>, rng: &mut Rng, times: usize) -> Result<String> {
    let mut operator_rng = Rng::for_purpose(rng.next_u64(), "operators");
    let killed = harness.with_operators(&mut operator_rng, CommandMix::Disruptive, |harness| {
        kill_repeatedly(harness, rng, times)
    })?;

    harness.wait_ready()?;
    Ok(format!("{times} kills, per node {killed:?}"))
}

/// Kills and restarts a random agent `times` times. Returns the number of kills of each node.
fn kill_repeatedly(harness: &Harness<'_>, rng: &mut Rng, times: usize) -> Result<Vec<usize>> {
    let lab = harness.lab;
    let mut killed = vec![0; lab.config.nodes];

    for iteration in 0..times {
        if iteration > 0 && iteration % KILLS_IN_A_ROW == 0 {
            harness.wait_ready()?;
        }
        thread::sleep(Duration::from_millis(rng.between(0, MAX_KILL_DELAY_MS)));

        // The kill fails if the agent is not running, which means that it could not restart from
        // its disk.
        let node = 1 + rng.index(lab.config.nodes);
        lab.kill_agent(node)
            .with_context(|| harness.log_tail(node))?;
        lab.spawn_agent(node)?;
        killed[node - 1] += 1;
    }

    Ok(killed)
}

/// Upgrades the agents one at a time, and then downgrades them. No task may restart and no request
/// may fail.
pub fn upgrade(harness: &mut Harness<'_>, rng: &mut Rng, config: &FaultsConfig) -> Result<String> {
    let (old, new) = match &config.old_binary {
        Some(old) => (old.clone(), config.peer.clone()),
        None => (
            config.peer.clone(),
            write_next_release(&config.dir, &config.peer)?,
        ),
    };

    let nodes = harness.lab.config.nodes;
    harness.expect_no_failures(|harness| {
        for (binary, step) in [(&new, "upgraded"), (&old, "downgraded")] {
            for node in 1..=nodes {
                harness.heal_and_converge()?;
                replace_binary(harness, node, binary, step)?;
                harness.run_fault_free_phase(rng, CHANGES_BETWEEN_UPGRADES);
            }
        }
        Ok(())
    })?;

    Ok(format!(
        "{nodes} agents upgraded and downgraded one at a time, with changes in between"
    ))
}

/// Restarts an agent with another binary, and records a violation if the node's tasks change.
/// `step` names the change in messages: `upgraded` or `downgraded`.
fn replace_binary(harness: &Harness<'_>, node: usize, binary: &Path, step: &str) -> Result<()> {
    let lab = harness.lab;
    let before = harness.running_tasks(node)?;
    let old_daemon = lab.network_daemon_pid(node);

    lab.stop_agent(node)?;
    lab.install(node, binary);
    lab.start_agent(node, None)?;
    harness.wait_ready()?;

    let after = harness.running_tasks(node)?;
    if before != after {
        let text =
            format!("n{node} ran {before:?} before its agent was {step}, and {after:?} after");
        harness.events.record_violation(&Violation::new("P2", text));
    }

    if old_daemon.is_some() {
        wait_until(
            "the other binary has replaced the network daemon",
            TIMEOUT,
            || lab.network_daemon_pid(node) != old_daemon,
        )?;
    }

    harness.events.log_node(node, step);
    Ok(())
}

/// Writes a stand-in for the next release, and returns its path. It is a copy of the binary that
/// announces one more protocol version. The copy counts as another build, so it also replaces the
/// network daemon.
pub fn write_next_release(lab_dir: &Path, peer: &Path) -> Result<PathBuf> {
    let dir = lab_dir.join("next-release");
    fs::create_dir_all(&dir)?;

    let copy = dir.join("peer");
    fs::copy(peer, &copy).context("cannot copy the peer binary")?;

    let script = dir.join("peer.sh");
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
    let other = random_other_node(rng, harness.lab.config.nodes, leader);
    let snapshot_age = Duration::from_secs(15);

    for node in [leader, other] {
        harness.lab.kill_agent(node)?;
        harness.lab.snapshot_disk(node)?;
        harness.lab.start_agent(node, None)?;

        // The restore discards these changes from the node's disk.
        harness.run_operators_for(rng, CommandMix::Disruptive, snapshot_age);

        harness.lab.kill_agent(node)?;
        harness.lab.restore_disk(node)?;
        harness.mark_restored(node);
        let event = format!(
            "disk restored from a snapshot taken {} s ago",
            snapshot_age.as_secs()
        );
        harness.events.log_node(node, &event);

        harness.lab.start_agent(node, None)?;
        harness.run_operators_for(rng, CommandMix::Disruptive, snapshot_age / 3);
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
        harness.with_operators(&mut operator_rng, CommandMix::Planned, |harness| {
            rejoin_repeatedly(harness, node, token.trim(), times)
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

/// Runs `peer leave`, and repeats it if an operator changes `node` meanwhile.
fn leave(harness: &Harness<'_>, node: usize) -> Result<()> {
    for _ in 0..=MAX_CANCELLED_LEAVES {
        let Err(error) = harness.lab.peer_ok(node, &["leave", "--timeout", "5m"]) else {
            return Ok(());
        };
        let message = error.to_string();
        if !CANCELLED_LEAVE.iter().any(|text| message.contains(text)) {
            return Err(error);
        }

        harness.events.log_node(node, "leave cancelled");
    }

    bail!("every attempt to leave was cancelled")
}

/// Makes `node` leave, lose its data and join again, `times` times.
fn rejoin_repeatedly(harness: &Harness<'_>, node: usize, token: &str, times: usize) -> Result<()> {
    let lab = harness.lab;
    for iteration in 1..=times {
        leave(harness, node).with_context(|| format!("leave number {iteration}"))?;
        wait_until("the agent exits after leaving", TIMEOUT, || {
            !lab.is_agent_running(node)
        })?;

        lab.wipe_disk(node)?;
        lab.start_agent(node, Some(token))?;

        if iteration % 20 == 0 {
            harness
                .events
                .log_node(node, &format!("joined {iteration} times"));
        }
    }
    Ok(())
}
