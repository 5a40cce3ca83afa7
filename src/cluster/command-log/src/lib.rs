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
//! Invariants, within one epoch and while no disk loses a durable write: no two nodes apply
//! different entries at one index; a committed entry is in the log of every later leader; a command
//! is decided at most once; a barrier passes only after every entry that was committed before it
//! has been applied. None of them depends on a clock. They require that the election gives each
//! term to one node, and only to a node whose log is as up to date as those of a majority.
//!
//! [`Log`] is a sans-IO state machine. Commands, changes, replies and snapshots are opaque bytes.
//! It passes each message to the module that owns the affected state:
//!
//! - `storage`, with `tail`, `replies` and `disk`: this node's copy of the log.
//! - `follower`: the voter's role.
//! - `leader`, with `queue` and `barriers`: the leader's role.
//! - `client`: the commands and barriers that this node has started.
//! - `catch_up` and `supplier`, with `snapshot` and `copies`: the spread of committed entries.
//! - `collector`: the preparation of a forced recovery.
//!
//! # Terms
//!
//! - An entry is **committed** once a majority has stored it, or a later entry, in that entry's
//!   term. A node **applies** an entry as soon as it learns of the commit.
//! - The **suffix** is the entries after the applied position. The **tail** is the latest applied
//!   entries.
//! - The **fence** is the lowest term whose leader a voter still supports.
//! - The **origin** of a command is the node that submitted it.
//! - A **barrier** waits until this node has applied all committed entries (Raft's ReadIndex).

mod barriers;
mod batch;
mod catch_up;
mod client;
mod collector;
mod copies;
mod disk;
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
use peer_model::command_log::{
    Append, Batch, Entry, LeaderTerm, LogMessage, LogPosition, SnapshotPage,
};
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

    /// Returns true if this node is elected, and has applied an entry of its term.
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

    fn dispatch(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        match message {
            LogMessage::Append(append) => {
                if from != self.me && follower::is_valid(from, &append) {
                    self.handle_append(append, now);
                }
            }
            LogMessage::Appended { term, position } => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_appended(from, term, position, &self.storage, &mut self.outbox);
                }
            }
            LogMessage::Submit { id, since, command } => {
                if let Some(leader) = &mut self.leader {
                    let command = Command {
                        id,
                        origin: from,
                        bytes: command,
                    };
                    leader.handle_submit(command, since, now);
                }
            }
            LogMessage::BarrierRequest(nonce) => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_barrier_request(from, nonce);
                }
            }
            LogMessage::BarrierResponse { nonce, committed } => {
                // The leader of a superseded epoch lacks the entries of the current one.
                if committed.term.epoch >= self.fence().lowest_term.epoch {
                    self.client.handle_barrier_response(nonce, committed);
                    self.learn_committed(from, committed, now);
                }
            }
            LogMessage::Confirm { term, round } => {
                if term.leader() == from && self.fence().admits(term) {
                    let response = LogMessage::Confirmed { term, round };
                    self.outbox.send_now(from, response);
                }
            }
            LogMessage::Confirmed { term, round } => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_confirmed(from, term, round);
                }
            }
            LogMessage::Fetch { after, is_durable } => {
                self.handle_fetch(from, after, is_durable, now);
            }
            LogMessage::Committed {
                batch,
                has_more,
                wants_ack,
            } => self.handle_committed(from, batch, has_more, wants_ack, now),
            LogMessage::Snapshot(page) => self.handle_snapshot_page(from, page, now),
            LogMessage::SnapshotRequest { checksum, number } => {
                self.supplier
                    .handle_page_request(from, checksum, number, now, &mut self.outbox);
            }
            LogMessage::SuffixRequest { nonce, after } => {
                let response = LogMessage::SuffixResponse {
                    nonce,
                    committed: self.applied(),
                    last: self.last(),
                    batch: self.storage.suffix_after(after),
                };
                self.outbox.send_now(from, response);
            }
            LogMessage::SuffixResponse {
                nonce,
                committed,
                last,
                batch,
            } => {
                if self.collector.expects(from, nonce) && batch::is_valid(&batch) {
                    self.handle_suffix(from, committed, last, &batch, now);
                }
            }
        }
    }

    fn handle_append(&mut self, append: Append, now: MonoTime) {
        let leader = append.term.leader();
        let fence = self.fence();

        let missing =
            self.follower
                .handle_append(append, fence, &mut self.storage, &mut self.outbox);
        if let Some(committed) = missing {
            self.catch_up.add_target(leader, committed, now);
        }
    }

    /// Applies the log up to `committed`, and fetches what is missing from `source`, which has
    /// applied that position.
    fn learn_committed(&mut self, source: NodeId, committed: LogPosition, now: MonoTime) {
        self.storage.commit_through(committed, &mut self.outbox);

        if committed > self.applied() && !self.must_keep_log(committed) {
            self.catch_up.add_target(source, committed, now);
        }
    }

    /// Returns true if this node must not replace its log with one that is committed up to
    /// `committed`. A leader that has appended an entry yields only to a later term, because it
    /// would otherwise create two different entries at one position (dissertation, figure 3.2).
    fn must_keep_log(&self, committed: LogPosition) -> bool {
        let Some(leader) = &self.leader else {
            return false;
        };

        self.last().term == leader.term() && committed.term <= leader.term()
    }

    fn report_applied(&mut self, to: NodeId) {
        let message = LogMessage::Fetch {
            after: self.applied(),
            is_durable: true,
        };
        self.outbox.send_when_durable(to, message);
    }

    fn handle_fetch(&mut self, from: NodeId, after: LogPosition, is_durable: bool, now: MonoTime) {
        self.learn_committed(from, after, now);
        if is_durable && self.storage.tail().reaches(after) {
            self.copies.record(from, after.index);
        }

        self.supply(from, after, now);
    }

    /// Sends the next entries, or a snapshot, to a node that has applied `after`.
    fn supply(&mut self, to: NodeId, after: LogPosition, now: MonoTime) {
        if after >= self.applied() {
            return;
        }

        let tail = self.storage.tail();
        if !tail.reaches(after) {
            self.supplier
                .send_snapshot(to, after, &self.storage, now, &mut self.outbox);
            return;
        }

        let batch = tail.batch_after(after);
        let message = LogMessage::Committed {
            has_more: batch.end() != tail.end(),
            wants_ack: self.is_sole_voter(),
            batch,
        };
        self.outbox.send_now(to, message);
    }

    fn handle_committed(
        &mut self,
        from: NodeId,
        batch: Batch,
        has_more: bool,
        wants_ack: bool,
        now: MonoTime,
    ) {
        if !batch::is_valid(&batch) {
            return;
        }

        let end = batch.end();
        self.storage
            .commit_through(batch.previous, &mut self.outbox);
        if !self.must_keep_log(end) {
            self.storage.apply_batch(batch, &mut self.outbox);
        }
        self.learn_committed(from, end, now);

        if has_more && end <= self.applied() {
            // The sender's next entry has at least this position.
            let next = LogPosition {
                term: end.term,
                index: end.index.saturating_add(1),
            };
            if next > self.applied() {
                self.catch_up.add_target(from, next, now);
            }
        } else if wants_ack && end <= self.applied() {
            self.report_applied(from);
        }
    }

    fn handle_snapshot_page(&mut self, from: NodeId, page: SnapshotPage, now: MonoTime) {
        if page.position <= self.applied() || self.must_keep_log(page.position) {
            return;
        }
        let Some(snapshot) = self.catch_up.handle_page(from, page, now, &mut self.outbox) else {
            return;
        };

        self.storage.install(snapshot, &mut self.outbox);
        // The snapshot may belong to another history, in which the indexes mean other entries.
        self.copies = Copies::default();
        // The source may have applied more entries during the transfer.
        self.report_applied(from);
    }

    fn handle_suffix(
        &mut self,
        from: NodeId,
        committed: LogPosition,
        last: LogPosition,
        batch: &Batch,
        now: MonoTime,
    ) {
        // An elected node has a quorum, so its log needs no recovery.
        if self.leader.is_some() {
            self.collector.finish_node(from);
            return;
        }

        // If committed entries are missing, the collector requests the suffix again later.
        self.learn_committed(from, committed, now);
        if committed <= self.applied() {
            self.collector
                .adopt(from, last, batch, &mut self.storage, &mut self.outbox);
        }
    }
}
