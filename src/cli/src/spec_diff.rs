//! Field-by-field diff of two service specs. Both specs are normalized first, so values that Docker
//! treats as equivalent do not differ.

use super::json::Object;
use super::stack::DEPLOY_STAMP_LABEL;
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
pub fn differences(old: &Value, new: &Value, networks: &BTreeMap<String, String>) -> Vec<Difference> {
    let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
    flatten(&normalize(old.clone(), networks), String::new(), &mut before);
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

/// Removes the fields that must not affect the comparison: our stamp label, the image's platforms,
/// empty values and defaults.
fn normalize(mut spec: Value, networks: &BTreeMap<String, String>) -> Value {
    if let Some(Value::Object(labels)) = spec.get_mut("Labels") {
        labels.remove(DEPLOY_STAMP_LABEL);
    }
    for entry in spec.pointer_mut("/TaskTemplate/Networks").and_then(Value::as_array_mut).into_iter().flatten() {
        let name = entry.get("Target").and_then(Value::as_str).and_then(|id| networks.get(id)).cloned();
        if let (Some(name), Some(entry)) = (name, entry.as_object_mut()) {
            entry.insert("Target".to_owned(), json!(name));
        }
    }
    let task = spec.get_mut("TaskTemplate").and_then(Value::as_object_mut);
    if let Some(task) = task.filter(|task| task.get("Runtime") == Some(&json!("container"))) {
        task.remove("Runtime");
    }
    if let Some(endpoint) = spec.get_mut("EndpointSpec").and_then(Value::as_object_mut)
        && endpoint.get("Mode") == Some(&json!("vip"))
    {
        endpoint.remove("Mode");
    }
    let placement = spec.pointer_mut("/TaskTemplate/Placement").and_then(Value::as_object_mut);
    if let Some(placement) = placement {
        placement.remove("Platforms");
    }
    let mode = spec.get("Mode").cloned();
    spec = strip_empty(spec);
    // Restore the mode: `Global: {}` and `Replicas: 0` look empty but are significant.
    if let (Some(mode), Value::Object(spec)) = (mode, &mut spec) {
        spec.insert("Mode".to_owned(), mode);
    }
    spec
}

/// Fields for which zero or false differs from unset. For example, an unset restart delay means
/// five seconds.
const ZERO_IS_SIGNIFICANT: [&str; 5] = ["Delay", "StopGracePeriod", "Monitor", "Parallelism", "Init"];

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
                // Label keys are chosen by the user, so a label with an empty value is significant.
                "Labels" => (key, value),
                _ => (key, strip_empty(value)),
            };
            let is_significant = |(key, value): &(String, Value)| {
                is_nonempty(value) || (!value.is_null() && ZERO_IS_SIGNIFICANT.contains(&key.as_str()))
            };
            let entries = map.into_iter().map(strip_entry).filter(is_significant);
            Value::Object(entries.collect::<Object>())
        }
        Value::Array(list) => Value::Array(list.into_iter().map(strip_empty).collect()),
        other => other,
    }
}

fn flatten(value: &Value, path: String, leaves: &mut BTreeMap<String, String>) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (key, value) in map {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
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
