//! Fault scenarios for a node's machine: its clock, its disk and its engine.

use crate::chaos::{Harness, TIMEOUT};
use crate::{image, wait_until};
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use std::thread;
use std::time::Duration;

const HOUR_SECS: i64 = 3_600;
const FAULT_DURATION: Duration = Duration::from_secs(12);

/// Shifts the wall clocks of the leader and of one other node by an hour. No request may fail.
pub fn clock(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = harness.lab.config.nodes;
    let leader = harness
        .injector
        .leader()
        .context("the cluster has no leader")?;
    let other = 1 + (leader - 1 + rng.between(1, nodes as u64 - 1) as usize) % nodes;
    harness.expect_no_failures(|harness| {
        for (node, offset) in [
            (leader, HOUR_SECS),
            (leader, 0),
            (other, -HOUR_SECS),
            (other, 0),
        ] {
            harness.lab.set_clock(node, offset)?;
            harness.events.log(
                &format!("n{node}"),
                &format!("clock offset set to {offset} s"),
            );
            harness.with_operators(rng, false, |_| thread::sleep(FAULT_DURATION));
            let measured = harness.clock_offset_secs(node)?;
            ensure!(
                (measured - offset).abs() < 60,
                "the clock offset of n{node} is {measured} s, expected {offset} s"
            );
        }
        Ok(())
    })?;
    Ok(format!(
        "clock of n{leader} (the leader) set one hour ahead, clock of n{other} one hour behind, each then reset"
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
        harness.events.log(&format!("n{node}"), "disk is full");
        harness.with_operators(rng, false, |_| thread::sleep(FAULT_DURATION));
        let output = harness.lab.peer_with_timeout(
            node,
            30,
            &marker_service_args("full").each_ref().map(String::as_str),
        )?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        harness
            .events
            .log("operator", &format!("via n{node}: {}", stderr.trim()));
        ensure!(
            !output.status.success(),
            "n{node} accepted a change although its disk is full: {stderr}"
        );
        harness.lab.free_disk(node)?;
        harness.events.log(&format!("n{node}"), "disk space freed");
        Ok(())
    })?;
    wait_until(&format!("n{node} accepts changes again"), TIMEOUT, || {
        harness
            .lab
            .peer(
                node,
                &marker_service_args("roomy").each_ref().map(String::as_str),
            )
            .is_ok_and(|o| o.status.success())
    })?;
    Ok(format!(
        "the disk of n{node} full for {} s",
        FAULT_DURATION.as_secs()
    ))
}

/// Returns the `peer` arguments that create a service with no replicas, as a test write.
fn marker_service_args(name: &str) -> [String; 9] {
    [
        "service",
        "create",
        "-d",
        "-q",
        "--replicas",
        "0",
        "--name",
        name,
        &image("1"),
    ]
    .map(str::to_owned)
}

/// Pauses one engine, hides the socket of a second, and kills a third, one after the other.
pub fn engine(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = harness.lab.config.nodes;
    let (first, lab) = (rng.index(nodes), harness.lab);
    let nth_node = |n: usize| 1 + (first + n) % nodes;
    let log = |node: usize, text: &str| harness.events.log(&format!("n{node}"), text);
    let (paused, unreachable, killed) = (nth_node(0), nth_node(1), nth_node(2));
    lab.signal_engine(paused, "STOP")?;
    log(paused, "engine paused");
    harness.with_operators(rng, true, |_| thread::sleep(FAULT_DURATION));
    lab.signal_engine(paused, "CONT")?;
    log(paused, "engine resumed");
    lab.set_socket_hidden(unreachable, true)?;
    log(unreachable, "engine socket removed");
    harness.with_operators(rng, true, |_| thread::sleep(FAULT_DURATION));
    lab.set_socket_hidden(unreachable, false)?;
    log(unreachable, "engine socket restored");
    lab.kill_engine(killed)?;
    log(killed, "engine killed with all its containers");
    harness.with_operators(rng, true, |_| thread::sleep(FAULT_DURATION));
    lab.start_engine(killed)?;
    log(killed, "engine restarted");
    let secs = FAULT_DURATION.as_secs();
    Ok(format!(
        "engine paused on n{paused}, without its socket on n{unreachable}, and killed on n{killed}, for {secs} s each"
    ))
}
