//! The `extends` key, with which a service inherits from another service in the same or another
//! file.

use crate::context::LoadReport;
use crate::document::{LIST_OR_MAP_KEYS, list_to_mapping, read_compose_file};
use crate::error::{ComposeError, ExtendsError};
use crate::interpolate::Environment;
use serde_json::Value;
use std::path::Path;

/// Maximum length of an `extends` chain. This also stops cycles.
const MAX_DEPTH: usize = 8;
/// Keys that are not inherited, as in Docker Compose.
const NOT_INHERITED: [&str; 1] = ["depends_on"];

/// Replaces each service that has `extends` with the merged definition. `path` is the location of
/// `file`.
pub fn resolve(
    file: &mut Value,
    path: &Path,
    variables: &Environment,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let Some(services) = file.get("services").and_then(Value::as_object) else {
        return Ok(());
    };
    let names: Vec<String> = services
        .iter()
        .filter(|(_, s)| s.get("extends").is_some())
        .map(|(name, _)| name.clone())
        .collect();
    for name in names {
        let merged = resolve_service(file, &name, path, variables, report, 0)?;
        file["services"][&name] = merged;
    }
    Ok(())
}

fn resolve_service(
    file: &Value,
    name: &str,
    path: &Path,
    variables: &Environment,
    report: &mut LoadReport,
    depth: usize,
) -> Result<Value, ComposeError> {
    let fail = |error| ComposeError::Extends {
        file: path.to_owned(),
        service: name.to_owned(),
        error,
    };
    let Some(mut service) = file
        .get("services")
        .and_then(|services| services.get(name))
        .cloned()
    else {
        return Err(fail(ExtendsError::UndefinedService(name.to_owned())));
    };
    let Some(extends) = service
        .as_object_mut()
        .and_then(|service| service.remove("extends"))
    else {
        return Ok(service);
    };
    if depth >= MAX_DEPTH {
        return Err(fail(ExtendsError::TooDeep(MAX_DEPTH)));
    }
    let string_value = |key: &str| extends.get(key).and_then(Value::as_str);
    let Some(base_name) = string_value("service").or(extends.as_str()) else {
        return Err(fail(ExtendsError::MissingService));
    };
    let mut base = match string_value("file") {
        None => resolve_service(file, base_name, path, variables, report, depth + 1)?,
        Some(base_path) => {
            let base_path = path.parent().unwrap_or(Path::new(".")).join(base_path);
            let value = read_compose_file(&base_path, variables, report)?;
            let mut base =
                resolve_service(&value, base_name, &base_path, variables, report, depth + 1)?;
            if base_path.parent() != path.parent() {
                make_paths_absolute(&mut base, base_path.parent().unwrap_or(Path::new(".")));
            }
            base
        }
    };
    if let Some(base) = base.as_object_mut() {
        NOT_INHERITED.iter().for_each(|key| drop(base.remove(*key)));
    }
    merge(&mut base, service, "");
    Ok(base)
}

/// Makes the service's relative paths absolute. They are relative to `dir`, the directory of the
/// file that defines the service.
fn make_paths_absolute(service: &mut Value, dir: &Path) {
    let absolute = |path: &mut Value| {
        if let Some(text) = path.as_str().filter(|text| !text.starts_with(['/', '~']))
            && let Ok(absolute) = std::path::absolute(dir.join(text))
        {
            *path = absolute.display().to_string().into();
        }
    };
    match service.get_mut("env_file") {
        Some(Value::Array(files)) => files
            .iter_mut()
            .for_each(|file| match file.get_mut("path") {
                Some(path) => absolute(path),
                None => absolute(file),
            }),
        Some(file) => absolute(file),
        None => {}
    }
    for volume in service
        .get_mut("volumes")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if volume.get("type").is_some_and(|kind| kind == "bind") {
            volume.get_mut("source").into_iter().for_each(absolute);
        } else if let Some((source, rest)) = volume.as_str().and_then(|text| text.split_once(':'))
            && source.starts_with('.')
        {
            let (mut source, rest) = (Value::from(source), rest.to_owned());
            absolute(&mut source);
            *volume = format!("{}:{rest}", source.as_str().unwrap_or_default()).into();
        }
    }
}

/// The subset of [`LIST_OR_MAP_KEYS`] whose values are strings or null.
const STRING_MAP_KEYS: [&str; 3] = ["environment", "labels", "sysctls"];

/// Merges a service into its base, `into`. `key` is the key that both values are stored under.
///
/// As in Docker Compose, mappings are merged by key, and lists are concatenated without duplicates.
/// Commands and all other values are replaced.
fn merge(into: &mut Value, mut from: Value, key: &str) {
    if into.is_object() != from.is_object() && LIST_OR_MAP_KEYS.contains(&key) {
        [&mut *into, &mut from]
            .into_iter()
            .for_each(list_to_mapping);
    }
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (name, value) in from {
                match into.get_mut(&name) {
                    // A null value changes nothing, except in string maps, where it means a name
                    // without a value.
                    Some(_) if value.is_null() && !STRING_MAP_KEYS.contains(&key) => {}
                    Some(existing) => merge(existing, value, &name),
                    None => drop(into.insert(name, value)),
                }
            }
        }
        // A volume replaces an earlier one with the same target path.
        (Value::Array(into), Value::Array(from)) if key == "volumes" => {
            into.retain(|old| {
                !from
                    .iter()
                    .any(|new| mount_target(new) == mount_target(old))
            });
            into.extend(from);
        }
        (Value::Array(into), Value::Array(from))
            if !["command", "entrypoint", "test"].contains(&key) =>
        {
            into.extend(
                from.into_iter()
                    .filter(|new| !into.contains(new))
                    .collect::<Vec<_>>(),
            );
        }
        (into, from) => *into = from,
    }
}

fn mount_target(volume: &Value) -> Option<&str> {
    match volume.as_str() {
        Some(text) => text.split(':').nth(1).or(Some(text)),
        None => volume.get("target")?.as_str(),
    }
}
