//! The model's actions and state transitions, and their formatting as a trace.

use super::state::{Letter, Peer, State, index, node_id, term};
use super::{World, properties};
use crate::invariants::Breach;
use peer_lease::{Durable, Output};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::wire::message::LeaseMessage;
use stateright::{Model, Property};
use std::collections::VecDeque;
use std::sync::Arc;

/// One transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Delivers a message. The message stays in the network and may be delivered again.
    Arrive {
        /// The message's position in `State::messages`.
        letter: usize,
        /// Where the receiver crashes while it handles the message.
        dies: Dies,
    },
    /// Lets a node handle a deadline that has passed.
    Wake {
        /// The node's index.
        node: usize,
        /// Where the node crashes while it handles the deadline.
        dies: Dies,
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
pub type Dies = Option<u8>;

/// The maximum number of writes that one event causes.
const MOST_WRITES: u8 = 3;

impl Model for World {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::first(&self.scenario)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // States after a violation are not worth exploring.
        if state.breach.is_some() || self.is_over() {
            return;
        }
        let bounds = self.scenario.bounds;
        let deaths = if state.spent.restarts < bounds.restarts { MOST_WRITES } else { 0 };
        let ends = || std::iter::once(None).chain((0..deaths).map(Some));
        for (node, peer) in state.nodes.iter().enumerate() {
            let may = node < bounds.candidates || peer.lease.ballot().is_some() || peer.lease.is_in_doubt();
            if may && peer.lease.deadline().is_some_and(|at| at <= peer.now) {
                actions.extend(ends().map(|dies| Action::Wake { node, dies }));
            }
            if deaths > 0 {
                actions.push(Action::Restart { node });
            }
        }
        let paced = |fast: u32| state.nodes.iter().enumerate().all(|(n, p)| fast >> n & 1 == 0 || p.has_a_pace());
        let paces = if bounds.fast { 1 << state.nodes.len() } else { 1 };
        actions.extend((0..paces).filter(|fast| paced(*fast)).map(|fast| Action::Tick { fast }));
        for letter in 0..state.letters.len() {
            actions.extend(ends().map(|dies| Action::Arrive { letter, dies }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        match action {
            Action::Arrive { letter, dies } => {
                let letter = &last.letters[letter];
                self.happen(last, letter.to, dies, Some(letter))
            }
            Action::Wake { node, dies } => self.happen(last, node, dies, None),
            Action::Tick { fast } => {
                let mut next = last.clone();
                let mut same = true;
                for (node, peer) in next.nodes.iter_mut().enumerate() {
                    if let Some(older) = peer.older(fast >> node & 1 == 1) {
                        same = false;
                        *peer = Arc::new(older);
                    }
                }
                (!same).then_some(next)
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

impl World {
    /// Delivers a message to `node`, or fires its deadline, and processes all outputs atomically.
    ///
    /// Messages that the node sends to itself are delivered after its writes. Returns `None` if the
    /// state does not change or would exceed the bounds.
    fn happen(&self, last: &State, node: usize, dies: Dies, letter: Option<&Letter>) -> Option<State> {
        let mut peer = Peer::clone(&last.nodes[node]);
        match letter {
            Some(Letter { from, message, .. }) => peer.lease.handle(node_id(*from), message.clone(), peer.now),
            None => peer.lease.handle_deadline(peer.now),
        }
        let mut writes = 0;
        let mut breach = None;
        let mut dead = false;
        let mut posted = Vec::new();
        let mut in_force = Vec::new();
        let mut to_itself = VecDeque::new();
        let mut elections = 0;
        loop {
            while let Some(output) = peer.lease.poll_output() {
                match output {
                    Output::Persist(durable) => {
                        dead |= dies == Some(writes);
                        writes += 1;
                        if !dead {
                            breach = breach.or_else(|| goes_back(&peer.disk, &durable));
                            elections += u8::from(durable.round_used > peer.disk.round_used);
                            peer.disk = durable;
                        }
                    }
                    Output::Send { .. } if dead && !is_planted(Bug::AckBeforeFsync) => {}
                    Output::Send { to, message } if index(to) == node => to_itself.push_back(message),
                    Output::Send { message: LeaseMessage::Held { .. } | LeaseMessage::Newer { .. }, .. }
                        if !self.scenario.refusals => {}
                    Output::Send { to, message } => posted.push(Letter::new(node, index(to), message)),
                    Output::Electorate(electorate) => in_force.push(electorate),
                    Output::Acquired(_) | Output::Lost(_) => {}
                }
            }
            let Some(message) = to_itself.pop_front().filter(|_| !dead) else { break };
            peer.lease.handle(node_id(node), message, peer.now);
        }
        // The event had too few writes to reach the crash point. `Action::Restart` covers that
        // case.
        if dies.is_some() != dead {
            return None;
        }
        peer.settle();
        let before = &last.nodes[node];
        // A retransmission changes nothing, because sent messages stay in the network.
        let goes_on = writes == 0 && peer.held == before.held && peer.lease.ballot() == before.lease.ballot();
        let same = peer.is_like(before) || (letter.is_none() && goes_on);
        let mut next = last.clone();
        next.spent.elections += elections;
        note(&mut next, breach);
        let before = last.nodes[node].disk.electorate.id;
        if peer.disk.electorate.id != before {
            self.check_stored(&mut next, &peer);
        }
        next.nodes[node] = Arc::new(peer);
        for electorate in in_force {
            let breach = Arc::make_mut(&mut next.electorates).comes_into_force(&electorate);
            note(&mut next, breach);
            // The store may replicate the committed voter set to any node at any time.
            if self.scenario.changes {
                for to in (0..self.scenario.nodes).filter(|to| *to != node) {
                    let message = LeaseMessage::Newer { electorate: electorate.clone() };
                    posted.push(Letter::new(node, to, message));
                }
            }
        }
        let refusals = self.scenario.refusals;
        next.forget_spent(node, refusals);
        let mut news = false;
        for letter in posted {
            if self.is_beyond(&letter) {
                return None;
            }
            if !next.is_spent(&letter, refusals) {
                news |= next.post(letter);
            }
        }
        if dead {
            self.restart(&mut next, node);
        } else if same && !news {
            return None;
        } else {
            begin_holding(&mut next, last, node);
        }
        (next.spent.elections <= self.scenario.bounds.elections).then_some(next)
    }

    fn is_beyond(&self, letter: &Letter) -> bool {
        matches!(letter.message, LeaseMessage::Propose { seq, .. } if seq > self.scenario.bounds.proposals)
    }

    fn restart(&self, state: &mut State, node: usize) {
        let peer = &state.nodes[node];
        state.spent.restarts += 1;
        state.spent.held_before_a_restart |= state.holders.last().is_some();
        let started = Peer::start(&self.scenario, node, peer.disk.clone(), state.spent.restarts, peer.now);
        state.nodes[node] = Arc::new(started);
    }

    /// Checks that every copy of a voter set id, on disk or in a message, has the same voters.
    fn check_stored(&self, state: &mut State, peer: &Peer) {
        let stored = &peer.disk.electorate;
        let sent = state.letters.iter().filter_map(|letter| match &letter.message {
            LeaseMessage::Prepare { electorate, .. }
            | LeaseMessage::Propose { electorate, .. }
            | LeaseMessage::Newer { electorate } => Some(electorate),
            _ => None,
        });
        let known = state.nodes.iter().map(|peer| &peer.disk.electorate).chain(sent);
        let mut others = known.filter(|other| other.id == stored.id && other.voters != stored.voters);
        let breach = others
            .next()
            .map(|other| Breach::of("L6", format!("two voter sets share one id: {stored:?} and {other:?}")));
        note(state, breach);
    }
}

/// Returns a violation if the promise, the voter set id or the used round decreases on disk.
fn goes_back(old: &Durable, new: &Durable) -> Option<Breach> {
    let grows =
        new.promised >= old.promised && new.electorate.id >= old.electorate.id && new.round_used >= old.round_used;
    (!grows).then(|| Breach::of("L4", format!("a voter's durable state regressed: {old:?}, then {new:?}")))
}

fn begin_holding(next: &mut State, last: &State, node: usize) {
    let Some(held) = next.nodes[node].held else { return };
    if last.nodes[node].held == Some(held) {
        return;
    }
    let others: Vec<_> = next.nodes.iter().enumerate().filter_map(|(n, peer)| Some((n, peer.held?))).collect();
    let breach = next.holders.begins(node, held, others);
    note(next, breach);
}

fn note(state: &mut State, breach: Option<Breach>) {
    if state.breach.is_none() {
        state.breach = breach.map(Arc::new);
    }
}

/// Formats a path as a human-readable trace, with one line per transition.
pub fn story(path: Vec<(State, Option<Action>)>) -> Vec<String> {
    let mut lines: Vec<String> = path.windows(2).map(|pair| line(&pair[0].0, pair[0].1, &pair[1].0)).collect();
    lines.extend(path.last().and_then(|(state, _)| state.breach.as_ref()).map(|breach| breach.text.clone()));
    lines
}

fn line(before: &State, action: Option<Action>, after: &State) -> String {
    let death = |dies: Dies| dies.map_or(String::new(), |n| format!(" and crashes before write {n} is durable"));
    let (node, text) = match action {
        None => return String::new(),
        Some(Action::Arrive { letter, dies }) => {
            let letter = &before.letters[letter];
            (letter.to, format!("{letter}{}", death(dies)))
        }
        Some(Action::Wake { node, dies }) => (node, format!("n{node} wakes{}", death(dies))),
        Some(Action::Tick { fast }) => return tick(before, fast, after),
        Some(Action::Restart { node }) => (node, format!("n{node} restarts")),
    };
    match (before.nodes[node].held, after.nodes[node].held) {
        (None, Some(held)) => format!("{text}: acquires the lease in term {}", term(held)),
        (Some(held), None) => format!("{text}: loses the lease of term {}", term(held)),
        _ => text,
    }
}

fn tick(before: &State, fast: u32, after: &State) -> String {
    let mut text = "clocks advance one step".to_owned();
    for (node, (old, new)) in before.nodes.iter().zip(&after.nodes).enumerate() {
        if fast >> node & 1 == 1 {
            text += &format!(", two for n{node}");
        }
        if let (Some(held), None) = (old.held, new.held) {
            text += &format!(" (n{node}'s lease of term {} expires)", term(held));
        }
    }
    text
}
