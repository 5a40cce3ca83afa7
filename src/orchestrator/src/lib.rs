//! The orchestrator, which reconciles the desired state of services with their observed state.
//!
//! The leader calls [`Orchestrator::reconcile`], which performs no I/O and returns the records to write.
//! `rolling_update` handles long-running services, and `job` handles services that run to
//! completion. Both use `slots` to group tasks, `placement` to assign them to nodes, and
//! `task_overlay` to collect their changes. `rollout_status` maintains the status of an update,
//! `canary` runs the steps of a canary release, `fencing` implements at-most-once tasks, `volumes`
//! keeps tasks with their data, `rebalance` evens out tasks, and `task_reaper` deletes old tasks.
//! `provisional` is the only part that runs without a leader.
//!
//! A new spec, a rollback, a drain, a changed constraint, a rebalancing, a lost node and a task that
//! keeps failing on its node all lead to the same action: replace the task. They share one
//! disruption budget per service.
//!
//! All state that must survive a leader change is stored in replicated records. [`Orchestrator`]
//! holds only what a new leader can rebuild from the records or by waiting.
//!
//! # Incremental reconciliation
//!
//! The unit of work is the slot. A change of a task or of its status puts only that task's slot on
//! the `worklist`, and so does a timer. `slot_index` has the totals that a slot needs from the other
//! slots of its service, and `reservations` has the state of the scheduler. A change of a service or
//! of its rollout makes all of its slots due. A change of a node makes all services due.
//!
//! # Invariants
//!
//! - Reconciliation is idempotent: `reconcile(apply(reconcile(x)))` contains no changes.
//! - Reconciling the due slots gives the same changes as reconciling all slots.
//! - A task's desired state only advances.
//! - A task's node never changes once it is set.
//! - The last serving task of a slot is stopped only after its successor was observed serving
//!   (start-first) or ready to start (stop-first).

pub mod analysis;
mod canary;
mod fencing;
mod input;
mod job;
mod orchestrator;
mod placement;
mod provisional;
mod rebalance;
mod reservations;
mod rolling_update;
mod rollout_status;
mod slot_index;
mod slots;
mod soft_state;
mod task_overlay;
mod task_reaper;
#[cfg(test)]
mod tests;
mod volumes;
mod worklist;

pub use fencing::PermitTable;
pub use input::{
    AddressShortage, Assessment, Assessor, ReconcileInput, Records, Specs, TaskFilter,
};
pub use orchestrator::Orchestrator;
pub use provisional::provisional_tasks;
pub use rebalance::{RebalanceError, plan_rebalance};

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::Liveness;
use peer_model::rebalance::{Moves, Rebalance};
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::service::Service;
use peer_model::spec::{ServiceSpec, UpdateConfig};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::{MonoTime, Now};
use peer_model::volume::VolumeBinding;
use peer_scheduler::{NodeInfo, Scheduler};
use reservations::Reservations;
use slot_index::{Mark, SlotIndex};
use soft_state::SoftState;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use task_overlay::TaskOverlay;
use volumes::VolumeTable;
use worklist::{Scope, Worklist};

/// An engine that is unreachable for this long is treated like a down node. The value is close to
/// the time needed to detect a node failure, and long enough for a quick engine restart that keeps
/// its containers running. A task with local data waits for [`peer_model::limits::RESTART_GRACE`].
const ENGINE_GRACE: Duration = Duration::from_secs(2);

/// The result of [`Orchestrator::reconcile`].
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// The records to write or delete. There is at most one change per task.
    pub changes: Vec<Change>,
    /// The time at which to reconcile again, even if nothing has changed.
    pub wake_at: Option<MonoTime>,
    /// The volumes whose bindings must be committed before a task can start.
    pub awaited_volumes: BTreeSet<String>,
    /// The number of tasks in the slots that were reconciled.
    pub visited_tasks: usize,
    /// True if all services became due, after a change of the cluster or periodically.
    pub is_resync: bool,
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

/// The state that the services of one plan share.
struct PlanContext<'a> {
    input: &'a ReconcileInput<'a>,
    reservations: &'a mut Reservations,
    worklist: &'a mut Worklist,
    volumes: VolumeTable,
    now: Now,
}

/// Reconciles some slots of one service. Decisions accumulate in an overlay and are emitted as
/// changes at the end.
struct ServiceReconciler<'a> {
    input: &'a ReconcileInput<'a>,
    service: &'a Service,
    specs: &'a Specs,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    tasks: TaskOverlay<'a>,
    /// True if all slots are loaded.
    is_complete: bool,
    index: &'a mut SlotIndex,
    reservations: &'a mut Reservations,
    worklist: &'a mut Worklist,
    /// Set when any task's desired state advances. The rolling update clears it before each pass.
    desired_state_changed: bool,
    /// Caches whether a task of the second revision must be replaced in order to run the first.
    needs_replacement: RefCell<BTreeMap<(RevisionId, RevisionId), bool>>,
    /// Caches the results of [`Self::failures_by_node`].
    failures_by_node: RefCell<BTreeMap<RevisionId, Rc<BTreeMap<NodeId, u32>>>>,
    stored_rollout: Option<&'a Rollout>,
    rollout: Option<Rollout>,
    volumes: &'a mut VolumeTable,
    moves: Moves,
    now: Now,
}

/// The loaded slots are not enough, because a change affects the whole service. Nothing was decided.
struct NeedsAllSlots;

impl<'a> ServiceReconciler<'a> {
    /// Loads the slots in `scope`, and those that wait for other slots.
    fn new(
        service: &'a Service,
        scope: Scope,
        index: &'a mut SlotIndex,
        context: &'a mut PlanContext<'_>,
    ) -> Self {
        let PlanContext {
            input,
            reservations,
            worklist,
            volumes,
            now,
        } = context;
        let moves = input.moves(service.id).cloned().unwrap_or_default();
        let moving: Vec<Slot> = moves
            .keys()
            .filter_map(|id| Some(input.records.task(*id)?.slot))
            .collect();
        let mut tasks = TaskOverlay::new(input.records, service.id);
        let is_complete = scope == Scope::All;
        if let Scope::Slots(mut slots) = scope {
            slots.extend(index.slots(Mark::Blocked).iter().chain(&moving));
            for slot in &slots {
                index.forget(*slot);
                tasks.load(*slot);
            }
            worklist.cancel_timers(service.id, &Scope::Slots(slots));
        } else {
            *index = SlotIndex::default();
            tasks.load_all();
            worklist.cancel_timers(service.id, &Scope::All);
        }
        moving
            .into_iter()
            .for_each(|slot| index.set(Mark::Blocked, slot, true));
        Self {
            input,
            service,
            specs: input.specs,
            nodes: input.nodes,
            tasks,
            is_complete,
            index,
            reservations,
            worklist,
            desired_state_changed: false,
            needs_replacement: RefCell::default(),
            failures_by_node: RefCell::default(),
            stored_rollout: input.records.rollout(service.id),
            rollout: input.current_rollout(service).cloned(),
            volumes,
            moves,
            now: *now,
        }
    }

    fn run(
        mut self,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
        plan: &mut Plan,
    ) -> Result<(), NeedsAllSlots> {
        let had_canary = self.canary_in_progress().is_some();
        if had_canary && !self.is_complete {
            return Err(NeedsAllSlots);
        }
        self.index_failures();
        let rollout_state = |rollout: &Option<Rollout>| rollout.as_ref().map(|r| r.state);
        let initial_state = rollout_state(&self.rollout);
        self.pause_if_rollback_target_missing(soft_state);
        // The target spec has not been replicated to this node yet. Wait for it.
        let spec = self.specs.get(&self.target_revision());
        let Some(spec) = spec.filter(|_| !self.is_stable_spec_missing()) else {
            return Ok(());
        };
        if spec.mode.is_job() {
            self.reconcile_job(spec, soft_state, new_id);
        } else {
            self.update_desired_slots(spec)?;
            self.begin_rollout(spec);
            if !self.is_complete && rollout_state(&self.rollout) != initial_state {
                return Err(NeedsAllSlots);
            }
            let has_canary = had_canary || self.active_canary().is_some();
            self.advance_canary(spec, soft_state);
            self.count_failures(soft_state);
            if !self.is_complete && rollout_state(&self.rollout) != initial_state {
                return Err(NeedsAllSlots);
            }
            // The failures may have triggered a rollback to a revision with different slots, and a
            // canary release has its own slots. Recompute the slots before stopping any task.
            let target = self.specs.get(&self.target_revision()).unwrap_or(spec);
            if has_canary || !Arc::ptr_eq(target, spec) {
                self.update_desired_slots(target)?;
            }
            self.stop_undesired_slots(target);
            self.reconcile_slots(target, soft_state, new_id);
            self.bind_volumes();
            self.release_canary_slots(soft_state);
            self.finish_rollout(target, soft_state);
        }
        self.reap(soft_state);
        self.index_capacity_waits();
        self.index_volumes();
        self.emit(plan);
        Ok(())
    }

    fn emit(self, plan: &mut Plan) {
        plan.visited_tasks += self.tasks.count();
        // Nodes apply the records in this order. They must have the canary slots before the tasks in
        // them, and a promotion before the stop of the stable tasks.
        match (self.stored_rollout, self.rollout) {
            (Some(old), Some(new)) if *old == new => {}
            (None, None) => {}
            (_, Some(new)) => plan.changes.push(Change::PutRollout(new)),
            (Some(_), None) => plan.changes.push(Change::RemoveRollout(self.service.id)),
        }
        if self
            .input
            .moves(self.service.id)
            .is_some_and(|stored| *stored != self.moves)
        {
            let rebalance = Rebalance {
                service: self.service.id,
                moves: self.moves,
                is_automatic: true,
            };
            plan.changes.push(Change::PutRebalance(rebalance));
        }
        plan.changes.extend(self.tasks.into_changes());
    }

    fn scheduler(&self) -> &Scheduler {
        self.reservations.scheduler()
    }

    /// Returns the revision that all slots should run in the end.
    fn target_revision(&self) -> RevisionId {
        self.rollout
            .as_ref()
            .map_or(self.service.current, |r| r.target(self.service.rolled_back))
    }

    /// Returns the revision that a slot should run now. It differs from the target revision only in
    /// the stable slots of a canary release.
    fn slot_revision(&self, slot: Slot) -> RevisionId {
        self.stable_revision()
            .filter(|_| !self.is_canary_slot(slot))
            .unwrap_or_else(|| self.target_revision())
    }

    /// Returns the spec of [`Self::slot_revision`]. `target` is the spec of the target revision.
    fn slot_spec<'s>(&'s self, slot: Slot, target: &'s ServiceSpec) -> &'s ServiceSpec {
        let stable = self
            .stable_revision()
            .filter(|_| !self.is_canary_slot(slot));
        stable
            .and_then(|stable| self.specs.get(&stable))
            .map_or(target, Arc::as_ref)
    }

    /// Returns the revision for a slot's newly created tasks.
    ///
    /// While a rollout is paused, this is the revision from before the rollout. A bad release
    /// therefore does not spread when nodes fail, as it does in Swarm.
    fn revision_for_new_tasks(&self, slot: Slot) -> RevisionId {
        let pinned = self
            .rollout
            .as_ref()
            .filter(|r| r.state.is_paused())
            .and_then(|r| r.from);
        let pinned = pinned.filter(|_| !is_injected(Bug::PausedUpdateUsesNewRevision));
        let pinned = pinned.or_else(|| {
            let is_injected =
                is_injected(Bug::StableSlotGetsCanary) && self.active_canary().is_some();
            is_injected.then(|| self.target_revision())
        });
        pinned
            .filter(|r| self.specs.contains_key(r))
            .unwrap_or_else(|| self.slot_revision(slot))
    }

    fn update_config(&self, spec: &ServiceSpec) -> UpdateConfig {
        let rolling_back = self.rollout.as_ref().is_some_and(|r| r.state.is_rollback());
        if rolling_back {
            spec.rollback
        } else {
            spec.update
        }
    }

    /// Reconciles `slot` again at this time. Without a slot, reconciles the whole service.
    fn wake_at(&mut self, slot: impl Into<Option<Slot>>, at: MonoTime) {
        if at > self.now.mono {
            self.worklist.set_timer(self.service.id, slot.into(), at);
        }
    }

    // ---- Task queries

    fn phase(&self, id: TaskId) -> TaskPhase {
        self.tasks
            .status(id)
            .map_or(TaskPhase::Pending, |s| s.phase)
    }

    fn is_terminal(&self, id: TaskId) -> bool {
        self.phase(id) >= TaskPhase::Complete
    }

    /// Returns whether the task is reported as running and its node is not down or removed.
    fn is_serving(&self, task: &Task) -> bool {
        self.phase(task.id) == TaskPhase::Running && task.node.is_some_and(|n| !self.is_down(n))
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|n| n.spec.removed || n.liveness == Liveness::Down)
    }

    /// Returns whether the node is down or its engine is lost, so that it cannot start or stop
    /// tasks.
    fn is_lost(&self, node: NodeId, soft_state: &SoftState) -> bool {
        self.is_down(node) || soft_state.is_engine_lost(node, self.now.mono)
    }

    /// Returns the time until which an at-most-once task may still be running, even if it was shut
    /// down or its node is lost.
    fn may_run_until(&self, task: &Task, soft_state: &SoftState) -> Option<MonoTime> {
        soft_state
            .permits
            .may_run_until(task, self.specs.get(&task.revision)?, self.now.mono)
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
        let is_at_most_once =
            |spec: &Arc<ServiceSpec>| spec.task.container.stop_after_disconnect.is_some();
        if !self.specs.get(&revision).is_some_and(is_at_most_once) {
            return true;
        }
        let others = self.tasks.in_slot(slot).filter(|t| Some(t.id) != except);
        let until = others
            .filter_map(|t| self.may_run_until(t, soft_state))
            .max();
        if let Some(until) = until {
            self.wake_at(slot, until);
        }
        until.is_none()
    }

    /// Advances a task's desired state and records the reason. Never moves the state backward.
    fn advance_desired_state(&mut self, id: TaskId, desired: DesiredState, reason: &str) {
        if let Some(task) = self.tasks.get(id).filter(|t| t.desired < desired) {
            self.desired_state_changed = true;
            self.tasks.put(Task {
                desired,
                updated: self.now.wall,
                message: reason.to_owned(),
                ..task.clone()
            });
        }
    }
}
