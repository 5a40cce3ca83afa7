//! The orchestrator, which reconciles the desired state of services with their observed state.
//!
//! The leader calls [`reconcile`], which performs no I/O and returns the records to write.
//! `rolling_update` handles long-running services, and `job` handles services that run to
//! completion.
//!
//! A new spec, a rollback, a drain, a changed constraint, a lost node and a task that keeps failing
//! on its node all lead to the same action: replace the task. They share one disruption budget per
//! service.
//!
//! All state that must survive a leader change is stored in replicated records. [`SoftState`] holds
//! only what a new leader can rebuild by waiting.
//!
//! # Invariants
//!
//! - Reconciliation is idempotent: `reconcile(apply(reconcile(x)))` contains no changes.
//! - A task's desired state only advances.
//! - A task's node never changes once it is set.
//! - The last serving task of a slot is stopped only after its successor was observed serving
//!   (start-first) or ready to start (stop-first).

mod job;
mod soft_state;
mod fencing;
mod placement;
mod task_reaper;
mod rolling_update;
mod rollout_status;
mod slots;
mod task_overlay;
#[cfg(test)]
mod tests;

pub use soft_state::Memory;

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::node::{Availability, EngineState, Liveness};
use peer_model::object::FileRef;
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::service::Service;
use peer_model::spec::{ServiceSpec, UpdateConfig};
use peer_model::task::{Desired, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::{Mono, Now, sooner};
use peer_scheduler::{Demand, NodeInfo, Placer, Vacating};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use task_overlay::Tasks;

/// An engine that is unreachable for this long is treated like a down node. The value is close to
/// the time needed to detect a node failure, and long enough for a quick engine restart that keeps
/// its containers running.
const ENGINE_GRACE: Duration = Duration::from_secs(2);

/// The cluster state that [`reconcile`] reads.
pub struct View<'a> {
    /// All services, with their tasks.
    pub services: BTreeMap<ServiceId, ServiceState<'a>>,
    /// All nodes.
    pub nodes: &'a BTreeMap<NodeId, NodeInfo>,
    /// Tasks whose service has been removed.
    pub orphans: Vec<Orphan<'a>>,
    /// Tasks that a previous leader created and that have no node in the local store.
    pub inherited: BTreeSet<TaskId>,
    /// Number of ended tasks to keep per slot.
    pub history: usize,
    /// Returns whether a secret or config is a template that is rendered separately for each task.
    pub is_template: Box<dyn Fn(&FileRef) -> bool + 'a>,
}

/// A task whose service has been removed.
pub struct Orphan<'a> {
    /// The task's assignment.
    pub task: &'a Task,
    /// The latest status from the task's node, if any.
    pub status: Option<&'a TaskStatus>,
    /// The spec of the task's revision, if it is still available.
    pub spec: Option<Arc<ServiceSpec>>,
}

/// The desired and observed state of one service.
pub struct ServiceState<'a> {
    /// The service record.
    pub service: &'a Service,
    /// The spec of each revision that the service, its rollout or its tasks refer to. Revisions
    /// missing from the local store are omitted.
    pub specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    /// The latest rollout, if any.
    pub rollout: Option<&'a Rollout>,
    /// The service's tasks, each with its latest status.
    pub tasks: Vec<(&'a Task, Option<&'a TaskStatus>)>,
}

impl ServiceState<'_> {
    /// Returns whether a rollback's target revision is missing from the local store.
    fn lacks_the_way_back(&self) -> bool {
        let back = self.rollout.filter(|r| r.to == self.service.current && r.state.is_rollback());
        let known = |revision: &RevisionId| self.specs.contains_key(revision);
        back.is_some_and(|r| !known(&r.target(self.service.rolled_back))) && known(&self.service.current)
    }
}

/// The result of [`reconcile`].
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// The records to write or delete. There is at most one change per task.
    pub changes: Vec<Change>,
    /// The time at which to reconcile again, even if nothing has changed.
    pub wake: Option<Mono>,
}

/// A write to the replicated store.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// Creates or updates a task's assignment.
    PutTask(Task),
    /// Deletes a task's assignment and status.
    RemoveTask(TaskId),
    /// Creates or updates a service's rollout record.
    PutRollout(Rollout),
    /// Deletes a service's rollout record.
    RemoveRollout(ServiceId),
}

/// Computes the changes that move all services toward their desired state.
///
/// Idle services are skipped, so the caller must report changes with [`SoftState::mark_dirty`].
/// `new_id` must return a unique id on each call.
pub fn plan(view: &View, memory: &mut Memory, now: Now, new_id: &mut dyn FnMut() -> TaskId) -> Plan {
    memory.observe(view, now.mono);
    let mut placer = Placer::new(view.nodes);
    occupy(view, &mut placer);
    let mut out = Plan::default();
    memory.begin_moves(view, now.mono);
    for (id, state) in &view.services {
        let wake = match memory.rests(*id, now.mono) {
            Some(wake) => wake,
            None => plan_service(view, state, memory, &mut placer, now, new_id, &mut out.changes),
        };
        out.wake = sooner(out.wake, wake);
    }
    task_reaper::orphans(view, memory, now, &mut out);
    out
}

/// Reconciles one service and returns its next timer, if any.
fn plan_service(
    view: &View,
    state: &ServiceState,
    memory: &mut Memory,
    placer: &mut Placer,
    now: Now,
    new_id: &mut dyn FnMut() -> TaskId,
    changes: &mut Vec<Change>,
) -> Option<Mono> {
    let before = changes.len();
    let wake = ServicePlan::new(view, state, now).run(memory, placer, new_id, changes);
    // A service with unplaced tasks is never idle, because other services may free capacity at any
    // time.
    let waits = state.tasks.iter().any(|(task, _)| task.node.is_none() && task.desired.is_live());
    if changes.len() == before && !waits {
        memory.rest(state.service.id, wake, now.mono);
    }
    wake
}

/// Records the reservations of all existing tasks in the scheduler.
fn occupy(view: &View, placer: &mut Placer) {
    let mut occupy = |task: &Task, status: Option<&TaskStatus>, spec: Option<&Arc<ServiceSpec>>, waits: bool| {
        let (Some(node), Some(spec)) = (task.node, spec) else { return };
        match takes_room(task, status) {
            false => {}
            true if waits => placer.occupy_in_turn(node, task.service, spec),
            true => placer.occupy(node, task.service, spec),
        }
    };
    for state in view.services.values() {
        for (task, status) in &state.tasks {
            let runs_here = |old: TaskId| {
                let mut tasks = state.tasks.iter();
                tasks.any(|(t, s)| t.id == old && t.node == task.node && takes_room(t, *s))
            };
            // A task that is stopping, or that waits for its predecessor on the same node, must not
            // evict running tasks.
            let ends = !task.desired.is_live();
            let waits = ends || task.desired == Desired::Ready && task.replaces.is_some_and(runs_here);
            occupy(task, *status, state.specs.get(&task.revision), waits);
        }
    }
    for orphan in &view.orphans {
        occupy(orphan.task, orphan.status, orphan.spec.as_ref(), false);
    }
}

/// Returns whether the task holds its reservation. A failed task that will be restarted keeps it.
fn takes_room(task: &Task, status: Option<&TaskStatus>) -> bool {
    !status.is_some_and(|s| s.is_over() && (!task.desired.is_live() || s.is_given_up()))
}

/// Reconciles one service. Decisions accumulate in an overlay and are emitted as changes at the
/// end.
struct ServicePlan<'a> {
    service: &'a Service,
    specs: &'a BTreeMap<RevisionId, Arc<ServiceSpec>>,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    inherited: &'a BTreeSet<TaskId>,
    history: usize,
    is_template: &'a dyn Fn(&FileRef) -> bool,
    tasks: Tasks<'a>,
    /// Set when any task's desired state advances. The rolling update clears it before each pass.
    raised: bool,
    rollout_before: Option<&'a Rollout>,
    rollout: Option<Rollout>,
    now: Now,
    wake: Option<Mono>,
}

impl<'a> ServicePlan<'a> {
    fn new(view: &'a View<'a>, state: &'a ServiceState, now: Now) -> Self {
        // Ignore a rollout for any revision other than the current one. It is obsolete.
        let rollout = state.rollout.filter(|r| r.to == state.service.current).cloned();
        Self {
            service: state.service,
            specs: &state.specs,
            nodes: view.nodes,
            inherited: &view.inherited,
            history: view.history,
            is_template: &view.is_template,
            tasks: Tasks::new(&state.tasks),
            raised: false,
            rollout_before: state.rollout,
            rollout,
            now,
            wake: None,
        }
    }

    fn run(
        mut self,
        memory: &mut Memory,
        placer: &mut Placer,
        new_id: &mut dyn FnMut() -> TaskId,
        changes: &mut Vec<Change>,
    ) -> Option<Mono> {
        self.cant_go_back(memory);
        // The target spec has not been replicated to this node yet. Wait for it.
        let Some(spec) = self.specs.get(&self.target()).cloned() else { return self.wake };
        if spec.mode.is_job() {
            self.run_job(&spec, memory, placer, new_id);
            let wake = self.wake;
            self.emit(changes);
            return wake;
        }
        let slots = self.wanted_slots(&spec, placer);
        self.begin_rollout(&spec, &slots, placer);
        self.account_failures(memory);
        // The failures may have triggered a rollback to a revision with different slots. Recompute
        // the slots before stopping any task.
        let (spec, slots) = match self.specs.get(&self.target()) {
            Some(other) if !Arc::ptr_eq(other, &spec) => (other.clone(), self.wanted_slots(other, placer)),
            _ => (spec, slots),
        };
        self.let_go(&spec, &slots);
        self.fill_and_replace(&spec, &slots, memory, placer, new_id);
        self.finish_rollout(&spec, &slots, memory, placer);
        self.reap(&slots, memory);
        let wake = self.wake;
        self.emit(changes);
        wake
    }

    fn emit(self, changes: &mut Vec<Change>) {
        match (self.rollout_before, self.rollout) {
            (Some(old), Some(new)) if *old == new => {}
            (None, None) => {}
            (_, Some(new)) => changes.push(Change::PutRollout(new)),
            (Some(_), None) => changes.push(Change::RemoveRollout(self.service.id)),
        }
        changes.extend(self.tasks.into_changes());
    }

    /// Returns the revision that all slots should run.
    fn target(&self) -> RevisionId {
        self.rollout.as_ref().map_or(self.service.current, |r| r.target(self.service.rolled_back))
    }

    /// Returns the revision for newly created tasks.
    ///
    /// While a rollout is paused, this is the revision from before the rollout. A bad release
    /// therefore does not spread when nodes fail, as it does in Swarm.
    fn revision_to_make(&self) -> RevisionId {
        let pinned = self.rollout.as_ref().filter(|r| r.state.is_paused()).and_then(|r| r.from);
        let pinned = pinned.filter(|_| !is_planted(Bug::PausedSpreads));
        pinned.filter(|r| self.specs.contains_key(r)).unwrap_or_else(|| self.target())
    }

    fn config(&self, spec: &ServiceSpec) -> UpdateConfig {
        let rolling_back = self.rollout.as_ref().is_some_and(|r| r.state.is_rollback());
        if rolling_back { spec.rollback } else { spec.update }
    }

    fn wake_at(&mut self, at: Mono) {
        if at > self.now.mono {
            self.wake = Some(self.wake.map_or(at, |w| w.min(at)));
        }
    }

    // ---- Task queries

    fn phase(&self, id: TaskId) -> TaskPhase {
        self.tasks.status(id).map_or(TaskPhase::Pending, |s| s.phase)
    }

    fn is_over(&self, id: TaskId) -> bool {
        self.phase(id) >= TaskPhase::Complete
    }

    /// Returns whether the task is reported as running and its node is not down or removed.
    fn serves(&self, task: &Task) -> bool {
        self.phase(task.id) == TaskPhase::Running && task.node.is_some_and(|n| !self.is_down(n))
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|n| n.policy.removed || n.liveness == Liveness::Down)
    }

    /// Returns whether the node is down or its engine is lost, so that it cannot start or stop
    /// tasks.
    fn is_lost(&self, node: NodeId, memory: &Memory) -> bool {
        self.is_down(node) || memory.engine_gone(node, self.now.mono)
    }

    /// Returns the time until which an at-most-once task may still be running, even if it was shut
    /// down or its node is lost.
    fn may_run(&self, task: &Task, memory: &Memory) -> Option<Mono> {
        memory.permits.may_run(task, self.specs.get(&task.revision)?, self.now.mono)
    }

    /// Returns whether a task of `revision` may start in `slot`. For an at-most-once service, every
    /// task of the slot other than `except` must have stopped.
    fn is_free(&mut self, slot: Slot, but: Option<TaskId>, revision: RevisionId, memory: &Memory) -> bool {
        let once = |spec: &Arc<ServiceSpec>| spec.task.container.stop_after_disconnect.is_some();
        if !self.specs.get(&revision).is_some_and(once) {
            return true;
        }
        let others = self.tasks.all().filter(|t| t.slot == slot && Some(t.id) != but);
        let until = others.filter_map(|t| self.may_run(t, memory)).max();
        if let Some(until) = until {
            self.wake_at(until);
        }
        until.is_none()
    }

    /// Advances a task's desired state and records the reason. Never moves the state backward.
    fn raise(&mut self, id: TaskId, desired: Desired, why: &str) {
        if let Some(task) = self.tasks.get(id).filter(|t| t.desired < desired) {
            self.raised = true;
            self.tasks.put(Task { desired, updated: self.now.wall, message: why.to_owned(), ..*task });
        }
    }
}
