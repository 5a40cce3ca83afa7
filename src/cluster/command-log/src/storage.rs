//! This node's copy of the log. Every change also outputs the writes that persist it.
//!
//! The copy has the tail, the suffix and the *replies*, which are the results of recently decided
//! commands. The entries of the suffix are not known to be committed.
//!
//! Invariants: the suffix continues exactly at the applied position. The applied position only
//! increases. An uncommitted entry is removed only when it is applied, when a snapshot covers it,
//! or when it conflicts with an entry of another log.

use crate::batch::{entry_bytes, first_batch};
use crate::disk::{self, DurableState};
use crate::outbox::Outbox;
use crate::replies::Replies;
use crate::tail::Tail;
use crate::{Output, Writes};
use peer_model::command_log::{Batch, Entry, LeaderTerm, LogPosition, StoredReply};
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum size of the uncommitted entries that a node accepts. Each term that fails adds one small
/// entry, so only a hostile leader reaches this limit.
const MAX_SUFFIX_BYTES: usize = 32 * 1024 * 1024;

/// The entries, the replies and the term.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Storage {
    /// The highest term in which this node has followed a leader or has led.
    term: LeaderTerm,
    tail: Tail,
    suffix: VecDeque<Arc<Entry>>,
    replies: Replies,
}

impl Storage {
    pub fn new(durable: DurableState) -> Self {
        Self {
            term: durable.term,
            tail: Tail::new(durable.applied),
            suffix: durable.suffix.into_iter().map(Arc::new).collect(),
            replies: Replies::new(durable.replies),
        }
    }

    pub fn term(&self) -> LeaderTerm {
        self.term
    }

    pub fn applied(&self) -> LogPosition {
        self.tail.end()
    }

    pub fn last(&self) -> LogPosition {
        self.suffix
            .back()
            .map_or(self.applied(), |entry| entry.position)
    }

    pub fn last_uncommitted(&self) -> Option<&Arc<Entry>> {
        self.suffix.back()
    }

    pub fn tail(&self) -> &Tail {
        &self.tail
    }

    pub fn replies(&self) -> &Replies {
        &self.replies
    }

    pub fn set_tail_limit(&mut self, entries: usize) {
        self.tail.set_limit(entries);
    }

    /// Returns true if the suffix has an entry at exactly `position`.
    pub fn is_uncommitted(&self, position: LogPosition) -> bool {
        let Some(offset) = position.index.checked_sub(self.applied().index + 1) else {
            return false;
        };

        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        self.suffix
            .get(offset)
            .is_some_and(|entry| entry.position == position)
    }

    /// Returns one message's worth of the uncommitted entries after `position`. It starts with the
    /// first uncommitted entry if the suffix does not have `position`.
    pub fn suffix_after(&self, position: LogPosition) -> Batch {
        let previous = if self.is_uncommitted(position) {
            position
        } else {
            self.applied()
        };

        let is_known = |entry: &&Arc<Entry>| entry.position.index <= previous.index;
        first_batch(previous, self.suffix.iter().skip_while(is_known))
    }

    /// Persists `term` if it is higher than the stored one.
    pub fn raise_term(&mut self, term: LeaderTerm, outbox: &mut Outbox) {
        if term <= self.term {
            return;
        }

        self.term = term;
        let mut writes = Writes::new();
        disk::put(&mut writes, disk::TERM, &term);
        outbox.persist(writes);
    }

    /// Adds an uncommitted entry after the last one.
    pub fn append(&mut self, entry: Entry, outbox: &mut Outbox) {
        let mut writes = Writes::new();
        self.push_uncommitted(entry, &mut writes);
        outbox.persist(writes);
    }

    /// Stores a valid batch of uncommitted entries, and removes the entries that conflict with it
    /// (dissertation, 3.5). Returns false, and changes nothing, if it does not fit this log.
    pub fn merge(&mut self, batch: &Batch, outbox: &mut Outbox) -> bool {
        // Skip the entries that are already here. A delayed message must not shorten the log.
        let applied = self.applied();
        let mut previous = batch.previous;
        let mut entries = batch.entries.as_slice();
        while let [first, rest @ ..] = entries
            && (first.position.index <= applied.index || self.is_uncommitted(first.position))
        {
            previous = first.position;
            entries = rest;
        }

        // Raft's consistency check: this log must have the entry before the new ones.
        if previous != applied && !self.is_uncommitted(previous) {
            return false;
        }
        if entries.is_empty() {
            return true;
        }

        let is_kept = |entry: &&Arc<Entry>| entry.position.index <= previous.index;
        let kept = self.suffix.iter().take_while(is_kept).map(Arc::as_ref);
        if kept.chain(entries).map(entry_bytes).sum::<usize>() > MAX_SUFFIX_BYTES {
            return false;
        }

        // The new entries overwrite their keys, so only the keys after them need a deletion.
        let mut writes = Writes::new();
        self.truncate(batch.end().index, &mut writes);
        while self.last().index > previous.index {
            self.suffix.pop_back();
        }

        for entry in entries {
            self.push_uncommitted(entry.clone(), &mut writes);
        }
        outbox.persist(writes);
        true
    }

    /// Applies the suffix up to the committed `position`, if the suffix has that entry.
    pub fn commit_through(&mut self, position: LogPosition, outbox: &mut Outbox) {
        while self.is_uncommitted(position)
            && let Some(entry) = self.suffix.front().cloned()
        {
            self.apply(entry, outbox);
        }
    }

    /// Applies the entries of a valid, committed batch that continue at the applied position.
    pub fn apply_batch(&mut self, batch: Batch, outbox: &mut Outbox) {
        let mut previous = batch.previous;
        for entry in batch.entries {
            let position = entry.position;
            if previous == self.applied() {
                self.apply(Arc::new(entry), outbox);
            }
            previous = position;
        }
    }

    /// Applies a committed entry that follows the applied position.
    pub fn apply(&mut self, entry: Arc<Entry>, outbox: &mut Outbox) {
        let mut writes = Writes::new();
        if self.is_uncommitted(entry.position) {
            self.suffix.pop_front();
            disk::delete(&mut writes, disk::entry_key(entry.position.index));
        } else {
            // The suffix is empty or starts with another entry, so none of it can be committed.
            // Index 0 removes all of it.
            self.truncate(0, &mut writes);
        }

        disk::put(&mut writes, disk::APPLIED, &entry.position);
        self.replies.record(&entry, &mut writes);
        self.tail.push(Arc::clone(&entry));
        outbox.push(Output::Apply { entry, writes });
    }

    /// Replaces the log with a snapshot whose position is above the applied one.
    pub fn install(&mut self, snapshot: Snapshot, outbox: &mut Outbox) {
        let position = snapshot.position;

        // If the suffix has the snapshot's entry, the entries after it may have been acknowledged
        // and must stay. The snapshot is not needed then.
        if self.is_uncommitted(position) {
            self.commit_through(position, outbox);
            return;
        }

        let previous = self.applied();
        let mut writes = Writes::new();
        self.truncate(0, &mut writes);
        disk::put(&mut writes, disk::APPLIED, &position);
        self.replies.replace(snapshot.replies, &mut writes);
        self.tail.reset(position);

        outbox.push(Output::Install {
            position,
            previous,
            pages: snapshot.pages,
            writes,
        });
    }

    fn push_uncommitted(&mut self, entry: Entry, writes: &mut Writes) {
        disk::put(writes, disk::entry_key(entry.position.index), &entry);
        self.suffix.push_back(Arc::new(entry));
    }

    /// Removes the uncommitted entries after `index`.
    fn truncate(&mut self, index: u64, writes: &mut Writes) {
        while let Some(last) = self.suffix.back()
            && last.position.index > index
        {
            disk::delete(writes, disk::entry_key(last.position.index));
            self.suffix.pop_back();
        }
    }
}

/// The state that results from all entries up to a position.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Snapshot {
    pub position: LogPosition,
    /// The caller's encoded state.
    pub pages: Vec<Vec<u8>>,
    pub replies: Vec<StoredReply>,
}
