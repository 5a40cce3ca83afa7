//! Tests of proposals and their confirmation. Node 1 is the leader.

use super::*;

const KEY: Key = Key::TaskHistoryLimit;
const TERM: Term = Term { round: 1, node: NodeId::from_u128(1) };

fn propose(cluster: &mut TestCluster, author: u8, value: Option<u32>) -> WriteId {
    let now = cluster.now();
    let store = cluster.stores.get_mut(&node(author)).unwrap();
    store.propose(vec![(KEY, value.map(Value::TaskHistoryLimit))], now);
    let write = store.record(&KEY).unwrap().write_id();
    cluster.process_outputs(node(author));
    write
}

fn confirm(cluster: &mut TestCluster) {
    let now = cluster.now();
    assert!(cluster.stores.get_mut(&node(1)).unwrap().confirm(BTreeSet::new(), TERM, now));
    cluster.process_outputs(node(1));
}

#[track_caller]
fn assert_all_have(cluster: &TestCluster, write: WriteId) {
    for store in cluster.stores.values() {
        assert_eq!(store.record(&KEY).map(Record::write_id), Some(write));
    }
}

#[test]
fn later_proposal_of_outdated_version_loses_to_confirmed_write() {
    let mut cluster = TestCluster::new(3);
    let confirmed = propose(&mut cluster, 1, Some(1));
    confirm(&mut cluster);
    cluster.in_flight.clear();
    propose(&mut cluster, 3, Some(2));
    let outdated = propose(&mut cluster, 3, Some(3));
    cluster.restart(node(3));
    cluster.run_anti_entropy();
    assert_all_have(&cluster, confirmed);
    assert_eq!((cluster.lost_writes.len(), cluster.lost_writes[0]), (2, outdated));
}

#[test]
fn proposal_survives_confirmation_of_its_own_base() {
    let mut cluster = TestCluster::new(3);
    propose(&mut cluster, 2, Some(1));
    cluster.deliver_all();
    let second = propose(&mut cluster, 2, Some(2));
    confirm(&mut cluster);
    cluster.run_anti_entropy();
    confirm(&mut cluster);
    cluster.run_anti_entropy();
    assert_all_have(&cluster, second);
    assert_eq!(cluster.lost_writes, []);
}

#[test]
fn confirmed_tombstone_is_never_collected() {
    let mut cluster = TestCluster::new(1);
    let removal = propose(&mut cluster, 1, None);
    confirm(&mut cluster);
    for ms in [1_000_000, 2_000_000] {
        cluster.stores.get_mut(&node(1)).unwrap().collect_tombstones(&[node(1)], Duration::ZERO, time_at(ms));
    }
    assert_all_have(&cluster, removal);
}
