//! Simulated disk.
//!
//! Write batches are atomic and ordered, like the agent's transactions. A crash keeps every
//! acknowledged batch and a random prefix of the others.

use crate::rng::Rng;
use foldhash::fast::FixedState;
use indexmap::{IndexMap, IndexSet};
use peer_core::inspect::PersistedState;
use peer_core::io::PersistId;
use peer_model::command_log::LogPosition;
use peer_model::record::Record;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// A key or a value. The disk, its snapshots and the checker share one copy.
pub type Blob = Rc<[u8]>;
/// An atomic batch of writes. A value of `None` deletes the key.
pub type Writes = Rc<[(Blob, Option<Blob>)]>;

/// Minimum time between two snapshots kept for disk rollback faults.
const SNAPSHOT_INTERVAL_US: u64 = 10_000_000;
const MAX_SNAPSHOTS: usize = 12;

/// The contents of a disk at one moment.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct DiskImage(IndexMap<Blob, Blob, FixedState>);

impl DiskImage {
    /// Returns whether the disk has no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the store records on the disk.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        self.0
            .keys()
            .filter_map(|entry| self.record(&peer_core::inspect::key_on_disk(entry)?))
    }

    /// Returns the position of the last entry of the command log, or `None` if it cannot be loaded.
    pub fn last_log_position(&self) -> Option<LogPosition> {
        let entries = self
            .0
            .iter()
            .map(|(key, value)| (key.as_ref(), value.as_ref()));
        peer_core::inspect::last_log_position(entries)
    }

    /// Returns the contents in the form that a core boots from.
    pub fn to_map(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.0
            .iter()
            .map(|(key, value)| (key.to_vec(), value.to_vec()))
            .collect()
    }

    /// Applies a batch of writes.
    pub fn apply(&mut self, writes: &Writes) {
        for (key, value) in writes.iter() {
            match value {
                Some(value) => self.0.insert(key.clone(), value.clone()),
                None => self.0.swap_remove(key),
            };
        }
    }
}

impl PersistedState for DiskImage {
    fn raw_value(&self, entry: &[u8]) -> Option<&[u8]> {
        self.0.get(entry).map(Rc::as_ref)
    }
}

/// The outcome of a batch of writes, which is decided when the batch is issued.
#[derive(Debug, Clone, Copy)]
pub struct WriteOutcome {
    /// The true time at which the core receives the result.
    pub finishes_at: u64,
    /// Whether the result is an error.
    pub fails: bool,
}

/// One node's disk. All times are true time in microseconds.
#[derive(Debug, Default)]
pub struct Disk {
    image: DiskImage,
    /// The batches that were issued but are not durable yet, oldest first.
    pending: VecDeque<(PersistId, Writes)>,
    /// Keys written since the last call to `take_touched_keys`. `None` before the first call and
    /// after a rollback, when any key may have changed.
    touched: Option<IndexSet<Blob, FixedState>>,
    /// Earlier contents, each with its time, oldest first.
    snapshots: VecDeque<(u64, DiskImage)>,
    keeps_snapshots: bool,
    /// Writes fail until this time.
    pub full_until: u64,
    /// Whether the latest write has failed or will fail. Later writes also fail until the core
    /// retries it.
    has_failed_write: bool,
    /// Writes are slow until this time.
    pub slow_until: u64,
    /// Mean extra latency of a slow write.
    pub slow_us: u64,
    /// Completion time of the latest write. Writes complete in order.
    busy_until: u64,
}

impl Disk {
    /// Creates an empty disk. [`Disk::restore_snapshot`] requires `keeps_snapshots`.
    pub fn new(keeps_snapshots: bool) -> Self {
        Self {
            keeps_snapshots,
            ..Self::default()
        }
    }

    /// Returns the durable contents.
    pub fn image(&self) -> &DiskImage {
        &self.image
    }

    /// Returns the keys written since the previous call, or `None` if any key may have changed.
    pub fn take_touched_keys(&mut self) -> Option<IndexSet<Blob, FixedState>> {
        self.touched.replace(IndexSet::default())
    }

    /// Returns whether the next batch reaches the disk. After a failed write, none does until the
    /// core retries.
    pub fn accepts(&self, is_retry: bool) -> bool {
        is_retry || !self.has_failed_write
    }

    /// Decides the outcome of the next batch.
    pub fn schedule_write(
        &mut self,
        now: u64,
        is_retry: bool,
        mean_latency_us: u64,
        rng: &mut Rng,
    ) -> WriteOutcome {
        let extra_us = if self.slow_until > now {
            rng.exponential(self.slow_us)
        } else {
            0
        };
        let latency_us = 50 + rng.exponential(mean_latency_us) + extra_us;
        self.busy_until = self.busy_until.max(now + latency_us);

        let is_full = self.full_until > now;
        self.has_failed_write = is_full || !self.accepts(is_retry);

        WriteOutcome {
            finishes_at: self.busy_until,
            fails: self.has_failed_write,
        }
    }

    /// Queues a batch. It is not durable until it completes.
    pub fn issue(&mut self, id: PersistId, writes: Writes) {
        self.pending.push_back((id, writes));
    }

    /// Makes this batch and all earlier batches durable.
    pub fn complete(&mut self, id: PersistId, now: u64) {
        if self.keeps_snapshots {
            self.take_snapshot_if_due(now);
        }

        while let Some((_, writes)) = self.pending.pop_front_if(|(first, _)| *first <= id) {
            self.apply(&writes);
        }
    }

    fn take_snapshot_if_due(&mut self, now: u64) {
        let latest = self.snapshots.back();
        if latest.is_some_and(|(at, _)| now - at < SNAPSHOT_INTERVAL_US) {
            return;
        }

        self.snapshots.push_back((now, self.image.clone()));
        if self.snapshots.len() > MAX_SNAPSHOTS {
            self.snapshots.pop_front();
        }
    }

    fn apply(&mut self, writes: &Writes) {
        self.image.apply(writes);
        if let Some(touched) = &mut self.touched {
            touched.extend(writes.iter().map(|(key, _)| key.clone()));
        }
    }

    /// Discards a batch that failed.
    pub fn discard(&mut self, id: PersistId) {
        self.pending.retain(|(other, _)| *other != id);
    }

    /// Simulates a crash: applies a random prefix of the queued batches and discards the rest.
    pub fn crash(&mut self, rng: &mut Rng) {
        let kept = rng.index(self.pending.len() + 1);
        let pending = std::mem::take(&mut self.pending);
        for (_, writes) in pending.into_iter().take(kept) {
            self.apply(&writes);
        }

        self.busy_until = 0;
        self.has_failed_write = false;
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self) {
        *self = Self::new(self.keeps_snapshots);
    }

    /// Restores the newest non-empty snapshot that is at least `min_age` microseconds old. Returns
    /// false if there is none.
    pub fn restore_snapshot(&mut self, now: u64, min_age: u64) -> bool {
        self.touched = None;

        let Some((_, image)) = self
            .snapshots
            .iter()
            .rev()
            .find(|(at, image)| at + min_age <= now && !image.is_empty())
        else {
            return false;
        };

        self.image = image.clone();
        self.snapshots.clear();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(n: u8) -> Writes {
        [([n].into(), Some([n].into()))].into()
    }

    #[test]
    fn crash_keeps_acknowledged_writes_and_prefix_of_others() {
        for seed in 0..50 {
            let mut disk = Disk::new(false);
            for n in 1..=5 {
                disk.issue(PersistId(u64::from(n)), put(n));
            }
            disk.complete(PersistId(2), 1);
            disk.crash(&mut Rng::for_purpose(seed, "disk"));
            let kept: Vec<u8> = disk.image().to_map().keys().map(|k| k[0]).collect();
            assert!(
                kept.len() >= 2 && kept.iter().copied().eq(1..=kept.len() as u8),
                "{kept:?}"
            );
        }
    }

    #[test]
    fn restored_disk_has_earlier_contents() {
        let mut disk = Disk::new(true);
        for n in 1..=5u8 {
            disk.issue(PersistId(u64::from(n)), put(n));
            disk.complete(PersistId(u64::from(n)), u64::from(n) * SNAPSHOT_INTERVAL_US);
        }
        assert!(disk.restore_snapshot(5 * SNAPSHOT_INTERVAL_US, 2 * SNAPSHOT_INTERVAL_US));
        assert_eq!(disk.image().to_map().len(), 2);
        assert!(
            !disk.restore_snapshot(5 * SNAPSHOT_INTERVAL_US, 0),
            "a restore discards all snapshots"
        );
    }
}
