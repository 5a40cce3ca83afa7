//! Buffer for the events of records that have overtaken the command log.
//!
//! A service changes through the command log, but its tasks and rollouts travel by gossip, and can
//! arrive first. Their events wait here for the next change of the service, so that the cause is
//! reported before its effects.
//!
//! Invariant: the buffer drops no event, and keeps the order of each service's events.

use super::builder::EventBuilder;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::services::rollout::Rollout;
use peer_model::time::MonoTime;
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long events wait for a change. It may never arrive, for example after a forced recovery.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// Once this many events of one service are waiting, they are released. A much larger burst would
/// overflow the API's buffer of events.
const MAX_QUEUE_LEN: usize = 256;

/// The events that wait for a change of their service.
#[derive(Default)]
pub struct EarlyEvents {
    queues: BTreeMap<ServiceId, Queue>,
}

struct Queue {
    deadline: MonoTime,
    events: Vec<EarlyEvent>,
}

/// An event of a task, a rollout, a run or a canary release.
pub struct EarlyEvent {
    /// The event. That of a task may lack the attributes that come from its revision.
    pub event: EventBuilder,
    /// The task that the event is about, if any.
    pub task: Option<TaskId>,
}

impl EarlyEvents {
    /// Returns true if events of `service` are waiting. Its later events must then wait too.
    pub fn contains(&self, service: ServiceId) -> bool {
        self.queues.contains_key(&service)
    }

    /// Appends an event to those of `service`.
    pub fn push(&mut self, service: ServiceId, event: EarlyEvent, now: MonoTime) {
        let queue = self.queues.entry(service).or_insert_with(|| Queue {
            deadline: now + MAX_DELAY,
            events: Vec::new(),
        });
        queue.events.push(event);
    }

    /// Removes and returns the events of `service`, oldest first.
    pub fn take(&mut self, service: ServiceId) -> Vec<EarlyEvent> {
        match self.queues.remove(&service) {
            Some(queue) => queue.events,
            None => Vec::new(),
        }
    }

    /// Returns the services whose events have reached [`MAX_DELAY`] or [`MAX_QUEUE_LEN`].
    pub fn overdue_services(&self, now: MonoTime) -> Vec<ServiceId> {
        self.queues
            .iter()
            .filter(|(_, queue)| queue.deadline <= now || queue.events.len() >= MAX_QUEUE_LEN)
            .map(|(service, _)| *service)
            .collect()
    }
}

/// Returns true if `store` lacks the update or rollback that has started `rollout`.
pub fn is_rollout_early(store: &Store, rollout: &Rollout) -> bool {
    if store.revision(rollout.service, rollout.to).is_none() {
        return true;
    }

    // A rollback returns to an existing revision. Only the time distinguishes its rollout from one
    // that a later change has superseded.
    store
        .service(rollout.service)
        .is_some_and(|service| rollout.to != service.current && rollout.started > service.updated)
}
