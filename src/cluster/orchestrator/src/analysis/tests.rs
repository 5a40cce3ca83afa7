//! Monte Carlo tests of whole releases, with one assessment per second.
//!
//! The tests print their results. `docs/internals/canary-analysis.md` quotes them.

use super::*;
use peer_model::canary::traffic::LatencyHistogram;
use std::time::Duration;

/// The generator SplitMix64.
struct Random(u64);

impl Random {
    /// Returns a number from 0 to 1.
    fn uniform(&mut self) -> f64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z >> 11) as f64 / (1u64 << 53) as f64
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[(self.uniform() * values.len() as f64) as usize]
    }
}

/// How a revision responds during one second.
#[derive(Debug, Clone, Copy)]
struct Behaviour {
    error_rate: f64,
    median_ms: f64,
    /// The scale of the log-logistic latency distribution. At 0.5, the 95th percentile is 4.4 times
    /// the median.
    spread: f64,
    /// The share of the requests that take 20 times as long, like cache misses.
    slow_share: f64,
}

const HEALTHY: Behaviour = Behaviour {
    error_rate: 0.0,
    median_ms: 10.0,
    spread: 0.15,
    slow_share: 0.0,
};

impl Behaviour {
    fn serve(&self, counts: &mut TrafficCounts, random: &mut Random) {
        let quantile = random.uniform();
        let factor = if random.uniform() < self.slow_share {
            20.0
        } else {
            1.0
        };
        let ms = self.median_ms * factor * (quantile / (1.0 - quantile)).powf(self.spread);
        counts.requests += 1;
        counts.errors += u64::from(random.uniform() < self.error_rate);
        counts
            .latency
            .record(Duration::from_micros((ms * 1_000.0) as u64));
    }
}

/// Runs steps of a percentage and a number of seconds. `behaviour` returns the stable revision's
/// and the canary's behaviour in each second. Returns the time and the finding of a rejection.
fn release(
    steps: &[(u32, u32)],
    rate: u32,
    thresholds: Thresholds,
    random: &mut Random,
    behaviour: impl Fn(u32) -> [Behaviour; 2],
) -> Option<(u32, Finding)> {
    let mut second = 0;
    let mut credit = 0;
    let mut previous = TrafficCounts::default();
    for (percent, seconds) in steps {
        let mut analysis = StepAnalysis::default();
        let mut total = SplitCounts::default();
        for _ in 0..*seconds {
            let [stable, canary] = behaviour(second);
            let mut counts = SplitCounts::default();
            for _ in 0..rate {
                credit += percent;
                if credit >= 100 {
                    credit -= 100;
                    canary.serve(&mut counts.canary, random);
                } else {
                    stable.serve(&mut counts.stable, random);
                }
            }
            second += 1;
            total.add(&counts);
            analysis.record(&counts);
            let finding = analysis.assess(
                &total,
                (*percent == 100).then_some(&previous),
                Some(&thresholds),
            );
            if finding.verdict.is_worse() {
                return Some((second, finding));
            }
        }
        previous = total.stable;
    }
    None
}

/// Returns the sorted times at which 100 releases of a bad canary are rejected, at 200 requests per
/// second and a share of 10 %. The canary becomes bad after `delay` seconds.
fn detection_times(stable: Behaviour, bad: Behaviour, delay: u32, expected: Verdict) -> Vec<u32> {
    let time = |seed| {
        let behaviour = |second| [stable, if second < delay { stable } else { bad }];
        let rejection = release(
            &[(10, delay + 60)],
            200,
            Thresholds::default(),
            &mut Random(seed),
            behaviour,
        );
        let (second, finding) = rejection.unwrap_or_else(|| panic!("seed {seed} accepted {bad:?}"));
        assert_eq!(finding.verdict, expected, "{}", finding.summary);
        second - delay
    };
    let mut times: Vec<u32> = (0..if delay == 0 { 100 } else { 3 }).map(time).collect();
    times.sort_unstable();
    println!(
        "{bad:?} after {delay} s: median {} s, maximum {} s",
        times[times.len() / 2],
        times[times.len() - 1]
    );
    times
}

#[test]
fn fewer_than_one_in_a_hundred_good_releases_is_rejected() {
    const RELEASES: u64 = 600;
    let is_rejected = |seed: &u64| {
        let random = &mut Random(*seed);
        let rate = random.pick(&[2, 10, 20, 50, 50, 200]);
        let stable = Behaviour {
            error_rate: random.pick(&[0.0, 0.001, 0.01, 0.05, 0.2]),
            median_ms: random.pick(&[0.3, 4.0, 10.0, 300.0]),
            spread: random.pick(&[0.0, 0.15, 0.5]),
            slow_share: random.pick(&[0.0, 0.01, 0.05, 0.3]),
        };
        // The canary is slightly worse, and on another node.
        let canary = Behaviour {
            error_rate: stable.error_rate + random.pick(&[0.0, 0.005]),
            median_ms: stable.median_ms * random.pick(&[1.0, 1.3]) + random.pick(&[0.0, 0.5]),
            ..stable
        };
        let cold_seconds = random.pick(&[0, 1, 3]);
        let [outage, pause, burst] = [(); 3].map(|()| (random.uniform() * 240.0) as u32);
        let behaviour = |second: u32| {
            let mut stable = stable;
            let mut canary = canary;
            if second < cold_seconds || (pause..pause + 2).contains(&second) {
                canary.median_ms *= 20.0;
            }
            if (burst..burst + 2).contains(&second) {
                canary.error_rate = 1.0;
            }
            // A dependency of both revisions fails.
            for revision in [&mut stable, &mut canary]
                .into_iter()
                .filter(|_| (outage..outage + 15).contains(&second))
            {
                (revision.error_rate, revision.median_ms) =
                    (revision.error_rate.max(0.5), revision.median_ms * 10.0);
            }
            [stable, canary]
        };
        let rejection = release(
            &[(10, 60), (50, 60)],
            rate,
            Thresholds::default(),
            random,
            behaviour,
        );
        rejection
            .inspect(|(second, finding)| println!("seed {seed} at {second} s: {}", finding.summary))
            .is_some()
    };
    let rejected = (0..RELEASES).filter(is_rejected).count() as u64;
    println!("{rejected} of {RELEASES} good releases were rejected");
    assert!(rejected * 100 < RELEASES);
}

#[test]
fn equal_revision_without_tolerance_survives_hours_of_assessments() {
    let thresholds = Thresholds {
        max_error_increase: 0.0,
        max_latency_ratio: 1.01,
    };
    let noisy = Behaviour {
        error_rate: 0.05,
        median_ms: 100.0,
        spread: 0.5,
        slow_share: 0.05,
    };
    assert_eq!(
        release(
            &[(25, 4 * 3_600)],
            20,
            thresholds,
            &mut Random(1),
            |_| [noisy; 2]
        ),
        None
    );
}

#[test]
fn release_with_errors_is_rejected_within_seconds() {
    let times = detection_times(
        HEALTHY,
        Behaviour {
            error_rate: 0.2,
            ..HEALTHY
        },
        0,
        Verdict::MoreErrors,
    );
    assert!(times[50] <= 7 && times[99] <= 12, "{times:?}");
    let stable = Behaviour {
        error_rate: 0.02,
        ..HEALTHY
    };
    let times = detection_times(
        stable,
        Behaviour {
            error_rate: 0.2,
            ..HEALTHY
        },
        0,
        Verdict::MoreErrors,
    );
    assert!(times[50] <= 10, "{times:?}");
}

#[test]
fn release_with_only_errors_is_rejected_despite_little_traffic() {
    let broken = Behaviour {
        error_rate: 1.0,
        ..HEALTHY
    };

    // The canary receives 12 and 15 requests in these steps.
    for step in [(10, 120), (50, 30)] {
        let thresholds = Thresholds::default();
        let behaviour = |_| [HEALTHY, broken];
        let rejection = release(&[step], 1, thresholds, &mut Random(1), behaviour);

        let (_, finding) = rejection.unwrap_or_else(|| panic!("{step:?} was accepted"));
        assert_eq!(finding.verdict, Verdict::MoreErrors);
        assert!(!finding.lacks_traffic());
    }
}

#[test]
fn five_times_slower_release_is_rejected_within_seconds() {
    for (median_ms, spread) in [(4.0, 0.0), (4.0, 0.15), (10.0, 0.15), (100.0, 0.5)] {
        let stable = Behaviour {
            median_ms,
            spread,
            ..HEALTHY
        };
        let times = detection_times(
            stable,
            Behaviour {
                median_ms: 5.0 * median_ms,
                ..stable
            },
            0,
            Verdict::Slower,
        );
        assert!(times[50] <= 8 && times[99] <= 12, "{times:?}");
    }
}

#[test]
fn release_with_a_slow_tail_is_rejected() {
    let times = detection_times(
        HEALTHY,
        Behaviour {
            slow_share: 0.25,
            ..HEALTHY
        },
        0,
        Verdict::Slower,
    );
    assert!(times[50] <= 15, "{times:?}");
}

#[test]
fn release_that_degrades_late_in_a_step_is_rejected() {
    let times = detection_times(
        HEALTHY,
        Behaviour {
            error_rate: 0.2,
            ..HEALTHY
        },
        900,
        Verdict::MoreErrors,
    );
    assert!(times[2] <= 16, "{times:?}");
    let times = detection_times(
        HEALTHY,
        Behaviour {
            median_ms: 50.0,
            ..HEALTHY
        },
        900,
        Verdict::Slower,
    );
    assert!(times[2] <= 16, "{times:?}");
}

#[test]
fn step_with_all_traffic_is_compared_with_the_baseline() {
    let run = |stable_rate, canary_rate| {
        let both = [stable_rate, canary_rate].map(|error_rate| Behaviour {
            error_rate,
            ..HEALTHY
        });
        release(
            &[(0, 10), (100, 30)],
            50,
            Thresholds::default(),
            &mut Random(1),
            |_| both,
        )
        .is_some()
    };
    assert!(run(0.0, 0.2));
    assert!(!run(0.2, 0.2));
}

/// Assesses traffic that is older than all intervals, so that none of it is left out.
fn assess(counts: &SplitCounts, thresholds: Option<&Thresholds>) -> Finding {
    StepAnalysis {
        recorded: *counts,
        boundaries: [*counts].into(),
    }
    .assess(counts, None, thresholds)
}

#[test]
fn verdict_needs_a_minimum_of_traffic_and_states_its_numbers() {
    let finding = |connections, failed_connections| {
        let stable = TrafficCounts {
            connections: 1_000,
            ..TrafficCounts::default()
        };
        let canary = TrafficCounts {
            connections,
            failed_connections,
            ..TrafficCounts::default()
        };
        assess(
            &SplitCounts { stable, canary },
            Some(&Thresholds::default()),
        )
    };
    let verdicts = [(2, 2), (19, 0), (20, 3), (20, 0), (20, 20)]
        .map(|(all, failed)| finding(all, failed).verdict);
    assert_eq!(verdicts[..3], [Verdict::Inconclusive; 3]);
    assert_eq!(
        verdicts[3..],
        [Verdict::Acceptable, Verdict::MoreFailedConnections]
    );
    assert_eq!(
        finding(40, 30).summary,
        "the canary failed 75.0% of 40 connections, the stable revision 0.0% of 1000"
    );
    assert_eq!(
        assess(&finding(40, 30).counts, None).verdict,
        Verdict::Inconclusive
    );
}

#[test]
fn acceptable_summary_mentions_a_value_above_its_limit() {
    let is_mentioned = |errors, ms| {
        let counts = |errors, ms| {
            let mut latency = LatencyHistogram::default();
            latency.0[LatencyHistogram::bucket(std::time::Duration::from_millis(ms))] = 100;
            TrafficCounts {
                requests: 100,
                errors,
                latency,
                ..TrafficCounts::default()
            }
        };
        let split = SplitCounts {
            stable: counts(0, 1),
            canary: counts(errors, ms),
        };
        let finding = assess(&split, Some(&Thresholds::default()));
        assert_eq!(finding.verdict, Verdict::Acceptable, "{}", finding.summary);
        finding
            .summary
            .ends_with("(above the limit, but not significantly)")
    };
    assert_eq!(
        [is_mentioned(0, 1), is_mentioned(2, 1), is_mentioned(0, 4)],
        [false, true, true]
    );
}

#[test]
fn extreme_counts_give_a_verdict_without_a_panic() {
    let values = [0, 50, u64::MAX / 2, u64::MAX];
    let random = &mut Random(1);
    let mut counts = || TrafficCounts {
        requests: random.pick(&values),
        errors: random.pick(&values),
        latency: LatencyHistogram(std::array::from_fn(|_| random.pick(&values))),
        connections: random.pick(&values),
        failed_connections: random.pick(&values),
        ..TrafficCounts::default()
    };
    for _ in 0..500 {
        let split = SplitCounts {
            stable: counts(),
            canary: counts(),
        };
        let mut analysis = StepAnalysis::default();
        analysis.record(&SplitCounts {
            stable: counts(),
            canary: counts(),
        });
        let summary = analysis
            .assess(&split, None, Some(&Thresholds::default()))
            .summary;
        assert!(summary.len() < 200 && !summary.contains("NaN"), "{summary}");
        let equal = SplitCounts {
            canary: split.stable,
            ..split
        };
        assert!(
            !assess(&equal, Some(&Thresholds::default()))
                .verdict
                .is_worse(),
            "{equal:?}"
        );
    }
}

#[test]
fn slow_release_is_not_acceptable_while_latency_cannot_be_compared() {
    let mut counts = SplitCounts::default();
    let mut random = Random(1);
    for _ in 0..MIN_LATENCY_REQUESTS - 1 {
        HEALTHY.serve(&mut counts.stable, &mut random);
        Behaviour {
            median_ms: 5_000.0,
            ..HEALTHY
        }
        .serve(&mut counts.canary, &mut random);
    }
    let finding = StepAnalysis::default().assess(&counts, None, Some(&Thresholds::default()));
    assert_eq!(
        finding.verdict,
        Verdict::Inconclusive,
        "{}",
        finding.summary
    );
}

/// Returns the verdict after 20 s, in each of which both revisions have the same counts again.
fn verdict_after_steady_traffic(stable: TrafficCounts, canary: TrafficCounts) -> Verdict {
    let thresholds = Thresholds {
        max_error_increase: 0.01,
        max_latency_ratio: 2.0,
    };
    let second = SplitCounts { stable, canary };
    let mut analysis = StepAnalysis::default();
    let mut total = SplitCounts::default();

    let mut verdict = Verdict::Inconclusive;
    for _ in 0..20 {
        analysis.record(&second);
        total.add(&second);
        verdict = analysis.assess(&total, None, Some(&thresholds)).verdict;
    }
    verdict
}

#[test]
fn ambiguous_outcomes_count_only_if_the_stable_revision_differs() {
    let requests = TrafficCounts {
        requests: 5,
        ..TrafficCounts::default()
    };
    let connections = TrafficCounts {
        connections: 5,
        ..TrafficCounts::default()
    };
    let not_found = TrafficCounts {
        client_errors: 5,
        ..requests
    };
    let unfinished = |counts: TrafficCounts| TrafficCounts {
        unfinished: 5,
        ..counts
    };

    for (good, bad) in [
        (requests, not_found),
        (requests, unfinished(requests)),
        (connections, unfinished(connections)),
    ] {
        assert_eq!(verdict_after_steady_traffic(good, bad), Verdict::MoreErrors);
        assert_eq!(verdict_after_steady_traffic(bad, bad), Verdict::Acceptable);
    }

    let failing = TrafficCounts {
        errors: 5,
        ..requests
    };
    assert!(!verdict_after_steady_traffic(failing, not_found).is_worse());
}
