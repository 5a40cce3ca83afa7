//! Field-by-field diff of two service specs. Both specs are normalized first, so values that Docker
//! treats as equivalent do not differ.

use peer_api_types::{FailureAction, ResolutionMode, ServiceSpec, omit_empty};
use peer_compose::DEPLOY_STAMP_LABEL;
use peer_model::spec::CanonicalSpec;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A field that is set in only one spec, or that has different values in the two specs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The field's path, for example `TaskTemplate.ContainerSpec.Env`.
    pub path: String,
    /// The old value as JSON text, or `None` if the field was not set.
    pub old: Option<String>,
    /// The new value as JSON text, or `None` if the field is not set.
    pub new: Option<String>,
}

/// Returns the differences between two specs, sorted by path.
///
/// `networks` maps network ids to names, because one spec may refer to a network by id and the
/// other by name.
pub fn differences(
    old: &ServiceSpec,
    new: &ServiceSpec,
    networks: &BTreeMap<String, String>,
) -> Vec<Difference> {
    let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
    flatten(
        &normalize(old.clone(), networks),
        String::new(),
        &mut before,
    );
    flatten(&normalize(new.clone(), networks), String::new(), &mut after);
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let differs = |path: &&String| before.get(*path) != after.get(*path);
    let changed_paths = paths.into_iter().filter(differs);
    let difference = |path: &String| Difference {
        path: path.clone(),
        old: before.get(path).cloned(),
        new: after.get(path).cloned(),
    };
    changed_paths.map(difference).collect()
}

/// Returns the spec as the server would return it, or unchanged if the server would refuse it.
fn canonical(spec: Value) -> Value {
    CanonicalSpec::parse(&spec.to_string()).map_or(spec, |canonical| json!(canonical))
}

/// Compares the canonical forms of two specs, and treats null, `{}` and `[]` as absent.
pub fn equal_ignoring_empty(a: &ServiceSpec, b: &ServiceSpec) -> bool {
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
    let [a, b] = [a, b].map(|spec| prune(json!(spec)).map(canonical));
    a == b
}

/// Removes the fields that must not affect the comparison: the deployment timestamp label, the
/// image's platforms, empty values and defaults.
fn normalize(spec: ServiceSpec, networks: &BTreeMap<String, String>) -> Value {
    let mut spec = serde_json::from_value(canonical(json!(spec))).unwrap_or(spec);
    migrate_networks(&mut spec);
    if let Some(labels) = &mut spec.labels {
        labels.remove(DEPLOY_STAMP_LABEL);
    }
    if let Some(task) = &mut spec.task_template {
        for target in task
            .networks
            .iter_mut()
            .flatten()
            .filter_map(|network| network.target.as_mut())
        {
            if let Some(name) = networks.get(target) {
                target.clone_from(name);
            }
        }
        task.runtime.take_if(|runtime| runtime == "container");
        if let Some(placement) = &mut task.placement {
            placement.platforms = None;
        }
    }
    let container = spec.container_mut();
    if let Some(credentials) = container
        .privileges
        .as_mut()
        .and_then(|all| all.credential_spec.as_mut())
    {
        // This id repeats an entry of `Configs`.
        credentials.remove("Config");
    }
    // The docker CLI orders these lists only partly, and differently in each run or version.
    container.secrets.iter_mut().for_each(|list| {
        list.sort_by_cached_key(|item| (item.name.clone(), json!(item.file).to_string()))
    });
    container.configs.iter_mut().for_each(|list| {
        list.sort_by_cached_key(|item| (item.name.clone(), json!(item.file).to_string()))
    });
    if let Some(endpoint) = &mut spec.endpoint_spec {
        endpoint.ports.iter_mut().for_each(|list| {
            list.sort_by_cached_key(|port| (port.published(), json!(port).to_string()))
        });
        endpoint.mode.take_if(|mode| *mode == ResolutionMode::Vip);
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config]
        .into_iter()
        .flatten()
    {
        config
            .failure_action
            .take_if(|action| *action == FailureAction::Pause);
    }
    // The mode is not stripped: `Global: {}` and `Replicas: 0` look empty but are significant.
    let mode = ServiceSpec {
        mode: spec.mode.take(),
        ..Default::default()
    };
    let parts = [strip_empty(json!(spec)), json!(mode)];
    parts
        .iter()
        .filter_map(Value::as_object)
        .flat_map(Clone::clone)
        .collect()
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

fn strip_empty(value: Value) -> Value {
    let is_nonempty = |value: &Value| match value {
        Value::Null => false,
        Value::Bool(enabled) => *enabled,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    };
    match value {
        Value::Object(map) => {
            let strip_entry = |(key, value): (String, Value)| match key.as_str() {
                // The user chooses the keys of these maps, so an empty value is significant.
                "Labels" | "Options" | "DriverOpts" | "Sysctls" => (key, value),
                _ => (key, strip_empty(value)),
            };
            let is_significant = |(key, value): &(String, Value)| {
                is_nonempty(value)
                    || (!value.is_null() && ZERO_IS_SIGNIFICANT.contains(&key.as_str()))
            };
            let entries = map.into_iter().map(strip_entry).filter(is_significant);
            Value::Object(entries.collect())
        }
        Value::Array(list) => Value::Array(list.into_iter().map(strip_empty).collect()),
        other => other,
    }
}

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
            for (n, value) in list.iter().enumerate() {
                flatten(value, format!("{path}[{n}]"), leaves);
            }
        }
        other => drop(leaves.insert(path, other.to_string())),
    }
}
