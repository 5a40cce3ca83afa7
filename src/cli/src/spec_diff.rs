//! Field-by-field diff of two service specs. Both specs are normalized first, so values that Docker
//! treats as equivalent do not differ.

use peer_api_types::{ServiceSpec, omit_empty};
use peer_compose::DEPLOY_STAMP_LABEL;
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
pub fn differences(old: &ServiceSpec, new: &ServiceSpec, networks: &BTreeMap<String, String>) -> Vec<Difference> {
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

/// Compares two specs without normalizing them, but treats null, `{}` and `[]` as absent.
pub fn equal_ignoring_empty(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    fn prune(value: Value) -> Option<Value> {
        match value {
            Value::Null => None,
            Value::Array(list) if list.is_empty() => None,
            Value::Object(map) => {
                let entries = map.into_iter().filter_map(|(key, value)| Some((key, prune(value)?)));
                omit_empty(entries.collect()).map(Value::Object)
            }
            other => Some(other),
        }
    }
    prune(json!(a)) == prune(json!(b))
}

/// Returns a form of the spec that is equal for specs with the same meaning, whether they come from
/// a client or from the cluster. It omits the deployment timestamp label, the image's platforms,
/// defaults and empty values.
fn normalize(mut spec: ServiceSpec, networks: &BTreeMap<String, String>) -> Value {
    if let Some(labels) = &mut spec.labels {
        labels.remove(DEPLOY_STAMP_LABEL);
    }
    let task = spec.task_mut();
    for target in task.networks.iter_mut().flatten().filter_map(|network| network.target.as_mut()) {
        if let Some(name) = networks.get(target) {
            target.clone_from(name);
        }
    }
    if let Some(placement) = &mut task.placement {
        placement.platforms = None;
    }
    for mount in spec.container_mut().mounts.iter_mut().flatten() {
        // Swarm does not store this field.
        mount.consistency = None;
    }
    for config in [&mut spec.update_config, &mut spec.rollback_config].into_iter().flatten() {
        config.delay.take_if(|delay| *delay == 0);
    }
    // The mode is not stripped: `Global: {}` and `Replicas: 0` look empty but are significant.
    let mut mode = spec.mode.take().unwrap_or_default();
    if let Some(replicated) = &mut mode.replicated {
        replicated.replicas.get_or_insert(1);
    }
    if let Some(job) = &mut mode.replicated_job {
        job.total_completions.get_or_insert(*job.max_concurrent.get_or_insert(1));
    }
    let mut value = normalize_value(json!(spec), "");
    value["Mode"] = json!(mode);
    value
}

/// The keywords that the cluster converts to lower case or fills in. Each entry has the key of an
/// object, the key of the keyword in it, and its default.
const KEYWORDS: [(&str, &str, &str); 12] = [
    ("TaskTemplate", "Runtime", "container"),
    ("ContainerSpec", "Isolation", "default"),
    ("Mounts", "Type", "bind"),
    ("BindOptions", "Propagation", "rprivate"),
    ("RestartPolicy", "Condition", "any"),
    ("UpdateConfig", "FailureAction", "pause"),
    ("UpdateConfig", "Order", "stop-first"),
    ("RollbackConfig", "FailureAction", "pause"),
    ("RollbackConfig", "Order", "stop-first"),
    ("EndpointSpec", "Mode", "vip"),
    ("Ports", "Protocol", "tcp"),
    ("Ports", "PublishMode", "ingress"),
];

/// Fields for which zero or false differs from unset. For example, an unset restart delay means
/// five seconds.
const ZERO_IS_SIGNIFICANT: [&str; 5] = ["Delay", "StopGracePeriod", "Monitor", "Parallelism", "Init"];

/// Normalizes the value of `key`, or an item of that value.
fn normalize_value(value: Value, key: &str) -> Value {
    let is_significant = |(key, value): &(String, Value)| match value {
        Value::Null => false,
        _ if ZERO_IS_SIGNIFICANT.contains(&key.as_str()) => true,
        Value::Bool(enabled) => *enabled,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    };
    match value {
        // The user chooses the keys of these maps, so an entry with an empty value is significant.
        value if ["Labels", "Options", "DriverOpts", "Sysctls"].contains(&key) => value,
        Value::Object(mut map) => {
            for (_, field, default) in KEYWORDS.iter().filter(|(object, ..)| *object == key) {
                if let Some(Value::String(keyword)) = map.get_mut(*field) {
                    keyword.make_ascii_lowercase();
                    if keyword == default {
                        keyword.clear();
                    }
                }
            }
            if key == "CredentialSpec" {
                // This id repeats an entry of `Configs`.
                map.remove("Config");
            }
            let normalize_entry = |(key, value): (String, Value)| {
                let value = normalize_value(value, &key);
                (key, value)
            };
            Value::Object(map.into_iter().map(normalize_entry).filter(is_significant).collect())
        }
        Value::Array(list) => {
            let mut list: Vec<Value> = list.into_iter().map(|item| normalize_value(item, key)).collect();
            // The docker CLI orders these lists only partly, and differently in each run or version.
            if ["Secrets", "Configs", "Ports"].contains(&key) {
                list.sort_by_cached_key(|item| (item["PublishedPort"].as_u64(), item.to_string()));
            }
            Value::Array(list)
        }
        // Go writes the ratio 1.0 as 1.
        Value::Number(ratio) if key == "MaxFailureRatio" => json!(ratio.as_f64()),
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
