//! A project in the form that `docker compose config` prints.
//!
//! The values pass through the same parsers as in the conversion, so the result shows what a deploy
//! uses. This runs after a successful conversion, and keeps a value that it cannot parse.

mod masking;

pub use masking::{mask_values, masked_name};

use crate::context::{Context, LoadReport};
use crate::convert::references;
use crate::field::Field;
use crate::load::is_enabled;
use crate::resources::resolve_name;
use crate::shape::{Shape, target_in};
use crate::syntax::CommandLine;
use crate::{devices, paths, ports, unset, volumes};
use peer_api_types::{Mount, MountType, omit_empty};
use peer_model::units::format_duration;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// Returns the enabled services of the normalized `merged`, and the objects that they use.
pub fn project(mut merged: Value, profiles: &[String], context: &Context<'_>) -> Value {
    let mut services = Map::new();
    for (name, service) in merged["services"].as_object_mut().into_iter().flatten() {
        if is_enabled(&Field::new("", service), profiles).unwrap_or(false) {
            add_defaults(service, context);
            services.insert(name.clone(), service.take());
        }
    }

    let mut project = json!({ "name": context.stack, "services": services });
    expand(&mut project, &[]);

    for section in ["networks", "volumes", "secrets", "configs"] {
        for name in used_names(&project["services"], section) {
            let definition = match merged[section].get(&name) {
                Some(definition) => definition.clone(),
                None if section == "networks" => Value::Null,
                // The name is the source of a bind mount.
                None => continue,
            };

            let mut object = resource(&name, definition, context);
            expand(&mut object, &[section, &name]);
            project[section][name] = object;
        }
    }

    paths::rewrite(&mut project, &[], &|path| {
        context.path(path).display().to_string()
    });
    escape_dollars(&mut project);
    project
}

/// Adds the default network, and the defaults of the service's build and pre-start steps.
fn add_defaults(service: &mut Value, context: &Context<'_>) {
    let has_networks = service["networks"]
        .as_object()
        .is_some_and(|map| !map.is_empty());
    if !has_networks && service["network_mode"].is_null() {
        service["networks"] = json!({ "default": null });
    }

    if let Some(Value::Object(build)) = service.get_mut("build") {
        build.entry("context").or_insert(json!("."));
        if !build.contains_key("dockerfile_inline") {
            build.entry("dockerfile").or_insert(json!("Dockerfile"));
        }

        if let Some(Value::Object(args)) = build.get_mut("args") {
            for (name, value) in args.iter_mut().filter(|(_, value)| value.is_null()) {
                *value = json!(context.variables.get(name));
            }
            args.retain(|_, value| !value.is_null());
        }
    }

    let image = service["image"].clone();
    let steps = service.get_mut("pre_start").and_then(Value::as_array_mut);
    for step in steps.into_iter().flatten().filter_map(Value::as_object_mut) {
        step.entry("image").or_insert(image.clone());
    }
}

/// Returns the names in `section` that the `services` or their builds may refer to.
fn used_names(services: &Value, section: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();

    for service in services.as_object().into_iter().flat_map(Map::values) {
        if section != "networks" || service["network_mode"].is_null() {
            names.extend(references(&Field::new("", service), section));
        }
        if section == "secrets" {
            names.extend(references(&Field::new("", &service["build"]), section));
        }
    }
    names
}

/// Returns a top-level object with its name in the cluster.
fn resource(short_name: &str, mut object: Value, context: &Context<'_>) -> Value {
    if let Ok(resolved) = resolve_name(short_name, &Field::new("", &object), context)
        && (object.is_object() || object.is_null())
    {
        object["name"] = json!(resolved.name);
        object["external"] = json!(resolved.is_external.then_some(true));
    }
    object
}

/// Rewrites `value` in the long syntax. The keys in `path` lead to it, also through lists.
fn expand(value: &mut Value, path: &[&str]) {
    if let Some(long) = long_syntax(&Field::new("", value), path) {
        *value = long;
    }
    if has_free_keys(path) {
        return;
    }

    let mappings = match value {
        Value::Array(items) => items.iter_mut().filter_map(Value::as_object_mut).collect(),
        value => Vec::from_iter(value.as_object_mut()),
    };
    for mapping in mappings {
        if !has_names_as_keys(path) {
            mapping.retain(|key, value| is_printed(key, value));
        }
        for (key, child) in mapping {
            expand(child, &[path, &[key]].concat());
        }
    }
}

/// Returns true for a mapping whose keys and values are the user's text, such as `environment`.
fn has_free_keys(path: &[&str]) -> bool {
    Shape::at(path) == Shape::Pairs
        || matches!(
            path,
            [_, _, .., "driver_opts" | "options" | "aux_addresses"]
                | ["services", _, "pre_start", "environment"]
        )
}

/// Returns true for a mapping whose keys name objects. An entry counts even without a value.
fn has_names_as_keys(path: &[&str]) -> bool {
    matches!(
        path,
        ["services"] | ["services", _, "networks" | "depends_on" | "models"]
    )
}

/// Returns false for an empty value, an extension, and a file whose content is already inlined.
fn is_printed(key: &str, value: &Value) -> bool {
    let is_inlined = key == "env_file" || key == "label_file";
    let is_empty = value.is_null() || (key == "environment" && *value == json!({}));
    !is_inlined && !is_empty && !key.starts_with("x-")
}

/// Returns the long syntax of a value, or `None` if it has no other syntax or is invalid. The keys
/// in `path` lead to the value, as in `["services", "web", "ports"]`.
fn long_syntax(field: &Field<'_>, path: &[&str]) -> Option<Value> {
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

/// Returns an entry of `depends_on` with its defaults.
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

/// Removes the marks of unset variables and doubles each `$`, so that the result is a Compose file
/// with the same meaning.
fn escape_dollars(value: &mut Value) {
    match value {
        Value::String(text) => *text = unset::unmarked(text).replace('$', "$$"),
        Value::Array(items) => {
            for item in items {
                escape_dollars(item);
            }
        }
        Value::Object(mapping) => {
            for child in mapping.values_mut() {
                escape_dollars(child);
            }
        }
        _ => {}
    }
}
