//! One minute of `lab chaos` on real agents and engines.

use crate::support::{artifacts_dir, assert_nothing_left, fresh_seed, lab_dir, require_peer};
use netsim_lab::chaos::{ChaosConfig, run};
use std::time::Duration;

#[test]
fn invariants_hold_under_random_faults() {
    let config = ChaosConfig {
        dir: lab_dir(),
        peer: require_peer(),
        nodes: 5,
        duration: Duration::from_secs(60),
        seed: fresh_seed(),
        artifacts_dir: artifacts_dir("chaos"),
    };

    let outcome = run(&config).unwrap();
    assert_nothing_left(&config.dir);
    assert!(outcome.violations.is_empty(), "{:#?}", outcome.violations);
}
