//! Conversion of a service's `deploy` section and the equivalent legacy keys (`scale`, `restart`,
//! `mem_limit` and others).

use crate::context::{Context, LoadReport};
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{
    DiscreteGenericResource, GenericResource, Limit, ModeKind, Placement, PlacementPreference,
    ReplicatedJob, ResolutionMode, ResourceRequirements, Resources, RestartCondition,
    RestartPolicy, ServiceMode, ServiceSpec, UpdateConfig, omit_empty,
};
use peer_model::images::normalize_arch;
use serde_json::{Number, Value};

/// The period of `cpu_quota` without `cpu_period`.
const DEFAULT_CPU_PERIOD_MICROS: u64 = 100_000;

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

/// Converts `deploy.resources`. A value in it overrides the service's equivalent legacy key.
fn resources<'a>(
    service: &Field<'a>,
    deploy: &Field<'a>,
) -> Result<ResourceRequirements, ComposeError> {
    let section = deploy.get("resources");
    if let Some(section) = &section {
        section.expect_mapping()?;
    }

    // As in Docker, a section that is present but sets nothing becomes an empty object.
    let limits_section = setting(section.as_ref(), "limits");
    let limits = limits(service, limits_section.as_ref())?;
    let limits = match limits_section {
        Some(_) => Some(limits),
        None => omit_empty(limits),
    };

    let reservations_section = setting(section.as_ref(), "reservations");
    let reservations = reservations(service, reservations_section.as_ref())?;
    let reservations = match reservations_section {
        Some(_) => Some(reservations),
        None => omit_empty(reservations),
    };

    Ok(ResourceRequirements {
        limits,
        reservations,
        ..ResourceRequirements::default()
    })
}

/// Returns the value under `key` of an optional section. An empty string counts as missing.
fn setting<'a>(section: Option<&Field<'a>>, key: &str) -> Option<Field<'a>> {
    section?.get(key).filter(|field| field.value != "")
}

/// Converts `deploy.resources.limits` and the equivalent legacy keys of `service`.
fn limits<'a>(service: &Field<'a>, section: Option<&Field<'a>>) -> Result<Limit, ComposeError> {
    if let Some(section) = section {
        section.expect_mapping()?;
    }

    let mut limit = Limit::default();
    if let Some(pids) = setting(section, "pids").or_else(|| service.get("pids_limit")) {
        let pids: i64 = pids.parsed()?;
        limit.pids = pids.try_into().ok();

        // A negative number means no limit. The typed field cannot hold it.
        if pids < 0 {
            limit.extra.insert("Pids".to_owned(), pids.into());
        }
    }
    if let Some(cpus) = setting(section, "cpus").or_else(|| service.get("cpus")) {
        limit.nano_cpus = Some(cpus.nano_cpus()?);
    } else {
        limit.nano_cpus = quota_as_nano_cpus(service)?;
    }
    if let Some(memory) = setting(section, "memory").or_else(|| service.get("mem_limit")) {
        limit.memory_bytes = Some(memory.bytes()?);
    }

    Ok(limit)
}

/// Returns the CPU limit that `cpu_quota` and `cpu_period` set. A quota below 1 sets none.
fn quota_as_nano_cpus(service: &Field<'_>) -> Result<Option<u64>, ComposeError> {
    let quota = setting(Some(service), "cpu_quota");
    let quota: Option<i64> = quota.as_ref().map(Field::parsed).transpose()?;
    let Ok(quota @ 1..) = u64::try_from(quota.unwrap_or(0)) else {
        return Ok(None);
    };

    let period = setting(Some(service), "cpu_period");
    let period = period.as_ref().map(Field::number).transpose()?;
    let period = period.and_then(omit_empty);
    Ok(Some(
        quota.saturating_mul(1_000_000_000) / period.unwrap_or(DEFAULT_CPU_PERIOD_MICROS),
    ))
}

/// Converts `deploy.resources.reservations` and the equivalent legacy key of `service`.
fn reservations<'a>(
    service: &Field<'a>,
    section: Option<&Field<'a>>,
) -> Result<Resources, ComposeError> {
    if let Some(section) = section {
        section.expect_mapping()?;
    }

    let mut reserved = Resources::default();
    if let Some(list) = setting(section, "generic_resources") {
        reserved.generic_resources = Some(generic_resources(&list)?);
    }
    if let Some(memory) = setting(section, "memory").or_else(|| service.get("mem_reservation")) {
        reserved.memory_bytes = Some(memory.bytes()?);
    }
    if let Some(cpus) = setting(section, "cpus") {
        reserved.nano_cpus = Some(cpus.nano_cpus()?);
    }

    Ok(reserved)
}

/// Converts `generic_resources`, whose entries look like `discrete_resource_spec: {kind: gpu,
/// value: 2}`.
fn generic_resources(list: &Field<'_>) -> Result<Vec<GenericResource>, ComposeError> {
    let mut resources = Vec::new();
    for entry in list.items()? {
        entry.expect_mapping()?;

        let discrete_resource_spec = entry.optional("discrete_resource_spec", discrete_resource)?;
        resources.push(GenericResource {
            discrete_resource_spec,
            ..Default::default()
        });
    }
    Ok(resources)
}

fn discrete_resource(spec: &Field<'_>) -> Result<DiscreteGenericResource, ComposeError> {
    spec.expect_mapping()?;

    Ok(DiscreteGenericResource {
        kind: spec.non_empty("kind")?,
        value: spec.optional("value", Field::number)?,
        ..Default::default()
    })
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
