//! Random faults, and reproducibility of a run.

use super::*;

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
