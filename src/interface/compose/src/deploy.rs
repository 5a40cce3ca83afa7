//! Conversion of a service's `deploy` section and the equivalent legacy keys (`scale`, `restart`,
//! `mem_limit` and others).

mod default_restart;
mod resources;

pub use default_restart::allow_completion;

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{
    ModeKind, Placement, PlacementPreference, ReplicatedJob, ResolutionMode, RestartCondition,
    RestartPolicy, ServiceMode, ServiceSpec, UpdateConfig, omit_empty,
};
use peer_model::images::normalize_arch;
use resources::resources;
use serde_json::{Number, Value};

/// Writes the mode, resources, placement, endpoint mode and the restart, update and rollback
/// policies to `spec`.
pub fn convert_deploy(
    service: &Field<'_>,
    spec: &mut ServiceSpec,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let path = format!("{}.deploy", service.path);
    let deploy = Field::new(path, &service.value["deploy"]).or_empty_mapping();
    deploy.expect_mapping()?;

    spec.mode = Some(mode(service, &deploy)?);

    let task = spec.task_mut();
    task.resources = Some(resources(service, &deploy)?);
    task.restart_policy = if let Some(policy) = deploy.get("restart_policy") {
        Some(restart_policy(&policy)?)
    } else if let Some(restart) = service.get("restart") {
        legacy_restart_policy(&restart, report)?
    } else {
        None
    };
    task.placement = match deploy.get("placement") {
        Some(field) => Some(placement(&field)?),
        None => Some(Placement::default()),
    };
    // This counter forces an update when it changes. A deploy always sends 0.
    task.force_update = Some(0);

    // docker stack deploy ignores the platform.
    if context.dialect.has(Rule::AppliesKeysOfCompose)
        && let Some(arch) = service.optional("platform", architecture)?.flatten()
    {
        let placement = task.placement.get_or_insert_default();
        let constraints = placement.constraints.get_or_insert_default();
        constraints.push(format!("node.platform.arch=={arch}"));
    }

    spec.update_config = deploy.optional("update_config", update_config)?;
    spec.rollback_config = deploy.optional("rollback_config", update_config)?;

    let endpoint_mode = deploy
        .non_empty("endpoint_mode")?
        .map(|mode| ResolutionMode::from(&*mode.to_lowercase()));
    spec.endpoint_spec.get_or_insert_default().mode = endpoint_mode;

    Ok(())
}

/// Returns the architecture in `[OS/]ARCH[/VARIANT]`, if the value has one.
fn architecture(platform: &Field<'_>) -> Result<Option<String>, ComposeError> {
    let text = platform.text()?.to_ascii_lowercase();
    let parts = Vec::from_iter(text.split('/'));

    match parts.as_slice() {
        [""] | ["linux"] => Ok(None),
        ["linux", arch, ..] | [arch] => Ok(Some(normalize_arch(arch).to_owned())),
        _ => Err(platform.error(KeyError::UnsupportedPlatform(text))),
    }
}

/// Converts `deploy.mode` and the number of replicas.
fn mode(service: &Field<'_>, deploy: &Field<'_>) -> Result<ServiceMode, ComposeError> {
    let replicas = deploy.get("replicas").or_else(|| service.get("scale"));
    let replicas = replicas.as_ref().map(Field::number).transpose()?;

    let mut mode = ServiceMode::default();
    match deploy.keyword("mode")?.unwrap_or(ModeKind::Replicated) {
        ModeKind::Replicated => mode.replicated.get_or_insert_default().replicas = replicas,
        ModeKind::ReplicatedJob => {
            let job = ReplicatedJob {
                max_concurrent: replicas,
                total_completions: replicas,
                ..ReplicatedJob::default()
            };
            mode.replicated_job = Some(job);
        }
        kind @ (ModeKind::Global | ModeKind::GlobalJob) if replicas.is_some() => {
            return Err(deploy.error(KeyError::ReplicasWithMode(kind)));
        }
        ModeKind::Global => mode.global = Some(Default::default()),
        ModeKind::GlobalJob => mode.global_job = Some(Default::default()),
        ModeKind::Other(name) => return Err(deploy.error(KeyError::UnknownMode(name))),
    }

    Ok(mode)
}

fn restart_policy(policy: &Field<'_>) -> Result<RestartPolicy, ComposeError> {
    policy.expect_mapping()?;

    // Docker Compose also accepts the values of `restart` here.
    let condition = match policy.non_empty("condition")?.as_deref() {
        Some("no") => Some(RestartCondition::None),
        Some("always" | "unless-stopped") => Some(RestartCondition::Any),
        _ => policy.keyword("condition")?,
    };

    Ok(RestartPolicy {
        condition,
        delay: policy.optional("delay", Field::nanos)?,
        window: policy.optional("window", Field::nanos)?,
        max_attempts: policy.optional("max_attempts", Field::number)?,
        ..RestartPolicy::default()
    })
}

/// Converts the service's `restart` key.
fn legacy_restart_policy(
    restart: &Field<'_>,
    report: &mut LoadReport,
) -> Result<Option<RestartPolicy>, ComposeError> {
    let text = if restart.value == &Value::Bool(false) {
        "no".to_owned()
    } else {
        restart.text()?
    };

    let (name, attempts) = text.split_once(':').unwrap_or((&text, ""));
    let attempts = match attempts {
        "" => 0,
        _ => attempts
            .parse()
            .map_err(|_| restart.error(KeyError::InvalidRestartAttempts(text.clone())))?,
    };

    let (condition, max_attempts) = match name {
        "" => return Ok(None),
        "no" | "none" => {
            // This notes, for a warning, that `docker stack deploy` would ignore the value.
            report.record_applied(&restart.path);
            (RestartCondition::None, None)
        }
        "always" | "unless-stopped" | "any" => (RestartCondition::Any, None),
        "on-failure" => (RestartCondition::OnFailure, Some(attempts)),
        _ => return Err(restart.error(KeyError::InvalidRestart(text))),
    };

    Ok(Some(RestartPolicy {
        condition: Some(condition),
        max_attempts,
        ..RestartPolicy::default()
    }))
}

fn placement(field: &Field<'_>) -> Result<Placement, ComposeError> {
    field.expect_mapping()?;
    let constraints = field.optional("constraints", Field::texts)?;

    let mut preferences = Vec::new();
    for preference in field.optional_items("preferences")? {
        preference.expect_mapping()?;
        let label = preference.non_empty("spread")?.unwrap_or_default();
        preferences.push(PlacementPreference::spread_over(label));
    }

    Ok(Placement {
        constraints,
        preferences: omit_empty(preferences),
        max_replicas: field.optional("max_replicas_per_node", Field::number)?,
        ..Placement::default()
    })
}

/// Converts `update_config` or `rollback_config`.
fn update_config(config: &Field<'_>) -> Result<UpdateConfig, ComposeError> {
    config.expect_mapping()?;

    Ok(UpdateConfig {
        parallelism: Some(config.optional("parallelism", Field::number)?.unwrap_or(1)),
        delay: config.optional("delay", Field::nanos)?.and_then(omit_empty),
        monitor: config
            .optional("monitor", Field::nanos)?
            .and_then(omit_empty),
        failure_action: config.keyword("failure_action")?,
        order: config.keyword("order")?,
        max_failure_ratio: config
            .optional("max_failure_ratio", Field::ratio)?
            .and_then(round_to_f32),
        ..UpdateConfig::default()
    })
}

/// Rounds a ratio to the precision of a 32-bit float, with which Docker sends it.
fn round_to_f32(ratio: f64) -> Option<Number> {
    // Convert through text, because a cast would turn 0.1 into 0.10000000149011612.
    let narrow: f32 = ratio.to_string().parse().ok()?;
    let wide: f64 = narrow.to_string().parse().ok()?;
    Number::from_f64(wide)
}
