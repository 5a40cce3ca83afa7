//! Fault scenarios for the network: packet loss, partitions and loss of quorum.

use crate::lab::chaos::{Answer, LIST_RUNNING, PATIENCE, SERVICES, Trial, request};
use crate::lab::{http, image, wait_until};
use crate::sim::rng::Rng;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

/// Packet loss rates to test, in percent per direction.
const LOST: [u32; 2] = [5, 20];
const WHILE: Duration = Duration::from_secs(12);
const ONE_WAY: usize = 4;

/// Drops a share of all packets between nodes, then creates several one-way partitions.
pub fn loss(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, nodes) = (trial.lab, trial.lab.config.nodes);
    for percent in LOST {
        (1..=nodes).try_for_each(|node| lab.lose(node, percent))?;
        trial.story.say("net", &format!("{percent} % of all packets between nodes are lost"));
        trial.busy(rng, false, |_| thread::sleep(WHILE));
    }
    (1..=nodes).try_for_each(|node| lab.lose(node, 0))?;
    for _ in 0..ONE_WAY {
        let from = 1 + rng.index(nodes);
        let to = 1 + (from + rng.index(nodes - 1)) % nodes;
        lab.deafen(to, from)?;
        trial.story.say("net", &format!("packets from n{from} to n{to} are dropped"));
        trial.busy(rng, true, |_| thread::sleep(WHILE / 2));
        lab.undeafen(to, from)?;
    }
    let [some, many] = LOST;
    Ok(format!("{some} % and {many} % packet loss for {} s each, and {ONE_WAY} one-way partitions", WHILE.as_secs()))
}

/// Powers off two of three nodes. The survivor must keep serving, restart a crashed container, and
/// accept a change as pending. The change must be applied when the quorum returns.
pub fn quorum(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, left) = (trial.lab, 1 + rng.index(3));
    trial.until_voters(left, 3)?;
    let gone: Vec<usize> = (1..=3).filter(|node| *node != left).collect();
    // Take both links down first. If one node failed later, the two remaining nodes could shrink
    // the voter set until the survivor alone is a quorum.
    gone.iter().try_for_each(|node| lab.set_link(*node, false))?;
    gone.iter().try_for_each(|node| lab.power_off(*node))?;
    gone.iter().for_each(|node| trial.field.silence(*node));
    trial.story.say("all", &format!("n{} and n{} are without power", gone[0], gone[1]));
    trial.until_down(left, 2)?;
    // If the survivor was the leader, it keeps scheduling until its lease expires.
    wait_until("the cluster has no leader", PATIENCE, || {
        http::json(&lab.socket(left), "GET", "/peer/status", None).is_ok_and(|status| status["Leader"].is_null())
    })?;
    serves(&[left])?;
    let (name, _) = SERVICES[0];
    let update = ["service", "update", "-d", "-q", "--image", &image("2"), name].map(str::to_owned);
    let answer = trial.operators.ask(lab, trial.story, left, &update);
    ensure!(answer == Answer::Pending, "n{left} has no quorum, so the change should be pending, but was {answer:?}");
    mends_a_crash(trial, left)?;
    gone.iter().try_for_each(|node| lab.power_on(*node))?;
    gone.iter().for_each(|node| trial.field.unsilence(*node));
    trial.story.say("all", "power is back");
    wait_until("the pending change is applied", PATIENCE, || {
        let format = ["service", "ps", "--filter", "desired-state=running", "--format", "{{.Image}} {{.CurrentState}}"];
        let tasks = lab.peer_ok(left, &[&format[..], &[name]].concat()).unwrap_or_default();
        let runs = |line: &&str| line.contains("greeter:2") && line.contains(" Running");
        tasks.lines().count() == 3 && tasks.lines().filter(runs).count() == 3
    })?;
    Ok("two of three nodes powered off: the third kept serving, restarted a crashed container and accepted an update that was applied later".to_owned())
}

/// Partitions two of five nodes from the rest. Both sides must keep serving and accept a change,
/// and both changes must survive the merge.
pub fn minority(trial: &mut Trial<'_>, rng: &mut Rng) -> Result<String> {
    let (lab, first) = (trial.lab, rng.index(5));
    // Put a replica on every node, so that both sides can serve requests.
    let everywhere = SERVICES.map(|(name, _)| format!("{name}=5"));
    lab.peer_ok(1, &["service", "scale", &everywhere[0], &everywhere[1]])?;
    let mut minority: Vec<usize> = [0, 1].map(|n| 1 + (first + n) % 5).into();
    minority.sort_unstable();
    let majority: Vec<usize> = (1..=5).filter(|node| !minority.contains(node)).collect();
    let mut pairs = minority.iter().flat_map(|a| majority.iter().map(move |b| (*a, *b)));
    pairs.try_for_each(|(a, b)| lab.cut(a, b))?;
    trial.story.say("net", &format!("partition between {minority:?} and {majority:?}"));
    let (few, many) = (minority[0], majority[0]);
    minority.iter().try_for_each(|node| trial.until_down(*node, 3))?;
    majority.iter().try_for_each(|node| trial.until_down(*node, 2))?;
    serves(&minority)?;
    serves(&majority)?;
    // Each side has now detected the partition, so no further request may fail.
    trial.spared(|_| {
        thread::sleep(Duration::from_secs(5));
        Ok(())
    })?;
    let note = |name: &str| {
        ["service", "create", "-d", "-q", "--replicas", "0", "--name", name, &image("1")].map(str::to_owned)
    };
    let asked = |node, name| trial.operators.ask(lab, trial.story, node, &note(name));
    let answers = (asked(few, "of-the-few"), asked(many, "of-the-many"));
    ensure!(
        answers == (Answer::Pending, Answer::Accepted),
        "expected a pending write on the minority side and an accepted one on the majority side, got {answers:?}"
    );
    mends_a_crash(trial, few)?;
    lab.heal()?;
    trial.story.say("net", "partition healed");
    trial.until_ready()?;
    wait_until("every node has the changes of both sides", PATIENCE, || {
        (1..=5).all(|node| {
            let listed = lab.peer_ok(node, &["service", "ls", "--format", "{{.Name}}"]).unwrap_or_default();
            ["of-the-few", "of-the-many"].iter().all(|name| listed.lines().any(|line| line == *name))
        })
    })?;
    Ok(format!(
        "n{} and n{} partitioned from three nodes: both sides kept serving and accepted a change, then merged",
        minority[0], minority[1]
    ))
}

/// Waits until each of `nodes` serves every permanent service.
fn serves(nodes: &[usize]) -> Result<()> {
    for (node, (name, port)) in nodes.iter().flat_map(|node| SERVICES.map(|service| (*node, service))) {
        wait_until(&format!("n{node} serves {name}"), PATIENCE, || request(node, port, name).is_ok())?;
    }
    Ok(())
}

/// Kills a container and waits until its node replaces it, which must not depend on other nodes.
fn mends_a_crash(trial: &Trial<'_>, node: usize) -> Result<()> {
    let socket = trial.lab.engine_socket(node);
    let running = || -> Result<BTreeSet<String>> {
        let list = http::json(&socket, "GET", LIST_RUNNING, None)?;
        let ids = list.as_array().context("no list of containers")?.iter();
        Ok(ids.filter_map(|container| container["Id"].as_str().map(str::to_owned)).collect())
    };
    let before = running()?;
    let victim = before.first().with_context(|| format!("n{node} runs no container"))?;
    http::ask(&socket, "POST", &format!("/containers/{victim}/kill"), None)?;
    trial.story.say(&format!("n{node}"), "one container killed");
    wait_until(&format!("n{node} starts another container"), PATIENCE, || {
        running().is_ok_and(|now| now.len() == before.len() && !now.contains(victim))
    })
}
