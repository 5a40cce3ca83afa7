//! Tests of records that a later release has written.

use super::*;
use peer_model::wire::envelope::{RawKey, RawValue};

#[test]
fn unknown_kind_and_appended_field_are_relayed_and_persisted_unchanged() {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    let extension = RawValue {
        version: 2,
        bytes: vec![1, 2, 3],
    };
    let sent = vec![
        received(255, vec![7], vec![1, 2, 3], 1, now),
        Record {
            extension: Some(Box::new(extension)),
            ..audit_record(1_000, 2, now)
        },
    ];

    let relay = cluster.stores.get_mut(&node(1)).unwrap();
    relay.handle_push(NodeId::from_u128(1_000), sent.clone(), now);
    cluster.process_outputs(node(1));
    cluster.in_flight.clear();
    cluster.run_anti_entropy();
    cluster.restart(node(2));

    let store = &cluster.stores[&node(2)];
    assert_eq!(store.unknown_count(), 1);
    for record in sent {
        assert_eq!(store.record(&record.key), Some(&record));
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
        ..audit_record(1_000, 1, now)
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
        ..audit_record(1_000, 1, now)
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
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    let writes = store.apply_ordered(records);
    write_to_disk(cluster.disks.get_mut(&node(1)).unwrap(), writes);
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
        key: audit_key(5),
        ..audit_record(1_000, 1, TestCluster::new(1).now())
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
