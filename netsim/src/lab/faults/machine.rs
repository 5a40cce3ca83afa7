//! Fault scenarios for a node's machine: its clock, its disk and its engine.

use crate::lab::chaos::{PATIENCE, Trial};
use crate::lab::{image, wait_until};
use crate::sim::rng::Rng;
use anyhow::{Context, Result, ensure};
use std::thread;
use std::time::Duration;

const HOUR_SECS: i64 = 3_600;
const WHILE: Duration = Duration::from_secs(12);

/// Shifts the wall clocks of the leader and of one other node by an hour. No request may fail.
pub fn clock(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = trial.lab.config.nodes;
    let holder = trial.field.holder().context("the cluster has no leader")?;
    let other = 1 + (holder - 1 + rng.between(1, nodes as u64 - 1) as usize) % nodes;
    trial.spared(|trial| {
        for (node, ahead) in [(holder, HOUR_SECS), (holder, 0), (other, -HOUR_SECS), (other, 0)] {
            trial.lab.set_clock(node, ahead)?;
            trial.story.say(&format!("n{node}"), &format!("clock offset set to {ahead} s"));
            trial.busy(rng, false, |_| thread::sleep(WHILE));
            let off = trial.clock_of(node)?;
            ensure!((off - ahead).abs() < 60, "the clock offset of n{node} is {off} s, expected {ahead} s");
        }
        Ok(())
    })?;
    Ok(format!(
        "clock of n{holder} (the leader) set one hour ahead, clock of n{other} one hour behind, each then reset"
    ))
}

/// Fills one agent's disk. The agent must reject writes until space is freed, and no request may
/// fail.
pub fn disk_full(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let node = 1 + rng.index(trial.lab.config.nodes);
    trial.lab.stop_agent(node)?;
    trial.lab.shrink_disk(node)?;
    trial.lab.start_agent(node, None)?;
    trial.until_ready()?;
    trial.spared(|trial| {
        trial.lab.fill_disk(node)?;
        trial.story.say(&format!("n{node}"), "disk is full");
        trial.busy(rng, false, |_| thread::sleep(WHILE));
        let refused = trial.lab.peer_within(node, 30, &note("full").each_ref().map(String::as_str))?;
        let said = String::from_utf8_lossy(&refused.stderr).into_owned();
        trial.story.say("operator", &format!("via n{node}: {}", said.trim()));
        ensure!(!refused.status.success(), "n{node} accepted a change although its disk is full: {said}");
        trial.lab.free_disk(node)?;
        trial.story.say(&format!("n{node}"), "disk space freed");
        Ok(())
    })?;
    wait_until(&format!("n{node} accepts changes again"), PATIENCE, || {
        trial.lab.peer(node, &note("roomy").each_ref().map(String::as_str)).is_ok_and(|o| o.status.success())
    })?;
    Ok(format!("the disk of n{node} full for {} s", WHILE.as_secs()))
}

/// Returns the `peer` arguments that create a service with no replicas, as a test write.
fn note(name: &str) -> [String; 9] {
    ["service", "create", "-d", "-q", "--replicas", "0", "--name", name, &image("1")].map(str::to_owned)
}

/// Pauses one engine, hides the socket of a second, and kills a third, one after the other.
pub fn engine(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let nodes = trial.lab.config.nodes;
    let (first, lab) = (rng.index(nodes), trial.lab);
    let of = |n: usize| 1 + (first + n) % nodes;
    let say = |node: usize, text: &str| trial.story.say(&format!("n{node}"), text);
    let (hung, lost, killed) = (of(0), of(1), of(2));
    lab.signal_engine(hung, "STOP")?;
    say(hung, "engine paused");
    trial.busy(rng, true, |_| thread::sleep(WHILE));
    lab.signal_engine(hung, "CONT")?;
    say(hung, "engine resumed");
    lab.move_socket(lost, true)?;
    say(lost, "engine socket removed");
    trial.busy(rng, true, |_| thread::sleep(WHILE));
    lab.move_socket(lost, false)?;
    say(lost, "engine socket restored");
    lab.kill_engine(killed)?;
    say(killed, "engine killed with all its containers");
    trial.busy(rng, true, |_| thread::sleep(WHILE));
    lab.start_engine(killed)?;
    say(killed, "engine restarted");
    let secs = WHILE.as_secs();
    Ok(format!("engine paused on n{hung}, without its socket on n{lost}, and killed on n{killed}, for {secs} s each"))
}
