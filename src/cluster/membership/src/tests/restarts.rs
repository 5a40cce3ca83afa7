//! Restarts, graceful leaves, removals and restored disks.

use super::*;

#[test]
fn quick_restart_does_not_mark_node_down() {
    let mut sim = Sim::joined(5, 1);
    sim.crash(2);
    sim.run(500 * MS);
    sim.restart(2);
    sim.run(20 * SEC);
    assert!(sim.all_alive());
    assert!(
        sim.reports
            .iter()
            .all(|report| report.observer == 2 || report.to != Liveness::Down)
    );
    assert_eq!(
        sim.nodes[0]
            .membership
            .swim
            .find(id(2))
            .unwrap()
            .id()
            .generation,
        2
    );
}

#[test]
fn cluster_reconnects_from_persisted_tables_after_full_restart() {
    let mut sim = Sim::joined(10, 1);
    (0..10).for_each(|i| sim.crash(i));
    sim.run(60 * SEC);
    (0..10).for_each(|i| sim.restart(i));
    assert!(
        (0..10).all(|i| sim.nodes[i].membership.live_count() == 0),
        "members are not alive until they are seen"
    );
    assert!(sim.run_until(3 * SEC, Sim::all_alive));
}

#[test]
fn leaving_node_is_away_immediately_and_down_after_grace() {
    let mut sim = Sim::joined(5, 1);
    sim.with_node(2, |membership, now| membership.leave(&BTreeSet::new(), now));
    sim.crash(2);
    sim.run(10 * MS);
    assert!(
        [0, 1, 3, 4]
            .iter()
            .all(|observer| sim.liveness(*observer, 2) == Some(Liveness::Away))
    );
    sim.run(10 * SEC);
    sim.restart(2);
    assert!(sim.run_until(2 * SEC, Sim::all_alive));
    assert_eq!(down_reports(&sim), 0);

    sim.with_node(2, |membership, now| membership.leave(&BTreeSet::new(), now));
    sim.crash(2);
    sim.run(RESTART_GRACE - SEC);
    assert!(
        [0, 1, 3, 4]
            .iter()
            .all(|observer| sim.liveness(*observer, 2) == Some(Liveness::Away))
    );
    sim.run(2 * SEC);
    assert!(
        [0, 1, 3, 4]
            .iter()
            .all(|observer| sim.liveness(*observer, 2) == Some(Liveness::Down))
    );
}

#[test]
fn last_remaining_node_keeps_grace_period_of_leaving_node() {
    let mut sim = Sim::joined(2, 1);
    sim.with_node(1, |membership, now| membership.leave(&BTreeSet::new(), now));
    sim.crash(1);
    sim.run(RESTART_GRACE - SEC);
    assert_eq!(sim.liveness(0, 1), Some(Liveness::Away));
    sim.restart(1);
    assert!(sim.run_until(6 * SEC, Sim::all_alive));
    assert_eq!(down_reports(&sim), 0);
}

/// Regression test: the survivor had marked both other nodes as down long ago. A returning node
/// still gave the third node the full restart grace period, which delayed rescheduling by 30 s.
#[test]
fn restarted_node_learns_of_failures_from_survivor() {
    let mut sim = Sim::joined(3, 1);
    sim.crash(1);
    sim.crash(2);
    sim.run(20 * SEC);
    assert_eq!(
        [1, 2].map(|n| sim.liveness(0, n)),
        [Some(Liveness::Down); 2]
    );
    sim.restart(1);
    assert!(sim.run_until(5 * SEC, |sim| sim.liveness(1, 2) == Some(Liveness::Down)));
    assert_eq!(sim.liveness(1, 0), Some(Liveness::Alive));
    sim.restart(2);
    assert!(sim.run_until(6 * SEC, Sim::all_alive));
}

/// Nodes that restart together have no evidence about a node that starts more slowly.
#[test]
fn slow_node_keeps_grace_period_after_full_restart() {
    let mut sim = Sim::joined(3, 1);
    (0..3).for_each(|n| sim.crash(n));
    sim.run(5 * SEC);
    sim.restart(0);
    sim.restart(1);
    sim.run(RESTART_GRACE - 5 * SEC);
    assert_eq!(
        [0, 1].map(|n| sim.liveness(n, 2)),
        [Some(Liveness::Away); 2]
    );
    sim.restart(2);
    assert!(sim.run_until(6 * SEC, Sim::all_alive));
}

#[test]
fn leave_message_goes_to_voters_first() {
    let mut sim = Sim::joined(10, 1);
    let membership = &mut sim.nodes[0].membership;
    membership.leave(&BTreeSet::from([id(7)]), sim.now);
    assert!(matches!(membership.poll_output(), Some(Output::Send { to, .. }) if to == id(7)));
}

#[test]
fn leave_that_reaches_one_node_spreads_in_a_large_cluster() {
    let mut sim = Sim::joined(50, 1);
    sim.set_workers(10);
    sim.run(10 * SEC);
    let old_generation = sim.nodes[2].membership.me.generation;

    sim.crash(2);
    sim.with_node(0, |membership, now| membership.handle_leaving(id(2), now));
    sim.run(20 * SEC);
    for observer in (0..50).filter(|observer| *observer != 2) {
        assert_eq!(
            sim.liveness(observer, 2),
            Some(Liveness::Away),
            "node {observer}"
        );
    }

    // A late copy does not apply to the restarted agent.
    sim.restart(2);
    assert!(sim.run_until(10 * SEC, Sim::all_alive));
    sim.with_node(0, |membership, now| {
        membership.handle_relayed_leaving(id(2), old_generation, now)
    });
    assert!(sim.all_alive());
}

#[test]
fn removed_node_never_returns() {
    let mut sim = Sim::joined(5, 1);
    for observer in 0..3 {
        sim.with_node(observer, |membership, _| membership.remove(id(4)));
    }
    // Nodes 3 and 4 have not seen the removal and keep gossiping about node 4.
    for _ in 0..3 {
        sim.run(20 * SEC);
        assert!((0..3).all(|observer| sim.liveness(observer, 4).is_none()));
        sim.crash(4);
        sim.run(SEC);
        sim.restart(4);
    }
    // The removal also survives a rejoin.
    sim.side[0] = 1;
    sim.run(20 * SEC);
    sim.side[0] = 0;
    sim.run(20 * SEC);
    assert!(sim.nodes[0].rejoins > 0);
    assert!((0..3).all(|observer| sim.liveness(observer, 4).is_none()));
    assert!((0..3).all(|a| (0..4).all(|b| a == b || sim.liveness(a, b) == Some(Liveness::Alive))));
}

#[test]
fn node_with_restored_disk_jumps_above_lost_generations() {
    let mut sim = Sim::joined(5, 1);
    sim.with_node(2, |membership, _| membership.rejoin(5_000, None));
    sim.run(5 * SEC);
    sim.crash(2);
    sim.nodes[2].generation = 3;
    sim.run(10 * SEC);
    let before = sim.packets;
    let rejoins = sim.nodes[2].rejoins;
    sim.restart(2);
    assert!(sim.run_until(3 * SEC, Sim::all_alive));
    assert!(sim.nodes[2].generation > 5_000);
    assert!(
        sim.nodes[2].rejoins - rejoins <= 3 && sim.packets - before < 500,
        "{}",
        sim.packets - before
    );
}

/// foca would accept the old generation, because only the restored table has the newer one.
#[test]
fn announcement_of_outdated_generation_does_not_reach_foca() {
    let now = MonoTime(1_000_000);
    let mut observer = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    let mut entries = member_entries(2);
    entries[1].generation = 3;
    observer.restore(entries, now);

    let mut restored = Membership::new(id(1), addr(1), 2, timing(), 2, now);
    restored.restore(member_entries(1), now);
    restored.announce_to(Identity::new(id(0), addr(0), 1));
    while let Some(output) = restored.poll_output() {
        if let Output::Send {
            message: Message::Gossip(packet),
            ..
        } = output
        {
            observer.handle_gossip(id(1), &packet, now);
        }
    }
    assert!(observer.swim.find(id(1)).is_none());

    let is_notified = std::iter::from_fn(|| observer.poll_output()).any(|output| match output {
        Output::Send {
            message: Message::Members { members, .. },
            ..
        } => members
            .iter()
            .any(|entry| entry.node == id(1) && entry.generation == 3),
        _ => false,
    });
    assert!(is_notified);
}

/// Node 1's disk was restored from a snapshot. Node 0 has restarted since, so node 1's newer
/// generation is in node 0's table but not in node 0's foca instance.
#[test]
fn node_with_outdated_generation_is_notified_and_rejoins() {
    let now = MonoTime(1_000_000);
    let mut observer = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    let mut entries = member_entries(2);
    entries[1].generation = 3;
    observer.restore(entries, now);
    let mut restored = Membership::new(id(1), addr(1), 2, timing(), 2, now);
    restored.restore(member_entries(1), now);
    // Gossip about the old generation does not apply to the newer one.
    let old_generation_down =
        FocaMember::new(Identity::new(id(1), addr(1), 2), 0, foca::State::Down);
    assert!(observer.filter_updates(&[old_generation_down]).is_empty());

    let mut observed = Vec::new();
    for _ in 0..3 {
        restored.handle_deadline(now);
        while let Some(output) = restored.poll_output() {
            match output {
                Output::Send {
                    message: Message::Gossip(packet),
                    ..
                } => observer.handle_gossip(id(1), &packet, now),
                Output::Send {
                    message:
                        Message::Members {
                            members,
                            reply_requested: reply,
                        },
                    ..
                } => {
                    observer.handle_members(id(1), members, reply, now);
                }
                _ => {}
            }
            observed.push(observer.member_generation(id(1)).unwrap());
        }
        while let Some(output) = observer.poll_output() {
            if let Output::Send {
                to,
                message:
                    Message::Members {
                        members,
                        reply_requested: reply,
                    },
                ..
            } = output
            {
                assert_eq!(to, id(1));
                restored.handle_members(id(0), members, reply, now);
            }
        }
    }
    assert_eq!(restored.generation(), 4);
    assert!(
        observed
            .iter()
            .all(|(generation, liveness)| *generation == 4 || *liveness >= Liveness::Away),
        "{observed:?}"
    );
    assert_eq!(observed.last(), Some(&(4, Liveness::Alive)));
}
