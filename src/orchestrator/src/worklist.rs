//! The worklist: the slots that must be reconciled now, and those that must be reconciled later.

use super::{Records, TaskFilter};
use peer_model::ids::ServiceId;
use peer_model::task::{Slot, Task};
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The slots of one service that a reconciliation visits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    /// These slots. All inputs that the service's slots share are unchanged.
    Slots(BTreeSet<Slot>),
    /// All slots.
    All,
}

impl Scope {
    pub fn of(slots: impl IntoIterator<Item = Slot>) -> Self {
        Self::Slots(slots.into_iter().collect())
    }

    /// Returns the stored tasks in this scope.
    pub fn tasks<'a>(&self, service: ServiceId, records: &'a dyn Records) -> Vec<&'a Task> {
        match self {
            Self::Slots(slots) => slots
                .iter()
                .flat_map(|slot| records.tasks(TaskFilter::Slot(service, *slot)))
                .collect(),
            Self::All => records.tasks(TaskFilter::Service(service)).collect(),
        }
    }
}

/// The scope of each service that has one.
#[derive(Debug, Clone, Default)]
pub(super) struct Scopes(pub BTreeMap<ServiceId, Scope>);

impl Scopes {
    /// Widens the scope of `service` so that it includes `scope`.
    pub fn add(&mut self, service: ServiceId, scope: Scope) {
        match (self.0.get_mut(&service), scope) {
            (Some(Scope::All), _) => {}
            (Some(Scope::Slots(slots)), Scope::Slots(more)) => slots.extend(more),
            (_, scope) => _ = self.0.insert(service, scope),
        }
    }
}

/// The owner of a timer: one slot of a service, or the whole service.
type TimerOwner = (ServiceId, Option<Slot>);

/// The due slots and the timers of all services.
#[derive(Debug, Clone, Default)]
pub(super) struct Worklist {
    due: Scopes,
    /// The service that was taken last. Services take turns if a plan cannot reconcile all of them.
    last: Option<ServiceId>,
    timers: BTreeMap<TimerOwner, MonoTime>,
    by_time: BTreeSet<(MonoTime, TimerOwner)>,
}

impl Worklist {
    pub fn add(&mut self, service: ServiceId, scope: Scope) {
        self.due.add(service, scope);
    }

    pub fn has_due(&self) -> bool {
        !self.due.0.is_empty()
    }

    /// Removes and returns the next due service.
    pub fn pop(&mut self) -> Option<(ServiceId, Scope)> {
        let after_last = (
            self.last.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        self.last = self
            .due
            .0
            .range(after_last)
            .next()
            .or(self.due.0.first_key_value())
            .map(|(id, _)| *id);
        self.due.0.remove_entry(&self.last?)
    }

    /// Returns when the next service is due.
    pub fn deadline(&self, now: MonoTime) -> Option<MonoTime> {
        if self.due.0.is_empty() {
            self.by_time.first().map(|(at, _)| *at)
        } else {
            Some(now)
        }
    }

    /// Makes the owners of the expired timers due.
    pub fn expire_timers(&mut self, now: MonoTime) {
        while let Some(&(_, (service, slot))) = self.by_time.first().filter(|(at, _)| *at <= now) {
            self.cancel_timer((service, slot));
            self.add(service, slot.map_or(Scope::All, |slot| Scope::of([slot])));
        }
    }

    /// Sets a timer, unless its owner has an earlier one.
    pub fn set_timer(&mut self, service: ServiceId, slot: Option<Slot>, at: MonoTime) {
        let at = self
            .cancel_timer((service, slot))
            .map_or(at, |other| other.min(at));
        self.timers.insert((service, slot), at);
        self.by_time.insert((at, (service, slot)));
    }

    /// Cancels the timers in a scope that is about to be reconciled.
    pub fn cancel_timers(&mut self, service: ServiceId, scope: &Scope) {
        let owners: Vec<TimerOwner> = match scope {
            Scope::Slots(slots) => slots.iter().map(|slot| (service, Some(*slot))).collect(),
            Scope::All => {
                let owners = self
                    .timers
                    .range((service, None)..)
                    .map(|(owner, _)| *owner);
                owners.take_while(|(owner, _)| *owner == service).collect()
            }
        };
        owners
            .into_iter()
            .for_each(|owner| _ = self.cancel_timer(owner));
    }

    fn cancel_timer(&mut self, owner: TimerOwner) -> Option<MonoTime> {
        let at = self.timers.remove(&owner)?;
        self.by_time.remove(&(at, owner));
        Some(at)
    }
}
