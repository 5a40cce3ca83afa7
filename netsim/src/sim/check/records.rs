//! Store checks.
//!
//! - S2: the version of a key on a node never decreases, and a node's version vector covers only
//!   writes that it has.
//! - S3: an acknowledged write is on the disks of a majority of the voters. At the end, every node
//!   has it or a later write.
//! - S4: a deleted record never reappears.
//! - S5: a disk never loses a durable write, and a restarted agent loads everything on its disk.
//! - S6: hybrid logical clock (HLC) timestamps are bounded.

use super::World;
use crate::invariants::Violation;
use crate::invariants::records::{check_status_progress, check_timestamp_bound, covers, version};
use peer_core::inspect::PersistedState;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::record::{Hlc, Key, Record, Stamp, Value};
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Upper bound on how far the HLC advances in one run without the wall clock. It adds one tick per
/// write and 16 ms per restart.
const MAX_HLC_INCREMENT: Duration = Duration::from_secs(60);

impl World {
    /// Checks S2, S4 and S6 for the records in node `n`'s memory.
    pub(super) fn check_versions(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        if self.check.checked_changes[n] == Some(core.change_count()) {
            return;
        }
        self.check.checked_changes[n] = Some(core.change_count());
        let may_collect = self.may_collect(n);
        let max_timestamp = self.max_timestamp(n);
        let (id, core) = (self.nodes[n].id, core.inspect().store());
        let history = &mut self.check.versions[n];
        let mut violation = None;
        let mut collected = 0;
        let records = &mut self.check.records[n];
        let mut before = std::mem::replace(records, Vec::with_capacity(core.len())).into_iter().peekable();
        for r in core.shared_records() {
            while before.next_if(|old| !Arc::ptr_eq(old, r) && old.key <= r.key).is_some() {}
            if let Some(checked) = before.next_if(|old| Arc::ptr_eq(old, r)) {
                records.push(checked);
                continue;
            }
            records.push(r.clone());
            violation = history.observe(&r.key, version(r.value.as_ref(), r.stamp), r.value.is_none());
            violation = violation.or_else(|| check_timestamp_bound(&r.key, r.stamp, max_timestamp));
            if violation.is_some() {
                break;
            }
        }
        let excess = history.len().saturating_sub(core.len());
        if excess > 0 && violation.is_none() {
            let tombstones = &self.check.tombstones;
            violation = history.check_missing_keys(
                |key| core.record(key).is_some(),
                |key| tombstones.last(key, id),
                may_collect,
            );
            collected = excess;
        }
        if collected > 0 {
            self.coverage.hit("a tombstone was collected");
        }
        self.report_for_node(n, violation);
        self.check_version_vector(n);
    }

    /// Returns a predicate that tests whether a tombstone is old enough to collect, by the highest
    /// time that node `n`'s clock has shown.
    fn may_collect(&self, n: usize) -> impl Fn(Stamp) -> bool + use<> {
        let now = self.nodes[n].clock.latest_wall(self.now);
        let retention = self.timing().tombstone_retention;
        move |stamp| now.since(stamp.hlc.wall()) >= retention
    }

    /// Returns the latest timestamp that node `n` may store: the most it may accept from a peer,
    /// plus its own HLC increments.
    fn max_timestamp(&self, n: usize) -> WallTime {
        let latest = self.nodes[n].clock.latest_wall(self.now).0;
        WallTime(latest + (MAX_CLOCK_DRIFT + MAX_HLC_INCREMENT).as_millis() as u64)
    }

    /// Checks S2: node `n` has every write that its version vector covers, or a later version of
    /// the same key.
    fn check_version_vector(&mut self, n: usize) {
        if self.nodes[n].was_restored {
            return;
        }
        // Skip authors whose disk was rolled back. They may reuse a sequence number for a different
        // write.
        let rolled_back: BTreeSet<NodeId> =
            self.nodes.iter().filter(|node| node.was_restored).map(|node| node.id).collect();
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let checked_up_to = &mut self.check.checked_digests[n];
        let mut violation = None;
        let mut overruled = false;
        for (log, number) in core.inspect().store().version_vector() {
            let from = checked_up_to.insert(*log, *number).unwrap_or(0);
            if from >= *number || rolled_back.contains(&log.author) {
                continue;
            }
            let claimed = (log.author, log.seq(from + 1))..=(log.author, log.seq(*number));
            for ((_, seq), (key, stamp, is_final)) in self.check.written.range(claimed) {
                let stored = core.inspect().store().record(key).map(|r| version(r.value.as_ref(), r.stamp));
                let removed = self.check.tombstones.last(key, self.nodes[n].id);
                let gone = stored.is_none() && removed.is_some_and(|t| t >= *stamp);
                overruled |= stored.is_some_and(|(_, stored)| stored.term > stamp.term && stored.hlc < stamp.hlc);
                if !gone && stored.is_none_or(|stored| stored < (*is_final, *stamp)) {
                    let stored = stored.map(|(_, stamp)| stamp);
                    violation = Some(format!(
                        "the version vector of n{n} covers {log:?} up to {number}, but n{n} has {stored:?} of {key:?} instead of {stamp:?} from write {seq}"
                    ));
                }
            }
        }
        if overruled {
            self.coverage.hit("a write from a later term overrode a newer write from an earlier term");
        }
        if let Some(text) = violation {
            self.report_violation("S2", || text);
        }
    }

    /// Returns whether the other nodes reject this stamp because its author's clock was days ahead.
    /// If the author wrote nothing during the jump, its stamps are valid again once its clock is
    /// corrected.
    fn is_stamp_rejected(&self, stamp: Stamp) -> bool {
        let is_clock_ahead = |n: usize| self.nodes[n].writes_rejected;
        let others =
            (0..self.nodes.len()).filter(|n| !is_clock_ahead(*n)).map(|n| self.nodes[n].clock.latest_wall(self.now).0);
        let half_max_drift = MAX_CLOCK_DRIFT.as_millis() as u64 / 2;
        self.index_of(stamp.author).is_some_and(is_clock_ahead)
            && others.max().is_some_and(|latest| stamp.hlc.wall().0 > latest + half_max_drift)
    }

    /// Records a new write by a node, and checks P3 if it is a task status.
    pub(super) fn record_write(&mut self, record: &Record) {
        let is_final = version(record.value.as_ref(), record.stamp).0;
        let entry = (record.key.clone(), record.stamp, is_final);
        self.check.written.insert((record.stamp.author, record.seq), entry);
        if record.value.is_none() {
            let is_rejected = self.is_stamp_rejected(record.stamp);
            self.check.tombstones.insert(record.key.clone(), record.stamp, is_rejected);
        }
        if let (Key::TaskStatus(task), None) = (&record.key, &record.value) {
            // The status was deleted. The task's node may publish it again, which starts a new
            // history.
            self.check.task_statuses.remove(task);
        }
        if let Some(Value::TaskStatus(status)) = &record.value {
            let before = self.check.task_statuses.insert(status.task, status.clone());
            let before =
                before.filter(|before| !self.index_of(before.node).is_some_and(|n| self.nodes[n].was_restored));
            let violation = before.and_then(|before| check_status_progress(&before, status));
            self.report(violation);
        }
    }

    /// Checks S5: no record on node `n`'s disk is older than at the previous check.
    ///
    /// Runs periodically, when the process ends, and when it starts. Checks only the keys written
    /// since the previous call, unless the disk's contents were replaced.
    pub(in crate::sim) fn check_disk(&mut self, n: usize) {
        if self.metrics.is_some() {
            return;
        }
        let may_collect = self.may_collect(n);
        let touched = self.nodes[n].disk.take_touched_keys();
        let (id, image) = (self.nodes[n].id, self.nodes[n].disk.image());
        let durable = &mut self.check.durable[n];
        let tombstones = &self.check.tombstones;
        let mut violation = None;
        match touched {
            None => {
                for r in image.records() {
                    violation =
                        violation.or(durable.observe(&r.key, version(r.value.as_ref(), r.stamp), r.value.is_none()));
                }
                let is_present = |key: &Key| image.record(key).is_some();
                violation = violation
                    .or_else(|| durable.check_missing_keys(is_present, |key| tombstones.last(key, id), may_collect));
            }
            Some(touched) => {
                for key in touched.iter().filter_map(|key| peer_core::inspect::key_on_disk(key)) {
                    let key_violation = match image.record(&key) {
                        Some(r) => durable.observe(&key, version(r.value.as_ref(), r.stamp), r.value.is_none()),
                        None => durable.check_missing_key(&key, tombstones.last(&key, id), &may_collect),
                    };
                    violation = violation.or(key_violation);
                }
            }
        }
        self.report_for_node(
            n,
            violation.map(|Violation { message: text, .. }| Violation::new("S5", format!("on disk: {text}"))),
        );
    }

    /// Resets the task statuses of node `n` to those on its disk after its process ended. The node
    /// never sent a status that it had not persisted.
    pub(in crate::sim) fn forget_unpersisted_statuses(&mut self, n: usize) {
        let id = self.nodes[n].id;
        self.check.task_statuses.retain(|_, status| status.node != id);
        for record in self.nodes[n].disk.image().records() {
            if let Some(Value::TaskStatus(status)) = record.value.filter(|_| record.stamp.author == id) {
                self.check.task_statuses.insert(status.task, status);
            }
        }
    }

    /// Checks S5 after a start: the core has loaded every record on its disk.
    pub(in crate::sim) fn check_loaded_records(&mut self, n: usize) {
        self.check_disk(n);
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let missing = self.nodes[n].disk.image().records().find(|r| {
            let stored =
                core.inspect().store().record(&r.key).map(|stored| version(stored.value.as_ref(), stored.stamp));
            stored.is_none_or(|stored| stored < version(r.value.as_ref(), r.stamp))
        });
        if let Some(record) = missing {
            self.report_violation("S5", || format!("n{n} started without {:?}, which is on its disk", record.key));
        }
    }

    /// Checks S3 for a write that node `n` acknowledged: a majority of the voters must have it on
    /// disk.
    pub(in crate::sim) fn check_committed_write(&mut self, n: usize, key: Key, index: Hlc) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let voter_set = core.inspect().voter_set();
        let has_write = |voter: &NodeId| {
            let Some(o) = self.index_of(*voter) else { return true };
            let stored = self.nodes[o].disk.image().record(&key);
            self.nodes[o].was_restored || covers(stored.map(|r| version(r.value.as_ref(), r.stamp)), index)
        };
        let voters_with_write: Vec<_> = voter_set.voters.iter().copied().filter(has_write).collect();
        // A sole voter commits writes on its own. If its clock was days ahead, the other nodes
        // reject those writes and the machine is replaced, so the writes are lost.
        let is_rejected = |voter: &NodeId| self.index_of(*voter).is_none_or(|o| self.nodes[o].writes_rejected);
        let is_lost = voter_set.voters.iter().all(is_rejected);
        if !voter_set.is_majority(&voters_with_write) {
            let (stored_count, voter_count) = (voters_with_write.len(), voter_set.voters.len());
            self.report_violation("S3", || {
                format!("n{n} acknowledged {key:?}, but only {stored_count} of {voter_count} voters have it on disk")
            });
        }
        if !is_lost {
            self.check.committed_writes.push((key, index));
        }
    }

    /// Checks S3 for a write accepted without a quorum. It must be on the accepting node's disk,
    /// from where it replicates later.
    pub(in crate::sim) fn check_pending_write(&mut self, n: usize, key: Key, index: Hlc) {
        let stored = self.nodes[n].disk.image().record(&key);
        if !covers(stored.map(|r| version(r.value.as_ref(), r.stamp)), index) {
            self.report_violation("S3", || format!("n{n} accepted {key:?} as pending, but it is not on its disk"));
        }
        self.check.pending_writes.push((self.nodes[n].id, (key, index)));
    }

    /// Returns the pending writes that must survive: the accepting node is running, has its
    /// original disk, and its writes are not rejected.
    fn surviving_pending_writes(&self) -> impl Iterator<Item = &(Key, Hlc)> {
        let is_intact = |id: &NodeId| {
            let node = self.index_of(*id).map(|n| &self.nodes[n]).filter(|node| node.id == *id);
            node.is_some_and(|node| node.core.is_some() && !node.gone && !node.was_restored && !node.writes_rejected)
        };
        self.check.pending_writes.iter().filter(move |(id, _)| is_intact(id)).map(|(_, write)| write)
    }

    /// Describes an acknowledged write for which a running node has neither that version nor a
    /// later one.
    pub(super) fn find_lost_write(&self) -> Option<String> {
        for (n, core) in self.running_cores() {
            for (key, index) in self.check.committed_writes.iter().chain(self.surviving_pending_writes()) {
                let stored = core.inspect().store().record(key);
                let removed = self.check.tombstones.last(key, self.nodes[n].id);
                let gone = stored.is_none() && removed.is_some_and(|t| t.hlc >= *index);
                if !gone && !covers(stored.map(|r| version(r.value.as_ref(), r.stamp)), *index) {
                    let stored_hlc = stored.map(|r| r.stamp.hlc);
                    return Some(format!("n{n} has {stored_hlc:?} of {key:?}, but {index:?} was acknowledged"));
                }
            }
        }
        None
    }
}
