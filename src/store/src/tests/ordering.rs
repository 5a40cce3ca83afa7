//! Tests of proposals and their confirmation. Node 1 is the leader.

use super::*;

const KEY: Key = Key::TaskHistoryLimit;
const TERM: Term = Term {
    round: 1,
    node: NodeId::from_u128(1),
};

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
    assert!(
        cluster
            .stores
            .get_mut(&node(1))
            .unwrap()
            .confirm(BTreeSet::new(), TERM, now)
    );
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
    assert_eq!(
        (cluster.lost_writes.len(), cluster.lost_writes[0]),
        (2, outdated)
    );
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
fn confirmed_tombstone_stays_until_it_is_released() {
    let mut cluster = TestCluster::new(1);
    let removal = propose(&mut cluster, 1, None);
    confirm(&mut cluster);
    for ms in [1_000_000, 2_000_000] {
        cluster
            .stores
            .get_mut(&node(1))
            .unwrap()
            .collect_tombstones(&[node(1)], Duration::ZERO, time_at(ms));
    }
    assert_all_have(&cluster, removal);
}

/// Runs the collection on one node until the tombstones that all nodes have are settled.
fn collect(cluster: &mut TestCluster, n: u8) {
    let members: Vec<NodeId> = cluster.stores.keys().copied().collect();
    for _ in 0..3 {
        cluster.run_anti_entropy();
        cluster.now += 60_000;
        let now = cluster.now();
        cluster
            .stores
            .get_mut(&node(n))
            .unwrap()
            .collect_tombstones(&members, Duration::ZERO, now);
        cluster.process_outputs(node(n));
    }
}

/// Returns three nodes that have a confirmed tombstone, and whose leader has just released it.
fn cluster_with_release() -> TestCluster {
    let mut cluster = TestCluster::new(3);
    for (author, value) in [(2, Some(1)), (3, None)] {
        propose(&mut cluster, author, value);
        cluster.deliver_all();
        confirm(&mut cluster);
        cluster.deliver_all();
    }
    collect(&mut cluster, 1);
    let now = cluster.now();
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .release(vec![KEY], now);
    cluster.process_outputs(node(1));
    assert!(cluster.stores[&node(1)].record(&KEY).unwrap().is_release());
    cluster
}

#[test]
fn tombstone_is_not_released_before_every_member_has_it() {
    let mut cluster = TestCluster::new(1);
    let removal = propose(&mut cluster, 1, None);
    confirm(&mut cluster);
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    for ms in [1_000_000, 2_000_000] {
        store.collect_tombstones(&[node(1), node(2)], Duration::ZERO, time_at(ms));
    }
    store.release(vec![KEY], time_at(3_000_000));
    assert_all_have(&cluster, removal);
}

#[test]
fn released_key_leaves_no_record() {
    let mut cluster = cluster_with_release();
    (1..=3).for_each(|n| collect(&mut cluster, n));
    assert!(
        cluster
            .stores
            .values()
            .all(|store| store.is_empty() && store.version_vector().is_empty())
    );
}

#[test]
fn write_wins_on_nodes_that_have_not_collected_the_release() {
    let mut cluster = cluster_with_release();
    collect(&mut cluster, 2);
    assert!(cluster.stores[&node(2)].is_empty());
    let write = propose(&mut cluster, 2, Some(2));
    cluster.run_anti_entropy();
    assert_all_have(&cluster, write);
    assert_eq!(cluster.lost_writes, []);
}

#[test]
fn write_that_is_concurrent_with_release_survives() {
    let mut cluster = cluster_with_release();
    let write = propose(&mut cluster, 2, Some(2));
    cluster.run_anti_entropy();
    assert_all_have(&cluster, write);
    assert_eq!(cluster.lost_writes, []);
}

#[test]
fn write_of_new_node_survives_arrival_of_release() {
    let mut cluster = cluster_with_release();
    cluster.deliver_all();
    cluster
        .stores
        .insert(node(4), Store::load(node(4), 1, Arc::new, []).unwrap());
    cluster.disks.insert(node(4), BTreeMap::new());
    let write = propose(&mut cluster, 4, Some(2));
    cluster.in_flight.clear();
    cluster
        .stores
        .get_mut(&node(4))
        .unwrap()
        .request_delta(node(1), 1);
    cluster.process_outputs(node(4));
    cluster.run_anti_entropy();
    assert_all_have(&cluster, write);
    assert_eq!(cluster.lost_writes, []);
}

#[test]
fn only_one_of_two_writes_after_release_takes_effect() {
    let mut cluster = cluster_with_release();
    collect(&mut cluster, 2);
    let loser = propose(&mut cluster, 3, Some(3));
    cluster.in_flight.clear();
    let winner = propose(&mut cluster, 2, Some(2));
    cluster.in_flight.retain(|(_, to, _)| *to == node(1));
    cluster.deliver_all_and_repair_gaps();
    confirm(&mut cluster);
    cluster.deliver_all_and_repair_gaps();
    cluster.run_anti_entropy();
    assert_all_have(&cluster, winner);
    assert_eq!(cluster.lost_writes, [loser]);
}
