//! Tests of moving a node out of the voter set.

use super::log_rules::log;
use super::*;

/// Returns a cluster whose voter set has settled, and its leader.
fn settled(seed: u64, size: usize, voters: usize) -> (World, usize) {
    let mut world = World::all_up(seed, size, voters);
    world.run(10 * SECOND);
    let leader = expect_leader(&mut world, 0);

    world
        .checker
        .committed
        .drain(..world.checker.committed.len() - 1);
    (world, leader)
}

fn is_retired(world: &World, node: usize) -> bool {
    let leader = world.leader().and_then(|at| world.nodes[at].lease.as_ref());
    leader.is_some_and(|lease| lease.is_retired(node_id(node)))
}

/// Retires `node` as the core does: it repeats the request to each leader. Returns true if the node
/// has left the voter set within `limit`.
fn retire(world: &mut World, node: usize, limit: u64) -> bool {
    let end = world.now + limit;
    while world.now < end && !is_retired(world, node) {
        if let Some(leader) = world.leader() {
            world.call(leader, |lease, now| lease.retire(Some(node_id(node)), now));
        }
        world.run(MS);
    }

    world.assert_no_violation();
    is_retired(world, node)
}

fn committed_sizes(world: &World) -> Vec<usize> {
    let sets = world.checker.committed.iter();
    sets.map(|set| set.voters.len()).collect()
}

#[test]
fn any_node_retires_quickly_and_set_ends_at_size_for_remaining_nodes() {
    let voters_for = [0, 1, 1, 3, 3, 5, 5];
    for size in 2..=6 {
        for node in 0..size {
            for seed in 0..5 {
                let (mut world, _) = settled(seed, size, voters_for[size]);
                let case = format!("node {node} of {size}, seed {seed}");
                assert!(retire(&mut world, node, 200 * MS), "{case}");

                world.run(20 * SECOND);
                assert!(is_retired(&world, node), "{case}");
                assert_eq!(world.voters().len(), voters_for[size - 1], "{case}");
            }
        }
    }
}

#[test]
fn spare_joins_before_retiring_voter_leaves() {
    let (mut world, leader) = settled(1, 4, 3);

    assert!(retire(&mut world, (leader + 1) % 3, 100 * MS));
    assert_eq!(committed_sizes(&world), [3, 4, 3]);
}

#[test]
fn retiring_voter_leaves_without_spare_that_does_not_respond() {
    let (mut world, leader) = settled(1, 4, 3);
    world.pause(3, 60 * SECOND);

    assert!(retire(&mut world, (leader + 1) % 3, 400 * MS));
    assert_eq!(committed_sizes(&world), [3, 2]);
}

#[test]
fn failed_voter_leaves_first_if_majority_depends_on_retiring_voter() {
    let (mut world, leader) = settled(1, 3, 3);
    world.crash((leader + 1) % 3);
    world.run(5 * SECOND);

    assert!(retire(&mut world, (leader + 2) % 3, 100 * MS));
    assert_eq!(world.voters(), [leader].into());
    assert_eq!(world.checker.terms, 1);
}

#[test]
fn retired_node_becomes_voter_again_when_retirement_ends() {
    let (mut world, leader) = settled(1, 3, 3);
    assert!(retire(&mut world, (leader + 1) % 3, 100 * MS));

    world.call(leader, |lease, now| lease.retire(None, now));
    expect_voters(&mut world, 5 * SECOND, &[0, 1, 2]);
}

#[test]
fn sole_voter_without_successor_keeps_leading() {
    let (mut world, leader) = settled(1, 2, 1);
    world.crash(1);

    assert!(!retire(&mut world, leader, 20 * SECOND));
    assert_eq!(committed_sizes(&world), [1]);
    assert_eq!(world.leader(), Some(leader));
}

#[test]
fn two_nodes_hand_over_back_and_forth_quickly() {
    let (mut world, _) = settled(1, 2, 1);

    for node in [0, 1, 0, 1] {
        assert!(retire(&mut world, node, 200 * MS));
        assert_eq!(world.voters(), [1 - node].into());
    }
}

#[test]
fn retiring_leader_waits_for_gate_and_for_its_last_entry() {
    let (mut world, leader) = settled(1, 3, 3);
    world.call(leader, |lease, _| lease.forbid_changes());
    assert!(!retire(&mut world, leader, 3 * SECOND));
    assert_eq!(world.leader(), Some(leader));

    world.set_log(leader, log(0, 1));
    world.call(leader, |lease, now| assert!(!lease.allow_changes(now)));
    assert_eq!(world.leader(), Some(leader));

    world.set_log(leader, log(1, 1));
    assert_eq!(world.leader(), None);
}
