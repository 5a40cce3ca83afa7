//! Buffer for pushed records that have overtaken an earlier record of their log.
//!
//! The store merges a log in order, so a record cannot be merged after a *gap*, a missing number.
//!
//! Each message has its own stream, so a small push often arrives before an earlier large one.
//! Requesting the missing records at every such gap would send the records in transit again and
//! again. The store therefore waits briefly for the missing records. To the rest of the store, a
//! buffered record is simply a delayed push.

use super::anti_entropy::estimated_size;
use super::version_vector::VersionTracker;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::record::{LogId, Record};
use peer_model::time::MonoTime;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long records wait for a gap to close before the store requests the missing ones.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// The waiting records.
#[derive(Debug, Default)]
pub(super) struct EarlyRecords {
    /// The records of each log, by number. No log's map is empty.
    logs: BTreeMap<LogId, BTreeMap<u32, EarlyRecord>>,
    /// The estimated size of all records.
    bytes: usize,
    deadline: Option<MonoTime>,
}

#[derive(Debug)]
struct EarlyRecord {
    sender: NodeId,
    record: Record,
}

/// Records of one log from one sender, which can be merged like a push.
pub(super) struct ReadyRun {
    pub sender: NodeId,
    pub records: Vec<Record>,
}

impl EarlyRecords {
    /// Returns when [`EarlyRecords::take_overdue_senders`] is due.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.deadline
    }

    /// Buffers a record. If the buffer is full, drops the record and ends the wait.
    pub fn insert(&mut self, from: NodeId, record: Record, now: MonoTime) {
        if self.bytes > MAX_MESSAGE_BYTES {
            self.deadline = Some(now);
            return;
        }

        if self.deadline.is_none() {
            self.deadline = Some(now + MAX_WAIT);
        }

        let (log, number) = record.position();
        if let Entry::Vacant(entry) = self.logs.entry(log).or_default().entry(number) {
            self.bytes += estimated_size(&record);
            entry.insert(EarlyRecord {
                sender: from,
                record,
            });
        }
    }

    /// Removes and returns consecutive records from one sender that no longer follow a gap.
    pub fn pop_ready(&mut self, versions: &VersionTracker) -> Option<ReadyRun> {
        let (log, sender) = self.first_ready(versions)?;
        let waiting = self.logs.get_mut(&log)?;

        let mut last_number = versions.get(log);
        let mut records = Vec::new();
        while let Some(entry) = waiting.first_entry() {
            let number = *entry.key();
            if follows_gap(number, last_number) || entry.get().sender != sender {
                break;
            }

            let record = entry.remove().record;
            self.bytes -= estimated_size(&record);
            last_number = last_number.max(number);
            records.push(record);
        }

        if waiting.is_empty() {
            self.logs.remove(&log);
        }
        if self.logs.is_empty() {
            self.deadline = None;
        }
        Some(ReadyRun { sender, records })
    }

    /// Returns a log whose first waiting record no longer follows a gap, and that record's sender.
    fn first_ready(&self, versions: &VersionTracker) -> Option<(LogId, NodeId)> {
        self.logs.iter().find_map(|(log, waiting)| {
            let (number, first) = waiting.first_key_value()?;
            let is_ready = !follows_gap(*number, versions.get(*log));
            is_ready.then_some((*log, first.sender))
        })
    }

    /// Drops all records if the wait is over, and returns their senders.
    pub fn take_overdue_senders(&mut self, now: MonoTime) -> BTreeSet<NodeId> {
        if self.deadline.is_none_or(|at| at > now) {
            return BTreeSet::new();
        }

        let dropped = std::mem::take(self);
        let records = dropped.logs.values().flat_map(BTreeMap::values);
        records.map(|early| early.sender).collect()
    }
}

/// Returns true if a record is missing between the numbers `last` and `number`.
fn follows_gap(number: u32, last: u32) -> bool {
    number - 1 > last
}
