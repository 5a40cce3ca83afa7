//! Tests of anti-entropy: hash comparison, version vectors and paged deltas.

use super::*;

#[test]
fn large_state_replicates_in_several_pages() {
    let mut cluster = TestCluster::new(2);
    let now = cluster.now();
    let changes = audit_changes(0..5_000);
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(changes, Term::ZERO, now);
    cluster.process_outputs(node(1));
    cluster.in_flight.clear();
    cluster.run_anti_entropy();
    cluster.assert_converged();
    assert_eq!(cluster.stores[&node(2)].len(), 5_000);
}

/// Runs one anti-entropy round between two nodes. Returns the number of messages and their total
/// size in bytes.
fn measure_anti_entropy(cluster: &mut TestCluster) -> (usize, usize) {
    let (mut messages, mut bytes) = (0, 0);
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .start_anti_entropy(node(2));
    cluster.process_outputs(node(1));
    while !cluster.in_flight.is_empty() {
        messages += 1;
        bytes += codec::encode(&cluster.in_flight[0].2).len();
        cluster.deliver(0);
    }
    (messages, bytes)
}

#[test]
fn identical_stores_exchange_one_small_message_each() {
    let mut cluster = cluster_with_1000_logs();
    let (messages, bytes) = measure_anti_entropy(&mut cluster);
    assert!(
        messages == 2 && bytes < 40,
        "{messages} messages, {bytes} bytes"
    );
}

#[test]
fn one_new_record_does_not_transfer_whole_version_vector() {
    let mut cluster = cluster_with_1000_logs();
    let now = cluster.now();
    cluster.stores.get_mut(&node(2)).unwrap().handle_push(
        node(3),
        vec![audit_record(1_500, 2, now)],
        now,
    );
    cluster.process_outputs(node(2));
    cluster.in_flight.clear();
    let (messages, bytes) = measure_anti_entropy(&mut cluster);
    cluster.assert_converged();
    assert!(
        messages <= 6 && bytes < 3_000,
        "{messages} messages, {bytes} bytes"
    );
}

#[test]
fn peer_progress_tracks_all_logs_only_for_voters() {
    let mut cluster = cluster_with_1000_logs();
    measure_anti_entropy(&mut cluster);
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert_eq!(store.peer_progress.len(), 0);
    store.set_voters(BTreeSet::from([node(2)]));
    measure_anti_entropy(&mut cluster);
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.peer_progress.len(),
        1_000,
        "all logs are tracked for a voter"
    );
    store.set_voters(BTreeSet::new());
    assert_eq!(store.peer_progress.len(), 0);
}

/// Regression test for seed 860528380047 of the disk rollback profile. An empty delta arrived after
/// the requester's disk was restored from a snapshot. The new generation accepted its versions and
/// never received the records that it lacked.
#[test]
fn delta_requested_before_disk_rollback_does_not_advance_versions() {
    let mut cluster = TestCluster::new(2);
    let [restored, other] = [node(1), node(2)];
    cluster.write(other, "first");
    cluster.run_anti_entropy();
    let disk = cluster.disks[&restored].clone();
    cluster.write(other, "second");
    cluster.run_anti_entropy();
    cluster
        .stores
        .get_mut(&restored)
        .unwrap()
        .request_delta(other, 1);
    cluster.process_outputs(restored);
    cluster.deliver(0);
    assert!(
        matches!(
            cluster.in_flight.as_slice(),
            [(_, _, Message::Delta { .. })]
        ),
        "{:?}",
        cluster.in_flight
    );
    cluster
        .stores
        .insert(restored, Store::load(restored, 2, Arc::new, &disk).unwrap());
    cluster.disks.insert(restored, disk);
    cluster.deliver_all();
    cluster.run_anti_entropy();
    assert_eq!(
        cluster.stores[&restored].get(&FIRST_KEY),
        cluster.stores[&other].get(&FIRST_KEY)
    );
    assert!(cluster.stores[&restored].get(&FIRST_KEY).is_some());
}

#[test]
fn push_after_gap_is_dropped_and_triggers_delta_request() {
    let mut cluster = TestCluster::new(1);
    let now = cluster.now();
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert!(
        store
            .handle_push(node(3), vec![audit_record(1_000, 2, now)], now)
            .is_empty()
    );
    assert!(
        store.is_empty() && store.version_vector().is_empty(),
        "the second record must be dropped: it could never be replicated if the first one is lost"
    );
    cluster.expire_gaps();
    let requested = cluster.in_flight.iter().any(|(_, to, m)| {
        *to == node(3)
            && matches!(
                m,
                Message::DeltaRequest {
                    scope: Scope::All,
                    ..
                }
            )
    });
    assert!(requested);
}

#[test]
fn gap_repair_includes_superseding_record_of_another_log() {
    let mut cluster = TestCluster::new(3);
    let lagging = node(3);

    // The lagging node misses a write of node 1, and the tombstone of node 2 that supersedes it.
    cluster.write(node(1), "superseded");
    cluster.in_flight.retain(|(_, to, _)| *to != lagging);
    cluster.deliver_all();

    let now = cluster.now();
    let deleter = cluster.stores.get_mut(&node(2)).unwrap();
    deleter.write(vec![(SECOND_KEY, None)], Term::ZERO, now);
    cluster.process_outputs(node(2));
    cluster.in_flight.retain(|(_, to, _)| *to != lagging);
    cluster.deliver_all();

    // The next push reveals a gap in the log of node 1 only.
    let now = cluster.now();
    let writer = cluster.stores.get_mut(&node(1)).unwrap();
    writer.write(audit_changes(0..1), Term::ZERO, now);
    cluster.process_outputs(node(1));
    cluster.deliver_all_and_repair_gaps();

    assert!(cluster.stores[&lagging].record(&SECOND_KEY).is_some());
    cluster.assert_converged();
}

#[test]
fn reordered_pushes_need_no_delta() {
    let mut cluster = TestCluster::new(2);
    for label in ["a", "b", "c"] {
        cluster.write(node(1), label);
    }
    for index in (0..3).rev() {
        cluster.deliver(index);
    }
    cluster.expire_gaps();
    assert!(
        cluster
            .in_flight
            .iter()
            .all(|(.., message)| matches!(message, Message::PushAck { .. }))
    );
    cluster.assert_converged();
}

/// Regression: the nodes of a large cluster relayed such a record to each other forever.
#[test]
fn late_push_of_emptied_log_is_relayed_at_most_once() {
    let mut cluster = TestCluster::new(1);
    let earlier = cluster.now();
    let record = audit_record(1_000, 1, earlier);
    let now = cluster.now();
    let store = cluster.stores.get_mut(&node(1)).unwrap();
    assert_eq!(
        store.handle_push(node(3), vec![record.clone()], now).len(),
        1
    );
    store.write(
        vec![(record.key.clone(), record.value.clone())],
        Term::ZERO,
        now,
    );
    assert!(!store.version_vector().contains_key(&record.position().0));
    assert!(store.handle_push(node(3), vec![record], now).is_empty());
}

/// A record that is missing from one log may be superseded by a record on a later page, so the
/// version vector must not advance before the last page.
#[test]
fn paged_delta_is_merged_atomically() {
    let mut cluster = TestCluster::new(3);
    let page_size = limits::MAX_DELTA_RECORDS;
    let (first, second) = (node(1), node(2));
    let now = cluster.now();
    cluster
        .stores
        .get_mut(&first)
        .unwrap()
        .write(audit_changes(0..page_size), Term::ZERO, now);
    cluster.process_outputs(first);
    cluster.in_flight.retain(|(_, to, _)| *to == second);
    cluster.deliver_all();
    // The second node supersedes half of the first node's writes.
    let now = cluster.now();
    cluster.stores.get_mut(&second).unwrap().write(
        audit_changes(0..page_size / 2),
        Term::ZERO,
        now,
    );
    cluster.stores.get_mut(&second).unwrap().write(
        audit_changes(page_size..page_size * 3 + 5),
        Term::ZERO,
        now,
    );
    cluster.process_outputs(second);
    cluster.in_flight.clear();
    let receive_pages = |cluster: &mut TestCluster, pages: usize| {
        cluster
            .stores
            .get_mut(&node(3))
            .unwrap()
            .request_delta(second, 7);
        cluster.process_outputs(node(3));
        for _ in 0..pages {
            // Deliver the request, then the page.
            cluster.deliver(0);
            cluster.deliver(0);
        }
    };
    // Lose the second page twice. Nothing from the first page may be stored.
    for _ in 0..2 {
        receive_pages(&mut cluster, 1);
        assert!(
            cluster.stores[&node(3)].is_empty()
                && cluster.stores[&node(3)].version_vector().is_empty()
        );
        assert!(!cluster.stores[&second].peer_has_writes(node(3), first, 1));
        cluster.in_flight.clear();
    }
    receive_pages(&mut cluster, 4);
    assert_eq!(
        cluster.stores[&node(3)].records,
        cluster.stores[&second].records
    );
    assert_eq!(
        cluster.stores[&node(3)].version_vector(),
        cluster.stores[&second].version_vector()
    );
    cluster.deliver_all();
    let last = cluster.stores[&second].own_seq();
    assert!(cluster.stores[&second].peer_has_writes(node(3), second, last));
}

/// Regression test: a paged delta never completed if its sender wrote again before the last page
/// was delivered.
#[test]
fn paged_delta_completes_while_sender_keeps_writing() {
    let mut cluster = TestCluster::new(2);
    let (writer, reader) = (node(1), node(2));
    let now = cluster.now();
    cluster.stores.get_mut(&writer).unwrap().write(
        audit_changes(0..limits::MAX_DELTA_RECORDS * 4),
        Term::ZERO,
        now,
    );
    cluster.process_outputs(writer);
    cluster.in_flight.clear();
    cluster
        .stores
        .get_mut(&reader)
        .unwrap()
        .request_delta(writer, 7);
    cluster.process_outputs(reader);
    let mut pages = 0;
    while cluster.stores[&reader].is_empty() {
        let is_page = matches!(
            cluster.in_flight[0].2,
            Message::Delta { has_more: true, .. }
        );
        cluster.deliver(0);
        if is_page {
            pages += 1;
            assert!(pages < 40, "the delta was restarted");
            cluster.write(writer, &pages.to_string());
            cluster
                .stores
                .get_mut(&writer)
                .unwrap()
                .start_anti_entropy(reader);
            cluster.process_outputs(writer);
        }
    }
    cluster.run_anti_entropy();
    cluster.assert_converged();
}

/// A duplicated or delayed page must neither disturb the current delta nor advance the version
/// vector.
#[test]
fn delayed_page_is_ignored() {
    let mut cluster = TestCluster::new(3);
    let page_size = limits::MAX_DELTA_RECORDS;
    let now = cluster.now();
    cluster.stores.get_mut(&node(1)).unwrap().write(
        audit_changes(0..page_size * 3 + 5),
        Term::ZERO,
        now,
    );
    cluster.process_outputs(node(1));
    cluster.in_flight.clear();
    cluster
        .stores
        .get_mut(&node(3))
        .unwrap()
        .request_delta(node(1), 7);
    cluster.process_outputs(node(3));
    let mut delivered_pages = Vec::new();
    for _ in 0..200 {
        let Some((from, to, message)) = cluster.in_flight.first().cloned() else {
            break;
        };
        cluster.deliver(0);
        if let Message::Delta { has_more, .. } = message {
            delivered_pages.push((from, to, message));
            // Deliver the previous page again.
            if let ([_, .., previous, _], true) = (delivered_pages.as_slice(), has_more) {
                cluster.in_flight.push(previous.clone());
                cluster.deliver(cluster.in_flight.len() - 1);
            }
        }
    }
    assert_eq!(delivered_pages.len(), 4, "no page may be requested twice");
    assert_eq!(
        cluster.stores[&node(3)].version_vector(),
        cluster.stores[&node(1)].version_vector()
    );
    // Later pages have no effect on a node that lacks their base.
    cluster.disks.get_mut(&node(3)).unwrap().clear();
    cluster.restart(node(3));
    for page in &delivered_pages[1..] {
        cluster.in_flight = vec![page.clone()];
        cluster.deliver(0);
        assert!(
            cluster.stores[&node(3)].is_empty()
                && cluster.stores[&node(3)].version_vector().is_empty()
        );
    }
}

/// Regression test: a new node never received large records, because each page exceeded the message
/// size limit.
#[test]
fn pages_with_large_records_fit_message_limit() {
    let mut cluster = TestCluster::new(2);
    let label = "x".repeat(limits::MAX_CONFIG_BYTES);
    let changes = (0..6).map(|n| audit_change(n, &label)).collect();
    let now = cluster.now();
    cluster
        .stores
        .get_mut(&node(1))
        .unwrap()
        .write(changes, Term::ZERO, now);
    cluster.process_outputs(node(1));
    cluster.in_flight.clear();
    cluster
        .stores
        .get_mut(&node(2))
        .unwrap()
        .start_anti_entropy(node(1));
    cluster.process_outputs(node(2));
    while let Some((_, _, message)) = cluster.in_flight.first() {
        assert!(codec::encode(message).len() <= limits::MAX_MESSAGE_BYTES);
        cluster.deliver(0);
    }
    cluster.assert_converged();
}

/// In a large cluster, each node forwards new records to other nodes, which can include their
/// author.
#[test]
fn forwarded_push_does_not_acknowledge_later_writes() {
    let mut cluster = TestCluster::new(2);
    let [author, voter] = [node(1), node(2)];
    cluster
        .stores
        .get_mut(&author)
        .unwrap()
        .set_voters(BTreeSet::from([voter]));
    cluster.write(author, "first");
    let first = cluster.stores[&author].own_seq();
    let forwarded = cluster.in_flight[0].2.clone();
    cluster.in_flight.clear();
    cluster.write(author, "second");
    cluster.in_flight.clear();
    cluster.in_flight.push((voter, author, forwarded));
    cluster.deliver(0);
    let store = &cluster.stores[&author];
    assert!(store.peer_has_writes(voter, author, first));
    assert!(!store.peer_has_writes(voter, author, store.own_seq()));
}

/// A correct node never gives two records the same number. If one does, the disk must store the
/// winning version.
#[test]
fn duplicate_position_persists_winning_record() {
    let mut cluster = TestCluster::new(2);
    let first = audit_record(1_000, 1, cluster.now());
    let tombstone = Record {
        value: None,
        ..audit_record(1_000, 1, cluster.now())
    };
    let (base, up_to) = (
        VersionVector::from([(first.position().0, 0)]),
        VersionVector::from([first.position()]),
    );
    let records = vec![first, tombstone.clone()];
    cluster.in_flight.push((
        node(2),
        node(1),
        Message::Delta {
            nonce: 0,
            scope: Scope::All,
            base,
            records,
            up_to,
            has_more: false,
        },
    ));
    cluster.deliver_all();
    cluster.restart(node(1));
    assert_eq!(
        cluster.stores[&node(1)].record(&tombstone.key),
        Some(&tombstone)
    );
}
