//! Repair of a worker that has records which no full node has.
//!
//! The full nodes accept only a worker's own records from it, so it cannot pass on a record of
//! another author. It can get ahead of the full nodes in two ways:
//!
//! - It is the only node that received a write of a leader that was then lost, such as a task that
//!   no later leader knows.
//! - It has written a record that the full nodes refuse: the status of such a task, or a write from
//!   before its demotion. They accept a worker's records in order, and stop at the first refused
//!   one (see [`crate::wiring::worker_filter`]), so that record *blocks* all later ones.
//!
//! If the full nodes lack a record for [`PATIENCE`], the worker fetches a
//! [snapshot](crate::wiring::replication). It then *reverts* the records in question: it replaces
//! each with the snapshot's version, or deletes it if the snapshot has none.
//!
//! A refused record can also survive on a second worker, which accepted it before its author
//! reverted it. The version vectors are then equal, and show nothing. A worker therefore also
//! fetches a snapshot while it has a *doubtful* record: one that the full nodes may have refused
//! (see [`is_doubtful`]), and that no snapshot has confirmed. This check reads only the stored
//! records, so it survives lost messages and restarts.
//!
//! A [`Scope`] selects the logs that one anti-entropy exchange compares.
//!
//! # Invariants
//!
//! - Only a worker reverts records.
//! - No acknowledged write is reverted, because the leader has all of them.

mod revert;

use crate::state::cluster::ClusterState;
use crate::state::io::{DiscardReason, Notice};
use crate::state::outbox::Outbox;
use crate::wiring::worker_filter::{Permission, permission};
use peer_model::backoff::Backoff;
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::record::{Key, LogId, Record, Value};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{Scope, VersionVector};
use peer_store::{Delta, Snapshot, Store};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use revert::{dependent_logs, revert_refused, revert_replaced_and_lost};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the full nodes must lack a record. Anti-entropy between them takes a few seconds.
const PATIENCE: Duration = Duration::from_secs(10);
/// The wait between two snapshots while they do not help.
const SNAPSHOT_BACKOFF: Backoff = Backoff {
    first: PATIENCE,
    max: Duration::from_secs(640),
};

/// The records of this worker that the full nodes lack.
#[derive(Default)]
pub struct Resync {
    /// The logs in which this worker is ahead of the full nodes.
    tails: BTreeMap<LogId, UnreplicatedTail>,
    /// The earliest time of the next request for a snapshot.
    not_before: MonoTime,
    /// The number of snapshots that were requested since a tail became overdue.
    attempts: u32,
    /// The positions of the doubtful records that the latest snapshot contained.
    confirmed: BTreeSet<(LogId, u32)>,
    /// The earliest time of the next search for doubtful records, which reads the whole store.
    next_check: MonoTime,
}

/// The end of a log that this worker has and the full nodes lack.
struct UnreplicatedTail {
    /// The number of the first record that they lack.
    first: u32,
    /// When this node noticed that.
    since: MonoTime,
}

impl UnreplicatedTail {
    /// Returns true if the full nodes have lacked the tail for longer than replication takes.
    fn is_overdue(&self, now: MonoTime) -> bool {
        now.since(self.since) >= PATIENCE
    }
}

impl Resync {
    /// Returns true if the full nodes lacked a record at the last comparison.
    pub fn is_ahead(&self) -> bool {
        !self.tails.is_empty()
    }

    /// Compares this worker's version vector with a full node's `versions` within `scope`. Requests
    /// a snapshot if the full nodes have lacked one of this worker's records for too long.
    pub fn compare(
        &mut self,
        scope: &Scope,
        versions: &VersionVector,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        now: MonoTime,
    ) {
        let has_overdue_tail = self.update_tails(scope, versions, &cluster.store, now);

        // The backoff ends only when no tail is overdue, not even one outside this scope.
        if !self.tails.values().any(|tail| tail.is_overdue(now)) {
            self.attempts = 0;
        }

        if !has_overdue_tail || now < self.not_before {
            return;
        }
        if cluster.leader(now).is_none() {
            return;
        }

        self.not_before = now + SNAPSHOT_BACKOFF.delay(self.attempts);
        self.attempts += 1;
        request_snapshot(cluster, rng, now);
    }

    /// Updates the unreplicated tails of the logs in `scope`. Returns true if one of those is
    /// overdue.
    fn update_tails(
        &mut self,
        scope: &Scope,
        versions: &VersionVector,
        store: &Store,
        now: MonoTime,
    ) -> bool {
        // A log is dropped when all of its records have been superseded.
        self.tails
            .retain(|log, _| store.version_vector().contains_key(log));

        let mut has_overdue_tail = false;
        for (log, local) in store.versions_in(scope) {
            let remote = versions.get(&log).copied().unwrap_or(0);
            if remote >= local {
                self.tails.remove(&log);
                continue;
            }

            match self.tails.get(&log) {
                Some(tail) if remote < tail.first => has_overdue_tail |= tail.is_overdue(now),
                // The tail is new, or the full nodes have made progress. The wait starts again.
                _ => {
                    let tail = UnreplicatedTail {
                        first: remote + 1,
                        since: now,
                    };
                    self.tails.insert(log, tail);
                }
            }
        }
        has_overdue_tail
    }

    /// Records that a full node has the same version vector. Requests a snapshot if this worker may
    /// still have a record that the full node lacks.
    pub fn mark_in_sync(
        &mut self,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        now: MonoTime,
    ) {
        self.tails.clear();
        self.attempts = 0;

        if !cluster.is_worker(cluster.me()) || now < self.next_check {
            return;
        }

        // Another request would cancel a snapshot whose pages are still arriving.
        if cluster.store.is_receiving_delta(now) {
            return;
        }

        self.next_check = now + PATIENCE;
        if self.has_unconfirmed_record(cluster) {
            probes::hit("a worker checked the records of a demoted node");
            request_snapshot(cluster, rng, now);
        }
    }

    /// Returns true if this worker has a doubtful record that the latest snapshot did not contain.
    fn has_unconfirmed_record(&self, cluster: &ClusterState) -> bool {
        cluster
            .store
            .records()
            .filter(|record| is_doubtful(record, cluster))
            .any(|record| !self.confirmed.contains(&record.position()))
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

        let mut lost_logs = self.take_lost_logs(&snapshot, cluster.me(), now.mono);
        lost_logs.extend(dependent_logs(&lost_logs, &snapshot, from, cluster));

        // The order matters: which statuses are permitted depends on the tasks that remain.
        let mut count = revert_replaced_and_lost(lost_logs, &snapshot, &mut cluster.store);
        count += revert_refused(&snapshot, cluster);

        self.confirmed = snapshot
            .records
            .values()
            .filter(|record| is_doubtful(record, cluster))
            .map(Record::position)
            .collect();

        if count > 0 {
            outbox.notice(Notice::RecordsDiscarded {
                count,
                reason: DiscardReason::NotReplicated,
            });
        }
    }

    /// Returns the logs of other authors whose tail is lost: it is overdue, and the leader lacks it
    /// too. Stops tracking those tails.
    fn take_lost_logs(
        &mut self,
        snapshot: &Snapshot,
        me: NodeId,
        now: MonoTime,
    ) -> BTreeSet<LogId> {
        let lost_logs: BTreeSet<LogId> = self
            .tails
            .iter()
            .filter(|(log, _)| log.author != me)
            .filter(|(log, tail)| tail.is_overdue(now) && !snapshot.covers((**log, tail.first)))
            .map(|(log, _)| *log)
            .collect();

        self.tails.retain(|log, _| !lost_logs.contains(log));
        lost_logs
    }
}

/// Returns true if the full nodes may have refused this record of another node: a worker may not
/// write it, and its author may have been a worker when they received it.
fn is_doubtful(record: &Record, cluster: &ClusterState) -> bool {
    let author = record.stamp.author;
    // An ordered record comes from the command log, so every full node accepts it.
    if record.key.is_ordered() || author == cluster.me() {
        return false;
    }
    if !cluster.is_worker(author) && !may_predate_role(record, &cluster.store) {
        return false;
    }

    permission(record, &cluster.store) != Permission::Granted
}

/// Returns true if the author of `record` may have had another role when it wrote the record.
fn may_predate_role(record: &Record, store: &Store) -> bool {
    let Some(admission) = store.record(&Key::Admission(record.stamp.author)) else {
        return false;
    };

    // The admission holds the node's role. A key rotation also rewrites it, so its timestamp alone
    // does not show a change of the role.
    let has_changed_role =
        matches!(&admission.value, Some(Value::Admission(value)) if value.has_changed_role);
    has_changed_role && record.stamp.hlc < admission.stamp.hlc
}

/// Requests all records of the leader, if there is one.
fn request_snapshot(cluster: &mut ClusterState, rng: &mut ChaCha8Rng, now: MonoTime) {
    if let Some((leader, _)) = cluster.leader(now) {
        // The nonce identifies the response. 0 is reserved for anti-entropy.
        let nonce = rng.random_range(1..u64::MAX);
        cluster.store.request_snapshot(leader, nonce);
    }
}
