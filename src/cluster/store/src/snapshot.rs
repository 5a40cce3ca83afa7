//! Snapshots: copies of all records of another node, to which this node can revert its own.
//!
//! Normally, the version of a key never moves backward. There are two exceptions:
//!
//! - A worker is trusted only with its own records, so it cannot pass on those of other authors. If
//!   only the worker has such a record and the author is lost, its replica would differ forever. It
//!   therefore replaces its version with the leader's.
//! - A node whose disk is older than the retention of tombstones may have missed deletions. It does
//!   the same with all of its records.
//!
//! A snapshot travels as a [delta](crate::delta). Its version vector has the last number of each
//! log.

use super::merge::{is_too_far_ahead, rejection_reason};
use super::{Delta, Output, Store, disk_record_key};
use peer_model::ids::NodeId;
use peer_model::record::{Key, LogId, Record};
use peer_model::time::Now;
use peer_model::wire::message::{Message, Scope, VersionVector};
use std::collections::{BTreeMap, BTreeSet};

/// All current records of another node, except for those that change only through the leader's
/// command log, which is replicated separately.
#[derive(Debug)]
pub struct Snapshot {
    /// The records, including tombstones.
    pub records: BTreeMap<Key, Record>,
    /// That node's version vector.
    pub versions: VersionVector,
}

impl Snapshot {
    /// Returns true if the snapshot's version vector covers this position.
    pub fn covers(&self, (log, number): (LogId, u32)) -> bool {
        self.versions
            .get(&log)
            .is_some_and(|version| number <= *version)
    }
}

impl Store {
    /// Sets whether deltas contain the records of other authors. A worker relays nothing.
    pub fn set_relaying(&mut self, is_relaying: bool) {
        self.is_relaying = is_relaying;
    }

    /// Returns the part of the version vector that is within `scope`.
    pub fn versions_in(&self, scope: &Scope) -> VersionVector {
        self.versions.in_scope(scope)
    }

    /// Returns the highest number of `log` that this node is known to have had.
    pub fn highest_known(&self, log: LogId) -> u32 {
        if log == self.own_log {
            return self.own_number;
        }
        if log.author == self.me
            && let Some(number) = self.previous_generations.get(&log.generation)
        {
            return *number;
        }

        self.versions.highest_ever(log)
    }

    /// Requests all records of `from`. `nonce` must be random and not 0.
    pub fn request_snapshot(&mut self, from: NodeId, nonce: u64) {
        self.snapshot_request = Some((from, nonce));

        // With an empty version vector, the delta contains every record.
        //
        // Marking the request as reverse prevents a request in return.
        let request = Message::DeltaRequest {
            nonce,
            scope: Scope::All,
            versions: VersionVector::new(),
            is_reverse: true,
        };
        self.send(from, request);
    }

    /// Returns true if a delta with this sender and nonce responds to [`Store::request_snapshot`].
    pub fn is_snapshot(&self, from: NodeId, nonce: u64) -> bool {
        self.snapshot_request == Some((from, nonce))
    }

    /// Handles one page of a snapshot. Merges and returns the snapshot when it is complete. `None`
    /// means that more pages follow, or that the snapshot is unusable: pages are missing, or a
    /// timestamp is too far ahead of the local clock.
    pub fn handle_snapshot_page(
        &mut self,
        from: NodeId,
        page: Delta,
        now: Now,
    ) -> Option<Snapshot> {
        let delta = self.reassemble_delta(from, page, now.mono)?;
        self.snapshot_request = None;

        // A whole snapshot starts every log at 0. A higher base means that this is a last page
        // whose earlier pages were dropped.
        if delta.base.values().any(|start| *start > 0) {
            return None;
        }

        // A key that changed between two pages occurs twice, with the later version last.
        let mut records = BTreeMap::new();
        for record in &delta.records {
            if rejection_reason(record).is_none() {
                records.insert(record.key.clone(), record.clone());
            }
        }
        let snapshot = Snapshot {
            records,
            versions: delta.up_to.clone(),
        };

        let is_complete = self.merge_delta(from, delta, now);

        // A revert would store the record that the merge has refused.
        let mut records = snapshot.records.values();
        if records.any(|record| is_too_far_ahead(record, now)) {
            return None;
        }

        is_complete.then_some(snapshot)
    }

    /// Returns the logs in which a write is both missing from the snapshot and already overwritten
    /// on this node. Reverting the newer record would not bring that write back.
    pub fn logs_with_superseded_tail(&self, snapshot: &Snapshot) -> BTreeSet<LogId> {
        let mut logs = BTreeSet::new();

        for (&log, &last) in self.versions.logs() {
            let shared = snapshot.versions.get(&log).copied().unwrap_or(0);
            if shared >= last {
                continue;
            }

            // Each number after `shared` that has no current record was superseded.
            let current = self.by_log.range((log, shared + 1)..=(log, last)).count();
            if current < (last - shared) as usize {
                logs.insert(log);
            }
        }

        logs
    }

    /// Replaces the records of `keys` with the snapshot's, and removes those that it lacks. Sets
    /// the versions of `logs` back to the snapshot's, so `keys` must include their later records.
    pub fn revert(&mut self, keys: Vec<Key>, logs: BTreeSet<LogId>, snapshot: &Snapshot) {
        let mut restored = Vec::new();
        let mut deletions = Vec::new();
        for key in keys {
            if let Some(record) = snapshot.records.get(&key) {
                let record = (self.allocator)(record.clone());
                self.insert(record.clone());
                restored.push(record);
            } else if let Some(old) = self.records.remove(&key) {
                self.remove_from_log_index(&old);
                deletions.push((disk_record_key(&key), None));
            }
            self.outputs.push_back(Output::Changed(key));
        }

        for log in &logs {
            let number = snapshot.versions.get(log).copied().unwrap_or(0);
            self.versions.rewind(*log, number);
        }

        // Add the deletions to the commit's disk write, if it has one, so that both are atomic.
        let first_output_of_commit = self.outputs.len();
        self.commit(&restored, logs);
        match self.outputs.get_mut(first_output_of_commit) {
            Some(Output::Persist(writes)) => writes.append(&mut deletions),
            _ if deletions.is_empty() => {}
            _ => self.outputs.push_back(Output::Persist(deletions)),
        }
    }
}
