//! In-memory index of the current version of each key.
//!
//! It makes two operations cheap: looking up one key, and iterating over the values of one kind.
//! Tombstones are kept for a day and can far outnumber the values, so they are indexed separately.
//! The caller decides which version of a key wins.
//!
//! Invariant: iteration is always in key order. The hash table is only used to look up single keys.

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use peer_model::record::{Key, Record, Value};
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A group of keys that has its own ordered index. The variants are in key order.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Cluster,
    Node,
    Service,
    Revision,
    Rollout,
    Task,
    Status,
    Other,
}

impl Kind {
    fn of(key: &Key) -> Self {
        match key {
            Key::Cluster | Key::Electorate => Kind::Cluster,
            Key::NodeFact(_) | Key::NodePolicy(_) => Kind::Node,
            Key::Service(_) => Kind::Service,
            Key::Revision(..) => Kind::Revision,
            Key::Rollout(_) => Kind::Rollout,
            Key::Task(_) => Kind::Task,
            Key::TaskStatus(_) => Kind::Status,
            Key::Object(..) | Key::History => Kind::Other,
        }
    }
}

type Ordered = BTreeMap<Key, Arc<Record>>;

/// The current record of each key.
#[derive(Debug, Clone)]
pub(super) struct Records {
    hasher: FixedState,
    all: HashTable<Arc<Record>>,
    live: [Ordered; Kind::Other as usize + 1],
    tombstones: Ordered,
}

impl Records {
    /// Creates an empty index. `seed` must be random, so that no set of names collides in every
    /// run. It need not be secret, because members are trusted.
    pub fn new(seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        Self { hasher, all: HashTable::new(), live: Default::default(), tombstones: Ordered::new() }
    }

    /// Returns the number of records, including tombstones.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns true if there are no records and no tombstones.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the record of `key`, which may be a tombstone.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<&Arc<Record>> {
        self.all.find(self.hasher.hash_one(key), |record| record.key == *key)
    }

    /// Iterates over all records in key order, including tombstones.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Record>> {
        let (mut live, mut tombstones) = (self.live.iter().flatten().peekable(), self.tombstones.iter().peekable());
        std::iter::from_fn(move || {
            let tombstone = tombstones.next_if(|(key, _)| live.peek().is_none_or(|(next, _)| key < next));
            tombstone.or_else(|| live.next()).map(|(_, record)| record)
        })
    }

    /// Iterates over the keys of one kind, excluding tombstones.
    pub fn keys(&self, kind: Kind) -> impl Iterator<Item = &Key> {
        self.live[kind as usize].keys()
    }

    /// Iterates over the values of one kind in key order.
    pub fn values(&self, kind: Kind) -> impl Iterator<Item = &Value> {
        self.live[kind as usize].values().filter_map(|record| record.value.as_ref())
    }

    /// Iterates over the values in a key range. Both ends of the range must be of the same kind.
    pub fn values_in(&self, keys: RangeInclusive<Key>) -> impl Iterator<Item = &Value> {
        self.live[Kind::of(keys.start()) as usize].range(keys).filter_map(|(_, record)| record.value.as_ref())
    }

    /// Iterates over the tombstones in key order.
    pub fn tombstones(&self) -> impl Iterator<Item = &Record> {
        self.tombstones.values().map(Arc::as_ref)
    }

    /// Inserts `record` and returns the version that it replaces.
    pub fn insert(&mut self, record: Arc<Record>) -> Option<Arc<Record>> {
        self.home_of(&record).insert(record.key.clone(), record.clone());
        let lives = record.value.is_some();
        let hash = |record: &Arc<Record>| self.hasher.hash_one(&record.key);
        let old = match self.all.entry(hash(&record), |held| held.key == record.key, hash) {
            Entry::Occupied(held) => std::mem::replace(held.into_mut(), record),
            Entry::Vacant(place) => {
                place.insert(record);
                return None;
            }
        };
        if old.value.is_some() != lives {
            self.home_of(&old).remove(&old.key);
        }
        Some(old)
    }

    /// Removes and returns the record of `key`, without leaving a tombstone.
    pub fn remove(&mut self, key: &Key) -> Option<Arc<Record>> {
        let (old, _) = self.all.find_entry(self.hasher.hash_one(key), |record| record.key == *key).ok()?.remove();
        self.home_of(&old).remove(key)
    }

    fn home_of(&mut self, record: &Record) -> &mut Ordered {
        if record.value.is_some() { &mut self.live[Kind::of(&record.key) as usize] } else { &mut self.tombstones }
    }
}

impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
    use peer_model::object::ObjectKind;
    use peer_model::record::{Hlc, RevisionId, Stamp, Term};
    use proptest::prelude::*;

    fn keys(id: u128) -> [Key; 11] {
        let (node, service, task) = (NodeId::from_u128(id), ServiceId::from_u128(id), TaskId::from_u128(id));
        [
            Key::Cluster,
            Key::Electorate,
            Key::NodeFact(node),
            Key::NodePolicy(node),
            Key::Service(service),
            Key::Revision(service, RevisionId { hlc: Hlc(1), author: node }),
            Key::Rollout(service),
            Key::Task(task),
            Key::TaskStatus(task),
            Key::Object(ObjectKind::Secret, ObjectId::from_u128(id)),
            Key::History,
        ]
    }

    proptest! {
        #[test]
        fn they_answer_as_one_ordered_map_would(
            seed: u64,
            steps in proptest::collection::vec((0..3u128, 0..11usize, any::<Option<Option<u32>>>()), 0..200),
        ) {
            let (mut records, mut plain) = (Records::new(seed), Ordered::new());
            let stamp = Stamp { term: Term::ZERO, hlc: Hlc(1), author: NodeId::from_u128(1) };
            for (id, kind, write) in steps {
                let key = &keys(id)[kind];
                if let Some(value) = write {
                    let record = Arc::new(Record { key: key.clone(), value: value.map(Value::History), stamp, seq: 1 });
                    prop_assert_eq!(records.insert(record.clone()), plain.insert(key.clone(), record));
                } else {
                    prop_assert_eq!(records.remove(key), plain.remove(key));
                }
                prop_assert_eq!((records.get(key), records.len()), (plain.get(key), plain.len()));
                prop_assert!(records.iter().eq(plain.values()));
                let tasks = plain.values().filter(|r| matches!(r.key, Key::Task(_)));
                prop_assert!(records.values(Kind::Task).eq(tasks.filter_map(|r| r.value.as_ref())));
            }
        }
    }
}
