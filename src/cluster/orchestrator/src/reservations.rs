//! The scheduler's reservations, kept in step with the tasks.
//!
//! A *reservation* is what a task holds on its node until it has finished: CPUs, memory, generic
//! resources and host ports. A *deferred* reservation belongs to a task that is stopping, or that
//! waits for the task that it replaces on the same node. It blocks new placements, but never causes
//! a running task to be evicted.

use super::{ReconcileInput, TaskFilter};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, Task};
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

impl Reservation {
    /// Returns the reservation that a task should hold according to its records, if any.
    pub fn of(task: &Task, input: &ReconcileInput) -> Option<Self> {
        let is_finished = |task: &Task| task.is_finished(input.records.status(task));
        if is_finished(task) {
            return None;
        }
        let node = task.node?;
        let spec = input.specs.get(&task.revision)?;

        // A task that is stopping, or that waits for its predecessor on the same node, must not
        // evict running tasks.
        let is_deferred = match task.desired {
            DesiredState::Ready => {
                let predecessor = task.replaces.and_then(|id| input.records.task(id));
                predecessor.is_some_and(|old| old.node == task.node && !is_finished(old))
            }
            DesiredState::Running => false,
            DesiredState::Shutdown | DesiredState::Remove => true,
        };

        Some(Self {
            node,
            service: task.service,
            spec: spec.clone(),
            is_deferred,
        })
    }
}

impl CapacityChanges {
    /// Records that a reservation was added or released.
    fn record(&mut self, reservation: &Reservation) {
        self.services.insert(reservation.service);
        self.is_shared |= reserves_resources(&reservation.spec);
    }
}

impl Reservations {
    /// Returns the reservations of all existing tasks.
    pub fn new(input: &ReconcileInput) -> Self {
        let mut reservations = Self {
            scheduler: Scheduler::new(input.nodes),
            ..Self::default()
        };
        for task in input.records.tasks(TaskFilter::All) {
            reservations.update(task, input);
        }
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
        self.set(task.id, Reservation::of(task, input));
    }

    /// Makes the reservation of a task that is stopping a deferred one.
    pub fn defer(&mut self, task: TaskId) {
        if let Some(reservation) = self.by_task.get(&task) {
            let deferred = Reservation {
                is_deferred: true,
                ..reservation.clone()
            };
            self.set(task, Some(deferred));
        }
    }

    /// Replaces a task's reservation.
    pub fn set(&mut self, task: TaskId, new: Option<Reservation>) {
        // A task's service and spec never change.
        let key = |reservation: &Reservation| (reservation.node, reservation.is_deferred);
        if self.by_task.get(&task).map(key) == new.as_ref().map(key) {
            return;
        }

        if let Some(old) = self.by_task.remove(&task) {
            self.changes.record(&old);
            if old.is_deferred {
                self.scheduler
                    .release_deferred(old.node, old.service, &old.spec);
            } else {
                self.scheduler.release(old.node, old.service, &old.spec);
            }
        }

        if let Some(new) = new {
            self.changes.record(&new);
            if new.is_deferred {
                self.scheduler
                    .reserve_deferred(new.node, new.service, &new.spec);
            } else {
                self.scheduler.reserve(new.node, new.service, &new.spec);
            }
            self.by_task.insert(task, new);
        }
    }
}
