//! The restart policy of a service whose files set none.
//!
//! Docker Compose restarts nothing by default. On a cluster, a task must return after a crash or a
//! reboot, but a program that has exited with 0 by itself must not repeat its work.

use crate::dependencies::is_job;
use crate::field::Field;
use peer_api_types::{RestartCondition, RestartPolicy, ServiceSpec};
use peer_model::spec::ROUTE_LABEL_PREFIX;

/// Gives a service the restart policy `on-failure`, unless it has a policy, is a job, or declares
/// that it serves. Returns true if it has changed `spec`.
pub fn allow_completion(service: &Field<'_>, spec: &mut ServiceSpec) -> bool {
    if spec.task_mut().restart_policy.is_some() || is_job(spec) || is_server(service, spec) {
        return false;
    }

    spec.task_mut().restart_policy = Some(RestartPolicy {
        condition: Some(RestartCondition::OnFailure),
        ..RestartPolicy::default()
    });
    true
}

/// Returns true if the service has a port, a route or a health check. Each of them is of use only
/// while a task runs, so no exit is a success.
fn is_server(service: &Field<'_>, spec: &ServiceSpec) -> bool {
    let has_port = ["ports", "expose"]
        .iter()
        .filter_map(|key| service.get(key)?.value.as_array())
        .any(|ports| !ports.is_empty());

    let mut labels = spec.labels.iter().flatten();
    let has_route = labels.any(|(key, _)| key.starts_with(ROUTE_LABEL_PREFIX));

    let check = service.get("healthcheck");
    has_port || has_route || check.is_some_and(|check| !is_disabled(&check))
}

fn is_disabled(healthcheck: &Field<'_>) -> bool {
    let flag = healthcheck.optional("disable", Field::boolean);
    matches!(flag, Ok(Some(true))) || healthcheck.value["test"][0] == "NONE"
}
