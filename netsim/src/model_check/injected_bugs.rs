//! Checks that the model checker detects each injected bug of the lease and the command log.

use super::random_walk::run_walks;
use super::scenarios::{elections_with_restart, exhaustive, large, quick, replacement};
use super::{SearchLimits, log, search};
use peer_model::injected_bugs::{Bug, inject};

/// The known bugs of the lease protocol, each with a scenario that detects it quickly.
///
/// The order matters: the simulator also detects the first four, and [`needs_model_checker`]
/// selects the others. The simulator covers most bugs that are not listed here.
const LEASE_BUGS: &[(Bug, &str)] = &[
    (Bug::ForgottenPromise, "elections-with-restart"),
    (Bug::NoBootWait, "elections-with-restart"),
    (Bug::ActsAfterLeaseExpiry, "elections"),
    (Bug::AckBeforeFsync, "elections-with-restart"),
    (Bug::NoDriftMargin, "elections"),
    (Bug::PromiseWhileGranted, "renewals"),
    (Bug::AcceptsStaleVoterSet, "stale-voter-set"),
    (Bug::NoStepDown, "three-voters"),
    (Bug::ReusesVoterSetId, "elections"),
    (Bug::OverlappingVoterChanges, "growth"),
    (Bug::SingleStepVoterSwap, "replacement"),
];

/// The known bugs of the command log, each with a scenario whose search detects it.
const LOG_BUGS: &[(Bug, &str)] = &[
    (Bug::AppendIgnoresTerm, "log-failover"),
    (Bug::PrepareIgnoresLog, "log-failover"),
    (Bug::CommitsEarlierTerm, "log-conflicting-entries"),
    (Bug::VoterChangeBeforeCommit, "log-growth-failover"),
    (Bug::AppliesBeforeCommit, "log-failover"),
    (Bug::NoReplyTable, "log-retry"),
    (Bug::UnconfirmedBarrier, "log-failover"),
];

/// Returns true if only the model checker is expected to detect `bug`. These bugs need an order of
/// events that random simulation is unlikely to produce.
pub fn needs_model_checker(bug: Bug) -> bool {
    let mut bugs = LEASE_BUGS[4..].iter().chain(LOG_BUGS);
    bugs.any(|(other, _)| *other == bug)
}

/// Injects one bug after another into this process, and prints how each is detected. Returns true
/// if all are.
pub fn detect_all() -> bool {
    let mut are_all_detected = true;
    for (bug, scenario) in LEASE_BUGS.iter().chain(LOG_BUGS) {
        inject(Some(*bug));

        let name = bug.name();
        match find_violation(scenario) {
            Some((invariant, steps)) => println!("{name}: {invariant}, {scenario}, {steps} steps"),
            None => {
                println!("{name}: NOT DETECTED in {scenario}");
                are_all_detected = false;
            }
        }
    }

    inject(None);
    are_all_detected
}

/// Looks for a violation in the named scenario. Returns the invariant and the length of the trace.
///
/// For the lease, it tries the reduced bounds first, then the full bounds, then random walks.
fn find_violation(scenario: &str) -> Option<(&'static str, usize)> {
    if let Some(scenario) = log::scenarios::named(scenario) {
        let (invariant, trace) = log::search(scenario, SearchLimits::default()).violation?;
        return Some((invariant, trace.len()));
    }

    let searchable = quick()
        .into_iter()
        .chain(exhaustive())
        .chain([elections_with_restart(), replacement()]);
    for candidate in searchable.filter(|candidate| candidate.name == scenario) {
        let report = search(candidate, SearchLimits::default());
        if let Some((invariant, trace)) = report.violation {
            return Some((invariant, trace.len()));
        }
    }

    let large = large().into_iter().find(|large| large.name == scenario)?;
    let (_seed, invariant, trace) = run_walks(large, 0..5_000, None).violation?;
    Some((invariant, trace.len()))
}
