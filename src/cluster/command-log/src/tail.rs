//! The latest committed entries, from which this node supplies others. They are only in memory.

use crate::batch::{entry_bytes, first_batch, fits_in_message};
use peer_model::command_log::{Batch, Entry, LogPosition};
use std::collections::VecDeque;
use std::sync::Arc;

/// Default for the maximum number of entries.
const MAX_ENTRIES: usize = 256;
/// Maximum total size of the entries.
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// Consecutive committed entries that end at the applied position.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Tail {
    /// The position before the first entry.
    base: LogPosition,
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
    max_entries: usize,
}

impl Tail {
    pub fn new(applied: LogPosition) -> Self {
        Self {
            base: applied,
            entries: VecDeque::new(),
            bytes: 0,
            max_entries: MAX_ENTRIES,
        }
    }

    pub fn set_limit(&mut self, max_entries: usize) {
        self.max_entries = max_entries;
        self.trim();
    }

    /// Returns the position of the last entry, which is the applied position.
    pub fn end(&self) -> LogPosition {
        self.entries
            .back()
            .map_or(self.base, |entry| entry.position)
    }

    /// Returns the position at `index`, or the nearest one that the tail has.
    pub fn nearest(&self, index: u64) -> LogPosition {
        if index <= self.base.index {
            return self.base;
        }

        let offset = usize::try_from(index - self.base.index - 1).unwrap_or(usize::MAX);
        self.entries
            .get(offset)
            .map_or(self.end(), |entry| entry.position)
    }

    /// Returns true if `position` is in this node's history, and all later entries are here.
    pub fn reaches(&self, position: LogPosition) -> bool {
        self.nearest(position.index) == position
    }

    /// Returns one message's worth of the entries after `position`, which the tail must reach.
    pub fn batch_after(&self, position: LogPosition) -> Batch {
        first_batch(position, self.entries_after(position.index))
    }

    /// Iterates over the entries with a higher index than `index`.
    pub fn entries_after(&self, index: u64) -> impl Iterator<Item = &Arc<Entry>> {
        let is_known = move |entry: &&Arc<Entry>| entry.position.index <= index;
        self.entries.iter().skip_while(is_known)
    }

    pub fn push(&mut self, entry: Arc<Entry>) {
        // Only the founder's entry can be this large, or follow a gap. Other nodes get it in a
        // snapshot.
        if !fits_in_message(&entry) || entry.position.index != self.end().index + 1 {
            self.reset(entry.position);
            return;
        }

        self.bytes += entry_bytes(&entry);
        self.entries.push_back(entry);
        self.trim();
    }

    /// Drops all entries, and continues at `applied`.
    pub fn reset(&mut self, applied: LogPosition) {
        self.base = applied;
        self.entries = VecDeque::new();
        self.bytes = 0;
    }

    fn trim(&mut self) {
        while self.entries.len() > self.max_entries || self.bytes > MAX_BYTES {
            let Some(oldest) = self.entries.pop_front() else {
                return;
            };
            self.base = oldest.position;
            self.bytes -= entry_bytes(&oldest);
        }
    }
}
