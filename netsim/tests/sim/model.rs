//! Model checks of the lease protocol: exhaustive searches, and random walks for large scenarios.
//!
//! The bounds are those of `netsim model`.

use netsim::model_check::random_walk::run_walks;
use netsim::model_check::scenarios::{exhaustive, large};
use netsim::model_check::{SearchLimits, search};

fn check_scenario(name: &str) {
    let scenario = exhaustive().into_iter().find(|s| s.name == name).unwrap();
    let report = search(scenario, SearchLimits::default());
    println!("{report}");

    assert_eq!(report.violation, None);
    assert!(report.exhaustive);
    assert!(
        report.unreached.is_empty(),
        "the search never reached these states: {:?}",
        report.unreached
    );
    assert!(report.states > 10_000, "{} states", report.states);
}

#[test]
fn invariants_hold_for_all_election_orders() {
    check_scenario("elections");
}

#[test]
fn invariants_hold_for_all_renewal_orders() {
    check_scenario("renewals");
}

#[test]
fn invariants_hold_with_restart_at_any_point() {
    check_scenario("restarts");
}

#[test]
fn invariants_hold_when_voter_set_grows() {
    check_scenario("growth");
}

#[test]
fn invariants_hold_when_voter_is_removed() {
    check_scenario("removal");
}

#[test]
fn invariants_hold_when_voter_set_shrinks_to_leader() {
    check_scenario("shrinking");
}

#[test]
fn invariants_hold_when_voter_has_outdated_voter_set() {
    check_scenario("stale-voter-set");
}

#[test]
fn invariants_hold_in_random_walks() {
    let mut terms = 0;
    for scenario in large() {
        let report = run_walks(scenario, 10_000..10_200, None);
        println!("{report}");
        assert_eq!(report.violation, None);
        terms += report.terms;
    }
    assert!(terms > 200, "too few terms for a meaningful test: {terms}");
}
