//! Merges several Compose files with the same result as `docker stack deploy`.
//!
//! Docker's rules differ from those of Docker Compose, and some of them lose settings. For example,
//! `false` does not override `true`. Each such loss causes a warning.

use crate::context::{Context, LoadReport};
use crate::document::{LIST_OR_MAP_KEYS, list_to_mapping};
use crate::field::Field;
use crate::{environment, ports, volumes};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Merges the file `later` into `merged`.
pub fn merge_file(
    merged: &mut Value,
    later: Value,
    context: &Context<'_>,
    report: &mut LoadReport,
) {
    let Value::Object(later) = later else { return };
    for (section, entries) in later {
        match (&mut merged[&section], entries) {
            (_, Value::Null) => {}
            (Value::Object(earlier), Value::Object(entries)) if !section.starts_with("x-") => {
                for (name, entry) in entries {
                    let path = format!("{section}.{name}");
                    match earlier.get_mut(&name) {
                        Some(service) if section == "services" => {
                            merge_service(service, entry, &path, context, report)
                        }
                        Some(resource) => replace(resource, entry, &path, report),
                        None => drop(earlier.insert(name, entry)),
                    }
                }
            }
            (earlier, entries) => *earlier = entries,
        }
    }
}

fn warn(report: &mut LoadReport, path: &str, message: &str) {
    report.warn(
        path,
        format!("{message}, because the files are merged as by docker stack deploy"),
    );
}

/// Replaces the definition of a network, volume, secret or config as a whole.
fn replace(earlier: &mut Value, later: Value, path: &str, report: &mut LoadReport) {
    let keys = earlier.as_object().into_iter().flat_map(Map::keys);
    let lost: Vec<&str> = keys
        .filter(|key| later.get(key).is_none())
        .map(String::as_str)
        .collect();
    if !lost.is_empty() {
        warn(
            report,
            path,
            &format!(
                "the later definition replaces the earlier one and drops {}",
                lost.join(", ")
            ),
        );
    }
    *earlier = later;
}

fn merge_service(
    earlier: &mut Value,
    mut later: Value,
    path: &str,
    context: &Context<'_>,
    report: &mut LoadReport,
) {
    for service in [&mut *earlier, &mut later] {
        // Each file's `env_file` overrides the `environment` of earlier files. An error is left to
        // the conversion, because a profile may still exclude the service.
        let variables = environment::resolve(&Field::new(path, service), context);
        if let (Ok(variables), Value::Object(service)) = (variables, service) {
            service.remove("env_file");
            service.insert("environment".to_owned(), json!(variables));
        }
    }
    // These lists are rebuilt even if the later file does not have them.
    for key in ["ports", "volumes", "secrets", "configs"] {
        if let (Some(Value::Array(entries)), Value::Object(later)) =
            (earlier.get_mut(key), &mut later)
        {
            match later.remove(key).unwrap_or_default() {
                Value::Array(added) => {
                    merge_entries(entries, added, key, &format!("{path}.{key}"), report)
                }
                Value::Null => {
                    merge_entries(entries, Vec::new(), key, &format!("{path}.{key}"), report)
                }
                invalid => drop(later.insert(key.to_owned(), invalid)),
            }
        }
    }
    merge_value(earlier, later, "", path, report);
}

/// Keeps the last entry for each published port, mount target, or secret or config.
fn merge_entries(
    entries: &mut Vec<Value>,
    added: Vec<Value>,
    key: &str,
    path: &str,
    report: &mut LoadReport,
) {
    let (mut by_identity, mut invalid) = (BTreeMap::new(), Vec::new());
    for (file, list) in [std::mem::take(entries), added].into_iter().enumerate() {
        for entry in list {
            let field = Field::new(path, &entry);
            let identified = match key {
                "ports" => ports::split_for_merge(&field),
                "volumes" => volumes::target(&field).map(|target| vec![(target, entry.clone())]),
                _ => field
                    .get("source")
                    .unwrap_or(field)
                    .text()
                    .ok()
                    .map(|source| vec![(source, entry.clone())]),
            };
            let Some(identified) = identified else {
                invalid.push(entry);
                continue;
            };
            for (identity, entry) in identified {
                match by_identity.entry(identity) {
                    Entry::Vacant(slot) => drop(slot.insert((file, entry))),
                    Entry::Occupied(mut slot) => {
                        let other_protocol = slot.get().1.get("protocol") != entry.get("protocol");
                        if slot.insert((file, entry)).0 == file || other_protocol {
                            warn(
                                report,
                                path,
                                &format!("only the last entry for {} is kept", slot.key()),
                            );
                        }
                    }
                }
            }
        }
    }
    entries.extend(
        by_identity
            .into_values()
            .map(|(_, entry)| entry)
            .chain(invalid),
    );
}

/// Merges the values of `key`, a key of a service or of one of its sections.
fn merge_value(
    earlier: &mut Value,
    mut later: Value,
    key: &str,
    path: &str,
    report: &mut LoadReport,
) {
    if later.is_null() {
        return;
    }
    for value in [&mut *earlier, &mut later] {
        normalize(value, key);
    }
    match (key, earlier, later) {
        (_, Value::Null, Value::Array(later)) if later.is_empty() => {}
        (_, earlier @ Value::Null, later) => *earlier = later,
        (
            "environment" | "labels" | "sysctls" | "ulimits" | "networks",
            Value::Object(map),
            Value::Object(later),
        ) => {
            for (name, value) in later {
                merge_map_entry(
                    map.entry(&name).or_insert(Value::Null),
                    value,
                    key,
                    &format!("{path}.{name}"),
                    report,
                );
            }
        }
        ("logging", earlier @ Value::Object(_), later @ Value::Object(_)) => {
            merge_logging(earlier, later, path, report)
        }
        (_, Value::Object(map), Value::Object(later)) => {
            for (name, value) in later {
                let earlier = map.entry(&name).or_insert(Value::Null);
                merge_value(earlier, value, &name, &format!("{path}.{name}"), report);
            }
        }
        (_, Value::Array(list), Value::Array(later))
            if !["command", "entrypoint", "gpus"].contains(&key) =>
        {
            if key == "test" && !list.is_empty() && !later.is_empty() {
                warn(
                    report,
                    path,
                    "the later test is appended to the earlier one",
                );
            }
            list.extend(later);
        }
        (_, earlier, later) if is_zero(&later, key) => keep(earlier, key, path, report),
        (_, earlier, later) => *earlier = later,
    }
}

/// Reports that a zero value did not override `earlier`.
fn keep(earlier: &Value, key: &str, path: &str, report: &mut LoadReport) {
    if !is_zero(earlier, key) {
        warn(
            report,
            path,
            "an empty, zero or false value does not override the earlier value",
        );
    }
}

/// Converts a value that has two syntaxes to the one in which it is merged.
fn normalize(value: &mut Value, key: &str) {
    match (key, &*value) {
        ("test", Value::String(command)) => *value = json!(["CMD-SHELL", command]),
        ("dns" | "dns_search" | "tmpfs" | "env_file", Value::String(item)) => {
            *value = json!([item])
        }
        ("extra_hosts", Value::Object(_)) => {
            if let Ok(entries) = crate::service::host_entries(&Field::new(key, value)) {
                *value = json!(entries);
            }
        }
        _ if LIST_OR_MAP_KEYS.contains(&key) => list_to_mapping(value),
        _ => {}
    }
}

fn merge_map_entry(
    earlier: &mut Value,
    mut later: Value,
    map: &str,
    path: &str,
    report: &mut LoadReport,
) {
    match map {
        "environment" if is_zero(&later, "") && !is_zero(earlier, "") => {
            keep(earlier, "", path, report)
        }
        "networks" if later.is_null() => {}
        "networks" if earlier.is_object() && later.is_object() => {
            let options = earlier.get("driver_opts").cloned().unwrap_or_default();
            if later
                .get("driver_opts")
                .is_some_and(|later| *later != options)
            {
                warn(report, path, "the later driver_opts are ignored");
            }
            later["driver_opts"] = options;
            replace(earlier, later, path, report);
        }
        _ => *earlier = later,
    }
}

fn merge_logging(earlier: &mut Value, mut later: Value, path: &str, report: &mut LoadReport) {
    let has_driver = |logging: &Value| !is_zero(&logging["driver"], "");
    if has_driver(earlier) && has_driver(&later) && earlier["driver"] != later["driver"] {
        *earlier = later;
        return;
    }
    match (earlier.get_mut("options"), later["options"].take()) {
        (Some(Value::Object(options)), Value::Object(added)) => options.extend(added),
        (_, added) if is_zero(&added, "") => {}
        _ => warn(
            report,
            path,
            "the later options are ignored unless the earlier file has options too",
        ),
    }
    if !has_driver(&later) {
        later["driver"].take();
    }
    merge_value(earlier, later, "", path, report);
}

/// Returns true if Docker cannot distinguish the value of `key` from an absent one when it merges.
fn is_zero(value: &Value, key: &str) -> bool {
    let field = Field::new(key, value);
    match (key, value) {
        (_, Value::Null) => true,
        (_, Value::Array(list)) => list.is_empty(),
        (_, Value::Object(map)) => map.is_empty(),
        ("command" | "entrypoint", _) => field.words().is_ok_and(|words| words.is_empty()),
        ("read_only" | "tty" | "stdin_open" | "init" | "disable", _) => {
            field.boolean().is_ok_and(|flag| !flag)
        }
        ("pids" | "max_failure_ratio" | "max_replicas_per_node", _) => {
            field.ratio().is_ok_and(|number| number == 0.0)
        }
        ("memory", _) => field.bytes().is_ok_and(|bytes| bytes == 0),
        (
            "delay" | "monitor" | "window" | "interval" | "timeout" | "start_period"
            | "start_interval" | "stop_grace_period",
            _,
        ) => field.nanos().is_ok_and(|nanos| nanos == 0),
        _ => value == "",
    }
}
