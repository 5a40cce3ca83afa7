//! Detection of crashes, suspicions and direct checks.

use super::*;

#[test]
fn crash_is_detected_by_all_nodes_within_seconds() {
    for (count, seeds) in [(3, 9), (10, 9), (30, 3)] {
        let mut first = Vec::new();
        let mut last = Vec::new();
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
        let first = median(first);
        let last = median(last);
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
        if let Some(hub) = hub {
            sim.set_hub(hub);
        }
        sim.run(10 * SEC);
        let before = sim.packets;
        sim.run(60 * SEC);
        let heartbeats = if hub.is_some() { 2 * 4 * 80 } else { 0 };
        (sim.packets - before).saturating_sub(heartbeats)
    };
    let without_hub = cost(None);
    let with_hub = cost(Some(2));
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
                membership.local_health.record_answer();
                membership.suspicions.record_answer(now, 1);
            });
            assert!(sim.now.since(start) < 10 * SEC);
        }
        sim.now.since(start)
    };
    let unconfirmed = time_to_down(true);
    let confirmed = time_to_down(false);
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
fn suspicion_without_timer_is_eventually_cleared() {
    let mut sim = Sim::joined(3, 1);
    // Only node 0 has the suspicion. The suspicion has no timer and is not gossiped.
    let suspect = FocaMember::new(Identity::new(id(1), addr(1), 1), 0, foca::State::Suspect);
    sim.with_node(0, |membership, _| {
        let effects = membership.swim.apply_without_gossip(vec![suspect]);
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
