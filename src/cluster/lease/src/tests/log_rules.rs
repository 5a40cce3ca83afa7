//! Tests of the rules that involve the command log: the check in R1, and the log floor in R10.

use super::*;

/// Returns the position of entry `index` in the term with which a cluster is created.
fn position(index: u64) -> LogPosition {
    LogPosition {
        term: LeaderTerm::ZERO,
        index,
    }
}

/// Returns a log whose entries up to `applied` are committed.
pub(super) fn log(applied: u64, last: u64) -> LogState {
    LogState {
        last: position(last),
        applied: position(applied),
    }
}

#[track_caller]
fn expect_no_leader(world: &mut World, duration: u64) {
    assert!(!world.run_until(duration, |w| w.leader().is_some()));
    world.assert_no_violation();
}

#[test]
fn voter_refuses_candidate_with_shorter_log_and_keeps_its_promise() {
    let mut world = World::new(1, 3, 3);
    world.set_log(0, log(1, 2));
    world.start(0);

    let candidate = node_id(1);
    let ballot = Term {
        round: 9,
        node: candidate,
    };
    world.call(0, |lease, now| {
        let prepare = LeaseMessage::Prepare {
            ballot,
            voter_set: lease.voter_set().clone(),
            last: position(1),
        };
        lease.handle(candidate, prepare, now);

        let refusal = Output::Send {
            to: candidate,
            message: LeaseMessage::LogBehind {
                ballot,
                required: position(2),
            },
        };
        assert_eq!(lease.poll_output(), Some(refusal));
        assert_eq!(lease.promised(), Term::ZERO);
    });
}

#[test]
fn failover_is_fast_when_only_last_candidate_has_all_entries() {
    for seed in 0..100 {
        let size = [3, 5][seed as usize % 2];
        let mut world = World::all_up(seed, size, size);
        let old = expect_leader(&mut world, 2 * SECOND);
        world.run(5 * SECOND);

        // Only a bare majority survives, so every candidate needs every promise.
        let survivors: Vec<usize> = (0..size).filter(|node| *node != old).collect();
        let best = survivors[size / 2];
        world.set_log(best, log(0, 1));
        world.crash(old);
        for node in &survivors[size / 2 + 1..] {
            world.crash(*node);
        }

        assert_eq!(expect_leader(&mut world, 3_900 * MS), best, "seed {seed}");
    }
}

#[test]
fn candidate_is_elected_although_one_voter_is_ahead_and_cannot_campaign() {
    for seed in 0..20 {
        let mut world = World::all_up(seed, 3, 3);
        let old = expect_leader(&mut world, 2 * SECOND);
        world.set_log(old, log(0, 1));
        world.call(old, Lease::release);

        assert_ne!(expect_leader(&mut world, 500 * MS), old);
    }
}

#[test]
fn voter_that_is_ahead_learns_from_candidate_that_it_is_voter() {
    let mut world = World::new(1, 3, 1);
    let voter_set = &mut world.nodes[0].disk.voter_set;
    voter_set.id.version = 1;
    voter_set.voters.insert(node_id(1));
    world.set_log(1, log(0, 1));
    world.start(0);
    world.start(1);

    assert_eq!(expect_leader(&mut world, SECOND), 1);
}

#[test]
fn restored_sole_voter_leads_only_after_it_has_caught_up() {
    let mut world = World::all_up(1, 2, 1);
    expect_leader(&mut world, SECOND);
    world.crash(0);
    world.set_log(0, log(3, 3));
    world.set_log(1, log(7, 8));
    world.start(0);
    world.notify_disk_restored(0);
    expect_no_leader(&mut world, 10 * SECOND);
    world.call(0, |lease, _| {
        assert_eq!(lease.take_log_source(), Some(node_id(1)));
    });

    // The floor survives a restart during which the other node is down.
    world.crash(1);
    world.crash(0);
    world.start(0);
    expect_no_leader(&mut world, 10 * SECOND);

    // The non-voter's uncommitted entry is not required.
    world.set_log(0, log(7, 7));
    expect_leader(&mut world, 50 * MS);
}

#[test]
fn forced_recovery_overrides_log_floor() {
    let mut world = World::all_up(1, 2, 1);
    expect_leader(&mut world, SECOND);
    world.crash(0);
    world.set_log(1, log(7, 7));
    world.start(0);
    expect_no_leader(&mut world, 5 * SECOND);

    world.call(0, Lease::force_recover);
    expect_leader(&mut world, 50 * MS);

    // The older epoch's entries do not block the node after another restart either.
    world.crash(0);
    world.start(0);
    expect_leader(&mut world, SECOND);
}

/// Restarts a follower while only the leader has the log `leader_log`, and then crashes the leader.
/// Returns true if the two followers elect a leader.
fn followers_elect_leader_after_restart(leader_log: LogState, is_restored: bool) -> bool {
    let mut world = World::all_up(1, 3, 3);
    let leader = expect_leader(&mut world, 2 * SECOND);
    world.set_log(leader, leader_log);

    let restarted = (leader + 1) % 3;
    world.crash(restarted);
    world.start(restarted);
    world.run(SECOND);
    if is_restored {
        world.notify_disk_restored(restarted);
    }

    world.crash(leader);
    world.run_until(20 * SECOND, |w| w.leader().is_some())
}

#[test]
fn restarted_voter_requires_applied_entries_but_not_uncommitted_ones() {
    assert!(!followers_elect_leader_after_restart(log(1, 1), false));
    assert!(followers_elect_leader_after_restart(log(0, 1), false));
}

#[test]
fn restored_voter_also_requires_uncommitted_entries() {
    assert!(!followers_elect_leader_after_restart(log(0, 1), true));
    assert!(followers_elect_leader_after_restart(log(0, 0), true));
}

#[test]
fn leader_steps_down_and_campaigns_above_term_of_its_log() {
    let mut world = World::all_up(1, 1, 1);
    expect_leader(&mut world, SECOND);

    let ballot = Term {
        round: 50,
        node: node_id(1),
    };
    let term = LeaderTerm {
        epoch: Epoch::FIRST,
        ballot,
    };
    world.call(0, |lease, now| lease.observe_log_term(term, now));
    assert_eq!(world.leader(), None);

    expect_leader(&mut world, SECOND);
    world.call(0, |lease, _| assert!(lease.elected_term() > Some(term)));
}
