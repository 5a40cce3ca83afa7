//! Replicated records.
//!
//! A record has a key, a value and a stamp. Each kind of key has one [`Writer`], which selects how
//! its records are replicated.
//!
//! # Ordered keys
//!
//! An *ordered* key changes only through the [command log](crate::command_log). Everything that
//! operators define is of this kind. Every node applies the same changes in the same order, so
//! there are no competing versions, and a deletion leaves nothing behind.
//!
//! # Other keys
//!
//! All other records are merged: every node keeps the version with the highest stamp, and a
//! tombstone marks a key as deleted.
//!
//! - A key of a *node* gets its values only from that node, with the current time and no term.
//! - A key of the *leader* is written under its term, so a later leader's version wins.
//! - The remaining keys are unique and their records are immutable, so any node may write them.
//!
//! # Logs
//!
//! The merged records that one generation of an agent has written form a numbered sequence, its
//! *log*. That is not the command log.
//!
//! [`Writer`]: crate::wire::envelope::Writer

mod key;
mod stamp;
mod value;

pub use key::Key;
pub use stamp::{Hlc, RevisionId, Stamp, Term, WriteId};
pub use value::{ClusterSettings, SwarmSettings, Value};

use crate::ids::NodeId;
use crate::wire::envelope::RawValue;
use serde::{Deserialize, Serialize};

/// One version of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// The value, or `None` for a tombstone or for a deletion in an entry of the command log.
    pub value: Option<Value>,
    /// The fields that a later release has appended to the value.
    pub extension: Option<Box<RawValue>>,
    /// Orders this version among the other versions of the key.
    pub stamp: Stamp,
    /// Sequence number assigned by `stamp.author`. The upper 32 bits are the author's generation.
    /// The lower 32 bits count the writes of that generation, from 1 and without gaps.
    ///
    /// For an ordered key, it is the index of the entry in the command log.
    pub seq: u64,
}

impl Record {
    /// Returns the record's log and its number in that log.
    pub fn position(&self) -> (LogId, u32) {
        LogId::from_seq(self.stamp.author, self.seq)
    }

    /// Returns the encoded size of the value, including the fields that this build cannot read.
    pub fn value_len(&self) -> usize {
        let known = self.value.as_ref().map_or(0, Value::encoded_len);
        let unknown = self.extension.as_ref().map_or(0, |raw| raw.bytes.len());

        known + unknown
    }

    /// Returns true if this is a task that a node started for itself while there was no leader, as
    /// that node wrote it. Such a record has no term, so every write of a leader replaces it.
    pub fn is_provisional_task(&self) -> bool {
        let Some(Value::Task(task)) = &self.value else {
            return false;
        };

        let is_from_own_node = task.node == Some(self.stamp.author);
        task.is_provisional && is_from_own_node && self.stamp.term == Term::ZERO
    }
}

/// Identifies a log: the sequence of writes that one node made in one generation (one run of its
/// agent process).
///
/// Replication tracks progress per log. Only one process ever appends to a log. Therefore two
/// records never have the same position, even if the author's disk is restored from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogId {
    /// The node that writes the log.
    pub author: NodeId,
    /// Identifies the run of the agent. The value is random, so it does not order generations.
    pub generation: u32,
}

impl LogId {
    /// Splits a record's author and `seq` into the log and the record's number in that log.
    pub fn from_seq(author: NodeId, seq: u64) -> (Self, u32) {
        let log = Self {
            author,
            generation: (seq >> 32) as u32,
        };
        let number = seq as u32;

        (log, number)
    }

    /// Returns the `seq` of the record with this number in the log.
    pub fn seq(self, number: u32) -> u64 {
        u64::from(self.generation) << 32 | u64::from(number)
    }
}
