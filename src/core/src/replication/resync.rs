//! Repair of a worker that has records which no full node has.
//!
//! A worker cannot relay. It may be the only node that received a write of a leader that was then
//! lost, such as a task that no later leader knows. Its own log may also be blocked, by the status
//! of such a task or by a write from before its demotion.
//!
//! If the full nodes lack a record for [`PATIENCE`], the worker fetches a snapshot from the leader.
//! It reverts the records of other authors that the leader lacks, and withdraws its own records that
//! the leader would not accept. The leader has every acknowledged write, so none is reverted.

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
    /// For each log, the first number that they lack, and when this node noticed that.
    missing: BTreeMap<LogId, (u32, MonoTime)>,
    not_before: MonoTime,
    attempts: u32,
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
        let mut is_overdue = false;
        self.missing
            .retain(|log, _| cluster.store.version_vector().contains_key(log));
        for (log, local) in cluster.store.versions_in(scope) {
            let remote = versions.get(&log).copied().unwrap_or(0);
            match self.missing.get(&log) {
                _ if remote >= local => _ = self.missing.remove(&log),
                Some((first, since)) if remote < *first => {
                    is_overdue |= now.since(*since) >= PATIENCE
                }
                _ => _ = self.missing.insert(log, (remote + 1, now)),
            }
        }
        if self
            .missing
            .values()
            .all(|(_, since)| now.since(*since) < PATIENCE)
        {
            self.attempts = 0;
        }
        if let Some((leader, _)) = cluster
            .leader(now)
            .filter(|_| is_overdue && self.not_before <= now)
        {
            self.not_before = now + PATIENCE * (1 << self.attempts.min(MAX_BACKOFF_EXPONENT));
            self.attempts += 1;
            cluster
                .store
                .request_snapshot(leader, rng.random_range(1..u64::MAX));
        }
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
        let refused_key = Some(Key::DiskPressure(cluster.me()))
            .filter(|_| !cluster.can_report_disk_pressure(cluster.me()));
        let (me, store) = (cluster.me(), &mut cluster.store);
        let is_lost = |(log, (first, since)): (&LogId, &(u32, MonoTime))| {
            let is_lost = log.author != me
                && now.mono.since(*since) >= PATIENCE
                && !snapshot.covers((*log, *first));
            is_lost.then_some(*log)
        };
        let lost: BTreeSet<LogId> = self.missing.iter().filter_map(is_lost).collect();
        self.missing.retain(|log, _| !lost.contains(log));
        let is_stale = |record: &Record| {
            snapshot.covers(record.position()) || lost.contains(&record.position().0)
        };
        let stale = differing_keys(store, &snapshot, is_stale);
        let mut count = stale.len();
        store.revert(stale, lost, &snapshot);
        // Which statuses are permitted depends on the tasks that were just reverted.
        let is_blocked = |record: &Record| {
            record.stamp.author == me
                && (permission(record, store) != Permission::Granted
                    || refused_key.as_ref() == Some(&record.key))
        };
        let blocked = differing_keys(store, &snapshot, is_blocked);
        count += blocked.len();
        store.revert(blocked, BTreeSet::new(), &snapshot);
        if count > 0 {
            outbox.warn(format!("discarded records that no full node has: {count}"));
        }
    }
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
