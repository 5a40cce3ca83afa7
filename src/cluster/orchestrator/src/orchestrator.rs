//! The entry point for a leader: tracks what has changed, and reconciles the affected slots.
//!
//! Each call to `reconcile` returns a plan. It visits only the slots that are
//! [due](crate::worklist). A [`Scope`] names slots of one service, and the [`Worklist`] has the due
//! scopes and the timers. A *resync* makes all services due.
//!
//! A slot *awaits capacity* while no node has room for its task.
//!
//! Two rules delay the replacement of tasks. A node whose engine is unreachable keeps its tasks for
//! the *engine grace period*. After a *mass failure*, in which more than a third of the nodes go
//! down within a short window, the leader briefly *suspends* replacements, because the fault is
//! more likely its own.

use super::reservations::Reservations;
use super::rollback::RollbackFailure;
use super::slot_index::{Mark, SlotIndex};
use super::soft_state::SoftState;
use super::volumes::VolumeTable;
use super::worklist::{Scope, Scopes, Worklist};
use super::{
    Change, NeedsAllSlots, PermitTable, Plan, PlanContext, ReconcileInput, ServiceReconciler,
    TaskFilter, rebalance, task_reaper,
};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::services::Service;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

/// All services are reconciled again after this interval, in case a change went unnoticed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A plan starts no further service after it has visited this many tasks, so that the leader can
/// renew its lease in between.
const MAX_TASKS_PER_PLAN: usize = 5_000;

/// The leader's unreplicated state. The caller must report every change of the input with one of
/// the `*_changed` methods, including the changes that result from a plan.
#[derive(Debug, Clone, Default)]
pub struct Orchestrator {
    /// State that the leader keeps only in memory: the timers of tasks and nodes, and the permits
    /// that fenced tasks need to run. The other fields only record which work is due, or cache what
    /// the records contain.
    soft_state: SoftState,
    changes: InputChanges,
    /// When all services are due again. `None` if they are due now.
    resync_at: Option<MonoTime>,
    worklist: Worklist,
    reservations: Reservations,
    /// For each service, its totals and the slots in each state. Such a state is a [`Mark`].
    indexes: BTreeMap<ServiceId, SlotIndex>,
    /// The services that have a slot with [`Mark::AwaitsCapacity`].
    awaiting_capacity: BTreeSet<ServiceId>,
}

/// The changes of the input since the last plan.
#[derive(Debug, Clone, Default)]
struct InputChanges {
    scopes: Scopes,
    tasks: BTreeSet<TaskId>,
    volumes: BTreeSet<String>,
}

impl Orchestrator {
    /// Creates the state for a leader whose term starts at `now`. `down` holds the time at which
    /// each down node was first seen down.
    pub fn new(now: MonoTime, down: BTreeMap<NodeId, MonoTime>) -> Self {
        Self {
            soft_state: SoftState::new(now, down),
            ..Self::default()
        }
    }

    /// Returns the run permits of at-most-once tasks.
    pub fn permits(&mut self) -> &mut PermitTable {
        &mut self.soft_state.permits
    }

    /// Reports a change of a task's assignment, status or run permit.
    pub fn task_changed(&mut self, task: TaskId) {
        self.changes.tasks.insert(task);
    }

    /// Reports a change of a service, of its rollout or of one of its revisions.
    pub fn service_changed(&mut self, service: ServiceId) {
        self.changes.scopes.add(service, Scope::All);
    }

    /// Reports that a [`Change::RollBack`] is not committed.
    pub fn rollback_failed(&mut self, service: ServiceId, failure: RollbackFailure) {
        let rollbacks = &mut self.soft_state.rollbacks;
        match failure {
            // The next reconciliation reads the refusal, and pauses the update.
            RollbackFailure::Refused(reason) => {
                if let Some(pending) = rollbacks.get_mut(&service) {
                    pending.refusal = Some(reason);
                }
            }
            RollbackFailure::Obsolete => {
                rollbacks.remove(&service);
            }
        }
        self.service_changed(service);
    }

    /// Reports a change of a service's rebalancing.
    pub fn moves_changed(&mut self, service: ServiceId) {
        // The scope needs no slots, because every reconciliation visits those that move.
        self.changes.scopes.add(service, Scope::of([]));
    }

    /// Reports a change of the verdicts on a service (in progress, converged or failed). An earlier
    /// leader may have written them. They are recomputed without making a slot due.
    pub fn progress_changed(&mut self, service: ServiceId) {
        self.changes.scopes.add(service, Scope::of([]));
    }

    /// Reports that a volume's binding has changed.
    pub fn volume_changed(&mut self, name: &str) {
        self.changes.volumes.insert(name.to_owned());
    }

    /// Reports a change that can affect all services, such as that of a node.
    pub fn cluster_changed(&mut self) {
        self.resync_at = None;
    }

    /// Computes the changes that move the services toward their desired state. `new_id` must return
    /// a unique id on each call.
    pub fn reconcile(
        &mut self,
        input: &ReconcileInput,
        now: Now,
        new_id: &mut dyn FnMut() -> TaskId,
    ) -> Plan {
        let is_resync = self.observe_nodes(input, now.mono);
        let volumes = self.observe_changes(input, is_resync, now.mono);

        let mut plan = Plan {
            is_resync,
            ..Plan::default()
        };
        let changed_services = self.reconcile_due_services(input, volumes, now, new_id, &mut plan);

        // The check needs the reconciled records of all services, so it waits for the due ones.
        if !self.worklist.has_due() {
            rebalance::rebalance_automatically(
                input,
                &changed_services,
                &mut self.soft_state,
                self.reservations.scheduler(),
                now.mono,
                &mut plan,
            );
        }

        plan.wake_at = earlier_deadline(
            self.worklist.deadline(now.mono),
            self.soft_state.next_engine_grace_end(now.mono),
        );

        // The caller may drop a change without a write. Its reservation must then be released.
        for change in &plan.changes {
            if let Change::PutTask(task) = change {
                self.changes.tasks.insert(task.id);
            }
        }

        plan
    }

    /// Reconciles services from the worklist until it is empty or the plan is full. Returns the
    /// existing services for which the plan has changes.
    fn reconcile_due_services(
        &mut self,
        input: &ReconcileInput,
        volumes: VolumeTable,
        now: Now,
        new_id: &mut dyn FnMut() -> TaskId,
        plan: &mut Plan,
    ) -> BTreeSet<ServiceId> {
        let mut context = PlanContext {
            input,
            reservations: &mut self.reservations,
            worklist: &mut self.worklist,
            volumes,
            now,
        };
        let soft_state = &mut self.soft_state;
        let mut changed_services = BTreeSet::new();

        while plan.visited_tasks < MAX_TASKS_PER_PLAN {
            let Some((id, mut scope)) = context.worklist.pop() else {
                break;
            };
            self.awaiting_capacity.remove(&id);

            let Some(service) = input.records.service(id) else {
                self.indexes.remove(&id);
                // The service was removed. Drop its timer for a rollback revision that has not
                // arrived, and remove its remaining tasks.
                soft_state.forget_missing_rollback_target(id);
                soft_state.rollbacks.remove(&id);
                task_reaper::reap_orphans(id, &scope, soft_state, &mut context, plan);
                continue;
            };

            // A new index must be computed from all slots.
            if !self.indexes.contains_key(&id) {
                scope = Scope::All;
            }
            let index = self.indexes.entry(id).or_default();

            let earlier_changes = plan.changes.len();
            reconcile_service(
                service,
                scope,
                index,
                &mut context,
                soft_state,
                new_id,
                plan,
            );
            if index.count(Mark::AwaitsCapacity) > 0 {
                self.awaiting_capacity.insert(id);
            }
            if plan.changes.len() > earlier_changes {
                changed_services.insert(id);
            }
        }

        // The services share one volume table, so its changed bindings join the plan only at the
        // end.
        context.volumes.finish(&mut plan.changes);
        changed_services
    }

    /// Returns when [`Orchestrator::reconcile`] must run to check for automatic rebalancing.
    /// [`Plan::wake_at`] does not include this periodic check, so the caller must wake at the
    /// earlier of the two times.
    pub fn next_rebalance_check(&self) -> MonoTime {
        self.soft_state.next_rebalance_check()
    }

    /// Updates the timers of the nodes if a resync is due. Returns true if all services must be
    /// reconciled: if a resync is due, or if the suspension after a mass failure has begun, moved
    /// or ended.
    fn observe_nodes(&mut self, input: &ReconcileInput, now: MonoTime) -> bool {
        let is_resync_due = self.resync_at.is_none_or(|at| at <= now);
        if is_resync_due {
            self.soft_state.observe_nodes(input.nodes, now);
        }

        // A suspended slot has a timer for the end of the suspension. That end can come earlier,
        // when old failures leave the window and the rest are no mass failure. The slots must then
        // not wait for their timers.
        let suspension_changed = self
            .soft_state
            .update_reschedule_suspension(input.nodes, now);

        is_resync_due || suspension_changed
    }

    /// Applies the reported changes to the timers and reservations, and fills the worklist. With
    /// `is_resync`, rebuilds them for all services. Returns the volume table for the plan.
    fn observe_changes(
        &mut self,
        input: &ReconcileInput,
        is_resync: bool,
        now: MonoTime,
    ) -> VolumeTable {
        let records = input.records;
        let InputChanges {
            mut scopes,
            tasks,
            volumes,
        } = take(&mut self.changes);

        for id in tasks {
            if let Some(task) = records.task(id) {
                scopes.add(task.service, Scope::of([task.slot]));
                continue;
            }

            // The task was deleted, or the caller did not write it.
            self.reservations.set(id, None);
            if let Some((service, slot)) = self.soft_state.forget_task(id) {
                scopes.add(service, Scope::of([slot]));
            }
        }

        if is_resync {
            self.resync(input, now);
        }

        for (service, scope) in scopes.by_service {
            for task in scope.tasks(service, records) {
                self.soft_state
                    .observe_task(task, records.status(task), now);
                self.reservations.update(task, input);
            }
            self.worklist.add(service, scope);
        }

        self.enqueue_slots_awaiting_capacity();
        for name in &volumes {
            self.enqueue_slots_claiming(name);
        }
        self.worklist.expire_timers(now);

        // A hold blocks a volume while a node copies its data. The table needs these bindings only
        // to end the holds whose node is gone. A change of a node causes a resync, so without one
        // only the changed bindings must be checked.
        if is_resync {
            VolumeTable::new(records.volumes(), input.nodes)
        } else {
            let changed_bindings = volumes.iter().filter_map(|name| records.volume(name));
            VolumeTable::new(changed_bindings, input.nodes)
        }
    }

    /// Rebuilds the reservations and the timers of all tasks, and makes all services due.
    fn resync(&mut self, input: &ReconcileInput, now: MonoTime) {
        // When an engine's grace period ends, its node counts as lost. That affects all services,
        // like any other change of a node.
        self.resync_at = earlier_deadline(
            Some(now + RESYNC_INTERVAL),
            self.soft_state.next_engine_grace_end(now),
        );
        self.reservations = Reservations::new(input);
        self.soft_state.observe_all_tasks(input.records, now);

        // A removed service is due too, while it still has tasks or an index.
        let existing = input.records.services().map(|service| service.id);
        let with_tasks = input
            .records
            .tasks(TaskFilter::All)
            .map(|task| task.service);
        let with_index = self.indexes.keys().copied();
        for service in existing.chain(with_tasks).chain(with_index) {
            self.worklist.add(service, Scope::All);
        }
    }

    /// Makes the slots with [`Mark::AwaitsCapacity`] due if their capacity has changed.
    fn enqueue_slots_awaiting_capacity(&mut self) {
        let capacity = self.reservations.take_changes();
        // Any service may use the memory, CPUs or host ports that were released. A change in the
        // number of a service's tasks on a node matters only to that service.
        let affected = if capacity.is_shared {
            &self.awaiting_capacity
        } else {
            &capacity.services
        };

        for service in affected {
            if !self.awaiting_capacity.contains(service) {
                continue;
            }
            let slots = match self.indexes.get(service) {
                Some(index) => index.slots(Mark::AwaitsCapacity).clone(),
                None => BTreeSet::new(),
            };
            self.worklist.add(*service, Scope::Slots(slots));
        }
    }

    /// Makes the slots that have claimed a volume due.
    fn enqueue_slots_claiming(&mut self, volume: &str) {
        for (service, index) in &self.indexes {
            if let Some(slots) = index.volumes.get(volume) {
                self.worklist.add(*service, Scope::Slots(slots.clone()));
            }
        }
    }
}

/// Reconciles the slots in `scope`, or all slots if a change turns out to affect the whole service.
fn reconcile_service(
    service: &Service,
    scope: Scope,
    index: &mut SlotIndex,
    context: &mut PlanContext,
    soft_state: &mut SoftState,
    new_id: &mut dyn FnMut() -> TaskId,
    plan: &mut Plan,
) {
    let reconciler = ServiceReconciler::new(service, scope, index, context);
    let result = reconciler.run(soft_state, new_id, plan);

    // The error leaves the plan unchanged, and cannot occur again with all slots in scope.
    if let Err(NeedsAllSlots) = result {
        let reconciler = ServiceReconciler::new(service, Scope::All, index, context);
        let _ = reconciler.run(soft_state, new_id, plan);
    }
}
