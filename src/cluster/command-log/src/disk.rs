//! The log's keys and values on disk. Every key starts with `L`.

use crate::Writes;
use crate::batch::{MAX_INDEX, follows};
use peer_model::command_log::{Entry, LeaderTerm, LogPosition, StoredReply};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::codec::{self, CodecError};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The position of the last applied entry.
pub(crate) const APPLIED: &[u8] = b"La";
/// The highest term in which this node has accepted entries or has led.
pub(crate) const TERM: &[u8] = b"Lt";
/// Prefix of an uncommitted entry. The index follows.
const ENTRY_PREFIX: &[u8] = b"Le";
/// Prefix of the disk key of a stored reply. The index follows.
pub const REPLY_PREFIX: &[u8] = b"Lr";

/// The reason why the log on disk cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// A value cannot be decoded.
    #[error("cannot decode the command log's value \"{}\": {source}", .key.escape_ascii())]
    Malformed {
        /// The value's disk key.
        key: Vec<u8>,
        /// The codec's error.
        source: CodecError,
    },
    /// An entry or a reply does not fit the applied position.
    #[error("the command log is inconsistent at entry {index}")]
    Inconsistent {
        /// The index of the entry.
        index: u64,
    },
}

/// Everything that the log keeps on disk. The lists are in the order of the log.
pub(crate) struct DurableState {
    pub term: LeaderTerm,
    pub applied: LogPosition,
    /// The entries after `applied`, which are not known to be committed.
    pub suffix: Vec<Entry>,
    pub replies: Vec<StoredReply>,
}

impl DurableState {
    /// Decodes the log's keys among `durable`, and ignores all others.
    pub fn load<'a>(
        durable: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>,
    ) -> Result<Self, LoadError> {
        let mut state = Self {
            term: LeaderTerm::ZERO,
            applied: LogPosition::START,
            suffix: Vec::new(),
            replies: Vec::new(),
        };

        for (key, value) in durable {
            if key == APPLIED {
                state.applied = decode(key, value)?;
            } else if key == TERM {
                state.term = decode(key, value)?;
            } else if key.starts_with(ENTRY_PREFIX) {
                state.suffix.push(decode(key, value)?);
            } else if key.starts_with(REPLY_PREFIX) {
                state.replies.push(decode(key, value)?);
            }
        }

        state.suffix.sort_by_key(|entry| entry.position.index);
        state.replies.sort_by_key(|reply| reply.index);
        state.check()?;
        Ok(state)
    }

    fn check(&self) -> Result<(), LoadError> {
        if self.applied.index > MAX_INDEX {
            let index = self.applied.index;
            return Err(LoadError::Inconsistent { index });
        }

        let mut previous = self.applied;
        for entry in &self.suffix {
            if !follows(previous, entry.position) {
                let index = entry.position.index;
                return Err(LoadError::Inconsistent { index });
            }
            previous = entry.position;
        }

        match self.replies.last() {
            Some(reply) if reply.index > self.applied.index => {
                Err(LoadError::Inconsistent { index: reply.index })
            }
            _ => Ok(()),
        }
    }
}

fn decode<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> Result<T, LoadError> {
    codec::decode(value, MAX_MESSAGE_BYTES).map_err(|source| LoadError::Malformed {
        key: key.to_vec(),
        source,
    })
}

pub(crate) fn entry_key(index: u64) -> Vec<u8> {
    [ENTRY_PREFIX, &index.to_be_bytes()].concat()
}

pub(crate) fn reply_key(index: u64) -> Vec<u8> {
    [REPLY_PREFIX, &index.to_be_bytes()].concat()
}

/// Adds the write that sets `key` to `value`.
pub(crate) fn put(writes: &mut Writes, key: impl Into<Vec<u8>>, value: &impl Serialize) {
    writes.push((key.into(), Some(codec::encode(value))));
}

/// Adds the write that deletes `key`.
pub(crate) fn delete(writes: &mut Writes, key: Vec<u8>) {
    writes.push((key, None));
}
