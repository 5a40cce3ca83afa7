//! The events of rollouts.

use super::{EventRecorder, UPDATE};
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::machinery::cluster_events::{ClusterEventKind, canary, change_id};
use crate::state::cluster::ClusterState;
use peer_model::ids::ServiceId;
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;

impl EventRecorder {
    /// Returns Docker's service `update` event and the more detailed `rollout` events.
    pub(super) fn rollout_events(
        &mut self,
        cluster: &ClusterState,
        id: ServiceId,
    ) -> Vec<EventBuilder> {
        let Some(rollout) = cluster.store.rollout(id) else {
            self.rollouts.remove(&id);
            return Vec::new();
        };
        let old = self.rollouts.insert(id, rollout.clone());
        let old = old.as_ref();
        let Some(service) = cluster.store.service(id) else {
            return Vec::new();
        };

        let mut events = Vec::new();
        if has_new_failure(old, rollout) {
            events.push(rollout_event("failure", service, rollout));
        }

        let has_same_state =
            old.is_some_and(|old| is_continued_by(old, rollout) && old.state == rollout.state);
        if !has_same_state {
            let state = rollout.state.as_str();
            let update =
                EventBuilder::new(ClusterEventKind::Service, "update", service.public_id())
                    .with("name", &service.name)
                    .with_change(UPDATE, old.map(|old| old.state.as_str()), Some(state));
            events.push(update);
            events.push(rollout_event(state, service, rollout));
        }

        if let Some(step) = canary::step_event(cluster, old, rollout) {
            events.push(step);
        }
        events
    }
}

/// Returns true if `new` is a later version of the rollout `old`, or its automatic rollback.
fn is_continued_by(old: &Rollout, new: &Rollout) -> bool {
    old.to == new.to || (old.started == new.started && is_return_to_origin(new))
}

/// Returns true for a rollback to the revision that the service ran before a failed update.
fn is_return_to_origin(rollout: &Rollout) -> bool {
    rollout.state.is_rollback() && rollout.from == Some(rollout.to)
}

/// Returns true if a task of the rollout has failed since its `old` version.
fn has_new_failure(old: Option<&Rollout>, rollout: &Rollout) -> bool {
    let Some(old) = old.filter(|old| is_continued_by(old, rollout)) else {
        return !rollout.failed.is_empty();
    };
    if old.failed.len() < rollout.failed.len() {
        return true;
    }

    // The failure that triggers a rollback is not in the rollback's own failure set, so the change
    // of state must count as a failure.
    let has_started_rollback = rollout.state.is_rollback() && !old.state.is_rollback();

    // The traffic analysis or an operator can roll a canary release back although no task has
    // failed.
    let is_due_to_task = old.active_canary().is_none() || rollout.failed_task().is_some();
    has_started_rollback && is_due_to_task
}

fn rollout_event(action: &'static str, service: &Service, rollout: &Rollout) -> EventBuilder {
    // Only a finished rollout has a duration.
    let seconds = match rollout.completed {
        Some(end) => format!("{:.3}", end.since(rollout.started).as_secs_f64()),
        None => String::new(),
    };

    // A *change* is named by the revision that an operator requested. An automatic rollback belongs
    // to the change that has failed.
    let change = if is_return_to_origin(rollout) {
        service.requested()
    } else {
        rollout.to
    };

    EventBuilder::new(ClusterEventKind::Rollout, action, service.public_id())
        .with("seconds", seconds)
        .with("name", &service.name)
        .with("change", change_id(change))
        .with("message", &rollout.message)
        .with("total", rollout.total)
        .with("failed", rollout.failed.len())
}
