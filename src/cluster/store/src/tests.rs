//! Test harness for the store, and tests of replication, restarts and the disk format.
mod deltas;
mod later_release;
mod ordered;
mod rejected;
mod tombstones;

use super::*;
use peer_model::audit::{Actor, AuditEntry};
use peer_model::ids::TaskId;
use peer_model::record::{Stamp, Term, WriteId};
use peer_model::tasks::TaskStatus;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::codec;
use peer_model::wire::message::Scope;
use proptest::prelude::*;

/// The keys that [`TestCluster::write`] writes, in this order.
const FIRST_KEY: Key = audit_key(1);
const SECOND_KEY: Key = audit_key(2);

fn node(n: u8) -> NodeId {
    NodeId::from_u128(u128::from(n))
}

fn time_at(ms: u64) -> Now {
    Now {
        mono: MonoTime(ms * 1000),
        wall: WallTime(1_700_000_000_000 + ms),
    }
}

fn write_to_disk(disk: &mut BTreeMap<Vec<u8>, Vec<u8>>, writes: Vec<DiskWrite>) {
    for (key, value) in writes {
        match value {
            Some(value) => disk.insert(key, value),
            None => disk.remove(&key),
        };
    }
}

/// A set of stores with their disks and in-flight messages. The test controls message delivery.
struct TestCluster {
    stores: BTreeMap<NodeId, Store>,
    disks: BTreeMap<NodeId, BTreeMap<Vec<u8>, Vec<u8>>>,
    in_flight: Vec<(NodeId, NodeId, Message)>,
    now: u64,
    generations: u64,
}

impl TestCluster {
    fn new(count: u8) -> Self {
        let ids = (1..=count).map(node);
        let stores = ids
            .clone()
            .map(|id| (id, Store::load(id, 1, Arc::new, []).unwrap()))
            .collect();
        Self {
            stores,
            disks: ids.map(|id| (id, BTreeMap::new())).collect(),
            in_flight: Vec::new(),
            now: 0,
            generations: 1,
        }
    }

    fn now(&mut self) -> Now {
        self.now += 1;
        time_at(self.now)
    }

    /// Executes a node's outputs: writes its disk, queues its messages and pushes to all other
    /// nodes.
    fn process_outputs(&mut self, id: NodeId) {
        let others: Vec<NodeId> = self.stores.keys().copied().filter(|n| *n != id).collect();
        while let Some(output) = self.stores.get_mut(&id).unwrap().poll_output() {
            match output {
                Output::Persist(writes) => write_to_disk(self.disks.get_mut(&id).unwrap(), writes),
                Output::Send { to, message } => self.in_flight.push((id, to, message)),
                Output::Push(records) => {
                    self.in_flight.extend(others.iter().map(|to| {
                        (
                            id,
                            *to,
                            Message::Push {
                                records: records.clone(),
                            },
                        )
                    }));
                }
                Output::Changed(_) | Output::DiskRollback { .. } | Output::Rejected { .. } => {}
            }
        }
    }

    /// Advances the time until no store waits for the gaps in its pushes any more.
    fn expire_gaps(&mut self) {
        self.now += 1_000;
        for id in self.stores.keys().copied().collect::<Vec<_>>() {
            self.stores
                .get_mut(&id)
                .unwrap()
                .handle_deadline(time_at(self.now).mono);
            self.process_outputs(id);
        }
    }

    fn deliver_all_and_repair_gaps(&mut self) {
        self.deliver_all();
        self.expire_gaps();
        self.deliver_all();
    }

    fn write(&mut self, id: NodeId, label: &str) {
        let now = self.now();
        let changes = vec![audit_change(1, label), audit_change(2, label)];
        self.stores
            .get_mut(&id)
            .unwrap()
            .write(changes, Term::ZERO, now);
        self.process_outputs(id);
    }

    fn deliver(&mut self, index: usize) {
        let (from, to, message) = self.in_flight.swap_remove(index);
        let now = self.now();
        let store = self.stores.get_mut(&to).unwrap();
        match message {
            Message::CompareHash { hash, .. } => store.handle_compare_hash(from, hash, now.mono),
            Message::HashMatch { hash } => {
                store.handle_hash_match(from, hash);
            }
            Message::HashMismatch { buckets } => {
                store.handle_hash_mismatch(from, &buckets, now.mono)
            }
            Message::DeltaRequest {
                nonce,
                scope,
                versions,
                is_reverse,
            } => {
                store.handle_delta_request(from, nonce, scope, &versions, is_reverse, now.mono);
            }
            Message::Delta {
                nonce,
                scope,
                base,
                records,
                up_to,
                has_more,
            } => {
                store.handle_delta(
                    from,
                    Delta {
                        nonce,
                        scope,
                        base,
                        records,
                        up_to,
                        has_more,
                    },
                    now,
                );
            }
            Message::NextPageRequest {
                nonce,
                scope,
                received,
            } => store.handle_next_page_request(from, nonce, scope, &received),
            Message::Push { records } => drop(store.handle_push(from, records, now)),
            Message::PushAck { versions } => store.handle_push_ack(from, &versions),
            Message::TombstonesCollected { positions } => {
                store.handle_tombstones_collected(&positions)
            }
            other => panic!("{other:?}"),
        }
        self.process_outputs(to);
    }

    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            if self.in_flight.is_empty() {
                return;
            }
            self.deliver(0);
        }
        panic!("the nodes did not stop exchanging messages");
    }

    /// Runs two rounds of anti-entropy between all pairs of nodes and delivers all messages.
    fn run_anti_entropy(&mut self) {
        let ids: Vec<NodeId> = self.stores.keys().copied().collect();
        for _ in 0..2 {
            for (from, to) in ids
                .iter()
                .flat_map(|a| ids.iter().map(move |b| (*a, *b)))
                .filter(|(a, b)| a != b)
            {
                self.stores.get_mut(&from).unwrap().start_anti_entropy(to);
                self.process_outputs(from);
            }
            self.deliver_all();
        }
    }

    fn restart(&mut self, id: NodeId) {
        self.generations += 1;
        let store = Store::load(id, self.generations, Arc::new, &self.disks[&id]).unwrap();
        self.stores.insert(id, store);
    }

    fn assert_converged(&self) {
        let mut stores = self.stores.values();
        let first = stores.next().unwrap();
        for store in stores {
            assert_eq!(first.records, store.records);
            assert_eq!(first.version_vector(), store.version_vector());
            assert_eq!(first.versions.hash(), store.versions.hash());
        }
    }
}

#[test]
fn push_reaches_all_nodes_and_lost_push_is_requested() {
    let mut cluster = TestCluster::new(3);
    cluster.write(node(1), "a");
    cluster.deliver_all();
    cluster.assert_converged();
    cluster.write(node(1), "b");
    cluster.in_flight.clear();
    cluster.write(node(1), "c");
    // The receivers detect the gap and request the lost write. No version vector skips it.
    cluster.deliver_all_and_repair_gaps();
    cluster.assert_converged();
}

#[test]
fn store_keeps_records_after_restart() {
    let mut cluster = TestCluster::new(2);
    cluster.write(node(1), "a");
    cluster.deliver_all();
    let before = cluster.stores[&node(2)].records.clone();
    cluster.restart(node(2));
    assert_eq!(cluster.stores[&node(2)].records, before);
    assert!(cluster.stores[&node(2)].has_writes(node(1), cluster.stores[&node(1)].own_seq()));
}

#[test]
fn restored_disk_loses_no_write_and_reuses_no_number() {
    let mut cluster = TestCluster::new(3);
    cluster.write(node(1), "a");
    cluster.deliver_all();
    let old = cluster.disks[&node(1)].clone();
    cluster.write(node(1), "b");
    cluster.deliver_all();
    cluster.disks.insert(node(1), old);
    cluster.restart(node(1));
    // The node writes before it receives any message. The write goes to a new log.
    cluster.write(node(1), "after the restore");
    cluster.deliver_all();
    cluster.run_anti_entropy();
    cluster.assert_converged();
    assert_eq!(
        cluster.stores[&node(3)].get(&SECOND_KEY),
        Some(&audit_value(2, "after the restore"))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// Messages are lost, duplicated and reordered, and nodes restart or restore a disk snapshot.
    /// Once the network works again, all nodes converge, and the latest write of each key wins.
    #[test]
    fn replicas_converge(steps in proptest::collection::vec((0u8..8, 1u8..5, any::<u16>()), 1..120)) {
        let mut cluster = TestCluster::new(4);
        let mut last = None;
        let (mut snapshots, mut restored) = (Vec::new(), false);
        for (kind, node_number, pick) in steps {
            let pick = usize::from(pick);
            match kind {
                0 => {
                    let label = format!("{}", cluster.now);
                    cluster.write(node(node_number), &label);
                    last = Some(label);
                }
                1 | 2 if !cluster.in_flight.is_empty() => cluster.deliver(pick % cluster.in_flight.len()),
                3 if !cluster.in_flight.is_empty() => drop(cluster.in_flight.swap_remove(pick % cluster.in_flight.len())),
                4 if !cluster.in_flight.is_empty() => {
                    let duplicate = cluster.in_flight[pick % cluster.in_flight.len()].clone();
                    cluster.in_flight.push(duplicate);
                }
                5 => cluster.restart(node(node_number)),
                6 => snapshots.push((node(node_number), cluster.disks[&node(node_number)].clone())),
                7 if !snapshots.is_empty() => {
                    let (id, disk) = snapshots[pick % snapshots.len()].clone();
                    cluster.disks.insert(id, disk);
                    cluster.restart(id);
                    restored = true;
                }
                _ => {
                    let to = node(1 + (pick % 4) as u8);
                    if to != node(node_number) {
                        cluster.stores.get_mut(&node(node_number)).unwrap().start_anti_entropy(to);
                        cluster.process_outputs(node(node_number));
                    }
                }
            }
        }
        cluster.deliver_all();
        cluster.run_anti_entropy();
        cluster.assert_converged();
        // A write is lost if its only copy was on a disk that was restored from a snapshot.
        if let Some(label) = last.filter(|_| !restored) {
            let expected = audit_value(2, &label);
            prop_assert_eq!(cluster.stores[&node(1)].get(&SECOND_KEY), Some(&expected));
        }
    }
}

/// Returns write number `number` of generation 1 of `author`. Each author has its own key.
fn audit_record(author: u128, number: u32, now: Now) -> Record {
    let (key, value) = audit_change(author as u64, &number.to_string());
    let author = NodeId::from_u128(author);
    let stamp = Stamp {
        term: Term::ZERO,
        hlc: Hlc::new(now.wall, number as u16),
        author,
    };
    let seq = LogId {
        author,
        generation: 1,
    }
    .seq(number);
    Record {
        key,
        value,
        stamp,
        seq,
        extension: None,
    }
}

/// Returns two stores that both have one record from each of 1,000 authors.
fn cluster_with_1000_logs() -> TestCluster {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    for store in cluster.stores.values_mut() {
        store.handle_push(
            node(3),
            (1_000..2_000)
                .map(|author| audit_record(author, 1, now))
                .collect(),
            now,
        );
    }
    (1..=2).for_each(|n| cluster.process_outputs(node(n)));
    cluster.in_flight.clear();
    cluster
}

/// Regression test for seeds 15 and 89 of the disk rollback profile. Two generations started from
/// one disk snapshot whose clock was ahead, and gave two versions the same timestamp.
#[test]
fn versions_with_equal_stamps_resolve_identically_on_all_nodes() {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    let other = Record {
        seq: LogId {
            author: NodeId::from_u128(1_000),
            generation: 2,
        }
        .seq(1),
        ..audit_record(1_000, 1, now)
    };
    let both = [
        audit_record(1_000, 1, now),
        Record {
            value: Some(audit_value(1_000, "other")),
            ..other
        },
    ];
    for (n, order) in [(1, [0, 1]), (2, [1, 0])] {
        for index in order {
            cluster.stores.get_mut(&node(n)).unwrap().handle_push(
                node(3),
                vec![both[index].clone()],
                now,
            );
        }
        cluster.process_outputs(node(n));
    }
    cluster.in_flight.clear();
    cluster.run_anti_entropy();
    cluster.assert_converged();
}

/// Regression test from the fuzz target `disk`: the timestamp of the next write overflowed.
#[test]
fn load_rejects_impossible_timestamp() {
    let stamp = |hlc| Stamp {
        term: Term::ZERO,
        hlc: Hlc(hlc),
        author: node(2),
    };
    let load = |hlc| {
        let record = Record {
            key: SECOND_KEY,
            value: None,
            stamp: stamp(hlc),
            seq: 1,
            extension: None,
        };
        let disk = BTreeMap::from([(disk_record_key(&record.key), codec::encode(&record))]);
        Store::load(node(1), 1, Arc::new, &disk)
    };
    assert!(matches!(
        load(u64::MAX),
        Err(LoadError::InvalidTimestamp(_))
    ));
    let mut store = load(MAX_TIMESTAMP.0).unwrap();
    store.write(vec![(SECOND_KEY, None)], Term::ZERO, time_at(1));
}

#[test]
fn record_is_shared_by_key_index_and_log_index() {
    let mut store = Store::load(node(1), 1, Arc::new, []).unwrap();
    store.write(vec![(SECOND_KEY, None)], Term::ZERO, time_at(1));
    let old = store.records.get(&SECOND_KEY).unwrap().clone();
    assert!(Arc::ptr_eq(&old, &store.by_log[&old.position()]));
    store.write(vec![(SECOND_KEY, None)], Term::ZERO, time_at(2));
    assert_eq!(
        (Arc::strong_count(&old), store.by_log.len()),
        (1, 1),
        "the superseded version must be released"
    );
}

#[test]
fn output_queue_shrinks_after_burst() {
    let mut store = Store::load(node(1), 1, Arc::new, []).unwrap();
    let many = (0..5_000).map(|n| (audit_key(n), None)).collect();
    store.write(many, Term::ZERO, time_at(1));
    assert!(store.outputs.capacity() >= 5_000);
    while store.poll_output().is_some() {}
    assert!(
        store.outputs.capacity() < 100,
        "{}",
        store.outputs.capacity()
    );
}

/// Forgetting one peer removes all of its entries and none of its neighbours' entries.
#[test]
fn forgetting_one_peer_keeps_progress_of_others() {
    let mut peers = PeerProgress::default();
    let log = |n, generation| LogId {
        author: node(n),
        generation,
    };
    peers.set_voters(BTreeSet::from([node(1), node(2), node(3)]));
    let versions = VersionVector::from([(log(0, 0), 4), (log(9, u32::MAX), 5)]);
    (1..=3).for_each(|n| peers.record_ack(node(n), &versions));
    peers.forget(node(2));
    assert!(
        !peers.has_acked(node(2), log(0, 0), 1) && !peers.has_acked(node(2), log(9, u32::MAX), 1)
    );
    assert!(
        [1, 3]
            .iter()
            .all(|n| peers.has_acked(node(*n), log(0, 0), 4)
                && peers.has_acked(node(*n), log(9, u32::MAX), 5))
    );
}

/// Returns a key that any node may write, and whose versions are merged.
const fn audit_key(number: u64) -> Key {
    Key::AccessAudit(audit_id(number))
}

const fn audit_id(number: u64) -> WriteId {
    WriteId {
        hlc: Hlc(number),
        author: NodeId::from_u128(200),
    }
}

/// Returns a value for [`audit_key`] that differs for each label.
fn audit_value(number: u64, label: &str) -> Value {
    Value::AccessAudit(AuditEntry {
        id: audit_id(number),
        time: WallTime(0),
        hostname: String::new(),
        actor: Actor::agent(),
        action: String::new(),
        object: label.to_owned(),
        revision: None,
        stack: None,
    })
}

fn audit_change(number: u64, label: &str) -> (Key, Option<Value>) {
    (audit_key(number), Some(audit_value(number, label)))
}

/// Returns one change for each number, with distinct keys.
fn audit_changes(numbers: std::ops::Range<usize>) -> Vec<(Key, Option<Value>)> {
    numbers
        .map(|n| audit_change(1_000 + n as u64, ""))
        .collect()
}
