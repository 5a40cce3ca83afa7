//! Checks that the model checker detects every known bug of the lease protocol when it is injected.
//!
//! This is a single test because an injected bug affects the whole process.

use netsim::model_check::injected_bugs::{OF_THE_LEASE, hunt};
use peer_model::injected_bugs::plant;

#[test]
fn every_planted_bug_of_the_lease_is_caught() {
    let mut missed = Vec::new();
    for (bug, scenario) in OF_THE_LEASE {
        plant(Some(*bug));
        match hunt(scenario) {
            Some((law, steps)) => println!("{}: {law}, {scenario}, {steps} steps", bug.name()),
            None => missed.push(bug.name()),
        }
    }
    plant(None);
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
