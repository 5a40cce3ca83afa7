//! Selection of the records that a worker [reverts](super).
//!
//! A generation's log is *lost* if this worker has records at its end that no full node has.

use crate::state::cluster::ClusterState;
use crate::wiring::worker_filter::{Permission, permission};
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::record::{Key, LogId, Record};
use peer_store::{Snapshot, Store};
use std::collections::BTreeSet;

/// Returns the logs that must be reverted together with `lost_logs`.
///
/// A reverted record may have overwritten a write from another log, which the leader lacks too. If
/// the version vector still covered that write, this worker would never request it again. The logs
/// of `leader` are exempt: what it wrote after the snapshot is newer than the reverted records.
pub(super) fn dependent_logs(
    lost_logs: &BTreeSet<LogId>,
    snapshot: &Snapshot,
    leader: NodeId,
    cluster: &ClusterState,
) -> BTreeSet<LogId> {
    if replaced_and_lost_keys(lost_logs, snapshot, &cluster.store).is_empty() {
        return BTreeSet::new();
    }

    let mut logs = cluster.store.logs_with_superseded_tail(snapshot);
    logs.retain(|log| log.author != cluster.me() && log.author != leader);
    if !logs.is_subset(lost_logs) {
        probes::hit("a worker reverted a log whose write a lost record may have superseded");
    }
    logs
}

/// Returns the keys of the records that the leader has replaced, whichever node wrote them, and of
/// the records of `lost_logs` that the leader lacks.
fn replaced_and_lost_keys(
    lost_logs: &BTreeSet<LogId>,
    snapshot: &Snapshot,
    store: &Store,
) -> Vec<Key> {
    // Any other record that the snapshot lacks may simply be newer than the snapshot.
    differing_keys(store, snapshot, |record| {
        let (log, number) = record.position();

        // The leader has passed this position, but no longer has the record.
        let is_replaced = snapshot.covers((log, number));
        is_replaced || lost_logs.contains(&log)
    })
}

/// Reverts the records of [`replaced_and_lost_keys`]. Returns their number.
pub(super) fn revert_replaced_and_lost(
    lost_logs: BTreeSet<LogId>,
    snapshot: &Snapshot,
    store: &mut Store,
) -> usize {
    let stale = replaced_and_lost_keys(&lost_logs, snapshot, store);

    // This also sets this node's version of each lost log back to the leader's.
    let count = stale.len();
    store.revert(stale, lost_logs, snapshot);
    count
}

/// Reverts this worker's own records that the full nodes refuse. Returns their number.
///
/// The log keeps its numbers. The next delta simply omits these positions, as it omits those of
/// records that were replaced, so the full nodes accept the rest of the log.
pub(super) fn revert_refused(snapshot: &Snapshot, cluster: &mut ClusterState) -> usize {
    let me = cluster.me();
    let refused = differing_keys(&cluster.store, snapshot, |record| {
        record.stamp.author == me && permission(record, &cluster.store) != Permission::Granted
    });

    let count = refused.len();
    cluster.store.revert(refused, BTreeSet::new(), snapshot);
    count
}

/// Returns the keys of the gossiped records that satisfy `select` and are not in the snapshot.
fn differing_keys(
    store: &Store,
    snapshot: &Snapshot,
    select: impl Fn(&Record) -> bool,
) -> Vec<Key> {
    let differs = |record: &&Record| snapshot.records.get(&record.key) != Some(*record);
    store
        .records()
        .filter(|record| !record.key.is_ordered())
        .filter(differs)
        .filter(|record| select(record))
        .map(|record| record.key.clone())
        .collect()
}
