//! The properties to check: invariants, and states that must be reachable.

use super::state::{NodeState, State, node_id};
use super::{LeaseModel, Scenario, liveness};
use crate::hash::Hash as Digest;
use stateright::Property;
use std::hash::{Hash, Hasher};

/// Property name: no two nodes hold the lease at the same time.
pub const SINGLE_LEADER: &str = "at most one leader (L1)";
/// Property name: each leader has a higher term than the previous one.
pub const TERMS_INCREASE: &str = "terms only increase (L2)";
/// Property name: the promise, voter set id and used round on a disk never decrease.
pub const DURABLE_STATE_MONOTONIC: &str = "a voter's durable state never regresses (L4)";
/// Property name: the majorities of successive committed voter sets intersect.
pub const MAJORITIES_INTERSECT: &str = "majorities of successive voter sets intersect (L6)";
/// Property name: at most one proposer can still get its voter set accepted.
pub const SINGLE_VIABLE_PROPOSER: &str = "at most one voter set can be committed at a time";
/// Property name: a leader is elected once faults stop.
pub const LIVENESS: &str = "a leader is elected once faults stop (L5)";

/// Liveness is checked for one in this many states, because a check costs hundreds of transitions.
const LIVENESS_SAMPLE_INTERVAL: u64 = 512;

/// Returns the properties that apply to `scenario`.
pub fn all(scenario: &Scenario) -> Vec<Property<LeaseModel>> {
    let mut all = vec![
        Property::always(SINGLE_LEADER, |_, state| satisfies(state, "L1")),
        Property::always(TERMS_INCREASE, |_, state| satisfies(state, "L2")),
        Property::always(DURABLE_STATE_MONOTONIC, |_, state| satisfies(state, "L4")),
        Property::always(MAJORITIES_INTERSECT, |_, state| satisfies(state, "L6")),
        Property::always(SINGLE_VIABLE_PROPOSER, |_, state: &State| {
            proposers_that_can_win(state) <= 1
        }),
        Property::always(LIVENESS, |model: &LeaseModel, state| {
            !is_sampled(state) || liveness::elects_leader(model, state)
        }),
        Property::sometimes("a leader is elected", |_, state: &State| {
            state.leaders.last().is_some()
        }),
    ];

    if scenario.bounds.elections > 1 {
        all.push(Property::sometimes(
            "a second leader is elected",
            |_, state: &State| has_second_leader(state),
        ));
    }

    if scenario.bounds.elections > 1 && scenario.bounds.restarts > 0 {
        all.push(Property::sometimes(
            "a second leader is elected after a restart",
            |_, state: &State| state.usage.had_leader_before_restart && has_second_leader(state),
        ));
    }

    if scenario.allow_reconfig {
        all.push(Property::sometimes(
            "a changed voter set is committed",
            |model: &LeaseModel, state: &State| {
                state
                    .voter_sets
                    .voters_differ_from(&model.scenario.initial_voters)
            },
        ));
    }

    all
}

/// Returns true unless a transition on the path to `state` violated the invariant with this id.
fn satisfies(state: &State, invariant: &str) -> bool {
    state
        .violation
        .as_ref()
        .is_none_or(|violation| violation.invariant != invariant)
}

fn has_second_leader(state: &State) -> bool {
    let mut held_terms = state.nodes.iter().filter_map(|node| node.held_term);
    state.usage.elections > 1 && held_terms.any(|term| term.round > 1)
}

/// Counts the proposers that could still be accepted by a majority of their own voter set, based on
/// the voters' disks.
///
/// A majority of promises to one proposer must rule out all others, whichever voter set they use.
fn proposers_that_can_win(state: &State) -> usize {
    state
        .nodes
        .iter()
        .filter(|node| can_win(node, state))
        .count()
}

/// Returns true if `proposer` is proposing, and a majority of its voter set could still accept.
fn can_win(proposer: &NodeState, state: &State) -> bool {
    let Some(ballot) = proposer.lease.proposing_ballot() else {
        return false;
    };
    let voter_set = proposer.lease.voter_set();

    let mut could_accept = Vec::new();
    for (index, voter) in state.nodes.iter().enumerate() {
        if voter.disk.promised <= ballot && voter.disk.voter_set.id <= voter_set.id {
            could_accept.push(node_id(index));
        }
    }
    voter_set.is_majority(&could_accept)
}

/// Returns true if `state` is one of the states in which liveness is checked.
fn is_sampled(state: &State) -> bool {
    let mut hasher = Digest::default();
    state.hash(&mut hasher);
    hasher.finish().is_multiple_of(LIVENESS_SAMPLE_INTERVAL)
}
