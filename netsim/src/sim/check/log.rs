//! Checks of the command log. They compare each node with one reference copy of the log, and with
//! the records that result from it.
//!
//! - S3: a committed entry is on the disks of a majority of the voters.
//! - S7: no two nodes apply different entries at one index, and a node's ordered records are
//!   exactly the result of the entries that it has applied.
//! - S8: see [`crate::invariants::references`].

use crate::invariants::references::OrderedState;
use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use peer_core::{Core, decode_changes};
use peer_model::command_log::{Entry, LeaderTerm, LogPosition};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Record};
use peer_model::voter_set::VoterSet;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What was last observed of one node, in its current generation.
#[derive(Debug, Clone, Default)]
struct Observed {
    applied: Option<LogPosition>,
    last: Option<LogPosition>,
    /// The node's voter set before its latest event.
    voter_set: Option<VoterSet>,
}

/// The reference copy of the command log.
#[derive(Debug)]
pub struct LogChecker {
    /// The committed entries. The entry with index 1 is the first.
    entries: Vec<Arc<Entry>>,
    /// All versions of each key in those entries, oldest first.
    versions: BTreeMap<Key, Vec<Record>>,
    nodes: Vec<Observed>,
}

impl LogChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        Self {
            entries: Vec::new(),
            versions: BTreeMap::new(),
            nodes: vec![Observed::default(); nodes],
        }
    }

    /// Forgets the progress of node `n`, whose process is about to end.
    pub fn on_process_end(&mut self, n: usize) {
        self.nodes[n] = Observed::default();
    }

    /// Returns the version of `key` after the entry `index`, or `None` if it does not exist.
    pub fn record_at(&self, key: &Key, index: u64) -> Option<&Record> {
        version_at(self.versions.get(key)?, index)
    }

    /// Returns the versions of `key` up to the entry `index`, including deletions, oldest first.
    pub fn versions_until(&self, key: &Key, index: u64) -> &[Record] {
        let versions = self.versions.get(key).map_or(&[][..], Vec::as_slice);
        &versions[..versions.partition_point(|record| record.seq <= index)]
    }

    /// Returns whether the entry `index` decides a request, and is not the leader's own change.
    pub fn is_decision(&self, index: u64) -> bool {
        let entry = self.entry(index);
        entry.is_some_and(|entry| entry.decision.is_some())
    }

    /// Returns the term of the leader that has appended the entry `index`.
    pub fn term_of(&self, index: u64) -> Option<LeaderTerm> {
        Some(self.entry(index)?.position.term)
    }

    /// Returns the records after the latest committed entry.
    pub fn latest_state(&self) -> OrderedState<'_> {
        let records = self
            .records_at(self.entries.len() as u64)
            .map(|record| (&record.key, record.value.as_ref()));
        OrderedState(records.collect())
    }

    /// Iterates over the records after the entry `index`, in the order of their keys.
    pub fn records_at(&self, index: u64) -> impl DoubleEndedIterator<Item = &Record> {
        self.versions
            .values()
            .filter_map(move |versions| version_at(versions, index))
    }

    /// Returns whether the entry at `position` is committed.
    pub fn contains(&self, position: LogPosition) -> bool {
        self.entry(position.index)
            .is_some_and(|entry| entry.position == position)
    }

    fn entry(&self, index: u64) -> Option<&Arc<Entry>> {
        self.entries.get(index.checked_sub(1)? as usize)
    }

    /// Returns the entry that a node has appended as the leader since the previous call.
    pub fn take_appended(&mut self, node: &Node, core: &Core) -> Option<Arc<Entry>> {
        let log = core.inspect().log();
        let last = log.last();
        let previous = self.nodes[node.index].last.replace(last)?;
        if previous == last || last.term.leader() != node.id {
            return None;
        }

        log.last_uncommitted().cloned()
    }

    /// Checks the entries that node `n` has applied since the previous call. Returns those that no
    /// node had applied before.
    pub fn check_applied(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        core: &Core,
    ) -> Vec<Arc<Entry>> {
        let log = core.inspect().log();
        let applied = log.applied();
        let previous = self.nodes[n].applied.replace(applied);

        let mut committed = Vec::new();
        if previous != Some(applied) {
            for entry in log.committed_after(previous.map_or(0, |position| position.index)) {
                if self.add(ctx, n, entry) {
                    self.check_durable(ctx, nodes, n, core, entry.position);
                    committed.push(entry.clone());
                }
            }
            self.check_records(ctx, n, core);
        }

        let voter_set = core.inspect().lease().voter_set();
        let known = &mut self.nodes[n].voter_set;
        if known.as_ref().is_none_or(|known| known.id != voter_set.id) {
            *known = Some(voter_set.clone());
        }

        committed
    }

    /// Compares an entry that node `n` has applied with the reference copy. Returns true if it is
    /// new, and has extended that copy.
    fn add(&mut self, ctx: &mut Context, n: usize, entry: &Arc<Entry>) -> bool {
        let position = entry.position;

        // A forced recovery loses the entries that no survivor had.
        let known = self.entry(position.index);
        if known.is_some_and(|known| known.position.term.epoch < position.term.epoch) {
            self.truncate(position.index - 1);
        }

        if let Some(known) = self.entry(position.index) {
            if known != entry {
                ctx.report_violation("S7", || {
                    format!(
                        "n{n} applied {position:?}, but another node applied {:?}",
                        known.position
                    )
                });
            }
            return false;
        }

        if position.index != self.entries.len() as u64 + 1 {
            ctx.report_violation("S7", || {
                format!("n{n} applied {position:?}, but no node has applied the entry before it")
            });
            return false;
        }

        self.entries.push(entry.clone());
        for record in decode_changes(entry) {
            let versions = self.versions.entry(record.key.clone()).or_default();
            versions.push(record);
        }

        if !entry.changes.is_empty() {
            ctx.report_for_node(n, self.latest_state().check_references());
        }
        true
    }

    /// Removes the entries after `index`.
    fn truncate(&mut self, index: u64) {
        self.entries.truncate(index as usize);
        for versions in self.versions.values_mut() {
            versions.retain(|record| record.seq <= index);
        }
    }

    /// Checks S3 for an entry that node `n` has just committed. The same event may have started the
    /// next change of the voter set.
    fn check_durable(
        &self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        core: &Core,
        position: LogPosition,
    ) {
        // The founder's entry precedes every election.
        if position.index == 1 {
            return;
        }

        let has_entry = |voter: &&NodeId| may_have_stored(nodes, **voter, position);
        let has_majority = [core.inspect().lease().voter_set()]
            .into_iter()
            .chain(&self.nodes[n].voter_set)
            .any(|set| set.is_majority(set.voters.iter().filter(has_entry)));
        if !has_majority {
            ctx.report_violation("S3", || {
                format!("n{n} applied {position:?}, but no majority of the voters has it on disk")
            });
        }
    }

    /// Checks that node `n` has exactly the ordered records that result from its applied entries.
    pub fn check_records(&self, ctx: &mut Context, n: usize, core: &Core) {
        let applied = core.inspect().log().applied();
        if applied != LogPosition::START && !self.contains(applied) {
            ctx.report_violation("S7", || {
                format!("n{n} is at {applied:?}, which is not a committed entry")
            });
            return;
        }

        let mut expected = self.records_at(applied.index);
        let mut stored = core.inspect().store().ordered_records();
        loop {
            let expected = expected.next();
            let stored = stored.next();
            if expected.map(identity) != stored.map(identity) {
                ctx.report_violation("S7", || {
                    format!(
                        "after entry {}, n{n} has {:?} instead of {:?}",
                        applied.index,
                        stored.map(identity),
                        expected.map(identity)
                    )
                });
                return;
            }
            if stored.is_none() {
                return;
            }
        }
    }
}

/// Returns the key of an ordered record and the index of its entry, which identify its value.
fn identity(record: &Record) -> (&Key, u64) {
    (&record.key, record.seq)
}

/// Returns the one of a key's `versions` that is current after the entry `index`, unless it is a
/// deletion.
fn version_at(versions: &[Record], index: u64) -> Option<&Record> {
    let record = versions.iter().rfind(|record| record.seq <= index)?;
    record.value.as_ref().and(Some(record))
}

/// Returns whether a voter has the entry at `position` on its disk, or may have had it when it sent
/// its acknowledgement.
fn may_have_stored(nodes: &Nodes, voter: NodeId, position: LogPosition) -> bool {
    let Some(n) = nodes.index_of(voter) else {
        return true;
    };
    let node = &nodes[n];
    if node.was_restored {
        return true;
    }

    let last = node.disk.image().last_log_position();
    last.is_some_and(|last| last.term >= position.term && last.index >= position.index)
}
