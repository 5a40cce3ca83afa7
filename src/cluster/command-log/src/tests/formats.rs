//! The formats on disk and on the network.

use super::harness::{Disk, command_id, id, term};
use crate::{LoadError, Log, disk};
use peer_model::command_log::{
    Append, Batch, Decision, Entry, LogMessage, LogPosition, Nonce, SnapshotPage, StoredReply,
};
use peer_model::wire::codec;

fn position(index: u64) -> LogPosition {
    LogPosition {
        term: term(301, 1),
        index,
    }
}

fn reply() -> StoredReply {
    StoredReply {
        index: 400,
        decision: Decision {
            command: command_id(0x0304),
            reply: b"reply".to_vec(),
        },
    }
}

fn entry() -> Entry {
    Entry {
        position: position(401),
        decision: Some(reply().decision),
        changes: b"changes".to_vec(),
    }
}

fn sample_disk() -> Disk {
    Disk::from([
        (disk::APPLIED.to_vec(), codec::encode(&position(400))),
        (disk::TERM.to_vec(), codec::encode(&term(302, 1))),
        (disk::entry_key(401), codec::encode(&entry())),
        (disk::reply_key(400), codec::encode(&reply())),
    ])
}

#[test]
fn log_loads_golden_disk() {
    let disk = sample_disk();
    peer_golden::check("command-log-disk.txt", |golden| {
        for (key, value) in &disk {
            golden.bytes(&key.escape_ascii().to_string(), value);
        }
    });

    let log = Log::load(id(0), 0, &disk).unwrap();
    assert_eq!(log.applied(), position(400));
    assert_eq!(log.last(), position(401));
    assert_eq!(log.term(), term(302, 1));
    assert_eq!(log.reply(command_id(0x0304)), Some(&b"reply"[..]));
}

#[test]
fn damaged_disk_is_refused() {
    let mut disk = sample_disk();
    disk.remove(disk::APPLIED);
    let error = Log::load(id(0), 0, &disk).unwrap_err();
    assert_eq!(error, LoadError::Inconsistent { index: 401 });

    disk.insert(disk::APPLIED.to_vec(), vec![0]);
    let error = Log::load(id(0), 0, &disk).unwrap_err();
    assert!(matches!(error, LoadError::Malformed { .. }));
}

#[test]
fn every_message_matches_golden_bytes() {
    let term = term(302, 1);
    let committed = position(400);
    let last = position(401);
    let nonce = Nonce {
        run: 500,
        sequence: 600,
    };
    let batch = Batch {
        previous: committed,
        entries: vec![entry()],
    };
    let append = Append {
        term,
        committed,
        batch: batch.clone(),
    };
    let page = SnapshotPage {
        position: committed,
        checksum: 700,
        number: 1,
        count: 2,
        replies: vec![reply()],
        state: Some(b"state".to_vec()),
    };

    let samples = [
        ("Append", LogMessage::Append(append)),
        (
            "Appended",
            LogMessage::Appended {
                term,
                position: last,
            },
        ),
        (
            "Submit",
            LogMessage::Submit {
                id: command_id(0x0304),
                since: 399,
                command: b"command".to_vec(),
            },
        ),
        ("BarrierRequest", LogMessage::BarrierRequest(nonce)),
        (
            "BarrierResponse",
            LogMessage::BarrierResponse { nonce, committed },
        ),
        ("Confirm", LogMessage::Confirm { term, round: 800 }),
        ("Confirmed", LogMessage::Confirmed { term, round: 800 }),
        (
            "Fetch",
            LogMessage::Fetch {
                after: committed,
                is_durable: true,
            },
        ),
        (
            "Committed",
            LogMessage::Committed {
                batch: batch.clone(),
                has_more: true,
                wants_ack: false,
            },
        ),
        ("Snapshot", LogMessage::Snapshot(page)),
        (
            "SnapshotRequest",
            LogMessage::SnapshotRequest {
                checksum: 700,
                number: 1,
            },
        ),
        (
            "SuffixRequest",
            LogMessage::SuffixRequest {
                nonce,
                after: committed,
            },
        ),
        (
            "SuffixResponse",
            LogMessage::SuffixResponse {
                nonce,
                committed,
                last,
                batch,
            },
        ),
    ];
    peer_golden::check("command-log-messages.txt", |golden| {
        golden.variants("LogMessage", &samples);
    });
}
