//! The entry point for a leader: tracks what has changed, and reconciles the affected slots.

use super::reservations::Reservations;
use super::slot_index::{Mark, SlotIndex};
use super::soft_state::SoftState;
use super::volumes::VolumeTable;
use super::worklist::{Scope, Scopes, Worklist};
use super::{
    Change, PermitTable, Plan, PlanContext, ReconcileInput, ServiceReconciler, TaskFilter,
    rebalance, task_reaper,
};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::time::{MonoTime, Now, earlier_deadline};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

/// All services are reconciled again after this interval, in case a change went unnoticed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A plan starts no further service after it has visited this many tasks, so that the leader can
/// renew its lease in between.
const MAX_TASKS_PER_PLAN: usize = 5_000;

/// The leader's unreplicated state. The caller must report every change of the input with one of the
/// `*_changed` methods, including the changes that result from a plan.
#[derive(Debug, Clone, Default)]
pub struct Orchestrator {
    soft_state: SoftState,
    changes: InputChanges,
    /// When all services are due again. `None` if they are due now.
    resync_at: Option<MonoTime>,
    worklist: Worklist,
    reservations: Reservations,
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

    /// Reports a change of a service's rebalancing.
    pub fn moves_changed(&mut self, service: ServiceId) {
        // Every reconciliation of a service visits the slots that move.
        self.changes.scopes.add(service, Scope::of([]));
    }

    /// Reports that a volume's binding has changed or was committed.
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
        let Self {
            soft_state,
            reservations,
            worklist,
            indexes,
            awaiting_capacity,
            ..
        } = self;
        let mut context = PlanContext {
            input,
            reservations,
            worklist,
            volumes,
            now,
        };
        let (mut plan, mut changed) = (
            Plan {
                is_resync,
                ..Plan::default()
            },
            BTreeSet::new(),
        );
        while plan.visited_tasks < MAX_TASKS_PER_PLAN
            && let Some((id, scope)) = context.worklist.pop()
        {
            let change_count = plan.changes.len();
            awaiting_capacity.remove(&id);
            let Some(service) = input.records.service(id) else {
                indexes.remove(&id);
                soft_state.observe_rollback_target(id, false, now.mono);
                task_reaper::reap_orphans(id, &scope, soft_state, &mut context, &mut plan);
                continue;
            };
            let scope = if indexes.contains_key(&id) {
                scope
            } else {
                Scope::All
            };
            let index = indexes.entry(id).or_default();
            for scope in [scope, Scope::All] {
                if ServiceReconciler::new(service, scope, index, &mut context)
                    .run(soft_state, new_id, &mut plan)
                    .is_ok()
                {
                    break;
                }
            }
            awaiting_capacity.extend((index.count(Mark::AwaitsCapacity) > 0).then_some(id));
            changed.extend((plan.changes.len() > change_count).then_some(id));
        }
        plan.awaited_volumes = context.volumes.finish(&mut plan.changes);
        // The check needs the reconciled records of all services, so it waits for the due ones.
        if !worklist.has_due() {
            let scheduler = reservations.scheduler();
            rebalance::rebalance_automatically(
                input, &changed, soft_state, scheduler, now.mono, &mut plan,
            );
        }
        plan.wake_at = earlier_deadline(
            worklist.deadline(now.mono),
            soft_state.next_engine_loss(now.mono),
        );
        // The caller may drop a change without a write. Its reservation must then be released.
        let tasks = plan.changes.iter().filter_map(|c| {
            if let Change::PutTask(task) = c {
                Some(task.id)
            } else {
                None
            }
        });
        self.changes.tasks.extend(tasks);
        plan
    }

    /// Returns when [`Orchestrator::reconcile`] must run to check for automatic rebalancing.
    pub fn next_rebalance_check(&self) -> MonoTime {
        self.soft_state.next_rebalance_check()
    }

    /// Updates the state of the nodes. Returns true if all services must be reconciled.
    fn observe_nodes(&mut self, input: &ReconcileInput, now: MonoTime) -> bool {
        let is_due = self.resync_at.is_none_or(|at| at <= now);
        if is_due {
            self.soft_state.observe_nodes(input.nodes, now);
        }
        // The suspension can end earlier than the slots' timers, because old failures leave its
        // window.
        self.soft_state
            .update_reschedule_suspension(input.nodes, now)
            || is_due
    }

    /// Applies the reported changes to the timers and reservations, and fills the worklist.
    fn observe_changes(
        &mut self,
        input: &ReconcileInput,
        is_resync: bool,
        now: MonoTime,
    ) -> VolumeTable {
        let InputChanges {
            mut scopes,
            tasks,
            volumes,
        } = take(&mut self.changes);
        let records = input.records;
        for id in tasks {
            let slot = records
                .task(id)
                .map(|task| (task.service, task.slot))
                .or_else(|| {
                    self.reservations.set(id, None);
                    self.soft_state.forget_task(id)
                });
            slot.into_iter()
                .for_each(|(service, slot)| scopes.add(service, Scope::of([slot])));
        }
        if is_resync {
            self.resync_at = earlier_deadline(
                Some(now + RESYNC_INTERVAL),
                self.soft_state.next_engine_loss(now),
            );
            self.reservations = Reservations::new(input);
            self.soft_state.observe_all_tasks(records, now);
            let with_tasks = records.tasks(TaskFilter::All).map(|task| task.service);
            let services = records
                .services()
                .map(|s| s.id)
                .chain(with_tasks)
                .chain(self.indexes.keys().copied());
            services.for_each(|service| self.worklist.add(service, Scope::All));
        }
        for (service, scope) in scopes.0 {
            for task in scope.tasks(service, records) {
                self.soft_state
                    .observe_task(task, records.status(task), now);
                self.reservations.update(task, input);
            }
            self.worklist.add(service, scope);
        }
        let capacity = self.reservations.take_changes();
        let affected = if capacity.is_shared {
            &self.awaiting_capacity
        } else {
            &capacity.services
        };
        for service in affected
            .iter()
            .filter(|service| self.awaiting_capacity.contains(service))
        {
            let slots = self
                .indexes
                .get(service)
                .map(|index| index.slots(Mark::AwaitsCapacity).clone());
            self.worklist
                .add(*service, Scope::Slots(slots.unwrap_or_default()));
        }
        for name in &volumes {
            let users = self
                .indexes
                .iter()
                .filter_map(|(service, index)| Some((service, index.volumes.get(name)?)));
            users.for_each(|(service, slots)| {
                self.worklist.add(*service, Scope::Slots(slots.clone()))
            });
        }
        self.worklist.expire_timers(now);
        if is_resync {
            VolumeTable::new(records.volumes(), input.nodes)
        } else {
            VolumeTable::new(
                volumes.iter().filter_map(|name| records.volume(name)),
                input.nodes,
            )
        }
    }
}
