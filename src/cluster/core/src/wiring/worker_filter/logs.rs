//! Selects the records that this node accepts from a worker.
//!
//! A generation's log is accepted only up to its first *blocked* record, one that the worker is not
//! (or not yet) permitted to write. Records arrive in a push or in a
//! [delta](crate::wiring::replication).

use super::permissions::{Permission, permission};
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::{Hlc, Record};
use peer_model::time::Now;
use peer_model::wire::message::VersionVector;
use peer_store::Store;
use std::collections::BTreeSet;
use std::time::Duration;

/// How far a worker may advance the hybrid clocks of other nodes. Their own records then stay well
/// within [`limits::MAX_CLOCK_DRIFT`].
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(limits::MAX_CLOCK_DRIFT.as_secs() / 2);

/// Keeps the records of the worker's own logs, up to the first one in each log that is not
/// permitted, and lowers `up_to` accordingly. Returns the number of refused records.
pub(super) fn keep_permitted(
    from: NodeId,
    records: &mut Vec<Record>,
    up_to: &mut VersionVector,
    store: &Store,
    now: Now,
) -> u64 {
    let mut refused = drop_foreign_and_duplicates(from, records);

    let latest_allowed = Hlc::new(now.wall_at(now.mono + MAX_CLOCK_LEAD), 0).max(store.clock());
    let mut first_blocked = VersionVector::new();
    for record in records.iter() {
        // This node has already accepted the record.
        if store.has_writes(from, record.seq) {
            continue;
        }

        let permission = if record.stamp.hlc <= latest_allowed {
            permission(record, store)
        } else {
            Permission::Denied
        };
        match permission {
            Permission::Granted => continue,
            Permission::AwaitsTask => {}
            Permission::Denied => refused += 1,
        }

        let (log, number) = record.position();
        let first = first_blocked.entry(log).or_insert(number);
        *first = number.min(*first);
    }

    if !first_blocked.is_empty() {
        records.retain(|record| {
            let (log, number) = record.position();
            first_blocked.get(&log).is_none_or(|first| number < *first)
        });
        lower_to_consecutive(up_to, records, store);
    }
    refused
}

/// Drops the records that `from` did not write, and those that repeat a position. The store would
/// keep a second record at one position, but never replicate it. Returns the number dropped.
fn drop_foreign_and_duplicates(from: NodeId, records: &mut Vec<Record>) -> u64 {
    let mut seen = BTreeSet::new();
    let mut dropped = 0;
    for record in std::mem::take(records) {
        if record.stamp.author == from && !seen.contains(&record.seq) {
            seen.insert(record.seq);
            records.push(record);
        } else {
            dropped += 1;
        }
    }
    dropped
}

/// Lowers each entry of `up_to` to the number that the stored records and `records` reach without
/// a gap.
///
/// A gap in a delta normally stands for a superseded record. Here, the record that superseded it
/// may be a blocked one, of any log. Only consecutive numbers are therefore certain to be complete.
fn lower_to_consecutive(up_to: &mut VersionVector, records: &[Record], store: &Store) {
    let positions: BTreeSet<_> = records.iter().map(Record::position).collect();
    for (log, last) in up_to {
        let stored = store.version_vector().get(log).copied().unwrap_or(0);

        let mut reached = stored.min(*last);
        while reached < *last && positions.contains(&(*log, reached + 1)) {
            reached += 1;
        }
        *last = reached;
    }
}
