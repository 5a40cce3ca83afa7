//! Liveness check: a leader is elected once faults stop.
//!
//! The check continues from a given state with equal clock rates, instant message delivery and no
//! missed deadlines.

use super::state::{Envelope, NodeState, State, index, node_id};
use super::{LeaseModel, STEP};
use peer_lease::Output;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use std::collections::{BTreeMap, VecDeque};

/// The time limit, in grant durations. The limit covers an existing grant, the wait after a restart
/// or after learning a newer voter set, and collisions between candidates.
const MAX_GRANT_DURATIONS: u32 = 5;

/// Returns true if a fault-free run from the state `from` elects a leader within the time limit.
pub fn elects_leader(model: &LeaseModel, from: &State) -> bool {
    let mut cluster = FaultFreeCluster::new(from);

    let grant_duration = model.scenario.timing.grant_duration;
    let steps_per_grant = grant_duration.as_micros().div_ceil(STEP.as_micros());
    for _ in 0..steps_per_grant * u128::from(MAX_GRANT_DURATIONS) {
        cluster.handle_deadlines();
        if cluster.has_leader() {
            return true;
        }
        cluster.advance_clocks();
    }
    false
}

/// The nodes of a state, connected by a network that delivers every new message at once.
struct FaultFreeCluster {
    nodes: Vec<NodeState>,
    in_flight: VecDeque<Envelope>,
}

impl FaultFreeCluster {
    /// Copies the nodes of `state`, and lets each of them see all members as alive.
    fn new(state: &State) -> Self {
        let mut cluster = Self {
            nodes: state
                .nodes
                .iter()
                .map(|node| NodeState::clone(node))
                .collect(),
            in_flight: VecDeque::new(),
        };

        let members: BTreeMap<NodeId, Liveness> = (0..state.nodes.len())
            .map(|node| (node_id(node), Liveness::Alive))
            .collect();
        for node in 0..state.nodes.len() {
            let node_state = &mut cluster.nodes[node];
            node_state.lease.set_members(&members, node_state.now);
            cluster.collect_messages(node);
        }

        cluster
    }

    /// Lets each node in turn handle its deadline if that is due. All messages are delivered before
    /// the next node's turn.
    fn handle_deadlines(&mut self) {
        for node in 0..self.nodes.len() {
            let node_state = &mut self.nodes[node];
            if node_state.is_deadline_due() {
                node_state.lease.handle_deadline(node_state.now);
                self.collect_messages(node);
            }
            self.deliver_messages();
        }
    }

    fn deliver_messages(&mut self) {
        while let Some(envelope) = self.in_flight.pop_front() {
            let receiver = &mut self.nodes[envelope.to];
            receiver
                .lease
                .handle(node_id(envelope.from), envelope.message, receiver.now);
            self.collect_messages(envelope.to);
        }
    }

    /// Moves the messages that `node` has sent into the network, and drops its other outputs.
    fn collect_messages(&mut self, node: usize) {
        while let Some(output) = self.nodes[node].lease.poll_output() {
            if let Output::Send { to, message } = output {
                self.in_flight
                    .push_back(Envelope::new(node, index(to), message));
            }
        }
    }

    fn has_leader(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| node.lease.held_term(node.now).is_some())
    }

    fn advance_clocks(&mut self) {
        for node in &mut self.nodes {
            node.now = node.now + STEP;
        }
    }
}
