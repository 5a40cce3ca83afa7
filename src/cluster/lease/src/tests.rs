//! Tests of the lease protocol: random faults, injected bugs and fixed scenarios.
//!
//! Most of them run on the discrete-event harness, which checks the invariants after every event.

mod log_rules;
mod retirement;

use super::harness::{Conditions, MS, SECOND, World, node_id, timing};
use super::*;
use peer_model::command_log::LogPosition;
use peer_model::injected_bugs::inject_in_thread;
use peer_model::voter_set::{Epoch, VoterSetId};
use peer_model::wire::message::RecoveryState;
use rand::RngExt;
use std::collections::BTreeSet;

/// Creates a cluster with short reconfiguration timeouts, so that a short run has many changes.
fn world_with_fast_reconfig(seed: u64, size: usize, voters: usize) -> World {
    let mut world = World::new(seed, size, voters);
    world.reconfig_timeouts = ReconfigTimeouts {
        replace_after: Duration::from_millis(1_500),
        replace_unresponsive_after: Duration::from_secs(5),
        admit_after: Duration::from_millis(200),
        bootstrap_admit_after: Duration::from_millis(50),
    };
    world
}

/// Injects one random fault.
fn inject_fault(world: &mut World) {
    let size = world.nodes.len();
    let victim = world.rng.random_range(0..size);
    match world.rng.random_range(0..17) {
        0..=1 => world.crash(victim),
        2..=4 => {
            // The restart is so quick that the other nodes may not detect it.
            world.crash(victim);
            world.run(200 * MS);
            world.start(victim);
        }
        5..=7 => (0..size).for_each(|node| world.start(node)),
        8 => {
            let side: Vec<usize> = (0..size).filter(|_| world.chance(50)).collect();
            world.partition(&side);
        }
        9 => {
            let other = world.rng.random_range(0..size);
            world.blocked_links.insert((victim, other));
        }
        10..=11 => world.heal(),
        12 => {
            let duration = world.rng.random_range(SECOND..6 * SECOND);
            world.pause(victim, duration);
        }
        13..=14 => {
            if let Some(leader) = world.leader() {
                world.call(leader, |lease, now| {
                    lease.retire(Some(node_id(victim)), now)
                });
                let duration = world.rng.random_range(MS..SECOND);
                world.run(duration);
                world.call(leader, |lease, now| lease.retire(None, now));
            }
        }
        _ => {
            world.call(victim, Lease::release);
            world.run(50 * MS);
            world.crash(victim);
        }
    }
}

/// Restarts a random node from an older snapshot of its disk, and notifies it shortly afterwards.
fn inject_disk_restore(world: &mut World) {
    // Recovery cannot repair a sole voter, because no other node has its promises.
    if world
        .checker
        .committed
        .last()
        .is_none_or(|set| set.voters.len() < 3)
    {
        return;
    }
    let victim = world.rng.random_range(0..world.nodes.len());
    world.restore_disk(victim);
    let duration = world.rng.random_range(MS..SECOND);
    world.run(duration);
    // Operators must start a restored node only while the other voters are reachable and recovered.
    world.heal();
    (0..world.nodes.len())
        .filter(|node| *node != victim)
        .for_each(|node| world.start(node));
    let is_recovered = |world: &World, node: usize| {
        world.nodes[node]
            .lease
            .as_ref()
            .is_some_and(|lease| !lease.is_recovering())
    };
    world.run_until(10 * SECOND, |w| {
        (0..w.nodes.len()).all(|node| node == victim || is_recovered(w, node))
    });
    world.start(victim);
    let duration = world.rng.random_range(MS..2 * SECOND);
    world.run(duration);
    world.notify_disk_restored(victim);
}

fn run_with_faults(seed: u64) -> Result<RunStats, String> {
    run_fault_scenario(seed, false)
}

fn run_with_disk_restores(seed: u64) -> Result<RunStats, String> {
    run_fault_scenario(seed, true)
}

/// Injects random faults, then stops and checks that the cluster converges on one leader and the
/// right number of voters. Returns a description of the first failure.
fn run_fault_scenario(seed: u64, restore_disks: bool) -> Result<RunStats, String> {
    let size = 3 + (seed % 4) as usize;
    let voters = [1, 3, size, 2][(seed / 4 % 4) as usize].min(size);
    let mut world = world_with_fast_reconfig(seed, size, voters);
    world.unreliable_membership = seed.is_multiple_of(3);
    world.conditions = Conditions {
        loss_percent: [0, 5, 25][(seed % 3) as usize],
        duplicate_percent: 10,
        slow_percent: [0, 3, 20][(seed / 3 % 3) as usize],
        max_delay_us: 5 * SECOND,
        slow_disk_percent: 3,
    };
    for node in 0..size {
        world.start(node);
    }
    for _ in 0..20 {
        let pause = world.rng.random_range(50 * MS..3 * SECOND);
        world.run(pause);
        if restore_disks && world.chance(30) {
            inject_disk_restore(&mut world);
        } else {
            inject_fault(&mut world);
        }
        if let Some(violation) = world.checker.violation {
            return Err(violation);
        }
    }

    // Stop all faults.
    world.conditions = Conditions::default();
    world.unreliable_membership = false;
    for node in world.running_nodes() {
        if world.nodes[node]
            .lease
            .as_ref()
            .is_some_and(|l| l.campaign.is_disabled)
        {
            world.crash(node);
        }
    }
    (0..size).for_each(|node| world.start(node));
    world.heal();
    let since = world.now;
    // Allow six seconds for a pause to end, three for a grant to expire, and three for elections.
    let found = world.run_until(12 * SECOND, |w| w.leader().is_some());
    let waited = world.now - since;
    world.run(25 * SECOND);
    let expected_leader = world.checker.last_leader;
    world.run(8 * SECOND);
    let expected = [1, 1, 1, 3, 3, 5][size.min(5)];
    let failure = match (world.checker.violation.take(), world.checker.leader) {
        (Some(violation), _) => violation,
        (None, _) if !found => format!("no leader {waited} us after the last fault"),
        (None, leader) if leader != expected_leader => {
            format!("leader changed without faults: {expected_leader:?}, then {leader:?}")
        }
        (None, _) if world.voters().len() != expected => {
            format!("{size} nodes, voters {:?}", world.voters())
        }
        _ => {
            return Ok(RunStats {
                terms: world.checker.terms,
                waited,
            });
        }
    };
    Err(failure)
}

struct RunStats {
    terms: u32,
    waited: u64,
}

/// Runs two voters that cannot reach each other and a third, reachable by both, that keeps
/// restarting.
fn run_with_restarting_bridge(seed: u64) -> Result<RunStats, String> {
    let mut world = World::new(seed, 3, 3);
    world.conditions.slow_disk_percent = 20;
    (0..3).for_each(|node| world.start(node));
    world.run(2 * SECOND);
    for _ in 0..12 {
        let bridge = world.rng.random_range(0..3);
        let ends: Vec<usize> = (0..3).filter(|n| *n != bridge).collect();
        world.blocked_links = BTreeSet::from([(ends[0], ends[1]), (ends[1], ends[0])]);
        for _ in 0..8 {
            let duration = world.rng.random_range(20 * MS..900 * MS);
            world.run(duration);
            world.crash(bridge);
            let duration = world.rng.random_range(MS..100 * MS);
            world.run(duration);
            world.start(bridge);
        }
        if let Some(violation) = world.checker.violation {
            return Err(violation);
        }
    }
    Ok(RunStats {
        terms: world.checker.terms,
        waited: 0,
    })
}

#[test]
fn random_faults_keep_single_leader_and_converge() {
    check_fault_seeds(0..1_000);
}

#[test]
fn random_faults_keep_single_leader_and_converge_more_seeds() {
    check_fault_seeds(1_000..2_000);
}

#[test]
fn restored_disks_never_cause_two_leaders() {
    for seed in 0..600 {
        run_with_disk_restores(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn recovery_of_restored_voter_does_not_wait_for_removed_voter() {
    let [me, other, removed] = [1, 2, 3].map(NodeId::from_u128);
    let voter_set = VoterSet {
        voters: BTreeSet::from([me, other, removed]),
        ..VoterSet::initial(me)
    };
    let now = MonoTime(SECOND);
    let durable = DurableState::new(voter_set.clone());
    let mut lease = Lease::new(me, timing(), durable, false, 1, now);
    lease.on_disk_restored(now);

    let response = LeaseMessage::RecoveryResponse {
        nonce: lease.recovery_nonce().unwrap(),
        promised: Term::ZERO,
        voter_set,
        state: RecoveryState::Recovered,
        applied: LogPosition::START,
        last: LogPosition::START,
    };
    lease.handle(other, response, now);
    assert!(lease.is_recovering(), "the third voter has not responded");

    lease.forget_voter(removed, now);
    assert!(!lease.is_recovering());
}

#[test]
fn restored_voter_does_not_help_another_voter_trust_its_disk() {
    let mut world = World::all_up(1, 5, 5);
    assert!(world.run_until(10 * SECOND, |w| w.leader().is_some()));
    for node in [0, 2, 3, 4] {
        world.crash(node);
    }
    world.start(4);
    world.call(4, Lease::on_disk_restored);
    world.start(3);
    let is_recovering = |world: &World| {
        world.nodes[3]
            .lease
            .as_ref()
            .is_some_and(Lease::is_recovering)
    };
    assert!(!world.run_until(20 * SECOND, |w| !is_recovering(w)));
    world.start(2);
    assert!(world.run_until(20 * SECOND, |w| !is_recovering(w) && w.leader().is_some()));
    world.assert_no_violation();
}

/// The searches that take about a minute each. `scripts/test full` runs them.
mod long {
    use super::*;

    #[test]
    fn restored_disks_never_cause_two_leaders() {
        for seed in 10_000..20_000 {
            run_with_disk_restores(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        }
    }

    #[test]
    fn random_faults_keep_single_leader_and_converge() {
        check_fault_seeds(10_000..30_000);
    }
}

fn check_fault_seeds(seeds: std::ops::Range<u64>) {
    let runs = seeds.end - seeds.start;
    let mut terms = 0;
    let mut longest = 0;
    for seed in seeds {
        let stats = run_with_faults(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        terms += u64::from(stats.terms);
        longest = longest.max(stats.waited);
    }
    assert!(
        terms > runs * 5 / 2,
        "too few elections for a meaningful test: {terms}"
    );
    // After the last fault, a pause may last six seconds and a grant three.
    assert!(longest < 10 * SECOND, "waited {longest} us for a leader");
}

#[test]
fn restarting_bridge_voter_never_causes_two_leaders() {
    let mut terms = 0;
    for seed in 0..200 {
        let stats =
            run_with_restarting_bridge(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        terms += stats.terms;
    }
    assert!(terms > 1_000, "{terms}");
}

#[test]
fn same_seed_gives_same_run() {
    let mut outcomes = [0, 1].map(|_| {
        let mut world = World::all_up(11, 5, 3);
        world.conditions.loss_percent = 20;
        world.run(30 * SECOND);
        (
            world.checker.last_leader,
            world.checker.committed,
            world.rng.random::<u64>(),
        )
    });
    let second_outcome = outcomes[1].clone();
    assert_eq!(outcomes[0], second_outcome);
    outcomes[0].0 = None;
    assert_ne!(outcomes[0], second_outcome);
}

// Each test below disables one rule and checks that the harness detects the resulting violation.

fn first_violation(run: fn(u64) -> Result<RunStats, String>, bug: Bug, seeds: u64) -> String {
    inject_in_thread(Some(bug));
    let found = (0..seeds).map(run).find_map(Result::err);
    found.unwrap_or_else(|| panic!("injected bug {} caused no violation", bug.name()))
}

#[test]
fn promising_during_grant_causes_two_leaders() {
    assert!(
        first_violation(run_with_restarting_bridge, Bug::PromiseWhileGranted, 100)
            .contains("two leaders")
    );
}

#[test]
fn skipping_boot_wait_causes_two_leaders() {
    assert!(
        first_violation(run_with_restarting_bridge, Bug::NoBootWait, 100).contains("two leaders")
    );
}

#[test]
fn skipping_recovery_with_restored_disks_violates_invariant() {
    first_violation(run_with_disk_restores, Bug::NoPromiseRecovery, 300);
}

#[test]
fn forgetting_promises_causes_two_leaders() {
    assert!(
        first_violation(run_with_restarting_bridge, Bug::ForgottenPromise, 100)
            .contains("two leaders")
    );
}

#[test]
fn sending_before_fsync_violates_invariant() {
    first_violation(run_with_restarting_bridge, Bug::AckBeforeFsync, 400);
}

#[test]
fn acting_after_lease_expiry_causes_two_leaders() {
    assert!(
        first_violation(run_with_faults, Bug::ActsAfterLeaseExpiry, 300).contains("two leaders")
    );
}

#[test]
fn accepting_old_voter_sets_violates_invariant() {
    first_violation(run_with_faults, Bug::AcceptsStaleVoterSet, 300);
}

#[test]
fn overlapping_changes_cause_disjoint_majorities() {
    assert!(
        first_violation(run_with_faults, Bug::OverlappingVoterChanges, 20)
            .contains("may not intersect")
    );
}

#[test]
fn swapping_voter_in_one_step_causes_disjoint_majorities() {
    assert!(
        first_violation(run_with_faults, Bug::SingleStepVoterSwap, 300)
            .contains("may not intersect")
    );
}

#[test]
fn reusing_voter_set_id_commits_voter_set_twice() {
    assert!(
        first_violation(run_with_faults, Bug::ReusesVoterSetId, 20).contains("committed after")
    );
}

/// Tests R7: a candidate accepts another node's higher proposal, and then receives delayed promises
/// for its own ballot.
///
/// Returns true if the candidate continues with its own ballot, which would revert its voter set.
fn candidate_keeps_preempted_ballot() -> bool {
    let [me, other, third] = [1, 2, 3].map(NodeId::from_u128);
    let id = VoterSetId {
        epoch: Epoch::FIRST,
        term: Term::ZERO,
        version: 0,
    };
    let first = VoterSet {
        id,
        voters: [me, other, third].into(),
    };
    let mut lease = Lease::new(
        me,
        timing(),
        DurableState::new(first.clone()),
        true,
        1,
        MonoTime(0),
    );
    let now = MonoTime(SECOND);
    lease.handle_deadline(now);
    let own = lease.ballot().unwrap();

    let ballot = Term {
        round: 9,
        node: third,
    };
    lease.handle(
        third,
        LeaseMessage::Prepare {
            ballot,
            voter_set: first.clone(),
            last: LogPosition::START,
        },
        now,
    );
    let id = VoterSetId { term: ballot, ..id };
    let changed = VoterSet {
        id,
        voters: first.voters,
    };
    lease.handle(
        third,
        LeaseMessage::Propose {
            ballot,
            seq: 1,
            voter_set: changed.clone(),
        },
        now,
    );
    while lease.poll_output().is_some() {}

    lease.handle(other, LeaseMessage::Promise { ballot: own }, now);
    lease.handle(third, LeaseMessage::Promise { ballot: own }, now);
    lease.poll_output().is_some() || *lease.voter_set() != changed
}

#[test]
fn candidate_drops_ballot_after_accepting_higher_proposal() {
    assert!(!candidate_keeps_preempted_ballot());
    inject_in_thread(Some(Bug::NoStepDown));
    assert!(
        candidate_keeps_preempted_ballot(),
        "the test must detect the injected bug"
    );
}

/// Tests R2 and R7: a candidate receives a leader's release, and then a delayed proposal of that
/// leader with a changed voter set.
///
/// Regression: the candidate adopted the set without saving it, and counted the promises of its
/// campaign against it.
#[test]
fn proposal_with_released_ballot_does_not_change_voter_set() {
    let [me, leader, third, spare] = [1, 2, 3, 4].map(NodeId::from_u128);
    let first = VoterSet {
        voters: [me, leader, third].into(),
        ..VoterSet::initial(me)
    };
    let durable = DurableState::new(first.clone());
    let mut lease = Lease::new(me, timing(), durable, true, 1, MonoTime(0));

    let now = MonoTime(SECOND);
    lease.handle_deadline(now);
    assert!(lease.ballot().is_some());
    while lease.poll_output().is_some() {}

    let ballot = Term {
        round: 9,
        node: leader,
    };
    let changed = VoterSet {
        id: VoterSetId {
            term: ballot,
            version: 1,
            ..first.id
        },
        voters: [me, leader, third, spare].into(),
    };
    let proposal = LeaseMessage::Propose {
        ballot,
        seq: 2,
        voter_set: changed.clone(),
    };
    lease.handle(leader, LeaseMessage::Release { ballot }, now);
    lease.handle(leader, proposal, now);
    assert_eq!(*lease.voter_set(), first);
    assert_eq!(lease.poll_output(), None);

    // The same set from the store is saved, and ends the campaign.
    lease.learn_voter_set(changed, now);
    assert!(matches!(lease.poll_output(), Some(Output::Persist(_))));
    assert_eq!(lease.ballot(), None);
}

// Fixed scenarios.

/// Runs until the voter set is exactly `expected` and there is a leader.
#[track_caller]
fn expect_voters(world: &mut World, within: u64, expected: &[usize]) {
    let expected: BTreeSet<usize> = expected.iter().copied().collect();
    let done = world.run_until(within, |w| w.voters() == expected && w.leader().is_some());
    world.assert_no_violation();
    assert!(
        done,
        "voters {:?}, leader {:?}, expected {expected:?}",
        world.voters(),
        world.leader()
    );
}

#[track_caller]
fn expect_leader(world: &mut World, within: u64) -> usize {
    let found = world.run_until(within, |w| w.leader().is_some());
    world.assert_no_violation();
    assert!(found, "no leader within {within} us");
    world.leader().unwrap()
}

#[test]
fn sole_voter_leads_immediately_after_start_and_restart() {
    for seed in 0..20 {
        let mut world = World::all_up(seed, 1, 1);
        expect_leader(&mut world, 50 * MS);
        let (_, first) = world.checker.last_leader.unwrap();
        world.crash(0);
        world.run(10 * MS);
        world.start(0);
        // The node's last promise was to itself, so the boot wait does not apply.
        expect_leader(&mut world, 50 * MS);
        assert!(world.checker.last_leader.unwrap().1 > first);
    }
}

#[test]
fn voter_set_grows_to_three_then_five_as_nodes_join() {
    for seed in 0..10 {
        let mut world = World::new(seed, 6, 1);
        world.start(0);
        expect_voters(&mut world, SECOND * 2, &[0]);
        world.start(1);
        world.run(15 * SECOND);
        expect_voters(&mut world, 0, &[0]);
        world.start(2);
        expect_voters(&mut world, 15 * SECOND, &[0, 1, 2]);
        world.start(3);
        world.run(15 * SECOND);
        expect_voters(&mut world, 0, &[0, 1, 2]);
        world.start(4);
        world.start(5);
        expect_voters(&mut world, 15 * SECOND, &[0, 1, 2, 3, 4]);
        let sizes: Vec<usize> = world
            .checker
            .committed
            .iter()
            .map(|set| set.voters.len())
            .collect();
        assert_eq!(
            sizes,
            [1, 2, 3, 4, 5],
            "each step adds one voter and is committed before the next"
        );
        assert_eq!(world.checker.terms, 1, "growing must not cause an election");
    }
}

#[test]
fn cluster_keeps_leader_as_nodes_fail_one_by_one() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 7, 1);
        world.run(20 * SECOND);
        assert_eq!(world.voters().len(), 5);
        for survivors in (2..7).rev() {
            let up = world.running_nodes();
            let victim = up[world.rng.random_range(0..up.len())];
            world.crash(victim);
            world.run(45 * SECOND);
            expect_leader(&mut world, 0);
            let expected = [0, 0, 3, 3, 3, 5, 5][survivors];
            assert_eq!(
                world.voters().len(),
                expected,
                "{survivors} nodes left: {:?}",
                world.voters()
            );
            let dead_voters = world
                .voters()
                .iter()
                .filter(|v| world.nodes[**v].lease.is_none())
                .count();
            assert_eq!(
                dead_voters,
                usize::from(survivors == 2),
                "{survivors} nodes left: {:?}",
                world.voters()
            );
        }
    }
}

#[test]
fn voter_that_was_down_for_long_restores_quorum_of_three() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 3);
        let leader = expect_leader(&mut world, 2 * SECOND);
        world.crash((leader + 1) % 3);
        world.run(60 * SECOND);
        expect_voters(&mut world, 0, &[0, 1, 2]);
        world.crash(leader);
        world.start((leader + 1) % 3);
        assert_ne!(expect_leader(&mut world, 15 * SECOND), leader);
    }
}

#[test]
fn three_voters_shrink_to_one_when_operator_removes_node() {
    let mut world = World::all_up(3, 3, 3);
    let leader = expect_leader(&mut world, 2 * SECOND);
    world.remove((leader + 1) % 3);
    expect_voters(&mut world, 10 * SECOND, &[leader]);
}

#[test]
fn resigned_leader_loses_later_elections_while_another_voter_can_win() {
    for seed in 0..20 {
        let mut world = World::all_up(seed, 3, 3);
        let resigned = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.call(resigned, Lease::resign);
        let second = expect_leader(&mut world, SECOND);
        assert_ne!(second, resigned);
        world.run(10 * SECOND);
        world.crash(second);
        assert_ne!(
            expect_leader(&mut world, 5 * SECOND),
            resigned,
            "seed {seed}"
        );
    }
}

#[test]
fn every_node_reports_current_leader() {
    let mut world = World::all_up(9, 6, 1);
    world.run(30 * SECOND);
    let (leader, term) = world.checker.last_leader.unwrap();
    let expected = Some((node_id(leader), term));
    let latest = world.checker.committed.last().unwrap().clone();
    for index in 0..6 {
        // A non-voter learns the leader from the recorded voter set.
        world.call(index, |lease, now| {
            lease.learn_voter_set(latest.clone(), now)
        });
        world.call(index, |lease, now| assert_eq!(lease.leader(now), expected));
    }
}

#[test]
fn removed_voter_is_replaced_immediately() {
    let mut world = World::all_up(3, 4, 1);
    expect_voters(&mut world, 20 * SECOND, &[0, 1, 2]);
    let victim = (0..3).find(|n| world.leader() != Some(*n)).unwrap();
    world.remove(victim);
    let rest: Vec<usize> = (0..4).filter(|n| *n != victim).collect();
    expect_voters(&mut world, 6 * SECOND, &rest);
}

#[test]
fn failed_voter_is_removed_after_replacement_is_added() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 4, 3);
        let leader = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        let victim = (leader + 1) % 3;
        world.crash(victim);
        let rest: Vec<usize> = (0..4).filter(|n| *n != victim).collect();
        expect_voters(&mut world, 20 * SECOND, &rest);
        let sizes: Vec<usize> = world
            .checker
            .committed
            .iter()
            .map(|set| set.voters.len())
            .collect();
        assert_eq!(sizes, [3, 4, 3], "seed {seed}");
        assert_eq!(world.checker.terms, 1, "seed {seed}");
    }
}

/// Partitions one of three voters, then crashes another `lead_time` microseconds before the
/// leader's next reconfiguration step.
///
/// The leader cannot detect the crash in time, so the step is never committed. Checks that there is
/// a leader again after the partition heals.
fn crash_voter_before_reconfig_step(seed: u64, nodes: usize, lead_time: u64) {
    let set_up = || {
        let mut world = World::all_up(seed, nodes, 3);
        let leader = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.partition(&[(leader + 1) % 3]);
        (world, leader)
    };
    let (mut world, leader) = set_up();
    let since = world.now;
    let has_stepped = |w: &World| {
        w.nodes[leader]
            .lease
            .as_ref()
            .is_some_and(|l| l.voter_set().voters.len() != 3)
    };
    assert!(
        world.run_until(20 * SECOND, has_stepped),
        "seed {seed}: the leader never changed the voter set"
    );
    let time_to_step = world.now - since;

    let (mut world, leader) = set_up();
    world.run(time_to_step - lead_time);
    world.crash((leader + 2) % 3);
    world.run(12 * SECOND);
    world.heal();
    world.run(8 * SECOND);
    world.assert_no_violation();
    assert!(
        world.leader().is_some(),
        "seed {seed}, {nodes} nodes, crash {lead_time} us before the step: no leader"
    );
}

/// Regression test for a violation of L5 (simulator profile `swarm`, seed 34158, 600 s).
#[test]
fn quorum_returns_when_voter_crashes_just_before_reconfig_step() {
    for seed in 0..10 {
        for lead_time in (1..26).map(|tenth| tenth * 100 * MS) {
            crash_voter_before_reconfig_step(seed, 4, lead_time);
        }
    }
}

#[test]
fn graceful_stop_hands_over_lease_immediately() {
    for seed in 0..50 {
        let mut world = World::all_up(seed, 3, 3);
        let old = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.call(old, Lease::release);
        assert_eq!(world.leader(), None);
        let new = expect_leader(&mut world, 500 * MS);
        assert_ne!(new, old);
        world.run(20 * SECOND);
        world.assert_no_violation();
        assert_ne!(
            world.leader(),
            Some(old),
            "a node that is shutting down must not lead again"
        );
        assert_eq!(world.checker.terms, 2);
    }
}

#[test]
fn leader_crash_fails_over_within_one_grant_and_one_election() {
    let mut longest = 0;
    for seed in 0..50 {
        let mut world = World::all_up(seed, 5, 5);
        let old = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.crash(old);
        let since = world.now;
        while world.leader().is_none() && world.now < since + 10 * SECOND {
            world.run(10 * MS);
        }
        longest = longest.max(world.now - since);
        expect_leader(&mut world, 0);
    }
    assert!(longest < 4 * SECOND, "{longest} us");
}

#[test]
fn previous_leader_skips_boot_wait_after_power_failure() {
    let mut world = World::all_up(5, 3, 3);
    let old = expect_leader(&mut world, 2 * SECOND);
    world.run(5 * SECOND);
    (0..3).for_each(|node| world.crash(node));
    world.run(SECOND);
    (0..3).for_each(|node| world.start(node));
    world.run(1_500 * MS);
    assert_eq!(
        expect_leader(&mut world, 0),
        old,
        "the other voters' last promise was to the old leader"
    );
}

#[test]
fn rolling_restart_of_followers_causes_no_election() {
    let mut world = World::all_up(8, 3, 3);
    let leader = expect_leader(&mut world, 2 * SECOND);
    for _ in 0..3 {
        for node in (0..3).filter(|n| *n != leader) {
            world.crash(node);
            world.run(500 * MS);
            world.start(node);
            world.run(1_500 * MS);
        }
    }
    assert_eq!(
        world.checker.terms, 1,
        "a restarted voter accepts renewals during the boot wait"
    );
}

#[test]
fn partitioned_voter_rejoins_without_election() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 3);
        let leader = expect_leader(&mut world, 2 * SECOND);
        let isolated = (leader + 1) % 3;
        world.partition(&[isolated]);
        world.run(9 * SECOND);
        world.heal();
        world.run(5 * SECOND);
        assert_eq!(world.checker.terms, 1, "seed {seed}");
        // The voter counts again, so the cluster survives a crash of the other follower.
        world.crash((leader + 2) % 3);
        world.run(6 * SECOND);
        assert_eq!(
            (world.checker.terms, world.leader()),
            (1, Some(leader)),
            "seed {seed}"
        );
    }
}

#[test]
fn leader_raises_ballot_when_voters_promised_failed_candidate() {
    let mut world = World::all_up(4, 5, 5);
    let leader = expect_leader(&mut world, 2 * SECOND);
    let isolated = [(leader + 1) % 5, (leader + 2) % 5];
    world.partition(&isolated);
    world.run(9 * SECOND);
    let has_higher_promise = |w: &World| {
        isolated
            .iter()
            .any(|s| w.nodes[*s].disk.promised > w.checker.last_leader.unwrap().1)
    };
    assert!(
        has_higher_promise(&world),
        "one partitioned voter must have promised the other's ballot"
    );
    world.heal();
    world.run(6 * SECOND);
    assert_eq!(world.leader(), Some(leader));
    assert!(
        !has_higher_promise(&world),
        "all voters must accept the leader's new term"
    );
    world.assert_no_violation();
}

#[test]
fn adding_voter_is_reverted_when_it_crashes() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 1);
        let stepping = |w: &World| {
            w.nodes[0]
                .lease
                .as_ref()
                .is_some_and(|l| l.voter_set().voters.len() == 2)
        };
        assert!(world.run_until(20 * SECOND, stepping));
        world.crash(1);
        world.crash(2);
        world.run(20 * SECOND);
        expect_voters(&mut world, 0, &[0]);
        assert_eq!(
            world.checker.terms, 1,
            "the leader must keep its lease through the failed step"
        );
        world.start(1);
        world.start(2);
        expect_voters(&mut world, 30 * SECOND, &[0, 1, 2]);
    }
}

#[test]
fn second_voter_is_dropped_when_it_crashes_before_third_is_added() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 1);
        let is_adding = |world: &World| {
            let lease = world.nodes[0].lease.as_ref();
            lease.is_some_and(|lease| lease.voter_set().voters.len() == 2)
        };
        assert!(world.run_until(20 * SECOND, is_adding));

        // The core permits the next step only after the second voter has stored an entry.
        world.call(0, |lease, _| lease.forbid_changes());
        assert!(world.run_until(SECOND, |world| world.voters().len() == 2));
        let second_voter = world.voters().into_iter().max().unwrap();
        world.crash(second_voter);

        world.run(5 * SECOND);
        assert_eq!(world.leader(), Some(0), "seed {seed}");
        assert_eq!(world.voters(), [0].into(), "seed {seed}");
        world.assert_no_violation();
    }
}

#[test]
fn forced_recovery_elects_leader_after_quorum_loss() {
    let mut world = World::all_up(6, 5, 5);
    expect_leader(&mut world, 2 * SECOND);
    world.run(5 * SECOND);
    for node in [0, 1, 2] {
        world.crash(node);
    }
    world.run(60 * SECOND);
    assert_eq!(
        world.leader(),
        None,
        "automatic recovery without a quorum would be unsafe"
    );
    world.call(3, Lease::force_recover);
    let leader = expect_leader(&mut world, 100 * MS);
    assert_eq!(leader, 3);
    // The old majority returns and adopts the voter set with the higher epoch.
    for node in [0, 1, 2] {
        world.start(node);
    }
    expect_voters(&mut world, 60 * SECOND, &[0, 1, 2, 3, 4]);
    let epochs: BTreeSet<u32> = world
        .nodes
        .iter()
        .map(|n| n.disk.voter_set.id.epoch.number)
        .collect();
    assert_eq!(epochs, [1].into());
    assert_eq!(world.leader(), Some(leader));
}

#[test]
fn leader_of_older_epoch_steps_down_when_it_meets_new_epoch() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 3);
        let old = expect_leader(&mut world, 2 * SECOND);
        let recovered = (old + 1) % 3;
        world.partition(&[recovered]);
        world.run(5 * SECOND);

        // The recovered node must not campaign, because the harness does not allow two leaders.
        world.call(recovered, |lease, now| {
            lease.force_recover(now);
            lease.release(now);
        });
        world.heal();

        // The next renewal, or a resend of the last one, reaches the recovered node.
        assert!(world.run_until(1_400 * MS, |w| w.leader().is_none()));
        world.call(old, |lease, _| {
            assert_eq!(lease.voter_set().id.epoch.node, node_id(recovered));
        });
    }
}

#[test]
fn leader_with_higher_ballot_steps_down_for_proposal_of_new_epoch() {
    let mut world = World::new(1, 2, 1);
    world.start(0);
    expect_leader(&mut world, SECOND);

    let other = node_id(1);
    let ballot = Term {
        round: 0,
        node: other,
    };
    let mut voter_set = VoterSet::initial(other);
    voter_set.id.epoch = Epoch {
        number: 1,
        node: other,
    };
    let proposal = LeaseMessage::Propose {
        ballot,
        seq: 1,
        voter_set,
    };
    world.call(0, |lease, now| lease.handle(other, proposal, now));

    assert_eq!(world.leader(), None);
    assert!(!world.run_until(10 * SECOND, |w| w.leader().is_some()));
}

#[test]
fn foreign_ballots_and_invalid_messages_are_ignored() {
    let me = NodeId::from_u128(1);
    let voter_set = VoterSet::initial(me);
    let mut lease = Lease::new(
        me,
        timing(),
        DurableState::new(voter_set.clone()),
        true,
        1,
        MonoTime(0),
    );
    let [other, third] = [2, 3].map(NodeId::from_u128);
    let ballot = Term {
        round: 9,
        node: third,
    };
    lease.handle(
        other,
        LeaseMessage::Prepare {
            ballot,
            voter_set: voter_set.clone(),
            last: LogPosition::START,
        },
        MonoTime(1),
    );
    lease.handle(
        other,
        LeaseMessage::Propose {
            ballot,
            seq: 1,
            voter_set: voter_set.clone(),
        },
        MonoTime(1),
    );
    let ballot = Term {
        round: u64::MAX,
        node: other,
    };
    lease.handle(
        other,
        LeaseMessage::Prepare {
            ballot,
            voter_set,
            last: LogPosition::START,
        },
        MonoTime(1),
    );
    let empty_set = VoterSet {
        id: VoterSetId {
            epoch: Epoch {
                number: 7,
                node: other,
            },
            term: ballot,
            version: 0,
        },
        voters: BTreeSet::new(),
    };
    lease.handle(
        other,
        LeaseMessage::StaleVoterSet {
            voter_set: empty_set,
        },
        MonoTime(1),
    );
    assert_eq!(lease.poll_output(), None);
}
