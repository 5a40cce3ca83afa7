//! Task and scheduling checks.
//!
//! - P1: only the leader of a term writes decisions in that term.
//! - P2: a task stays on its node.
//! - P3: a task's status only moves forward.
//! - P4, D1, E2: every assignment is valid according to the state of the leader that made it.
//! - P5: a task has at most one container, and a node creates no container for an unknown task.
//! - P7: planning twice changes nothing.
//! - P8: a slot of an at-most-once service has at most one running container.
//! - U3: a paused update creates no new tasks, and a rollout's state only moves forward.

use super::records::RecordChecker;
use super::survivors::check_provisional;
use crate::invariants::rollout::check_rollout_progress;
use crate::invariants::tasks::{
    Reservations, check_at_most_once, check_single_container, reverts_without_rollback,
    uses_paused_revision,
};
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::disk_space::has_pressure_record;
use crate::sim::engine::Container;
use crate::sim::exemptions::Exemption;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::{Availability, Liveness};
use peer_model::record::{Key, Record, Stamp, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::spec;
use peer_model::task::{DesiredState, Slot, Task};
use peer_model::volume::VOLUME_STOP_REASON;
use std::collections::{BTreeMap, BTreeSet};

/// P7 is checked once per this many events in which the leader wrote a task.
const REPLAN_CHECK_INTERVAL: u64 = 4;
/// Time that an agent gets after a fault to find its containers and stop them, before P8 applies to
/// it again.
const FENCING_GRACE_US: u64 = 12 * SECOND;

/// The history of the leaders' decisions.
#[derive(Debug)]
pub struct TaskChecker {
    /// Every version of every rollout.
    rollouts: BTreeMap<ServiceId, Vec<(Stamp, Rollout)>>,
    /// The node to which each task was first assigned.
    task_nodes: BTreeMap<TaskId, NodeId>,
    /// The provisional tasks that no leader has adopted.
    provisional: BTreeSet<TaskId>,
    /// Each node's version of each rollout after its last event.
    rollout_versions: Vec<BTreeMap<ServiceId, Stamp>>,
    /// Number of events in which a leader wrote a task.
    decisions: u64,
}

impl TaskChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        let rollout_versions = vec![BTreeMap::new(); nodes];
        Self {
            rollouts: BTreeMap::new(),
            task_nodes: BTreeMap::new(),
            provisional: BTreeSet::new(),
            rollout_versions,
            decisions: 0,
        }
    }

    /// Forgets the view of node `n`, whose process is about to end.
    pub fn on_process_end(&mut self, n: usize) {
        self.rollout_versions[n].clear();
    }

    /// Checks the records that node `n` wrote during this event against that node's own state.
    /// `terms` are the terms that it led before and after the event.
    pub fn check_decisions(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        new_records: &[&Record],
        terms: [Option<Term>; 2],
    ) {
        let mut decided = false;
        for record in new_records {
            if !record.key.is_leader_owned() {
                continue;
            }
            if let (Some(Value::Task(task)), Some(core)) = (&record.value, &nodes[n].core) {
                if record.is_provisional_task() {
                    self.task_nodes.insert(task.id, nodes[n].id);
                    self.provisional.insert(task.id);
                    check_provisional(ctx, nodes, n, core, task);
                    continue;
                }
                if !task.is_provisional && self.provisional.remove(&task.id) {
                    ctx.coverage.hit("a provisional replica was adopted");
                }
            }
            decided |= matches!(record.key, Key::Task(_));
            if !terms.contains(&Some(record.stamp.term)) {
                let (key, term) = (&record.key, record.stamp.term.round);
                ctx.report_violation("P1", || {
                    format!("n{n} wrote {key:?} in term {term}, which it does not lead; its terms: {terms:?}")
                });
            }
            match &record.value {
                Some(Value::Task(task)) => self.check_assignment(ctx, nodes, n, task),
                Some(Value::Rollout(rollout)) => {
                    let known = self.rollouts.entry(rollout.service).or_default();
                    let from = self.rollout_versions[n].get(&rollout.service).copied();
                    let violation = check_rollout_progress(known, from, record.stamp, rollout);
                    let is_other_leader = known.last().is_some_and(|(stamp, old)| {
                        stamp.author != record.stamp.author
                            && (old.to, old.started) == (rollout.to, rollout.started)
                    });
                    known.push((record.stamp, rollout.clone()));
                    if is_other_leader {
                        ctx.coverage.hit("another leader continued a rollout");
                    }
                    ctx.report_for_node(n, violation);
                }
                _ => {}
            }
        }
        if decided && self.decisions.is_multiple_of(REPLAN_CHECK_INTERVAL) {
            check_replan_is_noop(ctx, nodes, n);
        }
        self.decisions += u64::from(decided);
    }

    /// Records node `n`'s version of each rollout, as the baseline for its next event.
    pub fn record_rollout_versions(&mut self, n: usize, core: &Core) {
        for rollout in core.inspect().store().rollouts() {
            if let Some(record) = core
                .inspect()
                .store()
                .record(&Key::Rollout(rollout.service))
            {
                self.rollout_versions[n].insert(rollout.service, record.stamp);
            }
        }
    }

    fn check_assignment(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize, task: &Task) {
        let Some(target) = task.node.filter(|_| task.desired.is_live()) else {
            if task.node.is_none() && task.desired.is_live() {
                ctx.coverage.hit("a task was waiting for a node");
            }
            return;
        };
        match self.task_nodes.get(&task.id) {
            Some(first_node) if *first_node == target => return,
            Some(first_node) => {
                let first_node = nodes.index_of(*first_node);
                ctx.report_violation("P2", || {
                    format!("n{n} assigned {:?} to {target:?}, but it was already assigned to n{first_node:?}", task.id)
                });
                return;
            }
            None => drop(self.task_nodes.insert(task.id, target)),
        }
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        let mut violation = check_placement(ctx, core, task, target);
        let rollout = core.inspect().store().rollout(task.service);
        let current = core
            .inspect()
            .store()
            .service(task.service)
            .map(|s| s.current);
        let spec = |revision| {
            spec::parse(
                &core
                    .inspect()
                    .store()
                    .revision(task.service, revision)?
                    .spec_json,
            )
            .ok()
        };
        if uses_paused_revision(task, rollout, current, spec) {
            violation = violation.or(Some((
                "U3",
                format!(
                    "{:?} was created from a revision whose rollout is paused",
                    task.id
                ),
            )));
        }
        let replaced = task
            .replaces
            .and_then(|old| core.inspect().store().task(old));
        if reverts_without_rollback(task, replaced, rollout, current) {
            violation = violation.or(Some((
                "U3",
                format!(
                    "{:?} returns to the old revision without a rollback",
                    task.id
                ),
            )));
        }
        if task.replaces.is_some() && task.desired == DesiredState::Running {
            ctx.coverage.hit("a replacement used start-first");
        }
        if let Some((invariant, text)) = violation {
            ctx.report_violation(invariant, || format!("n{n}: {text}"));
        }
    }
}

/// Checks P2, P5 and P8 after node `n` started a container of `task`.
pub fn check_started(ctx: &mut Context, nodes: &Nodes, n: usize, task: TaskId) {
    let container_nodes = nodes
        .iter()
        .flat_map(|node| node.engine.running(task).map(|_| node.index));
    let violation = check_single_container(task, n, container_nodes);
    ctx.report(violation);
    check_slot(ctx, nodes, n, task);
}

/// Checks P8 if the task is at-most-once. Ignores containers on a node that cannot stop them
/// because its agent, engine or disk is down or stalled, or was until recently.
fn check_slot(ctx: &mut Context, nodes: &Nodes, n: usize, task: TaskId) {
    let slot_of = |c: &Container| {
        let is_at_most_once =
            c.is_running() && c.plan.spec.container.stop_after_disconnect.is_some();
        is_at_most_once.then_some((c.plan.service, c.plan.context.slot))
    };
    let Some(slot) = nodes[n].engine.running(task).find_map(slot_of) else {
        return;
    };
    let containers = nodes.iter().enumerate().flat_map(|(o, node)| {
        let here = node
            .engine
            .containers
            .values()
            .filter(|c| slot_of(c) == Some(slot) && c.plan.task != task);
        here.map(move |c| (c.plan.task, o))
    });
    for (other, o) in containers {
        let is_excusable =
            !can_stop_containers(ctx, nodes, n) || !can_stop_containers(ctx, nodes, o);
        if !(is_excusable && ctx.is_exempt(Exemption::FencingWithoutAgent)) {
            ctx.report(check_at_most_once(task, n, [(other, o)]));
        }
    }
}

fn can_stop_containers(ctx: &Context, nodes: &Nodes, n: usize) -> bool {
    let node = &nodes[n];
    let fault_end_times = [
        node.started_at,
        node.paused_until,
        node.slow_until,
        node.engine.hung_until,
        node.engine.back_at,
        node.disk.full_until,
        node.disk.slow_until,
    ];
    let last = fault_end_times.into_iter().max().unwrap_or(0);
    node.core.is_some()
        && node.restart_at.is_none()
        && node.engine.up
        && ctx.now >= last + FENCING_GRACE_US
}

/// Checks P2 and P5 if node `n` creates a container.
pub fn check_engine_op(
    ctx: &mut Context,
    nodes: &Nodes,
    records: &RecordChecker,
    n: usize,
    operation: &EngineOp,
) {
    let EngineOp::Create(plan) = operation else {
        return;
    };
    let task = plan.task;
    let Some(core) = nodes[n].core.as_ref() else {
        return;
    };
    match core.inspect().store().task(task) {
        // The task may have been deleted while this operation waited for a disk write. The node
        // removes the container next.
        None if records.was_deleted(&Key::Task(task), nodes[n].id) => {}
        None => ctx.report_violation("P5", || {
            format!("n{n} created a container for {task:?} without a task record")
        }),
        Some(known) if known.node != Some(nodes[n].id) => {
            ctx.report_violation("P2", || {
                format!("n{n} created a container for task {task:?}, which is not assigned to it")
            });
        }
        Some(_) => {}
    }
}

fn check_replan_is_noop(ctx: &mut Context, nodes: &Nodes, n: usize) {
    let node = &nodes[n];
    let Some(core) = node.core.as_ref() else {
        return;
    };
    let changes = core.inspect().dry_run_plan(node.clock.now(ctx.now));
    if let Some(first) = changes.first() {
        ctx.report_violation("P7", || {
            format!(
                "planning again on n{n} would make {} more changes, starting with: {first}",
                changes.len()
            )
        });
    }
}

/// Returns the invariant id and a message if assigning `task` to `target` is invalid according to
/// the leader's own state.
pub fn check_placement(
    ctx: &mut Context,
    core: &Core,
    task: &Task,
    target: NodeId,
) -> Option<(&'static str, String)> {
    let id = task.id;
    let views = core.query().nodes();
    let Some(view) = views.iter().find(|v| v.id == target) else {
        return Some((
            "P4",
            format!("{id:?} was assigned to a node that is not a member"),
        ));
    };
    if view.liveness > Liveness::Suspect {
        return Some((
            "P4",
            format!("{id:?} was assigned to a node that is {:?}", view.liveness),
        ));
    }
    // A task that was stopped for a copy of its volume resumes on its node.
    let was_held = |t: &Task| {
        (t.service, t.slot, t.node) == (task.service, task.slot, Some(target))
            && t.message == VOLUME_STOP_REASON
    };
    let resumes = || core.inspect().store().tasks().any(was_held);
    if view.spec.availability != Availability::Active
        && matches!(task.slot, Slot::Replica(_))
        && !resumes()
    {
        return Some((
            "D1",
            format!(
                "{id:?} was assigned to a node that is {:?}",
                view.spec.availability
            ),
        ));
    }
    if has_pressure_record(core, target) && !resumes() {
        return Some((
            "P9",
            format!("{id:?} was assigned to a node that is short of disk space"),
        ));
    }
    if views
        .iter()
        .any(|other| has_pressure_record(core, other.id))
    {
        ctx.coverage
            .hit("a task was placed while a node was short of disk space");
    }
    let spec = core.inspect().parsed_spec(task.revision)?;
    let hostname = view
        .description
        .as_ref()
        .map_or("", |description| description.hostname.as_str());
    if let Some(unmet) = crate::invariants::tasks::unmet_constraint(spec, hostname) {
        return Some((
            "P4",
            format!("{id:?} was assigned to {hostname}, which violates {unmet}"),
        ));
    }
    let mut reserved = Reservations::default();
    let tasks_on_node = core
        .inspect()
        .store()
        .tasks()
        .filter(|t| t.node == Some(target));
    // A task's reservation does not count if its replacement is waiting on the same node to take it
    // over.
    let has_waiting_replacement = |old: TaskId| {
        core.inspect().store().tasks().any(|t| {
            t.replaces == Some(old) && t.node == Some(target) && t.desired == DesiredState::Ready
        })
    };
    for other in tasks_on_node {
        let finished = core
            .inspect()
            .store()
            .status(other.id)
            .is_some_and(|s| s.has_ended())
            && !other.desired.is_live();
        if !finished && !has_waiting_replacement(other.id) && other.id != id {
            reserved.add(core.inspect().parsed_spec(other.revision)?);
        }
    }
    let (cpus, memory) = view.description.as_ref().map_or((0, 0), |description| {
        (description.nano_cpus, description.memory_bytes)
    });
    // Two leaders may have overcommitted the node earlier. This assignment is not the cause of
    // that.
    if reserved.check_capacity(cpus, memory).is_some()
        && ctx.is_exempt(Exemption::OvercommittedNode)
    {
        return None;
    }
    reserved.add(spec);
    reserved
        .check_capacity(cpus, memory)
        .map(|(invariant, text)| {
            (
                invariant,
                format!("{id:?} was assigned to {hostname}: {text}"),
            )
        })
}
