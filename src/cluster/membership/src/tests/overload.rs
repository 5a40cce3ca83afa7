//! Packet loss, stalls and high latency, which must not look like failures.

use super::*;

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
