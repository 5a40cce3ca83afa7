//! Store checks.
//!
//! - S2: the version of a key on a node never decreases, and a node's version vector covers only
//!   writes that it has.
//! - S3: an acknowledged write is on the disks of a majority of the voters. At the end, every node
//!   has it or a later write.
//! - S4: a deleted record never reappears.
//! - S5: a disk never loses a durable write, and a restarted agent loads everything on its disk.
//! - S6: hybrid logical clock (HLC) timestamps are bounded.

use crate::invariants::Violation;
use crate::invariants::records::{
    VersionHistory, check_status_progress, check_timestamp_bound, covers, version_of,
};
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use crate::sim::requests::PendingRequest;
use peer_core::inspect::PersistedState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::task::TaskStatus;
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::voter_set::VoterSet;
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
    /// The latest release of each key.
    released: BTreeMap<Key, Stamp>,
}

impl Tombstones {
    fn insert(&mut self, key: Key, stamp: Stamp, is_rejected: bool) {
        let last = if is_rejected {
            self.rejected.entry((stamp.author, key)).or_insert(stamp)
        } else {
            self.accepted.entry(key).or_insert(stamp)
        };
        *last = stamp.max(*last);
    }

    /// Returns whether a release has ended the history that includes the version `old`, and `record`
    /// is that release or starts a new history.
    fn is_released(&self, old: Stamp, record: &Record) -> bool {
        let release = match self.released.get(&record.key) {
            Some(_) if record.is_release() => record.stamp,
            Some(latest) if record.is_initial_proposal() => *latest,
            _ => return false,
        };
        (old.term, old.hlc) <= (release.term, release.hlc)
    }

    /// Returns the latest deletion of `key` that `node` can have received.
    fn last(&self, key: &Key, node: NodeId) -> Option<Stamp> {
        let own = if self.rejected.is_empty() {
            None
        } else {
            self.rejected.get(&(node, key.clone()))
        };
        self.accepted.get(key).max(own).copied()
    }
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
    /// Every write by author and sequence number: its key, its stamp, and whether it is a node
    /// removal.
    written: BTreeMap<(NodeId, u64), (Key, Stamp, bool)>,
    /// The nodes that are or were workers.
    workers: BTreeSet<NodeId>,
    tombstones: Tombstones,
    /// The latest status that each task's node wrote, excluding writes lost in a crash.
    task_statuses: BTreeMap<TaskId, TaskStatus>,
    /// Writes that were acknowledged to an operator as committed.
    committed_writes: Vec<(Key, Hlc)>,
    /// Writes that need no order and were accepted as pending, each with the accepting node.
    pending_unordered: Vec<(NodeId, (Key, Hlc))>,
    /// The voter sets that leaders have used, each with the last time at which one did.
    leader_voters: Vec<(VoterSet, u64)>,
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
            committed_writes: Vec::new(),
            pending_unordered: Vec::new(),
            leader_voters: Vec::new(),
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

    /// Restarts the history of a worker that has discarded records which no full node has. S3 and S7
    /// still check that it has every acknowledged write in the end.
    pub fn on_records_discarded(&mut self, ctx: &mut Context, node: &Node) {
        let (n, Some(core)) = (node.index, &node.core) else {
            return;
        };
        ctx.coverage
            .hit("a worker discarded records that no full node has");
        if !node.is_worker() {
            ctx.report_violation("S2", || format!("the full node n{n} discarded records"));
        }
        self.on_process_end(n);
        self.is_discarding[n] = true;
        let store = core.inspect().store();
        self.written.retain(|(author, _), (key, stamp, _)| {
            *author != node.id
                || store
                    .record(key)
                    .is_some_and(|record| record.stamp >= *stamp)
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
        let may_collect = self.may_collect(ctx, nodes, n);
        let max_timestamp = max_timestamp(ctx, nodes, n);
        let (id, store) = (nodes[n].id, core.inspect().store());
        let history = &mut self.versions[n];
        let mut violation = None;
        let mut collected = 0;
        let records = &mut self.records[n];
        let mut before = std::mem::replace(records, Vec::with_capacity(store.len()))
            .into_iter()
            .peekable();
        for r in store.shared_records() {
            while before
                .next_if(|old| !Arc::ptr_eq(old, r) && old.key <= r.key)
                .is_some()
            {}
            if let Some(checked) = before.next_if(|old| Arc::ptr_eq(old, r)) {
                records.push(checked);
                continue;
            }
            records.push(r.clone());
            violation = history.observe_record(r, |old| self.tombstones.is_released(old, r));
            violation = violation.or_else(|| check_timestamp_bound(&r.key, r.stamp, max_timestamp));
            if violation.is_some() {
                break;
            }
        }
        let excess = history.len().saturating_sub(store.len());
        if excess > 0 && violation.is_none() {
            let tombstones = &self.tombstones;
            violation = history.check_missing_keys(
                |key| store.record(key).is_some(),
                |key| tombstones.last(key, id),
                may_collect,
            );
            collected = excess;
        }
        if collected > 0 {
            ctx.coverage.hit("a tombstone was collected");
        }
        ctx.report_for_node(n, violation);
        self.check_version_vector(ctx, nodes, n);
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
        let checked_up_to = &mut self.checked_vectors[n];
        let mut violation = None;
        let mut overridden = false;
        for (log, number) in core.inspect().store().version_vector() {
            let from = checked_up_to.insert(*log, *number).unwrap_or(0);
            if from >= *number {
                continue;
            }
            let claimed = (log.author, log.seq(from + 1))..=(log.author, log.seq(*number));
            for ((_, seq), (key, stamp, is_node_removal)) in self.written.range(claimed) {
                let stored = core.inspect().store().record(key).map(version_of);
                let removed = self.tombstones.last(key, nodes[n].id);
                let gone = match core.inspect().store().record(key) {
                    Some(record) => self.tombstones.is_released(*stamp, record),
                    None => removed.is_some_and(|t| t >= *stamp),
                };
                overridden |= stored
                    .is_some_and(|(_, stored)| stored.term > stamp.term && stored.hlc < stamp.hlc);
                // A worker does not relay the record that has superseded its own. That record
                // arrives with its author's log.
                let is_superseded = |((author, _), (other_key, other_stamp, _)): (
                    &(NodeId, u64),
                    &(Key, Stamp, bool),
                )| {
                    *author != log.author && other_key == key && other_stamp > stamp
                };
                let is_in_transit =
                    || self.workers.contains(&log.author) && self.written.iter().any(is_superseded);
                if !gone
                    && stored.is_none_or(|stored| stored < (*is_node_removal, *stamp))
                    && !is_in_transit()
                {
                    let stored = stored.map(|(_, stamp)| stamp);
                    violation = Some(format!(
                        "the version vector of n{n} covers {log:?} up to {number}, but n{n} has {stored:?} of {key:?} instead of {stamp:?} from write {seq}"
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

    /// Records a new write by a node, and checks P3 if it is a task status.
    pub fn record_write(&mut self, ctx: &mut Context, nodes: &Nodes, record: &Record) {
        let entry = (record.key.clone(), record.stamp, record.is_final());
        self.written
            .insert((record.stamp.author, record.seq), entry);
        if record.value.is_none() {
            let is_rejected = is_stamp_rejected(ctx, nodes, record.stamp);
            // A final tombstone deletes the versions of all terms.
            let term = if record.is_final() {
                Term {
                    round: u64::MAX,
                    ..Term::ZERO
                }
            } else {
                record.stamp.term
            };
            self.tombstones.insert(
                record.key.clone(),
                Stamp {
                    term,
                    ..record.stamp
                },
                is_rejected,
            );
        }
        if let Some(Value::Admission(admission)) = &record.value {
            self.workers
                .extend((admission.role == Role::Worker).then_some(admission.node));
        }
        if record.is_release() {
            let last = self
                .tombstones
                .released
                .entry(record.key.clone())
                .or_insert(record.stamp);
            *last = record.stamp.max(*last);
        }
        if let (Key::TaskStatus(task), None) = (&record.key, &record.value) {
            // The status was deleted. The task's node may publish it again, which starts a new
            // history.
            self.task_statuses.remove(task);
        }
        if let Some(Value::TaskStatus(status)) = &record.value {
            let before = self.task_statuses.insert(status.task, status.clone());
            let violation = before.and_then(|before| check_status_progress(&before, status));
            let was_restored = nodes
                .index_of(status.node)
                .is_some_and(|n| nodes[n].was_restored);
            if violation.is_some()
                && !(was_restored && ctx.is_exempt(Exemption::StatusAfterRestore))
            {
                ctx.report(violation);
            }
        }
    }

    /// Checks S5: no record on node `n`'s disk is older than at the previous check.
    ///
    /// Runs periodically, when the process ends, and when it starts. Checks only the keys written
    /// since the previous call, unless the disk's contents were replaced.
    pub fn check_disk(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize) {
        let may_collect = self.may_collect(ctx, nodes, n);
        let touched = nodes[n].disk.take_touched_keys();
        let (id, image) = (nodes[n].id, nodes[n].disk.image());
        let durable = &mut self.durable[n];
        if self.is_discarding[n] {
            self.is_discarding[n] = nodes[n].core.is_some();
            durable.clear();
        }
        let tombstones = &self.tombstones;
        let mut violation = None;
        match touched {
            None => {
                for r in image.records() {
                    violation = violation
                        .or(durable.observe_record(&r, |old| tombstones.is_released(old, &r)));
                }
                let is_present = |key: &Key| image.record(key).is_some();
                violation = violation.or_else(|| {
                    durable.check_missing_keys(
                        is_present,
                        |key| tombstones.last(key, id),
                        may_collect,
                    )
                });
            }
            Some(touched) => {
                for key in touched
                    .iter()
                    .filter_map(|key| peer_core::inspect::key_on_disk(key))
                {
                    let stored = image.record(&key);
                    if stored.is_none() && matches!(key, Key::Unknown(_)) {
                        ctx.coverage
                            .hit("the tombstone of an unknown record was collected");
                    }
                    let key_violation = match stored {
                        Some(r) => {
                            durable.observe_record(&r, |old| tombstones.is_released(old, &r))
                        }
                        None => {
                            durable.check_missing_key(&key, tombstones.last(&key, id), &may_collect)
                        }
                    };
                    violation = violation.or(key_violation);
                }
            }
        }
        ctx.report_for_node(
            n,
            violation.map(|Violation { message: text, .. }| {
                Violation::new("S5", format!("on disk: {text}"))
            }),
        );
    }

    /// Resets the task statuses of node `n` to those on its disk after its process ended. The node
    /// never sent a status that it had not persisted.
    pub fn forget_unpersisted_statuses(&mut self, nodes: &Nodes, n: usize) {
        let id = nodes[n].id;
        self.task_statuses.retain(|_, status| status.node != id);
        for record in nodes[n].disk.image().records() {
            if let Some(Value::TaskStatus(status)) =
                record.value.filter(|_| record.stamp.author == id)
            {
                self.task_statuses.insert(status.task, status);
            }
        }
    }

    /// Records the voter set of a node that holds the lease at the true time `now`.
    pub fn record_leader_voters(&mut self, now: u64, voter_set: &VoterSet) {
        match self
            .leader_voters
            .last_mut()
            .filter(|(last, _)| last.id == voter_set.id)
        {
            Some((_, used_at)) => *used_at = now,
            None => self.leader_voters.push((voter_set.clone(), now)),
        }
    }

    /// Checks S3 for a write that was acknowledged: a majority of the voters must have it on disk.
    /// The voter set may have changed while the request was waiting.
    pub fn check_committed_write(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        request: &PendingRequest,
        index: Hlc,
    ) {
        let (n, key) = (request.node, &request.key);
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        let used = self
            .leader_voters
            .iter()
            .filter(|(_, used_at)| *used_at >= request.sent_at)
            .map(|(set, _)| set);
        let voter_sets: Vec<&VoterSet> = used.chain([core.inspect().lease().voter_set()]).collect();
        // A disk that was destroyed or restored since the request may have had the write.
        let has_write = |voter: &&NodeId| {
            let Some(o) = nodes.index_of(**voter) else {
                return true;
            };
            let stored = nodes[o].disk.image().record(key);
            let is_restored = nodes[o].was_restored
                && (nodes[o].starts_from_snapshot || nodes[o].started_at >= request.sent_at);
            is_restored || covers(stored.as_ref().map(version_of), index)
        };
        if !voter_sets
            .iter()
            .any(|set| set.is_majority(set.voters.iter().filter(has_write)))
        {
            ctx.report_violation("S3", || {
                format!("n{n} acknowledged {key:?}, but no majority of the voters has it on disk")
            });
        }
        self.committed_writes.push((key.clone(), index));
    }

    /// Checks S3 for a write that needs no order, such as the removal of a node, that node `n`
    /// accepted without a quorum. It must be on that node's disk, from where it replicates later.
    pub fn check_pending_unordered(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        key: Key,
        index: Hlc,
    ) {
        let stored = nodes[n].disk.image().record(&key);
        if !covers(stored.as_ref().map(version_of), index) {
            ctx.report_violation("S3", || {
                format!("n{n} accepted {key:?} as pending, but it is not on its disk")
            });
        }
        self.pending_unordered.push((nodes[n].id, (key, index)));
    }

    /// Describes an acknowledged write for which a running node has neither that version nor a
    /// later one.
    pub fn find_lost_write(&self, nodes: &Nodes) -> Option<String> {
        for (n, core) in nodes.running_cores() {
            let pending = self
                .pending_unordered
                .iter()
                .filter(|(id, _)| nodes.is_intact(*id))
                .map(|(_, write)| write);
            for (key, index) in self.committed_writes.iter().chain(pending) {
                let stored = core.inspect().store().record(key);
                let removed = self.tombstones.last(key, nodes[n].id);
                let gone = stored.is_none() && removed.is_some_and(|t| t.hlc >= *index);
                if !gone && !covers(stored.map(version_of), *index) {
                    let stored_hlc = stored.map(|r| r.stamp.hlc);
                    return Some(format!(
                        "n{n} has {stored_hlc:?} of {key:?}, but {index:?} was acknowledged"
                    ));
                }
            }
        }
        None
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
    let is_clock_ahead = |n: usize| nodes[n].writes_rejected;
    let others = (0..nodes.len())
        .filter(|n| !is_clock_ahead(*n))
        .map(|n| nodes[n].clock.latest_wall(ctx.now).0);
    let half_max_drift = MAX_CLOCK_DRIFT.as_millis() as u64 / 2;
    nodes.index_of(stamp.author).is_some_and(is_clock_ahead)
        && others
            .max()
            .is_some_and(|latest| stamp.hlc.wall().0 > latest + half_max_drift)
}

/// Checks S5 after a start: the core has loaded every record on its disk.
pub fn check_loaded_records(ctx: &mut Context, nodes: &Nodes, n: usize) {
    let Some(core) = nodes[n].core.as_ref() else {
        return;
    };
    let missing = nodes[n].disk.image().records().find(|r| {
        let stored = core.inspect().store().record(&r.key).map(version_of);
        stored.is_none_or(|stored| stored < version_of(r))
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
