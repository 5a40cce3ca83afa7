//! The model's actions and state transitions, and their formatting as a trace.

use super::state::{Envelope, NodeState, State, format_term, index, node_id};
use super::{LeaseModel, properties};
use crate::invariants::Violation;
use peer_lease::{DurableState, Output};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::wire::message::LeaseMessage;
use stateright::{Model, Property};
use std::collections::VecDeque;
use std::sync::Arc;

/// One transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Delivers a message. The message stays in the network and may be delivered again.
    Deliver {
        /// The message's position in `State::messages`.
        message_index: usize,
        /// Where the receiver crashes while it handles the message.
        crash_point: CrashPoint,
    },
    /// Lets a node handle a deadline that has passed.
    Wake {
        /// The node's index.
        node: usize,
        /// Where the node crashes while it handles the deadline.
        crash_point: CrashPoint,
    },
    /// Advances every clock.
    Tick {
        /// A bit mask of the nodes whose clock advances by two steps instead of one.
        fast: u32,
    },
    /// Crashes a node and starts it again from its disk.
    Restart {
        /// The node's index.
        node: usize,
    },
}

/// The index of the write before which a node crashes while it handles an event, or `None` for no
/// crash. That write is lost, together with all outputs that wait for it.
pub type CrashPoint = Option<u8>;

/// The maximum number of writes that one event causes.
const MAX_WRITES_PER_EVENT: u8 = 3;

impl Model for LeaseModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial(&self.scenario)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // States after a violation are not worth exploring.
        if state.violation.is_some() || self.is_timed_out() {
            return;
        }
        let bounds = self.scenario.bounds;
        let crash_point_count = if state.usage.restarts < bounds.restarts {
            MAX_WRITES_PER_EVENT
        } else {
            0
        };
        let crash_points = || std::iter::once(None).chain((0..crash_point_count).map(Some));
        for (node, node_state) in state.nodes.iter().enumerate() {
            let may_wake = node < bounds.candidates
                || node_state.lease.ballot().is_some()
                || node_state.lease.is_recovering();
            if may_wake
                && node_state
                    .lease
                    .deadline()
                    .is_some_and(|at| at <= node_state.now)
            {
                actions
                    .extend(crash_points().map(|crash_point| Action::Wake { node, crash_point }));
            }
            if crash_point_count > 0 {
                actions.push(Action::Restart { node });
            }
        }
        let is_distinct_tick = |fast: u32| {
            state
                .nodes
                .iter()
                .enumerate()
                .all(|(n, p)| fast >> n & 1 == 0 || p.depends_on_clock_rate())
        };
        let mask_count = if bounds.clock_drift {
            1 << state.nodes.len()
        } else {
            1
        };
        actions.extend(
            (0..mask_count)
                .filter(|fast| is_distinct_tick(*fast))
                .map(|fast| Action::Tick { fast }),
        );
        for message_index in 0..state.messages.len() {
            actions.extend(crash_points().map(|crash_point| Action::Deliver {
                message_index,
                crash_point,
            }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        match action {
            Action::Deliver {
                message_index,
                crash_point,
            } => {
                let envelope = &last.messages[message_index];
                self.apply_event(last, envelope.to, crash_point, Some(envelope))
            }
            Action::Wake { node, crash_point } => self.apply_event(last, node, crash_point, None),
            Action::Tick { fast } => {
                let mut next = last.clone();
                let mut unchanged = true;
                for (node, node_state) in next.nodes.iter_mut().enumerate() {
                    if let Some(advanced) = node_state.after_tick(fast >> node & 1 == 1) {
                        unchanged = false;
                        *node_state = Arc::new(advanced);
                    }
                }
                (!unchanged).then_some(next)
            }
            Action::Restart { node } => {
                let mut next = last.clone();
                self.restart(&mut next, node);
                Some(next)
            }
        }
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all(&self.scenario)
    }
}

impl LeaseModel {
    /// Delivers a message to `node`, or fires its deadline, and processes all outputs atomically.
    ///
    /// Messages that the node sends to itself are delivered after its writes. Returns `None` if the
    /// state does not change or would exceed the bounds.
    fn apply_event(
        &self,
        last: &State,
        node: usize,
        crash_point: CrashPoint,
        envelope: Option<&Envelope>,
    ) -> Option<State> {
        let mut node_state = NodeState::clone(&last.nodes[node]);
        match envelope {
            Some(Envelope { from, message, .. }) => {
                node_state
                    .lease
                    .handle(node_id(*from), message.clone(), node_state.now)
            }
            None => node_state.lease.handle_deadline(node_state.now),
        }
        let mut writes = 0;
        let mut violation = None;
        let mut crashed = false;
        let mut sent = Vec::new();
        let mut committed = Vec::new();
        let mut loopback = VecDeque::new();
        let mut elections = 0;
        loop {
            while let Some(output) = node_state.lease.poll_output() {
                match output {
                    Output::Persist(durable) => {
                        crashed |= crash_point == Some(writes);
                        writes += 1;
                        if !crashed {
                            violation =
                                violation.or_else(|| check_monotonic(&node_state.disk, &durable));
                            elections += u8::from(durable.round_used > node_state.disk.round_used);
                            node_state.disk = durable;
                        }
                    }
                    Output::Send { .. } if crashed && !is_injected(Bug::AckBeforeFsync) => {}
                    Output::Send { to, message } if index(to) == node => {
                        loopback.push_back(message)
                    }
                    Output::Send {
                        message: LeaseMessage::Rejected { .. } | LeaseMessage::StaleVoterSet { .. },
                        ..
                    } if !self.scenario.deliver_rejections => {}
                    Output::Send { to, message } => {
                        sent.push(Envelope::new(node, index(to), message))
                    }
                    Output::VoterSetCommitted(voter_set) => committed.push(voter_set),
                    Output::Acquired(_) | Output::Lost(_) => {}
                }
            }
            let Some(message) = loopback.pop_front().filter(|_| !crashed) else {
                break;
            };
            node_state
                .lease
                .handle(node_id(node), message, node_state.now);
        }
        // The event had too few writes to reach the crash point. `Action::Restart` covers that
        // case.
        if crash_point.is_some() != crashed {
            return None;
        }
        node_state.refresh_cache();
        let before = &last.nodes[node];
        // A retransmission changes nothing, because sent messages stay in the network.
        let only_retransmits = writes == 0
            && node_state.held_term == before.held_term
            && node_state.lease.ballot() == before.lease.ballot();
        let unchanged =
            node_state.is_equivalent(before) || (envelope.is_none() && only_retransmits);
        let mut next = last.clone();
        next.usage.elections += elections;
        record_violation(&mut next, violation);
        let before = last.nodes[node].disk.voter_set.id;
        if node_state.disk.voter_set.id != before {
            self.check_voter_set_id_unique(&mut next, &node_state);
        }
        next.nodes[node] = Arc::new(node_state);
        for voter_set in committed {
            let violation = Arc::make_mut(&mut next.voter_sets).check_committed(&voter_set);
            record_violation(&mut next, violation);
            // The store may replicate the committed voter set to any node at any time.
            if self.scenario.allow_reconfig {
                for to in (0..self.scenario.nodes).filter(|to| *to != node) {
                    let message = LeaseMessage::StaleVoterSet {
                        voter_set: voter_set.clone(),
                    };
                    sent.push(Envelope::new(node, to, message));
                }
            }
        }
        let deliver_rejections = self.scenario.deliver_rejections;
        next.drop_obsolete_messages(node, deliver_rejections);
        let mut has_new_message = false;
        for envelope in sent {
            if self.exceeds_bounds(&envelope) {
                return None;
            }
            if !next.is_obsolete(&envelope, deliver_rejections) {
                has_new_message |= next.add_message(envelope);
            }
        }
        if crashed {
            self.restart(&mut next, node);
        } else if unchanged && !has_new_message {
            return None;
        } else {
            check_new_leader(&mut next, last, node);
        }
        (next.usage.elections <= self.scenario.bounds.elections).then_some(next)
    }

    fn exceeds_bounds(&self, envelope: &Envelope) -> bool {
        matches!(envelope.message, LeaseMessage::Propose { seq, .. } if seq > self.scenario.bounds.proposals)
    }

    fn restart(&self, state: &mut State, node: usize) {
        let node_state = &state.nodes[node];
        state.usage.restarts += 1;
        state.usage.had_leader_before_restart |= state.leaders.last().is_some();
        let started = NodeState::start(
            &self.scenario,
            node,
            node_state.disk.clone(),
            state.usage.restarts,
            node_state.now,
        );
        state.nodes[node] = Arc::new(started);
    }

    /// Checks that every copy of a voter set id, on disk or in a message, has the same voters.
    fn check_voter_set_id_unique(&self, state: &mut State, node_state: &NodeState) {
        let stored = &node_state.disk.voter_set;
        let sent = state
            .messages
            .iter()
            .filter_map(|envelope| match &envelope.message {
                LeaseMessage::Prepare { voter_set, .. }
                | LeaseMessage::Propose { voter_set, .. }
                | LeaseMessage::StaleVoterSet { voter_set } => Some(voter_set),
                _ => None,
            });
        let known = state
            .nodes
            .iter()
            .map(|node_state| &node_state.disk.voter_set)
            .chain(sent);
        let mut others =
            known.filter(|other| other.id == stored.id && other.voters != stored.voters);
        let violation = others.next().map(|other| {
            Violation::new(
                "L6",
                format!("two voter sets share one id: {stored:?} and {other:?}"),
            )
        });
        record_violation(state, violation);
    }
}

/// Returns a violation if the promise, the voter set id or the used round decreases on disk.
fn check_monotonic(old: &DurableState, new: &DurableState) -> Option<Violation> {
    let is_monotonic = new.promised >= old.promised
        && new.voter_set.id >= old.voter_set.id
        && new.round_used >= old.round_used;
    (!is_monotonic).then(|| {
        Violation::new(
            "L4",
            format!("a voter's durable state regressed: {old:?}, then {new:?}"),
        )
    })
}

fn check_new_leader(next: &mut State, last: &State, node: usize) {
    let Some(held) = next.nodes[node].held_term else {
        return;
    };
    if last.nodes[node].held_term == Some(held) {
        return;
    }
    let others: Vec<_> = next
        .nodes
        .iter()
        .enumerate()
        .filter_map(|(n, node_state)| Some((n, node_state.held_term?)))
        .collect();
    let violation = next.leaders.check_acquired(node, held, others);
    record_violation(next, violation);
}

fn record_violation(state: &mut State, violation: Option<Violation>) {
    if state.violation.is_none() {
        state.violation = violation.map(Arc::new);
    }
}

/// Formats a path as a human-readable trace, with one line per transition.
pub fn format_trace(path: Vec<(State, Option<Action>)>) -> Vec<String> {
    let mut lines: Vec<String> = path
        .windows(2)
        .map(|pair| format_transition(&pair[0].0, pair[0].1, &pair[1].0))
        .collect();
    lines.extend(
        path.last()
            .and_then(|(state, _)| state.violation.as_ref())
            .map(|violation| violation.message.clone()),
    );
    lines
}

fn format_transition(before: &State, action: Option<Action>, after: &State) -> String {
    let describe_crash = |crash_point: CrashPoint| {
        crash_point.map_or(String::new(), |n| {
            format!(" and crashes before write {n} is durable")
        })
    };
    let (node, text) = match action {
        None => return String::new(),
        Some(Action::Deliver {
            message_index,
            crash_point,
        }) => {
            let envelope = &before.messages[message_index];
            (
                envelope.to,
                format!("{envelope}{}", describe_crash(crash_point)),
            )
        }
        Some(Action::Wake { node, crash_point }) => (
            node,
            format!("n{node} wakes{}", describe_crash(crash_point)),
        ),
        Some(Action::Tick { fast }) => return format_tick(before, fast, after),
        Some(Action::Restart { node }) => (node, format!("n{node} restarts")),
    };
    match (before.nodes[node].held_term, after.nodes[node].held_term) {
        (None, Some(held)) => format!("{text}: acquires the lease in term {}", format_term(held)),
        (Some(held), None) => format!("{text}: loses the lease of term {}", format_term(held)),
        _ => text,
    }
}

fn format_tick(before: &State, fast: u32, after: &State) -> String {
    let mut text = "clocks advance one step".to_owned();
    for (node, (old, new)) in before.nodes.iter().zip(&after.nodes).enumerate() {
        if fast >> node & 1 == 1 {
            text += &format!(", two for n{node}");
        }
        if let (Some(held), None) = (old.held_term, new.held_term) {
            text += &format!(" (n{node}'s lease of term {} expires)", format_term(held));
        }
    }
    text
}
