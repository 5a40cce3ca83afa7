//! Checks that the model checker detects every known bug of the lease and the command log.
//!
//! This is a single test because an injected bug affects the whole process.

use netsim::model_check::injected_bugs::{LEASE_BUGS, LOG_BUGS, find_violation};
use peer_model::injected_bugs::inject;

#[test]
fn model_checker_detects_every_injected_bug() {
    let mut missed = Vec::new();
    for (bug, scenario) in LEASE_BUGS.iter().chain(LOG_BUGS) {
        inject(Some(*bug));
        match find_violation(scenario) {
            Some((invariant, steps)) => {
                println!("{}: {invariant}, {scenario}, {steps} steps", bug.name())
            }
            None => missed.push(bug.name()),
        }
    }

    inject(None);
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
