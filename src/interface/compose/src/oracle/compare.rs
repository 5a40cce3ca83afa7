//! Finds the places at which two results differ in meaning.

use crate::{Stack, clean};
use peer_api_types::MountType;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// A value that differs.
#[derive(Debug, PartialEq)]
pub struct Mismatch {
    /// The keys that lead to the value, with dots between them.
    pub path: String,
    pub of_compose: String,
    pub of_peer: String,
}

/// Compares the output of `docker compose config` with [`Stack::resolved`].
pub fn compare_printed(of_compose: &Value, of_peer: &Value) -> Vec<Mismatch> {
    let mut mismatches = Vec::new();
    let [of_compose, of_peer] = [of_compose, of_peer].map(|value| simplify(value, &[]));

    find_mismatches(&of_compose, &of_peer, "", &mut mismatches);
    mismatches
}

/// Removes what depends only on how Go encodes a value: the type of a scalar, omitted zeros, and a
/// few defaults. `path` has the keys that lead to the value, also through lists.
fn simplify(value: &Value, path: &[&str]) -> Value {
    // Every detail counts in the text that a container or a build receives.
    let exact = [
        "environment",
        "labels",
        "args",
        "command",
        "entrypoint",
        "test",
    ];
    if path.len() > 2 && path.last().is_some_and(|key| exact.contains(key)) {
        let is_empty_mapping = value.as_object().is_some_and(Map::is_empty);
        return if is_empty_mapping {
            Value::Null
        } else {
            value.clone()
        };
    }

    match (path, value) {
        ([.., "replicas" | "scale"], _) => json!(text_of(value)),
        ([.., "create_host_path"], Value::Bool(creates)) => json!((!creates).then_some("false")),
        ([.., "count"], _) if ["all", "-1"].contains(&text_of(value).as_str()) => Value::Null,
        ([.., "build", "ssh"], Value::Array(keys)) => {
            let pairs = keys
                .iter()
                .map(text_of)
                .map(|key| match key.split_once([':', '=']) {
                    Some((name, path)) => (name.to_owned(), json!(path.trim())),
                    None => (key, Value::Null),
                });
            Value::Object(pairs.collect())
        }
        ([.., "build", "ssh"], _) => value.clone(),
        (_, Value::Array(items)) if items.is_empty() => Value::Null,
        (_, Value::Array(items)) => items.iter().map(|item| simplify(item, path)).collect(),
        (_, Value::Object(mapping)) => simplify_mapping(mapping, path),
        _ => match text_of(value).as_str() {
            "" | "0" | "false" | "null" => Value::Null,
            text => text.into(),
        },
    }
}

fn simplify_mapping(mapping: &Map<String, Value>, path: &[&str]) -> Value {
    // A network without options is still attached.
    let keeps_nulls = matches!(path, ["services", _, "networks"]);

    let mut simple = Map::new();
    for (key, value) in mapping {
        let value = simplify(value, &[path, &[key]].concat());

        // The content of a `label_file` is in `labels` too.
        let is_compared = !key.starts_with("x-") && key != "label_file";
        if is_compared && (keeps_nulls || !value.is_null()) {
            simple.insert(key.clone(), value);
        }
    }

    if simple.is_empty() {
        Value::Null
    } else {
        simple.into()
    }
}

fn text_of(value: &Value) -> String {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);

    // A number can be written as "0.50".
    match text.parse::<f64>() {
        Ok(number) if text.contains('.') => number.to_string(),
        _ => text,
    }
}

/// Compares what two stacks would send to the cluster.
pub fn compare_stacks(of_compose: &Stack, of_peer: &Stack) -> Vec<Mismatch> {
    let dir = of_peer.files[0].parent().unwrap();
    let [of_compose, of_peer] =
        [of_compose, of_peer].map(|stack| simplify(&objects(stack, dir), &[]));

    let mut mismatches = Vec::new();
    find_mismatches(&of_compose, &of_peer, "converted", &mut mismatches);
    mismatches
}

/// Returns the objects of a stack. Its relative paths start at `dir`.
fn objects(stack: &Stack, dir: &Path) -> Value {
    let mut objects = json!({});

    for service in &stack.services {
        let mut spec = service.spec.clone();
        let container = spec.container_mut();

        for mount in container.mounts.iter_mut().flatten() {
            if mount.kind == Some(MountType::Bind) {
                let source = dir.join(mount.source.as_ref().unwrap());
                mount.source = Some(clean(&source).display().to_string());
            }
            mount.target = Some(crate::shape::target_in("/", mount.target.as_ref().unwrap()));
        }
        for file in container
            .secrets
            .iter_mut()
            .flatten()
            .flat_map(|secret| &mut secret.file)
        {
            file.name = Some(crate::shape::target_in(
                "/run/secrets",
                file.name.as_ref().unwrap(),
            ));
        }
        if let Some(hosts) = &mut container.hosts {
            hosts.sort();
        }

        objects["specs"][&service.short_name] = json!(spec);
        objects["order"][&service.short_name] = json!(format!("{:?}", service.depends_on));
    }

    for network in &stack.networks {
        objects["networks"][&network.name] = json!(network.create);
    }
    for file in stack.secrets.iter().chain(&stack.configs) {
        objects["files"][&file.name] = json!(file.content.as_ref().map(|content| &content.data));
    }
    objects["builds"] = json!(Vec::from_iter(stack.builds.keys()));
    objects
}

fn find_mismatches(of_compose: &Value, of_peer: &Value, path: &str, found: &mut Vec<Mismatch>) {
    let child_path =
        |key: &dyn std::fmt::Display| format!("{path}.{key}").trim_start_matches('.').to_owned();
    let describe = |value: Option<&Value>| value.map_or("nothing".to_owned(), Value::to_string);

    match (of_compose, of_peer) {
        _ if of_compose == of_peer => {}
        (Value::Object(left), Value::Object(right)) => {
            for key in BTreeSet::from_iter(left.keys().chain(right.keys())) {
                match (left.get(key), right.get(key)) {
                    (Some(left), Some(right)) => {
                        find_mismatches(left, right, &child_path(key), found)
                    }
                    (left, right) => found.push(Mismatch {
                        path: child_path(key),
                        of_compose: describe(left),
                        of_peer: describe(right),
                    }),
                }
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (index, (left, right)) in left.iter().zip(right).enumerate() {
                find_mismatches(left, right, &child_path(&index), found);
            }
        }
        _ => found.push(Mismatch {
            path: path.to_owned(),
            of_compose: of_compose.to_string(),
            of_peer: of_peer.to_string(),
        }),
    }
}
