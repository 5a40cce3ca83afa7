//! Invariant checks of the simulator. They compare the state and the effects of the cores with the
//! ground truth.
//!
//! Each file covers one area and lists its invariant ids. A check calls
//! [`World::report_violation`], and the first violation ends the run. The checkers that the lab
//! also uses are in [`crate::invariants`].

mod convergence;
mod desired_state;
mod disk;
mod lease;
mod limits;
mod membership;
mod mesh;
mod records;
mod rollout;
mod tasks;

use super::world::World;
use crate::invariants::Violation;
use crate::invariants::lease::{GrantHistory, LeaderHistory};
use crate::invariants::members::GenerationHistory;
use crate::invariants::records::VersionHistory;
use crate::invariants::rollout::DisruptionBudgets;
use peer_core::Core;
use peer_core::io::RequestId;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Hlc, Key, Record, Stamp};
use peer_model::rollout::Rollout;
use peer_model::task::TaskStatus;
use peer_model::wire::message::VersionVector;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A violation and the time at which it occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedViolation {
    /// Id of the violated invariant.
    pub invariant: &'static str,
    /// True time in microseconds.
    pub at: u64,
    /// Human-readable description of what happened.
    pub message: String,
}

/// The stamp of the latest deletion of each key.
#[derive(Debug, Default)]
struct Tombstones {
    accepted: BTreeMap<Key, Stamp>,
    /// Deletions that the other nodes reject because the author's clock was far ahead. Only the
    /// author has them.
    rejected: BTreeMap<(NodeId, Key), Stamp>,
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

    /// Returns the latest deletion of `key` that `node` can have received.
    fn last(&self, key: &Key, node: NodeId) -> Option<Stamp> {
        let own = if self.rejected.is_empty() { None } else { self.rejected.get(&(node, key.clone())) };
        self.accepted.get(key).max(own).copied()
    }
}

/// The state that the checks keep between events. Per-node vectors are indexed by node number.
#[derive(Debug)]
pub struct CheckerState {
    /// The expected contents of each node's disk.
    pub disks: Vec<disk::DiskModel>,
    /// The most recent leader.
    pub leaders: LeaderHistory,
    pub(in crate::sim) grants: Vec<GrantHistory>,
    pub(in crate::sim) generation_histories: Vec<GenerationHistory>,
    /// The latest membership generation that each node had when its process ended.
    pub(in crate::sim) last_generations: BTreeMap<NodeId, u64>,
    /// The latest version of each key in each node's memory, during its current generation.
    versions: Vec<VersionHistory>,
    /// The latest version of each key on each node's disk.
    pub(in crate::sim) durable: Vec<VersionHistory>,
    /// The value of [`Core::changes`] when each node's records were last checked.
    checked_changes: Vec<Option<u64>>,
    /// Each node's records at that check, sorted by key.
    records: Vec<Vec<Arc<Record>>>,
    /// Each node's version vector when it was last checked.
    checked_digests: Vec<VersionVector>,
    /// Every write by author and sequence number: its key, its stamp, and whether it is a node
    /// removal.
    written: BTreeMap<(NodeId, u64), (Key, Stamp, bool)>,
    tombstones: Tombstones,
    /// The latest status that each task's node wrote, excluding writes lost in a crash.
    task_statuses: BTreeMap<TaskId, TaskStatus>,
    /// Every version of every rollout.
    rollouts: BTreeMap<ServiceId, Vec<(Stamp, Rollout)>>,
    /// The node to which each task was first assigned.
    task_nodes: BTreeMap<TaskId, NodeId>,
    decisions: u64,
    replied: BTreeSet<RequestId>,
    check_count: u64,
    /// Extra time allowed for convergence, because a rollout is trying a broken image.
    pub extra_convergence_us: u64,
    /// Writes that were acknowledged to an operator as committed.
    pub committed_writes: Vec<(Key, Hlc)>,
    /// Writes that were accepted as pending, each with the accepting node.
    pub pending_writes: Vec<(NodeId, (Key, Hlc))>,
    budgets: DisruptionBudgets,
    /// Nodes that stay down during the convergence phase.
    pub left_down: BTreeSet<NodeId>,
    converged_since: Option<u64>,
    activity_counters: Vec<(u64, u64)>,
    /// Each node's generation and change counter when the cluster was last found converged.
    converged_versions: Vec<(u32, u64)>,
    last_activity_at: u64,
    /// The merged version vector of all nodes, sampled 10 to 20 seconds ago.
    older_digest: VersionVector,
    /// The most recent sample of the merged version vector.
    latest_digest: VersionVector,
    /// Why the cluster had not converged at the last check that found a problem.
    pub reason: String,
    /// For each invariant, the last time it did not hold yet, in seconds after the faults ended.
    pub recovery_secs: BTreeMap<&'static str, u64>,
}

impl CheckerState {
    /// Creates the state for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        Self {
            disks: (0..nodes).map(|_| disk::DiskModel::default()).collect(),
            leaders: LeaderHistory::default(),
            grants: (0..nodes).map(|_| GrantHistory::default()).collect(),
            generation_histories: (0..nodes).map(|_| GenerationHistory::default()).collect(),
            last_generations: BTreeMap::new(),
            versions: (0..nodes).map(|_| VersionHistory::default()).collect(),
            durable: (0..nodes).map(|_| VersionHistory::default()).collect(),
            checked_changes: vec![None; nodes],
            records: vec![Vec::new(); nodes],
            checked_digests: vec![VersionVector::new(); nodes],
            written: BTreeMap::new(),
            tombstones: Tombstones::default(),
            task_statuses: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            task_nodes: BTreeMap::new(),
            decisions: 0,
            replied: BTreeSet::new(),
            check_count: 0,
            extra_convergence_us: 0,
            committed_writes: Vec::new(),
            pending_writes: Vec::new(),
            budgets: DisruptionBudgets::default(),
            left_down: BTreeSet::new(),
            converged_since: None,
            activity_counters: Vec::new(),
            converged_versions: Vec::new(),
            last_activity_at: 0,
            older_digest: VersionVector::new(),
            latest_digest: VersionVector::new(),
            reason: String::new(),
            recovery_secs: BTreeMap::new(),
        }
    }

    /// Resets a node's history after a new machine has replaced it.
    pub(in crate::sim) fn on_machine_replaced(&mut self, node: usize) {
        self.grants[node] = GrantHistory::default();
        self.generation_histories[node].clear();
        self.durable[node].clear();
    }

    /// Resets a node's disk history after its disk was restored from a snapshot or emptied.
    pub(in crate::sim) fn on_disk_lost(&mut self, node: usize) {
        self.grants[node].on_disk_lost();
        self.durable[node].clear();
    }
}

impl World {
    /// Records a violation, which ends the run. Only the first violation is kept.
    pub fn report_violation(&mut self, invariant: &'static str, message: impl FnOnce() -> String) {
        if self.violation.is_none() {
            let violation = TimedViolation { invariant, at: self.now, message: message() };
            self.trace.log(self.now, None, || format!("VIOLATION {invariant}: {}", violation.message));
            self.violation = Some(violation);
        }
    }

    fn report(&mut self, violation: Option<Violation>) {
        if let Some(Violation { invariant, message }) = violation {
            self.report_violation(invariant, || message);
        }
    }

    fn report_for_node(&mut self, n: usize, violation: Option<Violation>) {
        self.report(
            violation.map(|Violation { invariant, message }| Violation::new(invariant, format!("n{n}: {message}"))),
        );
    }

    pub(super) fn check_after_event(&mut self, n: usize) {
        let term_before = self.nodes[n].leader_term;
        self.check_lease(n);
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let changes = core.change_count();
        self.nodes[n].membership_generation = core.inspect().generation();
        if changes != self.nodes[n].checked_changes {
            self.nodes[n].checked_changes = changes;
            self.check_new_records(n, term_before);
            self.record_rollout_versions(n);
        }
    }

    /// Runs the expensive checks on one node per call, in round-robin order.
    pub(super) fn check_each_second(&mut self) {
        // Scale benchmarks skip these checks.
        if self.metrics.is_some() {
            return;
        }
        let count = self.check.check_count;
        self.check.check_count += 1;
        let n = (count % self.nodes.len() as u64) as usize;
        self.check_versions(n);
        self.check_generations(n);
        self.check_sizes(n);
        self.check_disk(n);
        self.prune_disruptions();
    }

    /// Forgets the in-memory history of node `n`, whose process is about to end.
    pub(in crate::sim) fn on_process_end(&mut self, n: usize) {
        let generation = self.nodes[n].core.as_ref().map_or(0, |core| core.inspect().generation());
        let latest = self.check.last_generations.entry(self.nodes[n].id).or_default();
        *latest = generation.max(*latest);
        self.check.versions[n].clear();
        self.check.checked_digests[n].clear();
        self.check.generation_histories[n].clear();
        self.check.checked_changes[n] = None;
        self.check.records[n].clear();
    }
}
