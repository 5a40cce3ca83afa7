//! Repair of a worker that has records which no full node has.
//!
//! A worker cannot relay. It may be the only node that received a write of a leader that was then
//! lost, such as a task that no later leader knows. Its own log may also be blocked, by the status
//! of such a task or by a write from before its demotion.
//!
//! If the full nodes lack a record for [`PATIENCE`], the worker fetches a *snapshot*: all records
//! of the leader. It reverts the records of other authors that the leader lacks, and withdraws its
//! own records that the leader would not accept.
//!
//! # Invariants
//!
//! - Only a worker reverts records.
//! - No acknowledged write is reverted, because the leader has all of them.

use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use crate::worker_filter::{Permission, permission};
use peer_model::ids::NodeId;
use peer_model::record::{Key, LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{Scope, VersionVector};
use peer_store::{Delta, Snapshot, Store};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the full nodes must lack a record. Anti-entropy between them takes a few seconds.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often the wait between two snapshots doubles while they do not help.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// The records of this worker that the full nodes lack.
#[derive(Default)]
pub struct Resync {
    /// The logs in which the full nodes lack a record.
    missing: BTreeMap<LogId, Gap>,
    /// The earliest time of the next request for a snapshot.
    not_before: MonoTime,
    /// The number of snapshots that were requested since a gap became overdue.
    attempts: u32,
}

/// The end of a log that this worker has and the full nodes lack.
struct Gap {
    /// The number of the first record that they lack.
    first: u32,
    /// When this node noticed that.
    since: MonoTime,
}

impl Gap {
    fn is_overdue(&self, now: MonoTime) -> bool {
        now.since(self.since) >= PATIENCE
    }
}

impl Resync {
    /// Returns true if the full nodes lacked a record at the last comparison.
    pub fn is_ahead(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Compares this worker's version vector with a full node's `versions` within `scope`. Requests
    /// a snapshot if that node lacks a record that has been missing for too long.
    pub fn compare(
        &mut self,
        scope: &Scope,
        versions: &VersionVector,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        now: MonoTime,
    ) {
        let has_overdue_gap = self.update_gaps(scope, versions, &cluster.store, now);

        // The backoff ends only when no gap is overdue, not even one outside this scope.
        if !self.missing.values().any(|gap| gap.is_overdue(now)) {
            self.attempts = 0;
        }

        if !has_overdue_gap || now < self.not_before {
            return;
        }
        let Some((leader, _)) = cluster.leader(now) else {
            return;
        };

        self.not_before = now + PATIENCE * (1 << self.attempts.min(MAX_BACKOFF_EXPONENT));
        self.attempts += 1;
        let nonce = rng.random_range(1..u64::MAX);
        cluster.store.request_snapshot(leader, nonce);
    }

    /// Updates the gaps of the logs in `scope`. Returns true if one of those is overdue.
    fn update_gaps(
        &mut self,
        scope: &Scope,
        versions: &VersionVector,
        store: &Store,
        now: MonoTime,
    ) -> bool {
        // A log is dropped when all of its records have been superseded.
        self.missing
            .retain(|log, _| store.version_vector().contains_key(log));

        let mut has_overdue_gap = false;
        for (log, local) in store.versions_in(scope) {
            let remote = versions.get(&log).copied().unwrap_or(0);
            if remote >= local {
                self.missing.remove(&log);
                continue;
            }

            match self.missing.get(&log) {
                Some(gap) if remote < gap.first => has_overdue_gap |= gap.is_overdue(now),
                // The gap is new, or the full nodes have made progress. The wait starts again.
                _ => {
                    let gap = Gap {
                        first: remote + 1,
                        since: now,
                    };
                    self.missing.insert(log, gap);
                }
            }
        }
        has_overdue_gap
    }

    /// Records that a full node has the same version vector.
    pub fn mark_in_sync(&mut self) {
        self.missing.clear();
        self.attempts = 0;
    }

    /// Handles one page of a snapshot, and reverts the lost records when it is complete.
    pub fn handle_page(
        &mut self,
        from: NodeId,
        page: Delta,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let Some(snapshot) = cluster.store.handle_snapshot_page(from, page, now) else {
            return;
        };

        // This node may have been promoted since the request.
        if !cluster.is_worker(cluster.me()) {
            return;
        }

        // The order matters: which statuses are permitted depends on the tasks that remain.
        let mut count = self.revert_lost(&snapshot, cluster, now.mono);
        count += withdraw_blocked(&snapshot, cluster);

        if count > 0 {
            outbox.warn(format!("discarded records that no full node has: {count}"));
        }
    }

    /// Reverts the records that the leader has lost or replaced. Returns their number.
    fn revert_lost(
        &mut self,
        snapshot: &Snapshot,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) -> usize {
        // The end of another author's log is lost if it is overdue and the leader lacks it too.
        let lost_logs: BTreeSet<LogId> = self
            .missing
            .iter()
            .filter(|(log, _)| log.author != cluster.me())
            .filter(|(log, gap)| gap.is_overdue(now) && !snapshot.covers((**log, gap.first)))
            .map(|(log, _)| *log)
            .collect();
        self.missing.retain(|log, _| !lost_logs.contains(log));

        // If the snapshot covers a record's position but lacks the record, the leader has replaced
        // it. Any other record that the snapshot lacks may simply be newer.
        let stale = differing_keys(&cluster.store, snapshot, |record| {
            let (log, number) = record.position();
            snapshot.covers((log, number)) || lost_logs.contains(&log)
        });

        let count = stale.len();
        cluster.store.revert(stale, lost_logs, snapshot);
        count
    }
}

/// Withdraws this worker's own records that the full nodes refuse, because they block the rest of
/// its log. Returns their number.
fn withdraw_blocked(snapshot: &Snapshot, cluster: &mut ClusterState) -> usize {
    let me = cluster.me();
    let blocked = differing_keys(&cluster.store, snapshot, |record| {
        record.stamp.author == me && permission(record, &cluster.store) != Permission::Granted
    });

    let count = blocked.len();
    cluster.store.revert(blocked, BTreeSet::new(), snapshot);
    count
}

/// Returns the keys of the records that satisfy `select` and are not in the snapshot.
fn differing_keys(
    store: &Store,
    snapshot: &Snapshot,
    select: impl Fn(&Record) -> bool,
) -> Vec<Key> {
    let differs = |record: &&Record| snapshot.records.get(&record.key) != Some(*record);
    store
        .records()
        .filter(differs)
        .filter(|record| select(record))
        .map(|record| record.key.clone())
        .collect()
}
