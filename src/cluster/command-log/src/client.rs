//! The barriers and commands that this node has started (Ongaro's Raft dissertation, 6.2 to 6.4).
//!
//! The caller identifies each request by a *token*. A barrier's *nonce* consists of an id of this
//! run of the agent and a sequence number, so that a late response cannot serve a newer barrier.
//!
//! Invariant: a request finishes only because of the entries that this node has applied. The
//! outcome of a command always comes from the local table of replies.

use crate::outbox::Outbox;
use crate::replies::last_forgotten;
use crate::storage::Storage;
use crate::timer::Timer;
use crate::{Outcome, Output};
use peer_model::command_log::{LeaderTerm, LogMessage, LogPosition, Nonce};
use peer_model::ids::{CommandId, NodeId};
use peer_model::time::{MonoTime, earlier_deadline};
use std::collections::BTreeMap;

/// The destination of requests. They are sent again when it changes, because a node drops the
/// requests that arrive before its election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Route {
    pub leader: NodeId,
    /// The latest term in which this node has followed or led.
    pub term: LeaderTerm,
}

/// The unfinished requests, by token.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Client {
    route: Option<Route>,
    /// The nonce of the latest barrier.
    nonce: Nonce,
    barriers: BTreeMap<u64, Barrier>,
    /// One resend serves all barriers.
    barrier_resend: Timer,
    commands: BTreeMap<u64, Submission>,
    /// The applied position up to which the commands' replies have been searched.
    searched: LogPosition,
}

#[derive(Debug, Clone, Hash)]
struct Barrier {
    /// A response with this or a later sequence number serves the barrier.
    sequence: u64,
    /// The position that this node must apply, once the leader has responded.
    target: Option<LogPosition>,
}

/// A command that waits for its outcome.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Submission {
    id: CommandId,
    /// No entry up to this index decides the command.
    since: u64,
    command: Vec<u8>,
    resend: Timer,
}

impl Submission {
    pub fn new(id: CommandId, since: u64, command: Vec<u8>, now: MonoTime) -> Self {
        Self {
            id,
            since,
            command,
            resend: Timer::resend(now),
        }
    }

    fn send(&self, route: Option<Route>, outbox: &mut Outbox) {
        let Some(route) = route else {
            return;
        };

        let message = LogMessage::Submit {
            id: self.id,
            since: self.since,
            command: self.command.clone(),
        };
        outbox.send_now(route.leader, message);
    }

    /// Returns the outcome, if the applied entries after the index `searched` determine it.
    fn outcome(&self, searched: u64, storage: &Storage) -> Option<Outcome> {
        if let Some(stored) = storage.replies().find_after(self.id, searched) {
            return Some(Outcome::Decided {
                index: stored.index,
                reply: stored.decision.reply.clone(),
            });
        }

        // An entry whose reply is no longer kept may have decided the command.
        if self.since < last_forgotten(storage.applied().index) {
            return Some(Outcome::Forgotten);
        }
        None
    }
}

impl Client {
    /// `run` identifies this run of the agent in its nonces.
    pub fn new(run: u64, applied: LogPosition) -> Self {
        Self {
            route: None,
            nonce: Nonce { run, sequence: 0 },
            barriers: BTreeMap::new(),
            barrier_resend: Timer::at(MonoTime::default()),
            commands: BTreeMap::new(),
            searched: applied,
        }
    }

    pub fn set_route(&mut self, route: Option<Route>, now: MonoTime, outbox: &mut Outbox) {
        if route == self.route {
            return;
        }
        self.route = route;

        self.barrier_resend = Timer::resend(now);
        self.send_barrier(outbox);
        for submission in self.commands.values_mut() {
            submission.resend = Timer::resend(now);
            submission.send(route, outbox);
        }
    }

    pub fn barrier(&mut self, token: u64, now: MonoTime, outbox: &mut Outbox) {
        self.nonce.sequence += 1;
        let barrier = Barrier {
            sequence: self.nonce.sequence,
            target: None,
        };
        self.barriers.insert(token, barrier);

        self.barrier_resend = Timer::resend(now);
        self.send_barrier(outbox);
    }

    fn send_barrier(&self, outbox: &mut Outbox) {
        if let Some(route) = self.route
            && !self.barriers.is_empty()
        {
            outbox.send_now(route.leader, LogMessage::BarrierRequest(self.nonce));
        }
    }

    pub fn handle_barrier_response(&mut self, nonce: Nonce, committed: LogPosition) {
        if nonce.run != self.nonce.run || nonce.sequence > self.nonce.sequence {
            return;
        }

        for barrier in self.barriers.values_mut() {
            if barrier.sequence <= nonce.sequence {
                // Every response is sufficient, so the lowest position is too.
                let target = barrier.target.unwrap_or(committed);
                barrier.target = Some(target.min(committed));
            }
        }
    }

    pub fn submit(
        &mut self,
        token: u64,
        submission: Submission,
        storage: &Storage,
        outbox: &mut Outbox,
    ) {
        // A retry may already be decided, so all stored replies are searched.
        if let Some(outcome) = submission.outcome(0, storage) {
            outbox.push(Output::Finished { token, outcome });
            return;
        }

        submission.send(self.route, outbox);
        self.commands.insert(token, submission);
    }

    pub fn cancel(&mut self, token: u64) {
        self.barriers.remove(&token);
        self.commands.remove(&token);
    }

    /// Finishes the requests that the applied entries complete.
    pub fn advance(&mut self, storage: &Storage, outbox: &mut Outbox) {
        let applied = storage.applied();

        let has_passed =
            |_: &u64, barrier: &mut Barrier| barrier.target.is_some_and(|target| target <= applied);
        for (token, _) in self.barriers.extract_if(.., has_passed) {
            outbox.push(Output::BarrierPassed { token });
        }

        if applied != self.searched {
            self.finish_commands(storage, outbox);
            self.searched = applied;
        }
    }

    fn finish_commands(&mut self, storage: &Storage, outbox: &mut Outbox) {
        // A snapshot may have replaced the replies that were already searched.
        let searched = if storage.tail().reaches(self.searched) {
            self.searched.index
        } else {
            0
        };

        let finished: Vec<_> = self
            .commands
            .iter()
            .filter_map(|(&token, command)| Some((token, command.outcome(searched, storage)?)))
            .collect();
        for (token, outcome) in finished {
            self.commands.remove(&token);
            outbox.push(Output::Finished { token, outcome });
        }
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        // Without a leader there is nothing to resend.
        self.route?;

        let barrier = (!self.barriers.is_empty()).then_some(self.barrier_resend.at);
        let commands = self.commands.values().map(|command| command.resend.at);
        earlier_deadline(barrier, commands.min())
    }

    pub fn handle_deadline(&mut self, now: MonoTime, outbox: &mut Outbox) {
        if self.barrier_resend.is_due(now) {
            self.barrier_resend.back_off(now);
            self.send_barrier(outbox);
        }

        for submission in self.commands.values_mut() {
            if submission.resend.is_due(now) {
                submission.resend.back_off(now);
                submission.send(self.route, outbox);
            }
        }
    }
}
