//! Trace checker for the lab. It merges the traces of real agents in time order and checks the
//! invariants.

use super::node_state::NodeState;
use super::records::{VersionHistory, check_status_progress};
use super::rollout::{DisruptionBudgets, is_replaced};
use super::tasks::uses_paused_revision;
use super::{Violation, lease::LeaderHistory};
use peer_core::trace::{TraceEntry, TraceEvent};
use peer_model::command_log::LogPosition;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, Stamp, Term, Value};
use peer_model::spec;
use peer_model::tasks::{Slot, Task};
use peer_model::voter_set::Epoch;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Maximum number of violations to report. One bug often causes many.
const MAX_VIOLATIONS: usize = 50;
/// How often finished disruptions are removed from the budgets.
const PRUNE_INTERVAL_US: u64 = 1_000_000;

/// The result of replaying the traces of all nodes.
#[derive(Debug, Default)]
pub struct Replay {
    /// Wall-clock periods, in milliseconds, without a fault or the recovery from one.
    fault_free: Vec<Range<u64>>,
    /// Nodes whose disks were restored from a snapshot. They may have lost promises.
    restored: BTreeSet<usize>,
    /// The reconstructed state of each node.
    pub nodes: Vec<NodeState>,
    /// The versions that each node has stored in its current generation.
    versions: Vec<VersionHistory>,
    leaders: LeaderHistory,
    budgets: DisruptionBudgets,
    /// When finished disruptions were last removed from `budgets`, in microseconds.
    pruned_at: u64,
    /// The tasks that any node has stored so far.
    known_tasks: BTreeSet<TaskId>,
    /// The node to which each task was first assigned.
    task_nodes: BTreeMap<TaskId, NodeId>,
    /// Tasks that are being stopped permanently. They no longer serve, even if their status is
    /// still `running`.
    stopping: BTreeSet<TaskId>,
    /// The entry that the nodes have applied at each index of each epoch.
    entries: BTreeMap<(Epoch, u64), LogPosition>,
    /// The position that the replying node had applied, for each acknowledged request.
    acknowledged: Vec<LogPosition>,
    /// The start of each term: wall-clock milliseconds, the leader's node index, and the term.
    pub terms: Vec<(u64, usize, Term)>,
    /// Number of running tasks that were stopped deliberately during fault-free periods.
    pub planned_stops: u64,
    /// The violations found, each with its wall-clock time in milliseconds.
    pub violations: Vec<(u64, Violation)>,
}

impl Replay {
    /// Replays one trace per node. `fault_free` lists the wall-clock periods without faults, in
    /// milliseconds.
    pub fn run(traces: &[Vec<TraceEntry>], fault_free: Vec<Range<u64>>) -> Self {
        Self::run_with_restored_disks(traces, fault_free, BTreeSet::new())
    }

    /// Like [`Replay::run`], but the nodes with the zero-based indexes in `restored` had their
    /// disks restored from a snapshot.
    pub fn run_with_restored_disks(
        traces: &[Vec<TraceEntry>],
        fault_free: Vec<Range<u64>>,
        restored: BTreeSet<usize>,
    ) -> Self {
        let mut replay = Self {
            fault_free,
            restored,
            ..Self::default()
        };
        for _ in traces {
            replay.nodes.push(NodeState::default());
            replay.versions.push(VersionHistory::default());
        }

        let mut merged: Vec<(usize, &TraceEntry)> = Vec::new();
        for (node, trace) in traces.iter().enumerate() {
            merged.extend(trace.iter().map(|entry| (node, entry)));
        }

        // The sort is stable, so a node's entries with the same time keep their order.
        merged.sort_by_key(|(_, entry)| entry.at);
        for (node, entry) in merged {
            replay.step(node, entry);
        }

        replay
    }

    /// Returns the number of requests that were acknowledged.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    fn report(&mut self, entry: &TraceEntry, violation: Violation) {
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations.push((entry.wall.0, violation));
        }
    }

    fn is_fault_free(&self, entry: &TraceEntry) -> bool {
        self.fault_free
            .iter()
            .any(|range| range.contains(&entry.wall.0))
    }

    /// Checks one entry of the trace of `node`, and applies it to that node's state.
    fn step(&mut self, node: usize, entry: &TraceEntry) {
        // Each event is checked against the state before it.
        for event in &entry.events {
            self.check_event(node, entry, event);
            self.nodes[node].apply(entry, event);
        }
        self.check_new_tasks(node, entry);

        if entry.at >= self.pruned_at + PRUNE_INTERVAL_US {
            self.pruned_at = entry.at;
            self.budgets.prune(|service, slot| {
                is_disruption_over(&self.nodes, &self.stopping, service, slot)
            });
        }
    }

    fn check_event(&mut self, node: usize, entry: &TraceEntry, event: &TraceEvent) {
        let violation = match event {
            TraceEvent::Boot {
                node: id, promised, ..
            } => {
                self.versions[node].clear();
                self.check_promise_survived(node, *id, *promised)
            }
            TraceEvent::LeaseHeld { term, .. } => self.check_leader(node, entry, *term),
            TraceEvent::Record {
                key,
                stamp,
                tombstone,
                value,
                ..
            } => self.check_record(node, key, *stamp, *tombstone, value.as_deref()),
            // The deletion of an ordered record leaves nothing behind.
            TraceEvent::RecordPurged { key } if key.is_ordered() => None,
            TraceEvent::RecordPurged { key } => {
                let text = format!("{key:?} disappeared without leaving a tombstone");
                Some(Violation::new("S2", text).on_node(node))
            }
            TraceEvent::Applied { position } => self.check_applied(node, *position),
            TraceEvent::WriteAccepted { .. } => {
                self.acknowledged.extend(self.nodes[node].applied);
                None
            }
            TraceEvent::StopRequested { task } => {
                self.check_stop(node, entry, *task);
                None
            }
            TraceEvent::SizeLimitReached => {
                let text = format!("the trace of n{node} is full: later events were not checked");
                Some(Violation::new("trace", text))
            }
            TraceEvent::LeaseLost { .. }
            | TraceEvent::Promised { .. }
            | TraceEvent::RoutesApplied { .. } => None,
        };

        if let Some(violation) = violation {
            self.report(entry, violation);
        }
    }

    /// Checks S7 and S8 when `node` has applied the entries up to `position`, and their records.
    fn check_applied(&mut self, node: usize, position: LogPosition) -> Option<Violation> {
        let place = (position.term.epoch, position.index);
        let first = *self.entries.entry(place).or_insert(position);
        if first != position {
            let text = format!("n{node} applied {position:?}, but another node applied {first:?}");
            return Some(Violation::new("S7", text));
        }

        let state = &self.nodes[node];
        if let Some(previous) = state.applied.filter(|previous| *previous > position) {
            let text = format!("n{node} went back from {previous:?} to {position:?}");
            return Some(Violation::new("S7", text));
        }

        let violation = state.ordered_state().check_references()?;
        Some(violation.on_node(node))
    }

    /// Checks L4 when `node` boots as `id`: its disk has the highest promise that it has sent.
    fn check_promise_survived(&self, node: usize, id: NodeId, on_disk: Term) -> Option<Violation> {
        // A node with a new id or a restored disk cannot have the old promise.
        let state = &self.nodes[node];
        if state.id != Some(id) || self.restored.contains(&node) {
            return None;
        }

        let sent = state.promised?;
        if on_disk >= sent {
            return None;
        }

        let text = format!(
            "n{node} promised round {}, but its disk has round {} after a restart",
            sent.round, on_disk.round
        );
        Some(Violation::new("L4", text))
    }

    /// Checks L1 and L2 when `node` acquires or renews the lease.
    fn check_leader(&mut self, node: usize, entry: &TraceEntry, term: Term) -> Option<Violation> {
        let is_renewal = self.nodes[node]
            .lease
            .is_some_and(|lease| lease.term == term);
        if !is_renewal {
            self.terms.push((entry.wall.0, node, term));
        }

        let mut other_leaders = Vec::new();
        for (other, state) in self.nodes.iter().enumerate() {
            if other != node
                && let Some(lease) = state.lease
                && lease.until > entry.at
            {
                other_leaders.push((other, lease.term));
            }
        }

        self.leaders.check_acquired(node, term, other_leaders)
    }

    /// Checks S2, S4, P3 and P2 when `node` stores a record. Returns the first violation.
    fn check_record(
        &mut self,
        node: usize,
        key: &Key,
        stamp: Stamp,
        tombstone: bool,
        value: Option<&Value>,
    ) -> Option<Violation> {
        if let Some(Value::Revision(revision)) = value {
            self.budgets
                .add_revision(revision.service, revision.id, &revision.spec_json);
        }

        // The position in the command log orders these records, and not their stamps.
        if key.is_ordered() {
            return None;
        }

        let version_violation = self.versions[node].observe(key, stamp, tombstone);

        let value_violation = match (value, self.nodes[node].value(key)) {
            (Some(Value::TaskStatus(new)), Some(Value::TaskStatus(old))) => {
                check_status_progress(old, new).map(|violation| violation.on_node(node))
            }
            (Some(Value::Task(task)), _) => self.check_assignment(node, task),
            _ => None,
        };

        version_violation
            .map(|violation| violation.on_node(node))
            .or(value_violation)
    }

    /// Checks P2 when `node` stores `task`: a task never moves from its first node.
    fn check_assignment(&mut self, node: usize, task: &Task) -> Option<Violation> {
        let assigned = task.node?;
        let first_assigned = *self.task_nodes.entry(task.id).or_insert(assigned);
        if assigned == first_assigned {
            return None;
        }

        let text = format!(
            "n{node} has {:?} on {assigned:?}, which was on {first_assigned:?}",
            task.id
        );
        Some(Violation::new("P2", text))
    }

    /// Checks E1 and the disruption budget when `node` stops a task's container.
    fn check_stop(&mut self, node: usize, entry: &TraceEntry, id: TaskId) {
        let Some(task) = self.nodes[node].task(id).cloned() else {
            return;
        };

        // Only the first permanent stop of a running task is a planned stop.
        if task.desired.is_live() {
            return;
        }
        let is_first_stop = self.stopping.insert(id);
        if !is_first_stop || !self.nodes[node].is_reported_running(id) {
            return;
        }

        // The budgets must also record the stops during a fault, but a fault excuses violations.
        let budget_violations = self.check_budget(node, entry, &task);
        if !self.is_fault_free(entry) {
            return;
        }

        self.planned_stops += 1;
        if let Some(violation) = self.check_deregistered(node, &task) {
            self.report(entry, violation);
        }
        for violation in budget_violations {
            self.report(entry, violation.on_node(node));
        }
    }

    /// Checks E1 when `node` stops `task`: no node routes traffic to the task any more.
    fn check_deregistered(&self, node: usize, task: &Task) -> Option<Violation> {
        let other = self
            .nodes
            .iter()
            .position(|state| state.routed.contains(&task.id))?;

        let text = format!(
            "n{node} stops {:?} while n{other} still routes to it: {}",
            task.id, task.message
        );
        Some(Violation::new("E1", text))
    }

    /// Records the planned stop of `task` on `node` in the budgets, and checks U1, U2 and D2.
    fn check_budget(&mut self, node: usize, entry: &TraceEntry, task: &Task) -> Vec<Violation> {
        if !is_replaced(task) {
            self.budgets.mark_not_replaced(task);
            return Vec::new();
        }

        let state = &self.nodes[node];
        if state.service(task.service).is_none() {
            return Vec::new();
        }

        // The stop disrupts nothing if another task serves the slot.
        if has_running_successor(state, task)
            || is_served(&self.nodes, &self.stopping, task.service, task.slot)
        {
            return Vec::new();
        }

        self.budgets.check_stop(task, entry.at, |service, slot| {
            is_disruption_over(&self.nodes, &self.stopping, service, slot)
        })
    }

    /// Checks the tasks that `node` has just created against that node's own state (U3).
    fn check_new_tasks(&mut self, node: usize, entry: &TraceEntry) {
        for (stamp, task) in written_tasks(entry) {
            let state = &self.nodes[node];
            let is_own_assignment =
                Some(stamp.author) == state.id && task.node.is_some() && task.desired.is_live();
            if !is_own_assignment || self.known_tasks.contains(&task.id) {
                continue;
            }

            let rollout = state.rollout(task.service);
            let current = state.service(task.service).map(|service| service.current);
            let spec = |revision| spec::parse(state.spec_json(task.service, revision)?).ok();
            if uses_paused_revision(task, rollout, current, spec) {
                let text = format!(
                    "n{node} created {:?} from a revision whose rollout is paused",
                    task.id
                );
                self.report(entry, Violation::new("U3", text));
            }
        }

        self.known_tasks
            .extend(written_tasks(entry).map(|(_, task)| task.id));
    }

    /// Checks the final state: all nodes have the same records (S1), including every acknowledged
    /// write (S3).
    pub fn check_final_state(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (node, state) in self.nodes.iter().enumerate() {
            if let Some(key) = self.nodes[0].first_difference(state) {
                let text = format!("n0 and n{node} differ in {key:?}");
                violations.push(Violation::new("S1", text));
            }
            violations.extend(self.check_acknowledged_writes(node));
        }

        violations.truncate(MAX_VIOLATIONS);
        violations
    }

    /// Checks S3 on one node: its log includes every acknowledged entry. A forced recovery may lose
    /// entries, so only those of the node's final epoch count.
    fn check_acknowledged_writes(&self, node: usize) -> Option<Violation> {
        let applied = self.nodes[node].applied.unwrap_or(LogPosition::START);
        let lost = self
            .acknowledged
            .iter()
            .filter(|position| position.term.epoch >= applied.term.epoch)
            .find(|position| position.index > applied.index || position.term > applied.term)?;

        let text = format!("n{node} ends at {applied:?}, but {lost:?} was acknowledged");
        Some(Violation::new("S3", text))
    }
}

/// Returns the tasks that a node stores in `entry`, each with the stamp of its record.
fn written_tasks(entry: &TraceEntry) -> impl Iterator<Item = (Stamp, &Task)> {
    entry.events.iter().filter_map(|event| match event {
        TraceEvent::Record { stamp, value, .. } => match value.as_deref()? {
            Value::Task(task) => Some((*stamp, task)),
            _ => None,
        },
        _ => None,
    })
}

/// Returns whether another task in the slot of `task` is desired and running, according to `state`.
fn has_running_successor(state: &NodeState, task: &Task) -> bool {
    state
        .tasks_in_slot(task.service, task.slot)
        .filter(|other| other.id != task.id)
        .any(|other| other.desired.is_live() && state.is_reported_running(other.id))
}

/// Returns whether a task of this slot is running, according to the task's own node. The tasks in
/// `stopping` do not count.
fn is_served(
    nodes: &[NodeState],
    stopping: &BTreeSet<TaskId>,
    service: ServiceId,
    slot: Slot,
) -> bool {
    for state in nodes {
        for task in state.tasks_in_slot(service, slot) {
            let is_own_task = task.node.is_some() && task.node == state.id;
            if is_own_task && state.is_reported_running(task.id) && !stopping.contains(&task.id) {
                return true;
            }
        }
    }
    false
}

/// Returns whether a slot no longer counts against the disruption budget: it is served again, or
/// some node has a state in which the slot will not be served.
fn is_disruption_over(
    nodes: &[NodeState],
    stopping: &BTreeSet<TaskId>,
    service: ServiceId,
    slot: Slot,
) -> bool {
    is_served(nodes, stopping, service, slot)
        || nodes
            .iter()
            .any(|state| expects_no_replacement(state, service, slot))
}

/// Returns whether the slot is no longer desired, or its replacement has failed or has no node.
fn expects_no_replacement(state: &NodeState, service: ServiceId, slot: Slot) -> bool {
    let desired: Vec<&Task> = state
        .tasks_in_slot(service, slot)
        .filter(|task| task.desired.is_live())
        .collect();
    if desired.is_empty() {
        return true;
    }

    desired.iter().any(|task| {
        let status = state.status(task.id);
        let has_failed = status.is_some_and(|status| status.ever_failed() || status.has_ended());
        task.node.is_none() || has_failed
    })
}

#[cfg(test)]
#[path = "replay_tests.rs"]
mod tests;
