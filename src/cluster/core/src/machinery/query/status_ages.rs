//! The time for which this node has known the current phase of each task.
//!
//! A status has a timestamp from the clock of the task's node. If that clock is minutes ahead, a
//! phase looks new again when this node's clock reaches the timestamp. The time since the status
//! arrived depends on no other clock, and never exceeds the true age.

use peer_model::ids::TaskId;
use peer_model::record::Key;
use peer_model::tasks::TaskStatus;
use peer_model::time::{MonoTime, WallTime};
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// When this node first saw a phase of a task.
struct Arrival {
    /// The timestamp of the status, which identifies the phase.
    phase_since: WallTime,
    at: MonoTime,
}

/// The arrival of the latest phase of each task that has a status.
#[derive(Default)]
pub struct StatusAges {
    arrivals: BTreeMap<TaskId, Arrival>,
}

impl StatusAges {
    /// Notes the time if `key` is that of a status whose phase is new.
    pub fn record_changed(&mut self, key: &Key, store: &Store, now: MonoTime) {
        let Key::TaskStatus(task) = *key else {
            return;
        };
        let Some(status) = store.status(task) else {
            self.arrivals.remove(&task);
            return;
        };

        if self.arrival_of(status).is_none() {
            let arrival = Arrival {
                phase_since: status.since,
                at: now,
            };
            self.arrivals.insert(task, arrival);
        }
    }

    /// Returns a lower bound of the time for which the task has been in the phase of `status`.
    pub fn known_for(&self, status: &TaskStatus, now: MonoTime) -> Duration {
        let arrival = self.arrival_of(status);
        arrival.map_or(Duration::ZERO, |arrival| now.since(arrival.at))
    }

    fn arrival_of(&self, status: &TaskStatus) -> Option<&Arrival> {
        let arrival = self.arrivals.get(&status.task)?;
        (arrival.phase_since == status.since).then_some(arrival)
    }
}
