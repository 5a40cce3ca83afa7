//! Messages that no correct node sends.

use super::harness::{Cluster, Packet, command_id, id, term};
use peer_model::command_log::{
    Append, Batch, Decision, Entry, LogMessage, LogPosition, SnapshotPage, StoredReply,
};
use peer_model::limits::{MAX_ENTRY_BYTES, MAX_REPLY_BYTES};
use std::hash::{DefaultHasher, Hasher};

/// Delivers `message` from node 0 or 3 to node 1, and returns true if its state changed.
fn has_effect(from: usize, message: LogMessage) -> bool {
    let mut cluster = Cluster::led(4, 3, 8);
    cluster.nodes[3].is_worker = true;
    let before = fingerprint(&cluster, 1);

    cluster.deliver(Packet {
        from,
        to: 1,
        message,
    });
    fingerprint(&cluster, 1) != before
}

fn fingerprint(cluster: &Cluster, node: usize) -> u64 {
    let mut hasher = DefaultHasher::new();
    cluster.log(node).fingerprint(&mut hasher);
    hasher.finish()
}

fn position(index: u64) -> LogPosition {
    LogPosition {
        term: term(1, 0),
        index,
    }
}

fn decision(reply_bytes: usize) -> Decision {
    Decision {
        command: command_id(1),
        reply: vec![0; reply_bytes],
    }
}

/// Returns a batch that continues the log of [`Cluster::led`], after `change` has modified it.
fn batch(change: fn(&mut Batch)) -> Batch {
    let mut batch = Batch {
        previous: position(2),
        entries: vec![Entry {
            position: position(3),
            decision: None,
            changes: Vec::new(),
        }],
    };
    change(&mut batch);
    batch
}

fn append(batch: Batch) -> LogMessage {
    LogMessage::Append(Append {
        term: term(1, 0),
        committed: position(2),
        batch,
    })
}

fn committed(batch: Batch) -> LogMessage {
    LogMessage::Committed {
        batch,
        has_more: false,
        wants_ack: false,
    }
}

/// Returns the first of two pages, after `change` has modified it.
fn snapshot(change: fn(&mut SnapshotPage)) -> LogMessage {
    let mut page = SnapshotPage {
        position: position(10_000),
        checksum: 0,
        number: 0,
        count: 2,
        replies: vec![StoredReply {
            index: 10_000,
            decision: decision(1),
        }],
        state: Some(Vec::new()),
    };
    change(&mut page);
    LogMessage::Snapshot(page)
}

#[test]
fn invalid_batch_changes_nothing() {
    let changes: [fn(&mut Batch); 5] = [
        |batch| batch.entries[0].position.index = 4,
        |batch| batch.entries[0].position.term = term(0, 0),
        |batch| batch.entries[0].changes = vec![0; MAX_ENTRY_BYTES + 1],
        |batch| batch.entries[0].decision = Some(decision(MAX_REPLY_BYTES + 1)),
        |batch| {
            batch.previous.index = u64::MAX;
            batch.entries[0].position.index = 0;
        },
    ];

    for message in [append, committed] {
        assert!(has_effect(0, message(batch(|_| {}))));
        for change in changes {
            assert!(!has_effect(0, message(batch(change))));
        }
    }
}

#[test]
fn append_must_come_from_leader_of_its_term() {
    assert!(!has_effect(2, append(batch(|_| {}))));

    let of_later_term = batch(|batch| batch.entries[0].position.term = term(2, 0));
    assert!(!has_effect(0, append(of_later_term)));
}

#[test]
fn invalid_snapshot_changes_nothing() {
    let changes: [fn(&mut SnapshotPage); 9] = [
        |page| page.count = 0,
        |page| page.count = u32::MAX,
        |page| page.position = position(2),
        |page| page.position.index = u64::MAX,
        |page| page.state = Some(vec![0; MAX_ENTRY_BYTES + 1]),
        |page| page.replies[0].index = 1,
        |page| page.replies[0].index = 10_001,
        |page| page.replies[0].decision = decision(MAX_REPLY_BYTES + 1),
        |page| page.replies.push(page.replies[0].clone()),
    ];

    assert!(has_effect(0, snapshot(|_| {})));
    for change in changes {
        assert!(!has_effect(0, snapshot(change)));
    }
}

#[test]
fn uncommitted_entries_are_bounded() {
    let mut cluster = Cluster::led(3, 3, 8);
    for index in 3..20 {
        let mut batch = batch(|batch| batch.entries[0].changes = vec![0; MAX_ENTRY_BYTES]);
        batch.previous = position(index - 1);
        batch.entries[0].position = position(index);
        cluster.input(1, |log, now| log.handle(id(0), append(batch), now));
    }

    assert_eq!(cluster.log(1).last().index, 12);
}

#[test]
fn worker_is_not_believed() {
    let fetch = LogMessage::Fetch {
        after: position(9),
        is_durable: true,
    };

    for message in [committed(batch(|_| {})), snapshot(|_| {}), fetch] {
        assert!(has_effect(0, message.clone()));
        assert!(!has_effect(3, message));
    }
}

#[test]
fn worker_can_read_and_write_but_is_no_second_copy() {
    let mut cluster = Cluster::led(2, 1, 1);
    cluster.nodes[1].is_worker = true;
    cluster.write(0, 3);

    let token = cluster.barrier(1);
    cluster.write(1, 1);
    assert!(cluster.passed.contains(&token));
    assert!(!cluster.log(0).has_applied(id(1), 3));
}

#[test]
fn acknowledgement_of_non_voter_does_not_count() {
    let mut cluster = Cluster::led(4, 3, 8);
    cluster.start_term(0);
    cluster.settle_dropping(|packet| packet.to != 0);

    let message = LogMessage::Appended {
        term: term(1, 0),
        position: position(3),
    };
    for (from, applied) in [(3, 2), (2, 3)] {
        cluster.input(0, |log, now| log.handle(id(from), message.clone(), now));
        assert_eq!(cluster.log(0).applied().index, applied);
    }
}
