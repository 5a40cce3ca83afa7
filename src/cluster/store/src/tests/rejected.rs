//! Tests of rejected records, and of the versions that a node may acknowledge after rejecting one.

use super::*;

/// Writes a record on node 1 with a timestamp so far ahead that other nodes reject it. Returns the
/// time of the write.
fn write_with_future_timestamp(cluster: &mut TestCluster) -> Now {
    let future = time_at(limits::MAX_CLOCK_DRIFT.as_millis() as u64 + 10_000);
    let change = audit_change(2, "x");
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(vec![change], Term::ZERO, future);
    cluster.process_outputs(node(1));
    future
}

#[test]
fn snapshot_with_record_from_far_future_is_not_used() {
    let mut cluster = TestCluster::new(2);
    let future = write_with_future_timestamp(&mut cluster);
    let source = &cluster.stores[&node(1)];
    let records: Vec<Record> = source.records().cloned().collect();
    let up_to = source.version_vector().clone();
    let page = || Delta {
        nonce: 1,
        scope: Scope::All,
        base: VersionVector::new(),
        records: records.clone(),
        up_to: up_to.clone(),
        has_more: false,
    };

    let now = cluster.now();
    let store = cluster.stores.get_mut(&node(2)).unwrap();
    assert!(store.handle_snapshot_page(node(1), page(), now).is_none());
    assert!(
        store
            .handle_snapshot_page(node(1), page(), future)
            .is_some()
    );
}

#[test]
fn record_from_far_future_is_rejected() {
    let mut cluster = TestCluster::new(2);
    write_with_future_timestamp(&mut cluster);
    cluster.deliver_all();
    let other = &cluster.stores[&node(2)];
    assert_eq!(other.get(&SECOND_KEY), None);
    assert!(other.rejected_count() > 0);
    let (writer, seq) = (
        &cluster.stores[&node(1)],
        cluster.stores[&node(1)].own_seq(),
    );
    assert!(
        !other.has_writes(node(1), seq) && !writer.peer_has_writes(node(2), node(1), seq),
        "a rejected record must not be acknowledged"
    );
    cluster.run_anti_entropy();
    assert!(!cluster.stores[&node(1)].peer_has_writes(node(2), node(1), seq));
}

/// The leader needs this acknowledgement from its voters before it changes the voter set, which it
/// must do to remove the voter whose clock is ahead.
#[test]
fn log_superseded_by_rejected_records_is_still_acknowledged() {
    for author in [node(2), node(1)] {
        let mut cluster = TestCluster::new(2);
        let now = cluster.now();
        let store = cluster.stores.get_mut(&author).unwrap();
        store.write(vec![audit_change(2, "old")], Term::ZERO, now);
        let seq = store.own_seq();
        cluster.process_outputs(author);
        cluster.deliver_all();
        cluster.restart(node(1));
        write_with_future_timestamp(&mut cluster);
        cluster.deliver_all();
        cluster.restart(node(1));
        let leader = cluster.stores.get_mut(&node(2)).unwrap();
        leader.peer_progress.forget(node(1));
        leader.peer_progress.set_voters(BTreeSet::from([node(1)]));
        cluster.run_anti_entropy();
        assert!(
            cluster.stores[&node(2)].peer_has_writes(node(1), author, seq),
            "the log of {author:?}"
        );
    }
}

/// A machine that starts with its clock at 1970 rejects all records from other nodes. It must not
/// acknowledge them.
#[test]
fn node_with_clock_far_behind_stores_nothing_until_corrected() {
    let mut cluster = TestCluster::new(3);
    let deliver_with_clock_behind = |cluster: &mut TestCluster| {
        for _ in 0..1_000 {
            let Some(index) = cluster
                .in_flight
                .iter()
                .position(|(_, to, _)| *to == node(2))
            else {
                break;
            };
            let (from, _, message) = cluster.in_flight.swap_remove(index);
            let now = Now {
                wall: WallTime(cluster.now),
                ..cluster.now()
            };
            let store = cluster.stores.get_mut(&node(2)).unwrap();
            match message {
                Message::Push { records } => drop(store.handle_push(from, records, now)),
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
                other => {
                    cluster.in_flight.push((from, node(2), other));
                    cluster.deliver(cluster.in_flight.len() - 1);
                    continue;
                }
            }
            cluster.process_outputs(node(2));
        }
    };
    for n in 0..5 {
        cluster.write(node(1), &format!("write {n}"));
        deliver_with_clock_behind(&mut cluster);
        cluster.deliver_all();
    }
    cluster
        .stores
        .get_mut(&node(2))
        .unwrap()
        .start_anti_entropy(node(3));
    cluster.process_outputs(node(2));
    for _ in 0..20 {
        deliver_with_clock_behind(&mut cluster);
        if let Some(index) = cluster
            .in_flight
            .iter()
            .position(|(_, to, _)| *to != node(2))
        {
            cluster.deliver(index);
        }
    }
    let seq = cluster.stores[&node(1)].own_seq();
    assert!(cluster.stores[&node(1)].peer_has_writes(node(3), node(1), seq));
    assert!(
        !cluster.stores[&node(1)].peer_has_writes(node(2), node(1), seq)
            && cluster.stores[&node(2)].is_empty()
    );
    // After its clock is corrected, the node receives all records.
    cluster.run_anti_entropy();
    cluster.assert_converged();
    assert!(cluster.stores[&node(1)].peer_has_writes(node(2), node(1), seq));
}

/// Regression test for seed 63 of the profile `one`. The delta from a node whose clock is ahead
/// lacks the record that its rejected record superseded.
#[test]
fn record_superseded_by_rejected_record_is_not_covered() {
    let mut cluster = TestCluster::new(3);
    cluster.write(node(1), "first");
    cluster.deliver_all();
    cluster.write(node(1), "second");
    let second = cluster.stores[&node(1)].own_seq();
    cluster.in_flight.retain(|(_, to, _)| *to == node(3));
    cluster.deliver_all();
    write_with_future_timestamp(&mut cluster);
    cluster.in_flight.clear();

    cluster
        .stores
        .get_mut(&node(2))
        .unwrap()
        .request_delta(node(1), 1);
    cluster.process_outputs(node(2));
    cluster.deliver_all();
    let receiver = &cluster.stores[&node(2)];
    assert!(
        receiver.has_writes(node(1), second - 1),
        "consecutive records are accepted"
    );
    assert!(
        !receiver.has_writes(node(1), second),
        "the second write was superseded by a rejected record, so it must not be covered"
    );
    cluster
        .stores
        .get_mut(&node(2))
        .unwrap()
        .request_delta(node(3), 2);
    cluster.process_outputs(node(2));
    cluster.deliver_all();
    assert!(cluster.stores[&node(2)].has_writes(node(1), second));
    assert_eq!(
        cluster.stores[&node(2)].get(&SECOND_KEY),
        Some(&audit_value(2, "second"))
    );
}

/// A leader whose own clock is behind has not caught up, because it rejects valid records. But a
/// single node whose clock is ahead must not block the leader.
#[test]
fn delta_is_complete_unless_sender_accepted_a_rejected_record() {
    let mut cluster = TestCluster::new(3);
    let future = write_with_future_timestamp(&mut cluster);
    let Some((_, _, Message::Push { records })) = cluster.in_flight.pop() else {
        panic!()
    };
    cluster
        .stores
        .get_mut(&node(3))
        .unwrap()
        .handle_push(node(1), records, future);
    cluster.process_outputs(node(3));
    let mut merges_completely = |from: NodeId, now: Now| {
        cluster.in_flight.clear();
        cluster
            .stores
            .get_mut(&node(2))
            .unwrap()
            .request_delta(from, 1);
        cluster.process_outputs(node(2));
        cluster.deliver(0);
        let (_, _, response) = cluster.in_flight.remove(0);
        let Message::Delta {
            nonce,
            scope,
            base,
            records,
            up_to,
            has_more,
        } = response
        else {
            panic!("{response:?}")
        };
        let delta = Delta {
            nonce,
            scope,
            base,
            records,
            up_to,
            has_more,
        };
        cluster
            .stores
            .get_mut(&node(2))
            .unwrap()
            .handle_delta(from, delta, now)
    };
    assert!(
        merges_completely(node(1), time_at(1)),
        "only the author's clock is ahead"
    );
    assert!(
        !merges_completely(node(3), time_at(1)),
        "two nodes accepted the record, so the local clock is behind"
    );
    assert!(
        merges_completely(node(3), future),
        "the local clock is correct now"
    );
}

#[test]
fn status_of_another_node_is_rejected() {
    let mut store = Store::load(node(2), 1, Arc::new, []).unwrap();
    let now = time_at(1);
    let task = TaskId::from_u128(1);
    let status = Record {
        key: Key::TaskStatus(task),
        value: Some(Value::TaskStatus(TaskStatus::new(task, node(2), now.wall))),
        ..audit_record(1, 1, now)
    };

    store.handle_push(node(1), vec![status], now);
    assert_eq!((store.status(task), store.rejected_count()), (None, 1));
}

/// If a delta contains a rejected record, only consecutive records are merged. A leader that
/// treated it as complete would plan without some writes of other nodes.
#[test]
fn delta_with_skipped_records_is_incomplete() {
    let mut cluster = TestCluster::new(3);
    cluster.write(node(2), "first");
    cluster.deliver_all();
    // Create a gap in node 2's log: its third write supersedes its second.
    cluster.write(node(2), "second");
    cluster.write(node(2), "third");
    cluster.in_flight.retain(|(_, to, _)| *to == node(1));
    cluster.deliver_all();
    let future = time_at(limits::MAX_CLOCK_DRIFT.as_millis() as u64 + 10_000);
    let change = audit_change(250, "");
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(vec![change], Term::ZERO, future);
    cluster.process_outputs(node(1));
    cluster.in_flight.clear();
    cluster
        .stores
        .get_mut(&node(3))
        .unwrap()
        .request_delta(node(1), 1);
    cluster.process_outputs(node(3));
    cluster.deliver(0);
    let (from, _, response) = cluster.in_flight.remove(0);
    let Message::Delta {
        nonce,
        scope,
        base,
        records,
        up_to,
        has_more,
    } = response
    else {
        panic!("{response:?}")
    };
    let delta = Delta {
        nonce,
        scope,
        base,
        records,
        up_to,
        has_more,
    };
    let now = cluster.now();
    let third = cluster.stores[&node(2)].own_seq();
    let receiver = cluster.stores.get_mut(&node(3)).unwrap();
    assert!(
        !receiver.handle_delta(from, delta, now),
        "the last write of node 2 is missing"
    );
    assert!(!receiver.has_writes(node(2), third));
}
