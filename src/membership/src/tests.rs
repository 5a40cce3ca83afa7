//! Membership scenarios for whole clusters on virtual time.

use super::harness::{LivenessReport, MS, SEC, Sim, addr, id, member_entries, timing};
use super::*;
use peer_model::limits::RESTART_GRACE;
use rand::RngExt;

fn median(mut values: Vec<Duration>) -> Duration {
    values.sort();
    values[values.len() / 2]
}

fn down_reports(sim: &Sim) -> usize {
    sim.reports
        .iter()
        .filter(|report| report.to == Liveness::Down)
        .count()
}

fn rejoins(sim: &Sim, nodes: impl Iterator<Item = usize>) -> u32 {
    nodes.map(|i| sim.nodes[i].rejoins).sum()
}

#[test]
fn nodes_started_with_full_list_converge_in_two_seconds() {
    for count in [1, 2, 3, 10, 50, 100] {
        let mut sim = Sim::new(count, 7 + count as u64);
        let start = sim.now;
        assert!(sim.run_until(2 * SEC, Sim::all_alive), "{count} nodes");
        println!(
            "{count} nodes joined in {:?}, {} messages",
            sim.now.since(start),
            sim.packets
        );
    }
}

#[test]
fn joining_through_one_member_discovers_all_quickly() {
    let mut sim = Sim::joined(60, 3);
    let start = sim.now;
    sim.add(1);
    assert!(sim.run_until(3 * SEC, Sim::all_alive));
    println!("the 61st joined in {:?}", sim.now.since(start));
}

#[test]
fn new_address_reaches_all_members_with_or_without_outage() {
    for outage in [Duration::ZERO, 20 * SEC] {
        let mut sim = Sim::joined(5, 11);
        let new_addr = addr(99);
        sim.side[0] = 1;
        sim.run(outage);
        sim.side[0] = 0;
        sim.moved.insert(0, new_addr);
        sim.with_node(0, |membership, now| {
            // The second change is within the rate limit of rejoins.
            membership.rejoin(0, None);
            membership.set_address(new_addr, now);
        });
        let is_known = |sim: &Sim| {
            (1..5).all(|i| sim.nodes[i].membership.member(id(0)).unwrap().addr == new_addr)
        };
        assert!(
            sim.run_until(2 * SEC, |sim| is_known(sim) && sim.all_alive()),
            "after {outage:?}"
        );
        let before = down_reports(&sim);
        sim.run(20 * SEC);
        assert_eq!(down_reports(&sim), before);
    }
}

#[test]
fn crash_is_detected_by_all_nodes_within_seconds() {
    for (count, seeds) in [(3, 9), (10, 9), (30, 3)] {
        let (mut first, mut last) = (Vec::new(), Vec::new());
        for seed in 0..seeds {
            let mut sim = Sim::joined(count, seed);
            sim.run(Duration::from_millis(137 * seed));
            sim.crash(0);
            let start = sim.now;
            let done = sim.run_until(20 * SEC, |sim| {
                (1..count).all(|observer| sim.liveness(observer, 0) == Some(Liveness::Down))
            });
            assert!(done, "{count} nodes, seed {seed}");
            assert!(
                sim.reports.iter().all(|report| report.target == 0),
                "only the crashed node may be reported"
            );
            first.push(
                sim.reports
                    .iter()
                    .find(|report| report.to == Liveness::Down)
                    .unwrap()
                    .at
                    .since(start),
            );
            last.push(sim.now.since(start));
        }
        let worst = last.iter().max().copied().unwrap();
        let (first, last) = (median(first), median(last));
        println!(
            "{count} nodes: crash seen first after {first:?} (p50), by all {last:?} (p50), {worst:?} (worst)"
        );
        assert!(first <= 4 * SEC && last <= 5 * SEC && worst <= 10 * SEC);
    }
}

#[test]
fn heartbeats_reduce_probes_without_slowing_detection() {
    let cost = |hub: Option<usize>| {
        let mut sim = Sim::joined(5, 8);
        hub.into_iter().for_each(|hub| sim.set_hub(hub));
        sim.run(10 * SEC);
        let before = sim.packets;
        sim.run(60 * SEC);
        let heartbeats = if hub.is_some() { 2 * 4 * 80 } else { 0 };
        (sim.packets - before).saturating_sub(heartbeats)
    };
    let (without_hub, with_hub) = (cost(None), cost(Some(2)));
    println!(
        "{without_hub} messages per minute without a hub, {with_hub} plus heartbeats with one"
    );
    assert!(with_hub * 3 < without_hub);
    let mut elapsed = Vec::new();
    for seed in 0..40 {
        let mut sim = Sim::joined(5, seed);
        sim.set_hub(2);
        // The crashes are spread evenly over the interval between two heartbeats.
        sim.run(10 * SEC + super::harness::HEARTBEAT_INTERVAL * (2 * seed as u32 + 1) / 80);
        let victim = seed as usize % 5;
        sim.reports.clear();
        sim.crash(victim);
        let start = sim.now;
        let survivors = || (0..5).filter(|observer| *observer != victim);
        let done = sim.run_until(20 * SEC, |sim| {
            survivors().all(|observer| sim.liveness(observer, victim) == Some(Liveness::Down))
        });
        assert!(
            done && sim.reports.iter().all(|report| report.target == victim),
            "seed {seed}"
        );
        elapsed.push(sim.now.since(start));
    }
    let max = elapsed.iter().max().copied().unwrap();
    println!(
        "a crash is seen by all after {:?} (p50), {max:?} at most",
        median(elapsed.clone())
    );
    // Half a heartbeat interval, its tolerance, a check and a suspicion add up to 2.48 s.
    assert!(median(elapsed) <= 2_600 * MS && max <= 3_500 * MS);
}

/// A node that is partitioned together with the hub has no heartbeat peer on the other side.
#[test]
fn node_partitioned_with_hub_is_detected_as_fast_as_hub() {
    let mut elapsed = Vec::new();
    for seed in 0..40 {
        let mut sim = Sim::joined(5, seed);
        sim.set_hub(2);
        sim.run(10 * SEC + Duration::from_millis(137 * seed));
        sim.reports.clear();
        (sim.side[2], sim.side[4]) = (1, 1);
        let start = sim.now;
        let sees_both_down = |sim: &Sim, observer| {
            [2, 4]
                .iter()
                .all(|target| sim.liveness(observer, *target) == Some(Liveness::Down))
        };
        assert!(
            sim.run_until(20 * SEC, |sim| [0, 1, 3]
                .iter()
                .all(|observer| sees_both_down(sim, *observer))),
            "seed {seed}"
        );
        let is_about_partitioned =
            |report: &LivenessReport| report.target == 2 || report.target == 4;
        assert!(
            sim.reports
                .iter()
                .filter(|report| [0, 1, 3].contains(&report.observer))
                .all(is_about_partitioned),
            "seed {seed}"
        );
        elapsed.push(sim.now.since(start));
    }
    let max = elapsed.iter().max().copied().unwrap();
    println!(
        "the others marked both as down after {:?} (p50), {max:?} (max)",
        median(elapsed.clone())
    );
    assert!(median(elapsed) <= 2_600 * MS && max <= 3_500 * MS);
}

#[test]
fn broken_connection_hint_speeds_up_detection() {
    let mut sim = Sim::joined(10, 4);
    sim.crash(0);
    let start = sim.now;
    sim.with_node(5, |membership, now| membership.hint_unreachable(id(0), now));
    assert!(sim.run_until(20 * SEC, |sim| sim.liveness(5, 0) == Some(Liveness::Down)));
    let elapsed = sim.now.since(start);
    println!("down {elapsed:?} after the hint");
    assert!(elapsed <= 2 * timing().probe_rtt + timing().suspect_to_down + 50 * MS);
}

#[test]
fn false_hint_marks_no_node_down() {
    let mut sim = Sim::joined(10, 4);
    for observer in 1..10 {
        sim.with_node(observer, |membership, now| {
            membership.hint_unreachable(id(0), now)
        });
    }
    sim.run(10 * SEC);
    assert!(sim.reports.is_empty());
    // A member that only one node suspects refutes the suspicion and is not marked as down.
    sim.with_node(1, |membership, _| membership.mark_suspect(id(0)));
    assert_eq!(sim.liveness(1, 0), Some(Liveness::Suspect));
    sim.run(10 * SEC);
    assert!(sim.all_alive() && down_reports(&sim) == 0);
}

#[test]
fn two_nodes_reconnect_after_partition() {
    for seed in 0..5 {
        let mut sim = Sim::joined(2, seed);
        sim.side[1] = 1;
        sim.run(90 * SEC);
        assert_eq!(
            (sim.liveness(0, 1), sim.liveness(1, 0)),
            (Some(Liveness::Down), Some(Liveness::Down))
        );
        sim.side[1] = 0;
        assert!(sim.run_until(7 * SEC, Sim::all_alive), "seed {seed}");
    }
}

#[test]
fn partition_halves_merge_without_false_positives() {
    for seed in 0..3 {
        let mut sim = Sim::joined(20, seed);
        (10..20).for_each(|i| sim.side[i] = 1);
        sim.run(40 * SEC);
        assert_eq!(sim.liveness(3, 15), Some(Liveness::Down));
        sim.side.fill(0);
        sim.reports.clear();
        let start = sim.now;
        assert!(sim.run_until(10 * SEC, Sim::all_alive), "seed {seed}");
        let elapsed = sim.now.since(start);
        sim.run(20 * SEC);
        let rejoin_count = rejoins(&sim, 0..20);
        println!(
            "10|10 healed in {elapsed:?}, {rejoin_count} rejoins, {} downs",
            down_reports(&sim)
        );
        assert!(sim.all_alive());
        assert!(rejoin_count <= 40);
        // No node marked a member of its own side as down.
        let side_of = |i: usize| i / 10;
        let false_positives = sim
            .reports
            .iter()
            .filter(|r| r.to == Liveness::Down && side_of(r.observer) == side_of(r.target))
            .count();
        assert_eq!(false_positives, 0, "seed {seed}");
    }
}

#[test]
fn only_isolated_node_rejoins_after_partition() {
    for seed in 0..3 {
        let mut sim = Sim::joined(20, seed);
        sim.side[4] = 1;
        sim.run(40 * SEC);
        assert!(
            (0..20)
                .filter(|observer| *observer != 4)
                .all(|observer| sim.liveness(observer, 4) == Some(Liveness::Down))
        );
        sim.side[4] = 0;
        let start = sim.now;
        assert!(sim.run_until(8 * SEC, Sim::all_alive), "seed {seed}");
        println!("one of 20 came back in {:?}", sim.now.since(start));
        sim.run(20 * SEC);
        assert!(sim.all_alive());
        assert_eq!(rejoins(&sim, (0..20).filter(|i| *i != 4)), 0, "seed {seed}");
        assert!(sim.nodes[4].rejoins >= 1);
    }
}

#[test]
fn briefly_isolated_node_causes_no_false_positives() {
    for duration in [3, 4, 5, 7] {
        let mut sim = Sim::joined(20, duration);
        sim.side[4] = 1;
        sim.run(Duration::from_secs(duration));
        sim.side[4] = 0;
        sim.run(20 * SEC);
        assert!(sim.all_alive(), "partitioned for {duration} s");
        let false_positives = sim
            .reports
            .iter()
            .filter(|r| r.to == Liveness::Down && r.observer != 4 && r.target != 4)
            .count();
        assert_eq!(false_positives, 0, "partitioned for {duration} s");
    }
}

#[test]
fn isolated_node_defers_suspicion_timeouts_then_rejoins() {
    for seed in 0..3 {
        let mut sim = Sim::joined(20, seed);
        sim.side[4] = 1;
        sim.run(5_500 * MS);
        assert_eq!(
            sim.reports
                .iter()
                .filter(|r| r.observer == 4 && r.to == Liveness::Down)
                .count(),
            0,
            "seed {seed}"
        );
        assert!(
            sim.run_until(3 * SEC, |sim| sim.nodes[4].membership.live_count() == 0),
            "seed {seed}"
        );
        assert_eq!(sim.nodes[4].rejoins, 1);
    }
}

#[test]
fn suspect_that_sends_messages_is_not_marked_down() {
    let mut sim = Sim::joined(5, 1);
    sim.with_node(1, |membership, _| membership.mark_suspect(id(2)));
    // Messages of other protocols from node 2 must prevent node 2 from being marked as down, even
    // if no refutation arrives.
    for _ in 0..20 {
        let until = sim.now + 400 * MS;
        sim.with_node(1, |membership, now| membership.record_message(id(2), now));
        while sim.now < until {
            sim.run(100 * MS);
        }
    }
    assert_eq!(down_reports(&sim), 0);
}

#[test]
fn confirmations_shorten_suspicion_timeout() {
    let time_to_down = |partition_confirmers: bool| {
        let mut sim = Sim::joined(10, 3);
        sim.crash(0);
        if partition_confirmers {
            // Partition the confirmers. The loop below supplies the message and the answered probe
            // without which node 1 would defer the timeout.
            (2..10).for_each(|i| sim.side[i] = 1);
        }
        let start = sim.now;
        sim.with_node(1, |membership, _| membership.mark_suspect(id(0)));
        while sim.liveness(1, 0) != Some(Liveness::Down) {
            sim.run(100 * MS);
            sim.with_node(1, |membership, now| {
                membership.record_message(id(5), now);
                membership.suspicions.record_answer(now, 1);
            });
            assert!(sim.now.since(start) < 10 * SEC);
        }
        sim.now.since(start)
    };
    let (unconfirmed, confirmed) = (time_to_down(true), time_to_down(false));
    assert!(
        confirmed < timing().suspect_to_down + 200 * MS,
        "{confirmed:?}"
    );
    assert!(
        unconfirmed > timing().suspect_to_down * 2,
        "{unconfirmed:?}"
    );
}

#[test]
fn node_whose_probes_are_all_unanswered_marks_no_node_down() {
    let mut sim = Sim::joined(10, 3);
    sim.side[1] = 1;
    for _ in 0..200 {
        sim.run(100 * MS);
        sim.with_node(1, |membership, now| membership.record_message(id(5), now));
    }
    assert!(
        !sim.reports
            .iter()
            .any(|report| report.observer == 1 && report.to == Liveness::Down)
    );
}

#[test]
fn push_pull_sends_only_differing_buckets() {
    let mut sim = Sim::joined(60, 1);
    let before = sim.bytes;
    sim.run(20 * SEC);
    let bytes_per_node = (sim.bytes - before) / (60 * 20);
    println!("{bytes_per_node} bytes per node per second when idle");
    assert!(bytes_per_node < 400);
    // An update that is not gossiped still reaches all nodes, at the cost of a few buckets.
    let update = FocaMember::new(Identity::new(id(7), addr(7), 1), 3, foca::State::Alive);
    drop(sim.nodes[3].membership.swim.apply(vec![update], false));
    let before = sim.bytes;
    let has_update = |sim: &Sim, n: usize| {
        n == 7
            || sim.nodes[n]
                .membership
                .swim
                .find(id(7))
                .unwrap()
                .incarnation()
                == 3
    };
    assert!(sim.run_until(60 * SEC, |sim| (0..60).all(|n| has_update(sim, n))));
    println!(
        "the update reached all nodes in {} bytes",
        sim.bytes - before
    );
}

/// Regression test: after a large partition healed, every table exchange raised hundreds of
/// suspicions, each with messages to the suspect and its confirmers.
#[test]
fn table_with_many_down_entries_raises_few_suspicions() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.handle_members(id(1), member_entries(100), false, now);
    assert_eq!(membership.live_count(), 99);
    let down_entries = |count| {
        member_entries(100)
            .into_iter()
            .skip(2)
            .take(count)
            .map(|e| MemberEntry {
                state: MemberState::Down,
                ..e
            })
    };
    let suspects = |membership: &Membership| {
        membership
            .members()
            .filter(|member| member.liveness == Liveness::Suspect)
            .map(|member| member.node)
            .collect()
    };
    membership.handle_members(id(1), down_entries(60).collect(), false, now);
    let first: BTreeSet<NodeId> = suspects(&membership);
    assert_eq!(first.len(), 8);
    // The next message selects other members, so that none is skipped forever.
    membership.handle_members(id(1), down_entries(60).collect(), false, now);
    let both: BTreeSet<NodeId> = suspects(&membership);
    assert!(
        both.len() > first.len() && both.is_superset(&first),
        "{} and then {}",
        first.len(),
        both.len()
    );
}

#[test]
fn member_lookup_works_after_foca_shuffles_list() {
    let me = Identity::new(id(0), addr(0), 1);
    let mut swim = FocaAdapter::new(me, 1);
    for n in 1..200 {
        drop(swim.apply(
            vec![FocaMember::alive(Identity::new(id(n), addr(n), 1))],
            false,
        ));
        if n == 50 {
            // foca swaps each later member with a random one, which makes the cache stale.
            swim.rebuild_positions();
        }
    }
    assert!((1..200).all(|n| swim.find(id(n)).unwrap().id().node == id(n)));
    assert!(swim.find(id(200)).is_none());
    let requested: Vec<NodeId> = (150..260).map(id).collect();
    let found: Vec<NodeId> = swim
        .find_all(&requested)
        .map(|member| member.id().node)
        .collect();
    let listed: Vec<NodeId> = swim
        .members()
        .map(|member| member.id().node)
        .filter(|node| requested.contains(node))
        .collect();
    assert_eq!(
        (found.len(), &found),
        (50, &listed),
        "in the order of foca's list"
    );
}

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
fn five_percent_loss_marks_no_node_down() {
    for seed in 0..3 {
        let mut sim = Sim::joined(10, seed);
        sim.loss = 0.05;
        sim.run(600 * SEC);
        let suspicions = sim
            .reports
            .iter()
            .filter(|report| report.to == Liveness::Suspect)
            .count();
        println!(
            "5 % loss for 10 minutes: {suspicions} suspicions, {} downs",
            down_reports(&sim)
        );
        assert_eq!(down_reports(&sim), 0, "seed {seed}");
        assert_eq!(rejoins(&sim, 0..10), 0);
    }
}

#[test]
fn stalled_node_recovers_in_one_second_and_suspects_no_others() {
    for seed in 0..12 {
        let mut sim = Sim::joined(10, seed);
        let duration = Duration::from_millis(4_000 + 180 * seed);
        sim.stall(6, duration);
        sim.run(duration);
        let start = sim.now;
        assert!(sim.run_until(SEC, Sim::all_alive), "seed {seed}");
        println!(
            "back {:?} after the stall, {} downs",
            sim.now.since(start),
            down_reports(&sim)
        );
        sim.run(20 * SEC);
        assert!(sim.all_alive());
        assert!(
            sim.reports
                .iter()
                .all(|report| report.observer != 6 && report.target == 6),
            "seed {seed}"
        );
        assert_eq!(rejoins(&sim, (0..10).filter(|i| *i != 6)), 0);
    }
}

#[test]
fn crash_after_short_overload_is_detected_within_seconds() {
    for seed in 0..5 {
        let mut sim = Sim::joined(7, seed);
        sim.extra_latency = 800 * MS;
        sim.run(1_500 * MS);
        sim.extra_latency = Duration::ZERO;
        sim.run(3_500 * MS);
        assert_eq!(down_reports(&sim), 0, "seed {seed}");
        sim.crash(3);
        let start = sim.now;
        assert!(sim.run_until(20 * SEC, |sim| {
            (0..7).all(|n| n == 3 || sim.liveness(n, 3) == Some(Liveness::Down))
        }));
        println!("detected after {:?}", sim.now.since(start));
        assert!(sim.now.since(start) <= 7 * SEC, "seed {seed}");
    }
}

#[test]
fn sudden_latency_of_seconds_marks_no_node_down() {
    for (count, latency) in [(5, SEC), (10, 600 * MS), (40, SEC)] {
        let mut sim = Sim::joined(count, 3);
        sim.extra_latency = latency;
        sim.run(30 * SEC);
        assert_eq!(down_reports(&sim), 0, "{count} nodes");
    }
}

#[test]
fn leave_message_goes_to_voters_first() {
    let mut sim = Sim::joined(10, 1);
    let membership = &mut sim.nodes[0].membership;
    membership.leave(&BTreeSet::from([id(7)]), sim.now);
    assert!(matches!(membership.poll_output(), Some(Output::Send { to, .. }) if to == id(7)));
}

#[test]
fn frequent_short_stalls_mark_no_node_down() {
    let mut sim = Sim::joined(10, 2);
    for round in 0..60 {
        for i in 0..3 {
            sim.stall((round * 3 + i) % 10, 1_200 * MS);
        }
        sim.run(2 * SEC);
    }
    assert_eq!(down_reports(&sim), 0);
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

#[test]
fn suspicion_without_timer_is_eventually_cleared() {
    let mut sim = Sim::joined(3, 1);
    // Only node 0 has the suspicion. The suspicion has no timer and is not gossiped.
    let suspect = FocaMember::new(Identity::new(id(1), addr(1), 1), 0, foca::State::Suspect);
    sim.with_node(0, |membership, _| {
        let effects = membership.swim.apply(vec![suspect], false);
        membership.sync_table(None, None);
        membership.outputs.clear();
        drop(effects);
    });
    assert_eq!(sim.liveness(0, 1), Some(Liveness::Suspect));
    sim.run(15 * SEC);
    assert!(sim.all_alive() && down_reports(&sim) == 0);
}

/// Gossip about an update eventually stops, sometimes before it has reached every node.
#[test]
fn node_that_missed_down_gossip_catches_up_quickly() {
    let mut elapsed = Vec::new();
    for seed in 0..5 {
        let mut sim = Sim::joined(40, seed);
        sim.crash(0);
        let seen_down =
            |sim: &Sim| (1..40).any(|observer| sim.liveness(observer, 0) == Some(Liveness::Down));
        assert!(sim.run_until(10 * SEC, seen_down));
        let has_no_timer = |observer: &usize| {
            sim.nodes[*observer]
                .membership
                .suspicions
                .expires_at(id(0))
                .is_none()
        };
        let Some(isolated) = (1..40).find(|observer| {
            sim.liveness(*observer, 0) == Some(Liveness::Suspect) && has_no_timer(observer)
        }) else {
            continue;
        };
        sim.side[isolated] = 1;
        sim.run(SEC);
        sim.side[isolated] = 0;
        let start = sim.now;
        assert!(
            sim.run_until(20 * SEC, |sim| sim.liveness(isolated, 0)
                == Some(Liveness::Down)),
            "seed {seed}"
        );
        elapsed.push(sim.now.since(start));
    }
    let max = elapsed.iter().max().copied().unwrap();
    println!(
        "{} nodes that missed the update learned it after {:?} (p50), {max:?} (max)",
        elapsed.len(),
        median(elapsed.clone())
    );
    assert!(elapsed.len() >= 3 && max <= 2 * SEC);
}

#[test]
fn failed_check_of_old_generation_does_not_affect_new_one() {
    let mut sim = Sim::joined(5, 9);
    sim.crash(0);
    // A down report starts a check. The next generation appears before that check fails.
    sim.with_node(1, |membership, now| {
        assert!(!membership.accept_down_report(id(0), 1));
        let next_generation = MemberEntry {
            generation: 2,
            ..member_entries(1)[0]
        };
        membership.handle_members(id(2), vec![next_generation], false, now);
    });
    sim.run(3 * timing().probe_rtt);
    assert!(
        sim.liveness(1, 0) < Some(Liveness::Away),
        "{:?}",
        sim.liveness(1, 0)
    );
}

#[test]
fn spoofed_and_malformed_packets_are_rejected() {
    let mut sim = Sim::joined(3, 1);
    let packet = {
        let membership = &mut sim.nodes[1].membership;
        membership
            .swim
            .announce(Identity::new(id(0), addr(0), 1))
            .sends
            .remove(0)
            .1
    };
    let now = sim.now;
    let victim = &mut sim.nodes[0].membership;
    let before = victim.rejected();
    victim.handle_gossip(id(2), &packet, now);
    assert_eq!(victim.rejected(), before + 1);
    victim.handle_gossip(id(2), b"", now);
    victim.handle_gossip(id(2), &[0xff; 1_100], now);
    assert_eq!(victim.rejected(), before + 3);
    assert!(victim.poll_output().is_none());
}

#[test]
fn full_table_evicts_down_members_for_live_ones() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.restore(member_entries(2 * MAX_MEMBERS), now);
    assert_eq!(membership.members().count(), MAX_MEMBERS - 1);
    let first_new_index = 3 * MAX_MEMBERS;
    let new_members = |range: std::ops::Range<usize>, state| -> Vec<MemberEntry> {
        range
            .map(|i| MemberEntry {
                node: id(i),
                addr: addr(i),
                generation: 1,
                incarnation: 0,
                state,
            })
            .collect()
    };
    membership.handle_members(
        id(1),
        new_members(first_new_index..first_new_index + 100, MemberState::Down),
        false,
        now,
    );
    assert!(
        membership.member(id(first_new_index)).is_some()
            && membership.member(id(first_new_index + 99)).is_none()
    );
    membership.handle_members(
        id(1),
        new_members(
            first_new_index + 100..first_new_index + 150,
            MemberState::Alive,
        ),
        false,
        now,
    );
    assert_eq!(
        (membership.members().count(), membership.live_count()),
        (MAX_MEMBERS, 50)
    );
    assert!(membership.snapshot().len() <= MAX_MEMBERS);
    assert!(membership.rejected() > 0);
}

#[test]
fn cluster_converges_after_random_faults_stop() {
    for seed in 0..6 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut sim = Sim::joined(8, seed);
        for _ in 0..25 {
            let victim = rng.random_range(0..8);
            match rng.random_range(0..7) {
                0 => sim.crash(victim),
                1 => sim.restart(victim),
                2 => sim.stall(victim, rng.random_range(1..8) * SEC),
                3 => sim.side[victim] = rng.random_range(0..3),
                4 => sim.side.fill(0),
                5 => sim.loss = [0.0, 0.1, 0.4][rng.random_range(0..3)],
                _ => {
                    let target = id(rng.random_range(0..8));
                    sim.with_node(victim, |membership, now| {
                        membership.hint_unreachable(target, now)
                    });
                }
            }
            sim.run(rng.random_range(50..4_000) * MS);
        }
        sim.side.fill(0);
        sim.loss = 0.0;
        (0..8).for_each(|i| sim.revive(i));
        let start = sim.now;
        // A stall may continue for up to 8 s.
        assert!(sim.run_until(20 * SEC, Sim::all_alive), "seed {seed}");
        println!(
            "seed {seed}: converged after {:?}, {} rejoins",
            sim.now.since(start),
            rejoins(&sim, 0..8)
        );
        sim.run(15 * SEC);
        assert!(sim.all_alive(), "seed {seed}");
    }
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
    assert!(observer.filter_updates(&[old_generation_down]).0.is_empty());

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

#[test]
fn same_seed_gives_same_run() {
    let run = |seed| {
        let mut sim = Sim::joined(8, seed);
        sim.loss = 0.1;
        sim.crash(3);
        sim.run(30 * SEC);
        let reports: Vec<_> = sim
            .reports
            .iter()
            .map(|r| (r.at, r.observer, r.target, r.to))
            .collect();
        (sim.packets, reports)
    };
    assert_eq!(run(5), run(5));
}

/// Measures cluster sizes that are too slow for a debug build.
#[test]
#[ignore = "benchmark; run it in a release build"]
fn benchmark_large_clusters() {
    let mut sim = Sim::new(300, 1);
    let start = sim.now;
    assert!(sim.run_until(5 * SEC, Sim::all_alive));
    println!(
        "300 nodes joined in {:?}, {} messages",
        sim.now.since(start),
        sim.packets
    );
    let mut sim = Sim::joined(100, 1);
    (50..100).for_each(|i| sim.side[i] = 1);
    sim.run(60 * SEC);
    sim.side.fill(0);
    let start = sim.now;
    assert!(sim.run_until(30 * SEC, Sim::all_alive));
    println!(
        "50|50 healed in {:?}, {} rejoins",
        sim.now.since(start),
        rejoins(&sim, 0..100)
    );
    let before = sim.packets;
    sim.run(10 * SEC);
    println!(
        "idle: {} messages per node per second",
        (sim.packets - before) as f64 / 1_000.0
    );
    sim.crash(0);
    let start = sim.now;
    assert!(sim.run_until(30 * SEC, |sim| {
        (1..100).all(|observer| sim.liveness(observer, 0) == Some(Liveness::Down))
    }));
    println!(
        "a crash of one of 100 seen by all in {:?}",
        sim.now.since(start)
    );
}

#[test]
fn table_of_thousand_members_is_merged_in_one_message() {
    let now = MonoTime(1_000_000);
    let mut membership = Membership::new(id(0), addr(0), 1, timing(), 1, now);
    membership.handle_members(id(1), member_entries(1_000), false, now);
    assert_eq!(membership.live_count(), 999);
}
