//! Simulator tests: a few seeds of each profile, determinism, and the regression plans in `seeds/`.

use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{Fault, Op, Plan, PlannedFault, PlannedOp};
use netsim::sim::run::{TraceLevel, run};
use netsim::sim::scale::cluster::BenchCluster;
use netsim::sim::trace::TimelineEvent;
use std::path::Path;

const SIZE: RunSize = RunSize { nodes: 5, secs: 60 };

/// Runs the seeds with this profile and asserts that none violates an invariant.
fn assert_no_violations(profile: Profile, seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let outcome = run(&generate_plan(seed, profile, SIZE), TraceLevel::Off);
        let replay = format!("netsim replay {seed} --profile {} --secs {}", profile.name(), SIZE.secs);
        assert_eq!(outcome.violation, None, "seed {seed}: {replay}");
        assert!(outcome.requests > 0 || outcome.events > 1_000, "seed {seed} did nothing");
    }
}

#[test]
fn invariants_hold_without_faults() {
    assert_no_violations(Profile::Calm, 1..9);
}

#[test]
fn invariants_hold_with_one_fault_kind() {
    assert_no_violations(Profile::One, 1..13);
}

#[test]
fn invariants_hold_with_several_fault_kinds() {
    assert_no_violations(Profile::Swarm, 1..13);
}

#[test]
fn invariants_hold_with_all_fault_kinds() {
    assert_no_violations(Profile::Storm, 1..13);
}

#[test]
fn invariants_hold_with_disk_rollbacks() {
    assert_no_violations(Profile::Rewind, 1..13);
}

#[test]
fn same_plan_produces_same_hash() {
    for profile in Profile::ALL {
        let plan = generate_plan(4, profile, SIZE);
        let (first, second) = (run(&plan, TraceLevel::Off), run(&plan, TraceLevel::Events));
        assert_eq!((first.hash, first.events, first.violation), (second.hash, second.events, second.violation));
    }
}

#[test]
fn plan_round_trips_through_toml() {
    for profile in Profile::ALL {
        let plan = generate_plan(7, profile, SIZE);
        assert_eq!(Plan::parse(&plan.to_toml().unwrap()).unwrap(), plan);
    }
}

#[test]
fn plan_with_unknown_key_is_rejected() {
    let text = generate_plan(7, Profile::Storm, SIZE).to_toml().unwrap();
    for table in ["[conditions]\n", "[[ops]]\n", "[ops.spec]\n", "[[faults]]\n"] {
        assert!(text.contains(table), "{table}");
        assert!(Plan::parse(&text.replace(table, &format!("{table}typo = 1\n"))).is_err(), "{table}");
    }
}

/// Until the voter set grows, the first node is the only voter. If that node failed permanently,
/// the cluster could not elect a leader.
#[test]
fn new_cluster_has_three_voters_within_one_second() {
    for seed in 1..21 {
        let secs = BenchCluster::time_to_three_voters(3, seed);
        println!("seed {seed}: {secs} s");
        assert!(secs <= 1.0, "seed {seed}: reaching three voters took {secs} s");
    }
}

/// The first node leads at the start, and the update gives it something to write.
#[test]
fn leader_that_cannot_make_progress_is_replaced() {
    const DAYS_MS: i64 = 3 * 24 * 60 * 60 * 1_000;
    let (node, duration_ms) = (0, 40_000);
    let jump = |offset_ms| Fault::LargeClockJump { node, offset_ms, duration_ms, replace_after_ms: 1_000 };
    let stuck_disk = Fault::DiskSlow { node, extra_ms: duration_ms, duration_ms };
    for fault in [jump(DAYS_MS), jump(-DAYS_MS), Fault::DiskFull { node, duration_ms }, stuck_disk] {
        let mut plan = generate_plan(1, Profile::Calm, SIZE);
        let op = Op::Availability { target: 4, to: "pause".to_owned() };
        plan.ops = vec![PlannedOp { at_ms: 16_000, node: 1, retry_after_ms: None, op }];
        plan.faults = vec![PlannedFault { at_ms: 15_000, fault: fault.clone() }];
        let outcome = run(&plan, TraceLevel::Events);
        assert_eq!(outcome.violation, None, "{fault:?}");
        let elections = outcome.trace.marks.iter().filter_map(|(at_us, event)| match event {
            TimelineEvent::Lease(leader, Some(_)) => Some((at_us / 1_000_000, *leader)),
            _ => None,
        });
        let elections: Vec<_> = elections.collect();
        assert!(matches!(elections[..], [(0, 0), (16..26, 1..)]), "{fault:?}: {elections:?}");
    }
}

/// Each file describes a fixed bug in `description`, and names the invariant that the bug violated
/// in `invariant`.
#[test]
fn regression_plans_violate_no_invariant() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    let mut files: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    for file in files.iter().filter(|f| f.extension().is_some_and(|e| e == "toml")) {
        let plan = Plan::parse(&std::fs::read_to_string(file).unwrap()).unwrap();
        assert!(!plan.invariant.is_empty(), "{}: the `invariant` key is missing", file.display());
        let outcome = run(&plan, TraceLevel::Off);
        assert_eq!(outcome.violation, None, "{}: {}", file.display(), plan.description);
    }
}
