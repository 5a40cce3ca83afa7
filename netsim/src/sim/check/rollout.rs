//! Disruption budget checks (U1, U2, D2). See [`crate::invariants::rollout`].

use super::World;
use crate::invariants::rollout::is_replaced;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::task::{Desired, Slot, Task, TaskPhase, TaskStatus};

impl World {
    /// Checks E1, U1, U2 and D2 just before node `n` stops the container `name`.
    pub(in crate::sim) fn check_stop(&mut self, n: usize, name: &str) {
        let now = self.now;
        let Some(container) = self.nodes[n].engine.containers.get(name) else { return };
        let id = container.plan.task;
        let serving = container.is_running() && container.accepts_at <= now;
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let Some(task) = core.store().task(id).cloned() else { return };
        self.trace.say(now, Some(n), || {
            let (slot, why) = (task.slot, &task.message);
            let phase = core.store().status(id).map_or("-", |s| s.phase.as_str());
            format!("stopping {id:?} of {slot:?} ({phase}, serving: {serving}): {why}")
        });
        if task.message == "another task has its slot" {
            self.probes.hit("a duplicate task in a slot was stopped");
        }
        if !task.desired.is_live() && !is_replaced(&task) {
            self.check.budgets.dropped(&task);
        }
        let said = core.store().status(id).is_some_and(|s| s.phase == TaskPhase::Running);
        if !serving || !said || task.desired.is_live() || self.nodes[n].gone {
            return;
        }
        let replaced = is_replaced(&task) && core.store().service(task.service).is_some();
        // It is enough that the replacement was running when the leader ordered the stop, even if
        // it has exited since.
        let ran = |s: &TaskStatus| matches!(s.phase, TaskPhase::Running | TaskPhase::Complete) || s.ever_failed();
        let seen = |t: &Task| {
            let status = core.store().status(t.id);
            let serves = t.desired.is_live() && status.is_some_and(ran);
            let ended = |s: &TaskStatus| matches!(s.phase, TaskPhase::Complete | TaskPhase::Failed);
            let served = t.replaces == Some(id) && status.is_some_and(ended);
            t.id != id && t.service == task.service && t.slot == task.slot && (serves || served)
        };
        // Without a health check, a task counts as serving as soon as it starts. It may have exited
        // after the leader saw that.
        let seen = core.store().tasks().any(seen);
        self.check_withdrawn(n, &task);
        if !replaced {
            return;
        }
        self.learn_budget(n, task.service);
        if seen || self.is_served(task.service, task.slot, id) {
            if self.check.budgets.starts_first_in_a_drain_alone(&task) {
                self.probes.hit("a drain used start-first for a service that updates stop-first");
            }
            return;
        }
        let mut budgets = std::mem::take(&mut self.check.budgets);
        let breaches = budgets.stopped(&task, now, |service, slot| self.is_over(service, slot));
        self.check.budgets = budgets;
        if self.is_calm() {
            for breach in breaches {
                self.judge(Some(breach));
            }
        }
    }

    /// Exempts `task`, which the leader `n` has just written, from the budget if it is a cancelled
    /// replacement.
    pub(super) fn note_called_off(&mut self, n: usize, task: &Task) {
        let (Some(core), Some(old)) = (self.nodes[n].core.as_ref(), task.replaces) else { return };
        let runs = |id| core.store().status(id).is_some_and(|s| s.phase == TaskPhase::Running);
        let old_stays = core.store().task(old).is_some_and(|t| t.desired.is_live());
        if task.desired == Desired::Shutdown && old_stays && !runs(old) && !runs(task.id) {
            self.check.budgets.called_off(task.id);
        }
    }

    /// Returns whether a container of this slot is serving, ignoring the task `except`.
    fn is_served(&self, service: ServiceId, slot: Slot, except: TaskId) -> bool {
        self.nodes.iter().any(|node| {
            node.engine.containers.values().any(|c| {
                c.plan.service == service
                    && c.plan.task != except
                    && c.serves(self.now)
                    && self.slot_of(c.plan.task) == Some(slot)
            })
        })
    }

    fn slot_of(&self, task: TaskId) -> Option<Slot> {
        self.live().find_map(|(_, core)| core.store().task(task)).map(|t: &Task| t.slot)
    }

    pub(super) fn forget_undisrupted(&mut self) {
        let mut budgets = std::mem::take(&mut self.check.budgets);
        budgets.forget(|service, slot| self.is_over(service, slot));
        self.check.budgets = budgets;
    }

    /// Returns whether a slot no longer counts against the disruption budget. That is the case if:
    ///
    /// - the slot is served again or is no longer desired;
    /// - its replacement has failed, or has lost its node and waits for another (seed 501038,
    ///   profile calm);
    /// - its replacement reports `running`. Without a health check, a task that exits right after
    ///   its start counts as serving until it reports the exit (seed 33496, profile calm, 600 s).
    fn is_over(&self, service: ServiceId, slot: Slot) -> bool {
        self.is_served(service, slot, TaskId::from_u128(0))
            || self.live().any(|(_, core)| {
                let of_slot: Vec<&Task> = core
                    .store()
                    .tasks()
                    .filter(|t| t.service == service && t.slot == slot && t.desired.is_live())
                    .collect();
                of_slot.is_empty()
                    || of_slot.iter().any(|t| {
                        let status = core.store().status(t.id);
                        let told = |s: &TaskStatus| s.phase == TaskPhase::Running || s.ever_failed() || s.is_over();
                        t.node.is_none() || status.is_some_and(told)
                    })
            })
    }

    fn learn_budget(&mut self, n: usize, service: ServiceId) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        for revision in core.store().revisions(service) {
            self.check.budgets.learn(service, revision.id, &revision.spec_json);
        }
    }
}
