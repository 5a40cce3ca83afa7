//! Tests of the lease protocol: random faults, injected bugs and fixed scenarios.
//!
//! Most of them run on the discrete-event harness, which checks the invariants after every event.
use super::harness::{MS, SECOND, Weather, World, node_id, timing};
use super::*;
use peer_model::injected_bugs::inject_in_thread;
use std::collections::BTreeSet;

/// Creates a cluster with short reconfiguration timeouts, so that a short run has many changes.
fn hasty(seed: u64, size: usize, voters: usize) -> World {
    let mut world = World::new(seed, size, voters);
    world.upkeep = Upkeep {
        replace_after: Duration::from_millis(1_500),
        replace_mute_after: Duration::from_secs(5),
        admit_after: Duration::from_millis(200),
        admit_first_after: Duration::from_millis(50),
    };
    world
}

/// Injects one random fault.
fn strike(world: &mut World) {
    let size = world.nodes.len();
    let victim = world.rng.random_range(0..size);
    match world.rng.random_range(0..15) {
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
            world.split(&side);
        }
        9 => {
            let other = world.rng.random_range(0..size);
            world.cut.insert((victim, other));
        }
        10..=11 => world.heal(),
        12 => {
            let length = world.rng.random_range(SECOND..6 * SECOND);
            world.pause(victim, length);
        }
        _ if world.chance(50) => world.fail_writes(victim),
        _ => {
            world.call(victim, Lease::release);
            world.run(50 * MS);
            world.crash(victim);
        }
    }
}

/// Restarts a random node from an older snapshot of its disk, and notifies it shortly afterwards.
fn strike_memory(world: &mut World) {
    // Recovery cannot repair a sole voter, because no other node has its promises.
    if world.check.committed.last().is_none_or(|e| e.voters.len() < 3) {
        return;
    }
    let victim = world.rng.random_range(0..world.nodes.len());
    world.put_back(victim);
    let length = world.rng.random_range(MS..SECOND);
    world.run(length);
    // Operators must start a restored node only while the other voters are reachable and recovered.
    world.heal();
    (0..world.nodes.len()).filter(|node| *node != victim).for_each(|node| world.start(node));
    let knows = |world: &World, node: usize| world.nodes[node].lease.as_ref().is_some_and(|lease| !lease.is_in_doubt());
    world.run_until(10 * SECOND, |w| (0..w.nodes.len()).all(|node| node == victim || knows(w, node)));
    world.start(victim);
    let length = world.rng.random_range(MS..2 * SECOND);
    world.run(length);
    world.tell_that_it_was_put_back(victim);
}

fn rough_life(seed: u64) -> Result<Life, String> {
    live_through(seed, false)
}

fn forgetful_life(seed: u64) -> Result<Life, String> {
    live_through(seed, true)
}

/// Injects random faults, then stops and checks that the cluster converges on one leader and the
/// right number of voters. Returns a description of the first failure.
fn live_through(seed: u64, forgets: bool) -> Result<Life, String> {
    let size = 3 + (seed % 4) as usize;
    let voters = [1, 3, size, 2][(seed / 4 % 4) as usize].min(size);
    let mut world = hasty(seed, size, voters);
    world.rumours = seed.is_multiple_of(3);
    world.weather = Weather {
        loss_percent: [0, 5, 25][(seed % 3) as usize],
        double_percent: 10,
        slow_percent: [0, 3, 20][(seed / 3 % 3) as usize],
        slow_us: 5 * SECOND,
        slow_disk_percent: 3,
    };
    for node in 0..size {
        world.start(node);
    }
    for _ in 0..20 {
        let pause = world.rng.random_range(50 * MS..3 * SECOND);
        world.run(pause);
        if forgets && world.chance(30) {
            strike_memory(&mut world);
        } else {
            strike(&mut world);
        }
        if let Some(violation) = world.check.violation {
            return Err(violation);
        }
    }

    // Stop all faults.
    world.weather = Weather::default();
    world.rumours = false;
    for node in world.up() {
        if world.nodes[node].lease.as_ref().is_some_and(|l| l.retired) {
            world.crash(node);
        }
    }
    (0..size).for_each(|node| world.start(node));
    world.heal();
    let since = world.now;
    // Allow six seconds for a pause to end, three for a grant to expire, and three for elections.
    let found = world.run_until(12 * SECOND, |w| w.holder().is_some());
    let waited = world.now - since;
    world.run(25 * SECOND);
    let reign = world.check.last;
    world.run(8 * SECOND);
    let wanted = [1, 1, 1, 3, 3, 5][size.min(5)];
    let wrong = match (world.check.violation.take(), world.check.holder) {
        (Some(violation), _) => violation,
        (None, _) if !found => format!("no leader {waited} us after the last fault"),
        (None, now) if now != reign => format!("leader changed without faults: {reign:?}, then {now:?}"),
        (None, _) if world.voters().len() != wanted => format!("{size} nodes, voters {:?}", world.voters()),
        _ => return Ok(Life { reigns: world.check.reigns, waited }),
    };
    Err(wrong)
}

struct Life {
    reigns: u32,
    waited: u64,
}

/// Runs two voters that cannot reach each other and a third, reachable by both, that keeps
/// restarting.
fn a_weak_bridge(seed: u64) -> Result<Life, String> {
    let mut world = World::new(seed, 3, 3);
    world.weather.slow_disk_percent = 20;
    (0..3).for_each(|node| world.start(node));
    world.run(2 * SECOND);
    for _ in 0..12 {
        let bridge = world.rng.random_range(0..3);
        let banks: Vec<usize> = (0..3).filter(|n| *n != bridge).collect();
        world.cut = BTreeSet::from([(banks[0], banks[1]), (banks[1], banks[0])]);
        for _ in 0..8 {
            let length = world.rng.random_range(20 * MS..900 * MS);
            world.run(length);
            world.crash(bridge);
            let length = world.rng.random_range(MS..100 * MS);
            world.run(length);
            world.start(bridge);
        }
        if let Some(violation) = world.check.violation {
            return Err(violation);
        }
    }
    Ok(Life { reigns: world.check.reigns, waited: 0 })
}

#[test]
fn a_rough_life_never_sees_two_holders_and_always_finds_one_again() {
    lead_rough_lives(0..1_000);
}

#[test]
fn a_rough_life_never_sees_two_holders_and_always_finds_one_again_more_seeds() {
    lead_rough_lives(1_000..2_000);
}

#[test]
fn disks_that_were_put_back_never_make_two_holders() {
    for seed in 0..600 {
        forgetful_life(seed).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
    }
}

/// Takes several minutes. Run it after changing the protocol.
#[test]
#[ignore = "soak test that takes minutes; run it after changing the protocol"]
fn a_forgetful_life_soak() {
    for seed in 10_000..20_000 {
        forgetful_life(seed).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
    }
}

/// Takes several minutes. Run it after changing the protocol.
#[test]
#[ignore = "soak test that takes minutes; run it after changing the protocol"]
fn a_rough_life_soak() {
    lead_rough_lives(10_000..30_000);
}

fn lead_rough_lives(seeds: std::ops::Range<u64>) {
    let lives = seeds.end - seeds.start;
    let (mut reigns, mut longest) = (0, 0);
    for seed in seeds {
        let life = rough_life(seed).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        reigns += u64::from(life.reigns);
        longest = longest.max(life.waited);
    }
    assert!(reigns > lives * 5 / 2, "too few elections for a meaningful test: {reigns}");
    // After the last fault, a pause may last six seconds and a grant three.
    assert!(longest < 10 * SECOND, "waited {longest} us for a leader");
}

#[test]
fn a_weak_bridge_never_sees_two_holders() {
    let mut reigns = 0;
    for seed in 0..200 {
        let life = a_weak_bridge(seed).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        reigns += life.reigns;
    }
    assert!(reigns > 1_000, "{reigns}");
}

#[test]
fn one_seed_is_one_story() {
    let mut stories = [0, 1].map(|_| {
        let mut world = World::all_up(11, 5, 3);
        world.weather.loss_percent = 20;
        world.run(30 * SECOND);
        (world.check.last, world.check.committed, world.rng.random::<u64>())
    });
    let again = stories[1].clone();
    assert_eq!(stories[0], again);
    stories[0].0 = None;
    assert_ne!(stories[0], again);
}

// Each test below disables one rule and checks that the harness detects the resulting violation.

fn first_violation(run: fn(u64) -> Result<Life, String>, bug: Bug, seeds: u64) -> String {
    inject_in_thread(Some(bug));
    let found = (0..seeds).map(run).find_map(Result::err);
    found.unwrap_or_else(|| panic!("injected bug {} caused no violation", bug.name()))
}

#[test]
fn without_refusing_while_a_grant_lives_two_hold() {
    assert!(first_violation(a_weak_bridge, Bug::PromiseWhileGranted, 100).contains("two leaders"));
}

#[test]
fn without_the_boot_wait_two_hold() {
    assert!(first_violation(a_weak_bridge, Bug::NoBootWait, 100).contains("two leaders"));
}

#[test]
fn without_the_doubt_disks_that_were_put_back_break_the_law() {
    first_violation(forgetful_life, Bug::NoDoubt, 300);
}

#[test]
fn with_forgotten_promises_two_hold() {
    assert!(first_violation(a_weak_bridge, Bug::ForgottenPromise, 100).contains("two leaders"));
}

#[test]
fn with_sends_that_overtake_their_persist_a_law_breaks() {
    first_violation(a_weak_bridge, Bug::AckBeforeFsync, 400);
}

#[test]
fn with_a_holder_that_acts_past_its_lease_two_hold() {
    assert!(first_violation(rough_life, Bug::PastTheLease, 300).contains("two leaders"));
}

#[test]
fn without_refusing_old_electorates_majorities_part() {
    first_violation(rough_life, Bug::OldElectorates, 300);
}

#[test]
fn with_two_changes_at_a_time_majorities_part() {
    assert!(first_violation(rough_life, Bug::ChangesOverlap, 20).contains("may not intersect"));
}

#[test]
fn with_a_voter_swapped_in_one_step_majorities_part() {
    assert!(first_violation(rough_life, Bug::WithoutTheOldMajority, 300).contains("may not intersect"));
}

#[test]
fn without_the_restamp_an_electorate_comes_into_force_twice() {
    assert!(first_violation(rough_life, Bug::NoRestamp, 20).contains("committed after"));
}

/// Tests R7: a candidate accepts another node's higher proposal, and then receives delayed promises
/// for its own ballot.
///
/// Returns true if the candidate continues with its own ballot, which would revert its voter set.
fn clings_to_its_round() -> bool {
    let [me, other, third] = [1, 2, 3].map(NodeId::from_u128);
    let id = ElectorateId { epoch: 0, term: Term::ZERO, version: 0 };
    let first = Electorate { id, voters: [me, other, third].into() };
    let mut lease = Lease::new(me, timing(), Durable::new(first.clone()), true, 1, Mono(0));
    let now = Mono(SECOND);
    lease.handle_deadline(now);
    let own = lease.ballot().unwrap();

    let ballot = Term { round: 9, node: third };
    lease.handle(third, LeaseMessage::Prepare { ballot, electorate: first.clone() }, now);
    let id = ElectorateId { term: ballot, ..id };
    let changed = Electorate { id, voters: first.voters };
    lease.handle(third, LeaseMessage::Propose { ballot, seq: 1, electorate: changed.clone() }, now);
    while lease.poll_output().is_some() {}

    lease.handle(other, LeaseMessage::Promise { ballot: own }, now);
    lease.handle(third, LeaseMessage::Promise { ballot: own }, now);
    lease.poll_output().is_some() || *lease.electorate() != changed
}

#[test]
fn a_candidate_that_follows_another_drops_its_round() {
    assert!(!clings_to_its_round());
    inject_in_thread(Some(Bug::NoStepDown));
    assert!(clings_to_its_round(), "the test must detect the injected bug");
}

// Fixed scenarios.

/// Runs until the voter set is exactly `expected` and there is a leader.
#[track_caller]
fn expect_voters(world: &mut World, within: u64, wanted: &[usize]) {
    let wanted: BTreeSet<usize> = wanted.iter().copied().collect();
    let done = world.run_until(within, |w| w.voters() == wanted && w.holder().is_some());
    world.assert_lawful();
    assert!(done, "voters {:?}, leader {:?}, expected {wanted:?}", world.voters(), world.holder());
}

#[track_caller]
fn expect_holder(world: &mut World, within: u64) -> usize {
    let found = world.run_until(within, |w| w.holder().is_some());
    world.assert_lawful();
    assert!(found, "no leader within {within} us");
    world.holder().unwrap()
}

#[test]
fn a_founding_node_leads_at_once_and_again_after_a_restart() {
    for seed in 0..20 {
        let mut world = World::all_up(seed, 1, 1);
        expect_holder(&mut world, 50 * MS);
        let (_, first) = world.check.last.unwrap();
        world.crash(0);
        world.run(10 * MS);
        world.start(0);
        // The node's last promise was to itself, so the boot wait does not apply.
        expect_holder(&mut world, 50 * MS);
        assert!(world.check.last.unwrap().1 > first);
    }
}

#[test]
fn the_electorate_grows_with_the_cluster_one_three_five() {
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
        let sizes: Vec<usize> = world.check.committed.iter().map(|e| e.voters.len()).collect();
        assert_eq!(sizes, [1, 2, 3, 4, 5], "each step adds one voter and is committed before the next");
        assert_eq!(world.check.reigns, 1, "growing must not cause an election");
    }
}

#[test]
fn nodes_die_one_after_another_down_to_a_survivor() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 7, 1);
        world.run(20 * SECOND);
        assert_eq!(world.voters().len(), 5);
        for left in (1..7).rev() {
            // Two nodes have only one voter, so the cluster survives only the failure of the other
            // node.
            let up = world.up();
            let holder = world.holder();
            let mortal: Vec<usize> = up.into_iter().filter(|n| left > 1 || Some(*n) != holder).collect();
            let victim = mortal[world.rng.random_range(0..mortal.len())];
            world.crash(victim);
            world.run(45 * SECOND);
            expect_holder(&mut world, 0);
            let wanted = [0, 1, 1, 3, 3, 5, 5][left];
            assert_eq!(world.voters().len(), wanted, "{left} nodes left: {:?}", world.voters());
            assert!(world.voters().iter().all(|v| world.nodes[*v].lease.is_some()), "a dead node is still a voter");
        }
    }
}

#[test]
fn everybody_can_name_the_holder() {
    let mut world = World::all_up(9, 6, 1);
    world.run(30 * SECOND);
    let (holder, term) = world.check.last.unwrap();
    let wanted = Some((node_id(holder), term));
    let latest = world.check.committed.last().unwrap().clone();
    for index in 0..6 {
        // A non-voter learns the leader from the replicated voter set.
        world.call(index, |lease, now| lease.learn(latest.clone(), now));
        world.call(index, |lease, now| assert_eq!(lease.holder(now), wanted));
    }
}

#[test]
fn a_removed_voter_is_replaced_without_waiting() {
    let mut world = World::all_up(3, 4, 1);
    expect_voters(&mut world, 20 * SECOND, &[0, 1, 2]);
    let victim = (0..3).find(|n| world.holder() != Some(*n)).unwrap();
    world.remove(victim);
    let rest: Vec<usize> = (0..4).filter(|n| *n != victim).collect();
    expect_voters(&mut world, 6 * SECOND, &rest);
}

#[test]
fn a_lost_voter_is_dropped_once_its_successor_votes() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 4, 3);
        let holder = expect_holder(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        let victim = (holder + 1) % 3;
        world.crash(victim);
        let rest: Vec<usize> = (0..4).filter(|n| *n != victim).collect();
        expect_voters(&mut world, 20 * SECOND, &rest);
        let sizes: Vec<usize> = world.check.committed.iter().map(|e| e.voters.len()).collect();
        assert_eq!(sizes, [3, 4, 3], "seed {seed}");
        assert_eq!(world.check.reigns, 1, "seed {seed}");
    }
}

/// Partitions one of three voters, then crashes another `lead_time` microseconds before the
/// leader's next reconfiguration step.
///
/// The leader cannot detect the crash in time, so the step is never committed. Checks that there is
/// a leader again after the partition heals.
fn lost_before_the_step(seed: u64, nodes: usize, before: u64) {
    let begin = || {
        let mut world = World::all_up(seed, nodes, 3);
        let holder = expect_holder(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.split(&[(holder + 1) % 3]);
        (world, holder)
    };
    let (mut world, holder) = begin();
    let since = world.now;
    let steps = |w: &World| w.nodes[holder].lease.as_ref().is_some_and(|l| l.electorate().voters.len() != 3);
    assert!(world.run_until(20 * SECOND, steps), "seed {seed}: the leader never changed the voter set");
    let step = world.now - since;

    let (mut world, holder) = begin();
    world.run(step - before);
    world.crash((holder + 2) % 3);
    world.run(12 * SECOND);
    world.heal();
    world.run(8 * SECOND);
    world.assert_lawful();
    assert!(world.holder().is_some(), "seed {seed}, {nodes} nodes, crash {before} us before the step: no leader");
}

/// Regression test for a violation of L5 (simulator profile `swarm`, seed 34158, 600 s).
#[test]
fn a_voter_lost_before_a_step_costs_no_majority_that_comes_back() {
    for seed in 0..10 {
        for before in (1..26).map(|tenth| tenth * 100 * MS) {
            lost_before_the_step(seed, 4, before);
            // Without a spare, the partitioned voter is removed first. That step is reverted no
            // later than the end of the lease.
            lost_before_the_step(seed, 3, before);
        }
    }
}

#[test]
fn a_graceful_stop_hands_over_at_once() {
    for seed in 0..50 {
        let mut world = World::all_up(seed, 3, 3);
        let old = expect_holder(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.call(old, Lease::release);
        assert_eq!(world.holder(), None);
        let new = expect_holder(&mut world, 500 * MS);
        assert_ne!(new, old);
        world.run(20 * SECOND);
        world.assert_lawful();
        assert_ne!(world.holder(), Some(old), "a node that is shutting down must not lead again");
        assert_eq!(world.check.reigns, 2);
    }
}

#[test]
fn a_crash_costs_one_grant_and_an_election() {
    let mut longest = 0;
    for seed in 0..50 {
        let mut world = World::all_up(seed, 5, 5);
        let old = expect_holder(&mut world, 2 * SECOND);
        world.run(5 * SECOND);
        world.crash(old);
        let since = world.now;
        while world.holder().is_none() && world.now < since + 10 * SECOND {
            world.run(10 * MS);
        }
        longest = longest.max(world.now - since);
        expect_holder(&mut world, 0);
    }
    assert!(longest < 4 * SECOND, "{longest} us");
}

#[test]
fn a_power_cut_brings_the_same_holder_back_without_a_wait() {
    let mut world = World::all_up(5, 3, 3);
    let old = expect_holder(&mut world, 2 * SECOND);
    world.run(5 * SECOND);
    (0..3).for_each(|node| world.crash(node));
    world.run(SECOND);
    (0..3).for_each(|node| world.start(node));
    world.run(1_500 * MS);
    assert_eq!(expect_holder(&mut world, 0), old, "the other voters' last promise was to the old leader");
}

#[test]
fn followers_that_restart_one_by_one_cost_no_election() {
    let mut world = World::all_up(8, 3, 3);
    let holder = expect_holder(&mut world, 2 * SECOND);
    for _ in 0..3 {
        for node in (0..3).filter(|n| *n != holder) {
            world.crash(node);
            world.run(500 * MS);
            world.start(node);
            world.run(1_500 * MS);
        }
    }
    assert_eq!(world.check.reigns, 1, "a restarted voter accepts renewals during the boot wait");
}

#[test]
fn a_voter_that_was_cut_off_returns_without_disturbing_the_reign() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 3);
        let holder = expect_holder(&mut world, 2 * SECOND);
        let stray = (holder + 1) % 3;
        world.split(&[stray]);
        world.run(9 * SECOND);
        world.heal();
        world.run(5 * SECOND);
        assert_eq!(world.check.reigns, 1, "seed {seed}");
        // The voter counts again, so the cluster survives a crash of the other follower.
        world.crash((holder + 2) % 3);
        world.run(6 * SECOND);
        assert_eq!((world.check.reigns, world.holder()), (1, Some(holder)), "seed {seed}");
    }
}

#[test]
fn voters_bound_to_a_failed_candidate_are_won_back() {
    let mut world = World::all_up(4, 5, 5);
    let holder = expect_holder(&mut world, 2 * SECOND);
    let strays = [(holder + 1) % 5, (holder + 2) % 5];
    world.split(&strays);
    world.run(9 * SECOND);
    let bound = |w: &World| strays.iter().any(|s| w.nodes[*s].disk.promised > w.check.last.unwrap().1);
    assert!(bound(&world), "one partitioned voter must have promised the other's ballot");
    world.heal();
    world.run(6 * SECOND);
    assert_eq!(world.holder(), Some(holder));
    assert!(!bound(&world), "all voters must accept the leader's new term");
    world.assert_lawful();
}

#[test]
fn a_step_onto_a_node_that_dies_is_taken_back() {
    for seed in 0..10 {
        let mut world = World::all_up(seed, 3, 1);
        let stepping = |w: &World| w.nodes[0].lease.as_ref().is_some_and(|l| l.electorate().voters.len() == 2);
        assert!(world.run_until(20 * SECOND, stepping));
        world.crash(1);
        world.crash(2);
        world.run(20 * SECOND);
        expect_voters(&mut world, 0, &[0]);
        assert_eq!(world.check.reigns, 1, "the leader must keep its lease through the failed step");
        world.start(1);
        world.start(2);
        expect_voters(&mut world, 30 * SECOND, &[0, 1, 2]);
    }
}

#[test]
fn an_operator_recovers_from_a_lost_majority() {
    let mut world = World::all_up(6, 5, 5);
    expect_holder(&mut world, 2 * SECOND);
    world.run(5 * SECOND);
    [0, 1, 2].into_iter().for_each(|node| world.crash(node));
    world.run(60 * SECOND);
    assert_eq!(world.holder(), None, "automatic recovery without a quorum would be unsafe");
    world.call(3, |lease, now| lease.recover([node_id(3), node_id(4)].into(), now));
    let holder = expect_holder(&mut world, 5 * SECOND);
    assert!([3, 4].contains(&holder));
    // The old majority returns and adopts the voter set with the higher epoch.
    [0, 1, 2].into_iter().for_each(|node| world.start(node));
    expect_voters(&mut world, 60 * SECOND, &[0, 1, 2, 3, 4]);
    let epochs: BTreeSet<u32> = world.nodes.iter().map(|n| n.disk.electorate.id.epoch).collect();
    assert_eq!(epochs, [1].into());
    assert_eq!(world.holder(), Some(holder));
}

/// Regression test for a violation of L1 (simulator profile `one`, seed 30516, 600 s). The sole
/// voter was removed while it held the lease, and its successor acquired the lease before the old
/// leader learned of the removal.
#[test]
fn who_inherits_the_vote_waits_for_the_lease_to_end_that_may_be_held_yet() {
    let [me, removed] = [1, 2].map(NodeId::from_u128);
    let mut lease = Lease::new(me, timing(), Durable::new(Electorate::first(removed)), true, 1, Mono(0));
    let begun = Mono(SECOND);
    lease.inherit(begun);
    let mut now = begun;
    while lease.held(now).is_none() {
        while let Some(output) = lease.poll_output() {
            if let Output::Send { to, message } = output {
                assert_eq!(to, me);
                lease.handle(me, message, now);
            }
        }
        if lease.held(now).is_none() {
            now = lease.deadline().unwrap();
            lease.handle_deadline(now);
        }
    }
    assert!(now.since(begun) >= timing().acceptor, "{now:?}");
    assert!(now.since(begun) < 2 * timing().acceptor, "{now:?}");
    assert_eq!(lease.electorate().voters, BTreeSet::from([me]));
}

#[test]
fn nobody_speaks_for_another() {
    let me = NodeId::from_u128(1);
    let electorate = Electorate::first(me);
    let mut lease = Lease::new(me, timing(), Durable::new(electorate.clone()), true, 1, Mono(0));
    let [other, third] = [2, 3].map(NodeId::from_u128);
    let ballot = Term { round: 9, node: third };
    lease.handle(other, LeaseMessage::Prepare { ballot, electorate: electorate.clone() }, Mono(1));
    lease.handle(other, LeaseMessage::Propose { ballot, seq: 1, electorate: electorate.clone() }, Mono(1));
    let ballot = Term { round: u64::MAX, node: other };
    lease.handle(other, LeaseMessage::Prepare { ballot, electorate }, Mono(1));
    let nobody = Electorate { id: ElectorateId { epoch: 7, term: ballot, version: 0 }, voters: BTreeSet::new() };
    lease.handle(other, LeaseMessage::Newer { electorate: nobody }, Mono(1));
    assert_eq!(lease.poll_output(), None);
}
