//! The faults of a round: kills, partitions and pauses, one at a time.

use super::Round;
use super::client::{Client, Object, Write};
use super::cluster::{Cluster, Cut};
use super::history::Kind;
use crate::wait_until;
use anyhow::Result;
use netsim::rng::Rng;
use std::sync::MutexGuard;
use std::thread;
use std::time::Duration;

/// The longest time for which a pause waits for a new leader. There may be no quorum without the
/// paused node.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// Injects `count` faults, and repairs each before the next.
pub fn run(round: &Round, count: usize) -> Result<()> {
    let mut rng = Rng::for_purpose(round.seed, "faults");
    let faults = [kill, partition, pause];
    let first = rng.index(faults.len());

    for fault in faults.iter().cycle().skip(first).take(count) {
        sleep_between(&mut rng, 300, 1_500);
        fault(round, &mut rng)?;
    }
    Ok(())
}

/// Kills one agent, or sometimes many, and starts them again.
fn kill(round: &Round, rng: &mut Rng) -> Result<()> {
    let cluster = &round.cluster;
    let (first, reservation) = reserve_victim(cluster, rng);
    let mut victims = vec![first];
    let mut reservations = vec![reservation];

    if rng.permille(400) {
        for node in cluster.others(first) {
            if rng.permille(700)
                && let Some(reservation) = cluster.reserve(node)
            {
                victims.push(node);
                reservations.push(reservation);
            }
        }
    }

    round.history.log(&format!("kill {victims:?}"));
    for node in &victims {
        cluster.check_running(*node)?;
        cluster.kill(*node)?;
    }
    sleep_between(rng, 100, 3_500);

    round.history.log(&format!("restart {victims:?}"));
    for node in &victims {
        cluster.spawn(*node, &[])?;
    }
    for node in &victims {
        cluster.wait_started(*node)?;
    }
    Ok(())
}

/// Separates one or two nodes from the others, sometimes only partly.
fn partition(round: &Round, rng: &mut Rng) -> Result<()> {
    let cluster = &round.cluster;
    let victim = choose_victim(cluster, rng);
    let others = cluster.others(victim);
    let other = others[rng.index(others.len())];

    let mut cuts = cluster.cuts_around(&[victim]);
    let description = match rng.below(6) {
        0 => {
            cuts.retain(|cut| cut.to == victim);
            format!("n{victim} receives nothing")
        }
        1 => {
            cuts.retain(|Cut { from, to }| *from != other && *to != other);
            format!("n{victim} reaches only n{other}")
        }
        2 | 3 => {
            cuts = cluster.cuts_around(&[victim, other]);
            format!("n{victim} and n{other} reach only each other")
        }
        _ => format!("n{victim} reaches no node"),
    };

    round.history.log(&format!("partition: {description}"));
    cluster.set_cuts(&cuts)?;
    sleep_between(rng, 2_000, 9_000);

    round.history.log("heal");
    cluster.set_cuts(&[])
}

/// Pauses a node with stopped clocks. Meanwhile, another node and then the paused node receive
/// updates of the same versions. A paused leader resumes with a lease that appears to be valid.
fn pause(round: &Round, rng: &mut Rng) -> Result<()> {
    let cluster = &round.cluster;
    let (victim, _reservation) = reserve_victim(cluster, rng);

    let mut client = Client::new(round, &format!("pause {}", rng.next_u64()));
    let mut objects = Vec::new();
    for kind in Kind::ALL {
        objects.extend(client.create_and_read(victim, round.new_key(kind)));
    }

    round.history.log(&format!("pause n{victim}"));
    let paused_at = cluster.pause(victim)?;
    sleep_between(rng, 500, 5_000);

    let mut leader = None;
    let _ = wait_until("another node leads", ELECTION_TIMEOUT, || {
        let mut others = cluster.others(victim).into_iter();
        leader = others.find(|node| cluster.leader_seen_by(*node) == Some(*node));
        leader.is_some()
    });

    thread::scope(|scope| {
        for node in leader.into_iter().chain([victim]) {
            for object in &objects {
                scope.spawn(move || update(round, node, object));
            }
            sleep_between(rng, 200, 500);
        }

        round.history.log(&format!("resume n{victim}"));
        cluster.resume(victim, paused_at)?;

        // The node starts on its requests before any packet can show that it has been replaced.
        sleep_between(rng, 0, 200);
        cluster.set_cuts(&[])
    })
}

fn update(round: &Round, node: usize, object: &Object) {
    let id = round.history.next_id();
    Client::new(round, &format!("update {id}")).write(node, &Write::update(id, object));
}

/// Chooses the leader, or sometimes any node.
pub fn choose_victim(cluster: &Cluster, rng: &mut Rng) -> usize {
    let any = rng.index(cluster.nodes().len());
    if rng.permille(700) {
        cluster.leader().unwrap_or(any)
    } else {
        any
    }
}

/// Chooses a victim and reserves it. If another thread has reserved it, takes the next free node.
pub fn reserve_victim<'c>(cluster: &'c Cluster, rng: &mut Rng) -> (usize, MutexGuard<'c, ()>) {
    let mut node = choose_victim(cluster, rng);
    loop {
        if let Some(reservation) = cluster.reserve(node) {
            return (node, reservation);
        }

        node = (node + 1) % cluster.nodes().len();
        thread::sleep(Duration::from_millis(10));
    }
}

/// Sleeps for a random number of milliseconds.
pub fn sleep_between(rng: &mut Rng, min_ms: u64, max_ms: u64) {
    thread::sleep(Duration::from_millis(rng.between(min_ms, max_ms)));
}
