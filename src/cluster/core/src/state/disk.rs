//! Disk keys of the values that are persisted outside the store.
//!
//! The store owns all keys that start with `r` or `n`, the command log those that start with `L`,
//! and the queue those that start with `q`. No key here may start with one of these letters.
//!
//! The *store* holds the replicated records. The values here belong to this node alone.

use peer_model::wire::codec;
use serde::Serialize;

/// The wall time at which this node last ran, to within an hour.
pub const ACTIVE_AT: &[u8] = b"active-at";
/// The machine's boot id when a quorum last confirmed which volumes are on this node.
pub const CONFIRMED_BOOT: &[u8] = b"confirmed-boot";
/// The changes that this node dropped when it rejoined a recovered cluster.
pub const DISCARDED: &[u8] = b"discarded";
/// The number of the latest generation.
pub const GENERATION: &[u8] = b"generation";
/// The lease's [`peer_lease::DurableState`].
pub const LEASE: &[u8] = b"lease";
/// The member table.
pub const MEMBERS: &[u8] = b"members";
/// Present if this node has left the cluster without an entry of its command log that removes it.
pub const MEMBERSHIP_ENDED: &[u8] = b"membership-ended";
/// The expiry times of the run permits of the local tasks.
pub const PERMITS: &[u8] = b"permits";

/// Returns the write that sets `key` to `value`.
pub fn put(key: &[u8], value: &impl Serialize) -> (Vec<u8>, Option<Vec<u8>>) {
    (key.to_vec(), Some(codec::encode(value)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::cluster::DiscardedChanges;
    use peer_lease::DurableState;
    use peer_model::command_log::{LeaderTerm, LogPosition};
    use peer_model::ids::{NodeId, TaskId};
    use peer_model::nodes::disk::DiskSpace;
    use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
    use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
    use peer_model::wire::message::{MemberEntry, MemberState};
    use peer_store::{Store, disk_log_key, disk_record_key};
    use std::collections::BTreeMap;
    use std::sync::Arc;

    const NODE: NodeId = NodeId::from_u128(0x0102);

    fn term(round: u64) -> Term {
        Term { round, node: NODE }
    }

    #[test]
    fn every_entry_matches_golden_bytes() {
        let lease = DurableState {
            promised: term(301),
            voter_set: VoterSet {
                id: VoterSetId {
                    epoch: Epoch {
                        number: 2,
                        node: NODE,
                    },
                    term: term(302),
                    version: 3,
                },
                voters: [NODE].into(),
            },
            round_used: 303,
            promise_floor: term(304),
            log_floor: LogPosition {
                term: LeaderTerm {
                    epoch: Epoch::FIRST,
                    ballot: term(305),
                },
                index: 306,
            },
            restored: true,
        };
        let member = MemberEntry {
            node: NODE,
            addr: "192.0.2.1:7001".parse().unwrap(),
            generation: 400,
            incarnation: 500,
            state: MemberState::Suspect,
        };
        let keys = [
            ACTIVE_AT,
            CONFIRMED_BOOT,
            DISCARDED,
            GENERATION,
            LEASE,
            MEMBERS,
            MEMBERSHIP_ENDED,
            PERMITS,
        ];
        let key_count = include_str!("disk.rs")
            .lines()
            .filter(|line| line.starts_with("pub const "))
            .count();
        assert_eq!(
            keys.len(),
            key_count,
            "every disk key needs a sample in this test"
        );
        // The name of each line is the disk key.
        let [
            active_at,
            confirmed_boot,
            discarded,
            generation,
            lease_key,
            members,
            membership_ended,
            permits,
        ] = keys.map(|key| str::from_utf8(key).unwrap());
        peer_golden::check("disk.txt", |golden| {
            golden.value(active_at, &peer_model::time::WallTime(4_000_000_000));
            golden.value(confirmed_boot, &"boot".to_owned());
            golden.value(discarded, &DiscardedChanges::default());
            golden.value(generation, &5_000_000_000u64);
            golden.value(lease_key, &lease);
            golden.value(members, &vec![member]);
            golden.value(membership_ended, &true);
            golden.value(
                permits,
                &BTreeMap::from([(TaskId::from_u128(0x0304), 6_000_000_000u64)]),
            );
        });
    }

    #[test]
    fn store_loads_golden_entries() {
        let log = LogId {
            author: NODE,
            generation: 70_000,
        };
        let number = 600u32;
        let record = Record {
            key: Key::DiskPressure(NODE),
            value: Some(Value::DiskPressure(DiskSpace {
                available_bytes: 700,
                total_bytes: 800,
            })),
            extension: None,
            stamp: Stamp {
                term: term(301),
                hlc: Hlc(7_000_000_000),
                author: NODE,
            },
            seq: log.seq(number),
        };
        let record_key = disk_record_key(&record.key);
        let log_key = disk_log_key(log);
        peer_golden::check("store.txt", |golden| {
            golden.bytes("record-key", &record_key);
            golden.value("record", &record);
            golden.bytes("log-key", &log_key);
            golden.value("log", &number);
        });
        let entries = BTreeMap::from([
            (record_key, codec::encode(&record)),
            (log_key, codec::encode(&number)),
        ]);
        let store = Store::load(NodeId::from_u128(9), 1, Arc::new, &entries).unwrap();
        assert_eq!(store.record(&record.key), Some(&record));
        assert_eq!(store.version_vector().get(&log), Some(&number));
    }
}
