//! Test harness for the store, and tests of replication, restarts and the disk format.
mod deltas;
mod rejected;
mod tombstones;

use super::*;
use peer_model::ids::ClusterId;
use peer_model::node::{Availability, NodePolicy};
use peer_model::record::ClusterSettings;
use peer_model::time::Mono;
use peer_model::wire::message::Scope;
use proptest::prelude::*;

fn node(n: u8) -> NodeId {
    NodeId::from_u128(u128::from(n))
}

fn at(ms: u64) -> Now {
    Now { mono: Mono(ms * 1000), wall: Wall(1_700_000_000_000 + ms) }
}

/// A set of stores with their disks and in-flight messages. The test controls message delivery.
struct Net {
    stores: BTreeMap<NodeId, Store>,
    disks: BTreeMap<NodeId, BTreeMap<Vec<u8>, Vec<u8>>>,
    wires: Vec<(NodeId, NodeId, Message)>,
    now: u64,
    lives: u64,
}

impl Net {
    fn new(count: u8) -> Self {
        let ids = (1..=count).map(node);
        let stores = ids.clone().map(|id| (id, Store::load(id, 1, Arc::new, []).unwrap())).collect();
        Self { stores, disks: ids.map(|id| (id, BTreeMap::new())).collect(), wires: Vec::new(), now: 0, lives: 1 }
    }

    fn now(&mut self) -> Now {
        self.now += 1;
        at(self.now)
    }

    /// Executes a node's outputs: writes its disk, queues its messages and pushes to all other
    /// nodes.
    fn settle(&mut self, id: NodeId) {
        let others: Vec<NodeId> = self.stores.keys().copied().filter(|n| *n != id).collect();
        while let Some(output) = self.stores.get_mut(&id).unwrap().poll_output() {
            match output {
                Output::Persist(writes) => {
                    let disk = self.disks.get_mut(&id).unwrap();
                    for (key, value) in writes {
                        match value {
                            Some(value) => disk.insert(key, value),
                            None => disk.remove(&key),
                        };
                    }
                }
                Output::Send { to, message } => self.wires.push((id, to, message)),
                Output::Push(records) => {
                    self.wires.extend(others.iter().map(|to| (id, *to, Message::Push { records: records.clone() })));
                }
                Output::Changed(_) | Output::Rewound { .. } | Output::Refused { .. } => {}
            }
        }
    }

    fn write(&mut self, id: NodeId, label: &str) {
        let now = self.now();
        let policy =
            NodePolicy { labels: BTreeMap::from([(label.to_owned(), String::new())]), ..NodePolicy::new(node(200)) };
        let change = (Key::NodePolicy(node(200)), Some(Value::NodePolicy(policy)));
        let fact =
            (Key::Cluster, Some(Value::Cluster(ClusterSettings { created: Wall(0), join_secret: label.to_owned() })));
        self.stores.get_mut(&id).unwrap().write(vec![change, fact], Term::ZERO, now);
        self.settle(id);
    }

    fn deliver(&mut self, wire: usize) {
        let (from, to, message) = self.wires.swap_remove(wire);
        let now = self.now();
        let store = self.stores.get_mut(&to).unwrap();
        match message {
            Message::Compare { hash } => store.handle_compare(from, hash, now.mono),
            Message::Same { hash } => {
                store.handle_same(from, hash);
            }
            Message::Differs { buckets } => store.handle_differs(from, &buckets, now.mono),
            Message::Ask { nonce, scope, digest, in_return } => {
                store.handle_ask(from, nonce, scope, &digest, in_return, now.mono);
            }
            Message::Delta { nonce, scope, base, records, upto, more } => {
                store.handle_delta(from, Delta { nonce, scope, base, records, upto, more }, now);
            }
            Message::AskOn { nonce, scope, read } => store.handle_ask_on(from, nonce, scope, &read),
            Message::Push { records } => drop(store.handle_push(from, records, now)),
            Message::PushAck { held } => store.handle_push_ack(from, &held),
            Message::Collected { places } => store.handle_collected(&places),
            other => panic!("{other:?}"),
        }
        self.settle(to);
    }

    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            if self.wires.is_empty() {
                return;
            }
            self.deliver(0);
        }
        panic!("the nodes did not stop exchanging messages");
    }

    /// Runs two rounds of anti-entropy between all pairs of nodes and delivers all messages.
    fn exchange(&mut self) {
        let ids: Vec<NodeId> = self.stores.keys().copied().collect();
        for _ in 0..2 {
            for (from, to) in ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b))).filter(|(a, b)| a != b) {
                self.stores.get_mut(&from).unwrap().compare(to);
                self.settle(from);
            }
            self.deliver_all();
        }
    }

    fn restart(&mut self, id: NodeId) {
        self.lives += 1;
        let store = Store::load(id, self.lives, Arc::new, &self.disks[&id]).unwrap();
        self.stores.insert(id, store);
    }

    fn assert_equal(&self) {
        let mut stores = self.stores.values();
        let first = stores.next().unwrap();
        for store in stores {
            assert_eq!(first.records, store.records);
            assert_eq!(first.digest(), store.digest());
            assert_eq!(first.held.hash(), store.held.hash());
        }
    }
}

#[test]
fn a_push_reaches_everyone_and_a_lost_one_is_pulled() {
    let mut net = Net::new(3);
    net.write(node(1), "a");
    net.deliver_all();
    net.assert_equal();
    net.write(node(1), "b");
    net.wires.clear();
    net.write(node(1), "c");
    // The receivers detect the gap and request the lost write. No version vector skips it.
    net.deliver_all();
    net.assert_equal();
}

#[test]
fn survives_its_own_restart() {
    let mut net = Net::new(2);
    net.write(node(1), "a");
    net.deliver_all();
    let before = net.stores[&node(2)].records.clone();
    net.restart(node(2));
    assert_eq!(net.stores[&node(2)].records, before);
    assert!(net.stores[&node(2)].holds(node(1), net.stores[&node(1)].own_seq()));
}

#[test]
fn a_disk_put_back_to_an_earlier_state_loses_nothing_and_reuses_no_number() {
    let mut net = Net::new(3);
    net.write(node(1), "a");
    net.deliver_all();
    let old = net.disks[&node(1)].clone();
    net.write(node(1), "b");
    net.deliver_all();
    net.disks.insert(node(1), old);
    net.restart(node(1));
    // The node writes before it receives any message. The write goes to a new log.
    net.write(node(1), "after the restore");
    net.deliver_all();
    net.exchange();
    net.assert_equal();
    let Some(Value::Cluster(settings)) = net.stores[&node(3)].get(&Key::Cluster) else { panic!() };
    assert_eq!(settings.join_secret, "after the restore");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// Messages are lost, duplicated and reordered, and nodes restart or restore a disk snapshot.
    /// Once the network works again, all nodes converge, and the latest write of each key wins.
    #[test]
    fn replicas_converge(steps in proptest::collection::vec((0u8..8, 1u8..5, any::<u16>()), 1..120)) {
        let mut net = Net::new(4);
        let mut last = None;
        let (mut kept, mut put_back) = (Vec::new(), false);
        for (kind, who, pick) in steps {
            let pick = usize::from(pick);
            match kind {
                0 => {
                    let label = format!("{}", net.now);
                    net.write(node(who), &label);
                    last = Some(label);
                }
                1 | 2 if !net.wires.is_empty() => net.deliver(pick % net.wires.len()),
                3 if !net.wires.is_empty() => drop(net.wires.swap_remove(pick % net.wires.len())),
                4 if !net.wires.is_empty() => {
                    let twice = net.wires[pick % net.wires.len()].clone();
                    net.wires.push(twice);
                }
                5 => net.restart(node(who)),
                6 => kept.push((node(who), net.disks[&node(who)].clone())),
                7 if !kept.is_empty() => {
                    let (id, disk) = kept[pick % kept.len()].clone();
                    net.disks.insert(id, disk);
                    net.restart(id);
                    put_back = true;
                }
                _ => {
                    let to = node(1 + (pick % 4) as u8);
                    if to != node(who) {
                        net.stores.get_mut(&node(who)).unwrap().compare(to);
                        net.settle(node(who));
                    }
                }
            }
        }
        net.deliver_all();
        net.exchange();
        net.assert_equal();
        // A write is lost if its only copy was on a disk that was restored from a snapshot.
        if let Some(label) = last.filter(|_| !put_back) {
            let Some(Value::Cluster(settings)) = net.stores[&node(1)].get(&Key::Cluster) else { panic!() };
            prop_assert_eq!(&settings.join_secret, &label);
        }
    }
}

/// Returns write number `number` of generation 1 of `author`. It contains that node's spec.
fn fact_of(author: u128, number: u32, now: Now) -> Record {
    let author = NodeId::from_u128(author);
    let policy =
        NodePolicy { labels: BTreeMap::from([(number.to_string(), String::new())]), ..NodePolicy::new(author) };
    let stamp = Stamp { term: Term::ZERO, hlc: Hlc::new(now.wall, number as u16), author };
    let seq = Log { author, life: 1 }.seq(number);
    Record { key: Key::NodePolicy(author), value: Some(Value::NodePolicy(policy)), stamp, seq }
}

/// Returns two stores that both have one record from each of 1,000 authors.
fn thousand() -> Net {
    let mut net = Net::new(2);
    let now = net.now();
    for store in net.stores.values_mut() {
        store.handle_push(node(3), (1_000..2_000).map(|author| fact_of(author, 1, now)).collect(), now);
    }
    (1..=2).for_each(|n| net.settle(node(n)));
    net.wires.clear();
    net
}

/// Regression test for seeds 15 and 89 of the disk rollback profile. Two generations started from
/// one disk snapshot whose clock was ahead, and gave two versions the same timestamp.
#[test]
fn two_versions_of_one_time_end_the_same_way_everywhere() {
    let mut net = Net::new(2);
    let now = net.now();
    let other = Record { seq: Log { author: NodeId::from_u128(1_000), life: 2 }.seq(1), ..fact_of(1_000, 1, now) };
    let policy = NodePolicy { availability: Availability::Drain, ..NodePolicy::new(NodeId::from_u128(1_000)) };
    let both = [fact_of(1_000, 1, now), Record { value: Some(Value::NodePolicy(policy)), ..other }];
    for (n, order) in [(1, [0, 1]), (2, [1, 0])] {
        for at in order {
            net.stores.get_mut(&node(n)).unwrap().handle_push(node(3), vec![both[at].clone()], now);
        }
        net.settle(node(n));
    }
    net.wires.clear();
    net.exchange();
    net.assert_equal();
}

#[test]
fn a_digest_of_the_first_versions_is_read_as_that_of_life_zero() {
    let mut net = Net::new(1);
    let now = net.now();
    let author = NodeId::from_u128(1_000);
    let record = Record { seq: 7, ..fact_of(1_000, 1, now) };
    let disk = net.disks.get_mut(&node(1)).unwrap();
    disk.insert(disk_record_key(&record.key), codec::encode(&record));
    disk.insert([&[DISK_OLD_DIGEST], codec::encode(&author).as_slice()].concat(), codec::encode(&9u64));
    for _ in 0..2 {
        net.restart(node(1));
        assert_eq!(net.stores[&node(1)].digest(), &Digest::from([(Log { author, life: 0 }, 9)]));
        net.settle(node(1));
    }
    assert!(!net.disks[&node(1)].keys().any(|key| key.first() == Some(&DISK_OLD_DIGEST)));
}

/// Regression test from the fuzz target `disk`: the timestamp of the next write overflowed.
#[test]
fn a_disk_with_a_time_that_no_clock_shows_is_refused() {
    let stamp = |hlc| Stamp { term: Term::ZERO, hlc: Hlc(hlc), author: node(2) };
    let load = |hlc| {
        let record = Record { key: Key::Cluster, value: None, stamp: stamp(hlc), seq: 1 };
        let disk = BTreeMap::from([(disk_record_key(&record.key), codec::encode(&record))]);
        Store::load(node(1), 1, Arc::new, &disk)
    };
    assert!(matches!(load(u64::MAX), Err(LoadError::Time(_))));
    let mut store = load(LATEST.0).unwrap();
    store.write(vec![(Key::Cluster, None)], Term::ZERO, at(1));
}

#[test]
fn a_record_is_kept_once_for_its_key_and_its_place() {
    let mut store = Store::load(node(1), 1, Arc::new, []).unwrap();
    store.write(vec![(Key::Cluster, None)], Term::ZERO, at(1));
    let old = store.records.get(&Key::Cluster).unwrap().clone();
    assert!(Arc::ptr_eq(&old, &store.by_log[&old.place()]));
    store.write(vec![(Key::Cluster, None)], Term::ZERO, at(2));
    assert_eq!((Arc::strong_count(&old), store.by_log.len()), (1, 1), "the superseded version must be released");
}

#[test]
fn what_a_burst_of_changes_took_is_given_back() {
    let mut store = Store::load(node(1), 1, Arc::new, []).unwrap();
    let many = (0..5_000u128).map(|n| (Key::NodePolicy(NodeId::from_u128(n)), None)).collect();
    store.write(many, Term::ZERO, at(1));
    assert!(store.out.capacity() >= 5_000);
    while store.poll_output().is_some() {}
    assert!(store.out.capacity() < 100, "{}", store.out.capacity());
}

/// Forgetting one peer removes all of its entries and none of its neighbours' entries.
#[test]
fn who_is_forgotten_takes_nobody_with_him() {
    let mut peers = Peers::default();
    let log = |n, life| Log { author: node(n), life };
    peers.remember_whole(BTreeSet::from([node(1), node(2), node(3)]));
    let held = Digest::from([(log(0, 0), 4), (log(9, u32::MAX), 5)]);
    (1..=3).for_each(|n| peers.note(node(n), &held));
    peers.forget(node(2));
    assert!(!peers.hold(node(2), log(0, 0), 1) && !peers.hold(node(2), log(9, u32::MAX), 1));
    assert!([1, 3].iter().all(|n| peers.hold(node(*n), log(0, 0), 4) && peers.hold(node(*n), log(9, u32::MAX), 5)));
}

fn policies(of: std::ops::Range<usize>) -> Vec<(Key, Option<Value>)> {
    let policy = |n: usize| {
        let id = NodeId::from_u128(1_000 + n as u128);
        (Key::NodePolicy(id), Some(Value::NodePolicy(NodePolicy::new(id))))
    };
    of.map(policy).collect()
}
