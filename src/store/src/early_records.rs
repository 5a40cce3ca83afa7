//! Buffer for pushed records that have overtaken an earlier record of their log.
//!
//! Each message has its own stream, so a small push often arrives before an earlier large one.
//! Requesting a delta for every such gap would send the records in transit again and again. The
//! store therefore waits briefly for the missing records. To the rest of the store, a buffered record
//! is simply a delayed push.

use super::anti_entropy::estimated_size;
use super::version_vector::VersionTracker;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::record::{LogId, Record};
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long records wait for a gap to close before the store requests a delta.
const MAX_WAIT: Duration = Duration::from_millis(200);

/// The waiting records, each with its sender.
#[derive(Debug, Default)]
pub(super) struct EarlyRecords {
    logs: BTreeMap<LogId, BTreeMap<u32, (NodeId, Record)>>,
    bytes: usize,
    deadline: Option<MonoTime>,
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
        self.deadline.get_or_insert(now + MAX_WAIT);
        let (log, number) = record.position();
        self.logs
            .entry(log)
            .or_default()
            .entry(number)
            .or_insert_with(|| {
                self.bytes += estimated_size(&record);
                (from, record)
            });
    }

    /// Removes and returns a run of records from one sender that no longer follows a gap.
    pub fn pop_ready(&mut self, versions: &VersionTracker) -> Option<(NodeId, Vec<Record>)> {
        let (log, sender, mut last) = self.logs.iter().find_map(|(log, records)| {
            let (first, (sender, _)) = records.first_key_value()?;
            (first - 1 <= versions.get(*log)).then_some((*log, *sender, versions.get(*log)))
        })?;
        let (records, mut run) = (self.logs.get_mut(&log)?, Vec::new());
        while let Some(entry) = records
            .first_entry()
            .filter(|entry| entry.key() - 1 <= last && entry.get().0 == sender)
        {
            last = last.max(*entry.key());
            run.push(entry.remove().1);
        }
        self.bytes -= run.iter().map(estimated_size).sum::<usize>();
        self.logs.retain(|_, records| !records.is_empty());
        self.deadline = self.deadline.filter(|_| !self.logs.is_empty());
        Some((sender, run))
    }

    /// Drops all records if the wait is over, and returns their senders.
    pub fn take_overdue_senders(&mut self, now: MonoTime) -> BTreeSet<NodeId> {
        if self.deadline.is_none_or(|at| at > now) {
            return BTreeSet::new();
        }
        std::mem::take(self)
            .logs
            .values()
            .flat_map(BTreeMap::values)
            .map(|(sender, _)| *sender)
            .collect()
    }
}
