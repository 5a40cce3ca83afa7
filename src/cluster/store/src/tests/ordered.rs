//! Tests of the records that come from the command log.

use super::*;
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::time::WallTime;

/// Returns the change of node `n`'s name in the entry `index`. `None` deletes the name.
fn rename(n: u8, name: Option<&str>, index: u64) -> Record {
    Record {
        key: Key::NodeName(node(n)),
        value: name.map(|name| Value::NodeName(name.to_owned())),
        extension: None,
        stamp: Stamp {
            term: Term::ZERO,
            hlc: Hlc::new(time_at(index).wall, 0),
            author: node(9),
        },
        seq: index,
    }
}

fn load(disk: &BTreeMap<Vec<u8>, Vec<u8>>) -> Store {
    Store::load(node(1), 1, Arc::new, disk).unwrap()
}

/// Drains the outputs, which must all report changes, and returns their keys.
fn changed_keys(store: &mut Store) -> Vec<Key> {
    let mut keys = Vec::new();
    while let Some(output) = store.poll_output() {
        match output {
            Output::Changed(key) => keys.push(key),
            other => panic!("{other:?}"),
        }
    }
    keys
}

#[test]
fn entries_apply_in_log_order_whatever_their_stamps() {
    let mut disk = BTreeMap::new();
    let mut store = load(&disk);
    let later_entry = rename(1, Some("b"), 2);

    write_to_disk(
        &mut disk,
        store.apply_ordered(vec![rename(1, Some("a"), 5)]),
    );
    write_to_disk(&mut disk, store.apply_ordered(vec![later_entry.clone()]));

    assert_eq!(changed_keys(&mut store).len(), 2);
    for store in [store, load(&disk)] {
        assert!(store.records().eq([&later_entry]));
        assert!(store.version_vector().is_empty() && store.by_log.is_empty());
    }
}

#[test]
fn deletion_leaves_no_tombstone() {
    let mut disk = BTreeMap::new();
    let mut store = load(&disk);
    write_to_disk(
        &mut disk,
        store.apply_ordered(vec![rename(1, Some("a"), 1)]),
    );
    changed_keys(&mut store);

    let deletions = vec![rename(1, None, 2), rename(2, None, 2)];
    write_to_disk(&mut disk, store.apply_ordered(deletions));

    assert!(store.is_empty() && disk.is_empty());
    assert_eq!(changed_keys(&mut store), [Key::NodeName(node(1))]);
}

#[test]
fn snapshot_changes_only_the_ordered_records_that_differ() {
    let mut disk = BTreeMap::new();
    let mut store = load(&disk);
    let old = [1, 2, 3].map(|n| rename(n, Some("old"), 1));
    write_to_disk(&mut disk, store.apply_ordered(old.to_vec()));
    store.write(vec![audit_change(1, "merged")], Term::ZERO, time_at(1));
    while store.poll_output().is_some() {}

    let snapshot = vec![
        old[0].clone(),
        rename(2, Some("new"), 2),
        rename(4, Some("new"), 3),
    ];
    write_to_disk(&mut disk, store.replace_ordered(snapshot.clone()));

    assert_eq!(
        changed_keys(&mut store),
        [3, 2, 4].map(|n| Key::NodeName(node(n)))
    );
    assert!(store.ordered_records().eq(&snapshot));
    assert!(load(&disk).ordered_records().eq(&snapshot));
    assert!(store.get(&FIRST_KEY).is_some());
}

#[test]
fn invalid_records_of_an_entry_are_skipped_or_opaque() {
    let mut disk = BTreeMap::new();
    let mut store = load(&disk);
    let mut impossible = rename(1, Some("a"), 1);
    impossible.stamp.hlc = Hlc(u64::MAX);
    let mismatched = Record {
        value: Some(Value::TaskHistoryLimit(1)),
        ..rename(2, None, 1)
    };

    let records = vec![audit_record(1_000, 1, time_at(1)), impossible, mismatched];
    write_to_disk(&mut disk, store.apply_ordered(records));

    assert_eq!((store.len(), store.unknown_count()), (1, 1));
    assert_eq!(load(&disk).len(), 1);
}

#[test]
fn gossip_neither_carries_nor_changes_ordered_records() {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    let committed = rename(1, Some("committed"), 1);
    let pushed = Record {
        key: committed.key.clone(),
        value: None,
        ..audit_record(1_000, 1, time_at(100))
    };

    let store = cluster.stores.get_mut(&node(1)).unwrap();
    store.apply_ordered(vec![committed.clone()]);
    store.handle_push(node(2), vec![pushed], now);
    cluster.run_anti_entropy();

    assert!(cluster.stores[&node(1)].records().eq([&committed]));
    assert_eq!(cluster.stores[&node(1)].rejected_count(), 1);
    assert!(cluster.stores[&node(2)].is_empty());
}

#[test]
fn entry_from_far_future_advances_versions_but_not_merged_timestamps() {
    let mut disk = BTreeMap::new();
    let mut store = load(&disk);
    let future = rename(
        1,
        Some("a"),
        10 * limits::MAX_CLOCK_DRIFT.as_millis() as u64,
    );
    write_to_disk(&mut disk, store.apply_ordered(vec![future.clone()]));

    let now = time_at(1_000);
    for mut store in [store, load(&disk)] {
        assert!(store.next_version(now) > future.stamp.hlc);
        assert_eq!(store.next_timestamp(now).wall(), now.wall);
    }
}

#[test]
fn next_version_follows_the_id_of_a_restored_revision() {
    let mut store = load(&BTreeMap::new());
    let id = RevisionId {
        hlc: Hlc::new(time_at(60_000).wall, 7),
        author: node(2),
    };
    store.apply_ordered(vec![Record {
        key: Key::Revision(ServiceId::from_u128(1), id),
        ..rename(1, Some("opaque"), 1)
    }]);

    assert!(store.next_version(time_at(1)) > id.hlc);
}

#[test]
fn versions_with_a_counter_keep_increasing() {
    let mut store = load(&BTreeMap::new());
    let now = time_at(1);

    let mut last = store.next_version(now);
    for counter in [5, 5, 3, u16::MAX, 0, 1] {
        let next = store.next_version_with_counter(counter, now);
        assert!(next > last, "{counter}");
        assert_eq!(next.counter(), counter);
        last = next;
    }
}

#[test]
fn versions_differ_as_doubles_while_clock_is_behind() {
    // The years 2027, 2100 and 2500. A later timestamp loses more of its bits in a double.
    for wall in [1_800_000_000_000, 4_100_000_000_000, 16_700_000_000_000] {
        let mut committed = rename(1, Some("a"), 1);
        committed.stamp.hlc = Hlc::new(WallTime(wall), 3);
        let mut last = committed.stamp.hlc;

        let mut store = load(&BTreeMap::new());
        store.apply_ordered(vec![committed]);

        for _ in 0..1_000 {
            let next = store.next_version(time_at(1));
            assert!(next.0 as f64 > last.0 as f64, "{last:?}, {next:?}");
            last = next;
        }
    }
}
