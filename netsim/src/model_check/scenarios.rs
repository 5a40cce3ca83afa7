//! The scenarios for the model checker.

use super::state::node_id;
use super::{Bounds, STEP, Scenario};
use peer_lease::{Timing, Upkeep};
use peer_model::voter_set::{Electorate, ElectorateId};
use peer_model::node::Liveness::{self, Alive, Down};
use peer_model::record::Term;
use std::time::Duration;

/// Returns the shortest durations that are safe in the model.
///
/// The lease survives one step on the slowest clock, so it can be renewed. A grant on the fastest
/// clock outlasts the lease with no slack.
fn tight() -> Timing {
    Timing { acceptor: STEP * 3, holder: STEP * 2, renew: STEP }
}

/// Returns timeouts with which the leader acts on its membership view immediately.
fn hasty() -> Upkeep {
    Upkeep {
        replace_after: Duration::ZERO,
        replace_mute_after: STEP * 3,
        admit_after: Duration::ZERO,
        admit_first_after: Duration::ZERO,
    }
}

fn electorate(voters: impl IntoIterator<Item = usize>) -> Electorate {
    let id = ElectorateId { epoch: 0, term: Term::ZERO, version: 0 };
    Electorate { id, voters: voters.into_iter().map(node_id).collect() }
}

/// Returns views in which each node sees all others as down, so that no candidate waits for
/// another.
fn alone(nodes: usize) -> Vec<Vec<Liveness>> {
    (0..nodes).map(|me| (0..nodes).map(|other| if other == me { Alive } else { Down }).collect()).collect()
}

/// Returns views in which all nodes are alive, except for the given (observer, target) pairs.
fn lies(nodes: usize, down: &[(usize, usize)]) -> Vec<Vec<Liveness>> {
    let see = |me: usize| (0..nodes).map(move |other| if down.contains(&(me, other)) { Down } else { Alive }).collect();
    (0..nodes).map(see).collect()
}

/// The base bounds, which allow no elections, restarts or drift.
const NOTHING: Bounds = Bounds { fast: false, elections: 0, candidates: 2, proposals: 1, restarts: 0 };

fn fixed(name: &'static str, about: &'static str, voters: usize, bounds: Bounds) -> Scenario {
    Scenario {
        name,
        about,
        nodes: voters,
        first: electorate(0..voters),
        timing: tight(),
        upkeep: hasty(),
        changes: false,
        views: alone(voters),
        refusals: false,
        bounds,
    }
}

fn changing(
    name: &'static str,
    about: &'static str,
    voters: usize,
    views: Vec<Vec<Liveness>>,
    bounds: Bounds,
) -> Scenario {
    let nodes = views.len();
    Scenario { nodes, views, changes: true, ..fixed(name, about, voters, bounds) }
}

/// Returns the scenarios that are small enough to search exhaustively.
pub fn closed() -> Vec<Scenario> {
    vec![
        fixed(
            "elections",
            "three voters, all of which campaign",
            3,
            Bounds { fast: true, elections: 3, candidates: 3, ..NOTHING },
        ),
        fixed(
            "renewals",
            "three voters, two of which campaign and renew",
            3,
            Bounds { fast: true, elections: 2, proposals: 2, ..NOTHING },
        ),
        fixed(
            "restarts",
            "three voters, one of which campaigns; any of them may restart",
            3,
            Bounds { elections: 1, candidates: 1, restarts: 1, ..NOTHING },
        ),
        changing(
            "growth",
            "one voter; two more nodes are added one after the other",
            1,
            lies(3, &[]),
            Bounds { elections: 1, candidates: 1, proposals: 3, ..NOTHING },
        ),
        changing(
            "replacement",
            "three voters and a spare; the leader sees another voter as down and replaces it",
            3,
            lies(4, &[(0, 2), (1, 0), (2, 1), (3, 0)]),
            Bounds { elections: 1, candidates: 1, proposals: 2, ..NOTHING },
        ),
        changing(
            "shrinking",
            "three voters and no spare; the leader sees another voter as down and shrinks the set to itself",
            3,
            lies(3, &[(0, 1), (1, 2), (2, 0)]),
            Bounds { elections: 1, candidates: 1, proposals: 3, ..NOTHING },
        ),
        changing(
            "left-behind",
            "three voters and no spare; a voter that was removed as down campaigns with its outdated voter set",
            3,
            lies(3, &[(0, 1)]),
            Bounds { elections: 2, proposals: 2, ..NOTHING },
        ),
    ]
}

/// Returns a scenario with two candidates and a restart, for injected bugs that need both.
///
/// Without an injected bug, recovery messages make the state space too large to search
/// exhaustively.
pub fn of_rivals() -> Scenario {
    let bounds = Bounds { elections: 2, restarts: 1, ..NOTHING };
    fixed("rivals", "three voters, two of which campaign; any of them may restart", 3, bounds)
}

/// Returns the exhaustive scenarios with reduced bounds, which are fast enough for a debug build.
pub fn brief() -> Vec<Scenario> {
    let shorter = |mut scenario: Scenario| {
        let bounds = &mut scenario.bounds;
        match scenario.name {
            "elections" => *bounds = Bounds { elections: 2, candidates: 2, ..*bounds },
            "renewals" => bounds.candidates = 1,
            "left-behind" => bounds.elections = 1,
            _ => {}
        }
        scenario
    };
    closed().into_iter().map(shorter).collect()
}

/// Returns the scenarios that are too large to search exhaustively. They are used for time-limited
/// searches and random walks.
pub fn open() -> Vec<Scenario> {
    let wide = Bounds { fast: true, elections: 6, candidates: 5, proposals: 6, restarts: 3 };
    let refused = |scenario: Scenario| Scenario { refusals: true, ..scenario };
    vec![
        refused(fixed("five", "five voters", 5, wide)),
        refused(changing(
            "five-changing",
            "five voters and a spare; each leader sees another voter as down",
            5,
            lies(6, &[(0, 2), (1, 0), (2, 1), (3, 0), (4, 3), (5, 1)]),
            wide,
        )),
        refused(changing(
            "three-changing",
            "three voters and two spares; each leader sees another voter as down",
            3,
            lies(5, &[(0, 2), (1, 0), (2, 1), (3, 0), (4, 1)]),
            wide,
        )),
        refused(changing(
            "three-shrinking",
            "three voters and no spare; each leader sees another voter as down and shrinks the set to itself",
            3,
            lies(3, &[(0, 2), (1, 0), (2, 1)]),
            wide,
        )),
        refused(fixed("three", "three voters, with bounds that are too wide for an exhaustive search", 3, wide)),
    ]
}
