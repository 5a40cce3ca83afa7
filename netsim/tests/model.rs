//! Model checks of the lease protocol: exhaustive searches, and random walks for large scenarios.
//!
//! A release build uses the same bounds as `netsim model`. A debug build uses smaller ones.

use netsim::model_check::scenarios::{brief, closed, open};
use netsim::model_check::random_walk::walk;
use netsim::model_check::{Reach, search};

fn holds(name: &str) {
    let scenarios = if cfg!(debug_assertions) { brief() } else { closed() };
    let scenario = scenarios.into_iter().find(|s| s.name == name).unwrap();
    let report = search(scenario, Reach::default());
    println!("{report}");
    assert_eq!(report.violation, None);
    assert!(report.exhaustive);
    assert!(report.never.is_empty(), "the search never reached these states: {:?}", report.never);
    assert!(report.states > 10_000, "{} states", report.states);
}

#[test]
fn every_order_of_elections_keeps_the_laws() {
    holds("elections");
}

#[test]
fn every_order_of_renewals_keeps_the_laws() {
    holds("renewals");
}

#[test]
fn a_restart_at_any_moment_keeps_the_laws() {
    holds("restarts");
}

#[test]
fn an_electorate_that_grows_keeps_the_laws() {
    holds("growth");
}

#[test]
fn an_electorate_whose_voters_are_replaced_keeps_the_laws() {
    holds("replacement");
}

#[test]
fn an_electorate_that_shrinks_to_its_holder_keeps_the_laws() {
    holds("shrinking");
}

#[test]
fn a_voter_left_behind_with_an_old_electorate_keeps_the_laws() {
    holds("left-behind");
}

#[test]
fn random_walks_keep_the_laws() {
    let mut reigns = 0;
    for scenario in open() {
        let walked = walk(scenario, 10_000..10_200, None);
        println!("{walked}");
        assert_eq!(walked.violation, None);
        reigns += walked.reigns;
    }
    assert!(reigns > 200, "too few terms for a meaningful test: {reigns}");
}
