//! Disruption budget checks (U1, U2, D2). See [`crate::invariants::rollout`].

use super::mesh::check_deregistered;
use super::{is_reported_running, live_tasks_of};
use crate::invariants::rollout::{DisruptionBudgets, is_replaced};
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::probes;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};

/// The disruption budget of each service, and the slots that count against it.
#[derive(Debug, Default)]
pub struct BudgetChecker {
    budgets: DisruptionBudgets,
    /// The serving tasks that were stopped for replacement, by the task that each had replaced.
    stopped_successors: BTreeMap<TaskId, Task>,
    /// The tasks that had a replacement when the leader ordered their stop.
    replaced_before_stop: BTreeSet<TaskId>,
}

impl BudgetChecker {
    /// Checks E1, N2, U1, U2 and D2 just before node `n` stops the container `name`.
    pub fn check_stop(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize, name: &str) {
        let Some(container) = nodes[n].engine.containers.get(name) else {
            return;
        };
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        let store = core.inspect().store();
        let id = container.plan.task;
        let Some(task) = store.task(id) else {
            return;
        };

        let serving = container.is_running() && container.accepts_at <= ctx.now;
        ctx.log(Some(n), || {
            let phase = store.status(id).map_or("-", |status| status.phase.as_str());
            format!(
                "stopping {id:?} of {:?} ({phase}, serving: {serving}): {}",
                task.slot, task.message
            )
        });
        if task.reason == TaskReason::SlotTaken {
            ctx.coverage.hit("a duplicate task in a slot was stopped");
        }

        // The checks apply only to the stops that a leader has ordered.
        if !task.must_stop() {
            return;
        }
        let is_replacement = is_replaced(task) && !task.is_evicted;
        if !is_replacement {
            self.budgets.mark_not_replaced(task);
        }

        // Stopping a task that serves no client disrupts nothing.
        if !serving || !is_reported_running(core, id) || nodes[n].gone {
            return;
        }

        check_deregistered(ctx, nodes, n, task);
        super::network::check_deregistered(ctx, nodes, n, container);

        if is_replacement && store.service(task.service).is_some() {
            self.check_budget(ctx, nodes, core, task);
        }
    }

    /// Checks U1, U2 and D2 for a serving task that `core` stops in order to replace it.
    fn check_budget(&mut self, ctx: &mut Context, nodes: &Nodes, core: &Core, task: &Task) {
        let now = ctx.now;
        self.load_revisions(core, task.service);

        let stopped_successor = self
            .stopped_successors
            .remove(&task.id)
            .filter(|next| next.updated > task.updated);
        if let Some(old) = task.replaces {
            self.stopped_successors.insert(old, task.clone());
        }

        if has_replacement(core, task)
            || is_served(nodes, now, task.service, task.slot, Some(task.id))
        {
            if self.budgets.starts_first_only_for_drain(task) {
                ctx.coverage
                    .hit("a drain used start-first for a service that updates stop-first");
            }
            return;
        }

        // The removal of a slot deletes the record of a replacement that has exited.
        if self.replaced_before_stop.contains(&task.id) && rivals_of(core, task).next().is_none() {
            return;
        }

        // A later update may have stopped the serving successor while this task was still
        // deregistering. That later decision is the one that disrupts the slot.
        let cause = stopped_successor.as_ref().unwrap_or(task);
        let violations = self.budgets.check_stop(cause, now, |service, slot| {
            is_disruption_over(nodes, now, service, slot)
        });
        if violations.is_empty() {
            return;
        }
        if !ctx.is_fault_free() && ctx.is_exempt(Exemption::BudgetDuringFault) {
            return;
        }

        for violation in violations {
            ctx.report(Some(violation));
        }
    }

    /// Records whether `task`, which the leader `core` has just written, is stopped after its
    /// replacement has run.
    pub fn record_stop_order(&mut self, core: &Core, task: &Task) {
        // A replacement that is between two attempts has no container to stop, so `check_stop`
        // misses it.
        self.budgets.record_removed_slot(task);

        if task.desired == DesiredState::Shutdown && has_replacement(core, task) {
            self.replaced_before_stop.insert(task.id);
        }
    }

    /// Forgets the disruptions that are over.
    pub fn prune_disruptions(&mut self, nodes: &Nodes, now: u64) {
        self.budgets
            .prune(|service, slot| is_disruption_over(nodes, now, service, slot));
    }

    fn load_revisions(&mut self, core: &Core, service: ServiceId) {
        for revision in core.inspect().store().revisions(service) {
            self.budgets
                .add_revision(service, revision.id, &revision.spec_json);
        }
    }
}

/// Returns whether another task has served in the slot of `old`, according to the records of
/// `core`.
///
/// It is enough that the replacement was running when the leader ordered the stop, even if it has
/// exited since. Without a health check, a task counts as serving as soon as it starts.
fn has_replacement(core: &Core, old: &Task) -> bool {
    let store = core.inspect().store();
    for task in rivals_of(core, old) {
        let Some(status) = store.status(task.id) else {
            continue;
        };

        let has_run = matches!(status.phase, TaskPhase::Running | TaskPhase::Complete)
            || status.ever_failed();
        if task.desired.is_live() && has_run {
            return true;
        }

        // The direct successor counts even if the leader has given it up after its exit.
        let has_exited = matches!(status.phase, TaskPhase::Complete | TaskPhase::Failed);
        if task.replaces == Some(old.id) && has_exited {
            return true;
        }
    }

    false
}

/// Iterates over the other tasks in the slot of `task`.
fn rivals_of<'a>(core: &'a Core, task: &'a Task) -> impl Iterator<Item = &'a Task> {
    let tasks = core.inspect().store().tasks_of(task.service);
    tasks.filter(|other| other.id != task.id && other.slot == task.slot)
}

/// Returns whether a container of this slot is serving, ignoring the task `except`.
fn is_served(
    nodes: &Nodes,
    now: u64,
    service: ServiceId,
    slot: Slot,
    except: Option<TaskId>,
) -> bool {
    nodes
        .iter()
        .flat_map(|node| node.engine.containers.values())
        .filter(|container| container.plan.service == service && container.serves(now))
        .map(|container| container.plan.task)
        .any(|task| Some(task) != except && slot_of(nodes, task) == Some(slot))
}

fn slot_of(nodes: &Nodes, task: TaskId) -> Option<Slot> {
    nodes
        .running_cores()
        .find_map(|(_, core)| core.inspect().store().task(task))
        .map(|task| task.slot)
}

/// Returns whether a slot no longer counts against the disruption budget. That is the case if:
///
/// - the slot is served again or is no longer desired;
/// - its replacement has failed, or has lost its node and waits for another (seed 501038,
///   profile calm);
/// - its replacement reports `running`. Without a health check, a task that exits right after
///   its start counts as serving until it reports the exit (seed 33496, profile calm, 600 s).
fn is_disruption_over(nodes: &Nodes, now: u64, service: ServiceId, slot: Slot) -> bool {
    if is_served(nodes, now, service, slot, None) {
        return true;
    }

    nodes.running_cores().any(|(_, core)| {
        let tasks: Vec<&Task> = live_tasks_of(core, service)
            .filter(|task| task.slot == slot)
            .collect();
        tasks.is_empty() || tasks.iter().any(|task| has_outcome(core, task))
    })
}

/// Returns whether a replacement has no node, is running, or has failed or ended.
fn has_outcome(core: &Core, task: &Task) -> bool {
    if task.node.is_none() {
        probes::hit("a disruption ended because the replacement had no node");
        return true;
    }

    let status = core.inspect().store().status(task.id);
    status.is_some_and(reports_outcome)
}

/// Returns whether a status shows that its task is running, or has failed or ended.
fn reports_outcome(status: &TaskStatus) -> bool {
    status.phase == TaskPhase::Running || status.ever_failed() || status.has_ended()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::clock::SECOND;
    use crate::sim::plan::Plan;
    use crate::sim::world::World;

    /// One node that runs one replica of a start-first service without a health check.
    const PLAN: &str = r#"
        seed = 1
        profile = "one"
        nodes = 1
        secs = 60

        [conditions]
        min_latency_us = 200
        jitter_us = 200
        loss_permille = 0
        duplicate_permille = 0
        disk_latency_us = 300
        engine_latency_us = 10000
        drift_ppm = 0
        wall_offset_ms = 0
        client_interval_ms = 0
        keep_nodes_down = false

        [[ops]]
        at_ms = 12000
        node = 0
        op = "create"
        service = "s0"

        [ops.spec]
        image = "app:1"
        replicas = 1
        port = 0
        health_check = false
        start_first = true
        parallelism = 1
        on_failure = "pause"
        monitor_ms = 1000
        restart_delay_ms = 5000
    "#;

    /// Runs the simulation until the node has a task that meets `condition`, and returns that task.
    fn run_until_task(world: &mut World, condition: impl Fn(&Core, &Task) -> bool) -> Task {
        while world.advance(60 * SECOND) {
            assert_eq!(world.ctx.violation, None);

            let Some(core) = &world.cluster.nodes[0].core else {
                continue;
            };
            let mut tasks = core.inspect().store().tasks();
            if let Some(task) = tasks.find(|task| condition(core, task)) {
                return task.clone();
            }
        }

        panic!("no task met the condition");
    }

    /// Returns a simulation whose only task has just been assigned and is not running yet.
    fn world_with_assigned_task() -> (World, Task) {
        let mut world = World::new(&Plan::parse(PLAN).unwrap());
        let task = run_until_task(&mut world, |_, task| task.node.is_some());

        (world, task)
    }

    /// Returns the invariant that the node violates if it stops `task` while that task is serving.
    fn violation_of_stop(
        checker: &mut BudgetChecker,
        nodes: &Nodes,
        task: &Task,
    ) -> Option<&'static str> {
        // A new context is not fault-free yet, which must not excuse the stop.
        let mut ctx = Context::default();
        ctx.without_exemption = Some(Exemption::BudgetDuringFault);

        let core = nodes[0].core.as_ref().unwrap();
        checker.check_budget(&mut ctx, nodes, core, task);

        ctx.violation.map(|violation| violation.invariant)
    }

    /// The leader stops the next slot on this report, even if the container has already exited.
    #[test]
    fn disruption_ends_when_replacement_reports_running() {
        let (mut world, task) = world_with_assigned_task();
        let is_over = |world: &World| {
            is_disruption_over(&world.cluster.nodes, world.ctx.now, task.service, task.slot)
        };
        assert!(!is_over(&world));

        run_until_task(&mut world, |core, task| is_reported_running(core, task.id));

        // No container serves the slot, but the agent has not noticed that yet.
        world.cluster.nodes[0].engine.containers.clear();
        assert!(is_over(&world));
    }

    #[test]
    fn stop_of_cancelled_replacement_that_serves_alone_is_violation() {
        let (world, old) = world_with_assigned_task();
        let nodes = &world.cluster.nodes;
        let replacement = Task {
            id: TaskId::from_u128(1),
            replaces: Some(old.id),
            desired: DesiredState::Shutdown,
            ..old
        };

        let mut checker = BudgetChecker::default();
        assert_eq!(
            violation_of_stop(&mut checker, nodes, &replacement),
            Some("U2")
        );
    }
}
