//! Model checks of the lease and the command log: exhaustive searches within bounds, and random
//! walks for large scenarios.
//!
//! The bounds are those of `netsim model`.

use netsim::model_check::random_walk::run_walks;
use netsim::model_check::scenarios::{exhaustive, large};
use netsim::model_check::{Report, SearchLimits, log, search};

fn check_scenario(name: &str) {
    let scenario = exhaustive().into_iter().find(|s| s.name == name).unwrap();
    let report = search(scenario, SearchLimits::default());

    assert_passed(&report);
    assert!(report.states > 10_000, "{} states", report.states);
}

fn check_log_scenario(name: &str) {
    let scenario = log::scenarios::named(name).unwrap();
    assert_passed(&log::search(scenario, SearchLimits::default()));
}

fn assert_passed(report: &Report) {
    println!("{report}");

    assert_eq!(report.violation, None);
    assert!(report.exhaustive);
    assert!(
        report.unreached.is_empty(),
        "the search never reached these states: {:?}",
        report.unreached
    );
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

#[test]
fn log_invariants_hold_when_leader_is_deposed() {
    check_log_scenario("log-failover");
}

#[test]
fn log_invariants_hold_across_three_terms() {
    check_log_scenario("log-three-terms");
}

#[test]
fn log_invariants_hold_with_conflicting_entries() {
    check_log_scenario("log-conflicting-entries");
}

#[test]
fn log_invariants_hold_when_restart_loses_writes() {
    check_log_scenario("log-restart");
}

#[test]
fn log_invariants_hold_when_client_retries() {
    check_log_scenario("log-retry");
}

#[test]
fn log_invariants_hold_with_snapshots() {
    check_log_scenario("log-snapshot");
}

#[test]
fn log_invariants_hold_when_voter_set_grows_and_shrinks() {
    check_log_scenario("log-grow-and-shrink");
}

#[test]
fn log_invariants_hold_when_new_voter_takes_over() {
    check_log_scenario("log-growth-failover");
}

#[test]
fn log_invariants_hold_when_sole_voter_retires() {
    check_log_scenario("log-sole-voter-handover");
}

#[test]
fn log_invariants_hold_when_leader_retires() {
    check_log_scenario("log-handover");
}

#[test]
fn log_invariants_hold_when_voter_change_is_reverted() {
    check_log_scenario("log-revert");
}

#[test]
fn log_invariants_hold_when_faults_are_combined() {
    for scenario in log::scenarios::long() {
        assert_passed(&log::search(scenario, SearchLimits::default()));
    }
}

#[test]
fn log_invariants_hold_in_random_walks() {
    for scenario in log::scenarios::walks() {
        let report = log::run_walks(scenario, 0..2_000, None);
        println!("{report}");

        assert_eq!(report.violation, None);
        assert!(report.terms > 2_000, "too few terms for a meaningful test");
    }
}
