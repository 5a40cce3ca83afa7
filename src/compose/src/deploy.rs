//! Conversion of a service's `deploy` section and the equivalent legacy keys (`scale`, `restart`,
//! `mem_limit` and others).

use super::LoadReport;
use super::field::Field;
use crate::error::CliError;
use crate::json::{Object, child_object, put};
use crate::units::{Bytes, NanoCpus, Nanos};
use serde_json::{Value, json};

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
pub fn convert_deploy(service: &Field<'_>, spec: &mut Object, report: &mut LoadReport) -> Result<(), CliError> {
    let empty = Value::Object(Object::new());
    let deploy = service.get("deploy").unwrap_or(Field::new(format!("{}.deploy", service.path), &empty));
    deploy.check_keys(&KNOWN_KEYS, &[], report)?;
    convert_mode(service, &deploy, spec)?;
    let task = child_object(spec, "TaskTemplate");
    convert_resources(service, &deploy, task, report)?;
    convert_restart_policy(service, &deploy, task, report)?;
    convert_placement(&deploy, task, report)?;
    put(task, "ForceUpdate", 0);
    for (key, name) in [("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")] {
        if let Some(config) = deploy.get(key) {
            put(spec, name, update_config(&config, report)?);
        }
    }
    let endpoint = deploy.get("endpoint_mode").map(|mode| mode.text()).transpose()?;
    put(child_object(spec, "EndpointSpec"), "Mode", endpoint.unwrap_or_else(|| "vip".to_owned()));
    Ok(())
}

fn convert_mode(service: &Field<'_>, deploy: &Field<'_>, spec: &mut Object) -> Result<(), CliError> {
    let replicas = match deploy.get("replicas").or_else(|| service.get("scale")) {
        Some(replicas) => Some(replicas.number()?),
        None => None,
    };
    let mode = deploy.get("mode").map(|mode| mode.text()).transpose()?;
    let mode = match mode.as_deref().unwrap_or("replicated") {
        "replicated" => json!({ "Replicated": { "Replicas": replicas.unwrap_or(1) } }),
        "replicated-job" => {
            let number = replicas.unwrap_or(1);
            json!({ "ReplicatedJob": { "MaxConcurrent": number, "TotalCompletions": number } })
        }
        name @ ("global" | "global-job") if replicas.is_some() => {
            return Err(deploy.error(format!("replicas cannot be used with mode {name}")));
        }
        "global" => json!({ "Global": {} }),
        "global-job" => json!({ "GlobalJob": {} }),
        other => {
            return Err(deploy
                .error(format!("unknown mode {other:?}: expected replicated, global, replicated-job or global-job")));
        }
    };
    put(spec, "Mode", mode);
    Ok(())
}

fn convert_resources(
    service: &Field<'_>,
    deploy: &Field<'_>,
    task: &mut Object,
    report: &mut LoadReport,
) -> Result<(), CliError> {
    let section = deploy.get("resources");
    if let Some(section) = &section {
        section.check_keys(&["limits", "reservations"], &[], report)?;
    }
    for (key, name, legacy_keys) in [
        ("limits", "Limits", [("cpus", "cpus"), ("memory", "mem_limit"), ("pids", "pids_limit")].as_slice()),
        ("reservations", "Reservations", &[("memory", "mem_reservation"), ("cpus", "")]),
    ] {
        let values = section.as_ref().and_then(|section| section.get(key));
        if let Some(values) = &values {
            let extra_keys: &[&str] = if key == "limits" { &[] } else { &["devices", "generic_resources"] };
            values.check_keys(&[&["cpus", "memory", "pids"], extra_keys].concat(), &[], report)?;
        }
        if let Some(list) = values.as_ref().and_then(|values| values.get("generic_resources")) {
            put(
                child_object(child_object(task, "Resources"), name),
                "GenericResources",
                generic_resources(&list, report)?,
            );
        }
        for (resource_key, legacy_key) in legacy_keys {
            let Some(value) =
                values.as_ref().and_then(|values| values.get(resource_key)).or_else(|| service.get(legacy_key))
            else {
                continue;
            };
            let target = child_object(child_object(task, "Resources"), name);
            match *resource_key {
                "cpus" => put(target, "NanoCPUs", value.parsed::<NanoCpus>()?.0),
                "memory" => put(target, "MemoryBytes", value.parsed::<Bytes>()?.0),
                _ => put(target, "Pids", value.number()?),
            }
        }
    }
    Ok(())
}

/// Converts `generic_resources`, whose entries look like `discrete_resource_spec: {kind: gpu,
/// value: 2}`.
fn generic_resources(list: &Field<'_>, report: &mut LoadReport) -> Result<Vec<Value>, CliError> {
    let mut out = Vec::new();
    for entry in list.items()? {
        entry.check_keys(&["discrete_resource_spec"], &[], report)?;
        let Some(spec) = entry.get("discrete_resource_spec") else {
            return Err(entry.error("expected discrete_resource_spec: {kind: gpu, value: 2}"));
        };
        spec.check_keys(&["kind", "value"], &[], report)?;
        let required = |key: &str| spec.get(key).ok_or_else(|| spec.error(format!("{key} is missing")));
        out.push(
            json!({ "DiscreteResourceSpec": { "Kind": required("kind")?.text()?, "Value": required("value")?.number()? } }),
        );
    }
    Ok(out)
}

fn convert_restart_policy(
    service: &Field<'_>,
    deploy: &Field<'_>,
    task: &mut Object,
    report: &mut LoadReport,
) -> Result<(), CliError> {
    if let Some(policy) = deploy.get("restart_policy") {
        policy.check_keys(&["condition", "delay", "max_attempts", "window"], &[], report)?;
        let target = child_object(task, "RestartPolicy");
        if let Some(condition) = policy.get("condition") {
            put(target, "Condition", condition.text()?);
        }
        for (key, name) in [("delay", "Delay"), ("window", "Window")] {
            if let Some(time) = policy.get(key) {
                put(target, name, time.parsed::<Nanos>()?.0);
            }
        }
        if let Some(attempts) = policy.get("max_attempts") {
            put(target, "MaxAttempts", attempts.number()?);
        }
        return Ok(());
    }
    let Some(restart) = service.get("restart") else { return Ok(()) };
    // An unquoted `no` is a boolean in YAML 1.1.
    let text = if restart.value == &Value::Bool(false) { "no".to_owned() } else { restart.text()? };
    let (condition, attempts) = match text.split_once(':').unwrap_or((&text, "")) {
        ("no", "") => ("none", None),
        ("always" | "unless-stopped", "") => ("any", None),
        ("on-failure", "") => ("on-failure", None),
        ("on-failure", attempts) => {
            let attempts = attempts.parse::<u64>();
            ("on-failure", Some(attempts.map_err(|_| restart.error(format!("{text:?}: expected on-failure:NUMBER")))?))
        }
        _ => return Err(restart.error(format!("{text:?}: expected no, always, unless-stopped or on-failure[:NUMBER]"))),
    };
    put(child_object(task, "RestartPolicy"), "Condition", condition);
    if let Some(attempts) = attempts {
        put(child_object(task, "RestartPolicy"), "MaxAttempts", attempts);
    }
    Ok(())
}

fn convert_placement(deploy: &Field<'_>, task: &mut Object, report: &mut LoadReport) -> Result<(), CliError> {
    let target = child_object(task, "Placement");
    let Some(placement) = deploy.get("placement") else { return Ok(()) };
    placement.check_keys(&["constraints", "preferences", "max_replicas_per_node"], &[], report)?;
    if let Some(constraints) = placement.get("constraints") {
        put(target, "Constraints", constraints.texts()?);
    }
    let mut preferences = Vec::new();
    for preference in placement.get("preferences").map(|list| list.items()).transpose()?.unwrap_or_default() {
        preference.check_keys(&["spread"], &[], report)?;
        if let Some(spread) = preference.get("spread") {
            preferences.push(json!({ "Spread": { "SpreadDescriptor": spread.text()? } }));
        }
    }
    if !preferences.is_empty() {
        put(target, "Preferences", preferences);
    }
    if let Some(max_replicas) = placement.get("max_replicas_per_node") {
        put(target, "MaxReplicas", max_replicas.number()?);
    }
    Ok(())
}

fn update_config(config: &Field<'_>, report: &mut LoadReport) -> Result<Value, CliError> {
    let known = ["parallelism", "delay", "failure_action", "monitor", "max_failure_ratio", "order"];
    config.check_keys(&known, &[], report)?;
    let mut target = Object::new();
    put(&mut target, "Parallelism", config.get("parallelism").map(|n| n.number()).transpose()?.unwrap_or(1));
    for (key, name) in [("delay", "Delay"), ("monitor", "Monitor")] {
        if let Some(time) = config.get(key) {
            put(&mut target, name, time.parsed::<Nanos>()?.0);
        }
    }
    // Set the defaults explicitly. The cluster returns them, so omitting them would look like a
    // change on the next deploy.
    for (key, name, default_value) in [("failure_action", "FailureAction", "pause"), ("order", "Order", "stop-first")] {
        put(&mut target, name, config.get(key).map_or(Ok(default_value.to_owned()), |text| text.text())?);
    }
    if let Some(ratio) = config.get("max_failure_ratio") {
        put(&mut target, "MaxFailureRatio", ratio.ratio()?);
    }
    Ok(Value::Object(target))
}
