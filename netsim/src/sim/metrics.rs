//! Measurements for the scale benchmarks: "node down" notices, write propagation times and traffic
//! by message kind. Also deduplicates records and disk values, so that large clusters fit in
//! memory.

use super::disk::Blob;
use super::node::{Node, Nodes};
use peer_model::ids::NodeId;
use peer_model::record::{Hlc, Key, LogId, Record, Term};
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

/// The measurements collected during a benchmark.
#[derive(Debug, Default)]
pub struct Metrics {
    /// The "node down" notices of all nodes, in time order.
    pub downs: Vec<DownNotice>,
    /// The version whose propagation is measured.
    watched: Option<(Key, Hlc)>,
    /// The true time at which each node received the watched version.
    pub reached: Vec<Option<u64>>,
    /// Interned disk keys and values. The simulated disks share one copy, so that the measured
    /// memory is mostly that of the cores.
    blobs: BTreeSet<Blob>,
    /// Number of blobs that remained after unused ones were last dropped.
    blobs_after_prune: usize,
}

/// A node's report that another node is down.
#[derive(Debug, Clone, Copy)]
pub struct DownNotice {
    /// The true time of the report.
    pub at: u64,
    /// The index of the reporting node.
    pub observer: usize,
    /// The node that was marked down.
    pub node: NodeId,
}

/// The subsystem that a message belongs to. Used as an index into [`Traffic`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// Membership gossip.
    Members,
    /// Record replication, and every other message.
    Records,
    /// The lease protocol.
    Lease,
}

/// The number and the total size of some messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct MessageCount {
    /// Number of messages.
    pub messages: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The counts for each [`MessageKind`].
pub type Traffic = [MessageCount; 3];

/// Adds one encoded message to the counts.
pub fn count(traffic: &mut Traffic, bytes: &[u8]) {
    let count = &mut traffic[message_kind(bytes) as usize];
    count.messages += 1;
    count.bytes += bytes.len() as u64;
}

/// The position of a message's variant tag, which follows the format and version bytes.
const TAG_POSITION: usize = 2;

/// Classifies an encoded message by its variant tag.
fn message_kind(bytes: &[u8]) -> MessageKind {
    static TAGS: OnceLock<Vec<(u8, MessageKind)>> = OnceLock::new();

    let tags = TAGS.get_or_init(known_tags);
    let found = tags
        .iter()
        .find(|(tag, _)| Some(tag) == bytes.get(TAG_POSITION));
    found.map_or(MessageKind::Records, |(_, kind)| *kind)
}

/// Returns the tags of the membership and lease messages, by encoding one message of each variant.
fn known_tags() -> Vec<(u8, MessageKind)> {
    let ballot = Term {
        round: 0,
        node: NodeId::from_u128(0),
    };
    let membership_messages = [
        Message::Gossip(Vec::new()),
        Message::Members {
            members: Vec::new(),
            reply_requested: false,
        },
        Message::Leaving,
        Message::MemberHashes {
            buckets: Vec::new(),
        },
        Message::MemberBuckets {
            bucket_count: 1,
            buckets: BTreeSet::new(),
            members: Vec::new(),
            reply_requested: false,
        },
    ];
    let lease_message = Message::Lease(LeaseMessage::Release { ballot });

    let mut tags = Vec::new();
    for message in &membership_messages {
        tags.push((tag_of(message), MessageKind::Members));
    }
    tags.push((tag_of(&lease_message), MessageKind::Lease));

    tags
}

fn tag_of(message: &Message) -> u8 {
    let bytes = codec::encode(message);
    bytes.get(TAG_POSITION).copied().unwrap_or_default()
}

/// Blobs of this size or larger are not interned.
const MAX_INTERNED_BYTES: usize = 4_096;

/// Interned records of all cores on this thread, by log and sequence number.
#[derive(Default)]
struct RecordInterner {
    records: BTreeMap<(LogId, u32), Arc<Record>>,
    /// Number of records that remained after unused ones were last dropped.
    len_after_prune: usize,
}

thread_local! {
    static INTERNER: RefCell<RecordInterner> = RefCell::default();
}

/// Returns a shared copy of `record`. This is a free function with thread-local state because cores
/// share no objects.
pub fn intern_record(record: Record) -> Arc<Record> {
    INTERNER.with_borrow_mut(|interner| {
        // Drop the records that no core uses whenever their number has doubled.
        if interner.records.len() > 2 * interner.len_after_prune + 10_000 {
            interner
                .records
                .retain(|_, record| Arc::strong_count(record) > 1);
            interner.len_after_prune = interner.records.len();
        }

        let position = record.position();
        if let Some(known) = interner.records.get(&position)
            && **known == record
        {
            return known.clone();
        }

        let record = Arc::new(record);
        interner.records.insert(position, record.clone());
        record
    })
}

impl Metrics {
    /// Returns a shared copy of a disk key or value.
    pub fn intern_blob(&mut self, bytes: Vec<u8>) -> Blob {
        if let Some(known) = self.blobs.get(bytes.as_slice()) {
            return known.clone();
        }

        // Drop the blobs that no disk uses whenever their number has doubled.
        if self.blobs.len() > 2 * self.blobs_after_prune + 10_000 {
            self.blobs.retain(|blob| Rc::strong_count(blob) > 1);
            self.blobs_after_prune = self.blobs.len();
        }

        let blob: Blob = bytes.into();
        if blob.len() < MAX_INTERNED_BYTES {
            self.blobs.insert(blob.clone());
        }
        blob
    }

    /// Starts recording when each node has this version of `key` or a later one.
    pub fn watch(&mut self, nodes: &Nodes, now: u64, key: Key, version: Hlc) {
        self.reached = vec![None; nodes.len()];
        self.watched = Some((key, version));
        for node in nodes.iter() {
            self.observe(node, now);
        }
    }

    /// Stops the recording that [`Metrics::watch`] started.
    pub fn unwatch(&mut self) {
        self.watched = None;
    }

    /// Records the time if `node` has just received the watched version.
    pub fn observe(&mut self, node: &Node, now: u64) {
        let (Some((key, version)), Some(core)) = (&self.watched, &node.core) else {
            return;
        };

        let reached = &mut self.reached[node.index];
        if reached.is_some() {
            return;
        }

        let stored = core.inspect().store().index(key);
        if stored.is_some_and(|stored| stored >= *version) {
            *reached = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::Stamp;

    #[test]
    fn interner_shares_equal_records_and_separates_different_ones() {
        let record = |hlc| {
            let stamp = Stamp {
                term: Term::ZERO,
                hlc: Hlc(hlc),
                author: NodeId::from_u128(7),
            };
            Record {
                key: Key::Cluster,
                value: None,
                stamp,
                seq: 1,
                extension: None,
            }
        };
        let first = intern_record(record(1));
        let second = intern_record(record(1));
        assert!(Arc::ptr_eq(&first, &second));
        // After a disk rollback, a different record can have the same sequence number.
        assert_eq!(*intern_record(record(2)), record(2));
        assert_eq!(*first, record(1));
    }
}
