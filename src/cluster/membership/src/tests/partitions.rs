//! Partitions and isolated nodes.

use super::*;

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
fn two_survivors_of_many_do_not_mark_each_other_down() {
    for seed in 0..20 {
        let mut sim = Sim::joined(9, seed);
        sim.set_workers(8);
        for node in 1..8 {
            sim.crash(node);
        }
        sim.run(30 * SEC);

        let is_survivor = |node: usize| node == 0 || node == 8;
        let has_false_report = sim
            .reports
            .iter()
            .any(|report| report.to == Liveness::Down && is_survivor(report.target));
        assert!(!has_false_report, "seed {seed}");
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
