//! Fault scenarios for the network: packet loss, partitions and loss of quorum.

use crate::chaos::{CommandOutcome, Harness, LIST_RUNNING, SERVICES, TIMEOUT, request};
use crate::{http, image, wait_until};
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

/// Packet loss rates to test, in percent per direction.
const LOSS_PERCENTAGES: [u32; 2] = [5, 20];
const FAULT_DURATION: Duration = Duration::from_secs(12);
const ONE_WAY_PARTITIONS: usize = 4;

/// Drops a share of all packets between nodes, then creates several one-way partitions.
pub fn loss(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, nodes) = (harness.lab, harness.lab.config.nodes);
    for percent in LOSS_PERCENTAGES {
        (1..=nodes).try_for_each(|node| lab.set_packet_loss(node, percent))?;
        harness.events.log(
            "net",
            &format!("{percent} % of all packets between nodes are lost"),
        );
        harness.with_operators(rng, false, |_| thread::sleep(FAULT_DURATION));
    }
    (1..=nodes).try_for_each(|node| lab.set_packet_loss(node, 0))?;
    for _ in 0..ONE_WAY_PARTITIONS {
        let from = 1 + rng.index(nodes);
        let to = 1 + (from + rng.index(nodes - 1)) % nodes;
        lab.block_from(to, from)?;
        harness
            .events
            .log("net", &format!("packets from n{from} to n{to} are dropped"));
        harness.with_operators(rng, true, |_| thread::sleep(FAULT_DURATION / 2));
        lab.unblock_from(to, from)?;
    }
    let [low_loss, high_loss] = LOSS_PERCENTAGES;
    Ok(format!(
        "{low_loss} % and {high_loss} % packet loss for {} s each, and {ONE_WAY_PARTITIONS} one-way partitions",
        FAULT_DURATION.as_secs()
    ))
}

/// Powers off two of three nodes. The survivor must keep serving, restart a crashed container, and
/// accept a change as pending. The change must be applied when the quorum returns.
pub fn quorum(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, survivor) = (harness.lab, 1 + rng.index(3));
    harness.wait_voters(survivor, 3)?;
    let powered_off: Vec<usize> = (1..=3).filter(|node| *node != survivor).collect();
    // Take both links down first. The nodes then fail at the same time.
    powered_off
        .iter()
        .try_for_each(|node| lab.set_link(*node, false))?;
    powered_off
        .iter()
        .try_for_each(|node| lab.power_off(*node))?;
    powered_off
        .iter()
        .for_each(|node| harness.injector.mark_unavailable(*node));
    harness.events.log(
        "all",
        &format!(
            "n{} and n{} are without power",
            powered_off[0], powered_off[1]
        ),
    );
    harness.wait_down(survivor, 2)?;
    // If the survivor was the leader, it keeps scheduling until its lease expires.
    wait_until("the cluster has no leader", TIMEOUT, || {
        http::request_json(&lab.socket(survivor), "GET", "/peer/status", None)
            .is_ok_and(|status| status["Leader"].is_null())
    })?;
    wait_serving(&[survivor])?;
    let (name, _) = SERVICES[0];
    let update = [
        "service",
        "update",
        "-d",
        "-q",
        "--image",
        &image("2"),
        name,
    ]
    .map(str::to_owned);
    let outcome = harness
        .operators
        .execute(lab, harness.events, survivor, &update);
    ensure!(
        outcome == CommandOutcome::Pending,
        "n{survivor} has no quorum, so the change should be pending, but was {outcome:?}"
    );
    check_local_restart(harness, survivor)?;
    powered_off
        .iter()
        .try_for_each(|node| lab.power_on(*node))?;
    powered_off
        .iter()
        .for_each(|node| harness.injector.mark_available(*node));
    harness.events.log("all", "power is back");
    wait_until("the pending change is applied", TIMEOUT, || {
        let format = [
            "service",
            "ps",
            "--filter",
            "desired-state=running",
            "--format",
            "{{.Image}} {{.CurrentState}}",
        ];
        let tasks = lab
            .peer_ok(survivor, &[&format[..], &[name]].concat())
            .unwrap_or_default();
        let is_updated = |line: &&str| line.contains("greeter:2") && line.contains(" Running");
        tasks.lines().count() == 3 && tasks.lines().filter(is_updated).count() == 3
    })?;
    Ok("two of three nodes powered off: the third kept serving, restarted a crashed container and accepted an update that was applied later".to_owned())
}

/// Partitions two of five nodes from the rest. Both sides must keep serving and accept a change,
/// and both changes must survive the merge.
pub fn minority(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, first) = (harness.lab, rng.index(5));
    // Put a replica on every node, so that both sides can serve requests.
    let scale_args = SERVICES.map(|(name, _)| format!("{name}=5"));
    lab.peer_ok(1, &["service", "scale", &scale_args[0], &scale_args[1]])?;
    let mut minority: Vec<usize> = [0, 1].map(|n| 1 + (first + n) % 5).into();
    minority.sort_unstable();
    let majority: Vec<usize> = (1..=5).filter(|node| !minority.contains(node)).collect();
    let mut pairs = minority
        .iter()
        .flat_map(|a| majority.iter().map(move |b| (*a, *b)));
    pairs.try_for_each(|(a, b)| lab.cut(a, b))?;
    harness.events.log(
        "net",
        &format!("partition between {minority:?} and {majority:?}"),
    );
    let (minority_node, majority_node) = (minority[0], majority[0]);
    minority
        .iter()
        .try_for_each(|node| harness.wait_down(*node, 3))?;
    majority
        .iter()
        .try_for_each(|node| harness.wait_down(*node, 2))?;
    wait_serving(&minority)?;
    wait_serving(&majority)?;
    // Each side has now detected the partition, so no further request may fail.
    harness.expect_no_failures(|_| {
        thread::sleep(Duration::from_secs(5));
        Ok(())
    })?;
    let marker_service_args = |name: &str| {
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
    };
    let write_via = |node, name| {
        harness
            .operators
            .execute(lab, harness.events, node, &marker_service_args(name))
    };
    let outcomes = (
        write_via(minority_node, "of-the-few"),
        write_via(majority_node, "of-the-many"),
    );
    ensure!(
        outcomes == (CommandOutcome::Pending, CommandOutcome::Accepted),
        "expected a pending write on the minority side and an accepted one on the majority side, got {outcomes:?}"
    );
    check_local_restart(harness, minority_node)?;
    lab.heal()?;
    harness.events.log("net", "partition healed");
    harness.wait_ready()?;
    wait_until("every node has the changes of both sides", TIMEOUT, || {
        (1..=5).all(|node| {
            let listed = lab
                .peer_ok(node, &["service", "ls", "--format", "{{.Name}}"])
                .unwrap_or_default();
            ["of-the-few", "of-the-many"]
                .iter()
                .all(|name| listed.lines().any(|line| line == *name))
        })
    })?;
    Ok(format!(
        "n{} and n{} partitioned from three nodes: both sides kept serving and accepted a change, then merged",
        minority[0], minority[1]
    ))
}

/// Waits until each of `nodes` serves every permanent service.
fn wait_serving(nodes: &[usize]) -> Result<()> {
    for (node, (name, port)) in nodes
        .iter()
        .flat_map(|node| SERVICES.map(|service| (*node, service)))
    {
        wait_until(&format!("n{node} serves {name}"), TIMEOUT, || {
            request(node, port, name).is_ok()
        })?;
    }
    Ok(())
}

/// Kills a container and waits until its node replaces it, which must not depend on other nodes.
fn check_local_restart(harness: &Harness<'_>, node: usize) -> Result<()> {
    let socket = harness.lab.engine_socket(node);
    let running = || -> Result<BTreeSet<String>> {
        let list = http::request_json(&socket, "GET", LIST_RUNNING, None)?;
        let ids = list.as_array().context("no list of containers")?.iter();
        Ok(ids
            .filter_map(|container| container["Id"].as_str().map(str::to_owned))
            .collect())
    };
    let before = running()?;
    let victim = before
        .first()
        .with_context(|| format!("n{node} runs no container"))?;
    http::request(&socket, "POST", &format!("/containers/{victim}/kill"), None)?;
    harness
        .events
        .log(&format!("n{node}"), "one container killed");
    wait_until(
        &format!("n{node} starts another container"),
        TIMEOUT,
        || running().is_ok_and(|now| now.len() == before.len() && !now.contains(victim)),
    )
}
