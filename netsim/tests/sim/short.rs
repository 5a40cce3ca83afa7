//! One simulation of each fault profile, short enough for a build without optimization.

use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::run::{TraceLevel, run};

const SEED: u64 = 1;
const SIZE: RunSize = RunSize { nodes: 5, secs: 40 };

fn assert_no_violation(profile: Profile) {
    let plan = generate_plan(SEED, profile, SIZE);
    assert_eq!(plan.faults.is_empty(), profile == Profile::Calm);

    let outcome = run(&plan, TraceLevel::Off);

    let name = profile.name();
    let replay = format!("netsim replay {SEED} --profile {name} --secs {}", SIZE.secs);
    assert_eq!(outcome.violation, None, "{replay}");
    assert!(outcome.requests > 0, "no client was served: {replay}");
}

#[test]
fn invariants_hold_without_faults() {
    assert_no_violation(Profile::Calm);
}

#[test]
fn invariants_hold_with_one_fault_kind() {
    assert_no_violation(Profile::One);
}

#[test]
fn invariants_hold_with_several_fault_kinds() {
    assert_no_violation(Profile::Swarm);
}

#[test]
fn invariants_hold_with_all_fault_kinds() {
    assert_no_violation(Profile::Storm);
}

#[test]
fn invariants_hold_with_disk_rollbacks() {
    assert_no_violation(Profile::Rewind);
}
