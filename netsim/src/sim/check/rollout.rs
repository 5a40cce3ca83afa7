//! Disruption budget checks (U1, U2, D2). See [`crate::invariants::rollout`].

use super::mesh::check_deregistered;
use crate::invariants::rollout::{DisruptionBudgets, is_replaced};
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::Nodes;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use std::collections::{BTreeMap, BTreeSet};

/// The disruption budget of each service, and the slots that count against it.
#[derive(Debug, Default)]
pub struct BudgetChecker {
    budgets: DisruptionBudgets,
    /// Replacements that the leader cancelled while neither they nor the old task were reported as
    /// running. Such a task may start serving while the decision is in transit. Otherwise an update
    /// to a working revision would have to wait until the broken revision times out.
    cancelled: BTreeSet<TaskId>,
    /// The serving tasks that were stopped for replacement, by the task that each had replaced.
    stopped_successors: BTreeMap<TaskId, Task>,
}

impl BudgetChecker {
    /// Checks E1, N2, U1, U2 and D2 just before node `n` stops the container `name`.
    pub fn check_stop(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize, name: &str) {
        let now = ctx.now;
        let Some(container) = nodes[n].engine.containers.get(name) else {
            return;
        };
        let id = container.plan.task;
        let serving = container.is_running() && container.accepts_at <= now;
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        let Some(task) = core.inspect().store().task(id).cloned() else {
            return;
        };
        ctx.log(Some(n), || {
            let (slot, reason) = (task.slot, &task.message);
            let phase = core
                .inspect()
                .store()
                .status(id)
                .map_or("-", |s| s.phase.as_str());
            format!("stopping {id:?} of {slot:?} ({phase}, serving: {serving}): {reason}")
        });
        if task.message == "another task has its slot" {
            ctx.coverage.hit("a duplicate task in a slot was stopped");
        }
        if !task.desired.is_live() && !is_replaced(&task) {
            self.budgets.mark_not_replaced(&task);
        }
        let reported_running = core
            .inspect()
            .store()
            .status(id)
            .is_some_and(|s| s.phase == TaskPhase::Running);
        if !serving || !reported_running || task.desired.is_live() || nodes[n].gone {
            return;
        }
        let replaced = is_replaced(&task) && core.inspect().store().service(task.service).is_some();
        // It is enough that the replacement was running when the leader ordered the stop, even if
        // it has exited since.
        let ran = |s: &TaskStatus| {
            matches!(s.phase, TaskPhase::Running | TaskPhase::Complete) || s.ever_failed()
        };
        let is_replacement = |t: &Task| {
            let status = core.inspect().store().status(t.id);
            let serves = t.desired.is_live() && status.is_some_and(ran);
            let ended = |s: &TaskStatus| matches!(s.phase, TaskPhase::Complete | TaskPhase::Failed);
            let served = t.replaces == Some(id) && status.is_some_and(ended);
            t.id != id && t.service == task.service && t.slot == task.slot && (serves || served)
        };
        // Without a health check, a task counts as serving as soon as it starts. It may have exited
        // after the leader saw that.
        let has_replacement = core.inspect().store().tasks().any(is_replacement);
        check_deregistered(ctx, nodes, n, &task);
        super::network::check_deregistered(ctx, nodes, n, container);
        if !replaced {
            return;
        }
        self.load_revisions(nodes, n, task.service);
        let stopped_successor = self
            .stopped_successors
            .remove(&id)
            .filter(|next| next.updated > task.updated);
        self.stopped_successors
            .extend(task.replaces.map(|old| (old, task.clone())));
        if has_replacement || is_served(nodes, now, task.service, task.slot, id) {
            if self.budgets.starts_first_only_for_drain(&task) {
                ctx.coverage
                    .hit("a drain used start-first for a service that updates stop-first");
            }
            return;
        }
        if self.cancelled.contains(&id) && ctx.is_exempt(Exemption::CancelledReplacement) {
            return;
        }
        // A later update may have stopped the serving successor while this task was still
        // deregistering. That later decision is the one that disrupts the slot.
        let cause = stopped_successor.unwrap_or(task);
        let violations = self.budgets.check_stop(&cause, now, |service, slot| {
            is_disruption_over(nodes, now, service, slot)
        });
        if !violations.is_empty()
            && (ctx.is_fault_free() || !ctx.is_exempt(Exemption::BudgetDuringFault))
        {
            for violation in violations {
                ctx.report(Some(violation));
            }
        }
    }

    /// Exempts `task`, which the leader `n` has just written, from the budget if it is a cancelled
    /// replacement.
    pub fn record_cancelled_replacement(&mut self, nodes: &Nodes, n: usize, task: &Task) {
        // A replacement that is between two attempts has no container to stop, so `check_stop` misses it.
        self.budgets.record_removed_slot(task);
        let (Some(core), Some(old)) = (nodes[n].core.as_ref(), task.replaces) else {
            return;
        };
        let runs = |id| {
            core.inspect()
                .store()
                .status(id)
                .is_some_and(|s| s.phase == TaskPhase::Running)
        };
        let old_stays = core
            .inspect()
            .store()
            .task(old)
            .is_some_and(|t| t.desired.is_live());
        if task.desired == DesiredState::Shutdown && old_stays && !runs(old) && !runs(task.id) {
            self.cancelled.insert(task.id);
        }
    }

    /// Forgets the disruptions that are over.
    pub fn prune_disruptions(&mut self, nodes: &Nodes, now: u64) {
        self.budgets
            .prune(|service, slot| is_disruption_over(nodes, now, service, slot));
    }

    fn load_revisions(&mut self, nodes: &Nodes, n: usize, service: ServiceId) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        for revision in core.inspect().store().revisions(service) {
            self.budgets
                .add_revision(service, revision.id, &revision.spec_json);
        }
    }
}

/// Returns whether a container of this slot is serving, ignoring the task `except`.
fn is_served(nodes: &Nodes, now: u64, service: ServiceId, slot: Slot, except: TaskId) -> bool {
    nodes.iter().any(|node| {
        node.engine.containers.values().any(|c| {
            c.plan.service == service
                && c.plan.task != except
                && c.serves(now)
                && slot_of(nodes, c.plan.task) == Some(slot)
        })
    })
}

fn slot_of(nodes: &Nodes, task: TaskId) -> Option<Slot> {
    nodes
        .running_cores()
        .find_map(|(_, core)| core.inspect().store().task(task))
        .map(|t: &Task| t.slot)
}

/// Returns whether a slot no longer counts against the disruption budget. That is the case if:
///
/// - the slot is served again or is no longer desired;
/// - its replacement has failed, or has lost its node and waits for another (seed 501038,
///   profile calm);
/// - its replacement reports `running`. Without a health check, a task that exits right after
///   its start counts as serving until it reports the exit (seed 33496, profile calm, 600 s).
fn is_disruption_over(nodes: &Nodes, now: u64, service: ServiceId, slot: Slot) -> bool {
    is_served(nodes, now, service, slot, TaskId::from_u128(0))
        || nodes.running_cores().any(|(_, core)| {
            let slot_tasks: Vec<&Task> = core
                .inspect()
                .store()
                .tasks()
                .filter(|t| t.service == service && t.slot == slot && t.desired.is_live())
                .collect();
            slot_tasks.is_empty()
                || slot_tasks.iter().any(|t| {
                    let status = core.inspect().store().status(t.id);
                    let has_result = |s: &TaskStatus| {
                        s.phase == TaskPhase::Running || s.ever_failed() || s.has_ended()
                    };
                    t.node.is_none() || status.is_some_and(has_result)
                })
        })
}
