//! Statistical tests over many seeds: crash detection time, and false positives under packet loss
//! and partitions.
//!
//! Each test runs a small sample by default. `PEER_SWEEP=n` makes it n times as large. Use `netsim
//! scale` to measure whole agents and large clusters.

use super::harness::{MS, SEC, Sim};
use super::*;

fn percentile(sorted: &[Duration], fraction: f64) -> Duration {
    sorted[((sorted.len() - 1) as f64 * fraction) as usize]
}

#[allow(
    clippy::disallowed_methods,
    reason = "the variable configures only these tests"
)]
fn sample_scale() -> u64 {
    std::env::var("PEER_SWEEP")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1)
}

/// Returns the sorted times from each crash until each survivor marks the crashed node as down.
fn detection_times(count: usize, crashes: u64, loss: f64) -> Vec<Duration> {
    let mut latencies = Vec::new();
    let mut sim = Sim::joined(count, 40 + count as u64);
    sim.loss = loss;
    for n in 0..crashes {
        let victim = (n as usize * 7) % count;
        sim.run(5 * SEC + Duration::from_millis(137 * n % 1_000));
        sim.reports.clear();
        sim.crash(victim);
        let start = sim.now;
        assert!(
            sim.run_until(30 * SEC, |sim| (0..count)
                .all(|observer| observer == victim
                    || sim.liveness(observer, victim) == Some(Liveness::Down))),
            "{count} nodes, crash {n}"
        );
        let downs = sim.reports.iter().filter(|r| r.to == Liveness::Down);
        assert!(
            downs.clone().all(|r| r.target == victim),
            "a healthy node was marked down"
        );
        latencies.extend(downs.map(|r| r.at.since(start)));
        sim.restart(victim);
        assert!(sim.run_until(10 * SEC, Sim::all_alive));
    }
    latencies.sort();
    latencies
}

#[test]
fn crash_detection_meets_p50_and_p99_targets() {
    let all = [
        (5, 40),
        (30, 40),
        (50, 20),
        (3, 200),
        (10, 100),
        (100, 60),
        (300, 30),
    ];
    let sizes = if sample_scale() == 1 { &all[..3] } else { &all };
    for &(count, crashes) in sizes {
        for loss in [0.0, 0.05] {
            let latencies = detection_times(count, crashes, loss);
            let p50 = percentile(&latencies, 0.5);
            let p99 = percentile(&latencies, 0.99);
            let max = percentile(&latencies, 1.0);
            println!("{count} nodes, loss {loss}: p50 {p50:?}, p99 {p99:?}, most {max:?}");
            assert!(p50 <= 2_500 * MS && p99 <= 5 * SEC);
        }
    }
}

/// Partitions `minority` of `count` nodes for `duration`, after running for `warmup`.
///
/// Returns how often a node was marked as down by a node on its own side.
fn count_false_positives(
    count: usize,
    minority: usize,
    warmup: Duration,
    duration: Duration,
    seed: u64,
) -> usize {
    let mut sim = Sim::joined(count, seed);
    sim.run(warmup);
    (0..minority).for_each(|i| sim.side[i] = 1);
    sim.run(duration);
    sim.side.fill(0);
    sim.run(15 * SEC);
    assert!(
        sim.all_alive(),
        "{minority} of {count} partitioned for {duration:?} after {warmup:?}, seed {seed}"
    );
    let same_side =
        |r: &&super::harness::LivenessReport| (r.observer < minority) == (r.target < minority);
    sim.reports
        .iter()
        .filter(|r| r.to == Liveness::Down)
        .filter(same_side)
        .count()
}

#[test]
fn partition_marks_no_node_down_on_same_side() {
    let mut runs = 0;
    let mut failures = Vec::new();
    for (count, minority) in [(3, 1), (5, 1), (5, 2), (9, 1), (9, 3), (20, 1), (20, 4)] {
        let seeds = if sample_scale() == 1 && count > 9 {
            1
        } else {
            2 * sample_scale()
        };
        for n in 0..seeds {
            let step = if sample_scale() == 1 { 2 } else { 1 };
            for duration in (1..=24).step_by(step).map(|half| half * 500 * MS) {
                let warmup = Duration::from_millis(331 * n % 3_000);
                runs += 1;
                let false_positives = count_false_positives(
                    count,
                    minority,
                    warmup,
                    duration,
                    1_000 * n + count as u64,
                );
                if false_positives > 0 {
                    failures.push((count, minority, warmup, duration, n, false_positives));
                }
            }
        }
    }
    println!(
        "{} of {runs} partitions caused false positives: {:?}",
        failures.len(),
        &failures[..failures.len().min(20)]
    );
    assert!(failures.is_empty());
}

#[test]
fn five_percent_loss_for_hours_marks_no_node_down() {
    let mut suspicions = 0;
    let mut downs = 0;
    let mut hours = 0.0;
    for seed in 0..sample_scale() {
        let count = [20, 50, 100][seed as usize % 3];
        let mut sim = Sim::joined(count, 900 + seed);
        sim.loss = 0.05;
        for _ in 0..6 {
            sim.run(100 * SEC);
            suspicions += sim
                .reports
                .iter()
                .filter(|r| r.to == Liveness::Suspect)
                .count()
                / (count - 1);
            downs += sim
                .reports
                .iter()
                .filter(|r| r.to == Liveness::Down)
                .count();
            sim.reports.clear();
            hours += count as f64 * 100.0 / 3_600.0;
        }
    }
    println!("5 % loss for {hours:.0} node-hours: about {suspicions} suspicions, {downs} downs");
    assert_eq!(downs, 0);
}
