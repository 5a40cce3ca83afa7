//! Liveness check: once faults stop, a new leader is elected and commits an entry.
//!
//! If the voters are fixed, any one of them may stay down. This shows that the checks of the log in
//! R1 and R10 never leave a majority without a candidate. The lease rules are in
//! `docs/internals/consensus.md`.

use super::Scenario;
use super::node::Node;
use super::transitions::State;

/// How often each node's timers fire. A node may first have to recover, learn a newer voter set and
/// learn a higher round.
const MAX_ROUNDS: usize = 8;

/// Returns true if a fault-free run from `state` commits an entry in a new term.
pub fn commits_entry(scenario: &Scenario, state: &State) -> bool {
    // The invariant that is already violated is the better report.
    if state.history.violation.is_some() {
        return true;
    }

    if scenario.changes_per_term > 0 {
        return commits_entry_without(scenario, state, None);
    }
    (0..scenario.voters).all(|down| commits_entry_without(scenario, state, Some(down)))
}

fn commits_entry_without(scenario: &Scenario, state: &State, down: Option<usize>) -> bool {
    let mut state = state.clone();
    let running: Vec<usize> = (0..scenario.nodes)
        .filter(|node| Some(*node) != down)
        .collect();

    for &node in &running {
        if state.nodes[node].is_stalled() {
            state.restart(scenario, node);
        }
        state.run(scenario, node, Node::expire_lease);
    }
    state.network.clear();

    // There is no gossip, so a candidate must get by with what the election makes it fetch.
    for _ in 0..MAX_ROUNDS {
        for &node in &running {
            state.run(scenario, node, Node::fire_lease_timer);
            state.run(scenario, node, Node::fire_log_timers);
            state.deliver_all(scenario, down);

            if state.nodes[node].log.is_leading() {
                return true;
            }
        }
    }
    false
}
