//! Tests of tombstone collection, and of its effect on nodes that still have the tombstone.

use super::*;
use peer_model::limits::MAX_MESSAGE_DELAY;
use peer_model::trust::{Admission, NodeKeys, PublicKey, Role};

#[test]
fn tombstone_is_collected_only_when_expired_and_acked_by_all() {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(vec![(FIRST_KEY, None)], Term::ZERO, now);
    cluster.process_outputs(node(1));
    let members = [node(1), node(2)];
    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        0,
        "node 2 has not acknowledged the tombstone"
    );
    cluster.deliver_all();
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, now),
        0,
        "the tombstone has not expired"
    );
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        0,
        "older messages from node 2 may still be in flight"
    );
    let later = Now {
        mono: later.mono + MAX_MESSAGE_DELAY,
        ..later
    };
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        1
    );
    cluster.process_outputs(node(1));
    // The tombstone does not return from a node that has not collected it yet.
    let store = cluster.stores.get_mut(&node(2)).unwrap();
    assert_eq!(
        store.collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        0
    );
    cluster.run_anti_entropy();
    assert!(
        cluster.stores[&node(1)].records.is_empty() && cluster.stores[&node(2)].records.len() == 1
    );
    assert_eq!(
        cluster
            .stores
            .get_mut(&node(2))
            .unwrap()
            .collect_tombstones(&members, limits::TOMBSTONE_RETENTION, later),
        1,
        "node 1 reported that it collected the tombstone"
    );
    cluster.process_outputs(node(2));
    cluster.run_anti_entropy();
    assert!(
        cluster
            .stores
            .values()
            .all(|s| s.records.is_empty() && s.version_vector().is_empty())
    );
}

/// Collects tombstones at `now`, and again after the maximum message delay. Returns the total
/// number collected.
fn collect_after_message_delay(store: &mut Store, members: &[NodeId], now: Now) -> usize {
    let later = Now {
        mono: now.mono + MAX_MESSAGE_DELAY,
        ..now
    };
    [now, later]
        .map(|now| store.collect_tombstones(members, limits::TOMBSTONE_RETENTION, now))
        .iter()
        .sum()
}

/// Node 1 has acknowledgements from all members. Node 3 then fails permanently, and node 2 restarts
/// and loses its acknowledgements.
#[test]
fn tombstone_collected_by_one_node_can_be_collected_by_others() {
    let mut cluster = TestCluster::new(3);
    let now = cluster.now();
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(vec![(FIRST_KEY, None)], Term::ZERO, now);
    cluster.process_outputs(node(1));
    cluster.deliver_all();
    let members = [node(1), node(2), node(3)];
    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let collect = |cluster: &mut TestCluster, n, now| {
        let collected =
            collect_after_message_delay(cluster.stores.get_mut(&node(n)).unwrap(), &members, now);
        cluster.process_outputs(node(n));
        collected
    };
    cluster.stores.remove(&node(3));
    cluster.restart(node(2));
    cluster.run_anti_entropy();
    assert_eq!(
        collect(&mut cluster, 2, later),
        0,
        "node 2 has no acknowledgement from node 3"
    );
    assert_eq!(collect(&mut cluster, 1, later), 1);
    cluster.run_anti_entropy();
    assert_eq!(
        collect(&mut cluster, 2, now),
        0,
        "the tombstone has not expired on the local clock"
    );
    assert_eq!(collect(&mut cluster, 2, later), 1);
    assert!(cluster.stores.values().all(|s| s.records.is_empty()
        && s.version_vector().is_empty()
        && s.collected_by_peers.len() <= 1));
    assert_eq!(collect(&mut cluster, 2, later), 0);
    assert!(cluster.stores[&node(2)].collected_by_peers.is_empty());
}

/// Returns the record that admits `worker` with the worker role.
fn worker_admission(worker: NodeId) -> Record {
    let key = PublicKey([0; 32]);
    let admission = Admission {
        node: worker,
        role: Role::Worker,
        has_changed_role: false,
        keys: NodeKeys {
            signing: key,
            encryption: key,
        },
        hostname: "worker".to_owned(),
        admitted_by: node(1),
        token: None,
        source: None,
        admitted: time_at(0).wall,
    };

    Record {
        key: Key::Admission(worker),
        value: Some(Value::Admission(admission)),
        ..audit_record(1, 1, time_at(0))
    }
}

/// Only the worker has the acknowledgement of node 3, which then fails permanently. Node 2 does not
/// trust the worker's report, so it keeps the tombstone.
#[test]
fn worker_takes_back_tombstone_that_full_node_cannot_collect() {
    let mut cluster = TestCluster::new(3);
    let [worker, full_node, failed] = [node(1), node(2), node(3)];
    let members = [worker, full_node, failed];
    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);

    let now = cluster.now();
    let store = cluster.stores.get_mut(&worker).unwrap();
    store.apply_ordered(vec![worker_admission(worker)]);
    store.write(vec![(FIRST_KEY, None)], Term::ZERO, now);
    cluster.process_outputs(worker);
    cluster.deliver_all();
    cluster.stores.remove(&failed);

    let store = cluster.stores.get_mut(&worker).unwrap();
    assert_eq!(collect_after_message_delay(store, &members, later), 1);
    cluster.process_outputs(worker);
    cluster.run_anti_entropy();

    assert_eq!(
        cluster.stores[&worker].version_vector(),
        cluster.stores[&full_node].version_vector()
    );
    assert!(cluster.stores[&worker].record(&FIRST_KEY).is_some());
}

/// The tombstones need more than one page, and newer records follow them in the same log.
#[test]
fn collected_tombstones_do_not_block_later_records_of_their_log() {
    let mut cluster = TestCluster::new(2);
    let removed = |n: u64| (audit_key(1_000 + n), None);
    let now = cluster.now();
    cluster.stores.get_mut(&node(1)).unwrap().write(
        (0..5_000).map(removed).collect(),
        Term::ZERO,
        now,
    );
    cluster.process_outputs(node(1));
    cluster.deliver_all();
    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let members = [node(1), node(2)];
    let store = cluster.stores.get_mut(&node(2)).unwrap();
    store.set_voters(BTreeSet::from(members));
    cluster.run_anti_entropy();
    let store = cluster.stores.get_mut(&node(2)).unwrap();
    assert_eq!(collect_after_message_delay(store, &members, later), 5_000);
    cluster.process_outputs(node(2));
    cluster.run_anti_entropy();
    assert!(cluster.stores[&node(2)].records.is_empty());
    cluster.write(node(1), "lost on the way");
    cluster.in_flight.clear();
    cluster.run_anti_entropy();
    assert_eq!(cluster.stores[&node(2)].records.len(), 2);
    assert_eq!(
        cluster.stores[&node(1)].version_vector(),
        cluster.stores[&node(2)].version_vector()
    );
}

#[test]
fn delayed_push_after_collection_does_not_restore_record() {
    let mut cluster = TestCluster::new(2);
    let members = [node(1), node(2)];
    let receiver = cluster.stores.get_mut(&node(2)).unwrap();
    receiver.set_voters(BTreeSet::from(members));

    // The write has two records. One of them stays, and keeps the log in the version vector.
    cluster.write(node(1), "deleted later");
    let delayed_push = cluster.in_flight[0].clone();
    cluster.deliver_all();

    let now = cluster.now();
    let writer = cluster.stores.get_mut(&node(1)).unwrap();
    writer.write(vec![(SECOND_KEY, None)], Term::ZERO, now);
    cluster.process_outputs(node(1));
    cluster.deliver_all();

    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    let receiver = cluster.stores.get_mut(&node(2)).unwrap();
    assert_eq!(collect_after_message_delay(receiver, &members, later), 1);

    cluster.in_flight.push(delayed_push);
    cluster.deliver_all();
    assert_eq!(cluster.stores[&node(2)].record(&SECOND_KEY), None);
}

#[test]
fn buffered_page_does_not_restore_record_whose_tombstone_was_collected() {
    let mut store = Store::load(node(2), 1, Arc::new, []).unwrap();
    let now = time_at(0);
    let record = audit_record(1, 1, now);
    let (log, _) = record.position();
    let page = |base, records, has_more| Delta {
        nonce: 0,
        scope: Scope::All,
        base: VersionVector::from([(log, base)]),
        records,
        up_to: VersionVector::from([(log, 1)]),
        has_more,
    };
    store.handle_delta(node(1), page(0, vec![record.clone()], true), now);

    let tombstone = Record {
        value: None,
        ..audit_record(1, 2, now)
    };
    store.handle_push(node(1), vec![record.clone(), tombstone], now);
    let later = time_at(limits::TOMBSTONE_RETENTION.as_millis() as u64 + 1_000);
    assert_eq!(
        collect_after_message_delay(&mut store, &[node(2)], later),
        1
    );

    store.handle_delta(node(1), page(1, Vec::new(), false), later);
    assert_eq!(store.record(&record.key), None);
}
