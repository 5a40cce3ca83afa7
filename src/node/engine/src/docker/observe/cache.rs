//! Cache of container inspections.
//!
//! A logical clock orders invalidations and lists. `requested_at` is its value before a list, and
//! an inspection for that list is discarded if its container was invalidated later.

use super::{ListStatus, running};
use crate::docker::lock;
use parking_lot::Mutex;
use peer_model::engine::{ContainerState, Health, ObservedContainer};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::Notify;

/// Cache of inspection results, by container id.
#[derive(Default)]
pub(in crate::docker) struct InspectionCache {
    state: Mutex<CacheState>,
    /// Notified when an inspection or an early check completes after its list has returned.
    pub(in crate::docker) late_result: Notify,
}

#[derive(Default)]
struct CacheState {
    /// Logical clock, incremented by each invalidation.
    clock: u64,
    entries: BTreeMap<String, Entry>,
    /// The clock value at each container's last invalidation.
    invalidated_at: BTreeMap<String, u64>,
}

struct Entry {
    /// Whether a list may reuse the entry instead of inspecting the container again.
    fresh: bool,
    /// The container's list status when it was inspected.
    list_status: ListStatus,
    observed: ObservedContainer,
}

impl InspectionCache {
    fn with_state<T>(&self, f: impl FnOnce(&mut CacheState) -> T) -> T {
        f(&mut lock(&self.state))
    }

    /// Invalidates a container's entry after an event or an operation changed the container.
    pub(in crate::docker) fn invalidate(&self, id: &str) {
        self.with_state(|state| {
            state.clock += 1;
            if let Some(entry) = state.entries.get_mut(id) {
                entry.fresh = false;
            }
            state.invalidated_at.insert(id.to_owned(), state.clock);
        });
    }

    /// Invalidates all entries, because events may have been missed.
    pub(in crate::docker) fn invalidate_all(&self) {
        self.with_state(|state| {
            state.clock += 1;
            for (id, entry) in &mut state.entries {
                entry.fresh = false;
                state.invalidated_at.insert(id.clone(), state.clock);
            }
        });
    }

    pub(super) fn clock(&self) -> u64 {
        self.with_state(|state| state.clock)
    }

    /// Returns a cached inspection, unless it was invalidated or the list status has changed.
    pub(super) fn get(&self, id: &str, list_status: ListStatus) -> Option<ObservedContainer> {
        self.with_state(|state| {
            state
                .entries
                .get(id)
                .filter(|e| e.fresh && e.list_status == list_status)
                .map(|e| e.observed.clone())
        })
    }

    /// Adds the last known pid to a list entry of a running container.
    pub(super) fn with_cached_pid(&self, partial: ObservedContainer) -> ObservedContainer {
        let pid =
            self.with_state(|state| state.entries.get(&partial.id).and_then(|e| e.observed.pid));
        ObservedContainer {
            pid: pid.filter(|_| running(&partial.state)),
            ..partial
        }
    }

    /// Caches an inspection, unless the container was invalidated after `requested_at`. In that
    /// case the result may be stale.
    pub(super) fn insert(
        &self,
        requested_at: u64,
        list_status: ListStatus,
        observed: ObservedContainer,
    ) {
        // The result for a container that awaits a check after a pause is not reused. No event and
        // no change of the list would show that its checks keep failing.
        let starting = ContainerState::Running {
            health: Health::Starting,
        };
        let awaits_check = list_status.health == Health::Unhealthy && observed.state == starting;

        self.with_state(|state| {
            let invalidated_at = state.invalidated_at.get(&observed.id);
            if invalidated_at.is_some_and(|at| *at > requested_at) {
                return;
            }

            let entry = Entry {
                fresh: !awaits_check,
                list_status,
                observed,
            };
            state.entries.insert(entry.observed.id.clone(), entry);
        });
    }

    /// Drops what is stored about containers that are not in the list from `requested_at`. Keeps
    /// later invalidations, because that list may be older than their containers.
    pub(super) fn retain_listed(&self, listed: &BTreeSet<&str>, requested_at: u64) {
        self.with_state(|state| {
            state.entries.retain(|id, _| listed.contains(id.as_str()));
            state.invalidated_at.retain(|id, invalidated_at| {
                listed.contains(id.as_str()) || *invalidated_at > requested_at
            });
        });
    }
}
