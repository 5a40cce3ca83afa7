//! Tests of records that a later release has written.

use super::*;
use peer_model::wire::envelope::{RawKey, RawValue};

/// Returns proposals of a node that is not in the test cluster: one of an unknown kind, and one
/// whose value has an appended field.
fn proposals(now: Now) -> Vec<Record> {
    let raw = || Box::new(RawValue { version: 2, bytes: vec![1, 2, 3] });
    let unknown = Key::Unknown(Box::new(RawKey { kind: 99, bytes: vec![7] }));
    let changes =
        [(unknown, Value::Unknown(raw()), None), (Key::TaskHistoryLimit, Value::TaskHistoryLimit(3), Some(raw()))];
    let proposal = |(number, (key, value, extension))| {
        let base = node_spec_record(1_000, number, now);
        let (lineage, stamp) = (Lineage::new(base.write_id(), &[]), Stamp { hlc: Hlc(1), ..base.stamp });
        Record { key, value: Some(value), extension, lineage, stamp, ..base }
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
    assert!(store.confirm(BTreeSet::new(), Term { round: 1, node: leader }, now));
    cluster.process_outputs(leader);
    cluster.in_flight.retain(|(_, to, _)| *to == node(2));
    cluster.deliver_all();
    cluster.restart(node(2));
    let follower = &cluster.stores[&node(2)];
    assert_eq!(follower.unknown_count(), 1);
    for proposal in sent {
        let stored = follower.record(&proposal.key).unwrap();
        assert!(stored.is_confirmed());
        assert_eq!((&stored.value, &stored.extension), (&proposal.value, &proposal.extension));
    }
}

#[test]
fn unknown_kind_of_leader_is_rejected_without_term() {
    let mut cluster = TestCluster::new(1);
    let now = cluster.now();
    let key = Key::Unknown(Box::new(RawKey { kind: 149, bytes: Vec::new() }));
    let record = Record { key, value: None, ..node_spec_record(1_000, 1, now) };
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    store.handle_push(NodeId::from_u128(1_000), vec![record], now);
    assert_eq!((store.len(), store.rejected_count()), (0, 1));
}
