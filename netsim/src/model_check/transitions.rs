//! The model's actions and state transitions, and their formatting as a trace.

use super::state::{Envelope, NodeState, State, format_term, index, node_id};
use super::{LeaseModel, properties};
use crate::invariants::Violation;
use peer_lease::{DurableState, Output};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::voter_set::VoterSet;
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
        if state.violation.is_some() || self.timer.is_timed_out() {
            return;
        }

        let bounds = self.scenario.bounds;
        let may_restart = state.usage.restarts < bounds.restarts;

        for (node, node_state) in state.nodes.iter().enumerate() {
            if self.may_wake(node, node_state) {
                for crash_point in crash_points(may_restart) {
                    actions.push(Action::Wake { node, crash_point });
                }
            }
            if may_restart {
                actions.push(Action::Restart { node });
            }
        }

        // Without drift, the only mask is the one in which no clock is fast.
        let mask_count = if bounds.clock_drift {
            1 << state.nodes.len()
        } else {
            1
        };
        for fast in 0..mask_count {
            if is_distinct_tick(state, fast) {
                actions.push(Action::Tick { fast });
            }
        }

        for message_index in 0..state.messages.len() {
            for crash_point in crash_points(may_restart) {
                actions.push(Action::Deliver {
                    message_index,
                    crash_point,
                });
            }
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
            Action::Tick { fast } => tick(last, fast),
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

/// Returns the ways in which a node can handle an event: without a crash, and if `may_restart` is
/// true, with a crash before each write.
fn crash_points(may_restart: bool) -> impl Iterator<Item = CrashPoint> {
    let writes = if may_restart { MAX_WRITES_PER_EVENT } else { 0 };
    std::iter::once(None).chain((0..writes).map(Some))
}

/// Returns true if the mask of an [`Action::Tick`] contains `node`.
fn is_fast(mask: u32, node: usize) -> bool {
    (mask >> node) & 1 == 1
}

/// Returns false if a fast clock in `mask` makes no difference, so that another mask leads to the
/// same state.
fn is_distinct_tick(state: &State, mask: u32) -> bool {
    let mut nodes = state.nodes.iter().enumerate();
    nodes.all(|(node, node_state)| !is_fast(mask, node) || node_state.depends_on_clock_rate())
}

/// Advances all clocks. Returns `None` if that changes no node.
fn tick(last: &State, mask: u32) -> Option<State> {
    let mut next = last.clone();
    let mut has_changed = false;
    for (node, node_state) in next.nodes.iter_mut().enumerate() {
        if let Some(advanced) = node_state.after_tick(is_fast(mask, node)) {
            *node_state = Arc::new(advanced);
            has_changed = true;
        }
    }
    has_changed.then_some(next)
}

/// What a node did while it handled one event.
#[derive(Default)]
struct EventEffects {
    /// The number of writes, including those that a crash lost.
    writes: u8,
    /// True if the node reached its crash point.
    crashed: bool,
    /// The number of elections that the node started.
    elections: u8,
    /// The messages to other nodes.
    sent: Vec<Envelope>,
    /// The voter sets that the node committed.
    committed: Vec<VoterSet>,
    /// The first write that made the durable state regress.
    violation: Option<Violation>,
}

impl EventEffects {
    /// Replaces `disk` with `written`, unless the node has crashed or crashes before this write.
    fn persist(&mut self, disk: &mut DurableState, written: DurableState, crash_point: CrashPoint) {
        if crash_point == Some(self.writes) {
            self.crashed = true;
        }
        self.writes += 1;
        if self.crashed {
            return;
        }

        if self.violation.is_none() {
            self.violation = check_monotonic(disk, &written);
        }
        if written.round_used > disk.round_used {
            self.elections += 1;
        }
        *disk = written;
    }
}

impl LeaseModel {
    /// Returns true if `node` has a deadline to handle. A node that is not a candidate does so only
    /// while it has a ballot or is recovering, so that it never campaigns.
    fn may_wake(&self, node: usize, node_state: &NodeState) -> bool {
        let is_candidate = node < self.scenario.bounds.candidates;
        let is_busy = node_state.lease.ballot().is_some() || node_state.lease.is_recovering();
        (is_candidate || is_busy) && node_state.is_deadline_due()
    }

    /// Delivers a message to `node`, or fires its deadline, and processes all outputs atomically.
    ///
    /// Returns `None` if the state does not change or would exceed the bounds.
    fn apply_event(
        &self,
        last: &State,
        node: usize,
        crash_point: CrashPoint,
        envelope: Option<&Envelope>,
    ) -> Option<State> {
        let before = &last.nodes[node];
        let mut after = NodeState::clone(before);
        match envelope {
            Some(Envelope { from, message, .. }) => {
                after
                    .lease
                    .handle(node_id(*from), message.clone(), after.now);
            }
            None => after.lease.handle_deadline(after.now),
        }
        let mut effects = self.process_outputs(node, &mut after, crash_point);

        // The event had too few writes to reach the crash point. `Action::Restart` covers that
        // case.
        if crash_point.is_some() && !effects.crashed {
            return None;
        }

        // A retransmission changes nothing, because sent messages stay in the network.
        after.refresh_cache();
        let only_retransmits = envelope.is_none()
            && effects.writes == 0
            && after.held_term == before.held_term
            && after.lease.ballot() == before.lease.ballot();
        let is_node_unchanged = only_retransmits || after.is_equivalent(before);

        let mut next = last.clone();
        next.usage.elections += effects.elections;
        record_violation(&mut next, effects.violation);
        if after.disk.voter_set.id != before.disk.voter_set.id {
            record_violation(
                &mut next,
                check_voter_set_id_unique(last, &after.disk.voter_set),
            );
        }
        next.nodes[node] = Arc::new(after);

        for voter_set in &effects.committed {
            let violation = Arc::make_mut(&mut next.voter_sets).check_committed(voter_set);
            record_violation(&mut next, violation);
            effects
                .sent
                .extend(self.replicate_voter_set(node, voter_set));
        }

        if self.exceeds_bounds(&next, &effects.sent) {
            return None;
        }
        let has_new_message = self.update_network(&mut next, node, effects.sent);

        if effects.crashed {
            self.restart(&mut next, node);
        } else if is_node_unchanged && !has_new_message {
            return None;
        } else {
            check_new_leader(&mut next, last, node);
        }
        Some(next)
    }

    /// Executes the outputs of `node` until there are none left. Messages that the node sends to
    /// itself are delivered after its writes.
    fn process_outputs(
        &self,
        node: usize,
        node_state: &mut NodeState,
        crash_point: CrashPoint,
    ) -> EventEffects {
        let mut effects = EventEffects::default();
        let mut to_itself = VecDeque::new();

        loop {
            while let Some(output) = node_state.lease.poll_output() {
                match output {
                    Output::Persist(written) => {
                        effects.persist(&mut node_state.disk, written, crash_point);
                    }
                    // The message was waiting for the write that the crash lost.
                    Output::Send { .. } if effects.crashed && !is_injected(Bug::AckBeforeFsync) => {
                    }
                    Output::Send { to, message } => {
                        if index(to) == node {
                            to_itself.push_back(message);
                        } else if self.scenario.deliver_rejections || !is_rejection(&message) {
                            effects.sent.push(Envelope::new(node, index(to), message));
                        }
                    }
                    Output::VoterSetCommitted(voter_set) => effects.committed.push(voter_set),
                    Output::Acquired(_) | Output::Lost(_) => {}
                }
            }

            if effects.crashed {
                return effects;
            }
            let Some(message) = to_itself.pop_front() else {
                return effects;
            };
            node_state
                .lease
                .handle(node_id(node), message, node_state.now);
        }
    }

    /// Returns messages that stand in for the command log, which may bring a voter set that
    /// `leader` has committed to any node at any time.
    fn replicate_voter_set(&self, leader: usize, voter_set: &VoterSet) -> Vec<Envelope> {
        if !self.scenario.allow_reconfig {
            return Vec::new();
        }

        let message = LeaseMessage::StaleVoterSet {
            voter_set: voter_set.clone(),
        };
        (0..self.scenario.nodes)
            .filter(|to| *to != leader)
            .map(|to| Envelope::new(leader, to, message.clone()))
            .collect()
    }

    /// Returns true if `state` has too many elections, or `sent` has a proposal beyond the limit.
    fn exceeds_bounds(&self, state: &State, sent: &[Envelope]) -> bool {
        let bounds = self.scenario.bounds;
        if state.usage.elections > bounds.elections {
            return true;
        }

        sent.iter().any(|envelope| match envelope.message {
            LeaseMessage::Propose { seq, .. } => seq > bounds.proposals,
            _ => false,
        })
    }

    /// Adds the messages that `node` has sent, and drops those that its event made obsolete.
    /// Returns true if the network has gained a message.
    fn update_network(&self, state: &mut State, node: usize, sent: Vec<Envelope>) -> bool {
        let deliver_rejections = self.scenario.deliver_rejections;
        state.drop_obsolete_messages(node, deliver_rejections);

        let mut has_new_message = false;
        for envelope in sent {
            if !state.is_obsolete(&envelope, deliver_rejections) {
                has_new_message |= state.add_message(envelope);
            }
        }
        has_new_message
    }

    /// Starts `node` again from its disk.
    fn restart(&self, state: &mut State, node: usize) {
        state.usage.restarts += 1;
        state.usage.had_leader_before_restart |= state.leaders.last().is_some();

        let crashed = &state.nodes[node];
        let started = NodeState::start(
            &self.scenario,
            node,
            crashed.disk.clone(),
            state.usage.restarts,
            crashed.now,
        );
        state.nodes[node] = Arc::new(started);
    }
}

fn is_rejection(message: &LeaseMessage) -> bool {
    matches!(
        message,
        LeaseMessage::Rejected { .. } | LeaseMessage::StaleVoterSet { .. }
    )
}

/// Checks that every voter set with the id of `stored`, on a disk or in a message, has the same
/// voters.
fn check_voter_set_id_unique(state: &State, stored: &VoterSet) -> Option<Violation> {
    let on_disks = state.nodes.iter().map(|node| &node.disk.voter_set);
    let in_messages = state
        .messages
        .iter()
        .filter_map(|envelope| match &envelope.message {
            LeaseMessage::Prepare { voter_set, .. }
            | LeaseMessage::Propose { voter_set, .. }
            | LeaseMessage::StaleVoterSet { voter_set } => Some(voter_set),
            _ => None,
        });

    let other = on_disks
        .chain(in_messages)
        .find(|other| other.id == stored.id && other.voters != stored.voters)?;
    let text = format!("two voter sets share one id: {stored:?} and {other:?}");
    Some(Violation::new("L6", text))
}

/// Returns a violation if the promise, the voter set id or the used round decreases on disk.
fn check_monotonic(old: &DurableState, new: &DurableState) -> Option<Violation> {
    let is_monotonic = new.promised >= old.promised
        && new.voter_set.id >= old.voter_set.id
        && new.round_used >= old.round_used;
    if is_monotonic {
        return None;
    }

    let text = format!("a voter's durable state regressed: {old:?}, then {new:?}");
    Some(Violation::new("L4", text))
}

/// Checks L1 and L2 if `node` has acquired the lease between `last` and `next`.
fn check_new_leader(next: &mut State, last: &State, node: usize) {
    let Some(held) = next.nodes[node].held_term else {
        return;
    };
    if last.nodes[node].held_term == Some(held) {
        return;
    }

    let holders = next
        .nodes
        .iter()
        .enumerate()
        .filter_map(|(holder, node_state)| Some((holder, node_state.held_term?)));
    let violation = next.leaders.check_acquired(node, held, holders);
    record_violation(next, violation);
}

/// Stores `violation` in `state`, unless that already has one.
fn record_violation(state: &mut State, violation: Option<Violation>) {
    if state.violation.is_none() {
        state.violation = violation.map(Arc::new);
    }
}

/// Formats a path as a human-readable trace, with one line per transition. Each state in `path`
/// comes with the action that leads to the next state.
pub fn format_trace(path: Vec<(State, Option<Action>)>) -> Vec<String> {
    let mut lines = Vec::new();
    for ((before, action), (after, _)) in path.iter().zip(path.iter().skip(1)) {
        lines.push(format_transition(before, *action, after));
    }

    if let Some((last, _)) = path.last()
        && let Some(violation) = &last.violation
    {
        lines.push(violation.message.clone());
    }
    lines
}

fn format_crash(crash_point: CrashPoint) -> String {
    match crash_point {
        Some(write) => format!(" and crashes before write {write} is durable"),
        None => String::new(),
    }
}

fn format_transition(before: &State, action: Option<Action>, after: &State) -> String {
    let (node, text) = match action {
        None => return String::new(),
        Some(Action::Deliver {
            message_index,
            crash_point,
        }) => {
            let envelope = &before.messages[message_index];
            (
                envelope.to,
                format!("{envelope}{}", format_crash(crash_point)),
            )
        }
        Some(Action::Wake { node, crash_point }) => {
            (node, format!("n{node} wakes{}", format_crash(crash_point)))
        }
        Some(Action::Tick { fast }) => return format_tick(before, fast, after),
        Some(Action::Restart { node }) => (node, format!("n{node} restarts")),
    };

    match (before.nodes[node].held_term, after.nodes[node].held_term) {
        (None, Some(held)) => format!("{text}: acquires the lease in term {}", format_term(held)),
        (Some(held), None) => format!("{text}: loses the lease of term {}", format_term(held)),
        _ => text,
    }
}

fn format_tick(before: &State, mask: u32, after: &State) -> String {
    let mut text = "clocks advance one step".to_owned();
    for (node, (old, new)) in before.nodes.iter().zip(&after.nodes).enumerate() {
        if is_fast(mask, node) {
            text += &format!(", two for n{node}");
        }
        if let (Some(held), None) = (old.held_term, new.held_term) {
            text += &format!(" (n{node}'s lease of term {} expires)", format_term(held));
        }
    }
    text
}
