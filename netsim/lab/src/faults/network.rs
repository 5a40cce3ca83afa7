//! Fault scenarios for the network: packet loss, partitions and loss of quorum.

use crate::chaos::{
    CommandMix, CommandOutcome, Harness, LIST_RUNNING, SERVICES, TIMEOUT, marker_service_args,
    request,
};
use crate::{Lab, http, wait_until};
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
/// The service whose creation a node without a quorum must refuse.
const MINORITY_SERVICE: &str = "of-the-few";
/// The service that is created through a node with a quorum.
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
/// refuse a change. That change must not appear when the quorum returns.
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

    check_write_refused(harness, survivor)?;
    check_local_restart(harness, survivor)?;

    for node in &powered_off {
        lab.power_on(*node)?;
    }
    for node in &powered_off {
        harness.injector.mark_available(*node);
    }
    harness.events.log("all", "power is back");
    harness.wait_ready()?;
    check_write_accepted(harness, survivor)?;
    wait_only_accepted_write(lab)?;

    let description = "two of three nodes powered off: the third kept serving, \
                       restarted a crashed container and refused a change";
    Ok(description.to_owned())
}

/// Partitions two of five nodes from the rest. Both sides must keep serving, and only the
/// majority may accept a change.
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

    check_write_refused(harness, minority[0])?;
    check_write_accepted(harness, majority[0])?;
    check_local_restart(harness, minority[0])?;

    lab.heal()?;
    harness.events.log("net", "partition healed");
    harness.wait_ready()?;
    wait_only_accepted_write(lab)?;

    Ok(format!(
        "n{} and n{} partitioned from three nodes: \
         both sides kept serving, and only the majority accepted a change",
        minority[0], minority[1]
    ))
}

/// Tries to create [`MINORITY_SERVICE`] through a node without a quorum. The command must fail.
fn check_write_refused(harness: &Harness<'_>, node: usize) -> Result<()> {
    ensure!(
        create_service(harness, node, MINORITY_SERVICE) == CommandOutcome::Rejected,
        "n{node} accepted a change although it has no quorum"
    );
    Ok(())
}

/// Creates [`MAJORITY_SERVICE`] through a node that has a quorum.
fn check_write_accepted(harness: &Harness<'_>, node: usize) -> Result<()> {
    ensure!(
        create_service(harness, node, MAJORITY_SERVICE) == CommandOutcome::Accepted,
        "n{node} refused a change although it has a quorum"
    );
    Ok(())
}

fn create_service(harness: &Harness<'_>, node: usize, name: &str) -> CommandOutcome {
    let args = marker_service_args(name);
    harness
        .operators
        .execute(harness.lab, harness.events, node, &args)
}

/// Waits until every node lists the accepted service. Fails if a node lists the refused one.
fn wait_only_accepted_write(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let mut names = String::new();
        wait_until(&format!("n{node} has the accepted change"), TIMEOUT, || {
            let listed = lab.peer_ok(node, &["service", "ls", "--format", "{{.Name}}"]);
            names = listed.unwrap_or_default();
            names.contains(MAJORITY_SERVICE)
        })?;

        ensure!(
            !names.contains(MINORITY_SERVICE),
            "n{node} has applied a change that was refused"
        );
    }
    Ok(())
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
