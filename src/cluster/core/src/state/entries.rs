//! The contents of the command log: how records become its opaque bytes.
//!
//! An entry's *changes* are a list of records with one stamp. A record without a value deletes its
//! key. A page of a snapshot is a list of records too.

mod replies;

pub use replies::{add_fingerprint, decode_reply, encode_reply};

use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::command_log::Entry;
use peer_model::limits::MAX_ENTRY_BYTES;
use peer_model::record::{Key, Record, Stamp, Term, Value};
use peer_model::time::Now;
use peer_model::voter_set::Epoch;
use peer_model::wire::codec;
use peer_store::Store;
use std::time::Duration;

/// Returns the stamp of the next entry that this node appends as the leader of `term`.
pub fn next_stamp(term: Term, cluster: &mut ClusterState, now: Now) -> Stamp {
    // A forced recovery starts a new epoch. A client may still have a version that only the lost
    // nodes stored. Skip ahead, so that this node does not issue the same version again.
    let epoch = cluster.lease.voter_set().id.epoch;
    if epoch != recorded_epoch(&cluster.store) {
        cluster.store.skip_versions(recovery_gap(epoch));
    }

    Stamp {
        term,
        hlc: cluster.store.next_version(now),
        author: cluster.me(),
    }
}

/// Returns the epoch of the latest voter set in the log. Each leader records its own.
fn recorded_epoch(store: &Store) -> Epoch {
    match store.get(&Key::VoterSet) {
        Some(Value::VoterSet(voter_set)) => voter_set.id.epoch,
        _ => Epoch::FIRST,
    }
}

/// Returns the gap before the first version of a recovered cluster. One second covers 256,000 lost
/// versions. The rest separates two recoveries from the same state.
fn recovery_gap(epoch: Epoch) -> Duration {
    let offset = epoch.node.as_u128().wrapping_add(epoch.number.into()) % 1_000;
    Duration::from_secs(1) + Duration::from_millis(offset as u64)
}

/// Encodes the changes of the entry with the number `index`.
pub fn encode_changes(changes: Changes, stamp: Stamp, index: u64) -> Vec<u8> {
    if changes.is_empty() {
        return Vec::new();
    }

    let mut records = Vec::with_capacity(changes.len());
    for (key, value) in changes {
        debug_assert!(key.is_ordered(), "{key:?} is not an ordered key");
        records.push(Record {
            key,
            value,
            extension: None,
            stamp,
            seq: index,
        });
    }
    codec::encode(&records)
}

/// Returns the records of an entry. An entry that cannot be decoded has none, on every node.
pub fn decode_changes(entry: &Entry) -> Vec<Record> {
    decode_records(&entry.changes)
}

/// Decodes the changes of an entry or one page of a snapshot.
pub fn decode_records(bytes: &[u8]) -> Vec<Record> {
    // No size limit applies here. The log has checked what came from the network, and the first
    // entry of a new cluster may be larger.
    codec::decode(bytes, bytes.len()).unwrap_or_default()
}

/// Encodes all records that come from the command log, in pages that each fit into a message.
pub fn encode_snapshot(store: &Store) -> Vec<Vec<u8>> {
    let records: Vec<Record> = store.ordered_records().cloned().collect();

    let mut pages = Vec::new();
    let mut remaining = records.as_slice();
    while !remaining.is_empty() {
        let (page, rest) = remaining.split_at(peer_store::records_per_message(remaining));
        pages.push(codec::encode(&page));
        remaining = rest;
    }
    pages
}

/// Fails if an encoded command, or the encoded changes of one, do not fit into an entry.
pub fn check_entry_size(bytes: &[u8]) -> Result<(), RequestError> {
    if bytes.len() > MAX_ENTRY_BYTES {
        return Err(RequestError::ChangeTooLarge { bytes: bytes.len() });
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::replies::StoredReply;
    use super::*;
    use peer_model::trust::sealed::Sealed;

    #[test]
    fn stored_replies_match_golden_bytes() {
        let fingerprinted = StoredReply::Fingerprinted {
            reply: vec![2],
            fingerprint: Sealed(vec![3]),
        };
        let samples = [
            (
                "Plain",
                StoredReply::Plain(Err(RequestError::OutOfSequence)),
            ),
            ("Sealed", StoredReply::Sealed(Sealed(vec![1]))),
            ("Fingerprinted", fingerprinted),
        ];

        peer_golden::check("stored-reply.txt", |golden| {
            golden.variants("StoredReply", &samples)
        });
    }
}
