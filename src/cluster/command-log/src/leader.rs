//! The leader's role: it appends, replicates and commits entries (Ongaro's Raft dissertation, 3.5
//! and 3.6).
//!
//! The leader *decides* a command by appending an entry with its changes and its reply.
//!
//! Invariants: at most one entry of the leader's term is uncommitted, and it is the last one. The
//! leader counts the copies of only that entry. Entries of earlier terms are committed with it.
//!
//! `is_injected` is true only in tests, which enable a deliberate bug to prove that they detect it.

use crate::barriers::Barriers;
use crate::batch::fits_in_message;
use crate::outbox::Outbox;
use crate::queue::{CommandQueue, QueuedCommand};
use crate::replies::last_forgotten;
use crate::storage::Storage;
use crate::timer::Timer;
use crate::{Command, Leadership};
use peer_model::command_log::{
    Append, Batch, Decision, Entry, LeaderTerm, LogMessage, LogPosition, Nonce,
};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::time::{MonoTime, earlier_deadline};
use peer_model::voter_set::{VoterSet, VoterSetId};
use std::collections::BTreeSet;

/// The state of an elected node.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Leader {
    leadership: Leadership,
    in_flight: Option<InFlight>,
    /// The voter set whose majority stored the latest committed entry of this term.
    committed_under: Option<VoterSetId>,
    queue: CommandQueue,
    barriers: Barriers,
}

/// The entry that waits for a majority.
#[derive(Debug, Clone, Hash)]
struct InFlight {
    position: LogPosition,
    /// The node that submitted the entry's command.
    origin: Option<NodeId>,
    /// The voters whose disks have the entry.
    stored: BTreeSet<NodeId>,
    resend: Timer,
}

impl Leader {
    /// `rounds` is the number of barrier rounds that this term has already used.
    pub fn new(
        leadership: Leadership,
        rounds: u64,
        storage: &Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) -> Self {
        let mut leader = Self {
            leadership,
            in_flight: None,
            committed_under: None,
            queue: CommandQueue::default(),
            barriers: Barriers::new(rounds),
        };

        // If this node has led this term before, its last entry may still be uncommitted. Resume
        // its replication. The entry's origin is no longer known.
        let last = storage.last();
        let may_count = last.term == leader.term() || is_injected(Bug::CommitsEarlierTerm);
        if may_count && storage.is_uncommitted(last) {
            leader.replicate(None, storage, now, outbox);
        }

        leader
    }

    pub fn term(&self) -> LeaderTerm {
        self.leadership.term
    }

    pub fn barrier_rounds(&self) -> u64 {
        self.barriers.rounds()
    }

    pub fn committed_under(&self) -> Option<VoterSetId> {
        self.committed_under
    }

    pub fn is_sole_voter(&self) -> bool {
        self.leadership.voter_set.voters.len() == 1
    }

    pub fn can_append(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Returns true if an entry of this term is applied, and with it all that were ever committed.
    pub fn is_leading(&self, storage: &Storage) -> bool {
        storage.applied().term == self.term()
    }

    pub fn next_command(&self, storage: &Storage) -> Option<&QueuedCommand> {
        if !self.is_leading(storage) || !self.can_append() {
            return None;
        }
        self.queue.front()
    }

    /// Counts all further majorities in `voter_set`.
    pub fn set_voters(&mut self, voter_set: &VoterSet, storage: &Storage, outbox: &mut Outbox) {
        if *voter_set == self.leadership.voter_set {
            return;
        }

        self.leadership.voter_set = voter_set.clone();
        self.send_entries(storage, outbox);
        self.barriers.send_round(&self.leadership, outbox);
    }

    /// Appends the entry that decides the next command.
    pub fn decide(
        &mut self,
        reply: Vec<u8>,
        changes: Vec<u8>,
        storage: &mut Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        if self.next_command(storage).is_none() {
            return;
        }
        let Some(command) = self.queue.pop() else {
            return;
        };

        let decision = Decision {
            command: command.id,
            reply,
        };
        let entry = self.next_entry(Some(decision), changes, storage);
        self.append_entry(entry, Some(command.origin), storage, now, outbox);
    }

    /// Appends an entry without a command.
    pub fn append(
        &mut self,
        changes: Vec<u8>,
        storage: &mut Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        if self.can_append() {
            let entry = self.next_entry(None, changes, storage);
            self.append_entry(entry, None, storage, now, outbox);
        }
    }

    fn next_entry(&self, decision: Option<Decision>, changes: Vec<u8>, storage: &Storage) -> Entry {
        Entry {
            position: LogPosition {
                term: self.term(),
                index: storage.last().index + 1,
            },
            decision,
            changes,
        }
    }

    fn append_entry(
        &mut self,
        entry: Entry,
        origin: Option<NodeId>,
        storage: &mut Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        // No voter would accept the entry, so it would block the log forever.
        if !fits_in_message(&entry) {
            return;
        }

        storage.append(entry, outbox);
        self.replicate(origin, storage, now, outbox);
    }

    /// Starts to replicate the last entry.
    fn replicate(
        &mut self,
        origin: Option<NodeId>,
        storage: &Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        self.in_flight = Some(InFlight {
            position: storage.last(),
            origin,
            stored: BTreeSet::new(),
            resend: Timer::resend(now),
        });
        self.send_entries(storage, outbox);
    }

    /// Sends the uncommitted entries to the voters that have not acknowledged the last one.
    fn send_entries(&self, storage: &Storage, outbox: &mut Outbox) {
        let Some(in_flight) = &self.in_flight else {
            return;
        };

        let term = self.term();
        let voters = &self.leadership.voter_set.voters;
        for &voter in voters.difference(&in_flight.stored) {
            if voter == term.leader() {
                // The leader writes its disk in parallel with the others (dissertation, 10.2.1).
                let position = in_flight.position;
                outbox.send_when_durable(voter, LogMessage::Appended { term, position });
            } else {
                self.send_entries_after(storage.applied(), voter, storage, outbox);
            }
        }
    }

    fn send_entries_after(
        &self,
        position: LogPosition,
        voter: NodeId,
        storage: &Storage,
        outbox: &mut Outbox,
    ) {
        let append = Append {
            term: self.term(),
            committed: storage.applied(),
            batch: storage.suffix_after(position),
        };
        outbox.send_now(voter, LogMessage::Append(append));
    }

    /// Returns true if a response of `node` for `term` counts toward a majority.
    fn is_vote(&self, node: NodeId, term: LeaderTerm) -> bool {
        term == self.term() && self.leadership.voter_set.voters.contains(&node)
    }

    pub fn handle_appended(
        &mut self,
        from: NodeId,
        term: LeaderTerm,
        position: LogPosition,
        storage: &Storage,
        outbox: &mut Outbox,
    ) {
        if !self.is_vote(from, term) {
            return;
        }
        let Some(in_flight) = &mut self.in_flight else {
            return;
        };

        if position == in_flight.position {
            in_flight.stored.insert(from);
        } else if storage.is_uncommitted(position) {
            // The uncommitted entries need more than one message.
            self.send_entries_after(position, from, storage, outbox);
        }
    }

    /// Queues a command. No entry up to the index `since` has decided it.
    pub fn handle_submit(&mut self, command: Command, since: u64, now: MonoTime) {
        self.queue.push(command, since, now);
    }

    pub fn handle_barrier_request(&mut self, from: NodeId, nonce: Nonce) {
        self.barriers.handle_request(from, nonce);
    }

    pub fn handle_confirmed(&mut self, from: NodeId, term: LeaderTerm, round: u64) {
        if self.is_vote(from, term) {
            self.barriers.handle_confirmed(from, round);
        }
    }

    /// Takes every step that the current state permits.
    pub fn advance(&mut self, storage: &mut Storage, now: MonoTime, outbox: &mut Outbox) {
        self.commit(storage, outbox);
        self.skip_decided_commands(storage, outbox);

        if self.is_leading(storage) {
            let committed = storage.applied();
            self.barriers
                .advance(&self.leadership, committed, now, outbox);
        }
    }

    /// Commits the entry in flight if a majority has stored it.
    fn commit(&mut self, storage: &mut Storage, outbox: &mut Outbox) {
        let Some(in_flight) = &self.in_flight else {
            return;
        };

        // A later leader has committed the entry, and it has arrived by gossip.
        if !storage.is_uncommitted(in_flight.position) {
            self.in_flight = None;
            self.committed_under = None;
            return;
        }

        let voter_set = &self.leadership.voter_set;
        if !voter_set.is_majority(&in_flight.stored) && !is_injected(Bug::AppliesBeforeCommit) {
            return;
        }

        // The origin waits for this entry, so it must not depend on gossip.
        if let Some(origin) = in_flight.origin {
            self.send_committed(origin, storage.suffix_after(storage.applied()), outbox);
        }

        storage.commit_through(in_flight.position, outbox);
        if self.is_leading(storage) {
            self.committed_under = Some(voter_set.id);
        }
        self.in_flight = None;
    }

    /// Removes commands from the front of the queue until one is certainly undecided.
    fn skip_decided_commands(&mut self, storage: &Storage, outbox: &mut Outbox) {
        while let Some(next) = self.next_command(storage)
            && may_be_decided(next, storage)
        {
            // The origin finds the outcome in its own table, once it has applied this position.
            let announcement = Batch {
                previous: storage.applied(),
                entries: Vec::new(),
            };
            self.send_committed(next.command.origin, announcement, outbox);
            self.queue.pop();
        }
    }

    fn send_committed(&self, to: NodeId, batch: Batch, outbox: &mut Outbox) {
        if to == self.term().leader() {
            return;
        }

        let message = LogMessage::Committed {
            batch,
            has_more: false,
            wants_ack: self.is_sole_voter(),
        };
        outbox.send_now(to, message);
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        let resend = self.in_flight.as_ref().map(|in_flight| in_flight.resend.at);
        let others = earlier_deadline(self.queue.deadline(), self.barriers.deadline());
        earlier_deadline(resend, others)
    }

    pub fn handle_deadline(&mut self, storage: &Storage, now: MonoTime, outbox: &mut Outbox) {
        if let Some(in_flight) = &mut self.in_flight
            && in_flight.resend.is_due(now)
        {
            in_flight.resend.back_off(now);
            self.send_entries(storage, outbox);
        }

        self.queue.drop_expired(now);
        self.barriers.handle_deadline(&self.leadership, now, outbox);
    }
}

/// Returns true if an applied entry decides the command, or if its reply may have been forgotten.
fn may_be_decided(queued: &QueuedCommand, storage: &Storage) -> bool {
    if is_injected(Bug::NoReplyTable) {
        return false;
    }

    queued.since < last_forgotten(storage.applied().index)
        || storage.replies().find(queued.command.id).is_some()
}
