//! Sweeps of generated plans. Each seed runs with every fault profile.

use crate::netsim;

/// The directory that receives the plan of each failed run.
const FAILED_PLANS: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../failed-plans");

/// Runs `netsim sweep` on all cores, and asserts that it passes.
fn sweep(options: &[&str]) {
    let jobs = std::thread::available_parallelism().unwrap().to_string();
    let mut args = vec!["sweep", "--profile=all", "--jobs", &jobs];
    args.extend(["--out", FAILED_PLANS]);
    args.extend(options);

    netsim(&args);
}

#[test]
fn invariants_hold_for_first_seeds() {
    sweep(&["--seeds=1..21"]);
}

mod long {
    use super::sweep;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn further_seeds_keep_invariants_and_reach_all_probes() {
        sweep(&["--seeds=21..201", "--probes"]);
    }

    /// A failure is a new finding, and the output has the command that repeats it.
    #[test]
    fn invariants_hold_for_fresh_seeds() {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let first = now.as_secs() * 1_000;

        sweep(&[&format!("--seeds={first}..{}", first + 20), "--secs=600"]);
    }
}
