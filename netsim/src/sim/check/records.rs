//! Checks of the merged records. `log` checks the ordered ones.
//!
//! - S2: the version of a key on a node never decreases, and a node's version vector covers only
//!   writes that it has.
//! - S4: a deleted record never reappears.
//! - S5: a disk never loses a durable write, and a restarted agent loads everything on its disk.
//! - S6: hybrid logical clock (HLC) timestamps are bounded.

use crate::invariants::Violation;
use crate::invariants::records::{VersionHistory, check_status_progress, check_timestamp_bound};
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_core::inspect::{PersistedState, key_on_disk};
use peer_core::io::DiscardReason;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::{MAX_CLOCK_DRIFT, TOMBSTONE_RETENTION};
use peer_model::record::{Key, Record, Stamp, Value};
use peer_model::tasks::TaskStatus;
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::wire::message::VersionVector;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Upper bound on how far the HLC can get ahead of the wall clock in one run. The HLC adds one tick
/// per write and 16 ms per restart.
const MAX_HLC_INCREMENT: Duration = Duration::from_secs(60);

/// The stamp of the latest deletion of each key.
#[derive(Debug, Default)]
struct Tombstones {
    accepted: BTreeMap<Key, Stamp>,
    /// Deletions that the other nodes reject because the author's clock was far ahead. Only the
    /// author has them.
    rejected: BTreeMap<(NodeId, Key), Stamp>,
}

impl Tombstones {
    /// Records a deletion. `is_rejected` is true if the other nodes reject its stamp.
    fn insert(&mut self, record: &Record, is_rejected: bool) {
        let stamp = record.stamp;
        let key = record.key.clone();
        let last = if is_rejected {
            self.rejected.entry((stamp.author, key)).or_insert(stamp)
        } else {
            self.accepted.entry(key).or_insert(stamp)
        };
        *last = stamp.max(*last);
    }

    /// Returns the latest deletion of `key` that `node` can have received.
    fn last(&self, key: &Key, node: NodeId) -> Option<Stamp> {
        // Avoid cloning the key in the common case.
        let own = if self.rejected.is_empty() {
            None
        } else {
            self.rejected.get(&(node, key.clone()))
        };
        self.accepted.get(key).max(own).copied()
    }
}

/// One write of a node.
#[derive(Debug)]
struct Write {
    key: Key,
    stamp: Stamp,
}

/// The history of all writes, and of each node's records. Per-node vectors are indexed by node.
#[derive(Debug)]
pub struct RecordChecker {
    tombstone_retention: Duration,
    /// The latest version of each key in each node's memory, during its current generation.
    versions: Vec<VersionHistory>,
    /// The latest version of each key on each node's disk.
    durable: Vec<VersionHistory>,
    /// Whether each node's current process has discarded records, which then leave its disk too.
    is_discarding: Vec<bool>,
    /// The value of each core's change counter when its records were last checked.
    checked_changes: Vec<Option<u64>>,
    /// Each node's records at that check, sorted by key.
    records: Vec<Vec<Arc<Record>>>,
    /// Each node's version vector when it was last checked.
    checked_vectors: Vec<VersionVector>,
    /// Every write by author and sequence number.
    written: BTreeMap<(NodeId, u64), Write>,
    /// The nodes that are or were workers.
    workers: BTreeSet<NodeId>,
    tombstones: Tombstones,
    /// The latest status that each task's node wrote, excluding writes lost in a crash.
    task_statuses: BTreeMap<TaskId, TaskStatus>,
}

impl RecordChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize, tombstone_retention: Duration) -> Self {
        Self {
            tombstone_retention,
            versions: (0..nodes).map(|_| VersionHistory::default()).collect(),
            durable: (0..nodes).map(|_| VersionHistory::default()).collect(),
            is_discarding: vec![false; nodes],
            checked_changes: vec![None; nodes],
            records: vec![Vec::new(); nodes],
            checked_vectors: vec![VersionVector::new(); nodes],
            written: BTreeMap::new(),
            workers: BTreeSet::new(),
            tombstones: Tombstones::default(),
            task_statuses: BTreeMap::new(),
        }
    }

    /// Forgets the in-memory history of node `n`, whose process is about to end.
    pub fn on_process_end(&mut self, n: usize) {
        self.versions[n].clear();
        self.checked_vectors[n].clear();
        self.checked_changes[n] = None;
        self.records[n].clear();
    }

    /// Forgets the history of node `n`'s disk, which was restored from a snapshot or emptied.
    pub fn on_disk_lost(&mut self, n: usize) {
        self.durable[n].clear();
    }

    /// Checks that a node was allowed to discard records, and restarts its history.
    pub fn on_records_discarded(&mut self, ctx: &mut Context, node: &Node, reason: DiscardReason) {
        let Some(core) = &node.core else {
            return;
        };

        let is_allowed = match reason {
            DiscardReason::NotReplicated => {
                ctx.coverage
                    .hit("a worker discarded records that no full node has");
                node.is_worker()
            }
            DiscardReason::OutdatedDisk => {
                ctx.coverage.hit("a node replaced its outdated records");
                node.clock.wall_span(ctx.now) > TOMBSTONE_RETENTION
            }
        };

        let n = node.index;
        if !is_allowed {
            ctx.report_violation("S2", || {
                format!("n{n} wrongly discarded records: {reason:?}")
            });
        }

        self.on_process_end(n);
        self.is_discarding[n] = true;

        // Forget the node's own writes that it no longer has.
        let store = core.inspect().store();
        self.written.retain(|(author, _), write| {
            let is_kept = || {
                store
                    .record(&write.key)
                    .is_some_and(|record| record.stamp >= write.stamp)
            };
            *author != node.id || is_kept()
        });
        self.task_statuses
            .retain(|task, status| status.node != node.id || store.status(*task) == Some(&*status));
    }

    /// Returns whether `node` can have received a deletion of `key`.
    pub fn was_deleted(&self, key: &Key, node: NodeId) -> bool {
        self.tombstones.last(key, node).is_some()
    }

    /// Checks S2, S4 and S6 for the records in node `n`'s memory.
    pub fn check_versions(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        if self.checked_changes[n] == Some(core.change_count()) {
            return;
        }
        self.checked_changes[n] = Some(core.change_count());

        let mut violation = self.check_changed_records(n, core, max_timestamp(ctx, nodes, n));

        // The history has more keys than the store only if records have disappeared.
        let store = core.inspect().store();
        if violation.is_none() && self.versions[n].len() > self.records[n].len() {
            ctx.coverage.hit("a tombstone was collected");
            let may_collect = self.may_collect(ctx, nodes, n);
            violation = self.versions[n].check_missing_keys(
                |key| store.record(key).is_some(),
                |key| self.tombstones.last(key, nodes[n].id),
                may_collect,
            );
        }
        ctx.report_for_node(n, violation);

        self.check_version_vector(ctx, nodes, n);
    }

    /// Checks the records of node `n` that have changed since the previous call.
    ///
    /// The previous and the current records are both sorted by key, so one pass over the two lists
    /// finds the unchanged ones. They are the same allocation.
    fn check_changed_records(
        &mut self,
        n: usize,
        core: &Core,
        max_timestamp: WallTime,
    ) -> Option<Violation> {
        let store = core.inspect().store();
        let checked = &mut self.records[n];
        let previous = std::mem::replace(checked, Vec::with_capacity(store.len()));
        let mut previous = previous.into_iter().peekable();

        for record in store
            .shared_records()
            .filter(|record| !record.key.is_ordered())
        {
            // Skip the previous records that were replaced or removed.
            while previous
                .peek()
                .is_some_and(|old| !Arc::ptr_eq(old, record) && old.key <= record.key)
            {
                previous.next();
            }
            if let Some(unchanged) = previous.next_if(|old| Arc::ptr_eq(old, record)) {
                checked.push(unchanged);
                continue;
            }

            checked.push(record.clone());
            let violation = self.versions[n]
                .observe_record(record)
                .or_else(|| check_timestamp_bound(&record.key, record.stamp, max_timestamp));
            if violation.is_some() {
                return violation;
            }
        }

        None
    }

    /// Returns a predicate that tests whether a tombstone is old enough to collect, by the highest
    /// time that node `n`'s clock has shown.
    fn may_collect(
        &self,
        ctx: &Context,
        nodes: &Nodes,
        n: usize,
    ) -> impl Fn(Stamp) -> bool + use<> {
        let now = nodes[n].clock.latest_wall(ctx.now);
        let retention = self.tombstone_retention;
        move |stamp| now.since(stamp.hlc.wall()) >= retention
    }

    /// Checks S2: node `n` has every write that its version vector covers, or a later version of
    /// the same key.
    fn check_version_vector(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };

        let store = core.inspect().store();
        let mut violation = None;
        let mut overridden = false;
        for (log, number) in store.version_vector() {
            // Check only the writes that the vector has come to cover since the previous call.
            let checked_up_to = self.checked_vectors[n].insert(*log, *number).unwrap_or(0);
            if checked_up_to >= *number {
                continue;
            }

            let first = (log.author, log.seq(checked_up_to + 1));
            let last = (log.author, log.seq(*number));
            for ((_, seq), write) in self.written.range(first..=last) {
                let Write { key, stamp, .. } = write;
                let record = store.record(key);
                let stored = record.map(|record| record.stamp);
                overridden |=
                    stored.is_some_and(|stored| stored.term > stamp.term && stored.hlc < stamp.hlc);

                if !self.accounts_for(record, write, nodes[n].id)
                    && !self.is_successor_in_transit(log.author, write)
                {
                    violation = Some(format!(
                        "the version vector of n{n} covers {log:?} up to {number}, \
                         but n{n} has {stored:?} of {key:?} instead of {stamp:?} from write {seq}"
                    ));
                }
            }
        }

        if overridden {
            ctx.coverage
                .hit("a write from a later term overrode a newer write from an earlier term");
        }
        if let Some(text) = violation {
            ctx.report_violation("S2", || text);
        }
    }

    /// Returns whether `stored`, which is the record of `node` for the key of `write`, is that
    /// write or can have followed it.
    fn accounts_for(&self, stored: Option<&Record>, write: &Write, node: NodeId) -> bool {
        let Some(record) = stored else {
            // The key was deleted later, and its tombstone was collected.
            let deletion = self.tombstones.last(&write.key, node);
            return deletion.is_some_and(|deletion| deletion >= write.stamp);
        };

        record.stamp >= write.stamp
    }

    /// Returns whether `author` is a worker, and another node has superseded its write. A worker
    /// does not relay the record that has superseded its own. That record arrives with its author's
    /// log.
    fn is_successor_in_transit(&self, author: NodeId, write: &Write) -> bool {
        if !self.workers.contains(&author) {
            return false;
        }

        self.written.iter().any(|((other_author, _), other)| {
            *other_author != author && other.key == write.key && other.stamp > write.stamp
        })
    }

    /// Records a change of a committed entry.
    pub fn record_committed(&mut self, record: &Record) {
        if let Some(Value::Admission(admission)) = &record.value
            && admission.role == Role::Worker
        {
            self.workers.insert(admission.node);
        }
    }

    /// Records a new write by a node, and checks P3 if it is a task status.
    pub fn record_write(&mut self, ctx: &mut Context, nodes: &Nodes, record: &Record) {
        let write = Write {
            key: record.key.clone(),
            stamp: record.stamp,
        };
        self.written
            .insert((record.stamp.author, record.seq), write);

        if record.value.is_none() {
            let is_rejected = is_stamp_rejected(ctx, nodes, record.stamp);
            self.tombstones.insert(record, is_rejected);
        }

        match (&record.key, &record.value) {
            (_, Some(Value::TaskStatus(status))) => self.check_status(ctx, nodes, status),
            // The status was deleted. The task's node may publish it again, which starts a new
            // history.
            (Key::TaskStatus(task), None) => {
                self.task_statuses.remove(task);
            }
            _ => {}
        }
    }

    /// Checks P3: a task's new status is not behind its previous one.
    fn check_status(&mut self, ctx: &mut Context, nodes: &Nodes, status: &TaskStatus) {
        let before = self.task_statuses.insert(status.task, status.clone());
        let violation = before.and_then(|before| check_status_progress(&before, status));
        if violation.is_none() {
            return;
        }

        let was_restored = nodes
            .index_of(status.node)
            .is_some_and(|n| nodes[n].was_restored);
        if was_restored && ctx.is_exempt(Exemption::StatusAfterRestore) {
            return;
        }

        ctx.report(violation);
    }

    /// Checks S5: no record on node `n`'s disk is older than at the previous check.
    ///
    /// Runs periodically, when the process ends, and when it starts. Checks only the keys written
    /// since the previous call, unless the disk's contents were replaced.
    pub fn check_disk(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize) {
        // Discarded records may leave the disk at any time until the process has ended.
        if self.is_discarding[n] {
            self.is_discarding[n] = nodes[n].core.is_some();
            self.durable[n].clear();
        }

        let violation = match nodes[n].disk.take_touched_keys() {
            None => self.check_whole_disk(ctx, nodes, n),
            Some(touched) => {
                let mut first_violation = None;
                let keys = touched.iter().filter_map(|entry| key_on_disk(entry));
                for key in keys.filter(|key| !key.is_ordered()) {
                    let violation = self.check_key_on_disk(ctx, nodes, n, &key);
                    first_violation = first_violation.or(violation);
                }
                first_violation
            }
        };

        if let Some(Violation { message, .. }) = violation {
            ctx.report_violation("S5", || format!("n{n}: on disk: {message}"));
        }
    }

    fn check_whole_disk(&mut self, ctx: &Context, nodes: &Nodes, n: usize) -> Option<Violation> {
        let may_collect = self.may_collect(ctx, nodes, n);
        let image = nodes[n].disk.image();
        let durable = &mut self.durable[n];

        let mut first_violation = None;
        for record in image.records().filter(|record| !record.key.is_ordered()) {
            let violation = durable.observe_record(&record);
            first_violation = first_violation.or(violation);
        }
        if first_violation.is_some() {
            return first_violation;
        }

        durable.check_missing_keys(
            |key| image.record(key).is_some(),
            |key| self.tombstones.last(key, nodes[n].id),
            may_collect,
        )
    }

    fn check_key_on_disk(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        key: &Key,
    ) -> Option<Violation> {
        if let Some(record) = nodes[n].disk.image().record(key) {
            return self.durable[n].observe_record(&record);
        }

        if matches!(key, Key::Unknown(_)) {
            ctx.coverage
                .hit("the tombstone of an unknown record was collected");
        }

        let may_collect = self.may_collect(ctx, nodes, n);
        let deletion = self.tombstones.last(key, nodes[n].id);
        self.durable[n].check_missing_key(key, deletion, &may_collect)
    }

    /// Resets the task statuses of node `n` to those on its disk after its process ended. The node
    /// never sent a status that it had not persisted.
    pub fn forget_unpersisted_statuses(&mut self, nodes: &Nodes, n: usize) {
        let id = nodes[n].id;
        self.task_statuses.retain(|_, status| status.node != id);

        for record in nodes[n].disk.image().records() {
            if record.stamp.author == id
                && let Some(Value::TaskStatus(status)) = record.value
            {
                self.task_statuses.insert(status.task, status);
            }
        }
    }
}

/// Returns the latest timestamp that node `n` may store: the most it may accept from a peer,
/// plus its own HLC increments.
fn max_timestamp(ctx: &Context, nodes: &Nodes, n: usize) -> WallTime {
    let latest = nodes[n].clock.latest_wall(ctx.now).0;
    WallTime(latest + (MAX_CLOCK_DRIFT + MAX_HLC_INCREMENT).as_millis() as u64)
}

/// Returns whether the other nodes reject this stamp because its author's clock was days ahead.
/// If the author wrote nothing during the jump, its stamps are valid again once its clock is
/// corrected.
fn is_stamp_rejected(ctx: &Context, nodes: &Nodes, stamp: Stamp) -> bool {
    let author = nodes.index_of(stamp.author);
    if !author.is_some_and(|n| nodes[n].writes_rejected) {
        return false;
    }

    let latest_correct_time = nodes
        .iter()
        .filter(|node| !node.writes_rejected)
        .map(|node| node.clock.latest_wall(ctx.now).0)
        .max();
    let half_max_drift = MAX_CLOCK_DRIFT.as_millis() as u64 / 2;
    latest_correct_time.is_some_and(|latest| stamp.hlc.wall().0 > latest + half_max_drift)
}

/// Checks S5 after a start: the core has loaded every record on its disk.
pub fn check_loaded_records(ctx: &mut Context, nodes: &Nodes, n: usize) {
    let Some(core) = nodes[n].core.as_ref() else {
        return;
    };

    let missing = nodes[n].disk.image().records().find(|on_disk| {
        let loaded = core.inspect().store().record(&on_disk.key);
        loaded.is_none_or(|loaded| loaded.stamp < on_disk.stamp)
    });

    if let Some(record) = missing {
        ctx.report_violation("S5", || {
            format!(
                "n{n} started without {:?}, which is on its disk",
                record.key
            )
        });
    }
}
