//! The properties to check: invariants, and states that must be reachable.

use super::state::{State, node_id};
use super::{Scenario, World, liveness};
use crate::sim::hash::Hash as Digest;
use peer_model::ids::NodeId;
use stateright::Property;
use std::hash::{Hash, Hasher};

/// Property name: no two nodes hold the lease at the same time.
pub const TWO_HOLDERS: &str = "at most one leader (L1)";
/// Property name: each leader has a higher term than the previous one.
pub const TERMS: &str = "terms only increase (L2)";
/// Property name: the promise, voter set id and used round on a disk never decrease.
pub const BINDING: &str = "a voter's durable state never regresses (L4)";
/// Property name: the majorities of successive committed voter sets intersect.
pub const FOLLOWING: &str = "majorities of successive voter sets intersect (L6)";
/// Property name: at most one proposer can still get its voter set accepted.
pub const COMMITTING: &str = "at most one voter set can be committed at a time";
/// Property name: a leader is elected once faults stop.
pub const CALM: &str = "a leader is elected once faults stop (L5)";

/// Liveness is checked for one in this many states, because a check costs hundreds of transitions.
const CALM_EVERY: u64 = 512;

/// Returns the properties that apply to `scenario`.
pub fn all(scenario: &Scenario) -> Vec<Property<World>> {
    let mut all = vec![
        Property::always(TWO_HOLDERS, |_, state| keeps(state, "L1")),
        Property::always(TERMS, |_, state| keeps(state, "L2")),
        Property::always(BINDING, |_, state| keeps(state, "L4")),
        Property::always(FOLLOWING, |_, state| keeps(state, "L6")),
        Property::always(COMMITTING, |_, state: &State| proposers_that_can_win(state) <= 1),
        Property::always(CALM, |world: &World, state| !is_chosen(state) || liveness::finds_a_holder(world, state)),
        Property::sometimes("a leader is elected", |_, state: &State| state.holders.last().is_some()),
    ];
    if scenario.bounds.elections > 1 {
        all.push(Property::sometimes("a second leader is elected", |_, state: &State| second(state)));
    }
    if scenario.bounds.elections > 1 && scenario.bounds.restarts > 0 {
        all.push(Property::sometimes("a second leader is elected after a restart", |_, state: &State| {
            state.spent.held_before_a_restart && second(state)
        }));
    }
    if scenario.changes {
        all.push(Property::sometimes("a changed voter set is committed", |world: &World, state: &State| {
            state.electorates.differ_from(&world.scenario.first)
        }));
    }
    all
}

fn keeps(state: &State, law: &str) -> bool {
    state.breach.as_ref().is_none_or(|breach| breach.law != law)
}

fn second(state: &State) -> bool {
    state.spent.elections > 1 && state.nodes.iter().any(|peer| peer.held.is_some_and(|held| held.round > 1))
}

/// Counts the proposers that could still be accepted by a majority of their own voter set, based on
/// the voters' disks.
///
/// A majority of promises to one proposer must rule out all others, whichever voter set they use.
fn proposers_that_can_win(state: &State) -> usize {
    let can_win = |peer: &super::state::Peer| {
        let Some(ballot) = peer.lease.proposes() else { return false };
        let electorate = peer.lease.electorate();
        let accepts = |(n, voter): (usize, &std::sync::Arc<super::state::Peer>)| -> Option<NodeId> {
            let disk = &voter.disk;
            (disk.promised <= ballot && disk.electorate.id <= electorate.id).then(|| node_id(n))
        };
        let would: Vec<NodeId> = state.nodes.iter().enumerate().filter_map(accepts).collect();
        electorate.is_majority(&would)
    };
    state.nodes.iter().filter(|peer| can_win(peer)).count()
}

fn is_chosen(state: &State) -> bool {
    let mut hasher = Digest::default();
    state.hash(&mut hasher);
    hasher.finish().is_multiple_of(CALM_EVERY)
}
