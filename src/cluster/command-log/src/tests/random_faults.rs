//! Random schedules with lost, duplicated and reordered messages, crashes and overlapping leaders.

use super::harness::{Cluster, Packet, id};
use peer_model::injected_bugs::{Bug, inject_in_thread};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

const SEEDS: u64 = 300;
const STEPS: usize = 1_500;

/// Returns the cluster after a random schedule.
fn run(seed: u64) -> Cluster {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let voters = rng.random_range(1..=5);
    let mut cluster = Cluster::led(voters + 1, voters, rng.random_range(0..6));

    for _ in 0..STEPS {
        if cluster.violation.is_some() {
            break;
        }
        step(&mut cluster, voters, &mut rng);
    }
    cluster
}

fn step(cluster: &mut Cluster, voters: usize, rng: &mut ChaCha8Rng) {
    let size = cluster.nodes.len();
    let node = rng.random_range(0..size);
    let other = rng.random_range(0..size);

    match rng.random_range(0..200) {
        0 => cluster.crash(node),
        1..=3 if node < voters => {
            let reached: Vec<_> = (0..size).filter(|_| rng.random_bool(0.6)).collect();
            cluster.elect(node, &reached);
        }
        4..=6 => {
            cluster.submit(node);
        }
        7..=9 => {
            cluster.barrier(node);
        }
        10..=11 => cluster.synchronize(node, other),
        12..=13 => {
            let after = cluster.log(node).applied().index.saturating_sub(1);
            for message in cluster.log(node).push_messages(after) {
                cluster.network.push_back(Packet {
                    from: node,
                    to: other,
                    message,
                });
            }
        }
        14..=15 => cluster.tick(Duration::from_millis(200)),
        16..=29 if !cluster.log(node).is_leading() => cluster.start_term(node),
        30..=69 => cluster.complete_write(node),
        _ => deliver_random_packet(cluster, rng),
    }
}

fn deliver_random_packet(cluster: &mut Cluster, rng: &mut ChaCha8Rng) {
    if cluster.network.is_empty() {
        return;
    }
    let index = rng.random_range(0..cluster.network.len());
    let packet = cluster.network[index].clone();

    let is_duplicated = rng.random_bool(0.1);
    if !is_duplicated {
        cluster.network.swap_remove_back(index);
    }
    if rng.random_bool(0.85) {
        cluster.deliver(packet);
    }
}

#[test]
fn random_faults_break_no_invariant_and_cluster_recovers() {
    let mut entries = 0;

    for seed in 0..SEEDS {
        let mut cluster = run(seed);
        assert_eq!(cluster.violation, None, "seed {seed}");
        entries += cluster.history.len() as u64;

        let all: Vec<_> = (0..cluster.nodes.len()).collect();
        cluster.settle();
        let leader = (0..cluster.voter_set.voters.len())
            .max_by_key(|&node| cluster.log(node).last())
            .unwrap();
        assert!(cluster.elect(leader, &all), "seed {seed}");
        cluster.start_term(leader);
        for &node in &all {
            cluster.nodes[node].election.leader = Some(id(leader));
            cluster.update_election(node);
        }

        // A node has no deadline only if all its requests have finished.
        cluster.run_seconds(12);
        for node in &cluster.nodes {
            assert_eq!(node.log.deadline(), None, "seed {seed}");
        }
        cluster.converge();
    }

    assert!(entries > 10 * SEEDS, "the schedules commit too little");
}

#[test]
fn random_faults_find_injected_bugs() {
    for bug in [
        Bug::AppendIgnoresTerm,
        Bug::AppliesBeforeCommit,
        Bug::NoReplyTable,
        Bug::UnconfirmedBarrier,
    ] {
        inject_in_thread(Some(bug));
        let is_found = (0..SEEDS).any(|seed| run(seed).violation.is_some());
        assert!(is_found, "{bug:?}");
    }
}
