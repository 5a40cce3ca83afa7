//! The restart policy and the stopped replicas of an existing service in a release.

use super::services::{api_spec, canonical_json, open_revision};
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_api_types::ServiceSpec;
use peer_model::jobs::PreStartState;
use peer_model::services::Service;
use peer_model::spec::{self, RestartCondition};
use peer_model::tasks::TaskPhase;

/// Removes the implied restart policy from `spec`, if the service `old` has none and would
/// otherwise keep its tasks. A default that the files do not state is no reason to replace a task.
pub(super) fn defer_implied_policy(
    spec: &mut ServiceSpec,
    old: &Service,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    // This spares most services the decryption of their spec.
    let stored = cluster.specs.get(old.current);
    if stored.is_none_or(|stored| stored.task.restart.condition != RestartCondition::Any) {
        return Ok(());
    }

    let old_json = open_revision(old.id, old.current, cluster)?;
    if api_spec(&old_json)?.task_mut().restart_policy.is_some() {
        return Ok(());
    }

    let mut without_policy = spec.clone();
    without_policy.task_mut().restart_policy = None;
    let parsed = spec::parse(&canonical_json(&without_policy)?.0)?;
    if !parsed.needs_replacement(&spec::parse(&old_json)?) {
        *spec = without_policy;
    }
    Ok(())
}

/// Returns true if a replica has ended without completing, and its node does not restart it. Only
/// new tasks make such a service run again.
pub(super) fn has_stopped_replica(service: &Service, cluster: &ClusterState) -> bool {
    let store = &cluster.store;
    let Some(spec) = cluster.specs.get(service.current) else {
        return false;
    };

    // New tasks would repeat the work of a job, or a hook's step whose outcome is unknown.
    if spec.mode.is_job() || store.requested_hook_state(service) != PreStartState::Passed {
        return false;
    }

    store
        .tasks_of(service.id)
        .filter(|task| task.desired.is_live() && cluster.is_up_to_date(task, service.current))
        .filter_map(|task| store.status_of(task))
        .filter(|status| status.will_not_restart)
        .any(|status| status.phase != TaskPhase::Complete || !spec.may_complete())
}
