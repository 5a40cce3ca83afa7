//! Checks that the model checker detects each injected bug of the lease protocol.

use super::scenarios::{brief, closed, of_rivals, open};
use super::random_walk::walk;
use super::{Reach, search};
use peer_model::injected_bugs::Bug;

/// The known bugs of the lease protocol, each with a scenario that detects it quickly.
///
/// The simulator also detects the first four. Most bugs that are not listed here are left to it.
pub const OF_THE_LEASE: &[(Bug, &str)] = &[
    (Bug::ForgottenPromise, "rivals"),
    (Bug::NoBootWait, "rivals"),
    (Bug::PastTheLease, "elections"),
    (Bug::AckBeforeFsync, "rivals"),
    (Bug::NoDriftMargin, "elections"),
    (Bug::PromiseWhileGranted, "renewals"),
    (Bug::OldElectorates, "left-behind"),
    (Bug::NoStepDown, "three"),
    (Bug::NoRestamp, "elections"),
    (Bug::ChangesOverlap, "growth"),
    (Bug::WithoutTheOldMajority, "replacement"),
];

/// Returns true if only the model checker is expected to detect `bug`. These bugs need an order of
/// events that random simulation is unlikely to produce.
pub fn is_the_model_checks(bug: Bug) -> bool {
    OF_THE_LEASE[4..].iter().any(|(other, _)| *other == bug)
}

/// Looks for a violation in the named scenario. Returns the invariant and the length of the trace.
///
/// Tries the reduced bounds first, then the full bounds, then random walks.
pub fn hunt(scenario: &str) -> Option<(&'static str, usize)> {
    let searched =
        brief().into_iter().chain(closed()).chain([of_rivals()]).filter(|s| s.name == scenario).find_map(|s| {
            let (law, story) = search(s, Reach::default()).violation?;
            Some((law, story.len()))
        });
    searched.or_else(|| {
        let scenario = open().into_iter().find(|s| s.name == scenario)?;
        let (_, law, story) = walk(scenario, 0..5_000, None).violation?;
        Some((law, story.len()))
    })
}
