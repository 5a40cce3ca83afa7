//! Fault scenarios for the network: packet loss, partitions and loss of quorum.

use crate::chaos::{
    CommandMix, CommandOutcome, Harness, LIST_RUNNING, SERVICES, TIMEOUT, marker_service_args,
    request,
};
use crate::{Lab, http, image, wait_until};
use anyhow::{Context, Result, ensure};
use netsim::rng::Rng;
use std::collections::BTreeSet;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// Packet loss rates to test, in percent per direction.
const LOSS_PERCENTAGES: [u32; 2] = [5, 20];
const FAULT_DURATION: Duration = Duration::from_secs(12);
const ONE_WAY_PARTITIONS: usize = 4;
/// The service that is created on the minority side of a partition.
const MINORITY_SERVICE: &str = "of-the-few";
/// The service that is created on the majority side of a partition.
const MAJORITY_SERVICE: &str = "of-the-many";

/// Drops a share of all packets between nodes, then creates several one-way partitions.
pub fn loss(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let lab = harness.lab;
    let nodes = lab.config.nodes;

    for percent in LOSS_PERCENTAGES {
        for node in 1..=nodes {
            lab.set_packet_loss(node, percent)?;
        }
        harness.events.log(
            "net",
            &format!("{percent} % of all packets between nodes are lost"),
        );
        harness.run_operators_for(rng, CommandMix::Planned, FAULT_DURATION);
    }
    for node in 1..=nodes {
        lab.set_packet_loss(node, 0)?;
    }

    for _ in 0..ONE_WAY_PARTITIONS {
        // `to` is any node except `from`.
        let from = 1 + rng.index(nodes);
        let to = 1 + (from + rng.index(nodes - 1)) % nodes;

        lab.block_from(to, from)?;
        harness
            .events
            .log("net", &format!("packets from n{from} to n{to} are dropped"));
        harness.run_operators_for(rng, CommandMix::Disruptive, FAULT_DURATION / 2);
        lab.unblock_from(to, from)?;
    }

    let [low_loss, high_loss] = LOSS_PERCENTAGES;
    Ok(format!(
        "{low_loss} % and {high_loss} % packet loss for {} s each, \
         and {ONE_WAY_PARTITIONS} one-way partitions",
        FAULT_DURATION.as_secs()
    ))
}

/// Powers off two of three nodes. The survivor must keep serving, restart a crashed container, and
/// accept a change as pending. The change must be applied when the quorum returns.
pub fn quorum(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let lab = harness.lab;
    let survivor = 1 + rng.index(3);
    harness.wait_voters(survivor, 3)?;

    // Take both links down first. The nodes then fail at the same time.
    let powered_off: Vec<usize> = (1..=3).filter(|node| *node != survivor).collect();
    for node in &powered_off {
        lab.set_link(*node, false)?;
    }
    for node in &powered_off {
        lab.power_off(*node)?;
    }
    for node in &powered_off {
        harness.injector.mark_unavailable(*node);
    }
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

    let (service, _) = SERVICES[0];
    update_without_quorum(harness, survivor, service)?;

    check_local_restart(harness, survivor)?;

    for node in &powered_off {
        lab.power_on(*node)?;
    }
    for node in &powered_off {
        harness.injector.mark_available(*node);
    }
    harness.events.log("all", "power is back");
    wait_until("the pending change is applied", TIMEOUT, || {
        is_updated(lab, survivor, service)
    })?;

    let description = "two of three nodes powered off: the third kept serving, \
                       restarted a crashed container and accepted an update that was applied later";
    Ok(description.to_owned())
}

/// Updates a service to image 2 through a node without a quorum. Fails unless the write is pending.
fn update_without_quorum(harness: &Harness<'_>, node: usize, service: &str) -> Result<()> {
    let image = image("2");
    let args = ["service", "update", "-d", "-q", "--image", &image, service].map(str::to_owned);

    let outcome = harness
        .operators
        .execute(harness.lab, harness.events, node, &args);
    ensure!(
        outcome == CommandOutcome::Pending,
        "n{node} has no quorum, so the change should be pending, but was {outcome:?}"
    );
    Ok(())
}

/// Returns true if `node` lists exactly three tasks of the service, and all of them run image 2.
fn is_updated(lab: &Lab, node: usize, service: &str) -> bool {
    let args = [
        "service",
        "ps",
        "--filter",
        "desired-state=running",
        "--format",
        "{{.Image}} {{.CurrentState}}",
        service,
    ];
    let tasks = lab.peer_ok(node, &args).unwrap_or_default();

    let runs_new_image = |line: &str| line.contains("greeter:2") && line.contains(" Running");
    tasks.lines().count() == 3 && tasks.lines().all(runs_new_image)
}

/// Partitions two of five nodes from the rest. Both sides must keep serving and accept a change,
/// and both changes must survive the merge.
pub fn minority(harness: &mut Harness<'_>, rng: &mut Rng) -> Result<String> {
    let lab = harness.lab;
    let first = rng.index(5);
    let mut minority = [1 + first, 1 + (first + 1) % 5];
    minority.sort_unstable();
    let majority: Vec<usize> = (1..=5).filter(|node| !minority.contains(node)).collect();

    // Put a replica on every node, so that both sides can serve requests.
    let scale_args = SERVICES.map(|(name, _)| format!("{name}=5"));
    lab.peer_ok(1, &["service", "scale", &scale_args[0], &scale_args[1]])?;

    for minority_node in minority {
        for majority_node in &majority {
            lab.cut(minority_node, *majority_node)?;
        }
    }
    harness.events.log(
        "net",
        &format!("partition between {minority:?} and {majority:?}"),
    );

    for node in minority {
        harness.wait_down(node, 3)?;
    }
    for node in &majority {
        harness.wait_down(*node, 2)?;
    }
    wait_serving(&minority)?;
    wait_serving(&majority)?;

    // Each side has now detected the partition, so no further request may fail.
    harness.expect_no_failures(|_| {
        thread::sleep(Duration::from_secs(5));
        Ok(())
    })?;

    write_on_both_sides(harness, minority[0], majority[0])?;
    check_local_restart(harness, minority[0])?;

    lab.heal()?;
    harness.events.log("net", "partition healed");
    harness.wait_ready()?;
    wait_until("every node has the changes of both sides", TIMEOUT, || {
        (1..=5).all(|node| has_changes_of_both_sides(lab, node))
    })?;

    Ok(format!(
        "n{} and n{} partitioned from three nodes: \
         both sides kept serving and accepted a change, then merged",
        minority[0], minority[1]
    ))
}

/// Creates a service on each side of the partition. Only the majority may acknowledge its write.
fn write_on_both_sides(
    harness: &Harness<'_>,
    minority_node: usize,
    majority_node: usize,
) -> Result<()> {
    let Harness {
        lab,
        events,
        operators,
        ..
    } = harness;
    let minority_args = marker_service_args(MINORITY_SERVICE);
    let majority_args = marker_service_args(MAJORITY_SERVICE);

    let outcomes = (
        operators.execute(lab, events, minority_node, &minority_args),
        operators.execute(lab, events, majority_node, &majority_args),
    );
    ensure!(
        outcomes == (CommandOutcome::Pending, CommandOutcome::Accepted),
        "expected a pending write on the minority side and an accepted one on the majority side, \
         got {outcomes:?}"
    );
    Ok(())
}

/// Returns true if `node` lists both services that [`write_on_both_sides`] created.
fn has_changes_of_both_sides(lab: &Lab, node: usize) -> bool {
    let listed = lab
        .peer_ok(node, &["service", "ls", "--format", "{{.Name}}"])
        .unwrap_or_default();
    let is_listed = |name: &str| listed.lines().any(|line| line == name);
    is_listed(MINORITY_SERVICE) && is_listed(MAJORITY_SERVICE)
}

/// Waits until each of `nodes` serves every permanent service.
fn wait_serving(nodes: &[usize]) -> Result<()> {
    for &node in nodes {
        for (name, port) in SERVICES {
            wait_until(&format!("n{node} serves {name}"), TIMEOUT, || {
                request(node, port, name).is_ok()
            })?;
        }
    }
    Ok(())
}

/// Kills a container and waits until its node replaces it, which must not depend on other nodes.
fn check_local_restart(harness: &Harness<'_>, node: usize) -> Result<()> {
    let socket = harness.lab.engine_socket(node);
    let before = running_containers(&socket)?;

    let victim = before
        .first()
        .with_context(|| format!("n{node} runs no container"))?;
    http::request(&socket, "POST", &format!("/containers/{victim}/kill"), None)?;
    harness.events.log_node(node, "one container killed");

    wait_until(
        &format!("n{node} starts another container"),
        TIMEOUT,
        || {
            running_containers(&socket)
                .is_ok_and(|now| now.len() == before.len() && !now.contains(victim))
        },
    )
}

/// Returns the ids of peer's running containers on the engine at `socket`.
fn running_containers(socket: &Path) -> Result<BTreeSet<String>> {
    let list = http::request_json(socket, "GET", LIST_RUNNING, None)?;
    let containers = list.as_array().context("no list of containers")?;
    Ok(containers
        .iter()
        .filter_map(|container| container["Id"].as_str().map(str::to_owned))
        .collect())
}
