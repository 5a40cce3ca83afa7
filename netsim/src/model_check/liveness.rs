//! Liveness check: a leader is elected once faults stop.
//!
//! The check continues from a given state with equal clock rates, instant message delivery and no
//! missed deadlines.

use super::state::{Letter, Peer, State, index, node_id};
use super::{STEP, World};
use peer_lease::Output;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::collections::{BTreeMap, VecDeque};

/// The time limit, in grant durations. It covers an existing grant, the wait after a restart or
/// after learning a newer voter set, and collisions between candidates.
const LIVES: u32 = 5;

/// Returns true if a fault-free run from the state `from` elects a leader within the time limit.
pub fn finds_a_holder(world: &World, from: &State) -> bool {
    let mut nodes: Vec<Peer> = from.nodes.iter().map(|peer| Peer::clone(peer)).collect();
    let live: BTreeMap<NodeId, Liveness> = (0..nodes.len()).map(|n| (node_id(n), Liveness::Alive)).collect();
    let mut letters = VecDeque::new();
    for node in 0..nodes.len() {
        let now = nodes[node].now;
        nodes[node].lease.set_live(&live, now);
        take(&mut nodes, node, &mut letters);
    }
    let steps = world.scenario.timing.acceptor.as_micros().div_ceil(STEP.as_micros());
    for _ in 0..u32::try_from(steps).unwrap_or(u32::MAX).saturating_mul(LIVES) {
        for node in 0..nodes.len() {
            let now = nodes[node].now;
            if nodes[node].lease.deadline().is_some_and(|at| at <= now) {
                nodes[node].lease.handle_deadline(now);
                take(&mut nodes, node, &mut letters);
            }
            while let Some(Letter { from, to, message, .. }) = letters.pop_front() {
                let now = nodes[to].now;
                nodes[to].lease.handle(node_id(from), message, now);
                take(&mut nodes, to, &mut letters);
            }
        }
        if nodes.iter().any(|peer| peer.lease.held(peer.now).is_some()) {
            return true;
        }
        for peer in &mut nodes {
            peer.now = peer.now + STEP;
        }
    }
    false
}

fn take(nodes: &mut [Peer], node: usize, letters: &mut VecDeque<Letter>) {
    while let Some(output) = nodes[node].lease.poll_output() {
        if let Output::Send { to, message } = output {
            letters.push_back(Letter::new(node, index(to), message));
        }
    }
}
