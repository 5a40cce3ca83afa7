//! Fault scenarios for a node's machine: its clock, its disk and its engine.

use super::random_other_node;
use crate::chaos::{CommandMix, Harness, TIMEOUT, marker_service_args};
use crate::wait_until;
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use std::time::Duration;

const HOUR_SECS: i64 = 3_600;
const FAULT_DURATION: Duration = Duration::from_secs(12);
/// Together, these configs are larger than the free pages of a new cluster's state file.
const LARGE_CONFIGS: usize = 4;
const LARGE_CONFIG_BYTES: usize = 1_000_000;

/// Shifts the wall clocks of the leader and of one other node by an hour. No request may fail.
pub fn clock(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = harness.lab.config.nodes;
    let leader = harness
        .injector
        .leader()
        .context("the cluster has no leader")?;
    let other = random_other_node(rng, nodes, leader);

    harness.expect_no_failures(|harness| {
        for (node, offset) in [
            (leader, HOUR_SECS),
            (leader, 0),
            (other, -HOUR_SECS),
            (other, 0),
        ] {
            harness.lab.set_clock(node, offset)?;
            harness
                .events
                .log_node(node, &format!("clock offset set to {offset} s"));
            harness.run_operators_for(rng, CommandMix::Planned, FAULT_DURATION);

            let measured = harness.clock_offset_secs(node)?;
            ensure!(
                (measured - offset).abs() < 60,
                "the clock offset of n{node} is {measured} s, expected {offset} s"
            );
        }
        Ok(())
    })?;

    Ok(format!(
        "clock of n{leader} (the leader) set one hour ahead, clock of n{other} one hour behind, \
         each then reset"
    ))
}

/// Fills one agent's disk. The agent must reject writes until space is freed, and no request may
/// fail.
pub fn disk_full(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let node = 1 + rng.index(harness.lab.config.nodes);

    harness.lab.stop_agent(node)?;
    harness.lab.shrink_disk(node)?;
    harness.lab.start_agent(node, None)?;
    harness.wait_ready()?;

    harness.expect_no_failures(|harness| {
        harness.lab.fill_disk(node)?;
        harness.events.log_node(node, "disk is full");
        harness.run_operators_for(rng, CommandMix::Planned, FAULT_DURATION);

        exhaust_state_file(harness, node)?;
        check_write_rejected(harness, node)?;

        harness.lab.free_disk(node)?;
        harness.events.log_node(node, "disk space freed");
        Ok(())
    })?;

    let args = marker_service_args("roomy");
    let args = args.each_ref().map(String::as_str);
    wait_until(&format!("n{node} accepts changes again"), TIMEOUT, || {
        let output = harness.lab.peer(node, &args);
        output.is_ok_and(|output| output.status.success())
    })?;

    Ok(format!(
        "the disk of n{node} full for {} s",
        FAULT_DURATION.as_secs()
    ))
}

/// Makes the writes of a node with a full disk fail. Until then, it reuses the free pages of its
/// state file, and is right to accept changes.
fn exhaust_state_file(harness: &Harness<'_>, node: usize) -> Result<()> {
    let lab = harness.lab;
    let other = 1 + node % lab.config.nodes;

    let file = lab.node_dir(other).join("large-config");
    std::fs::write(&file, vec![b'x'; LARGE_CONFIG_BYTES])?;
    let file = file.display().to_string();
    for number in 0..LARGE_CONFIGS {
        let name = format!("large{number}");
        lab.peer_ok(other, &["config", "create", &name, &file])?;
    }

    wait_until(&format!("n{node} reports its disk"), TIMEOUT, || {
        lab.peer(node, &["status"]).is_ok_and(|output| {
            String::from_utf8_lossy(&output.stderr).contains("cannot write to its disk")
        })
    })
}

/// Sends a write to the node whose disk is full. Fails if the node accepts it.
fn check_write_rejected(harness: &Harness<'_>, node: usize) -> Result<()> {
    let args = marker_service_args("full");
    let args = args.each_ref().map(String::as_str);
    let output = harness.lab.peer_with_timeout(node, 30, &args)?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    harness
        .events
        .log("operator", &format!("via n{node}: {}", stderr.trim()));
    ensure!(
        !output.status.success(),
        "n{node} accepted a change although its disk is full: {stderr}"
    );
    Ok(())
}

/// Pauses one engine, hides the socket of a second, and kills a third, one after the other.
pub fn engine(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let lab = harness.lab;
    let events = harness.events;

    let nodes = lab.config.nodes;
    let first = rng.index(nodes);
    let paused = 1 + first;
    let unreachable = 1 + (first + 1) % nodes;
    let killed = 1 + (first + 2) % nodes;

    lab.signal_engine(paused, "STOP")?;
    events.log_node(paused, "engine paused");
    harness.run_operators_for(rng, CommandMix::Disruptive, FAULT_DURATION);
    lab.signal_engine(paused, "CONT")?;
    events.log_node(paused, "engine resumed");

    lab.set_socket_hidden(unreachable, true)?;
    events.log_node(unreachable, "engine socket removed");
    harness.run_operators_for(rng, CommandMix::Disruptive, FAULT_DURATION);
    lab.set_socket_hidden(unreachable, false)?;
    events.log_node(unreachable, "engine socket restored");

    lab.kill_engine(killed)?;
    events.log_node(killed, "engine killed with all its containers");
    harness.run_operators_for(rng, CommandMix::Disruptive, FAULT_DURATION);
    lab.start_engine(killed)?;
    events.log_node(killed, "engine restarted");

    let secs = FAULT_DURATION.as_secs();
    Ok(format!(
        "engine paused on n{paused}, without its socket on n{unreachable}, \
         and killed on n{killed}, for {secs} s each"
    ))
}
