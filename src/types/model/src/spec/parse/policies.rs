//! Parser for the policies of restarts, updates and rollbacks.
//!
//! A fault that does not prevent storing the spec goes to the [`Findings`].

use crate::spec::error::Findings;
use crate::spec::json_cursor::JsonCursor;
use crate::spec::{
    FailureAction, Order, RestartCondition, RestartPolicy, ServiceSpec, SpecError, UpdateConfig,
};
use std::time::Duration;

/// Parses `TaskTemplate.RestartPolicy`.
pub(super) fn parse_restart_policy(field: &JsonCursor<'_>) -> Result<RestartPolicy, SpecError> {
    let default = RestartPolicy::default();

    Ok(RestartPolicy {
        condition: match field.field("Condition").text() {
            "none" => RestartCondition::None,
            "on-failure" => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        },
        delay: policy_duration(field, "restart", "Delay")?.unwrap_or(default.delay),
        max_attempts: field.field("MaxAttempts").count(),
        window: policy_duration(field, "restart", "Window")?.unwrap_or(default.window),
    })
}

/// Parses an update config. A value that is out of range is an error.
pub(super) fn parse_update_config(field: &JsonCursor<'_>) -> Result<UpdateConfig, SpecError> {
    parse_config(field, Err)
}

/// Parses a rollback config, whose ranges Swarm does not check. A rollback cannot be rolled back.
/// Like Swarm, this accepts the failure action `rollback` and pauses instead. It also adds a
/// warning.
pub(super) fn parse_rollback_config(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<UpdateConfig, SpecError> {
    let mut config = parse_config(field, |fault| {
        findings.warn_default_used(fault);
        Ok(())
    })?;

    if config.failure_action == FailureAction::Rollback {
        config.failure_action = FailureAction::Pause;
        findings.warn(
            field
                .field("FailureAction")
                .error("has no effect: a rollback that fails is always paused"),
        );
    }

    Ok(config)
}

/// Gives `spec` the [implied](ServiceSpec::implies_start_first) order where `root` names none. A
/// stop-first in one config shows that two tasks must not overlap, so it applies to both.
pub(super) fn imply_order(root: &JsonCursor<'_>, spec: &mut ServiceSpec) {
    let named = ["UpdateConfig", "RollbackConfig"].map(|it| root.field(it).field("Order").text());
    if named.contains(&"stop-first") || !spec.implies_start_first() {
        return;
    }

    for (order, config) in named
        .into_iter()
        .zip([&mut spec.update, &mut spec.rollback])
    {
        if order.is_empty() {
            config.order = Some(Order::StartFirst);
            config.is_order_implied = true;
        }
    }
}

/// Parses an update or rollback config. As in Docker, `Parallelism` is 1 if the whole config is
/// absent, and 0 (all at once) if only that field is absent. A value that is out of range goes to
/// `on_invalid`, and has its default if that succeeds.
fn parse_config(
    field: &JsonCursor<'_>,
    mut on_invalid: impl FnMut(SpecError) -> Result<(), SpecError>,
) -> Result<UpdateConfig, SpecError> {
    let mut config = UpdateConfig::default();
    if !field.is_present() {
        return Ok(config);
    }

    for (key, duration) in [
        ("Delay", &mut config.delay),
        ("Monitor", &mut config.monitor),
    ] {
        match policy_duration(field, "update", key) {
            Ok(Some(value)) => *duration = value,
            Ok(None) => {}
            Err(error) => on_invalid(error)?,
        }
    }

    // Round down to the microseconds that the clock counts. Clients send 1 ns for no monitoring,
    // because 0 would select the default.
    config.monitor -= Duration::from_nanos((config.monitor.subsec_nanos() % 1_000).into());

    let ratio = field.field("MaxFailureRatio");
    match ratio.raw().as_f64().unwrap_or_default() {
        value @ 0.0..=1.0 => config.max_failure_ratio = value,
        value => {
            let error = ratio.error(format!("{value} is out of range: expected 0 to 1"));
            on_invalid(error.invalid_in_swarm(
                "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
            ))?;
        }
    }

    Ok(UpdateConfig {
        parallelism: field.field("Parallelism").count_u32(),
        failure_action: match field.field("FailureAction").text() {
            "continue" => FailureAction::Continue,
            "rollback" => FailureAction::Rollback,
            _ => FailureAction::Pause,
        },
        order: Some(if field.field("Order").text() == "start-first" {
            Order::StartFirst
        } else {
            Order::StopFirst
        }),
        ..config
    })
}

/// Returns the duration `key` of a policy. `name` is the policy's name in Swarm's error.
fn policy_duration(
    policy: &JsonCursor<'_>,
    name: &str,
    key: &str,
) -> Result<Option<Duration>, SpecError> {
    policy.field(key).duration().map_err(|error| {
        let key = key.to_lowercase();
        error.invalid_in_swarm(format!("TaskSpec: {name}-{key} cannot be negative"))
    })
}
