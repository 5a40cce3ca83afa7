//! Trace checker for the lab. It merges the traces of real agents in time order and checks the
//! invariants.

use super::node_state::NodeState;
use super::records::{VersionHistory, check_status_progress, covers};
use super::rollout::{DisruptionBudgets, is_replaced};
use super::tasks::uses_paused_revision;
use super::{Violation, lease::LeaderHistory};
use peer_core::trace::{TraceEntry, TraceEvent};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Hlc, Key, Stamp, Term, Value};
use peer_model::spec;
use peer_model::task::{Slot, Task};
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
    versions: Vec<VersionHistory>,
    leaders: LeaderHistory,
    budgets: DisruptionBudgets,
    pruned_at: u64,
    known_tasks: BTreeSet<TaskId>,
    /// The node to which each task was first assigned.
    task_nodes: BTreeMap<TaskId, NodeId>,
    /// Tasks that are being stopped permanently. They no longer serve, even if their status is
    /// still `running`.
    stopping: BTreeSet<TaskId>,
    /// The keys that each write changed, by author and timestamp.
    written: BTreeMap<(NodeId, Hlc), BTreeSet<Key>>,
    /// The author and timestamp of each write that must not be lost.
    acknowledged: BTreeSet<(NodeId, Hlc)>,
    /// The pending writes that their nodes reported as lost.
    conflicts: BTreeSet<(NodeId, Hlc)>,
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
        let mut order: Vec<(u64, usize, usize)> = Vec::new();
        for (n, entries) in traces.iter().enumerate() {
            order.extend(
                entries
                    .iter()
                    .enumerate()
                    .map(|(i, entry)| (entry.at, n, i)),
            );
        }
        order.sort_unstable();
        for (_, n, i) in order {
            replay.step(n, &traces[n][i]);
        }
        replay
    }

    /// Returns the number of writes that were acknowledged or accepted as pending.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    fn report(&mut self, entry: &TraceEntry, violation: Option<Violation>) {
        if let Some(violation) = violation
            && self.violations.len() < MAX_VIOLATIONS
        {
            self.violations.push((entry.wall.0, violation));
        }
    }

    fn is_fault_free(&self, entry: &TraceEntry) -> bool {
        self.fault_free
            .iter()
            .any(|range| range.contains(&entry.wall.0))
    }

    fn step(&mut self, n: usize, entry: &TraceEntry) {
        for event in &entry.events {
            self.check_event(n, entry, event);
            self.nodes[n].apply(entry, event);
        }
        self.check_new_tasks(n, entry);
        if entry.at >= self.pruned_at + PRUNE_INTERVAL_US {
            self.pruned_at = entry.at;
            let mut budgets = std::mem::take(&mut self.budgets);
            budgets.prune(|service, slot| self.is_disruption_over(service, slot));
            self.budgets = budgets;
        }
    }

    fn check_event(&mut self, n: usize, entry: &TraceEntry, event: &TraceEvent) {
        let violation = match event {
            TraceEvent::Boot { node, promised, .. } => {
                self.versions[n].clear();
                let sent = self.nodes[n]
                    .promised
                    .filter(|_| self.nodes[n].id == Some(*node) && !self.restored.contains(&n));
                sent.filter(|sent| promised < sent).map(|sent| {
                    let (disk, sent) = (promised.round, sent.round);
                    Violation::new(
                        "L4",
                        format!("n{n} promised round {sent}, but its disk has round {disk} after a restart"),
                    )
                })
            }
            TraceEvent::LeaseHeld { term, .. } => self.check_leader(n, entry, *term),
            TraceEvent::Record {
                key,
                stamp,
                write,
                tombstone,
                value,
            } => {
                self.written
                    .entry((write.author, write.hlc))
                    .or_default()
                    .insert(key.clone());
                self.check_record(n, key, *stamp, *tombstone, value.as_deref())
            }
            TraceEvent::RecordPurged { key } => Some(Violation::new(
                "S2",
                format!("n{n}: {key:?} disappeared without leaving a tombstone"),
            )),
            TraceEvent::WriteAccepted { index, pending } => {
                // A pending write is only on the disk of the node that accepted it, so a disk
                // rollback may lose it.
                if let Some(id) = self.nodes[n]
                    .id
                    .filter(|_| !pending || !self.restored.contains(&n))
                {
                    self.acknowledged.insert((id, *index));
                }
                None
            }
            TraceEvent::WriteConflict { index } => {
                self.conflicts
                    .extend(self.nodes[n].id.map(|id| (id, *index)));
                None
            }
            TraceEvent::StopRequested { task } => {
                for violation in self.check_stop(n, entry, *task) {
                    self.report(entry, Some(violation));
                }
                None
            }
            TraceEvent::SizeLimitReached => Some(Violation::new(
                "trace",
                format!("the trace of n{n} is full: later events were not checked"),
            )),
            TraceEvent::LeaseLost { .. }
            | TraceEvent::Promised { .. }
            | TraceEvent::RoutesApplied { .. } => None,
        };
        self.report(entry, violation);
    }

    fn check_leader(&mut self, n: usize, entry: &TraceEntry, term: Term) -> Option<Violation> {
        if self.nodes[n].lease.is_none_or(|lease| lease.term != term) {
            self.terms.push((entry.wall.0, n, term));
        }
        let valid_lease = |(o, state): (usize, &NodeState)| {
            Some((
                o,
                state
                    .lease
                    .filter(|lease| o != n && lease.until > entry.at)?
                    .term,
            ))
        };
        let others: Vec<(usize, Term)> = self
            .nodes
            .iter()
            .enumerate()
            .filter_map(valid_lease)
            .collect();
        self.leaders.check_acquired(n, term, others)
    }

    fn check_record(
        &mut self,
        n: usize,
        key: &Key,
        stamp: Stamp,
        tombstone: bool,
        value: Option<&Value>,
    ) -> Option<Violation> {
        if let Some(Value::Revision(revision)) = value {
            self.budgets
                .add_revision(revision.service, revision.id, &revision.spec_json);
        }
        let move_violation = match value {
            Some(Value::Task(task)) => task.node.and_then(|node| {
                let first_node = *self.task_nodes.entry(task.id).or_insert(node);
                let text = format!(
                    "n{n} has {:?} on {node:?}, which was on {first_node:?}",
                    task.id
                );
                (first_node != node).then(|| Violation::new("P2", text))
            }),
            _ => None,
        };
        let version_violation =
            self.versions[n].observe(key, super::records::version(value, stamp), tombstone);
        let status_violation = match (
            value,
            self.nodes[n]
                .records
                .get(key)
                .and_then(|stored| stored.value.as_deref()),
        ) {
            (Some(Value::TaskStatus(new)), Some(Value::TaskStatus(old))) => {
                check_status_progress(old, new)
            }
            _ => None,
        };
        version_violation
            .or(status_violation)
            .map(
                |Violation {
                     invariant,
                     message: text,
                 }| Violation::new(invariant, format!("n{n}: {text}")),
            )
            .or(move_violation)
    }

    /// Checks E1 and the disruption budget when node `n` stops a task's container.
    fn check_stop(&mut self, n: usize, entry: &TraceEntry, id: TaskId) -> Vec<Violation> {
        let state = &self.nodes[n];
        let Some(task) = state.task(id).cloned() else {
            return Vec::new();
        };
        if task.desired.is_live() || !self.stopping.insert(id) || !state.is_reported_running(id) {
            return Vec::new();
        }
        let fault_free = self.is_fault_free(entry);
        let mut violations = Vec::new();
        if fault_free {
            self.planned_stops += 1;
            let routing_node = self
                .nodes
                .iter()
                .position(|state| state.routed.contains(&id));
            violations.extend(routing_node.map(|other| {
                Violation::new(
                    "E1",
                    format!(
                        "n{n} stops {id:?} while n{other} still routes to it: {}",
                        task.message
                    ),
                )
            }));
        }
        let replaced = is_replaced(&task) && state.service(task.service).is_some();
        if !is_replaced(&task) {
            self.budgets.mark_not_replaced(&task);
        }
        let takes_over = |t: &Task| {
            let same = t.id != id && t.service == task.service && t.slot == task.slot;
            same && t.desired.is_live() && state.is_reported_running(t.id)
        };
        if !replaced || state.tasks().any(takes_over) || self.is_served(task.service, task.slot) {
            return violations;
        }
        let mut budgets = std::mem::take(&mut self.budgets);
        let budget_violations = budgets.check_stop(&task, entry.at, |service, slot| {
            self.is_disruption_over(service, slot)
        });
        self.budgets = budgets;
        if fault_free {
            violations.extend(budget_violations.into_iter().map(
                |Violation {
                     invariant,
                     message: text,
                 }| Violation::new(invariant, format!("n{n}: {text}")),
            ));
        }
        violations
    }

    /// Returns whether a task of this slot is running, according to the task's own node.
    fn is_served(&self, service: ServiceId, slot: Slot) -> bool {
        self.nodes.iter().any(|state| {
            state.tasks().any(|t| {
                t.service == service
                    && t.slot == slot
                    && t.node.is_some()
                    && t.node == state.id
                    && state.is_reported_running(t.id)
                    && !self.stopping.contains(&t.id)
            })
        })
    }

    /// Returns whether a slot no longer counts against the disruption budget: it is served again,
    /// is no longer desired, or its replacement has failed or has no node.
    fn is_disruption_over(&self, service: ServiceId, slot: Slot) -> bool {
        self.is_served(service, slot)
            || self.nodes.iter().any(|state| {
                let is_in_slot =
                    |t: &&Task| t.service == service && t.slot == slot && t.desired.is_live();
                let failed = |t: &Task| {
                    t.node.is_none()
                        || state
                            .status(t.id)
                            .is_some_and(|s| s.ever_failed() || s.has_ended())
                };
                let mut live = state.tasks().filter(is_in_slot).peekable();
                live.peek().is_none() || live.any(failed)
            })
    }

    /// Checks the tasks that node `n` has just created against that node's own state (U3).
    fn check_new_tasks(&mut self, n: usize, entry: &TraceEntry) {
        let state = &self.nodes[n];
        let mut written_tasks = Vec::new();
        let mut violations = Vec::new();
        for event in &entry.events {
            let TraceEvent::Record {
                stamp,
                value: Some(value),
                ..
            } = event
            else {
                continue;
            };
            let Value::Task(task) = value.as_ref() else {
                continue;
            };
            written_tasks.push(task.id);
            let is_own_assignment =
                Some(stamp.author) == state.id && task.node.is_some() && task.desired.is_live();
            if !is_own_assignment || self.known_tasks.contains(&task.id) {
                continue;
            }
            let (rollout, service) = (state.rollout(task.service), state.service(task.service));
            let spec = |revision| spec::parse(state.spec_json(task.service, revision)?).ok();
            if uses_paused_revision(task, rollout, service.map(|s| s.current), spec) {
                let text = format!(
                    "n{n} created {:?} from a revision whose rollout is paused",
                    task.id
                );
                violations.push(Violation::new("U3", text));
            }
        }
        self.known_tasks.extend(written_tasks);
        for violation in violations {
            self.report(entry, Some(violation));
        }
    }

    /// Checks the final state: all nodes have the same records (S1), including every acknowledged
    /// write (S3).
    pub fn check_final_state(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (n, state) in self.nodes.iter().enumerate() {
            if let Some(key) = self
                .nodes
                .first()
                .and_then(|first| first.first_difference(state))
            {
                violations.push(Violation::new(
                    "S1",
                    format!("n0 and n{n} differ in {key:?}"),
                ));
            }
            for (author, index) in self.acknowledged.difference(&self.conflicts) {
                for key in self.written.get(&(*author, *index)).into_iter().flatten() {
                    let stored = state.records.get(key).map(|stored| stored.version);
                    if !covers(stored, *index) {
                        let text = format!(
                            "n{n} has {stored:?} of {key:?}, but {index:?} was acknowledged"
                        );
                        violations.push(Violation::new("S3", text));
                    }
                }
            }
        }
        violations.truncate(MAX_VIOLATIONS);
        violations
    }
}

#[cfg(test)]
#[path = "replay_tests.rs"]
mod tests;
