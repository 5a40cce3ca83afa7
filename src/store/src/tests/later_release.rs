//! Tests of records that a later release has written.

use super::*;
use peer_model::wire::envelope::{RawKey, RawValue};

/// Returns proposals of a node that is not in the test cluster: one of an unknown kind, and one
/// whose value has an appended field.
fn proposals(now: Now) -> Vec<Record> {
    let raw = || {
        Box::new(RawValue {
            version: 2,
            bytes: vec![1, 2, 3],
        })
    };
    let unknown = Key::Unknown(Box::new(RawKey {
        kind: 99,
        bytes: vec![7],
    }));
    let changes = [
        (unknown, Value::Unknown(raw()), None),
        (
            Key::TaskHistoryLimit,
            Value::TaskHistoryLimit(3),
            Some(raw()),
        ),
    ];
    let proposal = |(number, (key, value, extension))| {
        let base = node_spec_record(1_000, number, now);
        let (lineage, stamp) = (
            Lineage::new(base.write_id(), &[]),
            Stamp {
                hlc: Hlc(1),
                ..base.stamp
            },
        );
        Record {
            key,
            value: Some(value),
            extension,
            lineage,
            stamp,
            ..base
        }
    };
    (1..).zip(changes).map(proposal).collect()
}

#[test]
fn older_leader_confirms_relays_and_persists_records_unchanged() {
    let mut cluster = TestCluster::new(2);
    let (leader, now) = (node(1), cluster.now());
    let sent = proposals(now);
    let store = cluster.stores.get_mut(&leader).unwrap();
    store.handle_push(NodeId::from_u128(1_000), sent.clone(), now);
    assert!(store.confirm(
        BTreeSet::new(),
        Term {
            round: 1,
            node: leader
        },
        now
    ));
    cluster.process_outputs(leader);
    cluster.in_flight.retain(|(_, to, _)| *to == node(2));
    cluster.deliver_all();
    cluster.restart(node(2));
    let follower = &cluster.stores[&node(2)];
    assert_eq!(follower.unknown_count(), 1);
    for proposal in sent {
        let stored = follower.record(&proposal.key).unwrap();
        assert!(stored.is_confirmed());
        assert_eq!(
            (&stored.value, &stored.extension),
            (&proposal.value, &proposal.extension)
        );
    }
}

#[test]
fn unknown_kind_of_leader_is_rejected_without_term() {
    let mut cluster = TestCluster::new(1);
    let now = cluster.now();
    let key = Key::Unknown(Box::new(RawKey {
        kind: 149,
        bytes: Vec::new(),
    }));
    let record = Record {
        key,
        value: None,
        ..node_spec_record(1_000, 1, now)
    };
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    store.handle_push(NodeId::from_u128(1_000), vec![record], now);
    assert_eq!((store.len(), store.rejected_count()), (0, 1));
}

/// Returns a record as a node decodes it from the network.
fn received(kind: u8, key: Vec<u8>, value: Vec<u8>, number: u32, now: Now) -> Record {
    let key = Key::Unknown(Box::new(RawKey { kind, bytes: key }));
    let value = Some(Value::Unknown(Box::new(RawValue {
        version: 1,
        bytes: value,
    })));
    let record = Record {
        key,
        value,
        ..node_spec_record(1_000, 1, now)
    };
    let record = Record {
        seq: record.position().0.seq(number),
        ..record
    };
    codec::decode(&codec::encode(&record), limits::MAX_MESSAGE_BYTES).unwrap()
}

#[test]
fn undecodable_value_is_stored_and_loaded_without_affecting_other_records() {
    let mut cluster = TestCluster::new(1);
    let (now, limit) = (cluster.now(), Key::TaskHistoryLimit);
    let records = vec![
        received(
            Key::RebalancePolicy.kind(),
            Vec::new(),
            vec![255; 3],
            1,
            now,
        ),
        received(limit.kind(), Vec::new(), vec![7], 2, now),
    ];
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .handle_push(NodeId::from_u128(1_000), records, now);
    cluster.process_outputs(node(1));
    cluster.restart(node(1));
    let store = &cluster.stores[&node(1)];
    assert_eq!(
        (store.unknown_count(), store.get(&limit)),
        (1, Some(&Value::TaskHistoryLimit(7)))
    );
}

#[test]
fn stored_value_that_contradicts_its_key_is_loaded_as_opaque() {
    let record = Record {
        key: Key::NodeSpec(node(5)),
        ..node_spec_record(1_000, 1, TestCluster::new(1).now())
    };
    let disk = BTreeMap::from([(disk_record_key(&record.key), codec::encode(&record))]);
    let store = Store::load(node(1), 1, Arc::new, &disk).unwrap();
    assert_eq!(store.unknown_count(), 1);
    assert_eq!(
        codec::encode(store.record(&record.key).unwrap()),
        codec::encode(&record)
    );
}

#[test]
fn oversized_record_and_record_of_another_owner_are_rejected() {
    let mut cluster = TestCluster::new(1);
    let (now, author) = (cluster.now(), NodeId::from_u128(1_000));
    let records = vec![
        received(255, vec![1], vec![0; limits::MAX_RECORD_BYTES + 1], 1, now),
        received(255, vec![2; limits::MAX_KEY_BYTES + 1], Vec::new(), 2, now),
        received(
            199,
            codec::encode_nested(&(node(1), 7u8)),
            Vec::new(),
            3,
            now,
        ),
        received(199, vec![7], Vec::new(), 4, now),
        received(
            199,
            codec::encode_nested(&(author, 7u8)),
            vec![0; limits::MAX_RECORD_BYTES],
            5,
            now,
        ),
    ];
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    store.handle_push(author, records.clone(), now);
    assert_eq!((store.len(), store.rejected_count()), (1, 4));
    assert!(store.record(&records[4].key).is_some());
}
