//! The replicated record store.
//!
//! The store keeps one version of each key, and defines the disk format. The records of *ordered*
//! keys come from the command log, and the `ordered` module applies them. The rest of this crate is
//! about all other records. It merges their versions by stamp (last writer wins) and maintains this
//! node's version vector. It does not interpret them, except for two rules: which node may write a
//! key, and how far ahead a timestamp may be. The `tombstones` module collects deletions.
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
//! and `lookups` reads them by type.
//!
//! Each generation of an agent numbers its writes from 1 in its own log ([`LogId`]). Only one
//! process assigns the numbers of a log, so a disk that was restored from a snapshot cannot produce
//! two records with the same number. A log with no current record is removed from the version
//! vector. Its entry covers no record that another node needs, and old generations would otherwise
//! accumulate.
//!
//! # Terms
//!
//! - A **record** is one version of a key. Its **stamp** (term, hybrid time, author) orders the
//!   versions. A **tombstone** marks a key as deleted, and to **collect** it is to delete the
//!   tombstone itself.
//! - A **generation** is one run of an agent. A **log** is the numbered sequence of its writes. A
//!   record's **position** is its log and its number there.
//! - The **version vector** has, for each log, the number up to which this node lacks no record. A
//!   log is **emptied** once none of its records is the current version of a key.
//! - A **push** sends new records at once. **Anti-entropy** is the periodic comparison of two
//!   version vectors. A **delta** has the records that one node lacks, and is sent in **pages**.
//! - The **voters** elect the leader. A **full node** has all rights, and a **worker** may only run
//!   tasks.
//! - A received record is **rejected** permanently if it is invalid. It is **refused** if it cannot
//!   be accepted yet, and is then sent again. [`Output::Rejected`] reports both.
//! - A **disk rollback** is the restore of a node's disk to an earlier state, such as a snapshot of
//!   its machine. It is unrelated to a [`Snapshot`] of the records.

mod anti_entropy;
mod delta;
mod early_records;
mod lookups;
mod ordered;
mod peer_progress;
mod records;
mod snapshot;
mod tombstones;
mod version_vector;
pub use anti_entropy::records_per_message;
pub use delta::Delta;
pub use snapshot::Snapshot;
#[cfg(test)]
mod tests;

use delta::PartialDelta;
use early_records::EarlyRecords;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::codec::{self, CodecError};
use peer_model::wire::envelope::Writer;
use peer_model::wire::message::{Message, VersionVector};
use peer_model::wire::version::Feature;
use peer_progress::PeerProgress;
use records::RecordIndex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use version_vector::VersionTracker;

/// Prefix of the disk keys of records. The encoded record key follows it.
const RECORD_PREFIX: u8 = b'r';
/// Prefix of the disk keys of version vector entries. The encoded log id follows it.
const LOG_PREFIX: u8 = b'n';
/// Bit mask that limits the random jump of the hybrid clock at startup to 16 milliseconds.
const STARTUP_CLOCK_JUMP_MASK: u32 = 0xf_ffff;
/// Size limit for decoding the key or the value of a version vector entry.
const MAX_LOG_ENTRY_BYTES: usize = 64;
/// Minimum interval between two reports of refused records of the same node.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of nodes whose refused records are reported within one interval.
const MAX_REFUSAL_REPORTS: usize = 1_024;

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

/// The reason why the stored records could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A disk entry could not be decoded.
    #[error("record {key:02x?}: {reason}")]
    Record {
        /// The entry's disk key.
        key: Vec<u8>,
        /// The decoding error.
        reason: CodecError,
    },
    /// The record under this disk key belongs to a different key.
    #[error("record {0:02x?} does not match its key")]
    KeyMismatch(Vec<u8>),
    /// The record under this disk key has an impossibly high timestamp.
    #[error("record {0:02x?} has an invalid timestamp")]
    InvalidTimestamp(Vec<u8>),
}

impl Store {
    /// Loads the store from the disk entries in `durable`, ignoring entries with other prefixes.
    /// `generation` must be a new random value for each run of the agent.
    pub fn load<'a>(
        me: NodeId,
        generation: u64,
        allocator: RecordAllocator,
        durable: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>,
    ) -> Result<Self, LoadError> {
        let mut store = Self::empty(me, generation, allocator);

        let mut logs = VersionVector::new();
        for (key, bytes) in durable {
            let decode_error = |reason| LoadError::Record {
                key: key.clone(),
                reason,
            };
            match key.split_first() {
                Some((&RECORD_PREFIX, _)) => {
                    let record = decode_disk_record(key, bytes)?;
                    if record.key.is_ordered() {
                        store.insert_ordered(record);
                    } else {
                        store.clock = store.clock.max(record.stamp.hlc);
                        store.insert(allocator(record));
                    }
                }
                Some((&LOG_PREFIX, log)) => {
                    let log = codec::decode(log, MAX_LOG_ENTRY_BYTES).map_err(decode_error)?;
                    let number = codec::decode(bytes, MAX_LOG_ENTRY_BYTES).map_err(decode_error)?;
                    logs.insert(log, number);
                }
                _ => {}
            }
        }

        // The records are loaded first, because a log without records gets no version.
        for (log, number) in logs {
            if log.author == me {
                store.previous_generations.insert(log.generation, number);
            }
            if store.has_records(log) {
                store.versions.set(log, number);
            }
        }

        store.start_own_log(generation);
        store.possibly_empty_logs.clear();
        Ok(store)
    }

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

    /// Starts the log of this generation, under an id that no known earlier generation has used.
    fn start_own_log(&mut self, random: u64) {
        let mut generation = (random ^ (random >> 32)) as u32;
        while self.previous_generations.contains_key(&generation) {
            generation = generation.wrapping_add(1);
        }

        if is_injected(Bug::ReusesLogAfterRestart) {
            generation = 1;
            self.own_number = self.previous_generations.get(&1).copied().unwrap_or(0);
        }
        self.own_log.generation = generation;
        self.peer_progress
            .set_tracked_logs(BTreeSet::from([self.own_log]));

        // Two generations that start from the same disk snapshot must not issue the same
        // timestamps, because a timestamp permanently identifies a revision. Each generation
        // therefore advances the clock by its own random amount.
        if !self.is_empty() {
            self.clock.0 += u64::from(generation & STARTUP_CLOCK_JUMP_MASK);
        }
    }

    // Reads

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

    // Writes

    /// Returns a new timestamp that is higher than all timestamps issued or accepted so far, even
    /// if the wall clock went backward.
    pub fn next_timestamp(&mut self, now: Now) -> Hlc {
        self.clock = Hlc::new(now.wall, 0).max(Hlc(self.clock.0 + 1));
        self.clock
    }

    /// Writes `changes` atomically with this node as the author, and returns their stamps. A `None`
    /// value writes a tombstone. The records to persist and push are queued as outputs.
    ///
    /// No key may be ordered, and each value must match its key. `term` must be the leader's term
    /// for leader-owned keys, and [`Term::ZERO`] for other keys and for a new provisional task.
    /// Debug builds assert all of this.
    pub fn write(
        &mut self,
        changes: Vec<(Key, Option<Value>)>,
        term: Term,
        now: Now,
    ) -> Vec<Stamp> {
        let mut records = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            records.push(self.append(key, value, term, now));
        }

        let stamps = records.iter().map(|record| record.stamp).collect();
        self.commit_own(records);
        stamps
    }

    /// Adds a record with a new timestamp to this generation's log. The caller must persist and
    /// push it.
    fn append(&mut self, key: Key, value: Option<Value>, term: Term, now: Now) -> Arc<Record> {
        debug_assert!(!key.is_ordered(), "{key:?} belongs to the command log");
        debug_assert!(
            value.as_ref().is_none_or(|v| key.matches_value(v)),
            "the value does not match the key {key:?}"
        );

        let stamp = Stamp {
            term,
            hlc: self.next_timestamp(now),
            author: self.me,
        };
        let seq = self.next_seq();
        let record = (self.allocator)(Record {
            key,
            value,
            extension: None,
            stamp,
            seq,
        });
        debug_assert!(
            has_valid_term(&record),
            "wrong term for {:?}: only leader-owned keys have a term",
            record.key
        );

        self.insert_if_newer(&record);
        record
    }

    /// Persists and pushes new records of this generation's log.
    fn commit_own(&mut self, records: Vec<Arc<Record>>) {
        if !records.is_empty() {
            self.commit(&records, BTreeSet::from([self.own_log]));
            self.push(records);
        }
    }

    /// Queues new records of this node for sending to the other nodes.
    fn push(&mut self, records: Vec<Arc<Record>>) {
        let records = records.into_iter().map(Arc::unwrap_or_clone).collect();
        self.outputs.push_back(Output::Push(records));
    }

    fn next_seq(&mut self) -> u64 {
        if self.own_number == u32::MAX {
            // The numbers of this log are exhausted, so start a new log.
            self.own_log.generation = self.own_log.generation.wrapping_add(1);
            self.own_number = 0;
        }

        self.own_number += 1;
        self.versions.set(self.own_log, self.own_number);
        self.own_log.seq(self.own_number)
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

    /// Validates and merges a received record. Returns true if it became the current version of its
    /// key.
    fn merge(&mut self, record: &Arc<Record>) -> bool {
        if let Some(reason) = rejection_reason(record) {
            self.rejected_count += 1;
            self.outputs.push_back(Output::Rejected {
                author: record.stamp.author,
                reason,
            });
            return false;
        }

        self.clock = self.clock.max(record.stamp.hlc);
        self.insert_if_newer(record)
    }

    /// Returns true, and reports the refusal, if the record's timestamp is too far ahead of the
    /// local clock.
    ///
    /// The version vector advances past an invalid record, but not past this one, because the local
    /// clock may be the wrong one. Until the clock is fixed, this node neither stores nor
    /// acknowledges this record or any later record of its log.
    fn check_too_far_ahead(&mut self, record: &Record, now: Now) -> bool {
        if !is_too_far_ahead(record, now) {
            return false;
        }

        let reason = "its timestamp is too far ahead (max_clock_drift): \
                      check the clocks of that node and this node";
        self.report_refused(record.stamp.author, 1, reason, now.mono);
        true
    }

    /// Counts `count` records of `author` that were refused and will be sent again. Reports them at
    /// most once a minute for each author.
    pub fn report_refused(
        &mut self,
        author: NodeId,
        count: u64,
        reason: &'static str,
        now: MonoTime,
    ) {
        if count == 0 {
            return;
        }
        self.rejected_count += count;

        let reported = &mut self.refusal_reported_at;
        reported.retain(|_, reported_at| now.since(*reported_at) < REFUSAL_REPORT_INTERVAL);
        if reported.contains_key(&author) || reported.len() >= MAX_REFUSAL_REPORTS {
            return;
        }

        reported.insert(author, now);
        self.outputs.push_back(Output::Rejected { author, reason });
    }

    /// Stores the record if it is newer than the current version of its key. Returns true if it was
    /// stored.
    fn insert_if_newer(&mut self, record: &Arc<Record>) -> bool {
        if let Some(stored) = self.records.get(&record.key)
            && version_order(record) <= version_order(stored)
        {
            return false;
        }

        self.outputs.push_back(Output::Changed(record.key.clone()));
        self.insert(record.clone());
        true
    }

    /// Makes `record` the current version of its key in all indexes, even if it is not newer.
    fn insert(&mut self, record: Arc<Record>) {
        if let Some(old) = self.records.insert(record.clone()) {
            self.remove_from_log_index(&old);
        }
        self.by_log.insert(record.position(), record);
    }

    fn remove_from_log_index(&mut self, old: &Record) {
        let (log, number) = old.position();
        self.by_log.remove(&(log, number));
        if self.possibly_empty_logs.last() != Some(&log) {
            self.possibly_empty_logs.push(log);
        }
    }

    /// Queues one disk write, which is all that *commit* means in this crate. It contains those of
    /// `records` that are still current, and the version vector entries of `changed_logs` and of
    /// the logs that lost records.
    fn commit(&mut self, records: &[Arc<Record>], mut changed_logs: BTreeSet<LogId>) {
        let mut writes: Vec<DiskWrite> = records
            .iter()
            .filter(|record| self.is_current(record))
            .map(|record| {
                (
                    disk_record_key(&record.key),
                    Some(codec::encode(record.as_ref())),
                )
            })
            .collect();

        changed_logs.extend(self.possibly_empty_logs.drain(..));
        for log in changed_logs {
            self.commit_log(log, &mut writes);
        }

        if !writes.is_empty() {
            writes.sort_unstable();
            self.outputs.push_back(Output::Persist(writes));
        }
    }

    fn is_current(&self, record: &Arc<Record>) -> bool {
        let stored = self.records.get(&record.key);
        stored.is_some_and(|stored| Arc::ptr_eq(stored, record))
    }

    /// Removes `log` from the version vector if it has no current record, and adds the change of
    /// its disk entry to `writes`.
    fn commit_log(&mut self, log: LogId, writes: &mut Vec<DiskWrite>) {
        let number = self.versions.get(log);
        if !self.has_records(log) {
            self.versions.set(log, 0);
        }

        let is_own = log.author == self.me;
        if is_own && log != self.own_log {
            let highest = self.previous_generations.entry(log.generation).or_default();
            *highest = (*highest).max(number);
        }

        // The entries of this node's own logs stay on disk, even if a log is empty. They are
        // needed to detect a disk rollback.
        if !is_own && self.versions.get(log) == 0 {
            writes.push((disk_log_key(log), None));
        } else if number > 0 {
            writes.push((disk_log_key(log), Some(codec::encode(&number))));
        }
    }
}

/// Decodes and checks the record that is stored under the disk key `key`.
fn decode_disk_record(key: &[u8], bytes: &[u8]) -> Result<Record, LoadError> {
    let mut record: Record =
        codec::decode(bytes, limits::MAX_MESSAGE_BYTES).map_err(|reason| LoadError::Record {
            key: key.to_vec(),
            reason,
        })?;
    if key != disk_record_key(&record.key) {
        return Err(LoadError::KeyMismatch(key.to_vec()));
    }

    // An earlier release may have stored this value without being able to check it.
    hide_mismatched_value(&mut record);

    if record.stamp.hlc > MAX_TIMESTAMP {
        return Err(LoadError::InvalidTimestamp(key.to_vec()));
    }
    Ok(record)
}

/// Makes a value that does not match its key opaque, so that no lookup returns it.
fn hide_mismatched_value(record: &mut Record) {
    if let Some(value) = &mut record.value
        && !record.key.matches_value(value)
    {
        *value = Value::Unknown(Box::new(value.to_raw()));
    }
}

/// The rank of a version among those of its key. The highest wins, and the fields are compared in
/// order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VersionOrder {
    term: Term,
    hlc: Hlc,
    /// Two generations that started from the same disk snapshot can issue the same stamp. The
    /// position then breaks the tie in the same way on all nodes.
    position: Position,
}

fn version_order(record: &Record) -> VersionOrder {
    VersionOrder {
        term: record.stamp.term,
        hlc: record.stamp.hlc,
        position: record.position(),
    }
}

/// Returns true if a record has a term exactly if the leader owns its key. A provisional task
/// is exempt, because a node writes it without a leader.
fn has_valid_term(record: &Record) -> bool {
    let has_term = record.stamp.term != Term::ZERO;
    record.key.is_leader_owned() == has_term || record.is_provisional_task()
}

/// Returns true if the record's timestamp is more than the allowed drift ahead of the local clock.
fn is_too_far_ahead(record: &Record, now: Now) -> bool {
    let max_drift_ms = limits::MAX_CLOCK_DRIFT.as_millis() as u64;
    let limit = WallTime(now.wall.0.saturating_add(max_drift_ms));
    record.stamp.hlc.wall() > limit && !is_injected(Bug::HlcUnbounded)
}

/// Returns the reason why a received record is invalid, or `None` if it is valid.
fn rejection_reason(record: &Record) -> Option<&'static str> {
    if let Some(value) = &record.value
        && !record.key.matches_value(value)
    {
        return Some("its value does not match its key");
    }
    if record.key.encoded_len() > limits::MAX_KEY_BYTES
        || record.value_len() > limits::MAX_RECORD_BYTES
    {
        return Some("it is larger than the limit (max_record_bytes)");
    }

    if record.key.is_ordered() {
        return Some("its key changes only through the command log");
    }
    if !has_valid_term(record) {
        return Some("leader-owned records must have a term, and other records must not");
    }
    if record.stamp.term != Term::ZERO && record.stamp.term.node != record.stamp.author {
        return Some("it is a leader-owned record, but its author is not the leader of its term");
    }
    if belongs_to_other_node(record) {
        return Some("it belongs to one node, but another node wrote it");
    }

    None
}

/// Returns true if only one node may write the record's value, and its author is another node. Any
/// node may write a tombstone.
fn belongs_to_other_node(record: &Record) -> bool {
    let author = record.stamp.author;
    match (&record.key, &record.value) {
        (Key::TaskStatus(_), Some(Value::TaskStatus(status))) => status.node != author,
        (Key::TaskStatus(_), _) | (_, None) => false,
        (key, Some(_)) => key.writer() == Writer::Node && key.owner() != Some(author),
    }
}

/// Returns the record key in a disk key, or `None` if the disk entry is not a record.
pub fn decode_disk_record_key(entry: &[u8]) -> Option<Key> {
    let encoded = entry.strip_prefix(&[RECORD_PREFIX])?;
    codec::decode(encoded, limits::MAX_MESSAGE_BYTES).ok()
}

/// Returns the disk key under which the record of `key` is stored.
pub fn disk_record_key(key: &Key) -> Vec<u8> {
    codec::encode_with_prefix(RECORD_PREFIX, key)
}

/// Returns the disk key under which the version vector entry of `log` is stored.
pub fn disk_log_key(log: LogId) -> Vec<u8> {
    codec::encode_with_prefix(LOG_PREFIX, &log)
}
