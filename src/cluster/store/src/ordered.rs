//! The records of ordered keys, which change only through the command log.
//!
//! The caller passes the changes of committed entries in log order, so there is nothing to merge.
//! These records share the index and the lookups with all others, but gossip does not replicate
//! them, and a deletion leaves no marker behind.
//!
//! Their timestamps, which the API shows as *versions*, come from a separate clock. A leader whose
//! wall clock is far ahead can commit a record, and no node can refuse it. If that advanced the
//! clock of this node's own writes, other nodes would refuse all of them as too far in the future.

use super::{DiskWrite, MAX_TIMESTAMP, Output, Store, disk_record_key, hide_mismatched_value};
use peer_model::record::{Hlc, Key, Record};
use peer_model::time::{Now, WallTime};
use peer_model::wire::codec;
use std::collections::BTreeSet;
use std::time::Duration;

/// The smallest difference between two versions.
///
/// JavaScript clients round a version to a 64-bit float, so the API accepts the rounded form too.
/// Two versions must therefore never round to the same float. At the magnitude of a version,
/// adjacent floats are 16 apart in 2027, and at most 128 until the year 2527.
const VERSION_SPACING: u64 = 256;

impl Store {
    /// Applies the changes of a committed entry. A record without a value deletes its key. Returns
    /// the disk writes, which the caller must make atomic with the log's position.
    pub fn apply_ordered(&mut self, records: Vec<Record>) -> Vec<DiskWrite> {
        let mut writes = Vec::with_capacity(records.len());
        for mut record in records {
            // No correct leader writes such a record. Every node skips it in the same way.
            if !record.key.is_ordered() || record.stamp.hlc > MAX_TIMESTAMP {
                continue;
            }
            hide_mismatched_value(&mut record);

            if record.value.is_none() {
                writes.push(self.delete_ordered(record.key));
                continue;
            }

            writes.push((disk_record_key(&record.key), Some(codec::encode(&record))));
            self.outputs.push_back(Output::Changed(record.key.clone()));
            self.insert_ordered(record);
        }
        writes
    }

    /// Replaces all ordered records with those of a snapshot. Returns the disk writes, as
    /// [`Store::apply_ordered`] does.
    pub fn replace_ordered(&mut self, mut records: Vec<Record>) -> Vec<DiskWrite> {
        let kept: BTreeSet<&Key> = records.iter().map(|record| &record.key).collect();
        let deleted: Vec<Key> = self
            .ordered_records()
            .map(|record| record.key.clone())
            .filter(|key| !kept.contains(key))
            .collect();

        let mut writes = Vec::new();
        for key in deleted {
            writes.push(self.delete_ordered(key));
        }

        records.retain(|record| self.record(&record.key) != Some(record));
        writes.extend(self.apply_ordered(records));
        writes
    }

    /// Iterates over the ordered records in key order.
    pub fn ordered_records(&self) -> impl Iterator<Item = &Record> {
        self.records().filter(|record| record.key.is_ordered())
    }

    /// Returns a new timestamp for an ordered record. It is higher than those of all records that
    /// this node has, even if the wall clock went backward, and even after rounding to a float.
    pub fn next_version(&mut self, now: Now) -> Hlc {
        let latest = self.ordered_clock.max(self.clock);
        self.ordered_clock = Hlc::new(now.wall, 0).max(Hlc(latest.0 + VERSION_SPACING));
        self.ordered_clock
    }

    /// Leaves a gap of `length` between the timestamps that this node has and the next version.
    pub fn skip_versions(&mut self, length: Duration) {
        let latest = self.ordered_clock.max(self.clock).wall();
        self.ordered_clock = Hlc::new(WallTime(latest.0 + length.as_millis() as u64), 0);
    }

    /// Like [`Store::next_version`], but returns the next timestamp whose counter is `counter`.
    pub fn next_version_with_counter(&mut self, counter: u16, now: Now) -> Hlc {
        let next = self.next_version(now);

        // If this millisecond is already past the counter, use the next one.
        let wall = if next.counter() <= counter {
            next.wall()
        } else {
            WallTime(next.wall().0 + 1)
        };

        self.ordered_clock = Hlc::new(wall, counter);
        self.ordered_clock
    }

    /// Sets the hash of the command log's applied position, which anti-entropy compares too.
    pub fn set_log_hash(&mut self, log_hash: u32) {
        self.log_hash = log_hash;
    }

    pub(super) fn insert_ordered(&mut self, record: Record) {
        self.ordered_clock = self.ordered_clock.max(record.stamp.hlc);

        // A revision that was restored from a backup is older or newer than its record.
        if let Key::Revision(_, id) = record.key {
            self.ordered_clock = self.ordered_clock.max(id.hlc.min(MAX_TIMESTAMP));
        }

        self.records.insert((self.allocator)(record));
    }

    fn delete_ordered(&mut self, key: Key) -> DiskWrite {
        let write = (disk_record_key(&key), None);
        if self.records.remove(&key).is_some() {
            self.outputs.push_back(Output::Changed(key));
        }
        write
    }
}
