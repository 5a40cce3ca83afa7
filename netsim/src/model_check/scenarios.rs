//! The scenarios for the model checker.

use super::state::node_id;
use super::{Bounds, STEP, Scenario};
use peer_lease::{ReconfigTimeouts, Timing};
use peer_model::nodes::Liveness;
use peer_model::nodes::Liveness::{Alive, Down};
use peer_model::record::Term;
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
use std::time::Duration;

/// Returns the shortest durations that are safe in the model.
///
/// The lease survives one step on the slowest clock, so it can be renewed. A grant on the fastest
/// clock outlasts the lease with no slack.
fn minimal_timing() -> Timing {
    Timing {
        grant_duration: STEP * 3,
        lease_duration: STEP * 2,
        renew_interval: STEP,
    }
}

/// Returns timeouts with which the leader acts on its membership view immediately.
fn immediate_reconfig() -> ReconfigTimeouts {
    ReconfigTimeouts {
        replace_after: Duration::ZERO,
        replace_unresponsive_after: STEP * 3,
        admit_after: Duration::ZERO,
        bootstrap_admit_after: Duration::ZERO,
    }
}

pub(super) fn initial_voter_set(voters: impl IntoIterator<Item = usize>) -> VoterSet {
    let id = VoterSetId {
        epoch: Epoch::FIRST,
        term: Term::ZERO,
        version: 0,
    };
    VoterSet {
        id,
        voters: voters.into_iter().map(node_id).collect(),
    }
}

/// Returns views in which each node sees all others as down, so that no candidate waits for
/// another.
fn all_others_down(nodes: usize) -> Vec<Vec<Liveness>> {
    let mut views = vec![vec![Down; nodes]; nodes];
    for (observer, view) in views.iter_mut().enumerate() {
        view[observer] = Alive;
    }
    views
}

/// Returns views in which all nodes are alive, except for the given (observer, target) pairs.
pub(super) fn views_with_down(nodes: usize, down: &[(usize, usize)]) -> Vec<Vec<Liveness>> {
    let mut views = vec![vec![Alive; nodes]; nodes];
    for &(observer, target) in down {
        views[observer][target] = Down;
    }
    views
}

/// The base bounds, which allow no elections, restarts or drift.
const BASE_BOUNDS: Bounds = Bounds {
    clock_drift: false,
    elections: 0,
    candidates: 2,
    proposals: 1,
    restarts: 0,
};

/// Returns a scenario in which all nodes are voters, and the voter set never changes.
fn with_fixed_voters(
    name: &'static str,
    description: &'static str,
    voters: usize,
    bounds: Bounds,
) -> Scenario {
    Scenario {
        name,
        description,
        nodes: voters,
        initial_voters: initial_voter_set(0..voters),
        timing: minimal_timing(),
        reconfig_timeouts: immediate_reconfig(),
        allow_reconfig: false,
        views: all_others_down(voters),
        down_nodes_are_removed: false,
        deliver_rejections: false,
        bounds,
    }
}

/// Returns a scenario in which the leader may change the voter set. There is one node for each of
/// `views`, and the first `voters` nodes start as voters.
fn with_reconfig(
    name: &'static str,
    description: &'static str,
    voters: usize,
    views: Vec<Vec<Liveness>>,
    bounds: Bounds,
) -> Scenario {
    let nodes = views.len();
    Scenario {
        nodes,
        views,
        allow_reconfig: true,
        ..with_fixed_voters(name, description, voters, bounds)
    }
}

/// Returns a scenario with three voters and no spare. Each node has received the removal of the
/// nodes that `removed` lists for it, as (observer, target) pairs.
fn with_removals(
    name: &'static str,
    description: &'static str,
    removed: &[(usize, usize)],
    bounds: Bounds,
) -> Scenario {
    Scenario {
        down_nodes_are_removed: true,
        ..with_reconfig(name, description, 3, views_with_down(3, removed), bounds)
    }
}

/// Returns the scenarios that are small enough to search exhaustively.
pub fn exhaustive() -> Vec<Scenario> {
    vec![
        with_fixed_voters(
            "elections",
            "three voters, all of which campaign",
            3,
            Bounds {
                clock_drift: true,
                elections: 3,
                candidates: 3,
                ..BASE_BOUNDS
            },
        ),
        with_fixed_voters(
            "renewals",
            "three voters, two of which campaign and renew",
            3,
            Bounds {
                clock_drift: true,
                elections: 2,
                proposals: 2,
                ..BASE_BOUNDS
            },
        ),
        with_fixed_voters(
            "restarts",
            "three voters, one of which campaigns; any of them may restart",
            3,
            Bounds {
                elections: 1,
                candidates: 1,
                restarts: 1,
                ..BASE_BOUNDS
            },
        ),
        with_reconfig(
            "growth",
            "one voter; two more nodes are added one after the other",
            1,
            views_with_down(3, &[]),
            Bounds {
                elections: 1,
                candidates: 1,
                proposals: 3,
                ..BASE_BOUNDS
            },
        ),
        Scenario {
            name: "removal",
            description: "three voters and a spare; the leader sees another voter as removed and \
                          drops it",
            down_nodes_are_removed: true,
            ..replacement()
        },
        with_removals(
            "shrinking",
            "three voters and no spare; the leader sees another voter as removed and shrinks the \
             set to itself",
            &[(0, 1), (1, 2), (2, 0)],
            Bounds {
                elections: 1,
                candidates: 1,
                proposals: 3,
                ..BASE_BOUNDS
            },
        ),
        with_removals(
            "stale-voter-set",
            "three voters and no spare; a voter that was removed campaigns with its outdated voter \
             set",
            &[(0, 1)],
            Bounds {
                elections: 2,
                proposals: 2,
                ..BASE_BOUNDS
            },
        ),
    ]
}

/// Returns a scenario in which the leader proposes to add a spare in place of a failed voter.
///
/// Committing that change needs a third proposal, which is beyond these bounds. The scenario is
/// therefore used only for injected bugs. Random walks cover complete replacements.
pub fn replacement() -> Scenario {
    with_reconfig(
        "replacement",
        "three voters and a spare; the leader sees another voter as down and proposes to replace \
         it",
        3,
        views_with_down(4, &[(0, 2), (1, 0), (2, 1), (3, 0)]),
        Bounds {
            elections: 1,
            candidates: 1,
            proposals: 2,
            ..BASE_BOUNDS
        },
    )
}

/// Returns a scenario with two candidates and a restart, for injected bugs that need both.
///
/// Without an injected bug, recovery messages make the state space too large to search
/// exhaustively.
pub fn elections_with_restart() -> Scenario {
    let bounds = Bounds {
        elections: 2,
        restarts: 1,
        ..BASE_BOUNDS
    };
    with_fixed_voters(
        "elections-with-restart",
        "three voters, two of which campaign; any of them may restart",
        3,
        bounds,
    )
}

/// Returns the exhaustive scenarios with reduced bounds, which are faster to search.
pub fn quick() -> Vec<Scenario> {
    let mut scenarios = exhaustive();
    for scenario in &mut scenarios {
        let bounds = &mut scenario.bounds;
        match scenario.name {
            "elections" => {
                bounds.elections = 2;
                bounds.candidates = 2;
            }
            "renewals" => bounds.candidates = 1,
            "stale-voter-set" => bounds.elections = 1,
            _ => {}
        }
    }
    scenarios
}

/// Returns the scenario with this name and its full bounds, or no scenario if the name is unknown.
pub(super) fn named(name: &str) -> Vec<Scenario> {
    exhaustive()
        .into_iter()
        .chain([elections_with_restart(), replacement()])
        .chain(large())
        .filter(|scenario| scenario.name == name)
        .collect()
}

/// Returns the scenarios that are too large to search exhaustively. They are used for time-limited
/// searches and random walks.
pub fn large() -> Vec<Scenario> {
    let wide = Bounds {
        clock_drift: true,
        elections: 6,
        candidates: 5,
        proposals: 6,
        restarts: 3,
    };

    let mut scenarios = vec![
        with_fixed_voters("five-voters", "five voters", 5, wide),
        with_reconfig(
            "five-voters-replacement",
            "five voters and a spare; each leader sees another voter as down",
            5,
            views_with_down(6, &[(0, 2), (1, 0), (2, 1), (3, 0), (4, 3), (5, 1)]),
            wide,
        ),
        with_reconfig(
            "three-voters-replacement",
            "three voters and two spares; each leader sees another voter as down",
            3,
            views_with_down(5, &[(0, 2), (1, 0), (2, 1), (3, 0), (4, 1)]),
            wide,
        ),
        with_removals(
            "three-voters-shrinking",
            "three voters and no spare; each leader sees another voter as removed and shrinks the \
             set to itself",
            &[(0, 2), (1, 0), (2, 1)],
            wide,
        ),
        with_fixed_voters(
            "three-voters",
            "three voters, with bounds that are too wide for an exhaustive search",
            3,
            wide,
        ),
    ];

    for scenario in &mut scenarios {
        scenario.deliver_rejections = true;
    }
    scenarios
}
