//! Guesses whether a service is a script, which ends, or a server, which must always restart.

use crate::field::Field;
use peer_api_types::{RestartCondition, RestartPolicy, ServiceSpec};

/// Gives a service that looks like a script the restart policy `on-failure`, unless it has one. A
/// script may create a bucket or load data, which must not repeat forever.
///
/// A server must restart even after the exit code 0, because that is also how it ends when its
/// engine is upgraded. `has_dependents` is true if another service names this one in `depends_on`.
pub fn allow_completion(service: &Field<'_>, has_dependents: bool, spec: &mut ServiceSpec) {
    let has_any = |keys: &[&str]| keys.iter().any(|key| service.get(key).is_some());

    // These keys suggest a server.
    if has_any(&["ports", "expose", "deploy", "scale"]) {
        return;
    }

    // So does a health check. A script often turns off the check that it inherits from a server.
    if service
        .get("healthcheck")
        .is_some_and(|check| !is_disabled(&check))
    {
        return;
    }

    // A script has a command of its own.
    if !has_any(&["command", "entrypoint"]) {
        return;
    }

    // Other services can depend on a database or on a migration. Only the migration has
    // dependencies of its own.
    if has_dependents && !has_any(&["depends_on"]) {
        return;
    }

    spec.task_mut().restart_policy.get_or_insert(RestartPolicy {
        condition: Some(RestartCondition::OnFailure),
        ..RestartPolicy::default()
    });
}

fn is_disabled(healthcheck: &Field<'_>) -> bool {
    let flag = healthcheck.optional("disable", Field::boolean);
    matches!(flag, Ok(Some(true))) || healthcheck.value["test"][0] == "NONE"
}
