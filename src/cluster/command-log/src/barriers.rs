//! The leader's side of read barriers: Raft's ReadIndex (Ongaro's dissertation, 6.4).
//!
//! A node requests the committed position, so that it can wait until it has applied that far. The
//! leader first checks that it still leads, with one *round* of messages to the voters.
//!
//! Invariant: the leader responds to a request only after a majority of the voters has confirmed
//! its term in a round that started after the request arrived. One round runs at a time, and serves
//! all requests that arrived before it.

use crate::Leadership;
use crate::outbox::Outbox;
use crate::timer::Timer;
use peer_model::command_log::{LogMessage, LogPosition, Nonce};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// Maximum number of nodes that wait for the next round. Further nodes must resend.
const MAX_WAITING_NODES: usize = 4_096;

/// The barrier requests that have no response yet.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Barriers {
    /// The number of the latest round.
    latest_number: u64,
    /// The round that is running.
    round: Option<Round>,
    /// The latest request of each node for the next round. Its response also serves that node's
    /// earlier requests.
    waiting: BTreeMap<NodeId, Nonce>,
}

#[derive(Debug, Clone, Hash)]
struct Round {
    requests: BTreeMap<NodeId, Nonce>,
    /// The voters that have confirmed the leader's term in this round.
    confirmed: BTreeSet<NodeId>,
    resend: Timer,
}

impl Barriers {
    /// `rounds` is the number of rounds that this term has already used.
    pub fn new(rounds: u64) -> Self {
        Self {
            latest_number: rounds,
            round: None,
            waiting: BTreeMap::new(),
        }
    }

    pub fn rounds(&self) -> u64 {
        self.latest_number
    }

    /// Keeps a request for the next round. It replaces the sender's waiting request if it is a
    /// later one, or comes from another run of that agent.
    pub fn handle_request(&mut self, from: NodeId, nonce: Nonce) {
        let must_store = match self.waiting.get(&from) {
            Some(known) => known.run != nonce.run || known.sequence < nonce.sequence,
            None => self.waiting.len() < MAX_WAITING_NODES,
        };

        if must_store {
            self.waiting.insert(from, nonce);
        }
    }

    pub fn handle_confirmed(&mut self, voter: NodeId, number: u64) {
        if let Some(round) = &mut self.round
            && number == self.latest_number
        {
            round.confirmed.insert(voter);
        }
    }

    /// Finishes the round if it has a majority, and starts the next one if a request waits.
    /// `committed` must be an entry of the leader's own term.
    pub fn advance(
        &mut self,
        leadership: &Leadership,
        committed: LogPosition,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        // A deliberate bug, which only tests enable.
        if is_injected(Bug::UnconfirmedBarrier) {
            respond(&mem::take(&mut self.waiting), committed, outbox);
        }

        if let Some(round) = &self.round
            && leadership.voter_set.is_majority(&round.confirmed)
        {
            respond(&round.requests, committed, outbox);
            self.round = None;
        }

        if self.round.is_none() && !self.waiting.is_empty() {
            self.latest_number += 1;
            self.round = Some(Round {
                requests: mem::take(&mut self.waiting),
                confirmed: BTreeSet::new(),
                resend: Timer::resend(now),
            });
            self.send_round(leadership, outbox);
        }
    }

    /// Sends the current round to the voters that have not confirmed it.
    pub fn send_round(&self, leadership: &Leadership, outbox: &mut Outbox) {
        let Some(round) = &self.round else {
            return;
        };

        for &voter in leadership.voter_set.voters.difference(&round.confirmed) {
            let message = LogMessage::Confirm {
                term: leadership.term,
                round: self.latest_number,
            };
            outbox.send_now(voter, message);
        }
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        self.round.as_ref().map(|round| round.resend.at)
    }

    pub fn handle_deadline(&mut self, leadership: &Leadership, now: MonoTime, outbox: &mut Outbox) {
        if let Some(round) = &mut self.round
            && round.resend.is_due(now)
        {
            round.resend.back_off(now);
            self.send_round(leadership, outbox);
        }
    }
}

fn respond(requests: &BTreeMap<NodeId, Nonce>, committed: LogPosition, outbox: &mut Outbox) {
    for (&node, &nonce) in requests {
        outbox.send_now(node, LogMessage::BarrierResponse { nonce, committed });
    }
}
