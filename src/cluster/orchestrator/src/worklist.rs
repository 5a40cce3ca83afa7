//! The worklist: the slots that must be reconciled now, and those that must be reconciled later.
//!
//! A slot is *due* if the next plan must reconcile it. A *timer* makes a slot, or a whole service,
//! due at a later time.

use super::{Records, TaskFilter};
use peer_model::ids::ServiceId;
use peer_model::tasks::{Slot, Task};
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
pub(super) struct Scopes {
    pub by_service: BTreeMap<ServiceId, Scope>,
}

impl Scopes {
    /// Widens the scope of `service` so that it includes `scope`.
    pub fn add(&mut self, service: ServiceId, scope: Scope) {
        match (self.by_service.get_mut(&service), scope) {
            (Some(Scope::All), _) => {}
            (Some(Scope::Slots(slots)), Scope::Slots(more)) => slots.extend(more),
            (_, scope) => {
                self.by_service.insert(service, scope);
            }
        }
    }
}

/// The owner of a timer: one slot of a service, or the whole service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerOwner {
    service: ServiceId,
    /// `None` for the whole service.
    slot: Option<Slot>,
}

/// The due slots and the timers of all services.
#[derive(Debug, Clone, Default)]
pub(super) struct Worklist {
    due: Scopes,
    /// The service that was taken last. Services take turns if a plan cannot reconcile all of them.
    last: Option<ServiceId>,
    /// The earliest timer of each owner.
    timers: BTreeMap<TimerOwner, MonoTime>,
    /// The entries of `timers`, earliest first.
    by_time: BTreeSet<(MonoTime, TimerOwner)>,
}

impl Worklist {
    pub fn add(&mut self, service: ServiceId, scope: Scope) {
        self.due.add(service, scope);
    }

    pub fn has_due(&self) -> bool {
        !self.due.by_service.is_empty()
    }

    /// Removes and returns the next due service, in round-robin order.
    pub fn pop(&mut self) -> Option<(ServiceId, Scope)> {
        let due = &mut self.due.by_service;
        let after_last = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let next = due.range((after_last, Bound::Unbounded)).next();

        self.last = next.or(due.first_key_value()).map(|(id, _)| *id);
        due.remove_entry(&self.last?)
    }

    /// Returns when the next service is due.
    pub fn deadline(&self, now: MonoTime) -> Option<MonoTime> {
        if self.has_due() {
            return Some(now);
        }
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Makes the owners of the expired timers due.
    pub fn expire_timers(&mut self, now: MonoTime) {
        while let Some(&(at, owner)) = self.by_time.first()
            && at <= now
        {
            self.cancel_timer(owner);
            let scope = owner.slot.map_or(Scope::All, |slot| Scope::of([slot]));
            self.add(owner.service, scope);
        }
    }

    /// Sets a timer, unless its owner has an earlier one.
    pub fn set_timer(&mut self, service: ServiceId, slot: Option<Slot>, at: MonoTime) {
        let owner = TimerOwner { service, slot };
        let previous = self.cancel_timer(owner);
        let earliest = previous.map_or(at, |previous| previous.min(at));

        self.timers.insert(owner, earliest);
        self.by_time.insert((earliest, owner));
    }

    /// Cancels the timers in a scope that is about to be reconciled.
    pub fn cancel_timers(&mut self, service: ServiceId, scope: &Scope) {
        let owners: Vec<TimerOwner> = match scope {
            Scope::Slots(slots) => slots
                .iter()
                .map(|slot| TimerOwner {
                    service,
                    slot: Some(*slot),
                })
                .collect(),
            Scope::All => {
                // `None` sorts before every slot, so this is the service's first possible key.
                let first = TimerOwner {
                    service,
                    slot: None,
                };
                self.timers
                    .range(first..)
                    .map(|(owner, _)| *owner)
                    .take_while(|owner| owner.service == service)
                    .collect()
            }
        };

        for owner in owners {
            self.cancel_timer(owner);
        }
    }

    fn cancel_timer(&mut self, owner: TimerOwner) -> Option<MonoTime> {
        let at = self.timers.remove(&owner)?;
        self.by_time.remove(&(at, owner));
        Some(at)
    }
}
