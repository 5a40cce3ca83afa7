//! Measurements for the scale benchmarks: "node down" notices, write propagation times and traffic
//! by message kind. Also deduplicates records and disk values, so that large clusters fit in
//! memory.

use crate::sim::disk::Blob;
use crate::sim::world::World;
use peer_model::ids::NodeId;
use peer_model::record::{Hlc, Key, Log, Record, Term};
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

/// The measurements collected during a benchmark.
#[derive(Debug, Default)]
pub struct Gauge {
    /// "Node down" notices: the true time, the index of the reporting node, and the node marked
    /// down.
    pub downs: Vec<(u64, usize, NodeId)>,
    watched: Option<(Key, Hlc)>,
    /// The true time at which each node received the watched version.
    pub reached: Vec<Option<u64>>,
    /// Interned disk keys and values. The simulated disks share one copy, so that the measured
    /// memory is mostly that of the cores.
    blobs: BTreeSet<Blob>,
    /// Number of blobs that remained after unused ones were last dropped.
    blobs_kept: usize,
}

/// The subsystem that a message belongs to. Used as an index into [`Traffic`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum About {
    /// Membership gossip.
    Members,
    /// Record replication, and every other message.
    Records,
    /// The lease protocol.
    Lease,
}

/// Message and byte counts for each [`MessageKind`].
pub type Traffic = [(u64, u64); 3];

/// Adds one encoded message to the counts.
pub fn count(traffic: &mut Traffic, bytes: &[u8]) {
    let (messages, total) = &mut traffic[about(bytes) as usize];
    *messages += 1;
    *total += bytes.len() as u64;
}

/// Classifies an encoded message by its variant tag, which follows the format and version bytes.
fn about(bytes: &[u8]) -> About {
    static TAGS: OnceLock<Vec<(u8, About)>> = OnceLock::new();
    let tags = TAGS.get_or_init(|| {
        let ballot = Term { round: 0, node: NodeId::from_u128(0) };
        let of_members = [
            Message::Gossip(Vec::new()),
            Message::Members { members: Vec::new(), reply: false },
            Message::Leaving { for_good: false },
            Message::MembersHash { buckets: Vec::new() },
            Message::MembersPart { of: 1, buckets: BTreeSet::new(), members: Vec::new(), reply: false },
        ];
        let tag = |message: &Message| codec::encode(message).get(2).copied().unwrap_or_default();
        let mut tags: Vec<(u8, About)> = of_members.iter().map(|m| (tag(m), About::Members)).collect();
        tags.push((tag(&Message::Lease(LeaseMessage::Release { ballot })), About::Lease));
        tags
    });
    let found = tags.iter().find(|(tag, _)| Some(tag) == bytes.get(2));
    found.map_or(About::Records, |(_, about)| *about)
}

/// Blobs of this size or larger are not interned.
const BIG_BLOB: usize = 4_096;

/// Interned records of all cores on this thread, by log and sequence number.
#[derive(Default)]
struct Kept {
    records: BTreeMap<(Log, u32), Arc<Record>>,
    /// Number of records that remained after unused ones were last dropped.
    after: usize,
}

thread_local! {
    static KEPT: RefCell<Kept> = RefCell::default();
}

/// Returns a shared copy of `record`. This is a free function with thread-local state because cores
/// share no objects.
pub fn keep_once(record: Record) -> Arc<Record> {
    KEPT.with_borrow_mut(|kept| {
        if kept.records.len() > 2 * kept.after + 10_000 {
            kept.records.retain(|_, record| Arc::strong_count(record) > 1);
            kept.after = kept.records.len();
        }
        match kept.records.get(&record.place()) {
            Some(known) if **known == record => known.clone(),
            _ => {
                let (place, record) = (record.place(), Arc::new(record));
                kept.records.insert(place, record.clone());
                record
            }
        }
    })
}

impl Gauge {
    /// Returns a shared copy of a disk key or value.
    pub fn blob(&mut self, bytes: Vec<u8>) -> Blob {
        if let Some(known) = self.blobs.get(bytes.as_slice()) {
            return known.clone();
        }
        if self.blobs.len() > 2 * self.blobs_kept + 10_000 {
            self.blobs.retain(|blob| Rc::strong_count(blob) > 1);
            self.blobs_kept = self.blobs.len();
        }
        let blob: Blob = bytes.into();
        if blob.len() < BIG_BLOB {
            self.blobs.insert(blob.clone());
        }
        blob
    }
}

impl World {
    pub(in crate::sim) fn gauge_after(&mut self, n: usize) {
        let (now, nodes) = (self.now, self.nodes.len());
        let Some(gauge) = &mut self.gauge else { return };
        let Some((key, version)) = &gauge.watched else { return };
        gauge.reached.resize(nodes, None);
        if gauge.reached[n].is_none()
            && self.nodes[n].core.as_ref().and_then(|c| c.store().index(key)).is_some_and(|held| held >= *version)
        {
            gauge.reached[n] = Some(now);
        }
    }

    /// Starts recording when each node has this version of `key` or a later one.
    pub(super) fn watch(&mut self, key: Key, version: Hlc) {
        if let Some(gauge) = &mut self.gauge {
            gauge.reached.clear();
            gauge.watched = Some((key, version));
        }
        for n in 0..self.nodes.len() {
            self.gauge_after(n);
        }
    }

    pub(super) fn watch_nothing(&mut self) {
        if let Some(gauge) = &mut self.gauge {
            gauge.watched = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::record::Stamp;

    #[test]
    fn what_many_cores_hold_is_kept_once_and_what_differs_is_not_confused() {
        let record = |hlc| {
            let stamp = Stamp { term: Term::ZERO, hlc: Hlc(hlc), author: NodeId::from_u128(7) };
            Record { key: Key::Cluster, value: None, stamp, seq: 1 }
        };
        let (one, two) = (keep_once(record(1)), keep_once(record(1)));
        assert!(Arc::ptr_eq(&one, &two));
        // After a disk rollback, a different record can have the same sequence number.
        assert_eq!(*keep_once(record(2)), record(2));
        assert_eq!(*one, record(1));
    }
}
