//! Merges several Compose files with the same result as `docker stack deploy`.
//!
//! Docker's rules differ from those of Docker Compose, and some of them lose settings. For example,
//! `false` does not override `true`. Such a loss causes a warning. It is an error if a network
//! would lose `internal`, or if an empty environment variable would not override the earlier value.
//!
//! A *zero* value is one that Go cannot distinguish from an absent one, such as `false`, `0` or
//! `""`. See [`is_zero`].

mod lists;

use crate::context::{Context, LoadReport};
use crate::document::{LIST_OR_MAP_KEYS, list_to_mapping};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::{environment, unset};
use lists::{merge_entries, take_list};
use serde_json::{Map, Value, json};

/// Takes the place of a key, so that none of the rules for specific keys applies.
const NO_KEY: &str = "";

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
                merge_section(earlier, entries, &section, context, report);
            }
            (earlier, entries) => *earlier = entries,
        }
    }
}

/// Merges the definitions in a top-level section, such as `services` or `networks`, by name.
fn merge_section(
    earlier: &mut Map<String, Value>,
    later: Map<String, Value>,
    section: &str,
    context: &Context<'_>,
    report: &mut LoadReport,
) {
    for (name, definition) in later {
        let Some(existing) = earlier.get_mut(&name) else {
            earlier.insert(name, definition);
            continue;
        };

        let path = format!("{section}.{name}");
        if section == "services" {
            merge_service(existing, definition, &path, context, report);
        } else {
            replace(existing, definition, &path, report);
        }
    }
}

/// Warns that Docker's rules lose a setting.
fn warn(report: &mut LoadReport, path: &str, message: &str) {
    report.warn(
        path,
        format!("{message}, because the files are merged as by docker stack deploy"),
    );
}

/// Replaces the definition of a network, volume, secret or config as a whole.
fn replace(earlier: &mut Value, later: Value, path: &str, report: &mut LoadReport) {
    if drops_internal(earlier, &later) {
        let error = ComposeError::Key(path.to_owned(), KeyError::InternalDropped);
        report.refused.push(error);
    }

    let earlier_keys = earlier.as_object().into_iter().flat_map(Map::keys);
    let lost: Vec<&str> = earlier_keys
        .filter(|key| later.get(key).is_none())
        .map(String::as_str)
        .collect();

    if !lost.is_empty() {
        let lost = lost.join(", ");
        let message = format!("the later definition replaces the earlier one and drops {lost}");
        warn(report, path, &message);
    }

    *earlier = later;
}

/// Returns true if `earlier` is an internal network, and `later` creates an open one by default.
fn drops_internal(earlier: &Value, later: &Value) -> bool {
    let is_internal = Field::new("", &earlier["internal"])
        .boolean()
        .unwrap_or(false);
    is_internal && later["internal"].is_null() && later["external"].is_null()
}

fn merge_service(
    earlier: &mut Value,
    mut later: Value,
    path: &str,
    context: &Context<'_>,
    report: &mut LoadReport,
) {
    // Each file's `env_file` overrides the `environment` of earlier files.
    inline_env_files(earlier, path, context);
    inline_env_files(&mut later, path, context);

    for key in ["ports", "volumes", "secrets", "configs"] {
        let Some(Value::Array(entries)) = earlier.get_mut(key) else {
            continue;
        };

        // These lists are rebuilt even if the later file does not have them.
        if let Some(added) = take_list(&mut later, key) {
            merge_entries(entries, added, key, &format!("{path}.{key}"), report);
        }
    }

    merge_value(earlier, later, NO_KEY, path, report);
}

/// Replaces the service's `env_file` with the equivalent `environment`.
fn inline_env_files(service: &mut Value, path: &str, context: &Context<'_>) {
    // An error is left to the later steps, because a profile may still exclude the service.
    let field = Field::new(path, service);
    if field.optional("env_file", unset::check).is_err() {
        return;
    }
    let Ok(variables) = environment::resolve(&field, context) else {
        return;
    };

    if let Value::Object(service) = service {
        service.remove("env_file");
        service.insert("environment".to_owned(), json!(variables));
    }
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

    normalize(earlier, key);
    normalize(&mut later, key);

    match (key, earlier, later) {
        // An empty list leaves an absent value absent.
        (_, Value::Null, Value::Array(later)) if later.is_empty() => {}
        (_, earlier @ Value::Null, later) => *earlier = later,
        (
            "environment" | "labels" | "sysctls" | "ulimits" | "networks",
            Value::Object(map),
            Value::Object(later),
        ) => {
            for (name, value) in later {
                let earlier = map.entry(&name).or_insert(Value::Null);
                merge_map_entry(earlier, value, key, &format!("{path}.{name}"), report);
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
        // Lists are joined, except for these keys, whose later list replaces the earlier one.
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
        (_, earlier, later) if is_zero(&later, key) => warn_if_kept(earlier, key, path, report),
        (_, earlier, later) => *earlier = later,
    }
}

/// Warns that a zero value did not override `earlier`, unless `earlier` is zero too.
fn warn_if_kept(earlier: &Value, key: &str, path: &str, report: &mut LoadReport) {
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

/// Merges one entry of a mapping whose names the user chooses, such as one variable of
/// `environment`. `map_key` is the key of that mapping.
fn merge_map_entry(
    earlier: &mut Value,
    later: Value,
    map_key: &str,
    path: &str,
    report: &mut LoadReport,
) {
    match map_key {
        "environment" if is_zero(&later, NO_KEY) && !is_zero(earlier, NO_KEY) => {
            let error = ComposeError::Key(path.to_owned(), KeyError::EmptyOverride);
            report.refused.push(error);
        }
        "networks" if later.is_null() => {}
        "networks" if earlier.is_object() && later.is_object() => {
            replace_network_attachment(earlier, later, path, report);
        }
        _ => *earlier = later,
    }
}

/// Replaces a service's settings for one network, except for the earlier `driver_opts`.
fn replace_network_attachment(
    earlier: &mut Value,
    mut later: Value,
    path: &str,
    report: &mut LoadReport,
) {
    let options = earlier.get("driver_opts").cloned().unwrap_or_default();
    if let Some(later_options) = later.get("driver_opts")
        && *later_options != options
    {
        warn(report, path, "the later driver_opts are ignored");
    }

    later["driver_opts"] = options;
    replace(earlier, later, path, report);
}

/// Merges a service's `logging`. Another driver replaces the earlier driver and its options.
fn merge_logging(earlier: &mut Value, mut later: Value, path: &str, report: &mut LoadReport) {
    let has_driver = |logging: &Value| !is_zero(&logging["driver"], NO_KEY);
    if has_driver(earlier) && has_driver(&later) && earlier["driver"] != later["driver"] {
        *earlier = later;
        return;
    }

    match (earlier.get_mut("options"), later["options"].take()) {
        (Some(Value::Object(options)), Value::Object(added)) => options.extend(added),
        (_, added) if is_zero(&added, NO_KEY) => {}
        _ => warn(
            report,
            path,
            "the later options are ignored unless the earlier file has options too",
        ),
    }

    // An empty driver keeps the earlier one. As a null, it causes no warning.
    if !has_driver(&later) {
        later["driver"] = Value::Null;
    }
    merge_value(earlier, later, NO_KEY, path, report);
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
