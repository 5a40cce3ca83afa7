//! Conversion of a service's `deploy` section and the equivalent legacy keys (`scale`, `restart`,
//! `mem_limit` and others).

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{
    DiscreteGenericResource, GenericResource, Limit, ModeKind, Placement, PlacementPreference,
    ReplicatedJob, ResolutionMode, ResourceRequirements, Resources, RestartCondition,
    RestartPolicy, ServiceMode, ServiceSpec, UpdateConfig, omit_empty,
};
use serde_json::{Number, Value};

const KNOWN_KEYS: [&str; 9] = [
    "mode",
    "replicas",
    "labels",
    "endpoint_mode",
    "placement",
    "resources",
    "restart_policy",
    "update_config",
    "rollback_config",
];

/// Writes the mode, resources, placement, endpoint mode and the restart, update and rollback
/// policies to `spec`.
pub fn convert_deploy(
    service: &Field<'_>,
    spec: &mut ServiceSpec,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let path = format!("{}.deploy", service.path);
    let deploy = Field::new(path, &service.value["deploy"]).or_empty_mapping();
    deploy.check_keys(&KNOWN_KEYS, &[], report)?;

    spec.mode = Some(mode(service, &deploy)?);

    let task = spec.task_mut();
    task.resources = Some(resources(service, &deploy, report)?);
    task.restart_policy = if let Some(policy) = deploy.get("restart_policy") {
        Some(restart_policy(&policy, report)?)
    } else if let Some(restart) = service.get("restart") {
        legacy_restart_policy(&restart, report)?
    } else {
        None
    };
    task.placement = match deploy.get("placement") {
        Some(field) => Some(placement(&field, report)?),
        None => Some(Placement::default()),
    };
    task.force_update = Some(0);

    spec.update_config =
        deploy.optional("update_config", |config| update_config(config, report))?;
    spec.rollback_config =
        deploy.optional("rollback_config", |config| update_config(config, report))?;

    let endpoint_mode = deploy
        .non_empty("endpoint_mode")?
        .map(|mode| ResolutionMode::from(&*mode.to_lowercase()));
    spec.endpoint_spec.get_or_insert_default().mode = endpoint_mode;

    Ok(())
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
    report: &mut LoadReport,
) -> Result<ResourceRequirements, ComposeError> {
    let section = deploy.get("resources");
    if let Some(section) = &section {
        section.check_keys(&["limits", "reservations"], &[], report)?;
    }

    // As in Docker, a section that is present but sets nothing becomes an empty object.
    let limits_section = setting(section.as_ref(), "limits");
    let limits = limits(service, limits_section.as_ref(), report)?;
    let limits = match limits_section {
        Some(_) => Some(limits),
        None => omit_empty(limits),
    };

    let reservations_section = setting(section.as_ref(), "reservations");
    let reservations = reservations(service, reservations_section.as_ref(), report)?;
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
fn limits<'a>(
    service: &Field<'a>,
    section: Option<&Field<'a>>,
    report: &mut LoadReport,
) -> Result<Limit, ComposeError> {
    if let Some(section) = section {
        section.check_keys(&["cpus", "memory", "pids"], &[], report)?;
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
    }
    if let Some(memory) = setting(section, "memory").or_else(|| service.get("mem_limit")) {
        limit.memory_bytes = Some(memory.bytes()?);
    }

    Ok(limit)
}

/// Converts `deploy.resources.reservations` and the equivalent legacy key of `service`.
fn reservations<'a>(
    service: &Field<'a>,
    section: Option<&Field<'a>>,
    report: &mut LoadReport,
) -> Result<Resources, ComposeError> {
    if let Some(section) = section {
        let known = ["cpus", "memory", "pids", "devices", "generic_resources"];
        section.check_keys(&known, &[], report)?;
    }

    let mut reserved = Resources::default();
    if let Some(list) = setting(section, "generic_resources") {
        reserved.generic_resources = Some(generic_resources(&list, report)?);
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
fn generic_resources(
    list: &Field<'_>,
    report: &mut LoadReport,
) -> Result<Vec<GenericResource>, ComposeError> {
    let mut resources = Vec::new();
    for entry in list.items()? {
        entry.check_keys(&["discrete_resource_spec"], &[], report)?;

        let discrete_resource_spec = entry.optional("discrete_resource_spec", |spec| {
            discrete_resource(spec, report)
        })?;
        resources.push(GenericResource {
            discrete_resource_spec,
            ..Default::default()
        });
    }
    Ok(resources)
}

fn discrete_resource(
    spec: &Field<'_>,
    report: &mut LoadReport,
) -> Result<DiscreteGenericResource, ComposeError> {
    spec.check_keys(&["kind", "value"], &[], report)?;

    Ok(DiscreteGenericResource {
        kind: spec.non_empty("kind")?,
        value: spec.optional("value", Field::number)?,
        ..Default::default()
    })
}

fn restart_policy(
    policy: &Field<'_>,
    report: &mut LoadReport,
) -> Result<RestartPolicy, ComposeError> {
    policy.check_keys(
        &["condition", "delay", "max_attempts", "window"],
        &[],
        report,
    )?;

    Ok(RestartPolicy {
        condition: policy.keyword("condition")?,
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
        "no" => {
            report.record_applied(&restart.path);
            (RestartCondition::None, None)
        }
        "always" | "unless-stopped" => (RestartCondition::Any, None),
        "on-failure" => (RestartCondition::OnFailure, Some(attempts)),
        _ => return Err(restart.error(KeyError::InvalidRestart(text))),
    };

    Ok(Some(RestartPolicy {
        condition: Some(condition),
        max_attempts,
        ..RestartPolicy::default()
    }))
}

fn placement(field: &Field<'_>, report: &mut LoadReport) -> Result<Placement, ComposeError> {
    field.check_keys(
        &["constraints", "preferences", "max_replicas_per_node"],
        &[],
        report,
    )?;
    let constraints = field.optional("constraints", Field::texts)?;

    let mut preferences = Vec::new();
    for preference in field.optional_items("preferences")? {
        preference.check_keys(&["spread"], &[], report)?;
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
fn update_config(
    config: &Field<'_>,
    report: &mut LoadReport,
) -> Result<UpdateConfig, ComposeError> {
    let known = [
        "parallelism",
        "delay",
        "failure_action",
        "monitor",
        "max_failure_ratio",
        "order",
    ];
    config.check_keys(&known, &[], report)?;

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
