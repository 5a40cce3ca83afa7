//! The scheduler's reservations, kept in step with the tasks.

use super::{ReconcileInput, TaskFilter};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::spec::ServiceSpec;
use peer_model::task::{DesiredState, Task};
use peer_scheduler::{Scheduler, reserves_resources};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A scheduler, and the reservation that each task holds in it.
#[derive(Debug, Clone, Default)]
pub(super) struct Reservations {
    scheduler: Scheduler,
    by_task: BTreeMap<TaskId, Reservation>,
    changes: CapacityChanges,
}

/// The changes after which a task may fit on a node where it did not fit before, or the reverse.
#[derive(Debug, Clone, Default)]
pub(super) struct CapacityChanges {
    /// The services whose number of tasks on some node has changed.
    pub services: BTreeSet<ServiceId>,
    /// True if resources or host ports were reserved or released. This affects all services.
    pub is_shared: bool,
}

/// What one task holds on its node.
#[derive(Debug, Clone)]
pub(super) struct Reservation {
    pub node: NodeId,
    pub service: ServiceId,
    pub spec: Arc<ServiceSpec>,
    /// See [`Scheduler::reserve_deferred`].
    pub is_deferred: bool,
}

impl Reservations {
    /// Returns the reservations of all existing tasks.
    pub fn new(input: &ReconcileInput) -> Self {
        let mut reservations = Self {
            scheduler: Scheduler::new(input.nodes),
            ..Self::default()
        };
        input
            .records
            .tasks(TaskFilter::All)
            .for_each(|task| reservations.update(task, input));
        reservations
    }

    pub fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    pub fn into_scheduler(self) -> Scheduler {
        self.scheduler
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&mut self) -> CapacityChanges {
        std::mem::take(&mut self.changes)
    }

    /// Makes a task's reservation match its records. It also depends on the task that it replaces.
    pub fn update(&mut self, task: &Task, input: &ReconcileInput) {
        let holds_reservation = |task: &Task| !task.is_finished(input.records.status(task));
        let is_on_same_node = |old| {
            input
                .records
                .task(old)
                .is_some_and(|old| old.node == task.node && holds_reservation(old))
        };
        let reservation = || {
            let (node, spec) = (
                task.node.filter(|_| holds_reservation(task))?,
                input.specs.get(&task.revision)?,
            );
            // A task that is stopping, or that waits for its predecessor on the same node, must not
            // evict running tasks.
            let is_deferred = !task.desired.is_live()
                || task.desired == DesiredState::Ready
                    && task.replaces.is_some_and(is_on_same_node);
            Some(Reservation {
                node,
                service: task.service,
                spec: spec.clone(),
                is_deferred,
            })
        };
        self.set(task.id, reservation());
    }

    /// Replaces a task's reservation.
    pub fn set(&mut self, task: TaskId, new: Option<Reservation>) {
        // A task's service and spec never change.
        let key = |reservation: &Reservation| (reservation.node, reservation.is_deferred);
        if self.by_task.get(&task).map(key) == new.as_ref().map(key) {
            return;
        }
        let old = self.by_task.remove(&task);
        for Reservation { service, spec, .. } in old.iter().chain(&new) {
            self.changes.services.insert(*service);
            self.changes.is_shared |= reserves_resources(spec);
        }
        if let Some(Reservation {
            node,
            service,
            spec,
            is_deferred,
        }) = old
        {
            let release = if is_deferred {
                Scheduler::release_deferred
            } else {
                Scheduler::release
            };
            release(&mut self.scheduler, node, service, &spec);
        }
        if let Some(new) = new {
            let reserve = if new.is_deferred {
                Scheduler::reserve_deferred
            } else {
                Scheduler::reserve
            };
            reserve(&mut self.scheduler, new.node, new.service, &new.spec);
            self.by_task.insert(task, new);
        }
    }
}
