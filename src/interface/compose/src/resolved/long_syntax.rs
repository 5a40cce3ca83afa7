//! The long syntax of each key that has several, as `docker compose config` prints it.
//!
//! The functions return `None` for an invalid value, which is then printed as it was written.

use super::has_free_keys;
use crate::context::LoadReport;
use crate::field::Field;
use crate::shape::target_in;
use crate::syntax::CommandLine;
use crate::{devices, ports, volumes};
use peer_api_types::{Mount, MountType, omit_empty};
use peer_model::units::format_duration;
use serde_json::{Value, json};

/// Returns the long syntax of a value, or `None` if it has no other syntax or is invalid. The keys
/// in `path` lead to the value, as in `["services", "web", "ports"]`.
pub(super) fn long_syntax(field: &Field<'_>, path: &[&str]) -> Option<Value> {
    // A mapping of the user's own keys, such as `labels`. In `environment` and `ssh`, a key without
    // a value has a meaning of its own, so its null stays.
    if has_free_keys(path) {
        let keeps_null = matches!(path, [.., "environment" | "ssh"]);
        return match keeps_null {
            true => Some(json!(field.pairs().ok()?)),
            false => Some(json!(field.labels().ok()?)),
        };
    }

    let keys = match path {
        ["services", _, "networks" | "depends_on" | "models", _] => return dependency(field, path),
        ["services", _, keys @ ..] | ["networks", _, keys @ ..] => keys,
        _ => return None,
    };
    match keys {
        ["command" | "entrypoint"] if field.value.is_string() => {
            Some(json!(field.text().ok()?.parse::<CommandLine>().ok()?.words))
        }
        ["develop", "watch", "include" | "ignore"] => Some(json!(field.texts().ok()?)),
        ["pre_start", "command"] | ["develop", "watch", "exec", "command"] => {
            Some(json!(field.words().ok()?))
        }
        ["healthcheck", "test"] if !field.value.is_array() => {
            Some(json!(["CMD-SHELL", field.text().ok()?]))
        }
        ["ports"] => each_item(field, port_entries),
        ["volumes"] => each_item(field, |entry| Some(vec![volume(entry)?])),
        ["devices"] => each_item(field, |entry| Some(vec![device(entry)?])),
        ["secrets" | "configs"] | ["build", "secrets"] => {
            each_item(field, |entry| Some(vec![file_reference(entry, keys)]))
        }
        ["extra_hosts"] | ["build", "extra_hosts"] => hosts(field),
        ["dns"] => Some(json!(Vec::from_iter(
            field.texts().ok()?.into_iter().filter_map(omit_empty)
        ))),
        ["gpus"] if field.value.is_string() => Some(json!([{ "count": field.value }])),
        ["secrets" | "configs", "mode"] | ["build", "secrets", "mode"] => {
            Some(json!(format!("0{:o}", field.mode().ok()?)))
        }
        ["stop_grace_period"]
        | [
            "healthcheck",
            "interval" | "timeout" | "start_period" | "start_interval",
        ]
        | ["deploy", _, "delay" | "window" | "monitor"] => {
            Some(json!(format_duration(field.nanos().ok()?)))
        }
        ["mem_limit" | "mem_reservation" | "memswap_limit" | "shm_size"]
        | ["build", "shm_size"]
        | ["volumes", "tmpfs", "size"]
        | ["deploy", "resources", _, "memory"] => Some(json!(field.bytes().ok()?.to_string())),
        ["init" | "tty" | "stdin_open" | "privileged" | "read_only" | "oom_kill_disable"]
        | ["internal" | "attachable" | "enable_ipv4" | "enable_ipv6" | "attach"]
        | ["healthcheck", "disable"]
        | ["build", "no_cache" | "pull"]
        | ["volumes", "read_only"]
        | ["volumes", _, "nocopy" | "create_host_path"]
        | ["depends_on", _, "required" | "restart"] => Some(json!(field.boolean().ok()?)),
        ["pull_policy"] if field.value == "if_not_present" => Some(json!("missing")),
        _ => None,
    }
}

/// Returns an entry of `depends_on` with its defaults. An entry of `networks` or `models` has none
/// to add, and gets `None`.
fn dependency(options: &Field<'_>, path: &[&str]) -> Option<Value> {
    if !matches!(path, [_, _, "depends_on", _]) {
        return None;
    }

    let mut options = options.map().ok()?.clone();
    options
        .entry("condition")
        .or_insert(json!("service_started"));
    options.entry("required").or_insert(json!(true));
    Some(options.into())
}

/// Returns a list in which each item of `list` is replaced with its result of `convert`.
fn each_item(
    list: &Field<'_>,
    convert: impl Fn(&Field<'_>) -> Option<Vec<Value>>,
) -> Option<Value> {
    let mut items = Vec::new();
    for item in list.items().ok()? {
        items.extend(convert(&item).unwrap_or_else(|| vec![item.value.clone()]));
    }
    Some(items.into())
}

/// Returns one entry in the long syntax for each port of `entry`.
fn port_entries(entry: &Field<'_>) -> Option<Vec<Value>> {
    // The syntax of `--publish` has options for which the long syntax has no keys.
    if entry.value.as_str().is_some_and(|text| text.contains('=')) {
        return None;
    }

    let (mut ports, address) = ports::parse(entry).ok()?;
    ports.sort_by_key(|port| port.target);

    let mut entries = Vec::new();
    for port in ports {
        let mut long = entry.map().cloned().unwrap_or_default();
        long.insert("target".to_owned(), json!(port.target));
        long.insert(
            "published".to_owned(),
            json!(omit_empty(port.published).map(|number| number.to_string())),
        );
        long.insert("host_ip".to_owned(), json!(address));
        long.entry("protocol").or_insert(json!(port.protocol));
        long.entry("mode").or_insert(json!(port.mode));
        entries.push(long.into());
    }
    Some(entries)
}

fn volume(entry: &Field<'_>) -> Option<Value> {
    let mount = volumes::parse(entry, &mut LoadReport::default()).ok()?;

    let mut long = match entry.value {
        Value::Object(_) => entry.value.clone(),
        _ => short_volume(entry, &mount),
    };
    long["target"] = json!(target_in("/", mount.target.as_ref()?));

    if let Some(Value::Object(bind)) = long.get_mut("bind") {
        bind.entry("create_host_path").or_insert(json!(true));
    }
    Some(long)
}

/// Returns the long syntax of a mount that was parsed from the short one.
fn short_volume(entry: &Field<'_>, mount: &Mount) -> Value {
    let mut long =
        json!({ "type": mount.kind, "source": mount.source, "read_only": mount.read_only });

    let propagation = mount
        .bind_options
        .as_ref()
        .and_then(|options| options.propagation.as_ref());
    let selinux = volumes::selinux_option(entry);
    if mount.kind == Some(MountType::Bind) || selinux.is_some() {
        long["bind"] = json!({ "propagation": propagation, "selinux": selinux });
    }
    if let Some(options) = &mount.volume_options {
        long["volume"] = json!({ "nocopy": options.no_copy });
    }
    long
}

fn device(entry: &Field<'_>) -> Option<Value> {
    let device = devices::device(entry).ok()?;

    Some(
        json!({ "source": device.host, "target": device.container, "permissions": device.permissions }),
    )
}

/// Returns the long syntax of an entry of the list of secrets or configs under `keys`.
fn file_reference(entry: &Field<'_>, keys: &[&str]) -> Value {
    let mut long = match entry.value {
        Value::Object(_) => entry.value.clone(),
        source => json!({ "source": source }),
    };

    if keys == ["secrets"] && long["target"].is_null() {
        let source = long["source"].as_str().unwrap_or_default();
        long["target"] = json!(format!("/run/secrets/{source}"));
    }
    long
}

fn hosts(field: &Field<'_>) -> Option<Value> {
    let mut entries = Vec::new();
    for entry in field.texts().ok()? {
        let (name, address) = entry.split_once(['=', ':'])?;
        entries.push(format!("{name}={}", address.trim_matches(['[', ']'])));
    }

    entries.sort();
    Some(json!(entries))
}
