//! A project in the form that `docker compose config` prints.
//!
//! The values pass through the same parsers as in the conversion, so the result shows what a deploy
//! uses. This runs after a successful conversion, and keeps a value that it cannot parse.
//!
//! A parameter `path` is a key path such as `["services", "web", "ports"]`, and `&[]` is the top of
//! the file. Errors are discarded here, so each `Field` has an empty location.

mod long_syntax;
mod masking;

pub use masking::{mask_values, masked_name};

use crate::context::Context;
use crate::convert::references;
use crate::field::Field;
use crate::load::is_enabled;
use crate::resources::resolve_name;
use crate::shape::Shape;
use crate::{paths, unset};
use long_syntax::long_syntax;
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
                // The network `default` needs no definition.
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
