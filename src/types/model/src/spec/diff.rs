//! Field-by-field diff of two service specs. Both specs are normalized first, so values that Docker
//! treats as equivalent do not differ.

use super::CanonicalSpec;
use crate::stacks::{BUILT_LABEL, DEPLOY_STAMP_LABEL};
use peer_api_types::{
    ContainerSpec, Difference, EndpointSpec, FailureAction, ResolutionMode, ServiceSpec, TaskSpec,
    omit_empty,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the differences between two specs, sorted by path.
///
/// `networks` maps network ids to names, because one spec may refer to a network by id and the
/// other by name.
pub fn differences(
    old: &ServiceSpec,
    new: &ServiceSpec,
    networks: &BTreeMap<String, String>,
) -> Vec<Difference> {
    let before = leaves(old, networks);
    let after = leaves(new, networks);

    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    paths
        .into_iter()
        .filter(|path| before.get(*path) != after.get(*path))
        .map(|path| Difference {
            path: path.clone(),
            old: before.get(path).cloned(),
            new: after.get(path).cloned(),
        })
        .collect()
}

/// Returns the JSON text of each field of the normalized spec, by its path.
fn leaves(spec: &ServiceSpec, networks: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut leaves = BTreeMap::new();
    flatten(
        &normalize(spec.clone(), networks),
        String::new(),
        &mut leaves,
    );
    leaves
}

/// Returns the spec as the server would return it, or unchanged if the server would refuse it.
fn canonical(spec: Value) -> Value {
    CanonicalSpec::parse(&spec.to_string()).map_or(spec, |canonical| json!(canonical))
}

/// Compares the canonical forms of two specs, and treats null, `{}` and `[]` as absent.
pub fn equal_ignoring_empty(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    let a = prune(json!(a)).map(canonical);
    let b = prune(json!(b)).map(canonical);
    a == b
}

/// Removes null, `{}` and `[]` from the objects in `value`. Returns `None` if nothing remains.
fn prune(value: Value) -> Option<Value> {
    match value {
        Value::Null => None,
        Value::Array(list) if list.is_empty() => None,
        Value::Object(map) => {
            let entries = map
                .into_iter()
                .filter_map(|(key, value)| Some((key, prune(value)?)));
            omit_empty(entries.collect()).map(Value::Object)
        }
        other => Some(other),
    }
}

/// Removes the fields that must not affect the comparison: the labels about the last deploy and
/// about sealed fields, the image's platforms, empty values and defaults.
fn normalize(spec: ServiceSpec, networks: &BTreeMap<String, String>) -> Value {
    let mut spec = serde_json::from_value(canonical(json!(spec))).unwrap_or(spec);
    migrate_networks(&mut spec);
    super::Sealing::default().write_to(&mut spec);

    if let Some(labels) = &mut spec.labels {
        labels.remove(DEPLOY_STAMP_LABEL);
        labels.remove(BUILT_LABEL);
    }
    if let Some(task) = &mut spec.task_template {
        normalize_task(task, networks);
    }
    normalize_container(spec.container_mut());
    if let Some(endpoint) = &mut spec.endpoint_spec {
        normalize_endpoint(endpoint);
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        if let Some(config) = config
            && config.failure_action == Some(FailureAction::Pause)
        {
            config.failure_action = None;
        }
    }

    // The mode is not stripped: `Global: {}` and `Replicas: 0` look empty but are significant.
    let mode = ServiceSpec {
        mode: spec.mode.take(),
        ..Default::default()
    };
    let mut fields = serde_json::Map::new();
    for part in [strip_empty(json!(spec)), json!(mode)] {
        if let Value::Object(part) = part {
            fields.extend(part);
        }
    }

    Value::Object(fields)
}

/// Replaces network ids with names, and removes the default runtime and the image's platforms.
fn normalize_task(task: &mut TaskSpec, networks: &BTreeMap<String, String>) {
    for network in task.networks.iter_mut().flatten() {
        if let Some(target) = &mut network.target
            && let Some(name) = networks.get(target)
        {
            target.clone_from(name);
        }
    }

    if task.runtime.as_deref() == Some("container") {
        task.runtime = None;
    }
    if let Some(placement) = &mut task.placement {
        placement.platforms = None;
    }
}

fn normalize_container(container: &mut ContainerSpec) {
    if let Some(privileges) = &mut container.privileges
        && let Some(credentials) = &mut privileges.credential_spec
    {
        // This id repeats an entry of `Configs`.
        credentials.remove("Config");
    }

    // The docker CLI orders these lists only partly, and differently in each run or version.
    if let Some(secrets) = &mut container.secrets {
        secrets.sort_by_cached_key(|secret| (secret.name.clone(), json!(secret.file).to_string()));
    }
    if let Some(configs) = &mut container.configs {
        configs.sort_by_cached_key(|config| (config.name.clone(), json!(config.file).to_string()));
    }
}

/// Sorts the ports, which the docker CLI orders only partly, and removes the default mode.
fn normalize_endpoint(endpoint: &mut EndpointSpec) {
    if let Some(ports) = &mut endpoint.ports {
        ports.sort_by_cached_key(|port| (port.published(), json!(port).to_string()));
    }
    if endpoint.mode == Some(ResolutionMode::Vip) {
        endpoint.mode = None;
    }
}

/// Moves the deprecated list of networks at the top level into the task template, unless that has
/// its own.
pub fn migrate_networks(spec: &mut ServiceSpec) {
    if let Some(networks) = spec.networks.take() {
        spec.task_mut().networks.get_or_insert(networks);
    }
}

/// Fields for which zero or false differs from unset. For example, an unset restart delay means
/// five seconds.
const ZERO_IS_SIGNIFICANT: [&str; 5] =
    ["Delay", "StopGracePeriod", "Monitor", "Parallelism", "Init"];

/// Removes the fields that have their zero value, at any depth.
fn strip_empty(value: Value) -> Value {
    match value {
        Value::Object(map) => {
            let mut stripped = serde_json::Map::new();
            for (key, value) in map {
                let value = match key.as_str() {
                    // The user chooses the keys of these maps, so an empty value is significant.
                    "Labels" | "Options" | "DriverOpts" | "Sysctls" => value,
                    _ => strip_empty(value),
                };
                if is_significant(&key, &value) {
                    stripped.insert(key, value);
                }
            }
            Value::Object(stripped)
        }
        Value::Array(list) => Value::Array(list.into_iter().map(strip_empty).collect()),
        other => other,
    }
}

/// Returns false if a field with this value means the same as an absent field.
fn is_significant(key: &str, value: &Value) -> bool {
    match value {
        Value::Null => false,
        _ if ZERO_IS_SIGNIFICANT.contains(&key) => true,
        Value::Bool(enabled) => *enabled,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Adds the leaves of `value`, which is at `path`, to `leaves`. A list without objects is one leaf.
fn flatten(value: &Value, path: String, leaves: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (key, value) in map {
                let path = if path.is_empty() {
                    key.clone()
                } else {
                    format!("{path}.{key}")
                };
                flatten(value, path, leaves);
            }
        }
        Value::Array(list) if list.iter().any(|item| item.is_object()) => {
            for (index, value) in list.iter().enumerate() {
                flatten(value, format!("{path}[{index}]"), leaves);
            }
        }
        other => {
            leaves.insert(path, other.to_string());
        }
    }
}

#[cfg(test)]
mod tests;
