//! Invariant checks of the simulator. They compare the state and the effects of the cores with the
//! ground truth.
//!
//! Each file covers one area and lists its invariant ids. A check calls
//! [`World::report_violation`], and the first violation ends the run. The checkers that the lab
//! also uses are in [`crate::invariants`].

mod disk;
mod lease;
mod limits;
mod membership;
mod mesh;
mod records;
mod rollout;
mod convergence;
mod tasks;
mod desired_state;

use super::world::World;
use crate::invariants::Breach;
use crate::invariants::lease::{Grants, Holders};
use crate::invariants::members::Lives;
use crate::invariants::records::Versions;
use crate::invariants::rollout::Budgets;
use peer_core::Core;
use peer_core::io::RequestId;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Hlc, Key, Record, Stamp};
use peer_model::rollout::Rollout;
use peer_model::task::TaskStatus;
use peer_model::wire::message::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A violation and the time at which it occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Id of the violated invariant.
    pub id: &'static str,
    /// True time in microseconds.
    pub at: u64,
    /// Human-readable description of what happened.
    pub text: String,
}

/// The stamp of the latest deletion of each key.
#[derive(Debug, Default)]
struct Tombstones {
    of_all: BTreeMap<Key, Stamp>,
    /// Deletions that the other nodes reject because the author's clock was far ahead. Only the
    /// author has them.
    refused: BTreeMap<(NodeId, Key), Stamp>,
}

impl Tombstones {
    fn note(&mut self, key: Key, stamp: Stamp, is_refused: bool) {
        let last = if is_refused {
            self.refused.entry((stamp.author, key)).or_insert(stamp)
        } else {
            self.of_all.entry(key).or_insert(stamp)
        };
        *last = stamp.max(*last);
    }

    /// Returns the latest deletion of `key` that `node` can have received.
    fn last(&self, key: &Key, node: NodeId) -> Option<Stamp> {
        let own = if self.refused.is_empty() { None } else { self.refused.get(&(node, key.clone())) };
        self.of_all.get(key).max(own).copied()
    }
}

/// The state that the checks keep between events. Per-node vectors are indexed by node number.
#[derive(Debug)]
pub struct Checks {
    /// The expected contents of each node's disk.
    pub disks: Vec<disk::Ledger>,
    /// The most recent leader.
    pub holders: Holders,
    pub(in crate::sim) grants: Vec<Grants>,
    pub(in crate::sim) lives: Vec<Lives>,
    /// The latest membership generation that each node had when its process ended.
    pub(in crate::sim) bumps: BTreeMap<NodeId, u64>,
    /// The latest version of each key in each node's memory, during its current generation.
    versions: Vec<Versions>,
    /// The latest version of each key on each node's disk.
    pub(in crate::sim) durable: Vec<Versions>,
    /// The value of [`Core::changes`] when each node's records were last checked.
    looked: Vec<Option<u64>>,
    /// Each node's records at that check, sorted by key.
    records: Vec<Vec<Arc<Record>>>,
    /// Each node's version vector when it was last checked.
    claims: Vec<Digest>,
    /// Every write by author and sequence number: its key, its stamp, and whether it is a node
    /// removal.
    written: BTreeMap<(NodeId, u64), (Key, Stamp, bool)>,
    tombstones: Tombstones,
    /// The latest status that each task's node wrote, excluding writes lost in a crash.
    said: BTreeMap<TaskId, TaskStatus>,
    /// Every version of every rollout.
    rollouts: BTreeMap<ServiceId, Vec<(Stamp, Rollout)>>,
    /// The node to which each task was first assigned.
    homes: BTreeMap<TaskId, NodeId>,
    decisions: u64,
    answered: BTreeSet<RequestId>,
    next_look: u64,
    /// Extra time allowed for convergence, because a rollout is trying a broken image.
    pub trials_us: u64,
    /// Writes that were acknowledged to an operator as committed.
    pub ledger: Vec<(Key, Hlc)>,
    /// Writes that were accepted as pending, each with the accepting node.
    pub kept: Vec<(NodeId, (Key, Hlc))>,
    budgets: Budgets,
    /// Nodes that stay down during the convergence phase.
    pub left_dead: BTreeSet<NodeId>,
    quiet_since: Option<u64>,
    quiet_mark: Vec<(u64, u64)>,
    /// Each node's generation and change counter when the cluster was last found converged.
    alike: Vec<(u32, u64)>,
    rest_since: u64,
    /// The merged version vector of all nodes, sampled 10 to 20 seconds ago.
    digest_before: Digest,
    /// The most recent sample of the merged version vector.
    digest_now: Digest,
    /// Why the cluster had not converged at the last check that found a problem.
    pub reason: String,
    /// For each invariant, the last time it did not hold yet, in seconds after the faults ended.
    pub pending: BTreeMap<&'static str, u64>,
}

impl Checks {
    /// Creates the state for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        Self {
            disks: (0..nodes).map(|_| disk::Ledger::default()).collect(),
            holders: Holders::default(),
            grants: (0..nodes).map(|_| Grants::default()).collect(),
            lives: (0..nodes).map(|_| Lives::default()).collect(),
            bumps: BTreeMap::new(),
            versions: (0..nodes).map(|_| Versions::default()).collect(),
            durable: (0..nodes).map(|_| Versions::default()).collect(),
            looked: vec![None; nodes],
            records: vec![Vec::new(); nodes],
            claims: vec![Digest::new(); nodes],
            written: BTreeMap::new(),
            tombstones: Tombstones::default(),
            said: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            homes: BTreeMap::new(),
            decisions: 0,
            answered: BTreeSet::new(),
            next_look: 0,
            trials_us: 0,
            ledger: Vec::new(),
            kept: Vec::new(),
            budgets: Budgets::default(),
            left_dead: BTreeSet::new(),
            quiet_since: None,
            quiet_mark: Vec::new(),
            alike: Vec::new(),
            rest_since: 0,
            digest_before: Digest::new(),
            digest_now: Digest::new(),
            reason: String::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Resets a node's history after a new machine has replaced it.
    pub(in crate::sim) fn is_another(&mut self, node: usize) {
        self.grants[node] = Grants::default();
        self.lives[node].clear();
        self.durable[node].clear();
    }

    /// Resets a node's disk history after its disk was restored from a snapshot or emptied.
    pub(in crate::sim) fn disk_was_lost(&mut self, node: usize) {
        self.grants[node].disk_was_lost();
        self.durable[node].clear();
    }
}

impl World {
    /// Records a violation, which ends the run. Only the first violation is kept.
    pub fn violate(&mut self, id: &'static str, text: impl FnOnce() -> String) {
        if self.violation.is_none() {
            let violation = Violation { id, at: self.now, text: text() };
            self.trace.say(self.now, None, || format!("VIOLATION {id}: {}", violation.text));
            self.violation = Some(violation);
        }
    }

    fn judge(&mut self, breach: Option<Breach>) {
        if let Some(Breach { law, text }) = breach {
            self.violate(law, || text);
        }
    }

    fn judge_of(&mut self, n: usize, breach: Option<Breach>) {
        self.judge(breach.map(|Breach { law, text }| Breach::of(law, format!("n{n}: {text}"))));
    }

    pub(super) fn check_after(&mut self, n: usize) {
        let held_before = self.nodes[n].held;
        self.check_lease(n);
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let changes = core.changes();
        self.nodes[n].seen_bump = core.bump();
        if changes != self.nodes[n].seen_changes {
            self.nodes[n].seen_changes = changes;
            self.check_written(n, held_before);
            self.note_rollouts(n);
        }
    }

    /// Runs the expensive checks on one node per call, in round-robin order.
    pub(super) fn check_each_second(&mut self) {
        // Scale benchmarks skip these checks.
        if self.gauge.is_some() {
            return;
        }
        let looks = self.check.next_look;
        self.check.next_look += 1;
        let n = (looks % self.nodes.len() as u64) as usize;
        self.check_versions(n);
        self.check_lives(n);
        self.check_sizes(n);
        self.check_disk(n);
        self.forget_undisrupted();
    }

    /// Forgets the in-memory history of node `n`, whose process is about to end.
    pub(in crate::sim) fn check_ending(&mut self, n: usize) {
        let bump = self.nodes[n].core.as_ref().map_or(0, Core::bump);
        let latest = self.check.bumps.entry(self.nodes[n].id).or_default();
        *latest = bump.max(*latest);
        self.check.versions[n].clear();
        self.check.claims[n].clear();
        self.check.lives[n].clear();
        self.check.looked[n] = None;
        self.check.records[n].clear();
    }
}
