//! The command log: one sequence of decisions that a majority of the voters has stored.
//!
//! The protocol is Raft's log replication, and `peer-lease` is its election. The modules name the
//! sections of the *dissertation* that they follow: Ongaro, "Consensus: Bridging Theory and
//! Practice", 2014. It differs from Raft in three ways:
//!
//! - One entry of the leader's term is uncommitted at a time, so the leader decides every command
//!   on committed state.
//! - The leader replicates only uncommitted entries, and only to the voters. Committed entries are
//!   the same everywhere, so every node receives them from any full node.
//! - An idle log sends nothing. The lease has the heartbeats.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - An entry is **committed** once a majority has stored it, or a later entry, in that entry's
//!   term. A node **applies** an entry as soon as it learns of the commit.
//! - The **suffix** is the entries after the applied position. The **tail** is the latest applied
//!   entries.
//! - The **fence** is the lowest term whose leader a voter still supports.
//! - The **origin** of a command is the node that submitted it.
//! - A **forced recovery** is an operator's restart of a cluster that has lost its majority.
//!
//! # Invariants
//!
//! These hold while no disk loses a durable write, and within one epoch.
//!
//! - No two nodes apply different entries at one index.
//! - A committed entry is in the log of every later leader.
//! - A command is decided at most once.
//! - A barrier passes only after every entry that was committed before it has been applied.
//!
//! None of them depends on a clock. They require that the election gives each term to one node, and
//! only to a node whose log is as up to date as those of a majority.
//!
//! # Modules
//!
//! [`Log`] is a sans-IO state machine. Commands, changes, replies and snapshots are opaque bytes.
//! `dispatch` passes each message to the module that owns the affected state:
//!
//! - `storage`, with `tail`, `replies` and `disk`: this node's copy of the log.
//! - `follower`: the voter's role.
//! - `leader`, with `queue` and `barriers`: the leader's role.
//! - `client`: the commands and barriers that this node has started.
//! - `catch_up` and `supplier`, with `snapshot` and `copies`: the spread of committed entries.
//! - `collector`: the preparation of a forced recovery.

mod barriers;
mod batch;
mod catch_up;
mod client;
mod collector;
mod copies;
mod disk;
mod dispatch;
mod follower;
mod io;
mod leader;
mod outbox;
mod queue;
mod replies;
mod snapshot;
mod storage;
mod supplier;
mod tail;
#[cfg(test)]
mod tests;
mod timer;

pub use disk::{LoadError, REPLY_PREFIX};
pub use io::{Command, Election, Leadership, Outcome, Output, Writes};

use catch_up::CatchUp;
use client::{Client, Route, Submission};
use collector::Collector;
use copies::Copies;
use disk::DurableState;
use follower::{Fence, Follower};
use leader::Leader;
use outbox::Outbox;
use peer_model::command_log::{Entry, LeaderTerm, LogMessage, LogPosition};
use peer_model::ids::{CommandId, NodeId};
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSetId;
use peer_model::wire::codec;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use storage::Storage;
use supplier::Supplier;

/// One node's part of the command log.
#[derive(Debug, Clone)]
pub struct Log {
    me: NodeId,
    election: Election,
    storage: Storage,
    follower: Follower,
    leader: Option<Leader>,
    /// The barrier rounds that this node used in its stored term before it stepped down. If it
    /// leads that term again, it must not reuse their numbers.
    used_rounds: u64,
    client: Client,
    catch_up: CatchUp,
    supplier: Supplier,
    copies: Copies,
    collector: Collector,
    outbox: Outbox,
}

impl Log {
    /// Restores the log from the disk's contents, and ignores the keys of other components. `seed`
    /// must differ between the runs of one node.
    pub fn load<'a>(
        me: NodeId,
        seed: u64,
        durable: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>,
    ) -> Result<Self, LoadError> {
        let storage = Storage::new(DurableState::load(durable)?);

        Ok(Self {
            me,
            election: Election {
                fence: LeaderTerm::ZERO,
                may_vote: false,
                leadership: None,
                leader: None,
            },
            follower: Follower::default(),
            leader: None,
            used_rounds: 0,
            client: Client::new(seed, storage.applied()),
            catch_up: CatchUp::default(),
            supplier: Supplier::default(),
            copies: Copies::default(),
            collector: Collector::new(seed),
            outbox: Outbox::new(me),
            storage,
        })
    }

    /// Limits the tail to `entries`, so that a test needs few entries to cause a snapshot.
    #[must_use]
    pub fn with_tail_limit(mut self, entries: usize) -> Self {
        self.storage.set_tail_limit(entries);
        self
    }

    /// Creates and applies the first entry of a new cluster. `changes` may have any size. Does
    /// nothing unless the log is empty.
    ///
    /// The entry gets `index`, which is normally 1. The log treats any lower indexes as entries
    /// whose replies it has forgotten.
    pub fn found(&mut self, index: u64, changes: Vec<u8>) {
        if self.last() != LogPosition::START {
            return;
        }

        let entry = Entry {
            position: LogPosition {
                term: LeaderTerm::ZERO,
                index,
            },
            decision: None,
            changes,
        };
        self.storage.apply(Arc::new(entry), &mut self.outbox);
        self.client.advance(&self.storage, &mut self.outbox);
    }

    /// Returns the position of the last applied entry. Its output may not have been polled yet.
    pub fn applied(&self) -> LogPosition {
        self.storage.applied()
    }

    /// Returns the position of the last entry, which may be uncommitted.
    pub fn last(&self) -> LogPosition {
        self.storage.last()
    }

    /// Iterates over the applied entries after `index`, as far as the tail has them.
    pub fn committed_after(&self, index: u64) -> impl Iterator<Item = &Arc<Entry>> {
        self.storage.tail().entries_after(index)
    }

    /// Returns the last entry, unless it is applied.
    pub fn last_uncommitted(&self) -> Option<&Arc<Entry>> {
        self.storage.last_uncommitted()
    }

    /// Returns the highest term in which this node has followed a leader or has led. It is durable.
    pub fn term(&self) -> LeaderTerm {
        self.storage.term()
    }

    /// Returns a hash of the applied position, which anti-entropy compares.
    pub fn applied_hash(&self) -> u32 {
        // FNV-1a, which is the same in every build.
        let mut hash = 0x811c_9dc5_u32;
        for byte in codec::encode_nested(&self.applied()) {
            hash = (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        }
        hash
    }

    /// Returns the reply to a command that one of the recently applied entries decides.
    pub fn reply(&self, id: CommandId) -> Option<&[u8]> {
        let stored = self.storage.replies().find(id)?;
        Some(&stored.decision.reply)
    }

    /// Returns the time at which to call [`Log::handle_deadline`], or `None` if the log is idle.
    pub fn deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.leader.as_ref().and_then(Leader::deadline),
            self.client.deadline(),
            self.catch_up.deadline(),
            self.supplier.deadline(),
            self.collector.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next output. Call it after every input until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(output) = self.outbox.pop() {
            return Some(output);
        }

        // This comes last, so that the caller's state matches the applied position.
        let needs_snapshot = self.supplier.take_snapshot_need();
        needs_snapshot.then_some(Output::SnapshotNeeded)
    }

    /// Writes the state to `hasher`, for a model checker. It omits the timers, the outputs and the
    /// table behind [`Log::has_applied`].
    pub fn fingerprint(&self, hasher: &mut impl Hasher) {
        let Self {
            me: _,
            election,
            storage,
            follower,
            leader,
            used_rounds,
            client,
            catch_up,
            supplier,
            copies: _,
            collector,
            outbox: _,
        } = self;

        (election, storage, follower, leader, used_rounds).hash(hasher);
        (client, catch_up, supplier, collector).hash(hasher);
    }

    /// Updates the state of the election. It is cheap if nothing has changed.
    pub fn set_election(&mut self, election: Election, now: MonoTime) {
        if election == self.election {
            return;
        }
        self.election = election;

        self.step_down_if_deposed();
        if let Some(leadership) = self.valid_leadership().cloned() {
            self.lead(leadership, now);
        }
        self.advance(now);
    }

    /// Handles a message from a full node, which may be this node.
    pub fn handle(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        self.dispatch(from, message, now);
        self.advance(now);
    }

    /// Handles a message from a worker. A worker may fetch entries, and submit barriers and
    /// commands. Nothing that it reports is believed.
    pub fn handle_from_worker(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        match message {
            LogMessage::Fetch { after, .. } => self.supply(from, after, now),
            LogMessage::Submit { .. }
            | LogMessage::BarrierRequest(_)
            | LogMessage::SnapshotRequest { .. } => self.handle(from, message, now),
            _ => {}
        }
    }

    /// Resends and expires what is due.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        let outbox = &mut self.outbox;
        if let Some(leader) = &mut self.leader {
            leader.handle_deadline(&self.storage, now, outbox);
        }
        self.client.handle_deadline(now, outbox);
        self.catch_up
            .handle_deadline(self.storage.applied(), now, outbox);
        self.supplier.handle_deadline(now);
        self.collector.handle_deadline(now, outbox);

        self.advance(now);
    }

    /// Responds to [`Output::SnapshotNeeded`] with the state that results from all outputs so far.
    /// Each page may have up to `MAX_ENTRY_BYTES`.
    pub fn provide_snapshot(&mut self, pages: Vec<Vec<u8>>, now: MonoTime) {
        self.supplier
            .provide_snapshot(pages, &self.storage, now, &mut self.outbox);
    }

    /// Reports the applied position to a full node. The node that is ahead then supplies the other.
    pub fn synchronize_with(&mut self, node: NodeId, _now: MonoTime) {
        self.report_applied(node);
    }

    /// Returns messages with the committed entries after `after_index` that the tail has.
    pub fn push_messages(&self, after_index: u64) -> Vec<LogMessage> {
        let tail = self.storage.tail();
        let mut messages = Vec::new();

        let mut position = tail.nearest(after_index);
        while position != tail.end() {
            let batch = tail.batch_after(position);
            position = batch.end();
            messages.push(LogMessage::Committed {
                batch,
                has_more: false,
                wants_ack: self.is_sole_voter(),
            });
        }

        messages
    }

    /// Returns true if the full node `node` has reported that its disk has the entry at `index`.
    /// Only the nodes that are furthest ahead are remembered.
    pub fn has_applied(&self, node: NodeId, index: u64) -> bool {
        self.copies.has_applied(node, index)
    }

    /// Starts a barrier, which ends with [`Output::BarrierPassed`]. It is resent until then.
    pub fn barrier(&mut self, token: u64, now: MonoTime) {
        self.client.barrier(token, now, &mut self.outbox);
        self.advance(now);
    }

    /// Sends a command to the leader, which ends with [`Output::Finished`]. It is resent until
    /// then. No entry up to the index `since` may decide `id`. The leader ignores a command that is
    /// larger than `MAX_ENTRY_BYTES`.
    pub fn submit(
        &mut self,
        token: u64,
        id: CommandId,
        since: u64,
        command: Vec<u8>,
        now: MonoTime,
    ) {
        let submission = Submission::new(id, since, command, now);
        self.client
            .submit(token, submission, &self.storage, &mut self.outbox);
        self.advance(now);
    }

    /// Stops the barrier or command with this token. A command may still be decided.
    pub fn cancel(&mut self, token: u64) {
        self.client.cancel(token);
    }

    /// Returns true if this node is elected, and has applied an entry of its term. Only then has it
    /// applied everything that earlier leaders committed.
    pub fn is_leading(&self) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.is_leading(&self.storage))
    }

    /// Returns true if this node is elected, and no entry of its term is uncommitted.
    pub fn can_append(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::can_append)
    }

    /// Returns the voter set under which the latest entry of this node's term was committed.
    pub fn committed_under(&self) -> Option<VoterSetId> {
        self.leader.as_ref()?.committed_under()
    }

    /// Returns the oldest undecided command, if this node is leading and can append.
    pub fn next_command(&self) -> Option<&Command> {
        let queued = self.leader.as_ref()?.next_command(&self.storage)?;
        Some(&queued.command)
    }

    /// Appends the entry that decides [`Log::next_command`]. If `reply` exceeds `MAX_REPLY_BYTES`
    /// or `changes` exceeds `MAX_ENTRY_BYTES`, the command is dropped instead.
    pub fn decide(&mut self, reply: Vec<u8>, changes: Vec<u8>, now: MonoTime) {
        if let Some(leader) = &mut self.leader {
            leader.decide(reply, changes, &mut self.storage, now, &mut self.outbox);
        }
        self.advance(now);
    }

    /// Appends the leader's own changes after [`Log::last`]. Does nothing unless
    /// [`Log::can_append`] is true and `changes` has at most `MAX_ENTRY_BYTES`.
    pub fn append(&mut self, changes: Vec<u8>, now: MonoTime) {
        if let Some(leader) = &mut self.leader {
            leader.append(changes, &mut self.storage, now, &mut self.outbox);
        }
        self.advance(now);
    }

    /// Fetches the committed entries of the full nodes `nodes`, and adopts the most up-to-date
    /// suffix. It continues until all of them have responded, or until it is stopped.
    pub fn collect_logs(&mut self, nodes: BTreeSet<NodeId>, now: MonoTime) {
        self.collector.start(nodes, now, &mut self.outbox);
        self.advance(now);
    }

    /// Returns true while [`Log::collect_logs`] waits for a node.
    pub fn is_collecting(&self) -> bool {
        self.collector.is_active()
    }

    /// Ends [`Log::collect_logs`], and keeps what it has adopted.
    pub fn stop_collecting(&mut self) {
        self.collector.stop();
    }

    /// Returns the fence. A term that this node has stored or seen in its log raises it too.
    fn fence(&self) -> Fence {
        Fence {
            lowest_term: self.election.fence.max(self.term()).max(self.last().term),
            may_vote: self.election.may_vote,
        }
    }

    fn is_sole_voter(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::is_sole_voter)
    }

    /// Returns this node's leadership, unless a later term has superseded it.
    fn valid_leadership(&self) -> Option<&Leadership> {
        let leadership = self.election.leadership.as_ref()?;
        (leadership.term >= self.fence().lowest_term).then_some(leadership)
    }

    fn step_down_if_deposed(&mut self) {
        let term = self.valid_leadership().map(|leadership| leadership.term);
        if let Some(leader) = &self.leader
            && term != Some(leader.term())
        {
            self.used_rounds = leader.barrier_rounds();
            self.leader = None;
        }
    }

    /// Starts to lead, or updates the voter set of the current term.
    fn lead(&mut self, leadership: Leadership, now: MonoTime) {
        let outbox = &mut self.outbox;
        if let Some(leader) = &mut self.leader {
            leader.set_voters(&leadership.voter_set, &self.storage, outbox);
            return;
        }

        if leadership.term > self.storage.term() {
            self.storage.raise_term(leadership.term, outbox);
            self.used_rounds = 0;
        }
        let leader = Leader::new(leadership, self.used_rounds, &self.storage, now, outbox);
        self.leader = Some(leader);
    }

    /// Takes every step that an input has made possible, and handles the resulting messages from
    /// this node to itself.
    fn advance(&mut self, now: MonoTime) {
        loop {
            if let Some(append) = self.follower.take_ready(self.applied()) {
                self.handle_append(append, now);
            }

            self.step_down_if_deposed();
            if let Some(leader) = &mut self.leader {
                leader.advance(&mut self.storage, now, &mut self.outbox);
            }

            self.catch_up.advance(self.applied(), now, &mut self.outbox);
            if !self.catch_up.is_active() {
                self.follower.drop_deferred();
            }

            let term = self.term();
            let route = self.election.leader.map(|leader| Route { leader, term });
            self.client.advance(&self.storage, &mut self.outbox);
            self.client.set_route(route, now, &mut self.outbox);

            let Some(message) = self.outbox.pop_local() else {
                return;
            };
            self.dispatch(self.me, message, now);
        }
    }
}
