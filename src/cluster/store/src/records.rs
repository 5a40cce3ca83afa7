//! In-memory index of the current version of each key.
//!
//! It makes these operations cheap: looking up one key, iterating over the values of one kind,
//! finding the tasks of a service, a slot or a node, and finding the services that publish a port.
//! Tombstones, the records that mark a key as deleted, are kept for a day and can far outnumber the
//! values, so they are indexed separately. The caller decides which version of a key wins.
//!
//! Invariant: iteration is always in key order. The hash table is only used to look up single keys.

mod key_kind;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
pub(super) use key_kind::KeyKind;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, Record, Value};
use peer_model::services::Service;
use peer_model::spec::{Protocol, PublishMode};
use peer_model::tasks::{Slot, Task};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, btree_map};
use std::hash::BuildHasher;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Records sorted by key.
type OrderedRecords = BTreeMap<Key, Arc<Record>>;

/// The current record of each key.
#[derive(Debug, Clone)]
pub(super) struct RecordIndex {
    hasher: FixedState,
    by_key: HashTable<Arc<Record>>,
    /// The records that have a value, in one map for each `KeyKind`. `Unknown` is the last kind.
    live: [OrderedRecords; KeyKind::Unknown as usize + 1],
    tombstones: OrderedRecords,
    /// The number of tombstones for each second in which one was written.
    tombstone_ages: BTreeMap<u64, usize>,
    tasks_by_slot: BTreeMap<(ServiceId, Slot, TaskId), Arc<Record>>,
    tasks_by_node: BTreeMap<(NodeId, TaskId), Arc<Record>>,
    /// The ports that services publish. If a service uses both modes for a port, ingress wins.
    ports: BTreeMap<(Protocol, u16, ServiceId), PublishMode>,
    /// The number of values that this build cannot read.
    unknown_count: usize,
}

// The lowest and the highest possible id, as the bounds of a key range.
const FIRST_TASK: TaskId = TaskId::from_u128(0);
const LAST_TASK: TaskId = TaskId::from_u128(u128::MAX);

fn task_of(record: &Arc<Record>) -> Option<&Task> {
    match &record.value {
        Some(Value::Task(task)) => Some(task),
        _ => None,
    }
}

fn service_of(record: &Record) -> Option<&Service> {
    match &record.value {
        Some(Value::Service(service)) => Some(service),
        _ => None,
    }
}

/// Returns the second since the Unix epoch in which the record was written.
fn second_of(record: &Record) -> u64 {
    record.stamp.hlc.wall().0 / 1_000
}

impl RecordIndex {
    /// Creates an empty index. `seed` must be random, so that no set of names collides in every
    /// run. It need not be secret, because members are trusted.
    pub fn new(seed: u64) -> Self {
        Self {
            hasher: FixedState::with_seed(seed),
            by_key: HashTable::new(),
            live: std::array::from_fn(|_| OrderedRecords::new()),
            tombstones: OrderedRecords::new(),
            tombstone_ages: BTreeMap::new(),
            tasks_by_slot: BTreeMap::new(),
            tasks_by_node: BTreeMap::new(),
            ports: BTreeMap::new(),
            unknown_count: 0,
        }
    }

    /// Returns the number of records, including tombstones.
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the number of tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.tombstones.len()
    }

    /// Returns the number of values that this build cannot read.
    pub fn unknown_count(&self) -> usize {
        self.unknown_count
    }

    /// Returns true if there are no records and no tombstones.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Returns the record of `key`, which may be a tombstone.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<&Arc<Record>> {
        self.by_key
            .find(self.hasher.hash_one(key), |record| record.key == *key)
    }

    /// Iterates over all records in key order, including tombstones.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Record>> {
        let mut live = self.live.iter().flatten().peekable();
        let mut tombstones = self.tombstones.iter().peekable();

        // Merge the two sorted sequences.
        std::iter::from_fn(move || {
            let is_tombstone_next = match (tombstones.peek(), live.peek()) {
                (Some((tombstone_key, _)), Some((live_key, _))) => tombstone_key < live_key,
                (_, next_live) => next_live.is_none(),
            };
            let (_, record) = if is_tombstone_next {
                tombstones.next()?
            } else {
                live.next()?
            };
            Some(record)
        })
    }

    /// Iterates over the keys of one kind, excluding tombstones.
    pub fn keys(&self, kind: KeyKind) -> impl Iterator<Item = &Key> {
        self.live[kind as usize].keys()
    }

    /// Iterates over the keys in a range of one kind, excluding tombstones.
    pub fn keys_in(&self, keys: RangeInclusive<Key>) -> impl DoubleEndedIterator<Item = &Key> {
        self.live[KeyKind::of(keys.start()) as usize]
            .range(keys)
            .map(|(key, _)| key)
    }

    /// Returns the number of keys of one kind, excluding tombstones.
    pub fn count(&self, kind: KeyKind) -> usize {
        self.live[kind as usize].len()
    }

    /// Iterates over the values of one kind in key order.
    pub fn values(&self, kind: KeyKind) -> impl Iterator<Item = &Value> {
        self.live[kind as usize]
            .values()
            .filter_map(|record| record.value.as_ref())
    }

    /// Iterates over the values in a key range. Both ends of the range must be of the same kind.
    pub fn values_in(&self, keys: RangeInclusive<Key>) -> impl Iterator<Item = &Value> {
        self.live[KeyKind::of(keys.start()) as usize]
            .range(keys)
            .filter_map(|(_, record)| record.value.as_ref())
    }

    /// Iterates over a service's tasks in a range of slots, ordered by slot and then by id.
    pub fn tasks_in(
        &self,
        service: ServiceId,
        slots: RangeInclusive<Slot>,
    ) -> impl Iterator<Item = &Task> {
        let keys = (service, *slots.start(), FIRST_TASK)..=(service, *slots.end(), LAST_TASK);
        self.tasks_by_slot
            .range(keys)
            .filter_map(|(_, record)| task_of(record))
    }

    /// Iterates over the tasks of a node in id order.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_by_node
            .range((node, FIRST_TASK)..=(node, LAST_TASK))
            .filter_map(|(_, record)| task_of(record))
    }

    /// Iterates over the services that publish a port, in id order.
    pub fn services_on_port(
        &self,
        protocol: Protocol,
        port: u16,
    ) -> impl Iterator<Item = (&Service, PublishMode)> {
        // The lowest and the highest id make the range cover every service.
        let first = (protocol, port, ServiceId::from_u128(0));
        let last = (protocol, port, ServiceId::from_u128(u128::MAX));

        self.ports
            .range(first..=last)
            .filter_map(|((.., id), mode)| {
                let record = self.get(&Key::Service(*id))?;
                Some((service_of(record)?, *mode))
            })
    }

    /// Returns the number of pairs of a port and a service that publishes it.
    pub fn port_count(&self) -> usize {
        self.ports.len()
    }

    /// Iterates over the tombstones in key order.
    fn tombstones(&self) -> impl Iterator<Item = &Record> {
        self.tombstones.values().map(Arc::as_ref)
    }

    /// Iterates over the tombstones that were written before `time`, in key order. Takes constant
    /// time if no tombstone is that old.
    pub fn tombstones_before(&self, time: WallTime) -> impl Iterator<Item = &Record> {
        let oldest_second = self.tombstone_ages.keys().next();
        let may_have_any = oldest_second.is_some_and(|second| *second <= time.0 / 1_000);

        // Without an old tombstone, `take_while` ends the iteration at the first item.
        self.tombstones()
            .take_while(move |_| may_have_any)
            .filter(move |record| record.stamp.hlc.wall() < time)
    }

    /// Inserts `record` and returns the version that it replaces.
    pub fn insert(&mut self, record: Arc<Record>) -> Option<Arc<Record>> {
        let old = self.replace_in_hash_table(record.clone());
        if let Some(old) = &old {
            self.remove_from_secondary_indexes(old);

            // The key moves between the values and the tombstones.
            if old.value.is_some() != record.value.is_some() {
                self.ordered_index_for(old).remove(&old.key);
            }
        }

        self.add_to_secondary_indexes(&record);
        self.ordered_index_for(&record)
            .insert(record.key.clone(), record);
        old
    }

    /// Removes and returns the record of `key`, without leaving a tombstone.
    pub fn remove(&mut self, key: &Key) -> Option<Arc<Record>> {
        let hash = self.hasher.hash_one(key);
        let entry = self.by_key.find_entry(hash, |record| record.key == *key);
        let (old, _) = entry.ok()?.remove();

        self.remove_from_secondary_indexes(&old);
        self.ordered_index_for(&old).remove(key)
    }

    fn replace_in_hash_table(&mut self, record: Arc<Record>) -> Option<Arc<Record>> {
        let hash = |record: &Arc<Record>| self.hasher.hash_one(&record.key);
        let has_same_key = |stored: &Arc<Record>| stored.key == record.key;

        match self.by_key.entry(hash(&record), has_same_key, hash) {
            Entry::Occupied(stored) => Some(std::mem::replace(stored.into_mut(), record)),
            Entry::Vacant(vacant) => {
                vacant.insert(record);
                None
            }
        }
    }

    /// Adds a record to the indexes of tasks, ports and ages, and to the count of unknown values.
    fn add_to_secondary_indexes(&mut self, record: &Arc<Record>) {
        match &record.value {
            None => *self.tombstone_ages.entry(second_of(record)).or_default() += 1,
            Some(Value::Unknown(_)) => self.unknown_count += 1,
            Some(Value::Task(task)) => {
                self.tasks_by_slot
                    .insert((task.service, task.slot, task.id), record.clone());
                if let Some(node) = task.node {
                    self.tasks_by_node.insert((node, task.id), record.clone());
                }
            }
            Some(Value::Service(service)) => {
                for port in &service.ports {
                    let key = (port.protocol, port.published, service.id);
                    let mode = self.ports.entry(key).or_insert(port.mode);
                    if port.mode == PublishMode::Ingress {
                        *mode = PublishMode::Ingress;
                    }
                }
            }
            Some(_) => {}
        }
    }

    /// Undoes [`Self::add_to_secondary_indexes`].
    fn remove_from_secondary_indexes(&mut self, record: &Record) {
        match &record.value {
            None => {
                let age = self.tombstone_ages.entry(second_of(record));
                if let btree_map::Entry::Occupied(mut count) = age {
                    *count.get_mut() -= 1;
                    if *count.get() == 0 {
                        count.remove();
                    }
                }
            }
            Some(Value::Unknown(_)) => self.unknown_count -= 1,
            Some(Value::Task(task)) => {
                self.tasks_by_slot
                    .remove(&(task.service, task.slot, task.id));
                if let Some(node) = task.node {
                    self.tasks_by_node.remove(&(node, task.id));
                }
            }
            Some(Value::Service(service)) => {
                for port in &service.ports {
                    let key = (port.protocol, port.published, service.id);
                    self.ports.remove(&key);
                }
            }
            Some(_) => {}
        }
    }

    /// Returns the ordered index to which `record` belongs.
    fn ordered_index_for(&mut self, record: &Record) -> &mut OrderedRecords {
        if record.value.is_some() {
            &mut self.live[KeyKind::of(&record.key) as usize]
        } else {
            &mut self.tombstones
        }
    }
}

impl PartialEq for RecordIndex {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::ObjectId;
    use peer_model::record::{Hlc, RevisionId, Stamp, Term};
    use peer_model::secrets::ObjectKind;
    use proptest::prelude::*;

    fn keys(id: u128) -> [Key; 11] {
        let (node, service, task) = (
            NodeId::from_u128(id),
            ServiceId::from_u128(id),
            TaskId::from_u128(id),
        );
        [
            Key::Cluster,
            Key::VoterSet,
            Key::NodeDescription(node),
            Key::NodeSpec(node),
            Key::Service(service),
            Key::Revision(
                service,
                RevisionId {
                    hlc: Hlc(1),
                    author: node,
                },
            ),
            Key::Rollout(service),
            Key::Task(task),
            Key::TaskStatus(task),
            Key::Object(ObjectKind::Secret, ObjectId::from_u128(id)),
            Key::TaskHistoryLimit,
        ]
    }

    proptest! {
        #[test]
        fn record_index_behaves_like_an_ordered_map(
            seed: u64,
            steps in proptest::collection::vec((0..3u128, 0..11usize, any::<Option<Option<u32>>>()), 0..200),
        ) {
            let (mut records, mut reference) = (RecordIndex::new(seed), OrderedRecords::new());
            let stamp = Stamp { term: Term::ZERO, hlc: Hlc(1), author: NodeId::from_u128(1) };
            for (id, kind, write) in steps {
                let key = &keys(id)[kind];
                if let Some(value) = write {
                    let record = Arc::new(Record { key: key.clone(), value: value.map(Value::TaskHistoryLimit), stamp, seq: 1, extension: None });
                    prop_assert_eq!(records.insert(record.clone()), reference.insert(key.clone(), record));
                } else {
                    prop_assert_eq!(records.remove(key), reference.remove(key));
                }
                prop_assert_eq!((records.get(key), records.len()), (reference.get(key), reference.len()));
                prop_assert!(records.iter().eq(reference.values()));
                prop_assert_eq!(records.tombstone_ages.values().sum::<usize>(), records.tombstones().count());
                let tasks = reference.values().filter(|r| matches!(r.key, Key::Task(_)));
                prop_assert!(records.values(KeyKind::Task).eq(tasks.filter_map(|r| r.value.as_ref())));
            }
        }
    }
}
