//! Conversion of a service's `deploy` section and the equivalent legacy keys (`scale`, `restart`,
//! `mem_limit` and others).

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_api_types::{
    FailureAction, GenericResource, Limit, ModeKind, Placement, PlacementPreference, ReplicatedJob, ResolutionMode,
    ResourceRequirements, Resources, RestartCondition, RestartPolicy, ServiceMode, ServiceSpec, UpdateConfig,
    UpdateOrder, omit_empty,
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
    let deploy = service.get("deploy").unwrap_or(Field::new(format!("{}.deploy", service.path), &empty));
    deploy.check_keys(&KNOWN_KEYS, &[], report)?;
    spec.mode = Some(mode(service, &deploy)?);
    let task = spec.task_mut();
    task.resources = resources(service, &deploy, report)?;
    task.restart_policy = match deploy.get("restart_policy") {
        Some(policy) => Some(restart_policy(&policy, report)?),
        None => service.optional("restart", legacy_restart_policy)?,
    };
    task.placement = Some(deploy.optional("placement", |field| placement(field, report))?.unwrap_or_default());
    task.force_update = Some(0);
    spec.update_config = deploy.optional("update_config", |config| update_config(config, report))?;
    spec.rollback_config = deploy.optional("rollback_config", |config| update_config(config, report))?;
    let endpoint_mode = deploy.optional("endpoint_mode", Field::keyword)?.unwrap_or(ResolutionMode::Vip);
    spec.endpoint_spec.get_or_insert_default().mode = Some(endpoint_mode);
    Ok(())
}

fn mode(service: &Field<'_>, deploy: &Field<'_>) -> Result<ServiceMode, ComposeError> {
    let replicas = deploy.get("replicas").or_else(|| service.get("scale")).map(|field| field.number()).transpose()?;
    let count = Some(replicas.unwrap_or(1));
    let mut mode = ServiceMode::default();
    match deploy.optional("mode", Field::keyword)?.unwrap_or(ModeKind::Replicated) {
        ModeKind::Replicated => mode.replicated.get_or_insert_default().replicas = count,
        ModeKind::ReplicatedJob => {
            let job = ReplicatedJob { max_concurrent: count, total_completions: count, ..ReplicatedJob::default() };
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
) -> Result<Option<ResourceRequirements>, ComposeError> {
    let section = deploy.get("resources");
    if let Some(section) = &section {
        section.check_keys(&["limits", "reservations"], &[], report)?;
    }
    let get = |parent: &Option<Field<'a>>, key: &str| parent.as_ref()?.get(key);
    let get_or_legacy = |parent, key, legacy_key| get(parent, key).or_else(|| service.get(legacy_key));

    let limits = get(&section, "limits");
    if let Some(limits) = &limits {
        limits.check_keys(&["cpus", "memory", "pids"], &[], report)?;
    }
    let limit = Limit {
        nano_cpus: get_or_legacy(&limits, "cpus", "cpus").map(|field| field.nano_cpus()).transpose()?,
        memory_bytes: get_or_legacy(&limits, "memory", "mem_limit").map(|field| field.bytes()).transpose()?,
        pids: get_or_legacy(&limits, "pids", "pids_limit").map(|field| field.number()).transpose()?,
        ..Limit::default()
    };

    let reservations = get(&section, "reservations");
    if let Some(reservations) = &reservations {
        reservations.check_keys(&["cpus", "memory", "pids", "devices", "generic_resources"], &[], report)?;
    }
    let reserved = Resources {
        generic_resources: get(&reservations, "generic_resources")
            .map(|list| generic_resources(&list, report))
            .transpose()?,
        memory_bytes: get_or_legacy(&reservations, "memory", "mem_reservation")
            .map(|field| field.bytes())
            .transpose()?,
        nano_cpus: get(&reservations, "cpus").map(|field| field.nano_cpus()).transpose()?,
        ..Resources::default()
    };

    let requirements = ResourceRequirements {
        limits: omit_empty(limit),
        reservations: omit_empty(reserved),
        ..ResourceRequirements::default()
    };
    Ok(omit_empty(requirements))
}

/// Converts `generic_resources`, whose entries look like `discrete_resource_spec: {kind: gpu,
/// value: 2}`.
fn generic_resources(list: &Field<'_>, report: &mut LoadReport) -> Result<Vec<GenericResource>, ComposeError> {
    let mut resources = Vec::new();
    for entry in list.items()? {
        entry.check_keys(&["discrete_resource_spec"], &[], report)?;
        let spec = entry.get("discrete_resource_spec").ok_or_else(|| entry.error(KeyError::InvalidGenericResource))?;
        spec.check_keys(&["kind", "value"], &[], report)?;
        let kind = spec.required("kind", Field::text)?;
        resources.push(GenericResource::discrete(kind, spec.required("value", Field::number)?));
    }
    Ok(resources)
}

fn restart_policy(policy: &Field<'_>, report: &mut LoadReport) -> Result<RestartPolicy, ComposeError> {
    policy.check_keys(&["condition", "delay", "max_attempts", "window"], &[], report)?;
    Ok(RestartPolicy {
        condition: policy.optional("condition", Field::keyword)?,
        delay: policy.optional("delay", Field::nanos)?,
        window: policy.optional("window", Field::nanos)?,
        max_attempts: policy.optional("max_attempts", Field::number)?,
        ..RestartPolicy::default()
    })
}

/// Converts the service's `restart` key.
fn legacy_restart_policy(restart: &Field<'_>) -> Result<RestartPolicy, ComposeError> {
    // An unquoted `no` is a boolean in YAML 1.1.
    let text = if restart.value == &Value::Bool(false) { "no".to_owned() } else { restart.text()? };
    let (condition, max_attempts) = match text.split_once(':').unwrap_or((&text, "")) {
        ("no", "") => (RestartCondition::None, None),
        ("always" | "unless-stopped", "") => (RestartCondition::Any, None),
        ("on-failure", "") => (RestartCondition::OnFailure, None),
        ("on-failure", attempts) => match attempts.parse() {
            Ok(attempts) => (RestartCondition::OnFailure, Some(attempts)),
            Err(_) => return Err(restart.error(KeyError::InvalidRestartAttempts(text))),
        },
        _ => return Err(restart.error(KeyError::InvalidRestart(text))),
    };
    Ok(RestartPolicy { condition: Some(condition), max_attempts, ..RestartPolicy::default() })
}

fn placement(field: &Field<'_>, report: &mut LoadReport) -> Result<Placement, ComposeError> {
    field.check_keys(&["constraints", "preferences", "max_replicas_per_node"], &[], report)?;
    let constraints = field.optional("constraints", Field::texts)?;
    let mut preferences = Vec::new();
    for preference in field.optional_items("preferences")? {
        preference.check_keys(&["spread"], &[], report)?;
        preferences.extend(preference.optional("spread", Field::text)?.map(PlacementPreference::spread_over));
    }
    Ok(Placement {
        constraints,
        preferences: omit_empty(preferences),
        max_replicas: field.optional("max_replicas_per_node", Field::number)?,
        ..Placement::default()
    })
}

fn update_config(config: &Field<'_>, report: &mut LoadReport) -> Result<UpdateConfig, ComposeError> {
    let known = ["parallelism", "delay", "failure_action", "monitor", "max_failure_ratio", "order"];
    config.check_keys(&known, &[], report)?;
    Ok(UpdateConfig {
        parallelism: Some(config.optional("parallelism", Field::number)?.unwrap_or(1)),
        delay: config.optional("delay", Field::nanos)?,
        monitor: config.optional("monitor", Field::nanos)?,
        // Set the defaults explicitly. The cluster returns them, so omitting them would look like a
        // change on the next deploy.
        failure_action: Some(config.optional("failure_action", Field::keyword)?.unwrap_or(FailureAction::Pause)),
        order: Some(config.optional("order", Field::keyword)?.unwrap_or(UpdateOrder::StopFirst)),
        max_failure_ratio: config.optional("max_failure_ratio", Field::ratio)?.and_then(Number::from_f64),
        ..UpdateConfig::default()
    })
}
