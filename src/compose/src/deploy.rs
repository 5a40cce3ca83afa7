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
use serde_json::{Map, Number, Value};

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
    let empty = Value::Object(Map::new());
    let deploy = service
        .get("deploy")
        .unwrap_or(Field::new(format!("{}.deploy", service.path), &empty));
    deploy.check_keys(&KNOWN_KEYS, &[], report)?;
    spec.mode = Some(mode(service, &deploy)?);
    let task = spec.task_mut();
    task.resources = Some(resources(service, &deploy, report)?);
    task.restart_policy = match deploy.get("restart_policy") {
        Some(policy) => Some(restart_policy(&policy, report)?),
        None => service
            .optional("restart", |restart| legacy_restart_policy(restart, report))?
            .flatten(),
    };
    task.placement = Some(
        deploy
            .optional("placement", |field| placement(field, report))?
            .unwrap_or_default(),
    );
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

fn mode(service: &Field<'_>, deploy: &Field<'_>) -> Result<ServiceMode, ComposeError> {
    let replicas = deploy
        .get("replicas")
        .or_else(|| service.get("scale"))
        .map(|field| field.number())
        .transpose()?;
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
    let get = |parent: &Option<Field<'a>>, key: &str| {
        parent.as_ref()?.get(key).filter(|field| field.value != "")
    };
    let get_or_legacy =
        |parent, key, legacy_key| get(parent, key).or_else(|| service.get(legacy_key));

    let limits = get(&section, "limits");
    if let Some(limits) = &limits {
        limits.check_keys(&["cpus", "memory", "pids"], &[], report)?;
    }
    let pids: Option<i64> = get_or_legacy(&limits, "pids", "pids_limit")
        .map(|field| field.parsed())
        .transpose()?;
    let mut limit = Limit {
        nano_cpus: get_or_legacy(&limits, "cpus", "cpus")
            .map(|field| field.nano_cpus())
            .transpose()?,
        memory_bytes: get_or_legacy(&limits, "memory", "mem_limit")
            .map(|field| field.bytes())
            .transpose()?,
        pids: pids.and_then(|pids| pids.try_into().ok()),
        ..Limit::default()
    };
    // A negative number means no limit.
    limit.extra.extend(
        pids.filter(|pids| *pids < 0)
            .map(|pids| ("Pids".to_owned(), pids.into())),
    );

    let reservations = get(&section, "reservations");
    if let Some(reservations) = &reservations {
        reservations.check_keys(
            &["cpus", "memory", "pids", "devices", "generic_resources"],
            &[],
            report,
        )?;
    }
    let reserved = Resources {
        generic_resources: get(&reservations, "generic_resources")
            .map(|list| generic_resources(&list, report))
            .transpose()?,
        memory_bytes: get_or_legacy(&reservations, "memory", "mem_reservation")
            .map(|field| field.bytes())
            .transpose()?,
        nano_cpus: get(&reservations, "cpus")
            .map(|field| field.nano_cpus())
            .transpose()?,
        ..Resources::default()
    };

    Ok(ResourceRequirements {
        limits: omit_empty(limit).or(limits.map(|_| Limit::default())),
        reservations: omit_empty(reserved).or(reservations.map(|_| Resources::default())),
        ..ResourceRequirements::default()
    })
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
            spec.check_keys(&["kind", "value"], &[], report)?;
            let (kind, value) = (
                spec.non_empty("kind")?,
                spec.optional("value", Field::number)?,
            );
            Ok(DiscreteGenericResource {
                kind,
                value,
                ..Default::default()
            })
        })?;
        resources.push(GenericResource {
            discrete_resource_spec,
            ..Default::default()
        });
    }
    Ok(resources)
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
            report.warn(
                &restart.path,
                "\"no\" is ignored, as by docker stack deploy, so the tasks are restarted: set deploy.restart_policy.condition to none",
            );
            return Ok(None);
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
        preferences.push(PlacementPreference::spread_over(
            preference.non_empty("spread")?.unwrap_or_default(),
        ));
    }
    Ok(Placement {
        constraints,
        preferences: omit_empty(preferences),
        max_replicas: field.optional("max_replicas_per_node", Field::number)?,
        ..Placement::default()
    })
}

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
    // Docker sends the ratio with the precision of a 32-bit float.
    let round = |ratio: f64| {
        Number::from_f64(
            ratio
                .to_string()
                .parse::<f32>()
                .ok()?
                .to_string()
                .parse()
                .ok()?,
        )
    };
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
            .and_then(round),
        ..UpdateConfig::default()
    })
}
