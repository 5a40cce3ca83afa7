//! Runs the regression plans in `seeds/`.
//!
//! A change to the core shifts the timing of a run, so a plan could pass only because it no longer
//! reaches its bug. Each plan therefore names a probe on the fixed path, or an injected bug that
//! makes the plan fail.

use netsim::sim::plan::Plan;
use netsim::sim::run::{TraceLevel, run};
use peer_model::injected_bugs::{Bug, inject_in_thread};
use std::path::{Path, PathBuf};

/// The number of seeds to try for each plan, starting with its own.
const SEEDS_PER_PLAN: u64 = 100;

#[test]
fn regression_plans_pass_and_reach_their_bugs() {
    let mut problems = Vec::new();
    for file in plan_files() {
        if let Some(problem) = find_problem(&file) {
            problems.push(format!("{}: {problem}", file.display()));
        }
    }

    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn plan_files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds");
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|file| file.extension().is_some_and(|ext| ext == "toml"))
        .collect();
    files.sort();

    assert!(!files.is_empty());
    files
}

/// Runs a plan with successive seeds until a run reaches the bug. Every run must pass.
fn find_problem(file: &Path) -> Option<String> {
    let plan = Plan::parse(&std::fs::read_to_string(file).unwrap()).unwrap();
    if plan.description.is_empty() || plan.invariant.is_empty() {
        return Some("the plan needs a `description` and an `invariant`".to_owned());
    }
    if plan.probe.is_empty() == plan.injected_bug.is_empty() {
        return Some("the plan needs either a `probe` or an `injected_bug`".to_owned());
    }

    for seed in plan.seed..plan.seed + SEEDS_PER_PLAN {
        let variant = Plan {
            seed,
            ..plan.clone()
        };

        let outcome = run(&variant, TraceLevel::Off);
        if let Some(violation) = outcome.violation {
            return Some(format!("the run with seed {seed} failed: {violation:?}"));
        }

        let reaches_bug = if plan.probe.is_empty() {
            fails_with_injected_bug(&variant)
        } else {
            outcome.coverage.0.contains_key(plan.probe.as_str())
        };
        if !reaches_bug {
            continue;
        }

        if seed != plan.seed {
            let name = file.display();
            println!("{name}: to speed up this test, store the seed {seed} in the plan");
        }
        return None;
    }

    Some("no seed reaches the bug; repair the plan, or replace it with a unit test".to_owned())
}

/// Returns whether the plan violates its invariant while its bug is injected.
fn fails_with_injected_bug(plan: &Plan) -> bool {
    let bug = Bug::ALL
        .iter()
        .find(|bug| bug.name() == plan.injected_bug)
        .unwrap_or_else(|| panic!("no bug is named {}", plan.injected_bug));

    inject_in_thread(Some(*bug));
    let outcome = run(plan, TraceLevel::Off);
    inject_in_thread(None);

    outcome
        .violation
        .is_some_and(|violation| violation.invariant == plan.invariant)
}
