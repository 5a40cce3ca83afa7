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
use crate::invariants::Breach;
use crate::invariants::records::{covers, goes_back, runs_ahead, version};
use peer_core::Core;
use peer_core::inspect::OnDisk;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::record::{Hlc, Key, Record, Stamp, Value};
use peer_model::time::Wall;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Upper bound on how far the HLC advances in one run without the wall clock. It adds one tick per
/// write and 16 ms per restart.
const COUNTED: Duration = Duration::from_secs(60);

impl World {
    /// Checks S2, S4 and S6 for the records in node `n`'s memory.
    pub(super) fn check_versions(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        if self.check.looked[n] == Some(core.changes()) {
            return;
        }
        self.check.looked[n] = Some(core.changes());
        let may_go = self.may_collect(n);
        let furthest = self.furthest(n);
        let (id, core) = (self.nodes[n].id, core.store());
        let seen = &mut self.check.versions[n];
        let mut wrong = None;
        let mut collected = 0;
        let records = &mut self.check.records[n];
        let mut before = std::mem::replace(records, Vec::with_capacity(core.len())).into_iter().peekable();
        for r in core.shared_records() {
            while before.next_if(|old| !Arc::ptr_eq(old, r) && old.key <= r.key).is_some() {}
            if let Some(judged) = before.next_if(|old| Arc::ptr_eq(old, r)) {
                records.push(judged);
                continue;
            }
            records.push(r.clone());
            wrong = seen.see(&r.key, version(r.value.as_ref(), r.stamp), r.value.is_none());
            wrong = wrong.or_else(|| runs_ahead(&r.key, r.stamp, furthest));
            if wrong.is_some() {
                break;
            }
        }
        let excess = seen.len().saturating_sub(core.len());
        if excess > 0 && wrong.is_none() {
            let tombstones = &self.check.tombstones;
            wrong = seen.lost(|key| core.record(key).is_some(), |key| tombstones.last(key, id), may_go);
            collected = excess;
        }
        if collected > 0 {
            self.probes.hit("a tombstone was collected");
        }
        self.judge_of(n, wrong);
        self.check_claims(n);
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
    fn furthest(&self, n: usize) -> Wall {
        let latest = self.nodes[n].clock.latest_wall(self.now).0;
        Wall(latest + (MAX_CLOCK_DRIFT + COUNTED).as_millis() as u64)
    }

    /// Checks S2: node `n` has every write that its version vector covers, or a later version of
    /// the same key.
    fn check_claims(&mut self, n: usize) {
        if self.nodes[n].lost_disk {
            return;
        }
        // Skip authors whose disk was rolled back. They may reuse a sequence number for a different
        // write.
        let forgot: BTreeSet<NodeId> = self.nodes.iter().filter(|node| node.lost_disk).map(|node| node.id).collect();
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let upto = &mut self.check.claims[n];
        let mut wrong = None;
        let mut overruled = false;
        for (log, number) in core.store().digest() {
            let from = upto.insert(*log, *number).unwrap_or(0);
            if from >= *number || forgot.contains(&log.author) {
                continue;
            }
            let claimed = (log.author, log.seq(from + 1))..=(log.author, log.seq(*number));
            for ((_, seq), (key, stamp, lasting)) in self.check.written.range(claimed) {
                let held = core.store().record(key).map(|r| version(r.value.as_ref(), r.stamp));
                let removed = self.check.tombstones.last(key, self.nodes[n].id);
                let gone = held.is_none() && removed.is_some_and(|t| t >= *stamp);
                overruled |= held.is_some_and(|(_, held)| held.term > stamp.term && held.hlc < stamp.hlc);
                if !gone && held.is_none_or(|held| held < (*lasting, *stamp)) {
                    let held = held.map(|(_, stamp)| stamp);
                    wrong = Some(format!(
                        "the version vector of n{n} covers {log:?} up to {number}, but n{n} has {held:?} of {key:?} instead of {stamp:?} from write {seq}"
                    ));
                }
            }
        }
        if overruled {
            self.probes.hit("a write from a later term overrode a newer write from an earlier term");
        }
        if let Some(text) = wrong {
            self.violate("S2", || text);
        }
    }

    /// Returns whether the other nodes reject this stamp because its author's clock was days ahead.
    /// If the author wrote nothing during the jump, its stamps are valid again once its clock is
    /// corrected.
    fn is_refused(&self, stamp: Stamp) -> bool {
        let is_off = |n: usize| self.nodes[n].is_refused;
        let others = (0..self.nodes.len()).filter(|n| !is_off(*n)).map(|n| self.nodes[n].clock.latest_wall(self.now).0);
        let half = MAX_CLOCK_DRIFT.as_millis() as u64 / 2;
        self.index_of(stamp.author).is_some_and(is_off)
            && others.max().is_some_and(|latest| stamp.hlc.wall().0 > latest + half)
    }

    /// Records a new write by a node, and checks P3 if it is a task status.
    pub(super) fn note_written(&mut self, record: &Record) {
        let lasting = version(record.value.as_ref(), record.stamp).0;
        let entry = (record.key.clone(), record.stamp, lasting);
        self.check.written.insert((record.stamp.author, record.seq), entry);
        if record.value.is_none() {
            let is_refused = self.is_refused(record.stamp);
            self.check.tombstones.note(record.key.clone(), record.stamp, is_refused);
        }
        if let (Key::TaskStatus(task), None) = (&record.key, &record.value) {
            // The status was deleted. The task's node may publish it again, which starts a new
            // history.
            self.check.said.remove(task);
        }
        if let Some(Value::TaskStatus(status)) = &record.value {
            let before = self.check.said.insert(status.task, status.clone());
            let before = before.filter(|before| !self.index_of(before.node).is_some_and(|n| self.nodes[n].lost_disk));
            let breach = before.and_then(|before| goes_back(&before, status));
            self.judge(breach);
        }
    }

    /// Checks S5: no record on node `n`'s disk is older than at the previous check.
    ///
    /// Runs periodically, when the process ends, and when it starts. Checks only the keys written
    /// since the previous call, unless the disk's contents were replaced.
    pub(in crate::sim) fn check_disk(&mut self, n: usize) {
        if self.gauge.is_some() {
            return;
        }
        let may_go = self.may_collect(n);
        let touched = self.nodes[n].disk.touched();
        let (id, image) = (self.nodes[n].id, self.nodes[n].disk.image());
        let durable = &mut self.check.durable[n];
        let tombstones = &self.check.tombstones;
        let mut wrong = None;
        match touched {
            None => {
                for r in image.records() {
                    wrong = wrong.or(durable.see(&r.key, version(r.value.as_ref(), r.stamp), r.value.is_none()));
                }
                let there = |key: &Key| image.record(key).is_some();
                wrong = wrong.or_else(|| durable.lost(there, |key| tombstones.last(key, id), may_go));
            }
            Some(touched) => {
                for key in touched.iter().filter_map(|key| Core::key_on_disk(key)) {
                    let breach = match image.record(&key) {
                        Some(r) => durable.see(&key, version(r.value.as_ref(), r.stamp), r.value.is_none()),
                        None => durable.is_gone(&key, tombstones.last(&key, id), &may_go),
                    };
                    wrong = wrong.or(breach);
                }
            }
        }
        self.judge_of(n, wrong.map(|Breach { text, .. }| Breach::of("S5", format!("on disk: {text}"))));
    }

    /// Resets the task statuses of node `n` to those on its disk after its process ended. The node
    /// never sent a status that it had not persisted.
    pub(in crate::sim) fn forget_unsaid(&mut self, n: usize) {
        let id = self.nodes[n].id;
        self.check.said.retain(|_, status| status.node != id);
        for record in self.nodes[n].disk.image().records() {
            if let Some(Value::TaskStatus(status)) = record.value.filter(|_| record.stamp.author == id) {
                self.check.said.insert(status.task, status);
            }
        }
    }

    /// Checks S5 after a start: the core has loaded every record on its disk.
    pub(in crate::sim) fn check_booted(&mut self, n: usize) {
        self.check_disk(n);
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let forgot = self.nodes[n].disk.image().records().find(|r| {
            let held = core.store().record(&r.key).map(|held| version(held.value.as_ref(), held.stamp));
            held.is_none_or(|held| held < version(r.value.as_ref(), r.stamp))
        });
        if let Some(record) = forgot {
            self.violate("S5", || format!("n{n} started without {:?}, which is on its disk", record.key));
        }
    }

    /// Checks S3 for a write that node `n` acknowledged: a majority of the voters must have it on
    /// disk.
    pub(in crate::sim) fn promised(&mut self, n: usize, key: Key, index: Hlc) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let electorate = core.electorate();
        let has = |voter: &NodeId| {
            let Some(o) = self.index_of(*voter) else { return true };
            let held = self.nodes[o].disk.image().record(&key);
            self.nodes[o].lost_disk || covers(held.map(|r| version(r.value.as_ref(), r.stamp)), index)
        };
        let holders: Vec<_> = electorate.voters.iter().copied().filter(has).collect();
        // A sole voter commits writes on its own. If its clock was days ahead, the other nodes
        // reject those writes and the machine is replaced, so the writes are lost.
        let is_refused = |voter: &NodeId| self.index_of(*voter).is_none_or(|o| self.nodes[o].is_refused);
        let is_lost = electorate.voters.iter().all(is_refused);
        if !electorate.is_majority(&holders) {
            let (has, of) = (holders.len(), electorate.voters.len());
            self.violate("S3", || format!("n{n} acknowledged {key:?}, but only {has} of {of} voters have it on disk"));
        }
        if !is_lost {
            self.check.ledger.push((key, index));
        }
    }

    /// Checks S3 for a write accepted without a quorum. It must be on the accepting node's disk,
    /// from where it replicates later.
    pub(in crate::sim) fn kept(&mut self, n: usize, key: Key, index: Hlc) {
        let held = self.nodes[n].disk.image().record(&key);
        if !covers(held.map(|r| version(r.value.as_ref(), r.stamp)), index) {
            self.violate("S3", || format!("n{n} accepted {key:?} as pending, but it is not on its disk"));
        }
        self.check.kept.push((self.nodes[n].id, (key, index)));
    }

    /// Returns the pending writes that must survive: the accepting node is running, has its
    /// original disk, and its writes are not rejected.
    fn still_kept(&self) -> impl Iterator<Item = &(Key, Hlc)> {
        let is_there = |id: &NodeId| {
            let node = self.index_of(*id).map(|n| &self.nodes[n]).filter(|node| node.id == *id);
            node.is_some_and(|node| node.core.is_some() && !node.gone && !node.lost_disk && !node.is_refused)
        };
        self.check.kept.iter().filter(move |(id, _)| is_there(id)).map(|(_, kept)| kept)
    }

    /// Describes an acknowledged write for which a running node has neither that version nor a
    /// later one.
    pub(super) fn lost_write(&self) -> Option<String> {
        for (n, core) in self.live() {
            for (key, index) in self.check.ledger.iter().chain(self.still_kept()) {
                let held = core.store().record(key);
                let removed = self.check.tombstones.last(key, self.nodes[n].id);
                let gone = held.is_none() && removed.is_some_and(|t| t.hlc >= *index);
                if !gone && !covers(held.map(|r| version(r.value.as_ref(), r.stamp)), *index) {
                    let has = held.map(|r| r.stamp.hlc);
                    return Some(format!("n{n} has {has:?} of {key:?}, but {index:?} was acknowledged"));
                }
            }
        }
        None
    }
}
