//! The orchestrator, which reconciles the desired state of services with their observed state.
//!
//! The leader calls [`reconcile`], which performs no I/O and returns the records to write.
//! `rolling_update` handles long-running services, and `job` handles services that run to
//! completion. Both use `slots` to group tasks, `placement` to assign them to nodes, and
//! `task_overlay` to collect their changes. `rollout_status` maintains the status of an update,
//! `fencing` implements at-most-once tasks, `volumes` keeps tasks with their data, `rebalance` evens
//! out tasks, and `task_reaper` deletes old tasks. `provisional` is the only part that runs without
//! a leader.
//!
//! A new spec, a rollback, a drain, a changed constraint, a rebalancing, a lost node and a task that
//! keeps failing on its node all lead to the same action: replace the task. They share one
//! disruption budget per service.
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

mod fencing;
mod job;
mod placement;
mod provisional;
mod rebalance;
mod rolling_update;
mod rollout_status;
mod slots;
mod soft_state;
mod task_overlay;
mod task_reaper;
#[cfg(test)]
mod tests;
mod volumes;

pub use provisional::provisional_tasks;
pub use rebalance::{RebalanceError, plan_rebalance};
pub use soft_state::SoftState;
pub use volumes::VolumeState;

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::Liveness;
use peer_model::object::FileRef;
use peer_model::rebalance::{Moves, Rebalance, RebalancePolicy};
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::service::Service;
use peer_model::spec::{ServiceSpec, UpdateConfig};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_model::volume::VolumeBinding;
use peer_scheduler::{NodeInfo, Scheduler};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use task_overlay::TaskOverlay;
use volumes::VolumeTable;

/// An engine that is unreachable for this long is treated like a down node. The value is close to
/// the time needed to detect a node failure, and long enough for a quick engine restart that keeps
/// its containers running. A task with local data waits for [`peer_model::limits::RESTART_GRACE`].
const ENGINE_GRACE: Duration = Duration::from_secs(2);

/// The cluster state that [`reconcile`] reads.
pub struct ReconcileInput<'a> {
    /// All services, with their tasks.
    pub services: BTreeMap<ServiceId, ServiceState<'a>>,
    /// All nodes.
    pub nodes: &'a BTreeMap<NodeId, NodeInfo>,
    /// Tasks whose service has been removed.
    pub orphans: Vec<Orphan<'a>>,
    /// Live tasks that a previous leader wrote and that have no assigned node in the local store.
    pub inherited: BTreeSet<TaskId>,
    /// Number of ended tasks to keep per slot.
    pub history_limit: usize,
    /// Returns whether a secret or config is a template that is rendered separately for each task.
    pub is_template: Box<dyn Fn(&FileRef) -> bool + 'a>,
    /// Returns why a new task with this spec cannot get its addresses, if that is known.
    pub address_shortage: AddressShortage<'a>,
    /// The bindings of all volumes.
    pub volumes: Vec<VolumeState>,
    /// When to rebalance services without a request.
    pub rebalance_policy: RebalancePolicy,
    /// How long a node must have been ready before tasks are moved to it without a request.
    pub rebalance_delay: Duration,
}

/// The type of [`ReconcileInput::address_shortage`].
pub type AddressShortage<'a> = Box<dyn Fn(&ServiceSpec) -> Option<String> + 'a>;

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
    /// The remaining moves of the service's rebalancing.
    pub moves: Moves,
}

impl ServiceState<'_> {
    /// Returns whether a task waits for a node or for its volumes. Such a service is never idle,
    /// because other services may free capacity at any time, and the commitment of a binding must be
    /// requested repeatedly.
    fn has_waiting_tasks(&self) -> bool {
        let has_mounts =
            |task: &Task| self.specs.get(&task.revision).is_some_and(|s| !s.task.container.mounts.is_empty());
        let mut live = self.tasks.iter().map(|(task, _)| task).filter(|task| task.desired.is_live());
        live.any(|task| task.node.is_none() || task.desired == DesiredState::Ready && has_mounts(task))
    }

    /// Returns whether a rollback's target revision is missing from the local store.
    fn is_rollback_target_missing(&self) -> bool {
        let rollback = self.rollout.filter(|r| r.to == self.service.current && r.state.is_rollback());
        let known = |revision: &RevisionId| self.specs.contains_key(revision);
        rollback.is_some_and(|r| !known(&r.target(self.service.rolled_back))) && known(&self.service.current)
    }
}

/// The result of [`reconcile`].
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// The records to write or delete. There is at most one change per task.
    pub changes: Vec<Change>,
    /// The time at which to reconcile again, even if nothing has changed.
    pub wake_at: Option<MonoTime>,
    /// The volumes whose bindings must be committed before a task can start.
    pub awaited_volumes: BTreeSet<String>,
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
    /// Creates or updates a volume's binding.
    PutVolume(VolumeBinding),
    /// Starts a rebalancing, or updates its remaining moves.
    PutRebalance(Rebalance),
}

/// Computes the changes that move all services toward their desired state.
///
/// Idle services are skipped, so the caller must report changes with [`SoftState::mark_dirty`].
/// `new_id` must return a unique id on each call.
pub fn reconcile(
    input: &ReconcileInput,
    soft_state: &mut SoftState,
    now: Now,
    new_id: &mut dyn FnMut() -> TaskId,
) -> Plan {
    soft_state.observe(input, now.mono);
    let mut scheduler = scheduler_with_reservations(input);
    let mut volumes = VolumeTable::new(&input.volumes, input.nodes);
    let mut plan = Plan::default();
    soft_state.refill_reschedule_tokens(input, now.mono);
    for (id, state) in &input.services {
        let next_timer = soft_state.idle_until(*id, now.mono).unwrap_or_else(|| {
            let change_count = plan.changes.len();
            let reconciler = ServiceReconciler::new(input, state, &mut volumes, now);
            let next_timer = reconciler.run(soft_state, &mut scheduler, new_id, &mut plan.changes);
            if plan.changes.len() == change_count && !state.has_waiting_tasks() {
                soft_state.mark_idle(*id, next_timer, now.mono);
            }
            next_timer
        });
        plan.wake_at = earlier_deadline(plan.wake_at, next_timer);
    }
    task_reaper::reap_orphans(input, soft_state, now, &mut plan);
    rebalance::rebalance_automatically(input, soft_state, &mut scheduler, now.mono, &mut plan.changes);
    plan.awaited_volumes = volumes.finish(&mut plan.changes);
    plan
}

/// Returns a scheduler that has the reservations of all existing tasks.
fn scheduler_with_reservations<'a>(input: &ReconcileInput<'a>) -> Scheduler<'a> {
    let mut scheduler = Scheduler::new(input.nodes);
    let mut reserve = |task: &Task, status: Option<&TaskStatus>, spec: Option<&Arc<ServiceSpec>>, is_deferred: bool| {
        let (Some(node), Some(spec)) = (task.node, spec) else { return };
        match task.is_finished(status) {
            true => {}
            false if is_deferred => scheduler.reserve_deferred(node, task.service, spec),
            false => scheduler.reserve(node, task.service, spec),
        }
    };
    for state in input.services.values() {
        for (task, status) in &state.tasks {
            let is_on_same_node = |old: TaskId| {
                let mut tasks = state.tasks.iter();
                tasks.any(|(t, s)| t.id == old && t.node == task.node && !t.is_finished(*s))
            };
            // A task that is stopping, or that waits for its predecessor on the same node, must not
            // evict running tasks.
            let is_stopping = !task.desired.is_live();
            let is_deferred =
                is_stopping || task.desired == DesiredState::Ready && task.replaces.is_some_and(is_on_same_node);
            reserve(task, *status, state.specs.get(&task.revision), is_deferred);
        }
    }
    for orphan in &input.orphans {
        reserve(orphan.task, orphan.status, orphan.spec.as_ref(), false);
    }
    scheduler
}

/// Reconciles one service. Decisions accumulate in an overlay and are emitted as changes at the
/// end.
struct ServiceReconciler<'a> {
    service: &'a Service,
    specs: &'a BTreeMap<RevisionId, Arc<ServiceSpec>>,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    inherited: &'a BTreeSet<TaskId>,
    history_limit: usize,
    is_template: &'a dyn Fn(&FileRef) -> bool,
    address_shortage: &'a AddressShortage<'a>,
    tasks: TaskOverlay<'a>,
    /// Set when any task's desired state advances. The rolling update clears it before each pass.
    desired_state_changed: bool,
    stored_rollout: Option<&'a Rollout>,
    rollout: Option<Rollout>,
    volumes: &'a mut VolumeTable,
    stored_moves: &'a Moves,
    moves: Moves,
    now: Now,
    next_timer: Option<MonoTime>,
}

impl<'a> ServiceReconciler<'a> {
    fn new(input: &'a ReconcileInput<'a>, state: &'a ServiceState, volumes: &'a mut VolumeTable, now: Now) -> Self {
        // Ignore a rollout for any revision other than the current one. It is obsolete.
        let rollout = state.rollout.filter(|r| r.to == state.service.current).cloned();
        Self {
            service: state.service,
            specs: &state.specs,
            nodes: input.nodes,
            inherited: &input.inherited,
            history_limit: input.history_limit,
            is_template: &input.is_template,
            address_shortage: &input.address_shortage,
            tasks: TaskOverlay::new(&state.tasks),
            desired_state_changed: false,
            stored_rollout: state.rollout,
            rollout,
            volumes,
            stored_moves: &state.moves,
            moves: state.moves.clone(),
            now,
            next_timer: None,
        }
    }

    fn run(
        mut self,
        soft_state: &mut SoftState,
        scheduler: &mut Scheduler,
        new_id: &mut dyn FnMut() -> TaskId,
        changes: &mut Vec<Change>,
    ) -> Option<MonoTime> {
        self.pause_if_rollback_target_missing(soft_state);
        // The target spec has not been replicated to this node yet. Wait for it.
        let Some(spec) = self.specs.get(&self.target_revision()).cloned() else { return self.next_timer };
        if spec.mode.is_job() {
            self.reconcile_job(&spec, soft_state, scheduler, new_id);
            let next_timer = self.next_timer;
            self.emit(changes);
            return next_timer;
        }
        let slots = self.desired_slots(&spec, scheduler);
        self.begin_rollout(&spec, &slots, scheduler);
        self.count_failures(soft_state);
        // The failures may have triggered a rollback to a revision with different slots. Recompute
        // the slots before stopping any task.
        let (spec, slots) = match self.specs.get(&self.target_revision()) {
            Some(other) if !Arc::ptr_eq(other, &spec) => (other.clone(), self.desired_slots(other, scheduler)),
            _ => (spec, slots),
        };
        self.stop_undesired_slots(&spec, &slots);
        self.reconcile_slots(&spec, &slots, soft_state, scheduler, new_id);
        self.bind_volumes();
        self.finish_rollout(&spec, &slots, soft_state, scheduler);
        self.reap(&slots, soft_state);
        let next_timer = self.next_timer;
        self.emit(changes);
        next_timer
    }

    fn emit(self, changes: &mut Vec<Change>) {
        match (self.stored_rollout, self.rollout) {
            (Some(old), Some(new)) if *old == new => {}
            (None, None) => {}
            (_, Some(new)) => changes.push(Change::PutRollout(new)),
            (Some(_), None) => changes.push(Change::RemoveRollout(self.service.id)),
        }
        if self.moves != *self.stored_moves {
            changes.push(Change::PutRebalance(Rebalance {
                service: self.service.id,
                moves: self.moves,
                is_automatic: true,
            }));
        }
        changes.extend(self.tasks.into_changes());
    }

    /// Returns the revision that all slots should run.
    fn target_revision(&self) -> RevisionId {
        self.rollout.as_ref().map_or(self.service.current, |r| r.target(self.service.rolled_back))
    }

    /// Returns the revision for newly created tasks.
    ///
    /// While a rollout is paused, this is the revision from before the rollout. A bad release
    /// therefore does not spread when nodes fail, as it does in Swarm.
    fn revision_for_new_tasks(&self) -> RevisionId {
        let pinned = self.rollout.as_ref().filter(|r| r.state.is_paused()).and_then(|r| r.from);
        let pinned = pinned.filter(|_| !is_injected(Bug::PausedUpdateUsesNewRevision));
        pinned.filter(|r| self.specs.contains_key(r)).unwrap_or_else(|| self.target_revision())
    }

    fn update_config(&self, spec: &ServiceSpec) -> UpdateConfig {
        let rolling_back = self.rollout.as_ref().is_some_and(|r| r.state.is_rollback());
        if rolling_back { spec.rollback } else { spec.update }
    }

    fn wake_at(&mut self, at: MonoTime) {
        if at > self.now.mono {
            self.next_timer = Some(self.next_timer.map_or(at, |timer| timer.min(at)));
        }
    }

    // ---- Task queries

    fn phase(&self, id: TaskId) -> TaskPhase {
        self.tasks.status(id).map_or(TaskPhase::Pending, |s| s.phase)
    }

    fn is_terminal(&self, id: TaskId) -> bool {
        self.phase(id) >= TaskPhase::Complete
    }

    /// Returns whether the task is reported as running and its node is not down or removed.
    fn is_serving(&self, task: &Task) -> bool {
        self.phase(task.id) == TaskPhase::Running && task.node.is_some_and(|n| !self.is_down(n))
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|n| n.spec.removed || n.liveness == Liveness::Down)
    }

    /// Returns whether the node is down or its engine is lost, so that it cannot start or stop
    /// tasks.
    fn is_lost(&self, node: NodeId, soft_state: &SoftState) -> bool {
        self.is_down(node) || soft_state.is_engine_lost(node, self.now.mono)
    }

    /// Returns the time until which an at-most-once task may still be running, even if it was shut
    /// down or its node is lost.
    fn may_run_until(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        soft_state.permits.may_run_until(task, self.specs.get(&task.revision)?, self.now.mono)
    }

    /// Returns whether a task of `revision` may start in `slot`. For an at-most-once service, every
    /// task of the slot other than `except` must have stopped.
    fn can_start_in_slot(
        &mut self,
        slot: Slot,
        except: Option<TaskId>,
        revision: RevisionId,
        soft_state: &SoftState,
    ) -> bool {
        let is_at_most_once = |spec: &Arc<ServiceSpec>| spec.task.container.stop_after_disconnect.is_some();
        if !self.specs.get(&revision).is_some_and(is_at_most_once) {
            return true;
        }
        let others = self.tasks.all().filter(|t| t.slot == slot && Some(t.id) != except);
        let until = others.filter_map(|t| self.may_run_until(t, soft_state)).max();
        if let Some(until) = until {
            self.wake_at(until);
        }
        until.is_none()
    }

    /// Advances a task's desired state and records the reason. Never moves the state backward.
    fn advance_desired_state(&mut self, id: TaskId, desired: DesiredState, reason: &str) {
        if let Some(task) = self.tasks.get(id).filter(|t| t.desired < desired) {
            self.desired_state_changed = true;
            self.tasks.put(Task { desired, updated: self.now.wall, message: reason.to_owned(), ..task.clone() });
        }
    }
}
