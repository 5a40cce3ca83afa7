//! The replicated record store.
//!
//! The store keeps one version of each key and merges versions by their stamp (last writer wins).
//! It also maintains this node's version vector and defines the disk format. It does not interpret
//! records, except for three merge rules: which node may write a key, that the removal of a node is
//! final, and how far ahead a timestamp may be.
//!
//! Invariants:
//!
//! - The version of a key never moves backward.
//! - The version vector only covers records that are stored, or that a stored record has
//!   superseded.
//!
//! Replication uses Scuttlebutt (van Renesse et al., 2008). See the `anti_entropy` module.
//!
//! Each generation of an agent numbers its writes from 1 in its own log ([`LogId`]). Only one
//! process assigns the numbers of a log, so a disk that was restored from a snapshot cannot produce
//! two records with the same number. A log with no current record is removed from the version
//! vector. Its entry covers no record that another node needs, and old generations would otherwise
//! accumulate.

mod delta;
mod anti_entropy;
mod version_vector;
mod peer_progress;
mod records;
pub use delta::Delta;
pub use anti_entropy::fits_one_message;
#[cfg(test)]
mod tests;

use delta::Reading;
use version_vector::Held;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits;
use peer_model::object::{Object, ObjectKind};
use peer_model::record::{Hlc, Key, Log, Record, RevisionId, Stamp, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::service::{Revision, Service};
use peer_model::task::{Task, TaskStatus};
use peer_model::time::{Mono, Now, Wall};
use peer_model::wire::codec::{self, CodecError};
use peer_model::wire::message::{Digest, Message};
use peer_progress::Peers;
use records::{Kind, Records};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Prefix of the disk keys of records. The encoded record key follows it.
const DISK_RECORD: u8 = b'r';
/// Prefix of the disk keys of version vector entries. The encoded log id follows it.
const DISK_LOG: u8 = b'n';
/// Bit mask that limits the random jump of the hybrid clock at startup to 16 milliseconds.
const MAX_LEAP: u32 = 0xf_ffff;
/// Minimum interval between two reports that the same node's clock is too far ahead.
const TELL_AGAIN: Duration = Duration::from_secs(60);
/// Upper bound on the delivery time of a message. A connection that is silent for a fraction of
/// this time is closed, and its messages are dropped.
const UNDER_WAY: Duration = Duration::from_secs(30);
/// Maximum number of nodes whose clock drift is reported within one interval.
const MAX_TOLD: usize = 1_024;
/// Prefix of the version vector entries of early agent versions, which had one entry for each
/// author.
const DISK_OLD_DIGEST: u8 = b'd';

/// Moves a record to the heap. The agent uses `Arc::new`. The simulator, which runs many cores in
/// one process, can use it to share one copy of identical records.
pub type Keep = fn(Record) -> Arc<Record>;

/// One node's replica of all records. It performs no I/O: the caller executes the [`Output`]s.
pub struct Store {
    me: NodeId,
    records: Records,
    /// The current version of each key, indexed by log position. Deltas are built from this index.
    by_log: BTreeMap<(Log, u32), Arc<Record>>,
    keep: Keep,
    held: Held,
    peers: Peers,
    reading: Option<Reading>,
    /// The highest hybrid timestamp that this node has issued or accepted.
    clock: Hlc,
    /// The log of the current generation.
    own_log: Log,
    /// Number of the last write in `own_log`.
    own: u32,
    /// For each previous generation of this node, the highest record number that is known locally.
    mine: BTreeMap<u32, u32>,
    /// True once a peer has shown that it has writes of this node that the local disk lacks.
    rewound: bool,
    /// Stored tombstones that another node has already collected, which proves that every member
    /// received them.
    buried: BTreeSet<(Log, u32)>,
    /// Expired tombstones that every member has, each with the time at which this node learned
    /// that.
    held_by_all: BTreeMap<(Log, u32), Mono>,
    /// Logs that may have lost their last current record since the last [`Store::commit`].
    emptied: Vec<Log>,
    refused: u64,
    /// When clock drift was last reported for each node.
    early_told: BTreeMap<NodeId, Mono>,
    out: VecDeque<Output>,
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
    Rewound {
        /// Highest record number of the affected log on the local disk.
        had: u32,
        /// Highest record number of that log on the peer.
        peers_have: u32,
    },
    /// A received record was rejected.
    Refused {
        /// The node that wrote the record.
        author: NodeId,
        /// Why the record was rejected.
        why: &'static str,
    },
}

/// Highest valid timestamp, in the year 6429. A later one comes from a corrupt disk, and could
/// leave no room for the timestamps of new writes.
const LATEST: Hlc = Hlc(u64::MAX / 2);

/// The reason why the stored records could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A disk entry could not be decoded.
    #[error("record {key:02x?}: {why}")]
    Record {
        /// The entry's disk key.
        key: Vec<u8>,
        /// The decoding error.
        why: CodecError,
    },
    /// The record under this disk key belongs to a different key.
    #[error("record {0:02x?} does not match its key")]
    Misplaced(Vec<u8>),
    /// The record under this disk key has an impossibly high timestamp.
    #[error("record {0:02x?} has an invalid timestamp")]
    Time(Vec<u8>),
}

impl Store {
    /// Loads the store from the disk entries in `durable`, ignoring entries with other prefixes.
    /// `generation` must be a new random value for each run of the agent.
    pub fn load<'a>(
        me: NodeId,
        life: u64,
        keep: Keep,
        durable: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>,
    ) -> Result<Self, LoadError> {
        let mut store = Self {
            me,
            records: Records::new(life),
            by_log: BTreeMap::new(),
            keep,
            held: Held::default(),
            peers: Peers::default(),
            reading: None,
            clock: Hlc::default(),
            own_log: Log { author: me, life: 0 },
            own: 0,
            mine: BTreeMap::new(),
            rewound: false,
            buried: BTreeSet::new(),
            held_by_all: BTreeMap::new(),
            emptied: Vec::new(),
            refused: 0,
            early_told: BTreeMap::new(),
            out: VecDeque::new(),
        };
        let mut logs = Digest::new();
        let mut old = Vec::new();
        for (key, bytes) in durable {
            let error = |why| LoadError::Record { key: key.clone(), why };
            match key.split_first() {
                Some((&DISK_RECORD, _)) => {
                    let record: Record = codec::decode(bytes, limits::MAX_MESSAGE_BYTES).map_err(error)?;
                    if *key != disk_record_key(&record.key)
                        || record.value.as_ref().is_some_and(|v| !record.key.fits(v))
                    {
                        return Err(LoadError::Misplaced(key.clone()));
                    }
                    if record.stamp.hlc > LATEST {
                        return Err(LoadError::Time(key.clone()));
                    }
                    store.clock = store.clock.max(record.stamp.hlc);
                    store.insert(keep(record));
                }
                Some((&DISK_LOG, log)) => {
                    let log: Log = codec::decode(log, 64).map_err(error)?;
                    logs.insert(log, codec::decode(bytes, 64).map_err(error)?);
                }
                Some((&DISK_OLD_DIGEST, author)) => {
                    let author: NodeId = codec::decode(author, 64).map_err(error)?;
                    let number: u64 = codec::decode(bytes, 64).map_err(error)?;
                    old.push((key.clone(), Log { author, life: 0 }, number as u32));
                }
                _ => {}
            }
        }
        store.adopt_old_digest(old, &mut logs);
        for (log, number) in logs {
            if log.author == me {
                store.mine.insert(log.life, number);
            }
            if store.has_records(log) {
                store.held.set(log, number);
            }
        }
        // Generation 0 is reserved for early agent versions.
        let mut life = (life ^ (life >> 32)) as u32;
        while life == 0 || store.mine.contains_key(&life) {
            life = life.wrapping_add(1);
        }
        if is_planted(Bug::OneLogForAllLives) {
            life = 1;
            store.own = store.mine.get(&life).copied().unwrap_or(0);
        }
        store.own_log.life = life;
        // Two generations that start from the same disk snapshot must not issue the same
        // timestamps, because a timestamp permanently identifies a revision. Each generation
        // therefore advances the clock by its own random amount.
        if !store.is_empty() {
            store.clock.0 += u64::from(life & MAX_LEAP);
        }
        store.emptied.clear();
        store.peers.remember_logs(BTreeSet::from([store.own_log]));
        Ok(store)
    }

    /// Migrates the version vector entries of early agent versions to logs of generation 0.
    fn adopt_old_digest(&mut self, old: Vec<(Vec<u8>, Log, u32)>, logs: &mut Digest) {
        let mut writes = Vec::with_capacity(2 * old.len());
        for (key, log, number) in old {
            writes.push((key, None));
            writes.push((disk_log_key(log), Some(codec::encode(&number))));
            logs.insert(log, number);
        }
        if !writes.is_empty() {
            self.out.push_back(Output::Persist(writes));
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
        self.records.get(key).filter(|r| r.value.is_some()).map(|r| r.stamp.hlc)
    }

    /// Returns the number of records, including tombstones.
    pub fn len(&self) -> usize {
        self.records.len()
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
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Returns this node's version vector.
    pub fn digest(&self) -> &Digest {
        self.held.logs()
    }

    /// Returns true if this node has all of `author`'s writes up to `seq` in the generation of
    /// `seq`.
    pub fn holds(&self, author: NodeId, seq: u64) -> bool {
        let (log, number) = Log::of(author, seq);
        self.held.of(log) >= number
    }

    /// Returns the sequence number of this node's last write.
    pub fn own_seq(&self) -> u64 {
        self.own_log.seq(self.own)
    }

    /// Returns true if `node` is known to have all of `author`'s writes up to `seq` in the
    /// generation of `seq`.
    pub fn peer_holds(&self, node: NodeId, author: NodeId, seq: u64) -> bool {
        let (log, number) = Log::of(author, seq);
        self.peer_has(node, log, number)
    }

    /// Returns the number of writes of the current generation that `node` has not acknowledged.
    pub fn lag_of(&self, node: NodeId) -> u32 {
        self.own.saturating_sub(self.peers.number(node, self.own_log))
    }

    /// Returns true if `node`, which may be the local node, is known to have `log` up to `number`.
    pub fn peer_has(&self, node: NodeId, log: Log, number: u32) -> bool {
        if node == self.me { self.held.of(log) >= number } else { self.peers.hold(node, log, number) }
    }

    /// Iterates over this generation's writes after the sequence number `after`, skipping
    /// superseded ones.
    pub fn written_since(&self, after: u64) -> impl Iterator<Item = &Record> {
        let (log, number) = Log::of(self.me, after);
        let first = if log == self.own_log { number.saturating_add(1) } else { 1 };
        let range = (self.own_log, first)..=(self.own_log, u32::MAX);
        self.by_log.range(range).map(|(_, record)| record.as_ref())
    }

    fn has_records(&self, log: Log) -> bool {
        self.by_log.range((log, 0)..).next().is_some_and(|((first, _), _)| *first == log)
    }

    /// Iterates over all services in id order.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.records.values(Kind::Service).filter_map(|v| if let Value::Service(s) = v { Some(s) } else { None })
    }

    /// Returns the service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        match self.get(&Key::Service(id))? {
            Value::Service(service) => Some(service),
            _ => None,
        }
    }

    /// Iterates over the revisions of `service`, oldest first.
    pub fn revisions(&self, service: ServiceId) -> impl Iterator<Item = &Revision> {
        let at = |hlc, author| Key::Revision(service, RevisionId { hlc, author });
        let all = at(Hlc(0), NodeId::from_u128(0))..=at(Hlc(u64::MAX), NodeId::from_u128(u128::MAX));
        self.records.values_in(all).filter_map(|v| if let Value::Revision(r) = v { Some(r) } else { None })
    }

    /// Iterates over the revision ids of all services, including removed services. The revisions of
    /// each service are ordered oldest first.
    pub fn all_revisions(&self) -> impl Iterator<Item = (ServiceId, RevisionId)> {
        let named = |key: &Key| if let Key::Revision(service, id) = key { Some((*service, *id)) } else { None };
        self.records.keys(Kind::Revision).filter_map(named)
    }

    /// Returns one revision of a service.
    pub fn revision(&self, service: ServiceId, id: RevisionId) -> Option<&Revision> {
        match self.get(&Key::Revision(service, id))? {
            Value::Revision(revision) => Some(revision),
            _ => None,
        }
    }

    /// Returns the latest rollout of `service`.
    pub fn rollout(&self, service: ServiceId) -> Option<&Rollout> {
        match self.get(&Key::Rollout(service))? {
            Value::Rollout(rollout) => Some(rollout),
            _ => None,
        }
    }

    /// Iterates over the latest rollout of each service.
    pub fn rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.records.values(Kind::Rollout).filter_map(|v| if let Value::Rollout(r) = v { Some(r) } else { None })
    }

    /// Iterates over all tasks in id order.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.records.values(Kind::Task).filter_map(|v| if let Value::Task(t) = v { Some(t) } else { None })
    }

    /// Iterates over the ids of the tasks that have a tombstone.
    pub fn buried_tasks(&self) -> impl Iterator<Item = TaskId> {
        self.records.tombstones().filter_map(|r| if let Key::Task(id) = r.key { Some(id) } else { None })
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        match self.get(&Key::Task(id))? {
            Value::Task(task) => Some(task),
            _ => None,
        }
    }

    /// Returns the status stored for this task id, regardless of which node wrote it.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        match self.get(&Key::TaskStatus(id))? {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the task's status if the assigned node wrote it. A status from another node is
    /// ignored.
    pub fn status_of(&self, task: &Task) -> Option<&TaskStatus> {
        self.status(task.id).filter(|status| task.node == Some(status.node))
    }

    /// Iterates over all task statuses in task id order.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        self.records.values(Kind::Status).filter_map(|v| if let Value::TaskStatus(s) = v { Some(s) } else { None })
    }

    /// Iterates over all objects of one kind in id order.
    pub fn objects(&self, kind: ObjectKind) -> impl Iterator<Item = &Object> {
        let all = Key::Object(kind, ObjectId::from_u128(0))..=Key::Object(kind, ObjectId::from_u128(u128::MAX));
        self.records.values_in(all).filter_map(|v| if let Value::Object(o) = v { Some(o) } else { None })
    }

    /// Returns the object with this kind and id.
    pub fn object(&self, kind: ObjectKind, id: ObjectId) -> Option<&Object> {
        match self.get(&Key::Object(kind, id))? {
            Value::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Returns the sorted ids of all nodes that have a description or a spec.
    pub fn nodes(&self) -> Vec<NodeId> {
        let named = |key: &Key| if let Key::NodeFact(id) | Key::NodePolicy(id) = key { Some(*id) } else { None };
        let mut nodes: Vec<NodeId> = self.records.keys(Kind::Node).filter_map(named).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    // Writes

    /// Returns a new timestamp that is higher than all timestamps issued or accepted so far, even
    /// if the wall clock went backward.
    pub fn tick(&mut self, now: Now) -> Hlc {
        self.clock = Hlc::new(now.wall, 0).max(Hlc(self.clock.0 + 1));
        self.clock
    }

    /// Like [`Store::next_timestamp`], but returns the next timestamp whose counter is `counter`.
    pub fn tick_to(&mut self, count: u16, now: Now) -> Hlc {
        let next = self.tick(now);
        let wall = if next.count() <= count { next.wall() } else { Wall(next.wall().0 + 1) };
        self.clock = Hlc::new(wall, count);
        self.clock
    }

    /// Writes `changes` atomically with this node as the author, and returns their stamps. A `None`
    /// value writes a tombstone. The records to persist and push are queued as outputs.
    ///
    /// Each value must match its key. `term` must be the leader's term for leader-owned keys and
    /// [`Term::ZERO`] for other keys. Debug builds assert both.
    pub fn write(&mut self, changes: Vec<(Key, Option<Value>)>, term: Term, now: Now) -> Vec<Stamp> {
        let mut records = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            debug_assert!(value.as_ref().is_none_or(|v| key.fits(v)), "the value does not match the key {key:?}");
            debug_assert_eq!(
                key.is_decision(),
                term != Term::ZERO,
                "wrong term for {key:?}: only leader-owned keys have a term"
            );
            let stamp = Stamp { term, hlc: self.tick(now), author: self.me };
            let seq = self.next_number();
            let record = (self.keep)(Record { key, value, stamp, seq });
            self.take(&record);
            records.push(record);
        }
        let stamps = records.iter().map(|r| r.stamp).collect();
        if !records.is_empty() {
            self.commit(&records, BTreeSet::from([self.own_log]));
            self.out.push_back(Output::Push(records.into_iter().map(Arc::unwrap_or_clone).collect()));
        }
        stamps
    }

    fn next_number(&mut self) -> u64 {
        if self.own == u32::MAX {
            // The numbers of this log are exhausted, so start a new log.
            self.own_log.life = self.own_log.life.wrapping_add(1).max(1);
            self.own = 0;
        }
        self.own += 1;
        self.held.set(self.own_log, self.own);
        self.own_log.seq(self.own)
    }

    /// Returns the next queued output, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        limits::give_back(&mut self.out);
        self.out.pop_front()
    }

    /// Validates and merges a received record. Returns true if it became the current version of its
    /// key.
    fn merge(&mut self, record: &Arc<Record>) -> bool {
        if let Some(why) = objection(record) {
            self.refused += 1;
            self.out.push_back(Output::Refused { author: record.stamp.author, why });
            return false;
        }
        self.clock = self.clock.max(record.stamp.hlc);
        self.take(record)
    }

    /// Returns true, and reports it, if the record's timestamp is too far ahead of the local clock.
    ///
    /// An invalid record is skipped, but this record is not, because the local clock may be the
    /// wrong one. Until the clock is fixed, this node neither stores nor acknowledges this record
    /// or any later record of its log.
    fn is_early(&mut self, record: &Record, now: Now) -> bool {
        let limit = now.wall.0.saturating_add(limits::MAX_CLOCK_DRIFT.as_millis() as u64);
        if record.stamp.hlc.wall().0 <= limit || is_planted(Bug::HlcUnbounded) {
            return false;
        }
        self.refused += 1;
        let author = record.stamp.author;
        self.early_told.retain(|_, told| now.mono.since(*told) < TELL_AGAIN);
        if !self.early_told.contains_key(&author) && self.early_told.len() < MAX_TOLD {
            self.early_told.insert(author, now.mono);
            let why = "its timestamp is too far ahead (max_clock_drift): check the clocks of that node and this node";
            self.out.push_back(Output::Refused { author, why });
        }
        true
    }

    /// Stores the record if it is newer than the current version of its key. Returns true if it was
    /// stored.
    fn take(&mut self, record: &Arc<Record>) -> bool {
        if self.records.get(&record.key).is_some_and(|held| rank(held) >= rank(record)) {
            return false;
        }
        self.out.push_back(Output::Changed(record.key.clone()));
        self.insert(record.clone());
        true
    }

    fn insert(&mut self, record: Arc<Record>) {
        if let Some(old) = self.records.insert(record.clone()) {
            self.unplace(&old);
        }
        self.by_log.insert(record.place(), record);
    }

    fn unplace(&mut self, old: &Record) {
        let (log, number) = old.place();
        self.by_log.remove(&(log, number));
        if self.emptied.last() != Some(&log) {
            self.emptied.push(log);
        }
    }

    /// Queues one disk write. It contains those of `records` that are still current, and the
    /// version vector entries of `changed_logs` and of the logs that lost records.
    fn commit(&mut self, records: &[Arc<Record>], mut moved: BTreeSet<Log>) {
        let current = records.iter().filter(|r| self.records.get(&r.key).is_some_and(|held| Arc::ptr_eq(held, r)));
        let mut writes: Vec<_> = current.map(|r| (disk_record_key(&r.key), Some(codec::encode(r.as_ref())))).collect();
        moved.extend(self.emptied.drain(..));
        for log in &moved {
            let number = self.held.of(*log);
            let ours = log.author == self.me;
            if !self.has_records(*log) {
                self.held.set(*log, 0);
            }
            if ours && *log != self.own_log {
                let came = self.mine.entry(log.life).or_default();
                *came = (*came).max(number);
            }
            // The entries of this node's own logs stay on disk, even if a log is empty. They are
            // needed to detect a disk rollback.
            match (self.held.of(*log), number) {
                (0, _) if !ours => writes.push((disk_log_key(*log), None)),
                (_, number) if number > 0 => writes.push((disk_log_key(*log), Some(codec::encode(&number)))),
                _ => {}
            }
        }
        if !writes.is_empty() {
            writes.sort_unstable();
            self.out.push_back(Output::Persist(writes));
        }
    }

    /// Deletes the tombstones that are no longer needed, and returns their number.
    ///
    /// A tombstone must be older than `retention`. In addition, every member must have had it for
    /// `MAX_MESSAGE_DELAY`, or another node must have collected it. Then no member can bring back
    /// the deleted value, and no message with that value is still in flight.
    ///
    /// `members` must contain all nodes that have not been removed, including nodes that are down.
    pub fn collect_tombstones(&mut self, members: &[NodeId], retention: Duration, now: Now) -> usize {
        let horizon = Wall(now.wall.0.saturating_sub(retention.as_millis() as u64));
        let is_old = |r: &&Record| r.stamp.hlc.wall() < horizon || is_planted(Bug::TombstoneEarly);
        let old: Vec<&Record> = self.records.tombstones().filter(is_old).collect();
        let everywhere = |(log, number): &(Log, u32)| members.iter().all(|node| self.peer_has(*node, *log, *number));
        let since = |place| (place, self.held_by_all.get(&place).copied().unwrap_or(now.mono));
        let held_by_all: BTreeMap<_, Mono> = old.iter().map(|r| r.place()).filter(everywhere).map(since).collect();
        let may_go = |r: &&&Record| {
            let waited = held_by_all.get(&r.place()).map(|since| now.mono.since(*since));
            waited.is_some_and(|waited| waited >= UNDER_WAY)
                || self.buried.contains(&r.place())
                || is_planted(Bug::TombstoneUnseen)
        };
        let dead: Vec<Key> = old.iter().filter(may_go).map(|r| r.key.clone()).collect();
        let logs = old.iter().map(|r| r.place().0).chain([self.own_log]).collect();
        self.held_by_all = held_by_all;
        let by_log = &self.by_log;
        self.buried.retain(|place| by_log.contains_key(place));
        self.peers.remember_logs(logs);
        let mut writes = Vec::with_capacity(dead.len());
        for key in &dead {
            if let Some(old) = self.records.remove(key) {
                self.unplace(&old);
            }
            writes.push((disk_record_key(key), None));
        }
        if !writes.is_empty() {
            self.out.push_back(Output::Persist(writes));
            self.commit(&[], BTreeSet::new());
        }
        dead.len()
    }
}

/// Returns the sort key that orders the versions of one key.
///
/// Versions are ordered by stamp, except that the removal of a node wins over later writes. Two
/// generations that started from the same disk snapshot can issue the same stamp. The log position
/// then breaks the tie in the same way on all nodes.
fn rank(record: &Record) -> (bool, Stamp, (Log, u32)) {
    let removed = matches!(&record.value, Some(Value::NodePolicy(policy)) if policy.removed);
    (removed, record.stamp, record.place())
}

/// Returns the reason why a received record is invalid, or `None` if it is valid.
fn objection(record: &Record) -> Option<&'static str> {
    let author = record.stamp.author;
    if record.value.as_ref().is_some_and(|v| !record.key.fits(v)) {
        return Some("its value does not match its key");
    }
    if record.key.is_decision() == (record.stamp.term == Term::ZERO) {
        return Some("leader-owned records must have a term, and other records must not");
    }
    if record.key.is_decision() && record.stamp.term.node != author {
        return Some("it is a leader-owned record, but its author is not the leader of its term");
    }
    let foreign = match (&record.key, &record.value) {
        (Key::NodeFact(id), _) => *id != author,
        (Key::TaskStatus(_), Some(Value::TaskStatus(status))) => status.node != author,
        _ => false,
    };
    foreign.then_some("it is a node's description or task status, but another node wrote it")
}

/// Returns the record key in a disk key, or `None` if the disk entry is not a record.
pub fn key_on_disk(entry: &[u8]) -> Option<Key> {
    codec::decode(entry.strip_prefix(&[DISK_RECORD])?, limits::MAX_MESSAGE_BYTES).ok()
}

/// Returns the disk key under which the record of `key` is stored.
pub fn disk_record_key(key: &Key) -> Vec<u8> {
    codec::encode_behind(DISK_RECORD, key)
}

/// Returns the disk key under which the version vector entry of `log` is stored.
pub fn disk_log_key(log: Log) -> Vec<u8> {
    codec::encode_behind(DISK_LOG, &log)
}
