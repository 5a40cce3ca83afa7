//! Task and scheduling checks.
//!
//! - P1: only the leader of a term writes decisions in that term.
//! - P2: a task stays on its node.
//! - P3: a task's status only moves forward.
//! - P4, D1, E2: every assignment is valid according to the state of the leader that made it.
//! - P5: a task has at most one container, and a node creates no container for an unknown task.
//! - P7: planning twice changes nothing.
//! - P8: a slot of an at-most-once service has at most one running container.
//! - P11: a task with the restart condition `none` starts once, and no node replaces it.
//! - U3: a paused update creates no new tasks, and a rollout's state only moves forward.

use super::desired_state::never_restarts;
use super::records::RecordChecker;
use super::survivors::check_provisional;
use crate::invariants::Violation;
use crate::invariants::rollout::check_rollout_progress;
use crate::invariants::tasks::{
    Reservations, check_at_most_once, check_single_container, reverts_without_rollback,
    unmet_constraint, uses_paused_revision,
};
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::disk_space::has_pressure_record;
use crate::sim::engine::Container;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_core::io::Timing;
use peer_core::view::NodeView;
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::nodes::{Availability, Liveness};
use peer_model::record::{Key, Record, Stamp, Term, Value};
use peer_model::services::rollout::Rollout;
use peer_model::spec;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task};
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
    /// The tasks that a leader has let run on a node.
    started: BTreeSet<TaskId>,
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
            started: BTreeSet::new(),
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

            // A provisional task is the only decision that a node may write without the lease.
            if let (Some(Value::Task(task)), Some(core)) = (&record.value, &nodes[n].core) {
                if record.is_provisional_task() {
                    self.task_nodes.insert(task.id, nodes[n].id);
                    self.provisional.insert(task.id);
                    check_provisional(ctx, nodes, n, core, task);
                    ctx.report_for_node(n, self.check_not_repeated(core, task));
                    continue;
                }
                if !task.is_provisional && self.provisional.contains(&task.id) {
                    self.provisional.remove(&task.id);
                    ctx.coverage.hit("a provisional replica was adopted");
                }
            }

            decided |= matches!(record.key, Key::Task(_));
            if !terms.contains(&Some(record.stamp.term)) {
                ctx.report_violation("P1", || {
                    format!(
                        "n{n} wrote {:?} in term {}, which it does not lead; its terms: {terms:?}",
                        record.key, record.stamp.term.round
                    )
                });
            }

            match &record.value {
                Some(Value::Task(task)) => self.check_assignment(ctx, nodes, n, task),
                Some(Value::Rollout(rollout)) => self.check_rollout(ctx, n, record.stamp, rollout),
                _ => {}
            }
        }

        if decided {
            if self.decisions.is_multiple_of(REPLAN_CHECK_INTERVAL) {
                check_replan_is_noop(ctx, nodes, n);
            }
            self.decisions += 1;
        }
    }

    /// Checks U3 for a version of a rollout that node `n` has just written.
    fn check_rollout(&mut self, ctx: &mut Context, n: usize, stamp: Stamp, rollout: &Rollout) {
        let known = self.rollouts.entry(rollout.service).or_default();
        let base = self.rollout_versions[n].get(&rollout.service).copied();
        let violation = check_rollout_progress(known, base, stamp, rollout);
        ctx.report_for_node(n, violation);

        if let Some((old_stamp, old)) = known.last() {
            let is_same_rollout = old.to == rollout.to && old.started == rollout.started;
            if is_same_rollout && old_stamp.author != stamp.author {
                ctx.coverage.hit("another leader continued a rollout");
            }
        }

        known.push((stamp, rollout.clone()));
    }

    /// Records node `n`'s version of each rollout, as the baseline for its next event.
    pub fn record_rollout_versions(&mut self, n: usize, core: &Core) {
        let store = core.inspect().store();
        for rollout in store.rollouts() {
            if let Some(record) = store.record(&Key::Rollout(rollout.service)) {
                self.rollout_versions[n].insert(rollout.service, record.stamp);
            }
        }
    }

    /// Checks P2 and V4 for a task that the leader `n` has just written. If this is the task's first
    /// assignment, also checks its node and its revision.
    fn check_assignment(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize, task: &Task) {
        if !task.desired.is_live() {
            return;
        }
        let Some(target) = task.node else {
            ctx.coverage.hit("a task was waiting for a node");
            return;
        };

        if task.desired == DesiredState::Running
            && self.started.insert(task.id)
            && let Some(core) = &nodes[n].core
        {
            ctx.report_for_node(n, super::volumes::missing_binding(core, task));
        }

        if let Some(first_node) = self.task_nodes.get(&task.id) {
            if *first_node != target {
                let first_node = nodes.index_of(*first_node);
                ctx.report_violation("P2", || {
                    format!(
                        "n{n} assigned {:?} to {target:?}, \
                         but it was already assigned to n{first_node:?}",
                        task.id
                    )
                });
            }
            return;
        }
        self.task_nodes.insert(task.id, target);

        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        if task.replaces.is_some() && task.desired == DesiredState::Running {
            ctx.coverage.hit("a replacement used start-first");
        }

        let violation = check_placement(ctx, core, task, target)
            .or_else(|| check_revision(core, task))
            .or_else(|| self.check_not_repeated(core, task));
        ctx.report_for_node(n, violation);
    }

    /// Checks P11 for a newly assigned task. A rollout may repeat a slot, because an operator has
    /// requested it. So may another run of a job.
    fn check_not_repeated(&self, core: &Core, task: &Task) -> Option<Violation> {
        let store = core.inspect().store();
        let spec = core.inspect().parsed_spec(task.revision)?;
        if !never_restarts(spec) || store.rollout(task.service).is_some() {
            return None;
        }

        let earlier = store.tasks_in(task.service, task.slot).find(|other| {
            other.id != task.id
                && other.revision == task.revision
                && other.run == task.run
                && self.started.contains(&other.id)
        })?;
        let message = format!(
            "{:?} repeats {:?}, whose restart condition is none",
            task.id, earlier.id
        );
        Some(Violation::new("P11", message))
    }
}

/// Checks U3 for the revision of a newly assigned task.
fn check_revision(core: &Core, task: &Task) -> Option<Violation> {
    let store = core.inspect().store();
    let id = task.id;
    let rollout = store.rollout(task.service);
    let current = store.service(task.service).map(|service| service.current);

    let spec_of = |revision| spec::parse(&store.revision(task.service, revision)?.spec_json).ok();
    if uses_paused_revision(task, rollout, current, spec_of) {
        let message = format!("{id:?} was created from a revision whose rollout is paused");
        return Some(Violation::new("U3", message));
    }

    let replaced = task.replaces.and_then(|old| store.task(old));
    if reverts_without_rollback(task, replaced, rollout, current) {
        let message = format!("{id:?} returns to the old revision without a rollback");
        return Some(Violation::new("U3", message));
    }

    None
}

/// Checks P2, P5, P8 and P11 after node `n` started a container of `task`.
pub fn check_started(ctx: &mut Context, nodes: &Nodes, n: usize, task: TaskId) {
    let container_nodes = nodes
        .iter()
        .flat_map(|node| node.engine.running(task).map(|_| node.index));
    let violation = check_single_container(task, n, container_nodes);
    ctx.report(violation);

    let is_repeated = nodes[n].engine.running(task).any(|container| {
        let plan = &container.plan;
        plan.attempt > 0 && plan.spec.restart.condition == spec::RestartCondition::None
    });
    if is_repeated {
        ctx.report_violation("P11", || {
            format!("n{n} restarted {task:?}, whose restart condition is none")
        });
    }

    check_slot(ctx, nodes, n, task);
}

/// Checks P8 if the task is at-most-once. Ignores containers on a node that cannot stop them
/// because its machine, engine or disk is down or stalled, or was until recently.
fn check_slot(ctx: &mut Context, nodes: &Nodes, n: usize, task: TaskId) {
    let mut containers = nodes[n].engine.running(task);
    let Some(started) = containers.find(|container| is_running_at_most_once(container)) else {
        return;
    };

    for node in nodes.iter() {
        for other in node.engine.containers.values() {
            if !is_running_at_most_once(other) {
                continue;
            }
            if !is_rival(started, other) && !is_of_removed_service(&nodes[n], started, other) {
                continue;
            }

            let can_fence =
                can_stop_containers(&nodes[n], ctx.now) && can_stop_containers(node, ctx.now);
            if !can_fence && ctx.is_exempt(Exemption::FrozenMachine) {
                continue;
            }

            let is_stale = may_have_stale_permit(&nodes[n], started, ctx.now)
                || may_have_stale_permit(node, other, ctx.now);
            if is_stale && ctx.is_exempt(Exemption::StoppedClocks) {
                continue;
            }

            ctx.report(check_at_most_once(task, n, [(other.plan.task, node.index)]));
        }
    }
}

/// Returns whether a container may run under a permit from before its node's clocks stood still, or
/// under one that the node granted itself with a lease from that time.
pub fn may_have_stale_permit(node: &Node, container: &Container, now: u64) -> bool {
    let Some(permit) = container.plan.spec.container.stop_after_disconnect else {
        return false;
    };

    let lease = Timing::default().lease_hold_duration;
    node.clock
        .spans_pause(node.clock.now(now).mono, lease + permit)
}

fn is_running_at_most_once(container: &Container) -> bool {
    container.is_running()
        && container
            .plan
            .spec
            .container
            .stop_after_disconnect
            .is_some()
}

/// Returns whether `other` belongs to a service that was removed before that of `container` was
/// created under the same name, according to the records of `node`.
fn is_of_removed_service(node: &Node, container: &Container, other: &Container) -> bool {
    if container.plan.service != other.plan.service {
        return false;
    }
    if container.plan.context.service_id == other.plan.context.service_id {
        return false;
    }

    let core = node.core.as_ref();
    core.and_then(|core| core.inspect().store().task(other.plan.task))
        .is_some_and(|task| task.reason == TaskReason::ServiceRemoved)
}

/// Returns whether two containers belong to different tasks of one slot.
fn is_rival(container: &Container, other: &Container) -> bool {
    let is_same_slot = container.plan.service == other.plan.service
        && container.plan.context.slot == other.plan.context.slot;
    is_same_slot && container.plan.task != other.plan.task
}

/// Returns whether a node's machine and engine are running, and have had time to recover from
/// faults. The agent may be dead or frozen, because the watchdog then stops the containers.
pub fn can_stop_containers(node: &Node, now: u64) -> bool {
    if !node.engine.up {
        return false;
    }

    // An agent that resumes can still send a start that it had decided before the pause.
    let resumed_at = if node.paused_until <= now {
        node.paused_until
    } else {
        0
    };
    let fault_end_times = [
        resumed_at,
        node.slow_until,
        node.engine.hung_until,
        node.engine.back_at,
        node.disk.full_until,
        node.disk.slow_until,
    ];
    let last = fault_end_times.into_iter().max().unwrap_or(0);
    now >= last + FENCING_GRACE_US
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

/// Checks P7: planning again changes nothing.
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

/// Checks the assignment of `task` to `target` against the state of the node that has made it.
pub fn check_placement(
    ctx: &mut Context,
    core: &Core,
    task: &Task,
    target: NodeId,
) -> Option<Violation> {
    let views = core.query().nodes();
    let Some(view) = views.iter().find(|view| view.id == target) else {
        let message = format!("{:?} was assigned to a node that is not a member", task.id);
        return Some(Violation::new("P4", message));
    };
    if let Some(violation) = check_node_state(core, task, view) {
        return Some(violation);
    }

    if views
        .iter()
        .any(|other| has_pressure_record(core, other.id))
    {
        ctx.coverage
            .hit("a task was placed while a node was short of disk space");
    }

    check_requirements(core, task, view)
}

/// Checks that a node is in a state in which it may get a new task (P4, D1, P9).
fn check_node_state(core: &Core, task: &Task, node: &NodeView) -> Option<Violation> {
    let id = task.id;
    if node.liveness > Liveness::Suspect {
        let message = format!("{id:?} was assigned to a node that is {:?}", node.liveness);
        return Some(Violation::new("P4", message));
    }

    let availability = node.spec.availability;
    let is_replica = matches!(task.slot, Slot::Replica(_));
    if availability != Availability::Active && is_replica && !resumes_on(core, task, node.id) {
        let message = format!("{id:?} was assigned to a node that is {availability:?}");
        return Some(Violation::new("D1", message));
    }

    if has_pressure_record(core, node.id) && !resumes_on(core, task, node.id) {
        let message = format!("{id:?} was assigned to a node that is short of disk space");
        return Some(Violation::new("P9", message));
    }

    None
}

/// Returns whether `task` continues one that was stopped on `node` for a copy of its volume.
fn resumes_on(core: &Core, task: &Task, node: NodeId) -> bool {
    core.inspect()
        .store()
        .tasks()
        .filter(|old| old.service == task.service && old.slot == task.slot)
        .any(|old| old.node == Some(node) && old.reason == TaskReason::VolumeUnavailable)
}

/// Checks that a node meets a task's constraints, and has capacity and free host ports for it.
fn check_requirements(core: &Core, task: &Task, node: &NodeView) -> Option<Violation> {
    let id = task.id;
    let spec = core.inspect().parsed_spec(task.revision)?;
    let description = node.description.as_ref();
    let hostname = description.map_or("", |description| description.hostname.as_str());
    if let Some(unmet) = unmet_constraint(spec, hostname) {
        let message = format!("{id:?} was assigned to {hostname}, which violates {unmet}");
        return Some(Violation::new("P4", message));
    }

    let cpus = description.map_or(0, |description| description.nano_cpus);
    let memory = description.map_or(0, |description| description.memory_bytes);
    let reserved = other_reservations(core, node.id, id)?;
    let (invariant, text) = reserved.check_addition(spec, cpus, memory)?;
    let message = format!("{id:?} was assigned to {hostname}: {text}");
    Some(Violation::new(invariant, message))
}

/// Returns what the tasks on `node` other than `except` reserve, or `None` if a spec is missing.
fn other_reservations(core: &Core, node: NodeId, except: TaskId) -> Option<Reservations> {
    let store = core.inspect().store();
    let tasks_on_node = || store.tasks().filter(|task| task.node == Some(node));

    let mut reserved = Reservations::default();
    for task in tasks_on_node().filter(|task| task.id != except) {
        let has_ended = store
            .status(task.id)
            .is_some_and(|status| status.has_ended());
        if has_ended && !task.desired.is_live() {
            continue;
        }

        // A task's reservation does not count if its replacement is waiting on the same node to
        // take it over.
        let has_waiting_replacement = tasks_on_node()
            .any(|next| next.replaces == Some(task.id) && next.desired == DesiredState::Ready);
        if !has_waiting_replacement {
            reserved.add(core.inspect().parsed_spec(task.revision)?);
        }
    }

    Some(reserved)
}
