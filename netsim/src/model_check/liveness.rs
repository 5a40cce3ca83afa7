//! Liveness check: a leader is elected once faults stop.
//!
//! The check continues from a given state with equal clock rates, instant message delivery and no
//! missed deadlines.

use super::state::{Envelope, NodeState, State, index, node_id};
use super::{LeaseModel, STEP};
use peer_lease::Output;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::collections::{BTreeMap, VecDeque};

/// The time limit, in grant durations. The limit covers an existing grant, the wait after a restart
/// or after learning a newer voter set, and collisions between candidates.
const MAX_GRANT_DURATIONS: u32 = 5;

/// Returns true if a fault-free run from the state `from` elects a leader within the time limit.
pub fn elects_leader(model: &LeaseModel, from: &State) -> bool {
    let mut nodes: Vec<NodeState> = from
        .nodes
        .iter()
        .map(|node_state| NodeState::clone(node_state))
        .collect();
    let members: BTreeMap<NodeId, Liveness> = (0..nodes.len())
        .map(|n| (node_id(n), Liveness::Alive))
        .collect();
    let mut messages = VecDeque::new();
    for node in 0..nodes.len() {
        let now = nodes[node].now;
        nodes[node].lease.set_members(&members, now);
        collect_messages(&mut nodes, node, &mut messages);
    }
    let steps = model
        .scenario
        .timing
        .grant_duration
        .as_micros()
        .div_ceil(STEP.as_micros());
    for _ in 0..u32::try_from(steps)
        .unwrap_or(u32::MAX)
        .saturating_mul(MAX_GRANT_DURATIONS)
    {
        for node in 0..nodes.len() {
            let now = nodes[node].now;
            if nodes[node].lease.deadline().is_some_and(|at| at <= now) {
                nodes[node].lease.handle_deadline(now);
                collect_messages(&mut nodes, node, &mut messages);
            }
            while let Some(Envelope {
                from, to, message, ..
            }) = messages.pop_front()
            {
                let now = nodes[to].now;
                nodes[to].lease.handle(node_id(from), message, now);
                collect_messages(&mut nodes, to, &mut messages);
            }
        }
        if nodes
            .iter()
            .any(|node_state| node_state.lease.held_term(node_state.now).is_some())
        {
            return true;
        }
        for node_state in &mut nodes {
            node_state.now = node_state.now + STEP;
        }
    }
    false
}

fn collect_messages(nodes: &mut [NodeState], node: usize, messages: &mut VecDeque<Envelope>) {
    while let Some(output) = nodes[node].lease.poll_output() {
        if let Output::Send { to, message } = output {
            messages.push_back(Envelope::new(node, index(to), message));
        }
    }
}
