//! The disk format: loading the store, and queuing its disk writes.
//!
//! The disk has one entry for each record, and one for each log. A log's entry is the number up to
//! which this node has its records. Together, these numbers are the version vector.

use crate::{DiskWrite, MAX_TIMESTAMP, Output, RecordAllocator, Store, hide_mismatched_value};
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::{Key, LogId, Record};
use peer_model::wire::codec::{self, CodecError};
use peer_model::wire::message::VersionVector;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Prefix of the disk keys of records. The encoded record key follows it.
const RECORD_PREFIX: u8 = b'r';
/// Prefix of the disk keys of version vector entries. The encoded log id follows it.
const LOG_PREFIX: u8 = b'n';
/// Size limit for decoding the key or the value of a version vector entry.
const MAX_LOG_ENTRY_BYTES: usize = 64;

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
                    // An *ordered* record changes only through the leader's command log. It is in
                    // none of the logs above, and so in no version vector.
                    if record.key.is_ordered() {
                        store.insert_ordered(record);
                    } else {
                        store.clock = store.clock.max(record.stamp.hlc);
                        // `allocator` wraps the record in an `Arc`.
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

    /// Queues one disk write, which is all that *commit* means in this crate. It contains those of
    /// `records` that are still current, and the version vector entries of `changed_logs` and of
    /// the logs that lost records.
    pub(super) fn commit(&mut self, records: &[Arc<Record>], mut changed_logs: BTreeSet<LogId>) {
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

        // The entries of this node's own logs stay on disk, even if a log is empty. They are needed
        // to detect that the disk was restored to an earlier state.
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
