//! The replicated record store.
//!
//! The store keeps one version of each key, and defines the disk format. The records of ordered
//! keys come from the command log, and the `ordered` module applies them. The rest of this crate is
//! about all other records. It merges their versions (last writer wins) and maintains this node's
//! version vector. It does not interpret them, except for two rules: which node may write a key,
//! and how far ahead a timestamp may be. A deletion leaves a tombstone, which the `tombstones`
//! module later collects.
//!
//! Invariants:
//!
//! - The version of a merged key never moves backward, until its tombstone is collected. The
//!   `snapshot` module describes the exceptions.
//! - The version vector only covers records that are stored, or that a stored record has
//!   superseded.
//!
//! Replication uses Scuttlebutt (van Renesse et al., 2008). See the `anti_entropy` module, which
//! builds on `version_vector`, `delta` and `peer_progress`. `records` indexes the stored records,
//! and `lookups` reads them by type. `own_writes` and `merge` add records, and `disk` loads and
//! persists them.
//!
//! Each generation of an agent numbers its writes from 1 in its own log ([`LogId`]). Only one
//! process assigns the numbers of a log, so a disk that was restored from a snapshot cannot produce
//! two records with the same number. A log with no current record is removed from the version
//! vector. Its entry covers no record that another node needs, and old generations would otherwise
//! accumulate.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - A record's **stamp** (term, hybrid time, author) orders the versions of its key. Its
//!   **position** is its log and its number there.
//! - To **collect** a tombstone is to delete the tombstone itself.
//! - A node's **version** of a log is the number up to which it lacks no record. A log is
//!   **emptied** once none of its records is the current version of a key.
//! - A **push** sends new records at once. A **delta** has the records that one node lacks, and is
//!   sent in **pages**.
//! - A received record is **rejected** permanently if it is invalid. It is **refused** if it cannot
//!   be accepted yet, and is then sent again. [`Output::Rejected`] reports both.
//! - A **disk rollback** is the restore of a node's disk to an earlier state, such as a snapshot of
//!   its machine. It is unrelated to a [`Snapshot`] of the records.

mod anti_entropy;
mod delta;
mod disk;
mod early_records;
mod lookups;
mod merge;
mod ordered;
mod own_writes;
mod peer_progress;
mod records;
mod snapshot;
mod staging;
mod tombstones;
mod version_vector;
pub use anti_entropy::records_per_message;
pub use delta::Delta;
pub use snapshot::Snapshot;
pub use staging::Displaced;
#[cfg(test)]
mod tests;

use delta::PartialDelta;
pub use disk::{LoadError, decode_disk_record_key, disk_log_key, disk_record_key};
use early_records::EarlyRecords;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::limits;
use peer_model::record::{Hlc, Key, LogId, Record, Value};
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;
use peer_model::time::MonoTime;
use peer_model::wire::message::{Message, VersionVector};
use peer_model::wire::version::Feature;
use peer_progress::PeerProgress;
use records::RecordIndex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use version_vector::VersionTracker;

/// A record's log, and its number in that log.
type Position = (LogId, u32);

/// A disk key and its new value. `None` deletes the entry.
pub type DiskWrite = (Vec<u8>, Option<Vec<u8>>);

/// Moves a record to the heap. The agent uses `Arc::new`. The simulator, which runs many cores in
/// one process, can use it to share one copy of identical records.
pub type RecordAllocator = fn(Record) -> Arc<Record>;

/// The records of a service that are stored in an earlier format, converted to the current one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigratedService {
    /// The value of [`Store::service`] and [`Store::services`].
    pub service: Service,
    /// The value of [`Store::rollout`].
    pub rollout: Rollout,
}

/// One node's replica of all records. It performs no I/O: the caller executes the [`Output`]s.
pub struct Store {
    me: NodeId,
    records: RecordIndex,
    /// The current version of each key, indexed by log position. Deltas are built from this index.
    by_log: BTreeMap<Position, Arc<Record>>,
    allocator: RecordAllocator,
    /// See [`Store::set_migrated_service`].
    migrated_services: BTreeMap<ServiceId, MigratedService>,

    // Replication.
    versions: VersionTracker,
    peer_progress: PeerProgress,
    partial_delta: Option<PartialDelta>,
    early_records: EarlyRecords,
    /// False if deltas contain only this node's own logs.
    is_relaying: bool,
    /// The recipient and the nonce of the open request for a snapshot.
    snapshot_request: Option<(NodeId, u64)>,

    // The ordered records.
    /// The highest timestamp of an ordered record that this node has issued or applied.
    ordered_clock: Hlc,
    /// The hash of the command log's applied position.
    log_hash: u32,

    // This node's own writes.
    /// The highest hybrid timestamp that this node has issued or accepted.
    clock: Hlc,
    /// The log of the current generation.
    own_log: LogId,
    /// Number of the last write in `own_log`.
    own_number: u32,
    /// For each previous generation of this node, the highest record number that is known locally.
    previous_generations: BTreeMap<u32, u32>,
    /// True once a peer has shown that it has writes of this node that the local disk lacks.
    rollback_detected: bool,

    // Collection of tombstones.
    /// Stored tombstones that another node has already collected, which proves that every member
    /// received them.
    collected_by_peers: BTreeSet<Position>,
    /// Expired tombstones that every member has, each with the time at which this node learned
    /// that.
    acked_by_all: BTreeMap<Position, MonoTime>,

    /// Logs that may have lost their last current record since the last [`Store::commit`].
    possibly_empty_logs: Vec<LogId>,

    rejected_count: u64,
    /// When a refused record was last reported for each node.
    refusal_reported_at: BTreeMap<NodeId, MonoTime>,
    outputs: VecDeque<Output>,
}

/// An action or notification for the caller of the [`Store`].
#[derive(Debug, PartialEq)]
pub enum Output {
    /// Writes these disk entries atomically. A `None` value deletes the entry. The outputs since
    /// the previous `Persist` depend on this write.
    Persist(Vec<(Vec<u8>, Option<Vec<u8>>)>),
    /// This key has a new version or was deleted.
    Changed(Key),
    /// Sends a message to another node.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Pushes these newly written records to the other nodes.
    Push(Vec<Record>),
    /// A peer has writes from a previous generation of this node that the local disk lacks, so the
    /// disk was restored from a snapshot. Reported at most once per generation.
    DiskRollback {
        /// Highest record number of the affected log on the local disk.
        local_number: u32,
        /// Highest record number of that log on the peer.
        peer_number: u32,
    },
    /// A received record was rejected.
    Rejected {
        /// The node that wrote the record.
        author: NodeId,
        /// Why the record was rejected.
        reason: &'static str,
    },
}

/// Highest valid timestamp, in the year 6429. A later one comes from a corrupt disk, and could
/// leave no room for the timestamps of new writes.
const MAX_TIMESTAMP: Hlc = Hlc(u64::MAX / 2);

impl Store {
    fn empty(me: NodeId, seed: u64, allocator: RecordAllocator) -> Self {
        Self {
            me,
            records: RecordIndex::new(seed),
            by_log: BTreeMap::new(),
            migrated_services: BTreeMap::new(),
            allocator,
            versions: VersionTracker::default(),
            peer_progress: PeerProgress::default(),
            partial_delta: None,
            early_records: EarlyRecords::default(),
            is_relaying: true,
            snapshot_request: None,
            ordered_clock: Hlc::default(),
            log_hash: 0,
            clock: Hlc::default(),
            own_log: LogId {
                author: me,
                generation: 0,
            },
            own_number: 0,
            previous_generations: BTreeMap::new(),
            rollback_detected: false,
            collected_by_peers: BTreeSet::new(),
            acked_by_all: BTreeMap::new(),
            possibly_empty_logs: Vec::new(),
            rejected_count: 0,
            refusal_reported_at: BTreeMap::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the value of `key`, or `None` if it is absent or deleted.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<&Value> {
        self.records.get(key)?.value.as_ref()
    }

    /// Returns the current record of `key`, which may be a tombstone.
    pub fn record(&self, key: &Key) -> Option<&Record> {
        self.records.get(key).map(Arc::as_ref)
    }

    /// Returns the timestamp of the key's value, which the API reports as Docker's `Version.Index`.
    /// Returns `None` if the key is absent or deleted.
    pub fn index(&self, key: &Key) -> Option<Hlc> {
        let record = self.records.get(key)?;
        record.value.is_some().then_some(record.stamp.hlc)
    }

    /// Returns the number of records, including tombstones.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the number of tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.records.tombstone_count()
    }

    /// Returns the number of records whose value this build cannot read.
    pub fn unknown_count(&self) -> usize {
        self.records.unknown_count()
    }

    /// Returns the protocol version that every agent must support, because a feature of that
    /// version has been used.
    pub fn min_protocol(&self) -> u16 {
        let all_versions = Key::MinProtocol(0)..=Key::MinProtocol(u16::MAX);
        match self.records.keys_in(all_versions).next_back() {
            Some(Key::MinProtocol(version)) => *version,
            _ => Feature::BASE.since,
        }
    }

    /// Returns true if there are no records and no tombstones.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Iterates over all records in key order, including tombstones.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().map(Arc::as_ref)
    }

    /// Like [`Store::records`], but yields shared pointers. Records are immutable, so equal
    /// pointers mean equal records.
    pub fn shared_records(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.records.iter()
    }

    /// Returns how many times a received record was rejected since the store was loaded.
    pub fn rejected_count(&self) -> u64 {
        self.rejected_count
    }

    /// Returns the number of acknowledgements of other nodes that the store remembers.
    pub fn tracked_acks(&self) -> usize {
        self.peer_progress.len()
    }

    /// Returns the highest timestamp that this node has issued or accepted.
    pub fn clock(&self) -> Hlc {
        self.clock
    }

    /// Returns this node's version vector.
    pub fn version_vector(&self) -> &VersionVector {
        self.versions.logs()
    }

    /// Returns true if this node has all of `author`'s writes up to `seq` in the generation of
    /// `seq`.
    pub fn has_writes(&self, author: NodeId, seq: u64) -> bool {
        let (log, number) = LogId::from_seq(author, seq);
        self.versions.get(log) >= number
    }

    /// Returns the sequence number of this node's last write.
    pub fn own_seq(&self) -> u64 {
        self.own_log.seq(self.own_number)
    }

    /// Returns true if `node` is known to have all of `author`'s writes up to `seq` in the
    /// generation of `seq`.
    pub fn peer_has_writes(&self, node: NodeId, author: NodeId, seq: u64) -> bool {
        let (log, number) = LogId::from_seq(author, seq);
        self.peer_has(node, log, number)
    }

    /// Returns the number of writes of the current generation that `node` has not acknowledged.
    pub fn replication_lag(&self, node: NodeId) -> u32 {
        self.own_number
            .saturating_sub(self.peer_progress.acked_version(node, self.own_log))
    }

    /// Returns true if `node`, which may be the local node, is known to have `log` up to `number`.
    pub fn peer_has(&self, node: NodeId, log: LogId, number: u32) -> bool {
        if node == self.me {
            self.versions.get(log) >= number
        } else {
            self.peer_progress.has_acked(node, log, number)
        }
    }

    /// Iterates over this generation's writes after the sequence number `after`, skipping
    /// superseded ones.
    pub fn written_since(&self, after: u64) -> impl Iterator<Item = &Record> {
        let (log, number) = LogId::from_seq(self.me, after);
        let first = if log == self.own_log {
            number.saturating_add(1)
        } else {
            1
        };

        let range = (self.own_log, first)..=(self.own_log, u32::MAX);
        self.by_log.range(range).map(|(_, record)| record.as_ref())
    }

    /// Returns true if any current record belongs to `log`.
    fn has_records(&self, log: LogId) -> bool {
        let next = self.by_log.range((log, 0)..).next();
        next.is_some_and(|((next_log, _), _)| *next_log == log)
    }

    /// Returns true if [`Store::poll_output`] would return an output.
    pub fn has_outputs(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Returns the next queued output, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        limits::shrink_if_empty(&mut self.outputs);
        self.outputs.pop_front()
    }
}

/// Makes a value that does not match its key opaque, so that no lookup returns it.
fn hide_mismatched_value(record: &mut Record) {
    if let Some(value) = &mut record.value
        && !record.key.matches_value(value)
    {
        *value = Value::Unknown(Box::new(value.to_raw()));
    }
}
